//! Reads and writes certificates in PEM.

use pem::{EncodeConfig, LineEnding, Pem, encode_config};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};

/// Maximum number of certificates in a text. A chain or a CA bundle has a handful.
pub(crate) const MAX_CERTIFICATES: usize = 64;
/// Maximum size of a text in bytes.
const MAX_PEM_BYTES: usize = 256 << 10;

/// Why a text is not a list of certificates.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum PemError {
    /// The text contains no certificate.
    #[error("it contains no certificate in PEM")]
    Empty,
    /// A PEM block cannot be decoded.
    #[error("it is not valid PEM")]
    Malformed,
    /// The text contains too many certificates or too many bytes.
    #[error("it has more than {MAX_CERTIFICATES} certificates or {MAX_PEM_BYTES} bytes")]
    TooLarge,
}

/// Returns the certificates in a text, in order and without duplicates. Ignores blocks of other types.
pub fn read_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    if pem.len() > MAX_PEM_BYTES {
        return Err(PemError::TooLarge);
    }
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|_| PemError::Malformed)?;
        if certificates.len() == MAX_CERTIFICATES {
            return Err(PemError::TooLarge);
        }
        if !certificates.contains(&certificate) {
            certificates.push(certificate);
        }
    }
    if certificates.is_empty() { Err(PemError::Empty) } else { Ok(certificates) }
}

/// Returns the certificates as a sequence of PEM blocks.
pub fn write_certificates<'a>(certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>) -> String {
    certificates.into_iter().map(|certificate| write_block("CERTIFICATE", certificate)).collect()
}

/// Returns a PEM block with lines of 64 characters (RFC 7468 §2).
pub fn write_block(label: &str, der: &[u8]) -> String {
    encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_certificates_round_trip_without_duplicates() {
        let written: Vec<_> = (1..=3_u8).map(|byte| CertificateDer::from(vec![byte; 100])).collect();
        let text = write_certificates(written.iter().chain(&written));
        assert!(text.lines().all(|line| line.len() <= 64));
        assert_eq!(read_certificates(text.as_bytes()), Ok(written));
    }

    #[test]
    fn rejects_empty_malformed_and_oversized_pem() {
        let many: String = (0..=64_u8).map(|byte| write_block("CERTIFICATE", &[byte; 4])).collect();
        for (case, text, expected) in [
            ("nothing", "", PemError::Empty),
            ("another kind", "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n", PemError::Empty),
            ("no base64", "-----BEGIN CERTIFICATE-----\n~\n-----END CERTIFICATE-----\n", PemError::Malformed),
            ("cut off", "-----BEGIN CERTIFICATE-----\nAAAA\n", PemError::Malformed),
            ("too many", &many, PemError::TooLarge),
            ("too long", &" ".repeat(300_000), PemError::TooLarge),
        ] {
            assert_eq!(read_certificates(text.as_bytes()), Err(expected), "{case}");
        }
    }
}
