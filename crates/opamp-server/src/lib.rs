//! An OpAMP server for WebSocket and HTTP, with TLS, limits and graceful shutdown.
//!
//! A [`Server`] accepts connections at an [`Endpoint`] within [`Limits`] and speaks HTTP/1.1 on each. It passes the
//! OpAMP payloads of both transports to one [`Agents`] implementation. The server handles frames, headers and
//! deadlines; the [`Agents`] implementation interprets the messages.
//!
//! | module | purpose |
//! |---|---|
//! | [`agents`](Agents) | the trait that authenticates clients and handles their messages |
//! | `listener` | accepts and drains connections |
//! | `accept`, `proxies`, `tls` | identify the peer: PROXY header, TLS handshake, client certificate |
//! | `http` | requests, responses and WebSocket handshakes |
//! | `websocket` | frames and the lifecycle of a WebSocket |
//! | `connection_limiter`, `limits`, `message_buffer`, `drain` | limit connections, rates, durations and memory |
//! | [`work`] | shares the CPU between clients |
//!
//! One task serves each connection, without channels. Other tasks signal it through its [`Connection`].

mod accept;
mod agents;
mod clock;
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

pub use agents::{Agents, ConnectionAction, ConnectionRefusal, Exchange};
pub use clock::now;
pub use connection::{AuthenticatedClient, CloseReason, Connection, ConnectionTransport};
pub use endpoint::Endpoint;
pub use file_descriptors::raise_descriptor_limit;
pub use limits::Limits;
pub use listener::{BindError, Drained, Server};
pub use metrics::ListenerMetrics;
pub use peer::{Peer, Protection};
pub use proxies::{CertificateHeader, Cidr, CidrError, Proxies, ProxyProtocol};
pub use tls::{CertificateFault, ClientCertificates, ListenerTls, ServerCertificate, ServerCertificateError, TlsError};

#[cfg(test)]
mod tests;
