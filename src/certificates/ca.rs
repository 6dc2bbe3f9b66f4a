//! The CA that currently signs. The operator generates it, or an admin provides it.

use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, prelude::FromDer as _};

use super::{
    agent_name::AgentName,
    key::{KeyId, PrivateKey, PublicKey},
    pem::{PemError, read_certificates, write_certificates},
    serial::Serial,
    server_names::SERVICE,
    x509::{CertificateFields, CertificateRole, saturating_add, saturating_sub, to_offset_date_time},
};

/// How long a generated CA is valid. An admin is expected to replace it long before it expires.
const LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// How far certificates are backdated, for agents whose clocks are slow.
pub(crate) const BACKDATED: Duration = Duration::from_secs(300);
/// How long a server certificate is valid. It is renewed after two thirds of this time.
pub const SERVER_LIFETIME: Duration = Duration::from_secs(90 * 86_400);

/// Why a CA cannot be loaded or cannot sign. No variant contains a key.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AuthorityError {
    /// `tls.crt` is not a list of certificates.
    #[error("tls.crt: {0}")]
    Certificate(#[from] PemError),
    /// The first certificate in `tls.crt` cannot be parsed.
    #[error("tls.crt: the first certificate cannot be parsed")]
    Unreadable,
    /// The first certificate in `tls.crt` is not a CA certificate.
    #[error("tls.crt: the first certificate is not a CA certificate (it needs CA:TRUE and the key usage keyCertSign)")]
    NotAuthority,
    /// The CA may not sign revocation lists.
    #[error("tls.crt: the first certificate needs the key usage cRLSign, so that the operator can revoke certificates")]
    NotCrlSigner,
    /// `tls.key` is not a supported private key.
    #[error("tls.key: not a supported private key in PEM (ECDSA, RSA or Ed25519)")]
    Key,
    /// The certificate and the private key do not belong together.
    #[error("tls.key does not match the first certificate in tls.crt")]
    KeyMismatch,
    /// The subject of the CA contains parts that issued certificates cannot repeat unchanged.
    #[error("tls.crt: the subject of the first certificate repeats an attribute type, or contains an unsupported one")]
    Subject,
    /// The CA has expired, or is not valid yet.
    #[error("the CA certificate is not valid now, only from {not_before} to {not_after}")]
    NotValid {
        /// The start of the validity period.
        not_before: Timestamp,
        /// The end of the validity period.
        not_after: Timestamp,
    },
    /// Signing failed.
    #[error("a certificate could not be signed")]
    Signing,
}

impl From<rcgen::Error> for AuthorityError {
    /// Drops the error text of the library, because it may quote the invalid input.
    fn from(_: rcgen::Error) -> Self {
        Self::Signing
    }
}

/// An issued certificate in PEM, with the certificates of its CA and its most important fields.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Issued {
    /// The certificate, then the CA certificates that are not roots.
    pub chain: String,
    /// The certificate of the CA, then those of the CAs above it.
    pub ca: String,
    /// The serial number.
    pub serial: Serial,
    /// When the certificate expires.
    pub not_after: Timestamp,
}

/// A CA with its private key.
pub struct CertificateAuthority {
    /// The CA's own certificate, then the CAs above it up to the root.
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    fields: CertificateFields,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("CertificateAuthority").field("fields", &self.fields).finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a root CA: a P-256 key, named after the cluster, valid for ten years.
    pub fn generate(cluster: &str, now: Timestamp) -> Result<(Self, PrivateKey), AuthorityError> {
        let (key, pair) = PrivateKey::generate()?;
        let serial = Serial::random();
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = common_name(&format!("opamp-operator {cluster}"));
        // Each generated CA has a different name, so that clients that build chains by name do not confuse them.
        parameters.distinguished_name.push(DnType::OrganizationalUnitName, serial.to_string()[..16].to_owned());
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
        parameters.not_before = to_offset_date_time(saturating_sub(now, BACKDATED))?;
        parameters.not_after = to_offset_date_time(saturating_add(now, LIFETIME))?;
        let certificate = parameters.self_signed(&pair)?.der().clone();
        Ok((Self::new(vec![certificate], pair)?, key))
    }

