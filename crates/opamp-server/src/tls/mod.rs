//! TLS 1.2 and 1.3 on accepted sockets, with HTTP/1.1 as the only application protocol.
//!
//! Every handshake uses the current certificates and authorities, so their rotation needs no restart and does not
//! affect open connections. The server's certificate comes from a [`ServerCertificate`], and [`ClientCertificates`]
//! verifies the certificates of clients. Clients without a certificate may connect; their credential decides what they
//! may do.
//!
//! | module | purpose |
//! |---|---|
//! | `server_certificate` | the server's certificate and its replacement |
//! | `client_certificates` | verifies client certificates, and selects the alert for invalid ones |
//! | `acceptor` | the TLS configuration of a handshake |
//! | `handshake` | one handshake, and answers to clients that do not use TLS |
//! | `stream` | an open connection: tokio-rustls, within limits on its buffers |

mod acceptor;
mod client_certificates;
mod handshake;
mod server_certificate;
mod stream;

pub use acceptor::{ListenerTls, TlsError};
pub use client_certificates::{CertificateFault, ClientCertificates};
pub(super) use handshake::{FailedTlsHandshake, perform_handshake};
pub use server_certificate::{ServerCertificate, ServerCertificateError};
pub(super) use stream::{TlsBuffers, TlsConnection};
