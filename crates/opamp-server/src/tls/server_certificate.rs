//! The server's certificate.

use std::{fmt, sync::Arc};

use arc_swap::ArcSwapOption;
use jiff::Timestamp;
use rustls::{
    Error, InconsistentKeys,
    client::verify_server_name,
    crypto::aws_lc_rs,
    server::{ClientHello, ParsedCertificate, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::sync::watch;
use x509_parser::parse_x509_certificate;

/// The certificate that the server presents, whatever host name a client requests. It can be replaced at any time: new
/// handshakes use the new certificate, and open connections are not affected.
///
/// The default has no certificate. Every handshake fails until there is one.
#[derive(Default)]
pub struct ServerCertificate {
    current: ArcSwapOption<CurrentCertificate>,
    /// How often the certificate was replaced.
    generation: watch::Sender<u64>,
}

struct CurrentCertificate {
    key: Arc<CertifiedKey>,
    /// The CAs that issued the certificate, in PEM, if they are known.
    authorities: Option<Arc<String>>,
    not_after: Timestamp,
}

/// Why the server cannot use a certificate. The error contains no part of the input, which may be a private key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ServerCertificateError {
    /// The input is not PEM with at least one certificate.
    #[error("the certificate is not valid PEM")]
    Chain,
    /// The first certificate is not a valid X.509 certificate.
    #[error("cannot parse the first certificate")]
    Unreadable,
    /// The certificate has expired, so every client would reject it.
    #[error("the certificate expired at {0}")]
    Expired(Timestamp),
    /// The input is not PEM with a private key.
    #[error("the private key is not valid PEM")]
    Key,
    /// TLS does not support the type or the size of the key.
    #[error("the private key is not supported; use ECDSA P-256, P-384, Ed25519, or RSA from 2048 bits")]
    UnsupportedKey,
    /// The key belongs to another certificate.
    #[error("the private key does not belong to the first certificate")]
    Mismatch,
}

impl ServerCertificate {
    /// Replaces the certificate. `chain_pem` starts with the server's certificate. If the new certificate is invalid,
    /// the server keeps the previous one. `authorities` are the CAs that issued the certificate, in PEM, if they are
    /// known.
    pub fn replace(
        &self,
        chain_pem: &[u8],
        key_pem: &[u8],
        authorities: Option<String>,
        now: Timestamp,
    ) -> Result<(), ServerCertificateError> {
        let (key, not_after) = read(chain_pem, key_pem)?;
        if not_after <= now {
            return Err(ServerCertificateError::Expired(not_after));
        }
        let current = CurrentCertificate { key: Arc::new(key), authorities: authorities.map(Arc::new), not_after };
        self.current.store(Some(Arc::new(current)));
        self.generation.send_modify(|generation| *generation += 1);
        Ok(())
    }

    /// Returns a generation that increases with each [`Self::replace`], even if only the CAs change. Agents may need
    /// new connection settings then.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Returns the CAs with which a client can verify the current certificate, if it is valid for `host` and the CAs
    /// are known.
    #[must_use]
    pub fn authorities_for(&self, host: &str) -> Option<Arc<String>> {
        let loaded = self.current.load();
        let current = loaded.as_ref()?;
        let certificate = ParsedCertificate::try_from(current.key.cert.first()?).ok()?;
        let name = ServerName::try_from(host).ok()?;
        verify_server_name(&certificate, &name).ok()?;
        current.authorities.clone()
    }

    /// Returns whether the server presents this certificate.
    #[must_use]
    pub fn is_current(&self, certificate: &CertificateDer<'_>) -> bool {
        self.current.load().as_ref().is_some_and(|current| current.key.cert.first() == Some(certificate))
    }

    /// Returns the certificate with its key, for a program that also presents it as a client.
    #[must_use]
    pub fn certified_key(&self) -> Option<Arc<CertifiedKey>> {
        self.current.load().as_ref().map(|current| Arc::clone(&current.key))
    }

    /// Returns when the current certificate expires, or `None` if there is no certificate.
    #[must_use]
    pub fn not_after(&self) -> Option<Timestamp> {
        self.current.load().as_ref().map(|current| current.not_after)
    }

    /// Waits until there is a certificate.
    pub async fn available(&self) {
        // `self` owns the sender, so waiting cannot fail.
        let _ = self.generation.subscribe().wait_for(|generation| *generation > 0).await;
    }
}

fn read(chain_pem: &[u8], key_pem: &[u8]) -> Result<(CertifiedKey, Timestamp), ServerCertificateError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(chain_pem)
        .collect::<Result<_, _>>()
        .map_err(|_| ServerCertificateError::Chain)?;
    let first = chain.first().ok_or(ServerCertificateError::Chain)?;
    let not_after = not_after(first).ok_or(ServerCertificateError::Unreadable)?;
    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|_| ServerCertificateError::Key)?;
    let key = CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => ServerCertificateError::Mismatch,
        Error::InvalidCertificate(_) => ServerCertificateError::Unreadable,
        _ => ServerCertificateError::UnsupportedKey,
    })?;
    Ok((key, not_after))
}

