//! Checks client certificates in the TLS handshake. Each request then checks the accepted certificate again.

use std::{iter, net::SocketAddr};

use opamp_server::{CertificateFault, ClientCertificates};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{authenticator::Authenticator, error::AuthenticationError, metrics::Method};
use crate::certificates::client_verifier::ClientCertificateError;

impl ClientCertificates for Authenticator {
    /// Accepts an expired or superseded certificate: the client may also send a token and enroll again. Without a
    /// token, the response to its request refuses it.
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        remote: SocketAddr,
        _: UnixTime,
    ) -> Result<(), CertificateFault> {
        let now = opamp_server::now();
        let chain: Vec<_> =
            iter::once(end_entity).chain(intermediates).map(|certificate| certificate.as_ref().into()).collect();
        let Err(error) = self.identify_issued_certificate(&chain, now.wall) else { return Ok(()) };
        // A handshake cannot wait for a turn, so only the request verifies such a chain.
        if self.may_be_of_a_client_ca(&chain, error) {
            return Ok(());
        }
        let alert = match error {
            ClientCertificateError::Expired | ClientCertificateError::Superseded => return Ok(()),
            ClientCertificateError::Untrusted | ClientCertificateError::Ambiguous => CertificateFault::UnknownAuthority,
            ClientCertificateError::Revoked => CertificateFault::Revoked,
            ClientCertificateError::NotYetValid => CertificateFault::NotYetValid,
            ClientCertificateError::Usage => CertificateFault::WrongPurpose,
            ClientCertificateError::AgentName | ClientCertificateError::WrongCluster => CertificateFault::Denied,
            ClientCertificateError::Malformed => CertificateFault::Unreadable,
        };
        // The client has not yet proved that it has the private key, so the failure does not count against its address.
        self.record_refusal(Method::ClientCertificate, AuthenticationError::from(error).into(), remote, now.instant);
        Err(alert)
    }
}
