//! What a replica sends to the leader, and what the leader answers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp_operator_core::agent_facts::AgentFacts;
use serde::{Deserialize, Serialize};

use crate::kubernetes::leases::HolderIdentity;

/// The changes of one replica's agents. Without changes, it shows that the replica's facts are still true.
#[derive(Debug, Deserialize, Serialize)]
pub struct Batch {
    pub replica: HolderIdentity,
    /// Grows with each batch of the replica, so that a delayed request cannot replace newer facts.
    pub sequence: u64,
    pub listing: Listing,
    /// When the replica has created the batch, by the leader's clock: the time in the last receipt, plus the time since.
    /// A batch that a partition has held up is no news when it arrives. `None` before the first receipt.
    #[serde(default)]
    pub created_at: Option<Timestamp>,
    /// The age of the oldest change that the replica has not sent yet.
    pub backlog: Duration,
    /// Whether the replica is cut off, so that its agents do not get what the leader decides.
    pub is_cut_off: bool,
    /// The replica's [full shares](opamp::memory::MemoryBudget::full_shares), and the clients that it has just refused.
    #[serde(default)]
    pub full_shares: BTreeSet<u64>,
    #[serde(with = "shared_facts")]
    pub changed: Vec<Arc<AgentFacts>>,
    /// Like `changed`, but without the attributes, which are those of the last batch with the agent. Otherwise a
    /// message of a few bytes could make a replica send 32 kB, and delay the news of all other agents.
    #[serde(with = "shared_facts")]
    pub with_same_attributes: Vec<Arc<AgentFacts>>,
    /// The instance UIDs of the agents that the replica has forgotten.
    pub removed: Vec<[u8; 16]>,
}

/// Where a batch comes from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Sender {
    /// The leader itself. The table shares the facts with the sessions, which have paid for them.
    ThisReplica,
    OtherReplica,
}

/// How far a replica has got with telling a leader of all its agents.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Listing {
    /// All agents follow. The leader forgets those that do not.
    Begins,
    Continues,
    /// The leader has heard of each agent, so only changes follow.
    Complete,
}

/// The answer to a batch that the leader has accepted.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Receipt {
    /// The leader's time when it accepted the batch.
    #[serde(default)]
    pub accepted_at: Option<Timestamp>,
    /// What the previous replicas knew about the agents that have moved here during a rollout.
    #[serde(with = "shared_facts")]
    pub moved: Vec<Arc<AgentFacts>>,
    /// The instance UIDs of agents whose attributes the leader lacks, and has memory for now.
    pub wanted: Vec<[u8; 16]>,
    /// The shares that must not grow.
    #[serde(default)]
    pub full_shares: FullShares,
}

/// The [full shares](opamp::memory::MemoryBudget::full_shares). The leader can refuse no facts, and no replica can
/// refuse an Agent object. So their sources must stop.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct FullShares {
    /// They get no further agents.
    pub at_leader: BTreeSet<u64>,
    /// They get no further objects. It includes those that were full a moment ago.
    pub at_any_replica: BTreeSet<u64>,
}

/// Why a replica does not accept a batch. The sender must find the leader, and begin a listing.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum BatchRefusal {
    #[error("it is not the leader")]
    NotLeading,
    #[error("it lacks the earlier batches")]
    OutOfSequence,
}

mod shared_facts {
    use serde::{Deserializer, Serializer};

    use super::{AgentFacts, Arc, Deserialize as _};

    pub fn serialize<S: Serializer>(agents: &[Arc<AgentFacts>], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(agents.iter().map(AsRef::as_ref))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Arc<AgentFacts>>, D::Error> {
        Ok(Vec::<AgentFacts>::deserialize(deserializer)?.into_iter().map(Arc::new).collect())
    }
}
