//! Copies what a fleet must remember into a Secret, because backups drop the status, and users can clear it.
//!
//! The status owns these facts. The leader writes the Secret right after each decision, and reads it only if the status
//! knows less.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::Time};
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    rollout::{RolloutCounts, RolloutPhase},
};

use crate::revisions::revision_secret::fleet_secret;

/// The type of the Secrets that hold the history of a fleet.
pub const HISTORY_TYPE: &str = "opamp.dev/history";
/// The key of the history in such a Secret.
pub const HISTORY_KEY: &str = "history.json";

/// Returns the name of the Secret that holds the history of the fleet with this name.
#[must_use]
pub fn history_secret_name(fleet: &str) -> String {
    format!("opamp-history-{fleet}")
}

/// The parts of a fleet's status that nothing else can tell: its age, its revisions with their outcomes, and how far
/// its rollout has got.
#[derive(Clone, Debug, PartialEq)]
pub struct FleetHistory(AgentFleetStatus);

impl FleetHistory {
    /// Returns the history in a status. `None` if the fleet has no revision.
    #[must_use]
    pub fn of(status: &AgentFleetStatus) -> Option<Self> {
        let mut rollout = status.rollout.clone()?;
        rollout.internal.leader_since = None;
        // After a restore, members report their results again, but those that the update has killed cannot. Only the
        // number of agents in the step shows that they are missing.
        if rollout.phase == RolloutPhase::Progressing {
            let RolloutCounts { given, succeeded, .. } = rollout.agents;
            rollout.data_flow = None;
            rollout.queries.clear();
            let expected = if succeeded < given { given } else { 0 };
            rollout.agents =
                RolloutCounts { affected: expected, given: expected, pending: expected, ..RolloutCounts::default() };
        }
        let has_stopped = matches!(rollout.phase, RolloutPhase::Halted | RolloutPhase::RolledBack);
        let has_own_failures = has_stopped && rollout.agents.affected > 0;
        Some(Self(AgentFleetStatus {
            first_created_at: status.first_created_at.clone(),
            current_revision: status.current_revision.clone(),
            update_revision: status.update_revision.clone(),
            failures: if has_own_failures { status.failures.clone() } else { Vec::new() },
            revisions: status.revisions.clone(),
            rollout: Some(rollout),
            ..AgentFleetStatus::default()
        }))
    }

    /// Reads the value of [`HISTORY_KEY`]. `None` if it is not a history.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        Self::of(&serde_json::from_slice(json).ok()?)
    }

    fn to_json(&self) -> Vec<u8> {
        // A status is always JSON.
        serde_json::to_vec(&self.0).unwrap_or_default()
    }

    /// Returns whether both are stored as the same bytes. The API server keeps only whole seconds.
    #[must_use]
    pub fn is_stored_as(&self, other: &Self) -> bool {
        self.to_json() == other.to_json()
    }

    /// Creates the Secret. With a `version`, it replaces this version of the existing one.
    #[must_use]
    pub fn to_secret(&self, fleet: &AgentFleet, version: Option<String>) -> Secret {
        let data = BTreeMap::from([(HISTORY_KEY.into(), ByteString(self.to_json()))]);
        let mut secret = fleet_secret(fleet, history_secret_name(&fleet.name_any()), HISTORY_TYPE, data);
        secret.metadata.resource_version = version;
        secret
    }

    /// Returns the status to continue from, if the history has a later decision than the status of the fleet.
    #[must_use]
    pub fn restore(&self, fleet: &AgentFleet, now: Timestamp) -> Option<AgentFleetStatus> {
        let status = fleet.status.clone().unwrap_or_default();
        if epoch(&self.0) <= epoch(&status) {
            return None;
        }
        // No condition describes this state yet.
        let mut restored = AgentFleetStatus { observed_generation: -1, ..self.0.clone() };
        // The members need time to return.
        if let Some(rollout) = restored.rollout.as_mut().filter(|it| it.phase == RolloutPhase::Progressing) {
            rollout.step_started_at = Some(Time(now));
        }
        Some(restored)
    }
}

fn epoch(status: &AgentFleetStatus) -> i64 {
    status.rollout.as_ref().map_or(0, |rollout| rollout.internal.epoch)
}

/// The state of the Secret.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum StoredHistory {
    /// The Secret does not exist.
    #[default]
    Missing,
    /// The Secret exists.
    Found {
        /// Its `resourceVersion`.
        version: String,
        /// Its content. `None` if it is damaged.
        history: Option<Box<FleetHistory>>,
    },
}

impl StoredHistory {
    /// Returns the history, unless it is missing or damaged.
    #[must_use]
    pub fn history(&self) -> Option<&FleetHistory> {
        match self {
            Self::Missing => None,
            Self::Found { history, .. } => history.as_deref(),
        }
    }

    /// Returns the Secret to write, unless it has the history of this status already.
    #[must_use]
    pub fn update(&self, fleet: &AgentFleet, status: &AgentFleetStatus) -> Option<Secret> {
        let wanted = FleetHistory::of(status)?;
        if self.history().is_some_and(|stored| stored.is_stored_as(&wanted)) {
            return None;
        }
        let version = match self {
            Self::Missing => None,
            Self::Found { version, .. } => Some(version.clone()),
        };
        Some(wanted.to_secret(fleet, version))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn fleet(status: &Value) -> AgentFleet {
        serde_json::from_value(json!({"metadata": {"name": "edge"}, "spec": {"selector": {}}, "status": status}))
            .unwrap()
    }

    fn status(phase: &str, epoch: i64, succeeded: i64) -> Value {
        let agents = json!({"affected": 9, "given": 9, "succeeded": succeeded, "pending": 0, "failed": 0});
        let rollout = json!({"phase": phase, "agents": agents, "internal": {"epoch": epoch}});
        json!({"currentRevision": "good", "updateRevision": "bad", "rollout": rollout})
    }

    fn stored(status: &Value) -> StoredHistory {
        let history = FleetHistory::parse(status.to_string().as_bytes()).map(Box::new);
        StoredHistory::Found { version: "1".into(), history }
    }

    #[test]
    fn history_replaces_only_a_status_with_an_earlier_decision() {
        let stored = stored(&status("RolledBack", 7, 0));
        for (case, status, expected) in [
            ("no status", Value::Null, true),
            ("an older status", status("Progressing", 6, 0), true),
            ("the same decision", status("RolledBack", 7, 0), false),
            ("a later decision", status("Progressing", 8, 0), false),
        ] {
            let restored = stored.history().unwrap().restore(&fleet(&status), Timestamp::UNIX_EPOCH);
            let phase = restored.and_then(|status| status.rollout).map(|rollout| rollout.phase);
            assert_eq!(phase, expected.then_some(RolloutPhase::RolledBack), "{case}");
        }
    }

    #[test]
    fn secret_changes_with_the_rollout_but_not_with_each_result_of_an_agent() {
        let stored = stored(&status("Progressing", 7, 0));
        for (next, expected) in [(status("Progressing", 7, 5), false), (status("Progressing", 8, 0), true)] {
            let fleet = fleet(&next);
            assert_eq!(stored.update(&fleet, fleet.status.as_ref().unwrap()).is_some(), expected, "{next}");
        }
    }
}
