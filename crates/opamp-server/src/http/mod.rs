//! HTTP/1.1: OpAMP messages over plain HTTP, and the requests that open a WebSocket.
//!
//! | module | purpose |
//! |---|---|
//! | [`connection`] | runs hyper on one connection: timeouts, drain and upgrades |
//! | [`router`] | maps a request to a response or to a WebSocket handshake |
//! | [`upgrade`] | authenticates a WebSocket handshake, waits for its turn and answers it |
//! | [`compression`] | compresses and decompresses bodies |
//! | [`rejection`] | error responses |

pub(super) mod compression;
mod connection;
mod rejection;
mod router;
mod upgrade;

pub(super) use connection::serve;
pub use router::Router;
