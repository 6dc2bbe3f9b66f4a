//! The controller of fleets. It runs on the leader only.
//!
//! [`reconcile`] observes the inputs and writes. The other modules are pure. [`plan`] takes a fleet, its compiled inputs
//! and its members, and returns what to write. [`fleet_counters`] counts the members, and [`rollout`] decides which of the
//! [`concerned_agents`] get a new revision. [`credentials`] plans which credentials to store for them.

mod commit;
pub mod concerned_agents;
pub mod credentials;
mod enrollment_faults;
pub mod fleet_counters;
mod plan;
mod reconcile;
pub mod rollout;
mod warnings;

pub(super) use reconcile::run;
