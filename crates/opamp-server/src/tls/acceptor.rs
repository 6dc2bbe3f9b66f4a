//! The TLS configuration of a handshake.

use std::{fmt, sync::Arc};

use arc_swap::ArcSwapOption;
use rustls::{
    DistinguishedName, Error, ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{NoServerSessionStorage, ProducesTickets, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::{TLS12, TLS13},
};

use super::{
    client_certificates::{ClientCertificates, Verifier},
    server_certificate::ServerCertificate,
};

/// The application protocol (RFC 7301). WebSockets need this one, and the server supports no other.
const PROTOCOL: &[u8] = b"http/1.1";

/// The TLS settings of a listener. Clones share them and can resume each other's sessions.
#[derive(Clone)]
pub struct ListenerTls(Arc<Acceptor>);

/// The error when the server cannot create a TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the TLS configuration")]
pub struct TlsError(#[from] Error);

struct Acceptor {
    certificate: Arc<ServerCertificate>,
    clients: Option<Arc<dyn ClientCertificates>>,
    provider: Arc<CryptoProvider>,
    /// Stays the same when the configuration changes, so that clients can still resume their sessions.
    ticketer: Arc<dyn ProducesTickets>,
    current: ArcSwapOption<TlsAcceptorSettings>,
}

/// The configuration, and the names of authorities that it sends to clients.
struct TlsAcceptorSettings {
    authorities: Arc<[DistinguishedName]>,
    config: Arc<ServerConfig>,
}

impl ListenerTls {
    /// Creates settings with this server certificate. The server asks clients for a certificate only if `clients` can
    /// verify it.
    pub fn new(
        certificate: Arc<ServerCertificate>,
        clients: Option<Arc<dyn ClientCertificates>>,
    ) -> Result<Self, TlsError> {
        let authorities = clients.as_ref().map_or_else(Arc::default, |clients| clients.authorities());
        let acceptor = Acceptor {
            certificate,
            clients,
            provider: Arc::new(aws_lc_rs::default_provider()),
            ticketer: aws_lc_rs::Ticketer::new()?,
            current: ArcSwapOption::empty(),
        };
        acceptor.configure(authorities)?;
        Ok(Self(Arc::new(acceptor)))
    }

    /// Returns the configuration for a new handshake.
    pub(super) fn config(&self) -> Result<Arc<ServerConfig>, Error> {
        let authorities = self.0.clients.as_ref().map(|clients| clients.authorities());
        match (&*self.0.current.load(), authorities) {
            (Some(current), Some(new)) if !Arc::ptr_eq(&new, &current.authorities) => self.0.configure(new),
            (Some(current), _) => Ok(Arc::clone(&current.config)),
            (None, new) => self.0.configure(new.unwrap_or_default()),
        }
    }
}

impl Acceptor {
    /// Creates the configuration with these names of authorities, and uses it from now on.
    fn configure(&self, authorities: Arc<[DistinguishedName]>) -> Result<Arc<ServerConfig>, Error> {
        let verifier: Arc<dyn ClientCertVerifier> = match &self.clients {
            Some(clients) => Arc::new(Verifier {
                certificates: Arc::clone(clients),
                authorities: Arc::clone(&authorities),
                algorithms: self.provider.signature_verification_algorithms,
            }),
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(&self.certificate) as _);
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.ticketer = Arc::clone(&self.ticketer);
        // One ticket is sufficient: a client gets another one each time it resumes the session.
        config.send_tls13_tickets = 1;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        // Without extended master secrets, an attacker can present a resumed TLS 1.2 session as that of another client
        // (RFC 7627 §1).
        config.require_ems = true;
        let config = Arc::new(config);
        self.current.store(Some(Arc::new(TlsAcceptorSettings { authorities, config: Arc::clone(&config) })));
        Ok(config)
    }
}

impl fmt::Debug for ListenerTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Acceptor { certificate, clients, .. } = &*self.0;
        formatter
            .debug_struct("Tls")
            .field("certificate", certificate)
            .field("clients", clients)
            .finish_non_exhaustive()
    }
}
