//! Proxies in front of the listener, and which of their headers the server trusts.
//!
//! The server trusts only proxies that connect from a configured address, and only the configured headers: the client's
//! address in a PROXY header, version 2, and the client's certificate in the headers of RFC 9440. For all other
//! clients, it removes the certificate headers and does not interpret a PROXY header.

mod certificate_header;
mod cidr;
mod proxy_protocol;

use std::net::IpAddr;

pub(super) use certificate_header::{HeaderError, take_certificates};
pub use cidr::{Cidr, CidrError};
pub(super) use proxy_protocol::read_address;

/// The trusted proxies, and what they send.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    /// The addresses from which the trusted proxies connect.
    pub trusted: Vec<Cidr>,
    /// Whether they send the client's address.
    pub protocol: ProxyProtocol,
    /// Whether they send the client's certificate.
    pub certificate_header: CertificateHeader,
}

/// Whether trusted proxies use the PROXY protocol, version 2.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ProxyProtocol {
    /// They do not use it. A PROXY header is invalid input.
    #[default]
    Disabled,
    /// Each connection from a trusted proxy starts with a PROXY header. The server closes connections without one.
    Required,
}

/// Whether the server trusts the headers `Client-Cert` and `Client-Cert-Chain` (RFC 9440).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum CertificateHeader {
    /// The server removes the headers without reading them.
    #[default]
    Ignored,
    /// The headers contain the client's certificate. The server ignores the certificate of the connection, which
    /// belongs to the proxy.
    Trusted,
}

impl Proxies {
    /// Returns whether connections from this address start with a PROXY header.
    pub(super) fn protocol_from(&self, address: IpAddr) -> ProxyProtocol {
        if self.trusts(address) { self.protocol } else { ProxyProtocol::Disabled }
    }

    /// Returns whether the server trusts the certificate headers from this address.
    pub(super) fn certificate_header_from(&self, address: IpAddr) -> CertificateHeader {
        if self.trusts(address) { self.certificate_header } else { CertificateHeader::Ignored }
    }

    fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|range| range.contains(address))
    }
}
