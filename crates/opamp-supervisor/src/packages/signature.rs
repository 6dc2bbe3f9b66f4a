//! Verifies signatures in the format of `cosign sign-blob --key`: ECDSA with P-256 over the SHA-256 of the file (SEC-03).

use aws_lc_rs::{
    digest::{Digest, SHA256},
    signature::{ECDSA_P256_SHA256_ASN1, ParsedPublicKey},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls_pki_types::{SubjectPublicKeyInfoDer, pem::PemObject as _};

/// A bundle with an entry of a transparency log has a few kilobytes.
const SIGNATURE_LIMIT: usize = 64 << 10;

/// A public key from the supervisor's file.
pub struct PackageKey(ParsedPublicKey);

/// The SHA-256 of a file that one of the keys has signed. Only [`verify`] makes one, and a download needs one.
#[derive(Clone, Copy)]
pub struct SignedHash([u8; 32]);

impl SignedHash {
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Why a package is not trusted. The server gets the text.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SignatureError {
    #[error("the supervisor has no key in policy.package_keys, so it accepts no package")]
    NoKey,
    #[error("the package has no signature; sign it with cosign sign-blob")]
    Unsigned,
    #[error("the package has no SHA-256 hash")]
    NoHash,
    #[error("the signature does not match the package's hash with any key in policy.package_keys")]
    Mismatch,
}

impl PackageKey {
    pub fn from_pem(pem: &str) -> Option<Self> {
        let key = SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes()).ok()?;
        ParsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).ok().map(Self)
    }
}

/// Checks that a key has signed a file with this hash. That needs no download.
pub fn verify(content_hash: &[u8], signature: &[u8], keys: &[PackageKey]) -> Result<SignedHash, SignatureError> {
    if keys.is_empty() {
        return Err(SignatureError::NoKey);
    }
    if signature.is_empty() {
        return Err(SignatureError::Unsigned);
    }
    let hash: [u8; 32] = content_hash.try_into().map_err(|_| SignatureError::NoHash)?;
    // The caller compares the file with this hash.
    let digest = Digest::import_less_safe(&hash, &SHA256).map_err(|_| SignatureError::NoHash)?;
    let signature = decode(signature).ok_or(SignatureError::Mismatch)?;
    let is_signed = keys.iter().any(|key| key.0.verify_digest_sig(&digest, &signature).is_ok());
    if is_signed { Ok(SignedHash(hash)) } else { Err(SignatureError::Mismatch) }
}

/// cosign writes base64, plain DER, or a bundle that contains the base64.
fn decode(signature: &[u8]) -> Option<Vec<u8>> {
    if signature.len() > SIGNATURE_LIMIT {
        return None;
    }
    if let Ok(bundle @ serde_json::Value::Object(_)) = serde_json::from_slice(signature) {
        let text = bundle["messageSignature"]["signature"].as_str().or_else(|| bundle["base64Signature"].as_str())?;
        return STANDARD.decode(text).ok();
    }
    let text: Vec<u8> = signature.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    Some(STANDARD.decode(text).unwrap_or_else(|_| signature.to_vec()))
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, SigningKey as _};
    use sha2::{Digest as _, Sha256};

    use super::*;

    /// Returns a new key, and its signature of the content in DER.
    fn sign(content: &[u8]) -> (PackageKey, Vec<u8>) {
        let pair = KeyPair::generate().unwrap();
        (PackageKey::from_pem(&pair.public_key_pem()).unwrap(), pair.sign(content).unwrap())
    }

    #[test]
    fn signature_of_any_listed_key_is_accepted_in_each_encoding() {
        let (key, der) = sign(b"file");
        let keys = [sign(b"other").0, key];
        let text = STANDARD.encode(&der);
        let bundle = format!(r#"{{"messageSignature": {{"signature": "{text}"}}}}"#);
        for signature in [der, format!("{text}\n").into(), bundle.into()] {
            assert!(verify(&Sha256::digest("file"), &signature, &keys).is_ok());
        }
    }

    #[test]
    fn nothing_else_is_accepted() {
        let (key, signature) = sign(b"file");
        let (keys, hash) = ([key], Sha256::digest("file"));
        for (hash, signature, keys, expected) in [
            (&hash[..], &signature[..], &[][..], SignatureError::NoKey),
            (&hash, b"", &keys, SignatureError::Unsigned),
            (&hash[..31], &signature, &keys, SignatureError::NoHash),
            (&Sha256::digest("another file"), &signature, &keys, SignatureError::Mismatch),
            (&hash, &sign(b"file").1, &keys, SignatureError::Mismatch),
            (&hash, b"{}", &keys, SignatureError::Mismatch),
        ] {
            assert_eq!(verify(hash, signature, keys).err(), Some(expected));
        }
    }
}
