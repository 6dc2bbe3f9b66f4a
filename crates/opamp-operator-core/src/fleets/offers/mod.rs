//! Computes what one agent gets from a revision. Each kind of offer has one module.

mod cache;
pub mod connection_settings;
pub mod packages;
pub mod remote_config;

pub use cache::SharedOffers;
