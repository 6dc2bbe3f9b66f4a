//! Validates certificates and private keys. Callers prefix each error with the reference. No error quotes a value.

use rustls::{Error as TlsError, crypto::aws_lc_rs::default_provider, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use x509_parser::parse_x509_certificate;

/// Maximum size of a list of CA certificates in bytes. The credentials of two revisions must fit into one Secret.
const MAX_CA_LIST_BYTES: usize = 128 << 10;
/// Maximum size of a certificate chain in bytes.
const MAX_CHAIN_BYTES: usize = 32 << 10;
/// Maximum size of a private key in bytes.
const MAX_PRIVATE_KEY_BYTES: usize = 16 << 10;

const NOT_A_CERTIFICATE: &str = "is not a valid PEM certificate";
const NOT_A_PRIVATE_KEY: &str = "is not a supported PEM private key";

/// Validates a list of CA certificates.
pub(super) fn check_ca_certificates(pem: &[u8]) -> Result<(), String> {
    certificates(pem, MAX_CA_LIST_BYTES).map(|_| ())
}

/// Validates a certificate, optionally followed by intermediate certificates, and returns the chain.
pub(super) fn check_certificate(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    certificates(pem, MAX_CHAIN_BYTES)
}

fn certificates(pem: &[u8], longest: usize) -> Result<Vec<CertificateDer<'static>>, String> {
    if text(pem, longest)?.contains("PRIVATE KEY") {
        // Otherwise the operator would send the key to every agent.
        return Err("contains a private key; it must contain only certificates".into());
    }
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|_| NOT_A_CERTIFICATE)?;
    let is_whole = |der: &CertificateDer<'_>| parse_x509_certificate(der).is_ok_and(|(rest, _)| rest.is_empty());
    if certificates.is_empty() || !certificates.iter().all(is_whole) {
        return Err(NOT_A_CERTIFICATE.into());
    }
    Ok(certificates)
}

/// Checks that a private key matches the first certificate of a chain.
pub(super) fn check_key_matches(chain: &[CertificateDer<'static>], key: &[u8]) -> Result<(), String> {
    text(key, MAX_PRIVATE_KEY_BYTES)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| NOT_A_PRIVATE_KEY)?;
    match CertifiedKey::from_der(chain.to_vec(), key, &default_provider()) {
        Ok(_) => Ok(()),
        Err(TlsError::InconsistentKeys(_)) => Err("does not match the certificate".into()),
        Err(_) => Err(NOT_A_PRIVATE_KEY.into()),
    }
}

/// Returns whether the first certificate is self-signed.
pub(super) fn is_self_signed(chain: &[CertificateDer<'static>]) -> bool {
    let parsed = chain.first().map(|der| parse_x509_certificate(der));
    matches!(parsed, Some(Ok((_, certificate))) if certificate.issuer() == certificate.subject())
}

/// Returns the text of a value, which must be neither empty nor longer than `longest` bytes.
pub(super) fn text(value: &[u8], longest: usize) -> Result<&str, String> {
    if value.is_empty() {
        return Err("is empty".into());
    }
    if value.len() > longest {
        return Err(format!("has more than {longest} bytes"));
    }
    std::str::from_utf8(value).map_err(|_| "is not UTF-8 text".into())
}
