//! The revision that a replica offers to one agent, and what has happened to the agent since, which verdicts read.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use opamp_operator_api::{
    condition::ConditionStatus,
    reasons::AgentReason,
    rollout::{HealthBaseline, RESTART_WINDOW},
};

use super::{offer_kinds::prerequisites, progress::OfferProgress, verdict::after};
use crate::{
    agent_facts::{AgentFacts, Delivery, Download, RevisionFacts},
    fleets::FleetEntry,
    revisions::revision::RevisionHash,
};

/// New start times within this period are one restart. A supervisor reports its own, and then that of its collector.
const RESTART_DURATION: SignedDuration = SignedDuration::from_millis(1_500);

/// An offer that is sent later than this after its assignment starts the soak and the deadlines again. Usually it is
/// sent at once, and a second time would only cost a write.
const PROMPT_DELIVERY: SignedDuration = SignedDuration::from_secs(2);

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
    /// The revision with which the health of the agent is compared.
    pub last_good: Option<GoodRevision>,
}

/// The current revision of a fleet, if an agent has run it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GoodRevision {
    /// The first 10 hex digits of the revision's hash.
    pub hash: String,
    /// How long an agent that returns to it may need to become healthy: the fleet's progress deadline.
    pub recovery_period: Duration,
}

impl OfferedRevision {
    /// Describes a revision that this fleet offers in this rollout epoch.
    #[must_use]
    pub fn new(fleet: &FleetEntry, revision: RevisionHash, rollout_epoch: i64) -> Self {
        let hash = revision.short();
        let attempt = fleet.attempt_of(&hash).map_or(0, |attempt| attempt.rollout_epoch);
        Self { hash, fleet_uid: fleet.uid.clone(), rollout_epoch, attempt, last_good: fleet.last_good.clone() }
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
        let Some(previous) = previous else { return self.with_baseline(self.assigned_at(now), next, now) };
        let Some(had) = &previous.revision else { return self.with_baseline(self.assigned_at(now), next, now) };
        // The agent may have been unhealthy for long without a change of its facts.
        let had = self.with_baseline(had.clone(), previous, now);
        let is_same = *had.hash == self.hash && *had.fleet_uid == self.fleet_uid;
        if is_same && self.is_shown_by(had.rollout_epoch) {
            return self.with_baseline(had.disturbed(previous, next, now), next, now);
        }
        let baseline = match had.baseline {
            HealthBaseline::Healthy if *had.hash != self.hash && !self.is_good(&had.hash) => HealthBaseline::Recovering,
            baseline => baseline,
        };
        RevisionFacts { previous: self.revision_before(previous), baseline, ..self.assigned_at(now) }
    }

    /// Returns the last other revision that an agent may have had in this fleet, before it is offered this one.
    fn revision_before(&self, agent: &AgentFacts) -> Option<Arc<str>> {
        let had = agent.revision.as_ref().filter(|had| *had.fleet_uid == self.fleet_uid)?;
        if *had.hash == self.hash || !agent.may_have_revision() {
            return had.previous.clone();
        }
        Some(Arc::clone(&had.hash))
    }

    fn is_good(&self, hash: &str) -> bool {
        self.last_good.as_ref().is_some_and(|good| good.hash == hash)
    }

    /// Records the health of an agent while it runs the last good revision. Any other revision may be the cause of its
    /// health, and so excuses nothing.
    fn with_baseline(&self, revision: RevisionFacts, agent: &AgentFacts, now: Timestamp) -> RevisionFacts {
        let Some(good) = &self.last_good else { return revision };
        if *revision.hash != good.hash || agent.progress != OfferProgress::Applied {
            return revision;
        }
        if !agent.is_unhealthy() {
            return RevisionFacts { baseline: HealthBaseline::Healthy, ..revision };
        }
        if revision.baseline == HealthBaseline::Recovering && now < after(revision.since, good.recovery_period) {
            return revision;
        }
        RevisionFacts { baseline: HealthBaseline::Unhealthy, ..revision }
    }

    fn assigned_at(&self, now: Timestamp) -> RevisionFacts {
        let assigned = RevisionFacts::assigned(&self.hash, &self.fleet_uid, self.rollout_epoch, now);
        RevisionFacts { delivery: Delivery::Awaited, ..assigned }
    }
}

impl AgentFacts {
    /// Returns whether the agent may have been sent its revision. Another replica can send it to an agent that polls.
    pub(crate) fn may_have_revision(&self) -> bool {
        !self.awaits_delivery() || self.polls()
    }

    /// Returns whether the agent has a revision, but has not been sent any of it.
    #[must_use]
    pub fn awaits_delivery(&self) -> bool {
        self.revision.as_ref().is_some_and(|revision| revision.delivery == Delivery::Awaited)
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
            delivery: Delivery::NotNeeded,
            previous: None,
            baseline: HealthBaseline::Healthy,
            download: None,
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

    /// Records that an offer has been sent to the agent.
    pub fn record_offer(&mut self, now: Timestamp) {
        if self.delivery != Delivery::Awaited {
            return;
        }
        self.delivery = Delivery::Sent;
        if now.duration_since(self.since) > PROMPT_DELIVERY {
            self.undisturbed_since = now;
        }
    }

    /// Records how far the agent has got with the downloads of its packages. Only a new maximum is progress, so an
    /// agent can extend its deadline at most 100 times.
    pub fn record_download(&mut self, percent: u8, now: Timestamp) {
        if percent > self.download.map_or(0, |download| download.percent) {
            self.download = Some(Download { percent, at: now });
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{facts, member};

    #[test]
    fn previous_revision_is_the_last_other_one_that_the_agent_may_have_had_in_this_fleet() {
        let now = Timestamp::UNIX_EPOCH;
        for (case, delivery, (hash, fleet_uid), expected) in [
            ("another revision", Delivery::Sent, ("third", "edge"), Some("second")),
            ("the revision was never sent", Delivery::Awaited, ("third", "edge"), Some("first")),
            ("another attempt", Delivery::Sent, ("second", "edge"), Some("first")),
            ("another fleet", Delivery::Sent, ("third", "core"), None),
        ] {
            let assigned = RevisionFacts::assigned("second", "edge", 1, now);
            let revision = Some(RevisionFacts { previous: Some("first".into()), delivery, ..assigned });
            let agent = AgentFacts { revision, ..(*facts([member(1)])[0]).clone() };
            let (hash, fleet_uid) = (hash.into(), fleet_uid.into());
            let offered = OfferedRevision { hash, fleet_uid, rollout_epoch: 2, attempt: 2, last_good: None };
            assert_eq!(offered.follow(Some(&agent), &agent, now).previous.as_deref(), expected, "{case}");
        }
    }
}
