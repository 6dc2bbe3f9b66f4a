//! HTTP/1.1: OpAMP messages over plain HTTP, and the requests that open a WebSocket.
//!
//! | module | purpose |
//! |---|---|
//! | [`connection`] | runs hyper on one connection: timeouts, drain, and who pays for it |
//! | [`short_reads`] | gives other tasks a turn while hyper reads |
//! | [`router`](mod@router) | the routes, and what all requests have in common |
//! | [`message`] | `POST`: one OpAMP message and its reply |
//! | [`upgrade`] | `GET`: authenticates a WebSocket handshake, waits for its turn and answers it |
//! | [`compression`] | compresses and decompresses bodies |
//! | [`rejection`] | error responses |

pub(super) mod compression;
mod connection;
mod message;
mod rejection;
mod router;
mod short_reads;
mod upgrade;

pub(super) use connection::{HttpConnection, serve};
pub(super) use router::router;
pub use short_reads::ShortReads;
