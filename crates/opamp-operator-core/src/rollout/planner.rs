//! Computes the next status of a rollout: starts an attempt for new content, follows the user's command, evaluates the
//! agents, and then stops or passes the step.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus, RevisionOutcome},
    condition::{ConditionType, find},
    duration,
    freeze::Freeze,
    reasons::FleetReason,
    rollout::{
        FailurePolicy, ROLLOUT_ANNOTATION, RolloutCommand, RolloutCounts, RolloutPhase, RolloutStatus, RolloutStep,
        RolloutVerb,
    },
};

use super::{
    history::{self, short},
    steps::{NextStep, are_most_reconnecting, next_step, next_wave, substitute},
    verdict::{StepCriteria, StepEvaluation, after, is_crash_loop, poll_deadline},
};
use crate::{
    agent_facts::{AgentFacts, Coverage, News},
    events::{Severity, Transition},
    fleets::{
        counters::{UnchangedOffers, count},
        fleet::RevisionReferences,
    },
    rollout::{affected_agents::AffectedAgent, order::Threshold},
};

/// How long the agents that a new fleet selects may take to join it.
const JOIN_PERIOD: Duration = Duration::from_secs(5);

/// Older news means that the replicas or the leader are still busy with the answers to earlier waves. Without load, it
/// is up to two seconds old.
const MAX_NEWS_AGE_FOR_WAVE: Duration = Duration::from_secs(3);

/// What the planner needs in addition to the fleet.
#[derive(Clone, Copy, Debug)]
pub struct RolloutInputs<'a> {
    /// The complete hash of the revision that the spec asks for. `None` if the inputs are invalid or unreadable.
    pub wanted: Option<&'a str>,
    /// The commit that this revision comes from.
    pub commit: Option<&'a str>,
    /// All members, ordered by UID.
    pub members: &'a [Arc<AgentFacts>],
    /// The members whose offer differs between the revisions in the status. `None` until both are loaded.
    pub affected: Option<&'a [AffectedAgent]>,
    /// The members that run their revision even if they show the other one of the last change.
    pub unchanged: Option<&'a UnchangedOffers>,
    /// How recent and how complete the facts of the members are.
    pub news: &'a News,
    /// Whether the current revision can no longer be loaded, because a user has deleted its Secret.
    pub is_current_lost: bool,
    /// When this replica became the leader.
    pub leading_since: Timestamp,
}

/// The next state of a rollout.
#[derive(Debug)]
pub struct RolloutPlan {
    /// The fleet's status, still with its previous conditions.
    pub status: AgentFleetStatus,
    /// What the rollout has achieved, or what it is waiting for.
    pub reason: FleetReason,
    /// The events to publish.
    pub events: Vec<Transition>,
    /// How far the news must reach until the verdict of an agent changes by itself.
    pub deadline: Option<Timestamp>,
}

/// Plans the next status of a fleet's rollout.
#[must_use]
pub fn advance(fleet: &AgentFleet, inputs: RolloutInputs<'_>, now: Timestamp) -> RolloutPlan {
    let mut status = fleet.status.clone().unwrap_or_default();
    let rollout = status.rollout.take().unwrap_or_default();
    let mut planner = RolloutPlanner { fleet, inputs, now, status, rollout, events: Vec::new(), deadline: None };
    planner.follow_content();
    planner.follow_command();
    let waiting = if planner.rollout.phase == RolloutPhase::Progressing { planner.run_step() } else { None };
    planner.finish(waiting)
}

