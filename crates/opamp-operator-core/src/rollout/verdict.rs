//! Decides from its facts whether the update has succeeded on an agent. In each function, the first rule that applies
//! decides.

use std::{borrow::Cow, collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use opamp::{offers::OfferKind, session::SILENCE_LIMIT};
use opamp_operator_api::{
    reasons::AgentReason,
    rollout::{HealthBaseline, RESTART_WINDOW, RolloutStatus},
};

use super::{
    data_check::{DataCheck, DataVerdict},
    order::Threshold,
    progress::{OfferProgress, RefusedOffer},
};
use crate::agent_facts::{AgentFacts, ConditionFacts, RevisionFacts};

/// One restart may be part of applying the update, or a coincidence.
const CRASH_LOOP_RESTARTS: i32 = 2;
/// An agent that has missed this many polls has stopped.
const MISSED_POLLS: u32 = 3;
/// How long agents need at least to find another replica: three polls at the default interval of 30 s.
pub(super) const RETURN_PERIOD: Duration = Duration::from_secs(90);
/// How long the server may take a dead WebSocket for open: 30 s until it sends a ping, 20 s for the pong, and a margin.
pub(super) const DEAD_SOCKET_PERIOD: Duration = Duration::from_secs(60);

/// The result of the update on one agent.
pub(super) enum Verdict<'a> {
    NotCounted,
    /// Its replica is silent, or the operator lacks memory for it.
    Unknown,
    Succeeded,
    /// It runs the update without a problem, and succeeds at this time.
    Soaking(Timestamp),
    /// The verdict changes at this time, unless the agent reports something before.
    Pending(Timestamp),
    /// It runs the update, but its data needs more time, a backend, or a user. The check of data has its own deadlines.
    AwaitsData,
    Failed(Failure<'a>),
    /// It has missed a deadline, but the operator may have refused it for lack of memory.
    MaybeRefused,
}

/// Why an agent has failed.
pub(super) struct Failure<'a> {
    /// One word.
    pub reason: &'a str,
    /// Begins with the agent's own words, if it has any.
    pub message: Cow<'a, str>,
}

impl<'a> Failure<'a> {
    pub fn refusal(refusal: &'a RefusedOffer) -> Self {
        Self { reason: &refusal.reason, message: Cow::Borrowed(&refusal.message) }
    }

    pub fn crash_loop(agent: &AgentFacts) -> Self {
        Self { reason: "CrashLoop", message: with_health_error(agent, "the agent restarted twice within 10 minutes") }
    }

    pub fn unhealthy(agent: &AgentFacts) -> Self {
        let reason = AgentReason::ReportedUnhealthy.declaration().name;
        Self { reason, message: with_health_error(agent, "the agent is unhealthy") }
    }

    pub fn late(message: impl Into<Cow<'a, str>>) -> Self {
        Self { reason: "ProgressDeadlineExceeded", message: message.into() }
    }

    /// Names the part of the update that the agent has not finished.
    fn unfinished(agent: &AgentFacts, revision: &RevisionFacts) -> Self {
        if agent.prerequisites[OfferKind::Packages] == Some(AgentReason::Downloading) {
            return match revision.download {
                Some(download) => Self::late(format!("the download of a package stands at {}%", download.percent)),
                None => Self::late("the download of a package has not ended, and the agent reports no progress"),
            };
        }
        Self::late(match agent.config_reason() {
            Some(AgentReason::WaitingForPackages) => "the agent has not installed its packages",
            Some(AgentReason::NotRunning) => AgentFacts::NOT_RUNNING,
            _ => "the agent has not applied the update",
        })
    }
}

fn with_health_error(agent: &AgentFacts, what: &'static str) -> Cow<'static, str> {
    agent.health_error.as_ref().map_or(Cow::Borrowed(what), |error| Cow::Owned(format!("{error} ({what})")))
}

/// What an agent must achieve in a step.
pub(super) struct StepCriteria<'a> {
    pub fleet_uid: &'a str,
    pub update: &'a str,
    pub rollout: &'a RolloutStatus,
    /// Whether replicas keep the update from the agents that do not have it yet.
    pub is_paused: bool,
    pub soak: Duration,
    /// The shortest soak of this step and the earlier ones.
    pub shortest_soak: Duration,
    pub progress_deadline: Duration,
    /// No soak starts earlier.
    pub step_started_at: Timestamp,
    /// No deadline starts earlier: the step has begun, or this replica has become the leader. After an outage of the
    /// operator, agents need time to return.
    pub observed_since: Timestamp,
    /// When a replica has last returned from a long silence. Its agents could not be served meanwhile.
    pub resumed_at: Option<Timestamp>,
    /// See [`News::full_shares`](crate::agent_facts::News::full_shares).
    pub full_shares: &'a BTreeSet<u64>,
    /// `None` if the step does not check data.
    pub data_check: Option<DataCheck<'a>>,
    /// When all agents that are still pending have failed.
    pub timeout: Timestamp,
    /// The time until which the facts are complete.
    pub now: Timestamp,
}

