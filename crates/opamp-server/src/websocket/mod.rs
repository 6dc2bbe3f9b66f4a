//! The WebSocket transport (RFC 6455). tokio-tungstenite reads and writes the frames.
//!
//! | module | purpose |
//! |---|---|
//! | [`task`] | the loop of one WebSocket: messages, signals, and the closing handshake |
//! | [`deadlines`] | when to ping, to pause and to give up; no I/O |
//! | [`socket`] | tungstenite's stream, without the memory that it keeps after a large message |
//! | [`frame_tracker`] | knows how much tungstenite holds; no I/O |

mod deadlines;
mod frame_tracker;
pub(super) mod socket;
mod task;

pub(super) use task::{Admission, spawn};
