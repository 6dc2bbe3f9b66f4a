//! Tests of the writer with an in-memory API server: which requests it sends, in which order and when.

pub(crate) mod agent_objects;
mod claims;
mod harness;
mod objects;
mod write_rate;