impl StepCriteria<'_> {
    /// Returns the verdict of an agent in the step, and what its counters have contributed.
    pub fn verdict<'a>(
        &self,
        agent: &'a AgentFacts,
        progress: &OfferProgress,
    ) -> (Verdict<'a>, Option<DataVerdict<'a>>) {
        let data = self.data_verdict(agent, progress);
        if let Some(data) = data
            && let Some(verdict) = self.verdict_by_data(agent, progress, data)
        {
            let is_counted = !matches!(verdict, Verdict::NotCounted);
            return (verdict, is_counted.then_some(data));
        }
        let verdict = self.verdict_if_served(agent, progress);
        let may_be_refused = agent.share.is_among(self.full_shares) && !self.has_reported_failure(agent);
        match verdict {
            Verdict::Failed(_) if may_be_refused => (Verdict::MaybeRefused, None),
            Verdict::Soaking(_) | Verdict::Succeeded => (verdict, data),
            _ => (verdict, None),
        }
    }

    /// Returns `None` unless the agent runs the update, and the step checks data.
    fn data_verdict<'a>(&self, agent: &'a AgentFacts, progress: &OfferProgress) -> Option<DataVerdict<'a>> {
        let revision = self.offered(agent)?;
        if *progress != OfferProgress::Applied || agent.awaits_delivery() || agent.is_unknown() {
            return None;
        }
        Some(self.data_check.as_ref()?.verdict(agent, unchanged_since(agent, revision)))
    }

    /// Returns `None` if the data changes nothing about the verdict.
    fn verdict_by_data<'a>(
        &self,
        agent: &AgentFacts,
        progress: &OfferProgress,
        data: DataVerdict<'a>,
    ) -> Option<Verdict<'a>> {
        match data {
            DataVerdict::Flowing | DataVerdict::NoEvidence | DataVerdict::NoCounters => return None,
            DataVerdict::Lost(finding) if agent.is_connected() => {
                return Some(Verdict::Failed(Failure::data_loss(finding)));
            }
            DataVerdict::Lost(_) | DataVerdict::Held(..) | DataVerdict::Measuring(_) => {}
        }
        let is_held = matches!(data, DataVerdict::Held(..));
        match self.verdict_if_served(agent, progress) {
            // It has left before anybody knew what became of its data.
            Verdict::Succeeded if !agent.is_connected() => Some(Verdict::NotCounted),
            Verdict::Succeeded if self.is_new(agent) && !is_held => Some(Verdict::NotCounted),
            Verdict::Succeeded => Some(Verdict::AwaitsData),
            Verdict::Soaking(_) if is_held => Some(Verdict::AwaitsData),
            _ => None,
        }
    }

    fn has_reported_failure(&self, agent: &AgentFacts) -> bool {
        let Some(revision) = self.offered(agent) else { return false };
        agent.refuses() || is_crash_loop(revision, self.now) || is_unhealthy(agent, revision)
    }

    fn verdict_if_served<'a>(&self, agent: &'a AgentFacts, progress: &OfferProgress) -> Verdict<'a> {
        let verdict = match self.offered(agent) {
            Some(revision) if agent.awaits_delivery() => self.before_delivery(agent, revision),
            Some(revision) => self.with_update(agent, revision, progress),
            None => self.without_update(agent),
        };
        if matches!(verdict, Verdict::NotCounted | Verdict::Unknown | Verdict::Succeeded) {
            return verdict;
        }
        // Its exit is no result of the update.
        if self.was_short_lived(agent) {
            return Verdict::NotCounted;
        }
        if matches!(verdict, Verdict::Failed(_)) {
            return verdict;
        }
        // In a fleet of short-lived agents, there is always a new one. It must not delay the rollout.
        if self.is_new(agent) {
            return Verdict::NotCounted;
        }
        if self.timeout <= self.now {
            return timed_out(agent, progress);
        }
        verdict
    }

    /// Returns the revision of an agent, if it is the update of this attempt.
    pub fn offered<'a>(&self, agent: &'a AgentFacts) -> Option<&'a RevisionFacts> {
        let revision = agent.revision.as_ref()?;
        let is_update = *revision.hash == *self.update && *revision.fleet_uid == *self.fleet_uid;
        (is_update && revision.rollout_epoch >= self.rollout.internal.attempt_epoch).then_some(revision)
    }

    fn without_update(&self, agent: &AgentFacts) -> Verdict<'static> {
        if agent.is_unknown() {
            return Verdict::Unknown;
        }
        if !agent.is_connected() || self.is_paused {
            return Verdict::NotCounted;
        }
        Verdict::Pending(self.timeout)
    }

    /// Whatever happens to an agent before it is sent the update says nothing about the update.
    fn before_delivery(&self, agent: &AgentFacts, revision: &RevisionFacts) -> Verdict<'static> {
        let verdict = self.without_update(agent);
        let (Verdict::Pending(_), Some(patience)) = (&verdict, longest_silence(agent)) else { return verdict };
        // An agent that has stopped polling looks connected for minutes.
        let overdue_at = after(revision.since.max(self.observed_since), patience);
        if overdue_at <= self.now { Verdict::NotCounted } else { Verdict::Pending(overdue_at) }
    }

    fn with_update<'a>(
        &self,
        agent: &'a AgentFacts,
        revision: &RevisionFacts,
        progress: &OfferProgress,
    ) -> Verdict<'a> {
        let refusal = self.refusal(agent, revision);
        // A failure stays true, however old the news is.
        if agent.is_unknown() && !matches!(refusal, Some(Verdict::Failed(_))) {
            return Verdict::Unknown;
        }
        if let Some(verdict) = refusal {
            return verdict;
        }
        match agent.connected {
            Some(left) if !left.is_true() => self.after_disconnect(agent, revision, progress, left),
            Some(_) | None => self.while_connected(agent, revision, progress),
        }
    }

    fn refusal<'a>(&self, agent: &'a AgentFacts, revision: &RevisionFacts) -> Option<Verdict<'a>> {
        if let OfferProgress::Refused(refusal) = &agent.progress {
            // The agent's replica offers again what failed in an earlier attempt.
            if refusal.at.is_some_and(|failed_at| Some(failed_at) < self.attempt_started_at()) {
                return Some(self.fails_if_it_lasts(revision.undisturbed_since, Failure::refusal(refusal)));
            }
            return Some(Verdict::Failed(Failure::refusal(refusal)));
        }
        is_crash_loop(revision, self.now).then(|| Verdict::Failed(Failure::crash_loop(agent)))
    }

    fn while_connected(
        &self,
        agent: &AgentFacts,
        revision: &RevisionFacts,
        progress: &OfferProgress,
    ) -> Verdict<'static> {
        let since = unchanged_since(agent, revision);
        // The configuration that the agent still runs may be the reason for its health.
        if *progress == OfferProgress::Applying
            && let Some(download) = revision.download
        {
            return self.fails_if_it_lasts(since.max(download.at), Failure::unfinished(agent, revision));
        }
        if is_unhealthy(agent, revision) {
            return self.fails_if_it_lasts(since, Failure::late(Failure::unhealthy(agent).message));
        }
        match progress {
            OfferProgress::Applied => self.after_soak(agent, since, self.soak),
            OfferProgress::Connecting => Verdict::Pending(self.timeout),
            // Old supervisors do not report content that they already have.
            OfferProgress::Unanswered => {
                let period = self.progress_deadline.max(self.soak).max(DEAD_SOCKET_PERIOD);
                match self.after_soak(agent, since.max(self.observed_since), period) {
                    Verdict::Soaking(end) => Verdict::Pending(end),
                    verdict => verdict,
                }
            }
            OfferProgress::Applying | OfferProgress::Refused(_) => {
                self.fails_if_it_lasts(since, Failure::unfinished(agent, revision))
            }
        }
    }

    fn after_disconnect(
        &self,
        agent: &AgentFacts,
        revision: &RevisionFacts,
        progress: &OfferProgress,
        left: ConditionFacts,
    ) -> Verdict<'static> {
        let was_working = *progress == OfferProgress::Applied && !is_unhealthy(agent, revision);
        let has_soaked = |soak| was_working && self.has_soaked_before_leaving(agent, revision, soak, left);
        // It has succeeded in an earlier step, and says nothing about this one.
        if left.since < self.step_started_at && has_soaked(self.shortest_soak) {
            return Verdict::NotCounted;
        }
        if has_soaked(self.soak) {
            return Verdict::Succeeded;
        }
        self.fails_if_it_lasts(left.since, Failure::late("the agent disconnected after it was offered the update"))
    }

    /// Returns whether an agent had run its revision for `soak` when it was last known to be alive.
    fn has_soaked_before_leaving(
        &self,
        agent: &AgentFacts,
        revision: &RevisionFacts,
        soak: Duration,
        left: ConditionFacts,
    ) -> bool {
        let end = after(unchanged_since(agent, revision), soak);
        if self.awaits_poll(agent, end).is_some() {
            return false;
        }
        if soak.is_zero() {
            return true;
        }
        match left.reason {
            // Nobody knows how long before that its replica has failed.
            Some(AgentReason::ReplicaGone) => false,
            Some(AgentReason::HeartbeatMissing) => after(end, SILENCE_LIMIT) <= left.since,
            _ => end <= left.since,
        }
    }

    /// Returns the verdict of a connected agent that succeeds if it stays as it is for `period`.
    fn after_soak(&self, agent: &AgentFacts, since: Timestamp, period: Duration) -> Verdict<'static> {
        let end = after(since.max(self.step_started_at), period);
        if self.now < end {
            return Verdict::Soaking(end);
        }
        if let Some((last_poll, patience)) = self.awaits_poll(agent, end) {
            let failure = Failure::late("the agent stopped polling after it was offered the update");
            return self.fails_if_it_lasts(after(last_poll.max(since), patience), failure);
        }
        Verdict::Succeeded
    }

    /// If an agent has yet to prove with a poll that it was alive at `time`, returns its last poll, and how long the
    /// next one may take.
    fn awaits_poll(&self, agent: &AgentFacts, time: Timestamp) -> Option<(Timestamp, Duration)> {
        let patience = poll_deadline(agent, self.rollout)?;
        let last_poll = agent.session?.heard_at;
        (last_poll < time).then_some((last_poll, patience))
    }

    /// Returns the verdict of an agent that fails once its state has lasted for the progress deadline.
    pub fn fails_if_it_lasts<'a>(&self, since: Timestamp, failure: Failure<'a>) -> Verdict<'a> {
        let mut end = after(since.max(self.observed_since), self.progress_deadline);
        if let Some(resumed_at) = self.resumed_at {
            end = end.max(after(resumed_at, self.progress_deadline.min(RETURN_PERIOD)));
        }
        if end <= self.now { Verdict::Failed(failure) } else { Verdict::Pending(end) }
    }

    /// Returns whether an agent has joined during this attempt, and has said goodbye.
    fn was_short_lived(&self, agent: &AgentFacts) -> bool {
        agent.said_goodbye() && agent.joined > self.attempt_started_at()
    }

    /// Returns whether an agent has joined during the step.
    fn is_new(&self, agent: &AgentFacts) -> bool {
        // If the leader has changed, agents without an object may only be returning from the previous one.
        if self.observed_since > self.step_started_at {
            return agent.joined > Some(after(self.observed_since, self.progress_deadline.max(RETURN_PERIOD)));
        }
        agent.joined > Some(self.step_started_at)
    }

    fn attempt_started_at(&self) -> Option<Timestamp> {
        self.rollout.started_at.as_ref().map(|time| time.0)
    }
}

