//! Public keys, identified by their digest, and private keys, which are never logged.

use std::fmt;

use rcgen::{
    KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256, PublicKeyData as _,
};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// SHA-256 of a key's `SubjectPublicKeyInfo`. Identifies the key in any certificate.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct KeyId(pub [u8; 32]);

impl KeyId {
    /// Returns the id of the key in a `SubjectPublicKeyInfo` in DER.
    pub fn from_spki(subject_public_key_info: &[u8]) -> Self {
        Self(Sha256::digest(subject_public_key_info).into())
    }

    /// Parses the text form: 64 lower-case hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(hex::decode(text).ok()?.try_into().ok()?);
        (id.to_string() == text).then_some(id)
    }

    /// Returns the first 16 hexadecimal digits, which are part of the name of the certificate's Secret.
    pub fn short(&self) -> String {
        self.to_string()[..16].to_owned()
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// A public key of a supported type and strength.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PublicKey {
    pub(crate) key: rcgen::SubjectPublicKeyInfo,
    id: KeyId,
}

impl PublicKey {
    pub(super) fn read(subject_public_key_info: &[u8]) -> Option<Self> {
        let key = rcgen::SubjectPublicKeyInfo::from_der(subject_public_key_info).ok()?;
        let supported = [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519, &PKCS_RSA_SHA256];
        // rcgen encodes the key again for the certificate. The result must be the key in the CSR.
        let is_same = key.subject_public_key_info() == subject_public_key_info;
        (is_same && supported.contains(&key.algorithm()))
            .then(|| Self { key, id: KeyId::from_spki(subject_public_key_info) })
    }

    pub(crate) fn of(pair: &KeyPair) -> Option<Self> {
        Self::read(&pair.subject_public_key_info())
    }

    /// Returns the id of the key.
    pub fn id(&self) -> KeyId {
        self.id
    }
}

/// A private key in PEM. Its `Debug` output is redacted, and its memory is overwritten on drop.
#[derive(Clone, Eq, PartialEq)]
pub struct PrivateKey(Zeroizing<String>);

impl PrivateKey {
    /// Wraps the PEM text of a key. The text is validated when the key is used.
    pub fn from_pem(pem: String) -> Self {
        Self(Zeroizing::new(pem))
    }

    /// Reads a value of a Secret. The text is validated when the key is used.
    pub fn from_bytes(pem: &[u8]) -> Self {
        Self::from_pem(String::from_utf8_lossy(pem).into_owned())
    }

    /// Generates a key on the curve P-256, which every TLS library supports.
    pub(crate) fn generate() -> Result<(Self, KeyPair), rcgen::Error> {
        let pair = KeyPair::generate()?;
        Ok((Self::from_pem(pair.serialize_pem()), pair))
    }

    /// Returns the PEM text, to store it in a Secret or to send it to the agent that it was generated for.
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub(crate) fn key_pair(&self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::from_pem(&self.0)
    }

    /// Returns the id of the public key, or `None` if the text is not a valid key.
    pub fn id(&self) -> Option<KeyId> {
        self.key_pair().ok().map(|pair| KeyId::from_spki(&pair.subject_public_key_info()))
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PrivateKey(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_key_debug_output_hides_the_key() {
        let (key, pair) = PrivateKey::generate().unwrap();
        assert_eq!(format!("{key:?}"), "PrivateKey(…)");
        assert_eq!(key.id(), Some(KeyId::from_spki(&pair.subject_public_key_info())));
    }

    #[test]
    fn invalid_private_key_has_no_key_id() {
        for text in ["", "canary", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"] {
            assert_eq!(PrivateKey::from_pem(text.into()).id(), None, "{text}");
        }
    }

    #[test]
    fn key_id_round_trips_through_text() {
        let id = KeyId::from_spki(b"key");
        assert_eq!(KeyId::parse(&id.to_string()), Some(id));
        assert_eq!(id.short(), id.to_string()[..16]);
        for text in ["", "5e", &"5E".repeat(32), &"+e".repeat(32), &"é".repeat(32)] {
            assert_eq!(KeyId::parse(text), None, "{text}");
        }
    }
}
