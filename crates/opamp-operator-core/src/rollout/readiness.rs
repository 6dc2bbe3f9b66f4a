//! Chooses the reason of a fleet's condition `Ready`, and tells the RemoteConfigs of the fleet how their files fare.

use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus, RevisionOutcome},
    condition::{ConditionType, find},
    freeze::Freeze,
    reasons::FleetReason,
    rollout::RolloutPhase,
};

use super::history;
use crate::{fleets::counters::FleetCounters, revisions::compile::CompilationResult};

/// The state of a fleet after a plan.
pub(super) struct Standing<'a> {
    pub fleet: &'a AgentFleet,
    pub status: &'a AgentFleetStatus,
    pub counters: &'a FleetCounters,
    /// What the running rollout waits for.
    pub waiting: Option<FleetReason>,
    /// Whether the spec asks for a revision whose rollout has not started.
    pub is_edit_waiting: bool,
    /// Whether the current revision has never worked, and fails on a member.
    pub is_untried_failing: bool,
    pub may_miss_members: bool,
    pub now: Timestamp,
}

/// Returns the reason of `Ready`, if the inputs of the fleet are valid. The first rule that applies decides.
pub(super) fn ready_reason(standing: &Standing<'_>) -> FleetReason {
    let Standing { fleet, status, waiting, is_edit_waiting, .. } = *standing;
    if fleet.spec.rollout.paused && (waiting.is_some() || is_edit_waiting) {
        return FleetReason::Paused;
    }
    match status.rollout.as_ref().map(|rollout| rollout.phase).unwrap_or_default() {
        RolloutPhase::Progressing if waiting == Some(FleetReason::Untried) => without_steps(standing),
        RolloutPhase::Progressing => waiting.unwrap_or(FleetReason::RollingOut),
        RolloutPhase::Halted => FleetReason::RolloutHalted,
        RolloutPhase::RolledBack if history::outcome(status) == Some(RevisionOutcome::Aborted) => {
            FleetReason::RolloutAborted
        }
        RolloutPhase::RolledBack => FleetReason::RolledBack,
        RolloutPhase::Completed => without_steps(standing),
    }
}

/// Returns the reason while no step runs, and none has failed.
fn without_steps(standing: &Standing<'_>) -> FleetReason {
    let Standing { fleet, status, counters, .. } = *standing;
    let tolerated = |members| fleet.spec.rollout.tolerated_failures(members, members);
    if counters.counts.failed > tolerated(counters.present) || standing.is_untried_failing {
        return FleetReason::AgentsFailed;
    }
    if counters.without_files > tolerated(counters.counts.connected) {
        return FleetReason::ConfigUnsupported;
    }
    if counters.without_packages > tolerated(counters.counts.connected) {
        return FleetReason::PackagesNotAccepted;
    }
    if counters.counts.unknown.is_some() || standing.may_miss_members {
        return FleetReason::AgentsUnknown;
    }
    // A freeze can last for weeks, so it must not hide a failure.
    if standing.is_edit_waiting && Freeze::of(fleet, standing.now).is_some() {
        return FleetReason::Frozen;
    }
    if failed_revision_aside(fleet, status).is_some() {
        return FleetReason::RolledBack;
    }
    if history::outcome(status) == Some(RevisionOutcome::Completed) {
        FleetReason::Completed
    } else {
        FleetReason::Untried
    }
}

/// Returns the revision that the spec asks for, if it has failed, and rotated Secrets were rolled out afterwards.
pub(super) fn failed_revision_aside<'a>(fleet: &AgentFleet, status: &'a AgentFleetStatus) -> Option<&'a str> {
    if fleet.spec.revision.is_some() {
        return None;
    }
    status.rollout.as_ref()?.internal.set_aside.as_deref()
}

/// How the members of a fleet respond to its current inputs.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum RolloutVerdict {
    /// The members apply them, or there is no member that could.
    #[default]
    Accepted,
    /// The response is not known yet. Contains what the fleet is waiting for.
    Pending(String),
    /// The rollout begins after a freeze. Contains the explanation.
    Frozen(String),
    /// Too many members reject them, or a user has aborted their rollout. Contains the explanation.
    Rejected(String),
}

impl RolloutVerdict {
    /// Reads the response from the fleet's status, which must already reflect `revision`.
    #[must_use]
    pub fn of(fleet: &AgentFleet, revision: &CompilationResult, now: Timestamp) -> Self {
        const REJECTIONS: &[FleetReason] = &[
            FleetReason::AgentsFailed,
            FleetReason::RolledBack,
            FleetReason::RolloutAborted,
            FleetReason::RolloutHalted,
        ];
        if fleet.metadata.deletion_timestamp.is_some() {
            return Self::Accepted;
        }
        let Some(status) = &fleet.status else { return Self::Accepted };
        let hash = match revision {
            Ok(compiled) => compiled.revision.hash().short(),
            Err(faults) => return Self::Pending(faults.first().map(|(_, why)| why.clone()).unwrap_or_default()),
        };
        let is_update = status.update_revision.as_ref() == Some(&hash);
        if !is_update && failed_revision_aside(fleet, status) != Some(&hash) {
            return Self::not_started(fleet, now);
        }
        let reason_of = |condition| FleetReason::from_name(&find(&status.conditions, condition)?.reason);
        if let Some(reason) = reason_of(ConditionType::Stalled).filter(|reason| REJECTIONS.contains(reason)) {
            return Self::Rejected(super::message::message(reason, fleet, status));
        }
        if status.current_revision.as_ref() == Some(&hash)
            || reason_of(ConditionType::Ready) == Some(FleetReason::Untried)
        {
            return Self::Accepted;
        }
        Self::Pending("the rollout is not completed yet".into())
    }

    /// Says what keeps the rollout from starting.
    fn not_started(fleet: &AgentFleet, now: Timestamp) -> Self {
        if let Some(pin) = &fleet.spec.revision {
            return Self::Pending(format!(
                "spec.revision pins it to revision {pin}; remove that field to roll them out"
            ));
        }
        if fleet.spec.rollout.paused {
            return Self::Pending("spec.rollout.paused is true; set it to false to roll them out".into());
        }
        match Freeze::of(fleet, now) {
            Some(freeze) => Self::Frozen(freeze.to_string()),
            None => Self::Pending("the rollout has not started yet".into()),
        }
    }
}
