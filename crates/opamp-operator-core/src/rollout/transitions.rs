//! How each decision changes the status of a fleet. Nothing here decides. `docs/rollouts.md` has a picture.

use std::{borrow::Cow, collections::BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::InstanceUid;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus, RevisionOutcome},
    data_check::{AcceptedLoss, DataFlowResult, DataFlowStatus},
    reasons::{FleetReason, ReadinessReason as _},
    rollout::{
        FailurePolicy, RolloutPace, RolloutPhase, RolloutProtocol, RolloutStatus, RolloutStep, RolloutStrategy,
        RolloutTrigger,
    },
};

use super::{
    affected_agents::AffectedAgent,
    history::{self, Origin},
    order::Threshold,
};
use crate::events::{Severity, Transition};

/// The status of a fleet while the planner changes it.
pub(super) struct Rollout<'a> {
    /// The status without its rollout.
    pub status: AgentFleetStatus,
    pub state: RolloutStatus,
    strategy: &'a RolloutStrategy,
    events: Vec<Transition>,
    now: Timestamp,
}

impl<'a> Rollout<'a> {
    pub fn of(fleet: &'a AgentFleet, now: Timestamp) -> Self {
        let mut status = fleet.status.clone().unwrap_or_default();
        let state = status.rollout.take().unwrap_or_default();
        Self { status, state, strategy: &fleet.spec.rollout, events: Vec::new(), now }
    }

    /// Returns the new status, and the events that report the changes.
    pub fn finish(mut self) -> (AgentFleetStatus, Vec<Transition>) {
        if self.has_begun() {
            self.status.rollout = Some(self.state);
        }
        (self.status, self.events)
    }

    /// Returns whether the fleet has ever had an attempt.
    pub fn has_begun(&self) -> bool {
        self.state.internal.epoch > 0
    }

    /// Returns the short hash of the update revision.
    pub fn update(&self) -> &str {
        self.status.update_revision.as_deref().unwrap_or_default()
    }

