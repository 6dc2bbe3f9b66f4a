//! The Secret of an agent certificate. It contains both the request and the answer.
//!
//! The replica that receives a CSR creates the Secret, the leader writes the certificate into it, and any replica
//! offers the certificate to the agent. The name of the Secret is derived from the agent and its key, so a repeated
//! request always leads to the same Secret.

mod values;

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::ResourceExt as _;
use opamp::InstanceUid;
use opamp_operator_api::{
    FLEET_LABEL, ObjectKey,
    enrollment::{CertificateSettings, IssuerReference},
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use self::values::CertificateSecretValues;
use super::{
    CA_KEY, CERTIFICATE_KEY, PRIVATE_KEY,
    agent_name::{AgentName, is_name_segment},
    ca::Issued,
    csr::CertificateRequest,
    key::{KeyId, PrivateKey},
    metadata,
    pem::{read_certificates, write_certificates},
    serial::Serial,
};

/// The type of the Secrets of agent certificates.
pub const AGENT_CERTIFICATE_TYPE: &str = "opamp.dev/agent-certificate";
/// Label with the `instance_uid` of the agent.
pub const AGENT_LABEL: &str = "opamp.dev/agent";
/// Annotation with the serial number of the certificate, for users. The operator reads the certificate itself.
pub const SERIAL_ANNOTATION: &str = "opamp.dev/serial";
/// Annotation with the expiry time of the certificate, for users.
pub const NOT_AFTER_ANNOTATION: &str = "opamp.dev/not-after";
/// Annotation with the issuer that signed the certificate, as in `enrollment.certificates.issuer`.
pub const ISSUER_ANNOTATION: &str = "opamp.dev/issuer";
/// Annotation with the issuer of the previous certificate. The fleet may have changed its issuer since then.
const PREVIOUS_ISSUER_ANNOTATION: &str = "opamp.dev/previous-issuer";
/// Annotation with the reason why the request was refused.
pub const REFUSED_ANNOTATION: &str = "opamp.dev/refused";
/// Annotation with the time of the refusal.
const REFUSED_AT_ANNOTATION: &str = "opamp.dev/refused-at";
/// Annotation with the number of times that the agent has asked again after a refusal. Each attempt sends a new request
/// to an external issuer.
const ATTEMPT_ANNOTATION: &str = "opamp.dev/attempt";
/// Annotation with the serial number of the certificate that the agent wants to renew with the same key.
const RENEW_ANNOTATION: &str = "opamp.dev/renew";

const NAME_PREFIX: &str = "opamp-cert-";
const REQUEST_KEY: &str = "csr";
/// The previous certificate for the same key, and the CA that signed it. It stays valid until the agent uses a newer
/// one.
const PREVIOUS_CERTIFICATE_KEY: &str = "previous.crt";
/// Maximum length of a stored refusal reason, in characters.
const MAX_REASON_CHARS: usize = 1024;

/// Why a Secret of this type is invalid. No variant contains data from the Secret.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CertificateSecretError {
    /// The Secret has another type.
    #[error("its type is not {AGENT_CERTIFICATE_TYPE}")]
    Type,
    /// A label is missing or invalid.
    #[error("the label {0} is missing or invalid")]
    Label(&'static str),
    /// The name does not match the agent and the key.
    #[error("its name does not match the agent and the key in it")]
    Name,
    /// The Secret contains neither a request nor a private key.
    #[error("it has neither a certificate request nor a private key")]
    Empty,
    /// A value is larger than any value that the operator writes.
    #[error("{0} is too large")]
    TooLarge(&'static str),
    /// The private key is invalid, or does not match the name of the Secret.
    #[error("tls.key is not a valid private key, or does not match the name of the Secret")]
    Key,
    /// A certificate is invalid, belongs to another key, or is a CA certificate.
    #[error("{0} is not a valid certificate for this key")]
    Certificate(&'static str),
    /// Nothing proves that the owner of the key has requested the certificate of an external issuer.
    #[error("csr is not signed with the key of the certificate")]
    Request,
}

/// Who generated the key.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum KeyOrigin {
    /// The operator. The agent receives the key together with the certificate.
    Operator,
    /// The agent. Only the agent has the key.
    Agent,
}

/// A refusal. The agent gets no certificate, or no renewed certificate for the same key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateRefusal {
    /// The reason, for users.
    pub reason: String,
    /// When the request was refused.
    pub refused_at: Timestamp,
}

/// A certificate with everything that its holder needs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct IssuedCertificateBundle {
    /// The certificate and its intermediates, in PEM.
    pub chain: Arc<str>,
    /// The issuing CA and the CAs above it, in PEM. Empty if the issuer returned none.
    pub ca: Arc<str>,
    /// The fields that identify the certificate.
    pub certificate: StoredCertificate,
    /// The previous certificate, which the agent may still use. It is kept until the agent uses the new one.
    pub previous: Option<StoredCertificate>,
}

