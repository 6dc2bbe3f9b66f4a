//! The private key of an agent that requests its certificate.

use opamp::InstanceUid;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::{crypto::aws_lc_rs, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

/// A private key that never leaves the agent's machine.
pub struct PrivateKey(KeyPair);

/// A key cannot be created, read or used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the private key")]
pub struct KeyError(#[from] rcgen::Error);

impl PrivateKey {
    /// Creates a key for ECDSA with P-256.
    pub fn generate() -> Result<Self, KeyError> {
        Ok(Self(KeyPair::generate()?))
    }

    /// Reads the result of [`Self::to_pem`].
    pub fn from_pem(pem: &str) -> Result<Self, KeyError> {
        Ok(Self(KeyPair::from_pem(pem)?))
    }

    /// Returns the key as PKCS #8 in PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns a certificate request in PEM. Its only name is the instance UID, as common name (AMB-31).
    pub fn certificate_request(&self, uid: InstanceUid) -> Result<String, KeyError> {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, uid.to_string());
        Ok(parameters.serialize_request(&self.0)?.pem()?)
    }

    /// Returns whether the first certificate in this PEM is for this key.
    #[must_use]
    pub fn matches(&self, certificate: &[u8]) -> bool {
        let Ok(certificate) = CertificateDer::from_pem_slice(certificate) else { return false };
        let Ok(key) = PrivateKeyDer::try_from(self.0.serialize_der()) else { return false };
        CertifiedKey::from_der(vec![certificate], key, &aws_lc_rs::default_provider()).is_ok()
    }
}
