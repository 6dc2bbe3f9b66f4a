//! Compiles the inputs of a fleet into validated, immutable revisions. This module makes no API calls.
//!
//! [`compile`](compile::compile) turns a fleet's entries, the `RemoteConfig`s that they reference and the bodies of
//! their files into a revision. If an input is invalid, it returns faults that
//! name the object and the location, and the fleet continues to offer the last valid revision.
//! [`inspect`] checks a single `RemoteConfig` for its own status.
//!
//! The leader stores a [`Revision`](revision::Revision) in a Secret ([`revision_secret`]), which every replica reads.

mod base64_text;
pub mod compile;
pub mod connection_settings;
pub mod credentials;
pub mod packages;
pub mod references;
pub mod revision;
pub mod revision_secret;
pub mod rotation;
pub mod secret_redactor;
pub mod template;
pub mod validation;
pub mod yaml;

pub use validation::remote_config::{Inspection, inspect};
