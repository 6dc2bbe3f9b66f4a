//! Reads and validates the values in a certificate's Secret, because any user who can write Secrets could have written
//! them.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use opamp::InstanceUid;
use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{
    super::{
        agent_name::AgentName,
        csr::{CertificateRequest, MAX_REQUEST},
        csr_policy::check_certificate,
        key::{KeyId, PrivateKey},
        pem::{read_certificates, write_certificates},
        secret_value,
        x509::{CertificateFields, CertificateRole, is_signed_by},
    },
    CA_KEY, CERTIFICATE_KEY, CertificateRefusal, CertificateSecretError, ISSUER_ANNOTATION, IssuedCertificateBundle,
    MAX_REASON_CHARS, NAME_PREFIX, PREVIOUS_CERTIFICATE_KEY, PREVIOUS_ISSUER_ANNOTATION, PRIVATE_KEY,
    REFUSED_ANNOTATION, REFUSED_AT_ANNOTATION, REQUEST_KEY, Signer, StoredCertificate, secret_name,
};

/// Maximum size of a certificate chain in bytes. Four certificates with the largest keys need a third of it. Each
/// replica keeps all chains in memory.
const MAX_CHAIN_BYTES: usize = 32 << 10;
/// Maximum size of a private key in PEM, in bytes.
const MAX_KEY_BYTES: usize = 16 << 10;

/// The values of a Secret. Each value is checked against the Secret's name.
pub(super) struct CertificateSecretValues<'a> {
    pub(super) secret: &'a Secret,
    pub(super) agent: InstanceUid,
}

impl<'a> CertificateSecretValues<'a> {
    fn get(&self, key: &'static str, limit: usize) -> Result<Option<&'a [u8]>, CertificateSecretError> {
        let value = secret_value(self.secret, key);
        if value.is_some_and(|value| value.len() > limit) {
            Err(CertificateSecretError::TooLarge(key))
        } else {
            Ok(value)
        }
    }

    fn matches_name(&self, key: &KeyId) -> bool {
        self.secret.metadata.name.as_deref() == Some(secret_name(&self.agent, key).as_str())
    }

    pub(super) fn request(&self) -> Result<Option<&'a [u8]>, CertificateSecretError> {
        let prefix = format!("{NAME_PREFIX}{}-", self.agent);
        let is_for_agent = self.secret.name_any().starts_with(&prefix);
        if is_for_agent { self.get(REQUEST_KEY, MAX_REQUEST) } else { Err(CertificateSecretError::Name) }
    }

    /// Checks that the key has signed the CSR. Certificates are public: without this check, a user could store the
    /// certificate of another tenant's client, and so move that client into this fleet.
    pub(super) fn check_proof_of_possession(&self) -> Result<(), CertificateSecretError> {
        let request = CertificateRequest::check(self.request()?.unwrap_or_default(), self.agent, |_| false);
        let is_signed = request.is_ok_and(|request| self.matches_name(&request.key().id()));
        if is_signed { Ok(()) } else { Err(CertificateSecretError::Request) }
    }

    pub(super) fn private_key(&self) -> Result<Option<PrivateKey>, CertificateSecretError> {
        let Some(bytes) = self.get(PRIVATE_KEY, MAX_KEY_BYTES)? else { return Ok(None) };
        let key = PrivateKey::from_bytes(bytes);
        let is_valid = key.id().is_some_and(|id| self.matches_name(&id));
        if is_valid { Ok(Some(key)) } else { Err(CertificateSecretError::Key) }
    }

    pub(super) fn refused(&self) -> Option<CertificateRefusal> {
        let annotations = self.secret.annotations();
        let why = annotations.get(REFUSED_ANNOTATION)?.chars().take(MAX_REASON_CHARS).collect();
        let at = annotations.get(REFUSED_AT_ANNOTATION).and_then(|text| text.parse().ok());
        Some(CertificateRefusal { reason: why, refused_at: at.unwrap_or(Timestamp::UNIX_EPOCH) })
    }

    pub(super) fn issued(&self) -> Result<Option<IssuedCertificateBundle>, CertificateSecretError> {
        let chain = self.certificates(CERTIFICATE_KEY)?;
        let Some(certificate) = chain.first() else { return Ok(None) };
        let ca = self.certificates(CA_KEY)?;
        let certificate = self.identify(CERTIFICATE_KEY, ISSUER_ANNOTATION, certificate, [ca.first(), chain.get(1)])?;
        let previous = self.certificates(PREVIOUS_CERTIFICATE_KEY)?;
        let previous = previous
            .first()
            .map(|certificate| {
                self.identify(
                    PREVIOUS_CERTIFICATE_KEY,
                    PREVIOUS_ISSUER_ANNOTATION,
                    certificate,
                    [previous.get(1), None],
                )
            })
            .transpose()?;
        let chain = write_certificates(&chain).into();
        let ca = write_certificates(&ca).into();
        Ok(Some(IssuedCertificateBundle { chain, ca, certificate, previous }))
    }

    /// Returns whether the certificate contains more than the name of this agent. The operator never stores such a
    /// certificate. A user could have copied it from a client of another tenant, to move that client into this fleet.
    fn has_other_names(&self, certificate: &CertificateDer<'_>, fields: &CertificateFields) -> bool {
        // The agent may have changed its fleet since the certificate was issued.
        let named = fields.uris.iter().find_map(|uri| AgentName::parse(uri));
        let (cluster, fleet) = named.map(|name| (name.cluster, name.fleet)).unwrap_or_default();
        let own = AgentName { cluster, namespace: self.secret.namespace().unwrap_or_default(), fleet, uid: self.agent };
        !X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| check_certificate(&parsed, &own).is_ok())
    }

    fn certificates(&self, key: &'static str) -> Result<Vec<CertificateDer<'static>>, CertificateSecretError> {
        let Some(pem) = self.get(key, MAX_CHAIN_BYTES)? else { return Ok(Vec::new()) };
        read_certificates(pem).map_err(|_| CertificateSecretError::Certificate(key))
    }

    /// Returns the fields that identify a certificate. A user who can write Secrets could store a certificate with the
    /// serial number of another tenant's certificate, and have that one revoked. Therefore an issuer is accepted only
    /// if it has signed the certificate, and an agent name only if it is the name of this agent.
    fn identify(
        &self,
        key: &'static str,
        issuer_annotation: &str,
        certificate: &CertificateDer<'static>,
        issuers: [Option<&CertificateDer<'static>>; 2],
    ) -> Result<StoredCertificate, CertificateSecretError> {
        let wrong = CertificateSecretError::Certificate(key);
        let fields = CertificateFields::read(certificate).map_err(|_| wrong)?;
        if fields.role != CertificateRole::EndEntity
            || !self.matches_name(&fields.key)
            || self.has_other_names(certificate, &fields)
        {
            return Err(wrong);
        }
        let issuer = match issuers.into_iter().flatten().find(|issuer| is_signed_by(certificate, issuer)) {
            Some(issuer) => CertificateFields::read(issuer).map_err(|_| wrong)?.key,
            None => fields.issuer_name,
        };
        // The annotation is written together with the certificate. Without it, a trusted CA must have signed the
        // certificate.
        let is_external = self.secret.annotations().get(issuer_annotation).is_some_and(|label| label == "CertManager");
        let signer = if is_external { Signer::External } else { Signer::Operator };
        let CertificateFields { serial, not_before, not_after, .. } = fields;
        Ok(StoredCertificate {
            digest: Sha256::digest(certificate).into(),
            signer,
            issuer,
            serial,
            not_before,
            not_after,
        })
    }
}
