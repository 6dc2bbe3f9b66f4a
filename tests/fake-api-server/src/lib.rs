//! A Kubernetes API server in memory, for unit tests. It uses no sockets, so it works with tokio's paused clock.
//!
//! A test creates an [`ApiServer`], and gives [`ApiServer::client`] to the code under test. Then it can:
//!
//! * arrange and read objects: [`ApiServer::put`], [`ApiServer::get`] and their neighbours;
//! * inject faults and delays, or answer a special path such as `TokenReview`: [`ApiServer::intercept`];
//! * check what the client has sent: [`ApiServer::requests`].
//!
//! Like the real server, it has resource versions, preconditions, paged lists, watches, selectors, merge patches, the
//! status subresource, finalizers, immutable objects, requests for metadata only, and discovery. The cases in
//! `tests/integration/api_servers` run against both servers. When you teach this server something, add a case there.
//!
//! It does not check permissions or schemas, and sets no defaults apart from the status of a custom resource and the
//! type of a Secret. It has no other kinds of patches and no garbage collector. A namespace need not exist.
//!
//! This crate must not depend on the operator.
#![allow(clippy::expect_used, clippy::missing_panics_doc, reason = "a test fails by panicking")]

mod failure;
mod kind;
mod read;
mod request;
mod rule;
mod selector;
mod server;
mod service;
mod store;
mod watch;
mod write;

pub use failure::Failure;
pub use kind::Kind;
pub use request::{Request, Verb};
pub use rule::{Reaction, Rule};
pub use server::ApiServer;
pub use store::Snapshot;