    /// Reads the content of a Secret of type `kubernetes.io/tls`: the certificate of the CA, optionally with those
    /// above it, and its key. Accepts an expired CA, but such a CA cannot sign.
    pub fn load(certificates: &[u8], key: &PrivateKey) -> Result<Self, AuthorityError> {
        let chain = read_certificates(certificates)?;
        Self::new(chain, key.key_pair().map_err(|_| AuthorityError::Key)?)
    }

    fn new(certificates: Vec<CertificateDer<'static>>, pair: KeyPair) -> Result<Self, AuthorityError> {
        let own = certificates.first().ok_or(AuthorityError::Unreadable)?;
        let fields = CertificateFields::read(own).map_err(|_| AuthorityError::Unreadable)?;
        if fields.role != CertificateRole::Authority {
            return Err(AuthorityError::NotAuthority);
        }
        if fields.key != KeyId::from_spki(&pair.subject_public_key_info()) {
            return Err(AuthorityError::KeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_der(own, pair).map_err(|_| AuthorityError::Subject)?;
        if !issuer.key_usages().is_empty() && !issuer.key_usages().contains(&KeyUsagePurpose::CrlSign) {
            return Err(AuthorityError::NotCrlSigner);
        }
        let authority = Self { certificates, fields, issuer };
        authority.check_subject()?;
        Ok(authority)
    }

    /// Checks that issued certificates repeat the name of the CA byte for byte, because clients build chains by this
    /// name. rcgen does not copy the name, but encodes it again.
    fn check_subject(&self) -> Result<(), AuthorityError> {
        let probe = CertificateParams::default().signed_by(self.issuer.key(), &self.issuer)?;
        let (_, own) = X509Certificate::from_der(self.certificate()).map_err(|_| AuthorityError::Unreadable)?;
        let (_, probe) = X509Certificate::from_der(probe.der()).map_err(|_| AuthorityError::Signing)?;
        if probe.issuer().as_raw() == own.subject().as_raw() { Ok(()) } else { Err(AuthorityError::Subject) }
    }

    /// Returns the CA's own certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        // `new` rejects an empty chain.
        &self.certificates[0]
    }

    /// Returns the parsed fields of the CA's certificate.
    pub fn fields(&self) -> &CertificateFields {
        &self.fields
    }

    /// Returns the CA's own certificate and those above it in PEM.
    pub fn chain(&self) -> String {
        write_certificates(&self.certificates)
    }

    /// Returns how a CRL must refer to the key of this CA. OpenSSL ignores a CRL with another key identifier.
    pub(crate) fn key_identifier(&self) -> KeyIdMethod {
        let parsed = X509Certificate::from_der(self.certificate());
        for extension in parsed.iter().flat_map(|(_, certificate)| certificate.extensions()) {
            if let ParsedExtension::SubjectKeyIdentifier(identifier) = extension.parsed_extension() {
                return KeyIdMethod::PreSpecified(identifier.0.to_vec());
            }
        }
        KeyIdMethod::Sha256
    }

    pub(crate) fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    /// Issues the certificate of an agent, for a key that the agent or the operator generated.
    pub fn issue_agent(
        &self,
        name: &AgentName,
        key: &PublicKey,
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<Issued, AuthorityError> {
        self.sign(agent_profile(name)?, &key.key, lifetime, now)
    }

    /// Generates a key for the server, and issues its certificate for these DNS names and IP addresses.
    pub fn issue_server(&self, names: &[String], now: Timestamp) -> Result<(Issued, PrivateKey), AuthorityError> {
        let (key, pair) = PrivateKey::generate()?;
        let profile = profile(SERVICE, names, ExtendedKeyUsagePurpose::ServerAuth)?;
        Ok((self.sign(profile, &pair, SERVER_LIFETIME, now)?, key))
    }

    /// Signs a certificate that is valid for `lifetime`, but not longer than the CA itself. The caller provides the
    /// profile. This function sets the serial number, the validity period, and `CA:FALSE`.
    pub(crate) fn sign(
        &self,
        mut profile: CertificateParams,
        key: &impl PublicKeyData,
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<Issued, AuthorityError> {
        self.check_dates(now)?;
        let serial = Serial::random();
        let not_after = saturating_add(now, lifetime).min(self.fields.not_after);
        profile.serial_number = Some(SerialNumber::from_slice(serial.as_bytes()));
        profile.not_before = to_offset_date_time(saturating_sub(now, BACKDATED).max(self.fields.not_before))?;
        profile.not_after = to_offset_date_time(not_after)?;
        profile.is_ca = IsCa::ExplicitNoCa;
        profile.use_authority_key_identifier_extension = true;
        let certificate = profile.signed_by(key, &self.issuer)?.der().clone();
        let intermediates = self.certificates.iter().filter(|above| !is_self_issued(above));
        Ok(Issued {
            chain: write_certificates(std::iter::once(&certificate).chain(intermediates)),
            ca: self.chain(),
            serial,
            not_after: Timestamp::from_second(not_after.as_second()).map_err(|_| AuthorityError::Signing)?,
        })
    }

    /// Checks that the CA is within its validity period.
    pub fn check_dates(&self, now: Timestamp) -> Result<(), AuthorityError> {
        let CertificateFields { not_before, not_after, .. } = self.fields;
        if self.fields.is_valid_at(now) { Ok(()) } else { Err(AuthorityError::NotValid { not_before, not_after }) }
    }
}

/// Returns the content of an agent certificate: the name of the agent, and client authentication as the only purpose.
pub(super) fn agent_profile(name: &AgentName) -> Result<CertificateParams, rcgen::Error> {
    let mut profile = profile(&name.uid.to_string(), &[], ExtendedKeyUsagePurpose::ClientAuth)?;
    profile.subject_alt_names = vec![SanType::URI(name.to_string().try_into()?)];
    Ok(profile)
}

fn profile(name: &str, hosts: &[String], purpose: ExtendedKeyUsagePurpose) -> Result<CertificateParams, rcgen::Error> {
    let mut profile = CertificateParams::new(hosts)?;
    profile.distinguished_name = common_name(name);
    profile.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    profile.extended_key_usages = vec![purpose];
    Ok(profile)
}

fn is_self_issued(certificate: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(certificate)
        .is_ok_and(|(_, certificate)| certificate.issuer().as_raw() == certificate.subject().as_raw())
}

pub(crate) fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

#[cfg(test)]
mod tests {
    use x509_parser::extensions::GeneralName;

    use super::*;
    use crate::certificates::tests::{AGENT_LIFETIME, at, authority, intermediate, issue};

    #[test]
    fn agent_certificate_contains_its_uri_and_allows_only_client_auth() {
        let (authority, issued) = (authority(), issue(&authority(), 0).unwrap());
        let der = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        assert_eq!(certificate.subject().to_string(), "CN=0190a5c4-7e2f-7cc0-8000-000000000001");
        assert_eq!(certificate.validity().not_before.timestamp(), at(-300).as_second());
        let mut seen = Vec::new();
        for extension in certificate.extensions() {
            seen.push(match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => match names.general_names[..] {
                    [GeneralName::URI(uri)] => uri.to_owned(),
                    ref other => panic!("{other:?}"),
                },
                ParsedExtension::BasicConstraints(constraints) => format!("CA:{}", constraints.ca),
                ParsedExtension::KeyUsage(usage) => usage.to_string(),
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    assert!(usage.client_auth && !usage.server_auth && !usage.any && usage.other.is_empty());
                    "ClientAuth".to_owned()
                }
                ParsedExtension::AuthorityKeyIdentifier(_) | ParsedExtension::SubjectKeyIdentifier(_) => continue,
                other => panic!("{other:?}"),
            });
        }
        seen.sort();
        let uri = "opamp://c/telemetry/edge/0190a5c4-7e2f-7cc0-8000-000000000001";
        assert_eq!(seen, ["CA:false", "ClientAuth", "Digital Signature", uri]);
        assert!(authority.fields().not_after > issued.not_after);
    }

    #[test]
    fn generated_ca_can_be_loaded_from_its_secret() {
        let (made, key) = CertificateAuthority::generate("4f1c0a9be2", at(0)).unwrap();
        let read = CertificateAuthority::load(made.chain().as_bytes(), &key).unwrap();
        assert_eq!(read.fields(), made.fields());
        assert_eq!(read.fields().role, CertificateRole::Authority);
        assert_eq!(read.fields().not_after, at(315_360_000), "ten years");
        assert_eq!(issue(&read, 0).unwrap().ca, made.chain());
    }

    #[test]
    fn each_generated_ca_has_its_own_subject_and_key() {
        let [one, two] = [0, 1].map(|_| CertificateAuthority::generate("c", at(0)).unwrap().0);
        assert_ne!(one.fields().key, two.fields().key);
        let subject = |authority: &CertificateAuthority| {
            X509Certificate::from_der(authority.certificate()).unwrap().1.subject().to_string()
        };
        assert_ne!(subject(&one), subject(&two));
    }

    #[test]
    fn certificates_of_an_intermediate_ca_include_its_chain() {
        let (authority, root) = intermediate(at(0));
        let issued = issue(&authority, 0).unwrap();
        let chain = read_certificates(issued.chain.as_bytes()).unwrap();
        assert_eq!(chain.len(), 2, "the certificate and the intermediate; agents have the root");
        assert_eq!(&chain[1], authority.certificate());
        assert_eq!(read_certificates(issued.ca.as_bytes()).unwrap()[1], root);
    }

    #[test]
    fn loading_an_invalid_ca_returns_the_exact_error() {
        let (made, key) = CertificateAuthority::generate("c", at(0)).unwrap();
        let (_, other) = CertificateAuthority::generate("c", at(0)).unwrap();
        let plain = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let plain_key = PrivateKey::from_pem(plain.signing_key.serialize_pem());
        let no_key = PrivateKey::from_pem("canary".into());
        for (case, certificate, key, expected) in [
            ("empty", String::new(), &key, AuthorityError::Certificate(PemError::Empty)),
            ("garbage", crate::certificates::pem::write_block("CERTIFICATE", b"x"), &key, AuthorityError::Unreadable),
            ("no CA", plain.cert.pem(), &plain_key, AuthorityError::NotAuthority),
            ("no key", made.chain(), &no_key, AuthorityError::Key),
            ("foreign key", made.chain(), &other, AuthorityError::KeyMismatch),
        ] {
            let error = CertificateAuthority::load(certificate.as_bytes(), key).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("canary"), "{case}");
            assert_eq!(error, expected, "{case}");
        }
    }

