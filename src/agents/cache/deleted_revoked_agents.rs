//! Agents whose objects were deleted while they were revoked. The leader must still revoke their certificates, because
//! a user may revoke an agent and delete its object before the leader sees either change.

use std::{collections::HashMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use opamp::InstanceUid;
use opamp_operator_api::agent::Access;
use opamp_operator_core::agent_summary::AgentSummary;

/// How long a deletion is remembered. A leader needs only seconds, but there may be no leader for a while.
const RETENTION: SignedDuration = SignedDuration::from_mins(10);
/// The maximum number of remembered agents. Beyond it, the oldest entry is dropped.
const MAX_ENTRIES: usize = 10_000;

/// When each deletion was seen, by namespace and instance UID.
#[derive(Debug, Default)]
pub struct DeletedRevokedAgents(HashMap<(Arc<str>, InstanceUid), Timestamp>);

impl DeletedRevokedAgents {
    /// Processes the deletion of an Agent.
    pub fn record_deletion(&mut self, agent: &AgentSummary, now: Timestamp) {
        if agent.access != Some(Access::Revoked) {
            return;
        }
        if self.0.len() >= MAX_ENTRIES {
            self.remove_oldest();
        }
        self.0.insert((Arc::clone(&agent.namespace), agent.uid), now);
    }

    fn remove_oldest(&mut self) {
        let oldest = self.0.iter().min_by_key(|(_, deleted_at)| **deleted_at).map(|(key, _)| key.clone());
        if let Some(oldest) = oldest {
            self.0.remove(&oldest);
        }
    }

    /// Returns when the object of a revoked agent was deleted.
    pub fn deleted_at(&self, namespace: &str, uid: InstanceUid) -> Option<Timestamp> {
        self.0.get(&(namespace.into(), uid)).copied()
    }

    /// Forgets old deletions, and returns the agents of the others.
    pub fn current(&mut self, now: Timestamp) -> Vec<InstanceUid> {
        self.0.retain(|_, at| now.duration_since(*at) < RETENTION);
        self.0.keys().map(|(_, uid)| *uid).collect()
    }
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::agent::AgentStatus;
    use opamp_operator_core::agent_summary::summarise_status;

    use super::*;

    fn agent(access: Access) -> AgentSummary {
        let summary = summarise_status(InstanceUid::generate(), "telemetry", &AgentStatus::default()).unwrap();
        AgentSummary { access: Some(access), ..summary }
    }

    #[test]
    fn only_revoked_agents_are_remembered_for_10_minutes_after_deletion() {
        let (now, revoked, mut agents) =
            (Timestamp::UNIX_EPOCH, agent(Access::Revoked), DeletedRevokedAgents::default());
        agents.record_deletion(&agent(Access::Denied), now);
        agents.record_deletion(&revoked, now);
        assert_eq!(["telemetry", "bank"].map(|namespace| agents.deleted_at(namespace, revoked.uid)), [Some(now), None]);
        for (seconds, expected) in [(0, vec![revoked.uid]), (599, vec![revoked.uid]), (600, vec![])] {
            assert_eq!(agents.current(now + SignedDuration::from_secs(seconds)), expected, "{seconds} s");
        }
    }

    #[test]
    fn number_of_remembered_revoked_agents_is_limited() {
        let (now, mut agent, mut agents) =
            (Timestamp::UNIX_EPOCH, agent(Access::Revoked), DeletedRevokedAgents::default());
        for _ in 0..=MAX_ENTRIES {
            agent.uid = InstanceUid::generate();
            agents.record_deletion(&agent, now);
        }
        assert_eq!(agents.current(now).len(), MAX_ENTRIES);
    }
}
