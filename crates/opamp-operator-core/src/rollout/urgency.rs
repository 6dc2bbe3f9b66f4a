//! Finds the fleets whose next plan may take the update away from agents. Such a plan comes before all other work.

use std::sync::Arc;

use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::AgentFleet,
    data_check::DataFlowResult,
    duration,
    rollout::{RolloutCounts, RolloutPhase, RolloutVerb},
};

use super::{
    requests::pending_command,
    verdict::{after, is_crash_loop},
};
use crate::agent_facts::AgentFacts;

/// Returns whether the next plan may roll a fleet back. `failing` are the members that
/// [fail without a deadline](fails_at_once).
#[must_use]
pub fn may_roll_back(fleet: &AgentFleet, failing: &[Arc<AgentFacts>], now: Timestamp) -> bool {
    if is_aborted(fleet, now) {
        return true;
    }
    let Some(status) = &fleet.status else { return false };
    let Some(rollout) = status.rollout.as_ref().filter(|it| it.phase == RolloutPhase::Progressing) else {
        return false;
    };
    let revisions = failing.iter().filter_map(|agent| agent.revision.as_ref());
    let with_update = revisions.filter(|revision| Some(&*revision.hash) == status.update_revision.as_deref()).count();
    let RolloutCounts { given, affected, failed, .. } = rollout.agents;
    // `failed` may include these agents already, or only agents that have missed a deadline.
    let at_most = failed.saturating_add(i64::try_from(with_update).unwrap_or(i64::MAX));
    if with_update > 0 && at_most > fleet.spec.rollout.tolerated_failures(given, affected) {
        return true;
    }
    // Its agents stay pending for as long as it waits, which may be days.
    let data = rollout.data_flow.as_ref().map(|data| data.result);
    if matches!(data, Some(DataFlowResult::Changed | DataFlowResult::BackendDown)) {
        return false;
    }
    // An agent that is unhealthy, gone or silent fails at its deadline, and none lies before this one.
    let progress_deadline = duration::parse(&fleet.spec.rollout.progress_deadline).unwrap_or_default();
    let is_late = rollout.step_started_at.as_ref().is_some_and(|start| after(start.0, progress_deadline) <= now);
    is_late && rollout.agents.pending > 0
}

/// Returns whether an agent refuses its revision, or keeps crashing with it.
#[must_use]
pub fn fails_at_once(agent: &AgentFacts, now: Timestamp) -> bool {
    let is_crashing = agent.revision.as_ref().is_some_and(|revision| is_crash_loop(revision, now));
    agent.refuses() || is_crashing
}

/// Returns whether a user has aborted the rollout, and it is not rolled back yet.
#[must_use]
pub fn is_aborted(fleet: &AgentFleet, now: Timestamp) -> bool {
    pending_command(fleet, now) == Some(RolloutVerb::Abort)
}
