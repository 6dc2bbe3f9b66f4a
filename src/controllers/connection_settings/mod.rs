//! The controller of ConnectionSettings. It runs on the leader only.
//!
//! [`crate::revisions::validation::credentials`] validates the values that the settings refer to, and
//! [`crate::controllers::agent_fleet::credentials`] plans how they are stored for each fleet.

pub mod plan;
mod reconcile;

pub(super) use reconcile::run;