/// Who signed a certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Signer {
    /// The operator's CA. The certificate is valid while this CA is trusted.
    Operator,
    /// An external issuer. The certificate is valid while it is in the holder's Secret.
    External,
}

impl Signer {
    /// Returns the name as in `enrollment.certificates.issuer`.
    pub fn label(self) -> &'static str {
        if self == Self::Operator { "Internal" } else { "CertManager" }
    }
}

impl From<&CertificateSettings> for Signer {
    /// The schema permits an `issuerRef` only for cert-manager, and requires it there.
    fn from(settings: &CertificateSettings) -> Self {
        if settings.issuer_ref.is_some() { Self::External } else { Self::Operator }
    }
}

/// The fields that identify a certificate of an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StoredCertificate {
    /// SHA-256 of the certificate in DER.
    pub digest: [u8; 32],
    /// Who signed the certificate.
    pub signer: Signer,
    /// The id of the issuer's key. If the key is unknown, a digest of the issuer's name.
    pub issuer: KeyId,
    /// The serial number.
    pub serial: Serial,
    /// The start of the validity period.
    pub not_before: Timestamp,
    /// The end of the validity period.
    pub not_after: Timestamp,
}

/// The parsed Secret of an agent certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AgentCertificate {
    /// The namespace and name of the Secret.
    pub key: ObjectKey,
    /// The Secret's uid, which is a precondition for its deletion.
    pub object_uid: String,
    /// The Secret's resourceVersion, which is a precondition for patches and for its deletion.
    pub resource_version: String,
    /// When the Secret was created.
    pub created_at: Timestamp,
    /// The `instance_uid` of the agent.
    pub agent: InstanceUid,
    /// The agent's fleet, in the same namespace.
    pub fleet: String,
    /// Who generated the key.
    pub origin: KeyOrigin,
    /// The CSR, while the leader must answer it.
    pub request: Option<Box<[u8]>>,
    /// The private key, if the operator generated it.
    pub private_key: Option<PrivateKey>,
    /// The certificate, if it was issued.
    pub issued: Option<Arc<IssuedCertificateBundle>>,
    /// The refusal, if the request was refused.
    pub refusal: Option<CertificateRefusal>,
    /// The serial number of the certificate to renew with the same key.
    pub renew_serial: Option<Serial>,
    /// How often the agent has asked again after a refusal since the last certificate.
    pub attempt: u32,
}

/// Returns the name of the Secret for this agent and key.
pub fn secret_name(agent: &InstanceUid, key: &KeyId) -> String {
    format!("{NAME_PREFIX}{agent}-{}", key.short())
}

