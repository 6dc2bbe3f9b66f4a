//! Validates certificate signing requests (CSR, PKCS #10) from agents. The operator's CA uses only the public key of a
//! CSR. External issuers receive the CSR unchanged, so it must not request more than the agent can have.

use std::collections::BTreeSet;

use opamp::InstanceUid;
use rcgen::{PKCS_RSA_SHA256, PublicKeyData as _};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject as _};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    oid_registry::{
        OID_PKCS1_RSASSAPSS, OID_PKCS1_SHA256WITHRSA, OID_PKCS1_SHA384WITHRSA, OID_PKCS1_SHA512WITHRSA,
        OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ED25519, OID_X509_COMMON_NAME,
        OID_X509_ORGANIZATIONAL_UNIT, OID_X509_SERIALNUMBER, Oid,
    },
    prelude::FromDer as _,
    public_key::PublicKey as ParsedKey,
};

use super::{
    agent_name::AgentName,
    ca::{AuthorityError, agent_profile},
    csr_policy::{CsrPolicyViolation, check_request, uuid},
    key::PublicKey,
};

/// Maximum size of a CSR in bytes. A CSR with an RSA key of 8,192 bits has about 3 kB.
pub const MAX_REQUEST: usize = 16 << 10;
/// Permitted sizes of RSA keys in bits. Smaller keys are weak, and larger ones make each signature check too expensive.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2_048..=8_192;
/// The smallest public exponent that FIPS 186-5 §A.1.1 permits.
const RSA_EXPONENT: u32 = 65_537;
/// Maximum number of identifiers in a CSR.
const MAX_IDENTIFIERS: usize = 16;

/// Why a CSR is refused (CSR-03, CSR-07, CSR-09). The texts are for the users who run the agent. No variant quotes the
/// CSR.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CsrError {
    /// The CSR is larger than any valid CSR.
    #[error("the certificate request has {0} bytes, the limit is {MAX_REQUEST}")]
    TooLarge(usize),
    /// The CSR is not PEM.
    #[error("the certificate request must be PEM with exactly one CERTIFICATE REQUEST block")]
    NotPem,
    /// The text contains more than one CSR.
    #[error("the certificate request must be one CERTIFICATE REQUEST block and nothing else")]
    SeveralBlocks,
    /// The PEM block is not a CSR.
    #[error("the certificate request is not valid PKCS #10")]
    Malformed,
    /// The type of the key is not supported.
    #[error("the key of the certificate request must be ECDSA on P-256 or P-384, Ed25519, or RSA")]
    KeyKind,
    /// The RSA key is too weak or too large.
    #[error("an RSA key in a certificate request must have 2048 to 8192 bits and an odd exponent of at least 65537")]
    KeyStrength,
    /// The signature algorithm is not supported.
    #[error("the certificate request must be signed with SHA-256, SHA-384, SHA-512 or Ed25519")]
    SignatureKind,
    /// The signature is invalid: the sender does not own the key.
    #[error("the certificate request is not signed with its own key")]
    Signature,
    /// The CSR names another agent.
    #[error("the certificate request contains the instance_uid of another agent")]
    AnotherAgent,
    /// The CSR contains too many identifiers.
    #[error("the certificate request contains more than {MAX_IDENTIFIERS} identifiers")]
    TooManyIdentifiers,
    /// The CSR requests more than the agent's own name, and the external issuer would copy that.
    #[error("the fleet's issuer copies names from the certificate request: {0}")]
    CsrPolicyViolation(#[from] CsrPolicyViolation),
}

/// A valid CSR of the agent that sent it. Contains the original text, of which the operator's CA uses only the key.
#[derive(Clone, Eq, PartialEq)]
pub struct CertificateRequest {
    pem: Box<[u8]>,
    key: PublicKey,
}

impl std::fmt::Debug for CertificateRequest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("CertificateRequest").field(&self.key.id()).finish()
    }
}

impl CertificateRequest {
    /// Validates a CSR that the agent `sender` has sent. `is_known` returns whether an agent with this `instance_uid`
    /// exists. A CSR may contain other UUIDs that belong to no agent, such as the id of a tenant (AMB-31).
    pub fn check(pem: &[u8], sender: InstanceUid, is_known: impl Fn(&InstanceUid) -> bool) -> Result<Self, CsrError> {
        if pem.len() > MAX_REQUEST {
            return Err(CsrError::TooLarge(pem.len()));
        }
        let der = only_block(pem)?;
        let (rest, request) = X509CertificationRequest::from_der(&der).map_err(|_| CsrError::Malformed)?;
        if !rest.is_empty() {
            return Err(CsrError::Malformed);
        }
        let key = checked_key(&request)?;
        check_signature(&request)?;
        let named = identifiers(&request)?;
        let is_own = named.is_empty() || named.contains(&sender);
        let names_known_agent = named.iter().any(|uid| *uid != sender && is_known(uid));
        if !is_own || names_known_agent {
            return Err(CsrError::AnotherAgent);
        }
        Ok(Self { pem: pem.into(), key })
    }

