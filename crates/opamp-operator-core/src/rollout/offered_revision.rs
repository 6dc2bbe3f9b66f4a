//! The revision that a replica offers to one agent, and `status.revision` of its Agent, which verdicts read.
//!
//! The next status follows from the previous one, so it needs no memory and survives a move to another replica.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp_operator_api::{
    agent::AgentStatus,
    condition::{ConditionStatus, ConditionType, find},
    rollout::{AssignedRevision, RESTART_WINDOW},
};

use super::offer_kinds::prerequisites;
use crate::{fleets::FleetEntry, revisions::revision::RevisionHash};

/// The revision that a fleet offers to an agent.
///
/// The status stores it as an [`AssignedRevision`], and the leader reads that as a
/// [`RevisionSummary`](crate::agent_summary::RevisionSummary).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OfferedRevision {
    /// The first 10 hex digits of the revision's hash.
    pub hash: String,
    /// The `metadata.uid` of the fleet.
    pub fleet_uid: String,
    /// The fleet's rollout epoch.
    pub rollout_epoch: i64,
    /// The attempt that rolls the revision out, or 0 if it is not the fleet's update revision.
    pub attempt: i64,
}

/// What the replica knows about an agent, and its status does not show yet.
#[derive(Clone, Copy, Debug)]
pub struct AgentNews {
    /// When the agent's process started. An agent that is down reports no start time.
    pub started_at: Option<Timestamp>,
    /// Whether the operator offers connection settings, and withholds no part of them.
    pub has_all_settings: bool,
}

impl OfferedRevision {
    /// Describes a revision that this fleet offers in this rollout epoch.
    #[must_use]
    pub fn new(fleet: &FleetEntry, revision: RevisionHash, rollout_epoch: i64) -> Self {
        let hash = revision.short();
        let attempt = fleet.attempt_of(&hash).map_or(0, |attempt| attempt.rollout_epoch);
        Self { hash, fleet_uid: fleet.uid.clone(), rollout_epoch, attempt }
    }

    /// Returns whether a status that shows this revision of this fleet and this rollout epoch is still correct.
    /// The status keeps its rollout epoch within an attempt. Otherwise each step would write the status of all members.
    #[must_use]
    pub fn is_shown_by(&self, rollout_epoch: i64) -> bool {
        (self.attempt..=self.rollout_epoch).contains(&rollout_epoch)
    }

    /// Returns the next `status.revision` of an agent that is offered this revision.
    #[must_use]
    pub fn to_status(&self, previous: &AgentStatus, agent: AgentNews, now: Timestamp) -> AssignedRevision {
        let same =
            previous.revision.as_ref().filter(|shown| shown.hash == self.hash && shown.fleet_uid == self.fleet_uid);
        match same {
            Some(shown) if self.is_shown_by(shown.epoch) => count_restarts(shown.clone(), previous, agent, now),
            // This is a retry, so the revision itself may be the reason why the agent is unhealthy now.
            Some(shown) => AssignedRevision { was_unhealthy: shown.was_unhealthy, ..self.assigned_at(now) },
            None => {
                AssignedRevision { was_unhealthy: is_false(previous, ConditionType::Healthy), ..self.assigned_at(now) }
            }
        }
    }

    fn assigned_at(&self, now: Timestamp) -> AssignedRevision {
        AssignedRevision {
            hash: self.hash.clone(),
            fleet_uid: self.fleet_uid.clone(),
            epoch: self.rollout_epoch,
            since: Some(Time(now)),
            ..AssignedRevision::default()
        }
    }
}

/// Counts a crash. Restarts the soak if a user has restarted the agent, or if it gets the rest of its revision only now.
fn count_restarts(
    mut revision: AssignedRevision,
    previous: &AgentStatus,
    agent: AgentNews,
    now: Timestamp,
) -> AssignedRevision {
    let has_restarted = has_restarted(previous, agent);
    let is_requested = has_restarted && revision.expects_restart;
    // An agent restarts to apply an offer.
    let has_crashed = has_restarted && !is_requested && !is_updating(previous);
    let were_settings_withheld =
        previous.connection_settings.as_ref().is_some_and(|settings| !settings.withheld.is_empty());
    let gets_withheld_settings = were_settings_withheld && agent.has_all_settings;

    if is_requested {
        revision.expects_restart = false;
    }
    if is_requested || gets_withheld_settings {
        forget_old_restarts(&mut revision, now);
        revision.since = Some(Time(now));
    }
    if has_crashed {
        forget_old_restarts(&mut revision, now);
        revision.restarts = revision.restarts.saturating_add(1);
        revision.restarted_at = Some(Time(now));
    }
    revision
}

fn forget_old_restarts(revision: &mut AssignedRevision, now: Timestamp) {
    let is_recent = revision.restarted_at.as_ref().is_some_and(|last| now.duration_since(last.0) < RESTART_WINDOW);
    if !is_recent {
        revision.restarts = 0;
    }
}

fn has_restarted(previous: &AgentStatus, agent: AgentNews) -> bool {
    let Some(health) = &previous.health else { return false };
    // The status contains whole seconds.
    let shown = health.started_at.as_ref().map(|time| time.0.as_second());
    shown < agent.started_at.map(Timestamp::as_second)
}

fn is_updating(status: &AgentStatus) -> bool {
    is_false(status, ConditionType::ConfigApplied) || prerequisites().any(|(_, condition)| is_false(status, condition))
}

fn is_false(status: &AgentStatus, condition: ConditionType) -> bool {
    find(&status.conditions, condition).is_some_and(|found| found.status == ConditionStatus::False.as_str())
}
