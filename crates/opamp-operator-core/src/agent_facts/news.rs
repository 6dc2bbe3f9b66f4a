//! How recent and how complete the leader's facts are.

use std::{collections::BTreeSet, sync::Arc};

use jiff::Timestamp;
use opamp::shares::ShareKey;

use super::AgentFacts;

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
    /// The shares that are [full](opamp::memory::MemoryBudget::full_shares) at any replica, or were so a moment ago.
    /// Their agents may have been refused a connection, a poll or an offer.
    pub full_shares: BTreeSet<u64>,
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
        Self {
            until,
            coverage: Coverage::Complete,
            silent_replicas: Vec::new(),
            resumed_at: None,
            full_shares: BTreeSet::new(),
        }
    }

    /// Returns whether replicas may have refused agents of a fleet with this namespace and these members.
    #[must_use]
    pub fn may_have_refused(&self, namespace: &str, members: &[Arc<AgentFacts>]) -> bool {
        if self.full_shares.is_empty() {
            return false;
        }
        self.full_shares.contains(&ShareKey::of("", Some(namespace)).namespace)
            || members.iter().any(|member| member.share.is_among(&self.full_shares))
    }
}
