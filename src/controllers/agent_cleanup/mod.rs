//! Cleans up after agents and replicas that are gone: updates or deletes the objects of disconnected agents, and
//! deletes unused Secrets and expired Leases.
//!
//! This controller runs in rounds over the summaries of all Agents. kube's `Controller` would need a store with every
//! whole Agent, and a timer for each of them.

mod disconnected_status;
mod plan;
mod reconcile;

pub(super) use reconcile::run;