    #[test]
    fn rejects_ca_whose_subject_cannot_be_reproduced() {
        let (pair, mut parameters) = (KeyPair::generate().unwrap(), CertificateParams::default());
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // rcgen keeps only one value per attribute type. Therefore this test writes two types, and then changes one
        // into the other in the DER.
        parameters.distinguished_name = common_name("first");
        parameters.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 10]), "second");
        let mut der = parameters.self_signed(&pair).unwrap().der().to_vec();
        for at in 0..der.len() - 3 {
            if der[at..at + 3] == [0x55, 4, 10] {
                der[at + 2] = 3;
            }
        }
        let pem = crate::certificates::pem::write_block("CERTIFICATE", &der);
        let error =
            CertificateAuthority::load(pem.as_bytes(), &PrivateKey::from_pem(pair.serialize_pem())).unwrap_err();
        assert_eq!(error, AuthorityError::Subject);
    }

    #[test]
    fn issued_certificates_stay_within_the_validity_of_the_ca() {
        let (authority, _) = CertificateAuthority::generate("c", at(0)).unwrap();
        let end = authority.fields().not_after.as_second() - at(0).as_second();
        for (case, seconds, expected) in [
            ("not valid yet", -301, None),
            ("backdated", -300, Some(-300 + AGENT_LIFETIME)),
            ("valid", 0, Some(AGENT_LIFETIME)),
            ("due for renewal", end - 60, Some(end)),
            ("expired", end, None),
        ] {
            let not_after = issue(&authority, seconds).ok().map(|issued| issued.not_after);
            assert_eq!(not_after, expected.map(at), "{case}");
        }
    }

    #[test]
    fn rejects_ca_that_may_not_sign_revocation_lists() {
        for (key_usages, expected) in
            [(vec![KeyUsagePurpose::KeyCertSign], Some(AuthorityError::NotCrlSigner)), (Vec::new(), None)]
        {
            let (pair, mut parameters) = (KeyPair::generate().unwrap(), CertificateParams::default());
            parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            parameters.key_usages = key_usages;
            let certificate = parameters.self_signed(&pair).unwrap().der().clone();
            assert_eq!(CertificateAuthority::new(vec![certificate], pair).err(), expected);
        }
    }
}
