//! The TLS configuration of a handshake.

use std::{io, net::SocketAddr, sync::Arc};

use rustls::{
    ConfigBuilder, Error, ServerConfig, WantsVerifier,
    crypto::aws_lc_rs,
    server::{NoServerSessionStorage, ProducesTickets},
    version::{TLS12, TLS13},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::{
    client_certificates::{ClientCertificates, Verifier},
    server_certificate::ServerCertificate,
    stream::{Ciphertext, TlsConnection},
};

/// The application protocol (RFC 7301). WebSockets need this one, and the server supports no other.
const PROTOCOL: &[u8] = b"http/1.1";

/// The TLS settings of a listener. Clones share them and can resume each other's sessions.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    certificate: Arc<ServerCertificate>,
    clients: Option<Arc<dyn ClientCertificates>>,
    ticketer: Arc<dyn ProducesTickets>,
}

/// The error when the server cannot create a TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the TLS configuration")]
pub struct TlsError(#[from] Error);

impl ListenerTls {
    /// Creates settings with this server certificate. The server asks clients for a certificate only if `clients` can
    /// verify it.
    pub fn new(
        certificate: Arc<ServerCertificate>,
        clients: Option<Arc<dyn ClientCertificates>>,
    ) -> Result<Self, TlsError> {
        let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[&TLS13, &TLS12])?;
        Ok(Self { builder, certificate, clients, ticketer: aws_lc_rs::Ticketer::new()? })
    }

    /// Performs a handshake on another port than that of OpAMP, with the same limits on the records of the client. The
    /// caller limits the time, and the number of connections.
    pub async fn accept<S>(&self, socket: S, remote: SocketAddr) -> io::Result<impl AsyncRead + AsyncWrite + use<S>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let stream = TlsAcceptor::from(self.config(remote)).accept(Ciphertext::new(socket)).await?;
        Ok(TlsConnection::new(stream))
    }

    /// Returns the configuration for one handshake, with the address of its client. It consists of shared parts, so
    /// it costs little compared with the handshake.
    pub(super) fn config(&self, remote: SocketAddr) -> Arc<ServerConfig> {
        let builder = match &self.clients {
            Some(clients) => self.builder.clone().with_client_cert_verifier(Arc::new(Verifier {
                certificates: Arc::clone(clients),
                remote,
                algorithms: self.builder.crypto_provider().signature_verification_algorithms,
            })),
            None => self.builder.clone().with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::clone(&self.certificate) as _);
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        if !self.clients.as_ref().is_some_and(|clients| clients.is_required()) {
            config.ticketer = Arc::clone(&self.ticketer);
        }
        // One ticket is sufficient: a client gets another one each time it resumes the session.
        config.send_tls13_tickets = 1;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        // Without extended master secrets, an attacker can present a resumed TLS 1.2 session as that of another client
        // (RFC 7627 §1).
        config.require_ems = true;
        Arc::new(config)
    }
}
