//! Leader election and the heartbeats of replicas. Both use Leases of the API server.
//!
//! [`decide`] contains the rule as a pure function: renew, acquire or wait. It never compares the clocks of two
//! machines: a Lease has expired once *this* process has seen it unchanged for its whole duration. [`lease_lock`]
//! applies the rule to one Lease. [`leader_election`] uses it for the Lease of the leader, and [`heartbeat`] for the
//! Lease of each replica. From the latter, [`replica_liveness`] tells the leader which replicas are alive.
//! [`warn_of_others`] looks for operators that lead in other namespaces.
//!
//! Every write contains the `resourceVersion` that was read, so only one candidate wins. A replica that is no longer
//! the leader stops its controllers but not the process: it still serves its agents.

pub mod decide;
pub mod heartbeat;
pub mod holder_identity;
pub mod leader_election;
pub mod lease_lock;
mod other_operators;
pub mod replica_liveness;
#[cfg(test)]
mod tests;

pub use heartbeat::ReplicaLease;
pub use holder_identity::HolderIdentity;
pub use leader_election::{Election, LEADER_LEASE, Leadership};
pub use other_operators::warn_of_others;
pub use replica_liveness::{KnownReplica, ReplicaLiveness};

/// The Leases of all replicas, as [`heartbeat::watch_replicas`] records them.
pub type SharedLiveness = std::sync::Arc<parking_lot::Mutex<ReplicaLiveness>>;