impl AgentCertificate {
    /// Parses and validates a Secret. Any user with write access could have written it.
    pub fn read(secret: &Secret) -> Result<Self, CertificateSecretError> {
        if secret.type_.as_deref() != Some(AGENT_CERTIFICATE_TYPE) {
            return Err(CertificateSecretError::Type);
        }
        let agent = secret.labels().get(AGENT_LABEL).and_then(|name| InstanceUid::from_name(name));
        let agent = agent.ok_or(CertificateSecretError::Label(AGENT_LABEL))?;
        let fleet = secret.labels().get(FLEET_LABEL).filter(|name| is_name_segment(name)).cloned();
        let values = CertificateSecretValues { secret, agent };
        let request = values.request()?;
        let private_key = values.private_key()?;
        if request.is_none() && private_key.is_none() {
            return Err(CertificateSecretError::Empty);
        }
        let annotation = |name: &str| secret.annotations().get(name).map(String::as_str);
        let mut read = Self {
            key: ObjectKey::of(secret),
            object_uid: secret.uid().unwrap_or_default(),
            resource_version: secret.resource_version().unwrap_or_default(),
            created_at: secret.metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0),
            agent,
            fleet: fleet.ok_or(CertificateSecretError::Label(FLEET_LABEL))?,
            origin: if private_key.is_some() { KeyOrigin::Operator } else { KeyOrigin::Agent },
            request: None,
            private_key,
            issued: values.issued()?.map(Arc::new),
            refusal: values.refused(),
            renew_serial: annotation(RENEW_ANNOTATION).and_then(Serial::parse),
            attempt: annotation(ATTEMPT_ANNOTATION).and_then(|text| text.parse().ok()).unwrap_or_default(),
        };
        if read.origin == KeyOrigin::Agent && read.certificates().any(|stored| stored.signer == Signer::External) {
            values.check_proof_of_possession()?;
        }
        // Drop answered CSRs: ten thousand of them would take ten megabytes in each replica.
        read.request = if read.needs_answer() { request.map(Into::into) } else { None };
        Ok(read)
    }

    /// Returns whether the leader must answer: there is no certificate yet, or the agent wants to renew it with the
    /// same key.
    pub fn needs_answer(&self) -> bool {
        let wants =
            self.issued.as_ref().is_none_or(|bundle| self.renew_serial.as_ref() == Some(&bundle.certificate.serial));
        wants && self.refusal.is_none()
    }

    /// Returns all certificates in the Secret, the newest first.
    pub fn certificates(&self) -> impl Iterator<Item = &StoredCertificate> + Clone {
        self.issued.iter().flat_map(|bundle| std::iter::once(&bundle.certificate).chain(&bundle.previous))
    }

    /// Returns the holder of the certificate.
    pub fn holder(&self) -> CertificateHolder {
        CertificateHolder { agent: self.agent, namespace: self.key.namespace.clone(), fleet: self.fleet.clone() }
    }

    /// Returns the certificate if it is valid now: it is within its validity period and, if the operator's CA signed
    /// it, this CA is trusted.
    pub fn valid_certificate(
        &self,
        is_trusted: impl Fn(&KeyId) -> bool,
        now: Timestamp,
    ) -> Option<&Arc<IssuedCertificateBundle>> {
        self.issued.as_ref().filter(|bundle| {
            let stored = &bundle.certificate;
            let is_accepted = stored.signer == Signer::External || is_trusted(&stored.issuer);
            is_accepted && stored.not_before <= now && now < stored.not_after
        })
    }

    /// Returns the name of the `CertificateRequest` for this issuer of cert-manager. The name changes with each renewal
    /// and after a refusal, because an object that was refused once stays refused.
    pub fn request_name(&self, IssuerReference { name, kind, group }: &IssuerReference) -> String {
        let previous = self.issued.as_ref().map(|bundle| bundle.certificate.serial.to_string()).unwrap_or_default();
        let subject = format!("{}/{}/{previous}/{}/{kind}.{group}/{name}", self.key, self.object_uid, self.attempt);
        format!("{NAME_PREFIX}{}", KeyId(Sha256::digest(subject).into()).short())
    }

    /// Returns what the agent waits for if cert-manager must sign: who must act, on which object, and how.
    pub fn waiting_message(&self, settings: &CertificateSettings) -> Option<String> {
        let name = self.request_name(settings.issuer_ref.as_ref()?);
        let namespace = &self.key.namespace;
        Some(format!(
            "waiting for cert-manager to sign the CertificateRequest {name}; if nothing approves it automatically, an \
             approver must run: cmctl approve {name} --namespace {namespace}"
        ))
    }

    /// Returns whether this is the Secret for the key.
    pub fn matches_key(&self, key: &KeyId) -> bool {
        self.key.name == secret_name(&self.agent, key)
    }
}

