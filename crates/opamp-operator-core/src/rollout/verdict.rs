//! Decides from its facts whether the update has succeeded on an agent.

use std::time::Duration;

use jiff::Timestamp;
use opamp::session::SILENCE_LIMIT;
use opamp_operator_api::{
    agent_fleet::AgentFailure,
    condition::ConditionStatus,
    reasons::AgentReason,
    rollout::{RESTART_WINDOW, RolloutCounts, RolloutStatus},
};

use crate::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, RevisionFacts},
    fleets::counters::add_failure,
    rollout::{affected_agents::AffectedAgent, order::Threshold, progress::OfferProgress},
};

/// One restart may be part of applying the update, or a coincidence.
const CRASH_LOOP_RESTARTS: i32 = 2;
/// An agent that has missed this many polls has stopped.
const MISSED_POLLS: u32 = 3;
/// How long agents need at least to find another replica: three polls at the default interval of 30 s.
const RETURN_PERIOD: Duration = Duration::from_secs(90);
/// How long a leader may count an agent that has already left.
const NEWS_DELAY: Duration = Duration::from_secs(5);
const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";
/// Why lost agents have failed. Nobody knows their names, so `status.failures` cannot list them.
pub(super) const LOST_MESSAGE: &str = "they have not returned since the operator's leader changed";

enum AgentVerdict<'a> {
    NotCounted,
    /// Its replica is silent.
    Unknown,
    Succeeded,
    /// The verdict changes at this time, unless the agent reports something before.
    Pending(Timestamp),
    /// Contains a reason and a message.
    Failed(&'a str, &'a str),
}

/// The verdicts of all agents.
#[derive(Default)]
pub(super) struct StepEvaluation {
    pub counts: RolloutCounts,
    /// How many of the pending agents are unknown.
    pub unknown: i64,
    pub failures: Vec<AgentFailure>,
    /// When the next verdict changes by itself.
    pub deadline: Option<Timestamp>,
}

/// What an agent must achieve in a step.
pub(super) struct StepCriteria<'a> {
    pub fleet_uid: &'a str,
    pub update: &'a str,
    pub rollout: &'a RolloutStatus,
    pub soak: Duration,
    /// The shortest soak of this step and the earlier ones.
    pub shortest_soak: Duration,
    pub progress_deadline: Duration,
    /// No soak starts earlier.
    pub step_started_at: Timestamp,
    /// No deadline starts earlier: the step has begun, or this replica has become the leader. After an outage of the
    /// operator, agents need time to return.
    pub observed_since: Timestamp,
    /// When all agents that are still pending have failed.
    pub timeout: Timestamp,
    /// The time until which the facts are complete.
    pub now: Timestamp,
    pub coverage: Coverage,
    /// Whether this leader has already compared the counts in the status with news of all agents.
    pub is_counted_by_this_leader: bool,
}

impl StepEvaluation {
    /// Counts this many agents with the same verdict.
    fn add(&mut self, verdict: &AgentVerdict<'_>, agents: i64) {
        match verdict {
            AgentVerdict::NotCounted => return,
            AgentVerdict::Succeeded => self.counts.succeeded += agents,
            AgentVerdict::Unknown => {
                self.counts.pending += agents;
                self.unknown += agents;
            }
            AgentVerdict::Pending(until) => {
                self.counts.pending += agents;
                self.deadline = Some(self.deadline.map_or(*until, |earliest| earliest.min(*until)));
            }
            AgentVerdict::Failed(..) => self.counts.failed += agents,
        }
        self.counts.given += agents;
    }
}

pub(super) fn after(start: Timestamp, period: Duration) -> Timestamp {
    start.checked_add(period).unwrap_or(Timestamp::MAX)
}

pub(super) fn is_crash_loop(revision: &RevisionFacts, now: Timestamp) -> bool {
    revision.restarts >= CRASH_LOOP_RESTARTS && now.duration_since(revision.undisturbed_since) < RESTART_WINDOW
}

/// Returns how long the next poll of an agent may take, if the agent must prove with it that it is alive. An agent that
/// polls looks connected until it has been silent for minutes. Without this proof in the first step, agents that the
/// update has killed would pass all steps.
pub(super) fn poll_deadline(agent: &AgentFacts, rollout: &RolloutStatus) -> Option<Duration> {
    if rollout.step_number() != 1 || Threshold::of(rollout) == Threshold::All {
        return None;
    }
    Some(agent.session?.poll_interval?.saturating_mul(MISSED_POLLS))
}

/// Returns whether an agent had run its revision for `soak` when it was last known to be alive.
fn has_soaked_before_leaving(since: Timestamp, soak: Duration, left: ConditionFacts) -> bool {
    if soak.is_zero() {
        return true;
    }
    // Nobody knows how long before that its replica has failed.
    if left.reason == Some(AgentReason::ReplicaGone) {
        return false;
    }
    let silence = if left.reason == Some(AgentReason::HeartbeatMissing) { SILENCE_LIMIT } else { Duration::ZERO };
    after(since, soak + silence) <= left.since
}

