//! Checks the inputs of a revision. Messages name the location of a fault, and never quote content from a Secret.

pub mod collector_config;
pub mod credentials;
pub mod duplicate_files;
pub mod packages;
pub mod remote_config;
mod selector_overlap;
