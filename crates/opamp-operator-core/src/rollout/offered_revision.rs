//! The revision that a replica offers to one agent, and what has happened to the agent since, which verdicts read.

use jiff::{SignedDuration, Timestamp};
use opamp_operator_api::{condition::ConditionStatus, reasons::AgentReason, rollout::RESTART_WINDOW};

use super::offer_kinds::prerequisites;
use crate::{
    agent_facts::{AgentFacts, RevisionFacts},
    fleets::FleetEntry,
    revisions::revision::RevisionHash,
};

/// New start times within this period are one restart. A supervisor reports its own, and then that of its collector.
const RESTART_DURATION: SignedDuration = SignedDuration::from_millis(1_500);

/// The revision that a fleet offers to an agent.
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

    /// Returns the revision for the `next` facts of an agent that is offered this one.
    #[must_use]
    pub fn follow(&self, previous: Option<&AgentFacts>, next: &AgentFacts, now: Timestamp) -> RevisionFacts {
        let Some(previous) = previous else { return self.assigned_at(now) };
        let same = previous.revision.as_ref().filter(|had| *had.hash == self.hash && *had.fleet_uid == self.fleet_uid);
        match same {
            Some(had) if self.is_shown_by(had.rollout_epoch) => had.clone().disturbed(previous, next, now),
            // This is a retry, so the revision itself may be the reason why the agent is unhealthy now.
            Some(had) => RevisionFacts { was_unhealthy: had.was_unhealthy, ..self.assigned_at(now) },
            None => RevisionFacts { was_unhealthy: previous.is_unhealthy(), ..self.assigned_at(now) },
        }
    }

    fn assigned_at(&self, now: Timestamp) -> RevisionFacts {
        RevisionFacts::assigned(&self.hash, &self.fleet_uid, self.rollout_epoch, now)
    }
}

impl RevisionFacts {
    /// Describes a revision that a healthy agent gets now.
    #[must_use]
    pub fn assigned(hash: &str, fleet_uid: &str, rollout_epoch: i64, now: Timestamp) -> Self {
        Self {
            hash: hash.into(),
            fleet_uid: fleet_uid.into(),
            rollout_epoch,
            since: now,
            undisturbed_since: now,
            was_unhealthy: false,
            restarts: 0,
            restarted_at: None,
            expects_restart: false,
        }
    }

    /// Counts a crash. Restarts the soak if a user has restarted the agent, or if it gets the rest of its revision only now.
    fn disturbed(mut self, previous: &AgentFacts, next: &AgentFacts, now: Timestamp) -> Self {
        let has_restarted = has_reported_health(previous) && next.has_started_after(previous);
        let is_requested = has_restarted && self.expects_restart;
        // An agent restarts to apply an offer.
        let has_crashed = has_restarted && !is_requested && !is_updating(previous);
        let has_all_settings = next.settings.is_some() && !next.lacks_settings();
        let gets_withheld_settings = previous.lacks_settings() && has_all_settings;

        if is_requested {
            self.expects_restart = false;
        }
        if is_requested || gets_withheld_settings {
            self.forget_old_restarts(now);
            self.since = now;
            self.undisturbed_since = now;
        }
        if has_crashed {
            self.count_restart(now);
        }
        if prerequisite_states(previous).ne(prerequisite_states(next)) {
            self.undisturbed_since = now;
        }
        self
    }

    pub(crate) fn count_restart(&mut self, now: Timestamp) {
        self.undisturbed_since = now;
        if self.restarted_at.is_some_and(|last| now.duration_since(last) < RESTART_DURATION) {
            return;
        }
        self.forget_old_restarts(now);
        self.restarts = self.restarts.saturating_add(1);
        self.restarted_at = Some(now);
    }

    fn forget_old_restarts(&mut self, now: Timestamp) {
        let is_recent = self.restarted_at.is_some_and(|last| now.duration_since(last) < RESTART_WINDOW);
        if !is_recent {
            self.restarts = 0;
        }
    }
}

fn has_reported_health(agent: &AgentFacts) -> bool {
    agent.healthy.is_some_and(|healthy| healthy.status != ConditionStatus::Unknown)
}

fn is_updating(agent: &AgentFacts) -> bool {
    agent.config_applied.is_some_and(|applied| applied.is_false())
        || prerequisite_states(agent).any(|status| status == Some(ConditionStatus::False))
}

fn prerequisite_states(agent: &AgentFacts) -> impl Iterator<Item = Option<ConditionStatus>> {
    prerequisites().map(|(kind, _)| agent.prerequisites[kind].map(AgentReason::verdict))
}
