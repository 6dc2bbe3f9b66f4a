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
    fn signature_of_any_listed_key_is_accepted_in_base64_and_in_der() {
        let (key, der) = sign(b"file");
        let keys = [sign(b"other").0, key];
        for signature in [STANDARD.encode(&der).into(), der] {
            assert!(verify(&Sha256::digest("file"), &signature, &keys).is_ok());
        }
    }

    /// cosign has signed a file with the content `collector`.
    #[test]
    fn output_of_cosign_is_accepted() {
        const KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE/fuCRJbmfd0jVHygIITWXg99Mo5d
5QVYaEXIvgpp1iUrqz30GONYLUO8+7G2cADpApzgqr0fUWS3rkbc49zvKw==
-----END PUBLIC KEY-----
";
        const OF_3_0: &str =
            "MEUCIAs+brcSq96FiOn+Y9PGOTs5tZdePksNr+JbOSFApgy6AiEAiA9xWhlX5cAWhTTnLPbuq7h7iQOSf4WGhbVf0B+sTb8=\n";
        const BUNDLE_OF_2_6: &str = r#"{"base64Signature":"MEQCICWHoVA88mPSPHIl7lhDdpzcfFL6xrL2IqNg4W4G4ArsAiAuz3duIPFSMwokjoBXW1L2dzARQs6PaH0sRfllWmsJ1g=="}"#;
        const BUNDLE_OF_3_0: &str = r#"{"mediaType":"application/vnd.dev.sigstore.bundle.v0.3+json",
            "verificationMaterial":{"publicKey":{"hint":"edYPLzXDsVDRBfAtQe/Xl86u4hmdyUSD+p7cS/agEs0="}},
            "messageSignature":{"messageDigest":{"algorithm":"SHA2_256", "digest":"Bzb9W3zHq33+gh06F/k/JjRJd3AjJIYVXJyIEyHE0iw="},
            "signature":"MEQCIBlMHBFtAk0iKO6dXEm/pDk3MxmDnkSM+23LsaTcjtQ8AiB+7IJjsjfQOoJz5r18bb6CM5E/K2wO1KVa6vGcXNtWaw=="}}"#;
        let keys = [PackageKey::from_pem(KEY).unwrap()];
        for signature in [OF_3_0, BUNDLE_OF_2_6, BUNDLE_OF_3_0] {
            assert!(verify(&Sha256::digest("collector"), signature.as_bytes(), &keys).is_ok(), "{signature}");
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
