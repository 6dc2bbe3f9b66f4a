//! The controller of fleets. It runs on the leader only.
//!
//! [`reconcile`] observes the inputs and members of a fleet, asks [`opamp_operator_core::fleets::plan`] what to write,
//! and writes it.

mod enrollment_faults;
mod history;
pub(super) mod members;
pub(super) mod queries;
mod reconcile;
mod rotation;
pub(super) mod trials;

pub(super) use reconcile::run;