/// Returns the Secret with the valid certificate that an agent should use. A key of the agent precedes a key of the
/// operator, because the agent has asked for it. After that, the newest certificate wins, because an agent that asks
/// with another key may have lost the previous one.
pub fn best_certificate<'a>(
    secrets: impl Iterator<Item = &'a Arc<AgentCertificate>>,
    is_trusted: impl Fn(&KeyId) -> bool,
    now: Timestamp,
) -> Option<&'a Arc<AgentCertificate>> {
    let valid = secrets.filter_map(|secret| Some((secret, &secret.valid_certificate(&is_trusted, now)?.certificate)));
    Some(
        valid.max_by_key(|&(secret, stored)| (secret.origin, stored.not_before, stored.not_after, &secret.key.name))?.0,
    )
}

/// The holder of a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateHolder {
    /// The `instance_uid` of the agent.
    pub agent: InstanceUid,
    /// The namespace of the fleet.
    pub namespace: String,
    /// The name of the fleet.
    pub fleet: String,
}

impl CertificateHolder {
    /// Returns the agent's name for its certificate.
    pub fn agent_name(&self, cluster: &str) -> AgentName {
        let Self { agent, namespace, fleet } = self.clone();
        AgentName { cluster: cluster.to_owned(), namespace, fleet, uid: agent }
    }

    /// Returns the Secret by which a replica submits the CSR of an agent to the leader.
    pub fn request_secret(&self, request: &CertificateRequest) -> Secret {
        self.secret(&request.key().id(), &[(REQUEST_KEY, request.pem())], &[])
    }

    /// Returns the Secret of a certificate that the operator's CA has signed for a key that the operator generated.
    pub fn issued_secret(&self, key: &PrivateKey, id: &KeyId, issued: &Issued) -> Secret {
        let values = [(PRIVATE_KEY, key.expose()), (CERTIFICATE_KEY, &issued.chain), (CA_KEY, &issued.ca)];
        self.secret(
            id,
            &values.map(|(key, text)| (key, text.as_bytes())),
            &issued_annotations(issued, Signer::Operator),
        )
    }

    /// Returns the Secret of a key that the operator generated and that an external issuer must certify.
    pub fn external_request_secret(&self, key: &PrivateKey, request: &CertificateRequest) -> Secret {
        let values = [(PRIVATE_KEY, key.expose().as_bytes()), (REQUEST_KEY, request.pem())];
        self.secret(&request.key().id(), &values, &[])
    }

    fn secret(&self, key: &KeyId, values: &[(&str, &[u8])], annotations: &[(&str, String)]) -> Secret {
        let mut metadata = metadata(&secret_name(&self.agent, key), &self.namespace, annotations);
        let labels = [(AGENT_LABEL.into(), self.agent.to_string()), (FLEET_LABEL.into(), self.fleet.clone())];
        metadata.labels.get_or_insert_default().extend(labels);
        let data = Some(values.iter().map(|&(key, value)| (key.into(), ByteString(value.into()))).collect());
        Secret { metadata, type_: Some(AGENT_CERTIFICATE_TYPE.into()), data, ..Secret::default() }
    }
}

