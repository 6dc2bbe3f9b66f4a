//! Shared fixtures, and tests that concern several modules.

pub(crate) mod certificate_secret;
mod requests;
mod superseded;
mod tenant_isolation;

use std::time::Duration;

use jiff::Timestamp;
use opamp::InstanceUid;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls_pki_types::CertificateDer;

use super::{
    agent_name::AgentName,
    ca::{AuthorityError, CertificateAuthority, Issued, common_name},
    key::{PrivateKey, PublicKey},
    pem::write_certificates,
};

/// How long agent certificates are valid in tests, in seconds.
pub(crate) const AGENT_LIFETIME: i64 = 604_800;

/// Returns the time `seconds` after the start of the tests.
pub(crate) fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_764_500_000 + seconds).unwrap()
}

pub(crate) fn uid(number: u8) -> InstanceUid {
    InstanceUid::from_name(&format!("0190a5c4-7e2f-7cc0-8000-0000000000{number:02x}")).unwrap()
}

pub(crate) fn name(number: u8) -> AgentName {
    AgentName { cluster: "c".into(), namespace: "telemetry".into(), fleet: "edge".into(), uid: uid(number) }
}

pub(crate) fn authority() -> CertificateAuthority {
    CertificateAuthority::generate("c", at(0)).unwrap().0
}

/// Issues a certificate for agent 1.
pub(crate) fn issue(authority: &CertificateAuthority, seconds: i64) -> Result<Issued, AuthorityError> {
    let key = PublicKey::of(&KeyPair::generate().unwrap()).unwrap();
    authority.issue_agent(&name(1), &key, Duration::from_secs(604_800), at(seconds))
}

/// Returns an intermediate CA like one that an admin provides, and the root above it.
pub(crate) fn intermediate(now: Timestamp) -> (CertificateAuthority, CertificateDer<'static>) {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = common_name("Corporate root");
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.not_before = super::x509::to_offset_date_time(now).unwrap();
    let root_key = KeyPair::generate().unwrap();
    let root = parameters.self_signed(&root_key).unwrap().der().clone();
    let issuer = Issuer::from_params(&parameters, root_key);
    let mut below = parameters.clone();
    below.distinguished_name = common_name("Corporate OpAMP");
    below.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);
    let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let certificate = below.signed_by(&pair, &issuer).unwrap().der().clone();
    let key = PrivateKey::from_pem(pair.serialize_pem());
    let chain = write_certificates([&certificate, &root]);
    (CertificateAuthority::load(chain.as_bytes(), &key).unwrap(), root)
}