    /// Checks that the CSR requests no other name than `own`. Required before an external issuer signs the CSR
    /// unchanged.
    pub fn check_names(&self, own: &AgentName) -> Result<(), CsrError> {
        let der = only_block(&self.pem)?;
        let (_, request) = X509CertificationRequest::from_der(&der).map_err(|_| CsrError::Malformed)?;
        Ok(check_request(&request, own)?)
    }

    /// Creates the CSR for a key that the operator generated, to send it to an external issuer.
    pub(crate) fn make(name: &AgentName, pair: &rcgen::KeyPair) -> Result<Self, AuthorityError> {
        let parameters = agent_profile(name)?;
        let pem = parameters.serialize_request(pair)?.pem()?;
        let key = PublicKey::of(pair).ok_or(AuthorityError::Signing)?;
        Ok(Self { pem: pem.into_bytes().into(), key })
    }

    /// Returns the original text.
    pub fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// Returns the public key.
    pub fn key(&self) -> &PublicKey {
        &self.key
    }
}

/// Returns the only CSR in the text. Rejects any other text around it, because the text is stored and forwarded.
fn only_block(pem: &[u8]) -> Result<CertificateSigningRequestDer<'static>, CsrError> {
    let text = std::str::from_utf8(pem).map_err(|_| CsrError::NotPem)?.trim();
    match text.matches("-----BEGIN ").count() {
        0 => Err(CsrError::NotPem),
        1 if text.starts_with("-----BEGIN ") && text.ends_with("-----") => {
            CertificateSigningRequestDer::from_pem_slice(text.as_bytes()).map_err(|_| CsrError::NotPem)
        }
        _ => Err(CsrError::SeveralBlocks),
    }
}

fn checked_key(request: &X509CertificationRequest<'_>) -> Result<PublicKey, CsrError> {
    let subject = &request.certification_request_info.subject_pki;
    let key = PublicKey::read(subject.raw).ok_or(CsrError::KeyKind)?;
    if key.key.algorithm() == &PKCS_RSA_SHA256 {
        let Ok(ParsedKey::RSA(rsa)) = subject.parsed() else { return Err(CsrError::Malformed) };
        let exponent = rsa.try_exponent().ok().and_then(|exponent| u32::try_from(exponent).ok());
        let is_strong = exponent.is_some_and(|exponent| exponent >= RSA_EXPONENT && exponent % 2 == 1);
        if !RSA_BITS.contains(&bits(rsa.modulus)) || !is_strong {
            return Err(CsrError::KeyStrength);
        }
    }
    Ok(key)
}

/// Returns the length of a number in bits, without leading zeros.
fn bits(number: &[u8]) -> usize {
    let significant = number.iter().skip_while(|byte| **byte == 0);
    let leading = significant.clone().next().map_or(0, |byte| byte.leading_zeros() as usize);
    significant.count() * 8 - leading
}

fn check_signature(request: &X509CertificationRequest<'_>) -> Result<(), CsrError> {
    let supported: [&Oid<'_>; 7] = [
        &OID_PKCS1_SHA256WITHRSA,
        &OID_PKCS1_SHA384WITHRSA,
        &OID_PKCS1_SHA512WITHRSA,
        &OID_PKCS1_RSASSAPSS,
        &OID_SIG_ECDSA_WITH_SHA256,
        &OID_SIG_ECDSA_WITH_SHA384,
        &OID_SIG_ED25519,
    ];
    if !supported.contains(&&request.signature_algorithm.algorithm) {
        return Err(CsrError::SignatureKind);
    }
    request.verify_signature().map_err(|_| CsrError::Signature)
}

/// Returns the UUIDs in all fields that may contain an `instance_uid`, because the specification names no field
/// (AMB-31).
fn identifiers(request: &X509CertificationRequest<'_>) -> Result<BTreeSet<InstanceUid>, CsrError> {
    let mut found = BTreeSet::new();
    let places: [Oid<'_>; 3] = [OID_X509_COMMON_NAME, OID_X509_SERIALNUMBER, OID_X509_ORGANIZATIONAL_UNIT];
    for attribute in request.certification_request_info.subject.iter_attributes() {
        if places.contains(attribute.attr_type())
            && let Some(uid) = attribute.as_str().ok().and_then(uuid)
        {
            found.insert(uid);
        }
    }
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(names) = extension else { continue };
        found.extend(names.general_names.iter().filter_map(|name| match name {
            // An agent may repeat the name in its previous certificate.
            GeneralName::URI(uri) => match uri.strip_prefix("urn:uuid:") {
                Some(text) => uuid(text),
                None => AgentName::parse(uri).map(|name| name.uid),
            },
            GeneralName::DNSName(name) => uuid(name),
            // An external enum. No other type of name can contain an `instance_uid`.
            _ => None,
        }));
    }
    if found.len() > MAX_IDENTIFIERS { Err(CsrError::TooManyIdentifiers) } else { Ok(found) }
}