fn not_after(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()
}

impl ResolvesServerCert for ServerCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.certified_key()
    }
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ServerCertificate").field("not_after", &self.not_after()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn issued(until: i32) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new(["opamp.example.com".to_owned()]).unwrap();
        parameters.not_after = date_time_ymd(until, 1, 1);
        (parameters.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn invalid_server_certificate_keeps_the_previous_one() {
        let now: Timestamp = "2026-11-30T00:00:00Z".parse().unwrap();
        let (certificate, key) = issued(2040);
        let (expired, expired_key) = issued(2026);
        let server_certificate = ServerCertificate::default();
        assert!(server_certificate.available().now_or_never().is_none(), "there is none yet");
        server_certificate.replace(certificate.as_bytes(), key.as_bytes(), None, now).unwrap();
        assert!(server_certificate.available().now_or_never().is_some());
        let previous = server_certificate.current.load_full();
        let generation = server_certificate.subscribe();
        let noise = "-----BEGIN CERTIFICATE-----\nbm8gY2VydGlmaWNhdGU=\n-----END CERTIFICATE-----\n";
        for (chain, key, expected) in [
            ("", &key[..], ServerCertificateError::Chain),
            (&key, &key, ServerCertificateError::Chain),
            (noise, &key, ServerCertificateError::Unreadable),
            (&certificate, "", ServerCertificateError::Key),
            (&certificate, &certificate, ServerCertificateError::Key),
            (&certificate, &issued(2040).1, ServerCertificateError::Mismatch),
            (&expired, &expired_key, ServerCertificateError::Expired("2026-01-01T00:00:00Z".parse().unwrap())),
        ] {
            assert_eq!(server_certificate.replace(chain.as_bytes(), key.as_bytes(), None, now), Err(expected));
            assert!(
                Arc::ptr_eq(server_certificate.current.load_full().as_ref().unwrap(), previous.as_ref().unwrap()),
                "{expected}"
            );
        }
        assert_eq!(*generation.borrow(), 1, "an invalid certificate changes nothing");
        assert_eq!(server_certificate.not_after(), Some("2040-01-01T00:00:00Z".parse().unwrap()));
    }

    #[test]
    fn ca_certificates_are_returned_only_for_hosts_of_the_certificate() {
        let (certificate, key) = issued(2040);
        let server_certificate = ServerCertificate::default();
        assert_eq!(server_certificate.authorities_for("opamp.example.com"), None, "there is none yet");
        for (authorities, host, expected) in [
            (Some("the CA"), "opamp.example.com", Some("the CA")),
            (Some("the CA"), "example.com", None),
            (Some("the CA"), "127.0.0.1", None),
            (None, "opamp.example.com", None),
        ] {
            let authorities = authorities.map(str::to_owned);
            server_certificate
                .replace(certificate.as_bytes(), key.as_bytes(), authorities, Timestamp::UNIX_EPOCH)
                .unwrap();
            assert_eq!(
                server_certificate.authorities_for(host).map(|found| found.to_string()).as_deref(),
                expected,
                "{host}"
            );
        }
        assert_eq!(*server_certificate.subscribe().borrow(), 4, "the CAs may change alone");
    }

    #[test]
    fn server_certificate_debug_output_hides_the_private_key() {
        let (certificate, key) = issued(2040);
        let server_certificate = ServerCertificate::default();
        server_certificate.replace(certificate.as_bytes(), key.as_bytes(), None, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(
            format!("{server_certificate:?}"),
            "ServerCertificate { not_after: Some(2040-01-01T00:00:00Z), .. }"
        );
    }
}
