//! Offers in the status of an Agent.

pub(super) mod connection_settings;
pub mod packages;