    /// Returns the steps of this attempt.
    pub fn steps(&self) -> Cow<'a, [RolloutStep]> {
        self.strategy.steps_at(self.state.pace)
    }

    /// Returns the step that the attempt has reached, or the last one if a user has shortened the list.
    pub fn step(&self) -> Option<RolloutStep> {
        self.steps().iter().take(self.state.step).next_back().cloned()
    }

    /// Returns whether the update only has new values of Secrets, so that it does not come from the spec.
    pub fn is_rotation(&self) -> bool {
        self.state.internal.trigger == RolloutTrigger::Rotate
    }

    /// Makes a revision that the spec asks for the update. Nothing stays set aside.
    pub fn set_update(&mut self, hash: &str, origin: Origin<'_>) {
        self.record_update(hash, origin);
        self.state.internal.trigger = RolloutTrigger::Edit;
        self.state.internal.set_aside = None;
    }

    /// Makes the current revision with new values of its Secrets the update.
    pub fn set_rotation(&mut self, hash: &str, set_aside: Option<String>) {
        let content_hash = history::current_content(&self.status).map(String::from);
        self.record_update(hash, Origin { content_hash: content_hash.as_deref(), commit: None });
        self.state.internal.trigger = RolloutTrigger::Rotate;
        self.state.internal.set_aside = set_aside;
    }

    fn record_update(&mut self, hash: &str, origin: Origin<'_>) {
        history::set_update(&mut self.status, hash, origin, self.now);
        let revision = self.status.with_commit(self.update());
        self.report("RevisionCreated", format!("the rollout of revision {revision} has started"));
    }

    /// Starts an attempt for the update revision. All members return to the current one.
    pub fn start_attempt(&mut self, pace: RolloutPace) {
        let steps = self.strategy.steps_at(pace);
        let epoch = self.next_epoch();
        // Any other attempt shows that the user has moved on, or wants the aborted edit after all.
        let aborted_content = if self.is_rotation() { self.state.internal.aborted_content.take() } else { None };
        let internal = RolloutProtocol {
            epoch,
            attempt_epoch: epoch,
            threshold: Threshold::NONE.to_string(),
            selector: steps.first().and_then(|step| step.selector.clone()),
            trigger: self.state.internal.trigger,
            set_aside: self.state.internal.set_aside.take(),
            aborted_content,
            ..RolloutProtocol::default()
        };
        self.state = RolloutStatus {
            phase: RolloutPhase::Progressing,
            attempt: self.attempt_name(epoch),
            steps: steps.len(),
            pace,
            started_at: Some(Time(self.now)),
            step_started_at: Some(Time(self.now)),
            internal,
            ..RolloutStatus::default()
        };
        self.status.failures.clear();
        history::set_outcome(&mut self.status, RevisionOutcome::Progressing);
        if pace == RolloutPace::AtOnce {
            self.reach_all();
        }
    }

    pub fn retry(&mut self) {
        self.start_attempt(RolloutPace::Stepwise);
        self.mark_retry();
    }

    pub fn mark_retry(&mut self) {
        if !self.is_rotation() {
            self.state.internal.trigger = RolloutTrigger::Retry;
        }
    }

    pub fn promote(&mut self) {
        if self.state.phase == RolloutPhase::RolledBack {
            self.start_attempt(RolloutPace::AtOnce);
            return;
        }
        self.accept_failures();
        self.state.pace = RolloutPace::AtOnce;
        self.set_phase(RolloutPhase::Progressing, RevisionOutcome::Progressing);
        if Threshold::of(&self.state) != Threshold::All {
            self.reach_all();
        }
    }

    fn reach_all(&mut self) {
        self.enter_step(self.steps().len(), &[]);
        self.begin_wave(Threshold::All, Threshold::All);
    }

    /// Lets a halted rollout go on.
    pub fn resume(&mut self) {
        if self.state.phase == RolloutPhase::Halted {
            self.set_phase(RolloutPhase::Progressing, RevisionOutcome::Progressing);
        }
    }

    pub fn accept_failures(&mut self) {
        // Before the first step, these are the failed templates of the whole fleet. They would hide other failures.
        self.state.accepted_failures = if self.state.step > 0 { self.state.agents.failed } else { 0 };
    }

    /// Lets the agents of this step and of all later ones have these losses.
    pub fn accept_losses(&mut self, losses: &BTreeSet<AcceptedLoss>) {
        self.state.internal.accepted_losses.extend(losses);
        self.state.data_flow = Some(DataFlowStatus { result: DataFlowResult::Accepted, message: String::new() });
    }

    pub fn enter_step(&mut self, number: usize, canaries: &[InstanceUid]) {
        let steps = self.steps().len();
        self.state.step = number;
        self.state.steps = steps;
        self.state.canaries.extend(canaries.iter().map(ToString::to_string));
        let revision = self.status.with_commit(self.update());
        self.report("StepReached", format!("revision {revision} has reached step {number} of {steps}"));
    }

    /// Offers the update to the agents below `threshold`, on the way to the `target` of the step.
    pub fn begin_wave(&mut self, threshold: Threshold, target: Threshold) {
        self.set_threshold(threshold);
        if threshold < target {
            self.state.internal.target_threshold = Some(target.to_string());
        }
        self.state.step_started_at = Some(Time(self.now));
    }

    pub fn add_canary(&mut self, agent: InstanceUid, affected: &[AffectedAgent]) {
        // Those that have not been sent the update lose their place. They would try it too if they returned.
        let unreached = affected.iter().filter(|member| member.agent.awaits_delivery());
        let unreached: Vec<_> = unreached.map(|member| member.agent.uid.to_string()).collect();
        self.state.canaries.retain(|canary| !unreached.contains(canary));
        self.state.canaries.push(agent.to_string());
        self.state.internal.substitutes += 1;
        let threshold = Threshold::of(&self.state);
        self.begin_wave(threshold, threshold);
    }

    /// Ends an attempt in which too many agents have failed.
    pub fn stop(&mut self) {
        let can_roll_back = self.status.current_revision.is_some() && self.state.pace != RolloutPace::AtOnce;
        if can_roll_back && self.strategy.failure_policy == FailurePolicy::Rollback {
            self.roll_back(RevisionOutcome::Failed);
        } else {
            self.set_phase(RolloutPhase::Halted, RevisionOutcome::Failed);
        }
    }

    /// Rolls back, and remembers the edit. If only values of Secrets have changed, there is no edit to remember: a wrong
    /// password must not hold back its correction.
    pub fn abort(&mut self) {
        if !self.is_rotation()
            && let Some(content) = history::edited_content(&self.status)
        {
            self.state.internal.aborted_content = Some(content.into());
        }
        self.roll_back(RevisionOutcome::Aborted);
    }

    fn roll_back(&mut self, outcome: RevisionOutcome) {
        self.set_threshold(Threshold::NONE);
        self.set_phase(RolloutPhase::RolledBack, outcome);
        history::keep_current(&mut self.status);
        if !self.is_rotation() {
            history::return_to_last_good(&mut self.status);
        }
    }

    pub fn complete(&mut self, outcome: RevisionOutcome) {
        self.status.current_revision.clone_from(&self.status.update_revision);
        self.state.steps = self.steps().len();
        self.state.step = self.state.steps;
        self.set_threshold(Threshold::All);
        self.set_phase(RolloutPhase::Completed, outcome);
    }

    /// Ends the attempt for another revision, because the current one is wanted again.
    pub fn return_to_current(&mut self, hash: &str) {
        history::keep_current(&mut self.status);
        let outcome = history::current_outcome(&self.status).unwrap_or(RevisionOutcome::Untried);
        history::set_update(&mut self.status, hash, Origin::default(), self.now);
        let epoch = self.next_epoch();
        self.state = RolloutStatus {
            attempt: self.attempt_name(epoch),
            started_at: Some(Time(self.now)),
            // Without an attempt epoch, replicas write only the status of the agents that had the update.
            internal: RolloutProtocol { epoch, ..RolloutProtocol::default() },
            ..RolloutStatus::default()
        };
        self.complete(outcome);
    }

    /// Ends a rotation that has failed. The edit that it had set aside stays so.
    pub fn give_up_rotation(&mut self, current: &str) {
        let set_aside = self.state.internal.set_aside.take();
        let aborted_content = self.state.internal.aborted_content.take();
        self.return_to_current(current);
        self.state.internal.set_aside = set_aside;
        self.state.internal.aborted_content = aborted_content;
    }

    /// Goes on without the current revision, because its Secret is gone.
    pub fn give_up_current(&mut self) {
        let Some(lost) = self.status.current_revision.take() else { return };
        let note = format!("the Secret of revision {lost} was deleted, so this rollout cannot be rolled back");
        let reason = FleetReason::RevisionLost.declaration().name;
        self.events.push(Transition { severity: Severity::Warning, reason, note });
    }

    /// Records that this many agents run the current revision, which none had run before.
    pub fn confirm_current(&mut self, agents: i64) {
        history::set_current_outcome(&mut self.status, RevisionOutcome::Completed);
        self.state.internal.epoch = self.next_epoch();
        if self.state.phase == RolloutPhase::Completed {
            self.state.agents.affected = agents;
            self.state.agents.given = agents;
            self.state.agents.succeeded = agents;
        }
    }

    /// Records that the leader with this time of election has counted the step with news of all its agents.
    pub fn record_leader(&mut self, leading_since: Timestamp) {
        if !self.is_counted_by(leading_since) {
            self.state.internal.leader_since = Some(Time(leading_since));
        }
    }

    pub fn is_counted_by(&self, leading_since: Timestamp) -> bool {
        // The API server stores whole seconds.
        let recorded = self.state.internal.leader_since.as_ref().map(|time| time.0.as_second());
        recorded == Some(leading_since.as_second())
    }

    fn set_phase(&mut self, phase: RolloutPhase, outcome: RevisionOutcome) {
        self.state.phase = phase;
        self.state.internal.epoch = self.next_epoch();
        history::set_outcome(&mut self.status, outcome);
    }

    /// Sets the threshold, and cancels the waves that are left.
    fn set_threshold(&mut self, threshold: Threshold) {
        self.state.internal.threshold = threshold.to_string();
        self.state.internal.target_threshold = None;
        self.state.internal.epoch = self.next_epoch();
    }

    /// The epoch alone would repeat after a restore of an older backup, and an old command would fit again.
    fn attempt_name(&self, epoch: i64) -> String {
        format!("{}-{}", self.update(), self.now.as_second().saturating_add(epoch))
    }

    fn next_epoch(&self) -> i64 {
        self.state.internal.epoch.saturating_add(1)
    }

    fn report(&mut self, reason: &'static str, note: String) {
        self.events.push(Transition { severity: Severity::Normal, reason, note });
    }
}
