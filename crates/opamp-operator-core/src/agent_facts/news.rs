//! How recent and how complete the leader's facts are.

use jiff::Timestamp;

/// What the leader has heard from the replicas.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct News {
    /// The facts contain everything that has happened until then, except for agents that are unknown. No verdict
    /// depends on a later time.
    pub until: Timestamp,
    /// Whether agents may be missing altogether.
    pub coverage: Coverage,
    /// The names of the replicas from which news is missing.
    pub silent_replicas: Vec<String>,
    /// When a replica has last returned from a long silence.
    pub resumed_at: Option<Timestamp>,
}

/// Whether the leader has heard of all agents.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Coverage {
    /// Each replica has listed its agents.
    Complete,
    /// A replica has not listed its agents to this leader. Those without an object are missing.
    Partial,
}

impl News {
    /// Returns the news if all replicas have reported everything until this time.
    #[must_use]
    pub const fn complete(until: Timestamp) -> Self {
        Self { until, coverage: Coverage::Complete, silent_replicas: Vec::new(), resumed_at: None }
    }
}
