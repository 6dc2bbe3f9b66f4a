#![doc = include_str!("../README.md")]

mod accept;
mod agents;
pub mod clock;
mod connection;
mod connection_limiter;
mod drain;
mod endpoint;
mod file_descriptors;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod http;
mod limits;
mod listener;
mod listener_state;
mod message_buffer;
mod metrics;
mod peer;
mod proxies;
mod stream;
mod tls;
mod websocket;
pub mod work;

pub use self::http::ShortReads;
pub use agents::{Agents, ConnectionAction, ConnectionRefusal, Exchange};
pub use clock::now;
pub use connection::{AuthenticatedClient, CloseReason, Connection, ConnectionTransport};
pub use endpoint::Endpoint;
pub use file_descriptors::raise_descriptor_limit;
pub use limits::Limits;
pub use listener::{BindError, Drained, Server};
pub use metrics::ListenerMetrics;
pub use peer::Peer;
pub use proxies::{CertificateHeader, Cidr, CidrError, Proxies, ProxyProtocol};
pub use tls::{CertificateFault, ClientCertificates, ListenerTls, ServerCertificate, ServerCertificateError, TlsError};

#[cfg(test)]
mod tests;
