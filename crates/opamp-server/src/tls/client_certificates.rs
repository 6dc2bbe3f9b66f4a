//! Verifies client certificates.

use std::{fmt, net::SocketAddr, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, UnixTime};

/// Verifies client certificates. The server calls it in each full handshake, on the task of the connection, so it must
/// not block. TLS itself checks that the client owns the private key.
///
/// The server does not call it when a client resumes a session. The session keeps the certificates of its full
/// handshake for up to twelve hours. Code that authenticates a client by [`crate::Peer::certificates`] must
/// therefore verify them again.
pub trait ClientCertificates: fmt::Debug + Send + Sync + 'static {
    /// Verifies a certificate. `intermediates` are the other certificates that the client sent, in any order and
    /// possibly more than necessary. `remote` is the client's address, as in [`crate::Peer::address`].
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        remote: SocketAddr,
        now: UnixTime,
    ) -> Result<(), CertificateFault>;

    /// Returns whether a client without a certificate fails its handshake. The server then resumes no session, so
    /// that each connection has passed [`Self::verify`].
    fn is_required(&self) -> bool {
        false
    }
}

/// Why a client's certificate is invalid. The client receives the corresponding alert (RFC 8446 §6.2, AMB-43).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CertificateFault {
    /// Alert `unknown_ca`: no trusted authority issued the certificate, or its authority is no longer trusted.
    #[error("no trusted authority has issued the certificate")]
    UnknownAuthority,
    /// Alert `certificate_expired`.
    #[error("the certificate has expired")]
    Expired,
    /// Alert `certificate_expired`, which also covers certificates that are not valid yet.
    #[error("the certificate is not valid yet")]
    NotYetValid,
    /// Alert `certificate_revoked`.
    #[error("the certificate has been revoked")]
    Revoked,
    /// Alert `unsupported_certificate`: the certificate is not for clients.
    #[error("the certificate is not for client authentication")]
    WrongPurpose,
    /// Alert `decrypt_error`.
    #[error("the certificate chain has an unsupported signature algorithm")]
    UnsupportedSignature,
    /// Alert `bad_certificate`.
    #[error("cannot parse the certificate")]
    Unreadable,
    /// Alert `certificate_unknown`: the chain violates another rule.
    #[error("the certificate chain violates RFC 5280")]
    Unacceptable,
    /// Alert `access_denied`: the certificate is valid, but the server does not accept it.
    #[error("the certificate is not accepted")]
    Denied,
}

impl From<CertificateFault> for CertificateError {
    fn from(fault: CertificateFault) -> Self {
        match fault {
            CertificateFault::UnknownAuthority => Self::UnknownIssuer,
            CertificateFault::Expired => Self::Expired,
            CertificateFault::NotYetValid => Self::NotValidYet,
            CertificateFault::Revoked => Self::Revoked,
            CertificateFault::WrongPurpose => Self::InvalidPurpose,
            CertificateFault::UnsupportedSignature => Self::BadSignature,
            CertificateFault::Unreadable => Self::BadEncoding,
            CertificateFault::Unacceptable => Self::Other(OtherError(Arc::new(fault))),
            CertificateFault::Denied => Self::ApplicationVerificationFailure,
        }
    }
}

impl From<&webpki::Error> for CertificateFault {
    /// Converts an error of [`webpki`] from the verification of a chain.
    fn from(error: &webpki::Error) -> Self {
        match error {
            // The issuer has the name of a trusted authority, but another key.
            webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => Self::UnknownAuthority,
            webpki::Error::CertExpired { .. } | webpki::Error::InvalidCertValidity => Self::Expired,
            webpki::Error::CertNotValidYet { .. } => Self::NotYetValid,
            webpki::Error::CertRevoked => Self::Revoked,
            webpki::Error::RequiredEkuNotFoundContext(_) => Self::WrongPurpose,
            webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::UnsupportedSignature,
            webpki::Error::BadDer | webpki::Error::BadDerTime | webpki::Error::TrailingData(_) => Self::Unreadable,
            _ => Self::Unacceptable,
        }
    }
}

/// Connects rustls to an implementation of [`ClientCertificates`], for one handshake.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) certificates: Arc<dyn ClientCertificates>,
    pub(super) remote: SocketAddr,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.certificates.is_required()
    }

    /// Returns no CA names. The list would reveal the CAs of all tenants, and clients would not present certificates
    /// from other issuers.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.certificates.verify(end_entity, intermediates, self.remote, now) {
            Ok(()) => Ok(ClientCertVerified::assertion()),
            Err(fault) => Err(Error::InvalidCertificate(fault.into())),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::AlertDescription;

    use super::*;

    #[test]
    fn each_certificate_fault_maps_to_its_tls_alert() {
        for (fault, alert) in [
            (CertificateFault::UnknownAuthority, AlertDescription::UnknownCA),
            (CertificateFault::Expired, AlertDescription::CertificateExpired),
            (CertificateFault::NotYetValid, AlertDescription::CertificateExpired),
            (CertificateFault::Revoked, AlertDescription::CertificateRevoked),
            (CertificateFault::WrongPurpose, AlertDescription::UnsupportedCertificate),
            (CertificateFault::UnsupportedSignature, AlertDescription::DecryptError),
            (CertificateFault::Unreadable, AlertDescription::BadCertificate),
            (CertificateFault::Unacceptable, AlertDescription::CertificateUnknown),
            (CertificateFault::Denied, AlertDescription::AccessDenied),
        ] {
            assert_eq!(AlertDescription::from(CertificateError::from(fault)), alert, "{fault:?}");
        }
    }
}