/// Returns whether the next plan may take the update away from agents. Such a plan comes before all other work.
/// `failing` are the members that [fail without a deadline](fails_at_once).
#[must_use]
pub fn may_roll_back(fleet: &AgentFleet, failing: &[Arc<AgentFacts>], now: Timestamp) -> bool {
    if is_aborted(fleet) {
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
pub fn is_aborted(fleet: &AgentFleet) -> bool {
    let Some(rollout) = fleet.status.as_ref().and_then(|status| status.rollout.as_ref()) else { return false };
    let abort = RolloutCommand { verb: RolloutVerb::Abort, attempt: rollout.attempt };
    let is_running = matches!(rollout.phase, RolloutPhase::Progressing | RolloutPhase::Halted);
    is_running && fleet.annotations().get(ROLLOUT_ANNOTATION).is_some_and(|text| text.parse() == Ok(abort))
}

struct RolloutPlanner<'a> {
    fleet: &'a AgentFleet,
    inputs: RolloutInputs<'a>,
    now: Timestamp,
    status: AgentFleetStatus,
    rollout: RolloutStatus,
    events: Vec<Transition>,
    deadline: Option<Timestamp>,
}

impl RolloutPlanner<'_> {
    /// Starts an attempt if the spec asks for another revision.
    fn follow_content(&mut self) {
        if self.inputs.is_current_lost && self.rollout.phase == RolloutPhase::Progressing {
            self.status.current_revision = None;
        }
        let Some(wanted) = self.inputs.wanted else { return };
        if !self.has_new_content() {
            return;
        }
        if self.status.current_revision.as_deref() == Some(short(wanted)) {
            history::set_update(&mut self.status, wanted, self.inputs.commit, self.now);
            // Without an attempt, replicas write only the status of the agents that had the update.
            let started_at = Some(Time(self.now));
            self.rollout = RolloutStatus { epoch: self.rollout.epoch, started_at, ..RolloutStatus::default() };
            self.complete();
        } else if self.may_add_agents() && (!self.is_frozen() || self.is_going_back(wanted)) {
            let is_undo = history::is_previous(&self.status, wanted);
            if is_undo || self.is_frozen() {
                history::supersede_current(&mut self.status);
            }
            history::set_update(&mut self.status, wanted, self.inputs.commit, self.now);
            self.inputs.affected = self.inputs.members.is_empty().then_some(&[]);
            let revision = self.status.with_commit(self.update());
            self.report("RevisionCreated", format!("the rollout of revision {revision} has started"));
            self.start_attempt();
            if is_undo {
                self.promote();
            }
        }
    }

    fn has_new_content(&self) -> bool {
        self.inputs.wanted.is_some_and(|wanted| short(wanted) != self.update() || self.rollout.epoch == 0)
    }

    fn may_add_agents(&self) -> bool {
        !self.fleet.spec.rollout.paused && self.inputs.wanted.is_some()
    }

    fn is_frozen(&self) -> bool {
        Freeze::of(self.fleet, self.now).is_some()
    }

    /// Returns whether a user has reverted the last change, or has pinned a revision that has worked before.
    fn is_going_back(&self, wanted: &str) -> bool {
        history::is_previous(&self.status, wanted)
            || self.fleet.spec.revision.is_some() && history::is_completed(&self.status, wanted)
    }

    fn start_attempt(&mut self) {
        let (steps, epoch) = (&self.fleet.spec.rollout.steps, self.rollout.epoch.saturating_add(1));
        self.rollout = RolloutStatus {
            attempt: epoch,
            epoch,
            threshold: Threshold::NONE.to_string(),
            step: format!("0/{}", steps.len()),
            selector: steps.first().and_then(|step| step.selector.clone()),
            started_at: Some(Time(self.now)),
            step_started_at: Some(Time(self.now)),
            ..RolloutStatus::default()
        };
        self.status.failures.clear();
        self.set_phase(RolloutPhase::Progressing, RevisionOutcome::Progressing);
        // There are no agents to choose, so none has to return to the current revision in between.
        if steps.first().is_some_and(RolloutStep::is_for_all) {
            self.begin_step(1, Threshold::All);
        }
    }

    /// Returns the user's command for this attempt. Except for an abort, it waits while no agent may be added.
    fn command(&self) -> Option<RolloutVerb> {
        let RolloutCommand { verb, attempt } = self.fleet.annotations().get(ROLLOUT_ANNOTATION)?.parse().ok()?;
        let applies = attempt == self.rollout.attempt && self.rollout.phase != RolloutPhase::Completed;
        (applies && (verb == RolloutVerb::Abort || self.may_add_agents())).then_some(verb)
    }

    fn is_continued(&self) -> bool {
        self.command() == Some(RolloutVerb::Continue(self.rollout.step_number()))
    }

    fn follow_command(&mut self) {
        let is_rolled_back = self.rollout.phase == RolloutPhase::RolledBack;
        match self.command().filter(|verb| !(self.is_frozen() && verb.starts_attempt(self.rollout.phase))) {
            Some(RolloutVerb::Abort) if !is_rolled_back => self.roll_back(RevisionOutcome::Aborted),
            Some(RolloutVerb::Retry) => self.start_attempt(),
            Some(RolloutVerb::Promote) if is_rolled_back => {
                self.start_attempt();
                self.promote();
            }
            Some(RolloutVerb::Promote) if !self.rollout.at_once => self.promote(),
            Some(RolloutVerb::Continue(_)) if !is_rolled_back && self.is_continued() => {
                self.set_phase(RolloutPhase::Progressing, RevisionOutcome::Progressing);
            }
            Some(RolloutVerb::Abort | RolloutVerb::Promote | RolloutVerb::Continue(_)) | None => {}
        }
    }

    fn promote(&mut self) {
        self.rollout.at_once = true;
        self.rollout.accepted_failures = self.rollout.agents.failed;
        self.set_phase(RolloutPhase::Progressing, RevisionOutcome::Progressing);
        if Threshold::of(&self.rollout) != Threshold::All {
            self.begin_step(self.fleet.spec.rollout.steps.len(), Threshold::All);
        }
    }

    /// Stops or passes the step. Returns what the rollout waits for, or `None` if it has ended.
    fn run_step(&mut self) -> Option<FleetReason> {
        let Some(affected) = self.inputs.affected else { return Some(FleetReason::Progressing) };
        let unknown = self.evaluate(affected) + self.missing_members();
        let RolloutCounts { given, succeeded, pending, failed, affected: total, .. } = self.rollout.agents;
        let has_begun = self.rollout.step_number() > 0;
        if self.is_continued() && !matches!(self.next_step(affected), NextStep::Wait) {
            // Failed templates of the whole fleet must not hide the failures of the first step.
            self.rollout.accepted_failures = if has_begun { failed } else { 0 };
            return self.pass_step(affected);
        }

        let connected = affected.iter().map(|member| i64::from(member.agent.is_connected())).sum();
        let tolerated = self.fleet.spec.rollout.tolerated_failures(if has_begun { given } else { connected }, total);
        let tolerated = tolerated.max(self.rollout.accepted_failures);
        if failed > tolerated {
            self.stop();
            return None;
        }
        // Missing news neither passes a step nor fails it.
        if unknown > 0 || self.may_miss_members() {
            return Some(FleetReason::AgentsUnknown);
        }

        if let Some(target) = Threshold::target_of(&self.rollout) {
            return Some(self.continue_waves(target, tolerated, affected));
        }

        let is_for_all = Threshold::of(&self.rollout) == Threshold::All;
        let is_proven = succeeded > 0 || self.rollout.at_once || is_for_all && total == 0;
        let is_passed = !has_begun || is_proven && failed + pending <= tolerated;
        if !is_passed && self.timeout(affected) <= self.inputs.news.until {
            self.stop();
            return None;
        }
        if let Some(end) = self.end_of_join_period() {
            self.deadline = self.deadline.into_iter().chain([end]).min();
            return Some(FleetReason::Progressing);
        }
        if self.may_add_agents()
            && let Some(threshold) = substitute(&self.rollout, affected, self.now)
        {
            self.begin_step(1, threshold);
            self.evaluate(affected);
            return Some(FleetReason::RollingOut);
        }
        if !is_passed {
            return Some(if connected == 0 { FleetReason::WaitingForAgents } else { FleetReason::RollingOut });
        }
        if self.is_manual() && !self.is_continued() {
            return Some(FleetReason::AwaitingContinue);
        }
        if is_for_all || self.may_add_agents() { self.pass_step(affected) } else { Some(FleetReason::RollingOut) }
    }

    /// Returns how many members the previous leader has counted that this one has not heard of yet.
    fn missing_members(&self) -> i64 {
        if self.inputs.news.coverage == Coverage::Complete {
            return 0;
        }
        let counted = self.status.agents.as_ref().map_or(0, |agents| agents.matched);
        let known = i64::try_from(self.inputs.members.len()).unwrap_or(i64::MAX);
        (counted - known).max(0)
    }

    /// Returns whether a replica that this leader has not heard from may hold members that no object shows.
    fn may_miss_members(&self) -> bool {
        let lacks_objects = self.status.agents.as_ref().is_some_and(|agents| agents.without_object.is_some());
        lacks_objects && self.inputs.news.coverage == Coverage::Partial
    }

    fn end_of_join_period(&self) -> Option<Timestamp> {
        let start = self.rollout.started_at.as_ref().filter(|_| self.rollout.attempt == 1);
        start.map(|start| after(start.0, JOIN_PERIOD)).filter(|end| self.inputs.news.until < *end)
    }

    fn next_step(&self, affected: &[AffectedAgent]) -> NextStep {
        next_step(&self.fleet.spec.rollout.steps, &self.rollout, affected, self.now)
    }

    fn pass_step(&mut self, affected: &[AffectedAgent]) -> Option<FleetReason> {
        match self.next_step(affected) {
            NextStep::Begin(number, target) => {
                self.enter_step(number);
                self.begin_wave(target, affected);
                Some(FleetReason::RollingOut)
            }
            NextStep::Wait if !affected.is_empty() => Some(FleetReason::WaitingForAgents),
            NextStep::Wait | NextStep::Complete => {
                self.rollout.step = format!("{0}/{0}", self.fleet.spec.rollout.steps.len());
                self.complete();
                None
            }
        }
    }

    /// Begins the next wave of a large step, if it is due. Returns what the rollout waits for.
    fn continue_waves(&mut self, target: Threshold, tolerated: i64, affected: &[AffectedAgent]) -> FleetReason {
        if !self.may_add_agents() {
            return FleetReason::RollingOut;
        }
        // Lost agents are only a number, so the agents of the wave would take their places.
        if self.rollout.agents.lost > tolerated {
            return FleetReason::RollingOut;
        }
        if are_most_reconnecting(affected, self.now) {
            return FleetReason::WaitingForAgents;
        }
        let is_news_late = after(self.inputs.news.until, MAX_NEWS_AGE_FOR_WAVE) < self.now;
        // An operator whose news is always late must still complete the step.
        let has_news_of_last_wave = self.step_started_at() <= self.inputs.news.until;
        if is_news_late && !has_news_of_last_wave {
            self.deadline = Some(self.step_started_at());
            return FleetReason::RollingOut;
        }
        self.begin_wave(target, affected);
        FleetReason::RollingOut
    }

    fn begin_wave(&mut self, target: Threshold, affected: &[AffectedAgent]) {
        let threshold = next_wave(target, &self.rollout, affected);
        self.set_threshold(threshold);
        if threshold < target {
            self.rollout.target_threshold = Some(target.to_string());
        }
        self.rollout.step_started_at = Some(Time(self.now));
        self.evaluate(affected);
    }

    /// Records the verdicts of the agents in the step. Returns how many of them are unknown.
    fn evaluate(&mut self, affected: &[AffectedAgent]) -> i64 {
        let (soak, progress_deadline) = self.periods();
        let reached = self.fleet.spec.rollout.steps.iter().take(self.rollout.step_number());
        let criteria = StepCriteria {
            fleet_uid: self.fleet.metadata.uid.as_deref().unwrap_or_default(),
            update: self.update(),
            rollout: &self.rollout,
            soak,
            shortest_soak: reached.map(RolloutStep::soak_time).min().unwrap_or_default(),
            progress_deadline,
            step_started_at: self.step_started_at(),
            observed_since: self.observed_since(),
            timeout: self.timeout(affected),
            now: self.inputs.news.until,
            coverage: self.inputs.news.coverage,
            is_counted_by_this_leader: self.is_counted_by_this_leader(),
        };
        let StepEvaluation { counts, unknown, failures, deadline } = criteria.evaluate(affected);
        self.rollout.agents = counts;
        self.status.failures = failures;
        self.deadline = deadline;
        if unknown == 0 && self.inputs.news.coverage == Coverage::Complete && !self.is_counted_by_this_leader() {
            self.rollout.leader_since = Some(Time(self.inputs.leading_since));
        }
        unknown
    }

    fn is_counted_by_this_leader(&self) -> bool {
        // The API server stores whole seconds.
        let recorded = self.rollout.leader_since.as_ref().map(|time| time.0.as_second());
        recorded == Some(self.inputs.leading_since.as_second())
    }

    /// Returns the soak and the progress deadline.
    fn periods(&self) -> (Duration, Duration) {
        let strategy = &self.fleet.spec.rollout;
        let soak = strategy.step(self.rollout.step_number()).map(RolloutStep::soak_time);
        (soak.unwrap_or_default(), duration::parse(&strategy.progress_deadline).unwrap_or_default())
    }

    fn is_manual(&self) -> bool {
        let step = self.fleet.spec.rollout.step(self.rollout.step_number());
        !self.rollout.at_once && step.is_some_and(RolloutStep::is_manual)
    }

    fn step_started_at(&self) -> Timestamp {
        self.rollout.step_started_at.as_ref().map_or(self.now, |start| start.0)
    }

    fn observed_since(&self) -> Timestamp {
        self.step_started_at().max(self.inputs.leading_since)
    }

    /// Returns when the step has taken too long. The timer runs while an agent is connected and the fleet is
    /// `Reconciling`. That condition is absent while the rollout waits for a user, or for news.
    fn timeout(&self, affected: &[AffectedAgent]) -> Timestamp {
        let threshold = Threshold::of(&self.rollout);
        let are_all_admitted = affected.iter().all(|member| threshold.includes(member.position(&self.rollout)));
        let since = |agent: &AgentFacts| {
            // If all agents have the update, their reconnects must not restart the timer: it may be a crash loop.
            let offered =
                agent.revision.as_ref().filter(|it| are_all_admitted && it.rollout_epoch >= self.rollout.attempt);
            let connected = agent.connected.as_ref()?.since;
            Some(offered.map_or(connected, |offered| connected.min(offered.undisturbed_since)))
        };
        let connected = affected.iter().map(|member| &*member.agent).filter(|agent| agent.is_connected());
        let silence =
            connected.clone().filter_map(|agent| poll_deadline(agent, &self.rollout)).max().unwrap_or_default();
        let connected_since = connected.filter_map(since).min();
        let reconciling = find(&self.status.conditions, ConditionType::Reconciling).filter(|_| self.may_add_agents());
        let Some((connected_since, reconciling)) = connected_since.zip(reconciling) else { return Timestamp::MAX };
        let (soak, progress_deadline) = self.periods();
        let start = self.observed_since().max(connected_since).max(reconciling.last_transition_time.0);
        after(start, (soak + silence + progress_deadline) * 2)
    }

    /// Begins a step without waves.
    fn begin_step(&mut self, number: usize, threshold: Threshold) {
        self.enter_step(number);
        self.set_threshold(threshold);
        self.rollout.step_started_at = Some(Time(self.now));
    }

    fn enter_step(&mut self, number: usize) {
        let steps = self.fleet.spec.rollout.steps.len();
        self.rollout.step = format!("{number}/{steps}");
        let revision = self.status.with_commit(self.update());
        self.report("StepReached", format!("revision {revision} has reached step {number} of {steps}"));
    }

    fn stop(&mut self) {
        let can_roll_back = self.status.current_revision.is_some() && !self.rollout.at_once;
        if can_roll_back && self.fleet.spec.rollout.failure_policy == FailurePolicy::Rollback {
            self.roll_back(RevisionOutcome::Failed);
        } else {
            self.set_phase(RolloutPhase::Halted, RevisionOutcome::Failed);
        }
    }

    fn roll_back(&mut self, outcome: RevisionOutcome) {
        self.set_threshold(Threshold::NONE);
        self.set_phase(RolloutPhase::RolledBack, outcome);
    }

    fn complete(&mut self) {
        self.status.current_revision.clone_from(&self.status.update_revision);
        self.set_threshold(Threshold::All);
        self.set_phase(RolloutPhase::Completed, RevisionOutcome::Completed);
    }

    fn set_phase(&mut self, phase: RolloutPhase, outcome: RevisionOutcome) {
        (self.rollout.phase, self.deadline) = (phase, None);
        history::set_outcome(&mut self.status, outcome);
    }

    /// Sets the threshold, and cancels the waves that are left.
    fn set_threshold(&mut self, threshold: Threshold) {
        self.rollout.threshold = threshold.to_string();
        self.rollout.target_threshold = None;
        self.rollout.epoch = self.rollout.epoch.saturating_add(1);
    }

    fn update(&self) -> &str {
        self.status.update_revision.as_deref().unwrap_or_default()
    }

    fn report(&mut self, reason: &'static str, note: String) {
        self.events.push(Transition { severity: Severity::Normal, reason, note });
    }

    /// Counts the members against the planned status, and chooses the reason of `Ready`.
    fn finish(self, waiting: Option<FleetReason>) -> RolloutPlan {
        let is_paused = self.fleet.spec.rollout.paused && (waiting.is_some() || self.has_new_content());
        let is_frozen = self.is_frozen() && self.has_new_content();
        let missing = self.missing_members();
        let may_miss_members = self.may_miss_members();
        let Self { fleet, inputs, now, mut status, rollout, events, deadline } = self;
        let (phase, failed) = (rollout.phase, rollout.agents.failed);
        status.rollout = (rollout.epoch > 0).then_some(rollout);
        history::truncate(&mut status, &fleet.spec);
        let uid = fleet.metadata.uid.as_deref().unwrap_or_default();
        let mut counters = count(inputs.members, uid, &RevisionReferences::of(Some(&status)), inputs.unchanged, now);
        counters.add_unknown(missing);
        let tolerated = fleet.spec.rollout.tolerated_failures(counters.present, counters.present);
        let reason = match phase {
            _ if is_paused => FleetReason::Paused,
            RolloutPhase::Progressing => waiting.unwrap_or(FleetReason::RollingOut),
            RolloutPhase::Halted => FleetReason::RolloutHalted,
            RolloutPhase::RolledBack if history::outcome(&status) == Some(RevisionOutcome::Aborted) => {
                FleetReason::RolloutAborted
            }
            RolloutPhase::RolledBack => FleetReason::RolledBack,
            RolloutPhase::Completed if counters.counts.failed > tolerated => FleetReason::AgentsFailed,
            RolloutPhase::Completed if counters.counts.unknown.is_some() || may_miss_members => {
                FleetReason::AgentsUnknown
            }
            // A freeze can last for weeks, so it must not hide a failure.
            RolloutPhase::Completed if is_frozen => FleetReason::Frozen,
            RolloutPhase::Completed => FleetReason::Completed,
        };
        if phase == RolloutPhase::Completed {
            status.failures = counters.failures;
        } else {
            counters.counts.failed = counters.counts.failed.max(failed);
        }
        // It is not known yet whose offer changes, so it is too early to say that a member is out of date.
        if reason == FleetReason::Progressing
            && inputs.affected.is_none()
            && let Some(previous) = &status.agents
        {
            let counts = &mut counters.counts;
            counts.up_to_date = counts.up_to_date.max(previous.up_to_date.min(counts.connected));
        }
        status.agents = Some(counters.counts);
        RolloutPlan { status, reason, events, deadline }
    }
}
