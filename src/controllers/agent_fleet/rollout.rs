//! Decides how far the members of a fleet have adopted the offered revision. This module does no I/O.
//!
//! A rollout is complete as soon as the missing answers can no longer change the result. The decision depends only on
//! the status of the fleet and on the Agents, so that the next leader decides the same.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::fleet_counters::FleetCounters;
use crate::{
    api::agent_fleet::{AgentFailure, AgentFleet, AgentFleetStatus, RolloutPhase},
    revisions::compile::CompilationResult,
};

/// How long members may take to answer. An old supervisor never answers if it already has the offered content.
const PROGRESS_DEADLINE: SignedDuration = SignedDuration::from_mins(10);
/// How long the agents that a new fleet selects may take to join it.
const JOIN_PERIOD: SignedDuration = SignedDuration::from_secs(5);
/// The number of members for each tolerated rejection: 2 % of the members may reject a revision.
const MEMBERS_PER_TOLERATED_FAILURE: i64 = 50;

/// How the members of a fleet respond to its current inputs.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum RolloutVerdict {
    /// The members apply them, or there is no member that could.
    #[default]
    Accepted,
    /// The response is not known yet. Contains what the fleet is waiting for.
    Pending(String),
    /// Too many members reject them. Contains one agent and its error.
    Rejected(String),
}

impl RolloutVerdict {
    /// Reads the response from the fleet's status, which must already reflect `revision`.
    #[must_use]
    pub fn of(fleet: &AgentFleet, revision: &CompilationResult) -> Self {
        let Some(status) = fleet.status.as_ref().filter(|_| fleet.metadata.deletion_timestamp.is_none()) else {
            return Self::Accepted;
        };
        if let Err(reasons) = revision {
            return Self::Pending(reasons.first().map(|(_, message)| message.clone()).unwrap_or_default());
        }
        match failure_message(status) {
            Some(message) => Self::Rejected(message),
            None if is_progressing(status) => Self::Pending("some members have not answered yet".into()),
            None => Self::Accepted,
        }
    }
}

/// Completes the rollout once the missing answers can no longer change the result, or after the deadline. A completed
/// rollout never starts again by itself, so members that join or return later do not delay the fleet.
pub fn advance(status: &mut AgentFleetStatus, counters: &FleetCounters, now: Timestamp) {
    let Some(rollout) = status.rollout.as_mut() else { return };
    let elapsed = rollout.started_at.as_ref().map_or(PROGRESS_DEADLINE, |start| now.duration_since(start.0));
    // While agents join a new fleet, any number of answers may be missing.
    let awaited = if rollout.epoch == 1 && elapsed < JOIN_PERIOD { i64::MAX } else { counters.unanswered };
    let (failed, members) = (counters.counts.failed, counters.counts.matched);
    let is_decided = !is_tolerated(failed, members) || is_tolerated(failed.saturating_add(awaited), members);
    if is_decided || elapsed >= PROGRESS_DEADLINE {
        rollout.phase = RolloutPhase::Completed;
    }
}

fn is_tolerated(refusals: i64, members: i64) -> bool {
    refusals.saturating_mul(MEMBERS_PER_TOLERATED_FAILURE) <= members
}

/// Returns whether the fleet is waiting for answers of its members.
#[must_use]
pub fn is_progressing(status: &AgentFleetStatus) -> bool {
    status.rollout.as_ref().is_some_and(|rollout| rollout.phase == RolloutPhase::Progressing)
}

/// Returns the time until a rollout may complete even if nothing changes, or `None` if no rollout is in progress.
#[must_use]
pub fn time_to_deadline(status: &AgentFleetStatus, now: Timestamp) -> Option<Duration> {
    let rollout = status.rollout.as_ref().filter(|_| is_progressing(status))?;
    let elapsed = now.duration_since(rollout.started_at.as_ref()?.0);
    [JOIN_PERIOD, PROGRESS_DEADLINE].into_iter().find_map(|deadline| Duration::try_from(deadline - elapsed).ok())
}

/// Returns one agent and its error if more members have failed to apply the offered revision than the fleet tolerates.
/// The text contains no count, so that it stays the same while more agents fail.
#[must_use]
pub fn failure_message(status: &AgentFleetStatus) -> Option<String> {
    let agents = status.agents.as_ref()?;
    if is_tolerated(agents.failed, agents.matched) {
        return None;
    }
    let AgentFailure { agent, host, message, reason: _ } = status.failures.first()?;
    let revision = status.update_revision.as_deref().unwrap_or_default();
    let agent = host.as_ref().map_or_else(|| agent.clone(), |host| format!("{host} ({agent})"));
    Some(format!("revision {revision} failed on agent {agent}: {message}"))
}