impl StepCriteria<'_> {
    pub(super) fn evaluate(&self, affected: &[AffectedAgent]) -> StepEvaluation {
        let (mut all, threshold) = (StepEvaluation::default(), Threshold::of(self.rollout));
        let mut departures = 0;
        for member in affected {
            all.counts.affected += 1;
            // Selectors and templates say nothing about it, so it may belong to any step.
            let is_unplaced = member.agent.lacks_attributes && member.agent.is_unknown;
            let verdict = match &member.error {
                _ if is_unplaced => self.verdict(&member.agent, member.progress()),
                Some(error) if self.rollout.step_number() == 0 && member.agent.is_connected() => {
                    AgentVerdict::Failed(AgentReason::TemplateFailed.declaration().name, error)
                }
                _ if threshold.includes(member.position(self.rollout)) => {
                    self.verdict(&member.agent, member.progress())
                }
                Some(_) | None => continue,
            };
            if matches!(verdict, AgentVerdict::NotCounted) && self.has_left_this_step(&member.agent) {
                departures += 1;
            }
            // It stops the step, but a new leader must not expect it there.
            if is_unplaced && matches!(verdict, AgentVerdict::Unknown) {
                all.unknown += 1;
                continue;
            }
            all.add(&verdict, 1);
            if let AgentVerdict::Failed(reason, message) = verdict {
                add_failure(&mut all.failures, &member.agent, reason, message);
            }
        }
        let lost = self.lost_agents(all.counts.given, departures);
        if lost > 0 {
            all.add(&self.verdict_of_lost(), lost);
            all.counts.affected += lost;
            all.counts.lost = lost;
        }
        all
    }

    /// Returns how many agents the status counts in this step beyond the `known` ones. If an agent has no object, or
    /// an old one, nothing else remains of it after it has died together with the leader. `departures` have left the
    /// step without blame, and the previous leader may still have counted them.
    fn lost_agents(&self, known: i64, departures: i64) -> i64 {
        let recorded = &self.rollout.agents;
        let missing = (recorded.given - known).max(0);
        let still_lost = missing.min(recorded.lost);
        // This leader has seen why the others have left the step.
        if self.is_counted_by_this_leader {
            return still_lost;
        }
        // Whoever is missing had succeeded already.
        if recorded.succeeded == recorded.given {
            return 0;
        }
        still_lost.max(missing - departures)
    }

    /// Returns whether a replica has seen an agent leave during this step, or just before it.
    fn has_left_this_step(&self, agent: &AgentFacts) -> bool {
        let Some(left) = agent.connected.filter(|connected| !connected.is_true()) else { return false };
        left.reason != Some(AgentReason::ReplicaGone) && after(left.since, NEWS_DELAY) >= self.step_started_at
    }

    /// Lost agents have the same time to return as those that have disconnected. Some of them may poll.
    fn verdict_of_lost(&self) -> AgentVerdict<'static> {
        if self.coverage == Coverage::Partial || self.now < after(self.observed_since, RETURN_PERIOD) {
            return AgentVerdict::Unknown;
        }
        self.once(self.observed_since, self.progress_deadline, AgentVerdict::Failed(DEADLINE_EXCEEDED, LOST_MESSAGE))
    }

    /// Returns the revision of an agent, if it is the update of this attempt.
    fn offered<'a>(&self, agent: &'a AgentFacts) -> Option<&'a RevisionFacts> {
        agent.revision.as_ref().filter(|revision| {
            (&*revision.hash, &*revision.fleet_uid) == (self.update, self.fleet_uid)
                && revision.rollout_epoch >= self.rollout.attempt
        })
    }

    /// Returns whether an agent has joined during this attempt, and has said goodbye.
    fn was_short_lived(&self, agent: &AgentFacts) -> bool {
        agent.said_goodbye() && agent.joined > self.rollout.started_at.as_ref().map(|time| time.0)
    }

    fn verdict<'a>(&self, agent: &'a AgentFacts, progress: &OfferProgress) -> AgentVerdict<'a> {
        let offered = self.offered(agent);
        if agent.is_unknown {
            let refusal = offered.and_then(|revision| self.refusal(agent, revision));
            return refusal.filter(|it| matches!(it, AgentVerdict::Failed(..))).unwrap_or(AgentVerdict::Unknown);
        }
        // In a fleet of short-lived agents, there is always a new one. It must not delay the rollout.
        let is_new = agent.joined > self.new_after();
        let verdict = match offered {
            Some(revision) => self.refusal(agent, revision).unwrap_or_else(|| self.progress(agent, revision, progress)),
            None if agent.is_connected() => AgentVerdict::Pending(self.timeout),
            None => AgentVerdict::NotCounted,
        };
        match verdict {
            AgentVerdict::Pending(_) | AgentVerdict::Failed(..) if self.was_short_lived(agent) => {
                AgentVerdict::NotCounted
            }
            AgentVerdict::Pending(_) if is_new => AgentVerdict::NotCounted,
            AgentVerdict::Pending(_) if self.timeout <= self.now && *progress == OfferProgress::Connecting => {
                AgentVerdict::Failed(DEADLINE_EXCEEDED, "the agent lacks its settings; see status.connectionSettings")
            }
            AgentVerdict::Pending(_) if self.timeout <= self.now => {
                AgentVerdict::Failed(DEADLINE_EXCEEDED, "the agent did not stay connected and healthy with the update")
            }
            verdict => verdict,
        }
    }

    /// Returns after which time an agent has joined during the step. If the leader has changed, agents without an
    /// object may only be returning from the previous one.
    fn new_after(&self) -> Option<Timestamp> {
        if self.observed_since > self.step_started_at {
            return Some(after(self.observed_since, self.progress_deadline.max(RETURN_PERIOD)));
        }
        self.rollout.step_started_at.as_ref().map(|time| time.0)
    }

    fn refusal<'a>(&self, agent: &'a AgentFacts, revision: &RevisionFacts) -> Option<AgentVerdict<'a>> {
        let OfferProgress::Refused(refusal) = &agent.progress else {
            let crash_loop = AgentVerdict::Failed("CrashLoop", "the agent restarted twice within 10 minutes");
            return is_crash_loop(revision, self.now).then_some(crash_loop);
        };
        let failed = AgentVerdict::Failed(&refusal.reason, &refusal.message);
        // The agent's replica offers again what failed in an earlier attempt.
        let is_old = refusal.at.zip(self.rollout.started_at.as_ref()).is_some_and(|(at, start)| at < start.0);
        Some(if is_old { self.once(revision.undisturbed_since, self.progress_deadline, failed) } else { failed })
    }

    fn progress(
        &self,
        agent: &AgentFacts,
        revision: &RevisionFacts,
        progress: &OfferProgress,
    ) -> AgentVerdict<'static> {
        let health = agent.healthy.as_ref().filter(|_| !revision.was_unhealthy);
        let is_unhealthy = health.is_some_and(|health| health.status == ConditionStatus::False);
        let changes = [health, agent.config_applied.as_ref()].into_iter().flatten().map(|condition| condition.since);
        let session = agent.session.map(|session| session.connected_since());
        let since = changes.chain(session).fold(revision.undisturbed_since, Timestamp::max);
        let late = |since, why| self.once(since, self.progress_deadline, AgentVerdict::Failed(DEADLINE_EXCEEDED, why));

        if let Some(left) = agent.connected.filter(|connected| !connected.is_true()) {
            let was_working = *progress == OfferProgress::Applied && !is_unhealthy;
            let last_poll = poll_deadline(agent, self.rollout).and(agent.session).map(|session| session.heard_at);
            let has_soaked = |soak: Duration| {
                let has_polled = last_poll.is_none_or(|last_poll| after(since, soak) <= last_poll);
                was_working && has_polled && has_soaked_before_leaving(since, soak, left)
            };
            let has_left_before = self.rollout.step_started_at.as_ref().is_some_and(|start| left.since < start.0);
            return if has_left_before && has_soaked(self.shortest_soak) {
                AgentVerdict::NotCounted
            } else if has_soaked(self.soak) {
                AgentVerdict::Succeeded
            } else {
                late(left.since, "the agent disconnected after it was offered the update")
            };
        }
        match progress {
            _ if is_unhealthy => late(since, "the agent is unhealthy; see its status.health"),
            OfferProgress::Applied => self.soak(agent, since, self.soak),
            OfferProgress::Connecting => AgentVerdict::Pending(self.timeout),
            // Old supervisors do not report content that they already have.
            OfferProgress::Unanswered => {
                self.soak(agent, since.max(self.observed_since), self.progress_deadline.max(self.soak))
            }
            OfferProgress::Applying | OfferProgress::Refused(_) => late(since, "the agent has not applied the update"),
        }
    }

    /// Returns the verdict of a connected agent that succeeds if it stays as it is for `period`.
    fn soak(&self, agent: &AgentFacts, since: Timestamp, period: Duration) -> AgentVerdict<'static> {
        let end = after(since.max(self.step_started_at), period);
        if self.now < end {
            return AgentVerdict::Pending(end);
        }
        if let Some(deadline) = poll_deadline(agent, self.rollout)
            && let Some(session) = agent.session
            && session.heard_at < end
        {
            let failed =
                AgentVerdict::Failed(DEADLINE_EXCEEDED, "the agent stopped polling after it was offered the update");
            return self.once(after(session.heard_at.max(since), deadline), self.progress_deadline, failed);
        }
        AgentVerdict::Succeeded
    }

    /// Returns `verdict` once a state has lasted for `period`.
    fn once<'a>(&self, since: Timestamp, period: Duration, verdict: AgentVerdict<'a>) -> AgentVerdict<'a> {
        let end = after(since.max(self.observed_since), period);
        if end <= self.now { verdict } else { AgentVerdict::Pending(end) }
    }
}
