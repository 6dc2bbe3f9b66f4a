//! Finds the fleet, the revision and the offer for an agent, on every replica.
//!
//! Each replica loads the offered revisions ([`LoadedRevision`]) and evaluates selectors and templates itself. A
//! [`FleetSnapshot`] contains all fleets and their revisions. [`FleetSnapshot::assign`] is a pure function of it
//! and one agent, so every replica gives the same agent the same answer.
//!
//! The leader uses the other half: [`plan`] decides what to write for a fleet, with the help of [`counters`],
//! [`credentials`], [`commit`] and [`crate::rollout`].
//!
//! | word | meaning |
//! |---|---|
//! | [`RevisionReferences`](fleet::RevisionReferences) | the revisions that a fleet's status names by hash |
//! | [`LoadedRevision`] | such a revision, read from its Secret, with compiled templates |
//! | [`Offering`](fleet::Offering) | what a fleet offers: its current revision and its update, once both are loaded |
//! | [`Assignment`] | the fleet of one agent, and what the agent gets from it |
//! | [`Offer`](opamp::offers::Offer) | the content for one agent, encoded once and shared by all agents with the same files |

pub mod assignment;
pub mod commit;
pub mod counters;
pub mod credentials;
pub mod fleet;
pub mod history_secret;
pub mod offers;
pub mod orphans;
pub mod plan;
pub mod threshold_change;
mod warnings;

pub use assignment::{
    Assignment, AssignmentInput, AssignmentOutcome, Contact, FleetSnapshot, Received, UnmatchedReason,
};
pub use fleet::{AnonymousNamespaces, EnrollingClient, FleetEntry, Policy};
pub use offers::remote_config::LoadedRevision;
