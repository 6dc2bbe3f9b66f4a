//! The WebSocket transport (RFC 6455).
//!
//! | module | purpose |
//! |---|---|
//! | [`handshake`] | checks a request that opens a WebSocket, and computes the accept key |
//! | [`decoder`] | decodes bytes into messages and control frames, without I/O |
//! | [`encoder`] | encodes the frames that the server sends |
//! | [`protocol`] | the rules of one connection: limits, pings, violations and deadlines; also without I/O |
//! | [`socket`] | reads and writes the bytes of one connection |
//!
//! An idle connection needs no buffer: the server reads bytes onto the stack, and stores only unfinished messages.

pub(super) mod decoder;
mod encoder;
pub(super) mod handshake;
mod protocol;
mod socket;

pub(super) use protocol::WebSocketState;
pub(super) use socket::{WebSocket, serve};
