//! The remote end of a connection, as the connection itself identifies it.

use std::{net::SocketAddr, sync::Arc};

use rustls_pki_types::CertificateDer;

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The client's address. Behind a trusted proxy that reports it, this is the address that the proxy saw. Otherwise
    /// it can be the address of a proxy or a NAT gateway.
    pub address: SocketAddr,
    /// The client's certificate chain, leaf first. The listener or a trusted proxy has verified that the client owns
    /// the private key. A resumed TLS session has the certificates of the original handshake, so check each time
    /// whether they are still valid.
    pub certificates: Option<Arc<[CertificateDer<'static>]>>,
}