impl AgentCertificate {
    /// Returns the merge patch that stores the certificate. Keeps an existing certificate for the same key as the
    /// previous one. If the Secret already contains two certificates, the older one stays the previous one: the agent
    /// has never used the newer one, or the operator would have [removed](Self::remove_previous_patch) the older one.
    /// So the agent may know only the older one.
    pub fn issue_patch(&self, issued: &Issued, signer: Signer) -> Value {
        let mut data = json!({
            CERTIFICATE_KEY: STANDARD.encode(&issued.chain),
            CA_KEY: STANDARD.encode(&issued.ca),
        });
        let removed = [REFUSED_ANNOTATION, REFUSED_AT_ANNOTATION, ATTEMPT_ANNOTATION, RENEW_ANNOTATION];
        let mut annotations: Value = removed.into_iter().map(|name| (name, Value::Null)).collect();
        for (name, value) in issued_annotations(issued, signer) {
            annotations[name] = value.into();
        }
        if let Some(bundle) = self.issued.as_ref().filter(|bundle| bundle.previous.is_none()) {
            data[PREVIOUS_CERTIFICATE_KEY] = STANDARD.encode(previous_pem(bundle)).into();
            annotations[PREVIOUS_ISSUER_ANNOTATION] = bundle.certificate.signer.label().into();
        }
        self.patch(&annotations, &data)
    }

    /// Returns the merge patch that records why the agent gets no certificate, or no renewed one for the same key.
    pub fn refusal_patch(&self, why: &str, now: Timestamp) -> Value {
        let why: String = why.chars().take(MAX_REASON_CHARS).collect();
        let annotations =
            json!({REFUSED_ANNOTATION: why, REFUSED_AT_ANNOTATION: now.to_string(), RENEW_ANNOTATION: null});
        self.patch(&annotations, &json!({}))
    }

    /// Returns the merge patch by which a replica requests another certificate for the same key and this fleet, or
    /// repeats a refused request. Replaces the CSR, because the agent may have corrected the names in it.
    pub fn renewal_patch(&self, fleet: &str, csr: &[u8]) -> Value {
        let renew = self.issued.as_ref().map(|bundle| bundle.certificate.serial.to_string());
        let mut annotations = json!({REFUSED_ANNOTATION: null, REFUSED_AT_ANNOTATION: null, RENEW_ANNOTATION: renew});
        // An external issuer may still have a request with the previous CSR, so the next one needs another name.
        if self.refusal.is_some() || self.needs_answer() {
            annotations[ATTEMPT_ANNOTATION] = self.attempt.saturating_add(1).to_string().into();
        }
        let mut patch = self.patch(&annotations, &json!({REQUEST_KEY: STANDARD.encode(csr)}));
        patch["metadata"]["labels"] = json!({FLEET_LABEL: fleet});
        patch
    }

    /// Returns the merge patch that removes the previous certificate, once it is no longer needed.
    pub fn remove_previous_patch(&self) -> Value {
        self.patch(&json!({PREVIOUS_ISSUER_ANNOTATION: null}), &json!({PREVIOUS_CERTIFICATE_KEY: null}))
    }

    fn patch(&self, annotations: &Value, data: &Value) -> Value {
        json!({"metadata": {"resourceVersion": self.resource_version, "annotations": annotations}, "data": data})
    }
}

/// Returns a certificate and the CA that signed it in PEM, to keep them until the agent uses the next certificate.
fn previous_pem(bundle: &IssuedCertificateBundle) -> String {
    let first = |pem: &str| read_certificates(pem.as_bytes()).ok().and_then(|all| all.into_iter().next());
    write_certificates([first(&bundle.chain), first(&bundle.ca)].iter().flatten())
}

fn issued_annotations(issued: &Issued, signer: Signer) -> [(&'static str, String); 3] {
    let serial = issued.serial.to_string();
    let not_after = issued.not_after.to_string();
    [(SERIAL_ANNOTATION, serial), (NOT_AFTER_ANNOTATION, not_after), (ISSUER_ANNOTATION, signer.label().into())]
}