fn timed_out(agent: &AgentFacts, progress: &OfferProgress) -> Verdict<'static> {
    if agent.awaits_delivery() {
        return Verdict::Failed(Failure::late(
            "the operator could not send the update; see the conditions of the Agent",
        ));
    }
    if *progress == OfferProgress::Connecting {
        return Verdict::Failed(Failure::late("the agent lacks its settings; see status.connectionSettings"));
    }
    Verdict::Failed(Failure::late(with_health_error(agent, "the agent did not stay connected and healthy")))
}

/// Returns whether an agent is unhealthy, and was not so with the last good revision.
fn is_unhealthy(agent: &AgentFacts, revision: &RevisionFacts) -> bool {
    agent.is_unhealthy() && revision.baseline != HealthBaseline::Unhealthy
}

/// Returns since when nothing has happened to an agent that starts its soak again.
fn unchanged_since(agent: &AgentFacts, revision: &RevisionFacts) -> Timestamp {
    let mut since = revision.undisturbed_since;
    if let Some(health) = agent.healthy
        && revision.baseline != HealthBaseline::Unhealthy
    {
        since = since.max(health.since);
    }
    if let Some(applied) = agent.config_applied {
        since = since.max(applied.since);
    }
    if let Some(session) = agent.session {
        since = since.max(session.connected_since());
    }
    since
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
    if rollout.step != 1 || Threshold::of(rollout) == Threshold::All {
        return None;
    }
    longest_silence(agent)
}

/// Returns how long an agent that polls may be silent.
pub(super) fn longest_silence(agent: &AgentFacts) -> Option<Duration> {
    Some(agent.session?.poll_interval?.saturating_mul(MISSED_POLLS))
}
