//! Decides what the results of the agents mean for the step. In each function, the first rule that applies decides.

use std::time::Duration;

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, RevisionOutcome},
    data_check::QueryResult,
    reasons::FleetReason,
    rollout::{RolloutCounts, RolloutPace, RolloutStep},
};

use super::{
    affected_agents::AffectedAgent,
    evidence::Evidence,
    history,
    order::Threshold,
    planner::RolloutInputs,
    requests::has_new_content,
    results::StepResults,
    shared_edit::{Hold, may_be_held},
    steps::{NextStep, Proof, are_most_reconnecting, next_step, substitute},
    transitions::Rollout,
    verdict::after,
};

/// How long the agents that a new fleet selects may take to join it.
const JOIN_PERIOD: Duration = Duration::from_secs(5);

/// Older news means that the replicas or the leader are still busy with the answers to earlier waves. Without load, it
/// is up to two seconds old.
const MAX_NEWS_AGE_FOR_WAVE: Duration = Duration::from_millis(2_500);

/// What happens to the step.
pub(super) enum Gate {
    /// Too many agents have failed, or the step has taken too long.
    Stop,
    Wait(FleetReason),
    /// The first step waits for other fleets.
    Hold(Hold),
    /// Waits until the news has reached this time.
    WaitUntil(FleetReason, Timestamp),
    /// The agents of the first step prove nothing, so this one joins them.
    AddCanary(InstanceUid),
    /// More agents get the update, on the way to this threshold.
    AddWave(Threshold),
    Pass(NextStep),
    /// A user has passed the step, with its failures.
    PassByCommand(NextStep),
}

/// The step that a rollout has reached, or the time before its first step.
pub(super) struct Step<'a> {
    pub fleet: &'a AgentFleet,
    pub rollout: &'a Rollout<'a>,
    pub inputs: &'a RolloutInputs<'a>,
    pub affected: &'a [AffectedAgent],
    /// Whether a user has asked to pass this step.
    pub is_continued: bool,
    pub now: Timestamp,
}

impl Step<'_> {
    pub fn gate(&self, results: &StepResults) -> Gate {
        if let Some(next) = self.next_step_by_command() {
            return Gate::PassByCommand(next);
        }
        if results.counts.failed > results.tolerated || self.has_query(QueryResult::Failed) {
            return Gate::Stop;
        }
        // Missing news neither passes a step nor fails it.
        if results.unknown > 0 || self.inputs.may_miss_members(&self.rollout.status) {
            return Gate::Wait(FleetReason::AgentsUnknown);
        }
        if self.rollout.state.step == 0 {
            return self.before_first_step();
        }
        if let Some(reason) = results.data.obstacle(results.counts.failed, results.tolerated) {
            return Gate::Wait(reason);
        }
        if let Some(target) = Threshold::target_of(&self.rollout.state) {
            return self.between_waves(target, results);
        }
        self.during_step(results)
    }

    /// Returns where a `continue` leads, if a user has asked for it and it can act now.
    pub fn next_step_by_command(&self) -> Option<NextStep> {
        // Without agents, there is no step to pass. All that arrive later would get the update at once.
        let has_step = self.rollout.state.step > 0 || !self.affected.is_empty();
        if self.is_continued && has_step { self.next_step() } else { None }
    }

    fn before_first_step(&self) -> Gate {
        if let Some(end) = self.end_of_join_period() {
            return Gate::WaitUntil(FleetReason::Progressing, end);
        }
        if !self.may_add_agents() {
            return Gate::Wait(FleetReason::RollingOut);
        }
        if self.affected.is_empty() {
            return self.without_affected_agents();
        }
        if self.needs_no_choice() {
            return Gate::Pass(NextStep::Begin { number: 1, threshold: Threshold::All, canaries: Vec::new() });
        }
        let Some(next) = self.next_step() else { return Gate::Wait(FleetReason::WaitingForAgents) };
        // The other fleets have left this edit for the next one. That frees their places, but proves nothing.
        if may_be_held(self.inputs.other_fleets) && self.is_superseded() {
            return Gate::Wait(FleetReason::Frozen);
        }
        if let Some(hold) = self.inputs.hold {
            return Gate::Hold(hold.clone());
        }
        Gate::Pass(next)
    }

    /// Returns whether a freeze holds back an edit that replaces the update, while new members have a good revision.
    fn is_superseded(&self) -> bool {
        let is_edit_waiting = self.inputs.wanted.is_some_and(|wanted| has_new_content(wanted, self.rollout));
        is_edit_waiting && !self.rollout.is_rotation() && history::good_revision(&self.rollout.status).is_some()
    }

    /// Returns whether the first step is for all agents, and can begin whether or not one of them is connected. Where
    /// fleets can hold each other, only a fleet that can try the edit may take one of the places.
    pub fn needs_no_choice(&self) -> bool {
        let is_for_all = self.rollout.steps().first().is_some_and(RolloutStep::is_for_all);
        is_for_all && !may_be_held(self.inputs.other_fleets)
    }

    fn without_affected_agents(&self) -> Gate {
        let status = &self.rollout.status;
        let Some(last_good) = history::good_revision(status) else {
            // A user has promoted the current revision without a trial. That is no permission for this one.
            if history::previous(status).is_some() {
                return Gate::Wait(FleetReason::Untried);
            }
            // Nothing is known to work, so new members may as well get the update.
            return Gate::Pass(NextStep::Complete);
        };
        match Evidence::for_revision(Some(last_good), self.inputs.members, self.now) {
            // They would run the same offers with the update.
            Evidence::RunBy(_) => Gate::Pass(NextStep::Complete),
            Evidence::FailsOn(_) | Evidence::Missing => Gate::Wait(FleetReason::Untried),
        }
    }

    fn between_waves(&self, target: Threshold, results: &StepResults) -> Gate {
        if !self.may_add_agents() {
            return Gate::Wait(FleetReason::RollingOut);
        }
        // Lost agents are only a number, so the agents of the wave would take their places.
        if results.counts.lost > results.tolerated {
            return Gate::Wait(FleetReason::RollingOut);
        }
        if are_most_reconnecting(self.affected, self.now) {
            return Gate::Wait(FleetReason::WaitingForAgents);
        }
        let news_until = self.inputs.news.until;
        let is_news_late = after(news_until, MAX_NEWS_AGE_FOR_WAVE) < self.now;
        // An operator whose news is always late must still complete the step.
        if is_news_late && news_until < self.started_at() {
            return Gate::WaitUntil(FleetReason::RollingOut, self.started_at());
        }
        Gate::AddWave(target)
    }

    fn during_step(&self, results: &StepResults) -> Gate {
        // The step has begun before it was known that the update changes nothing for the members.
        if self.affected.is_empty() && self.needs_no_choice() && !self.inputs.members.is_empty() {
            return Gate::Pass(NextStep::Complete);
        }
        let has_succeeded = self.has_succeeded(results);
        if !has_succeeded && results.awaiting_data == 0 && results.timeout <= self.inputs.news.until {
            return Gate::Stop;
        }
        if self.may_add_agents()
            && let Some(agent) = substitute(&self.rollout.state, self.affected, self.needed_proof(results), self.now)
        {
            return Gate::AddCanary(agent);
        }
        if !has_succeeded {
            let has_connected = self.affected.iter().any(|member| member.agent.is_connected());
            return Gate::Wait(if has_connected { FleetReason::RollingOut } else { FleetReason::WaitingForAgents });
        }
        if self.has_query(QueryResult::NoData) {
            return Gate::Wait(FleetReason::WaitingForMetrics);
        }
        if self.has_query(QueryResult::Pending) {
            return Gate::Wait(FleetReason::RollingOut);
        }
        // Only a user who asks for all agents at once gets here without a success.
        if results.counts.succeeded == 0 && self.would_be_proven_by_unaffected() {
            return Gate::Wait(FleetReason::Untried);
        }
        if self.is_manual() && !self.is_continued {
            return Gate::Wait(FleetReason::AwaitingContinue);
        }
        // Even after the last step, the end of the rollout would give the update to those who have joined meanwhile.
        if self.fleet.spec.rollout.paused {
            return Gate::Wait(FleetReason::RollingOut);
        }
        if !self.may_add_agents() && Threshold::of(&self.rollout.state) != Threshold::All {
            return Gate::Wait(FleetReason::RollingOut);
        }
        self.next_step().map_or(Gate::Wait(FleetReason::WaitingForAgents), Gate::Pass)
    }

    fn has_query(&self, result: QueryResult) -> bool {
        self.rollout.state.queries.iter().any(|query| query.result == result)
    }

    fn needed_proof(&self, results: &StepResults) -> Proof {
        let is_unchecked = self.rollout.state.data_flow.is_some() && results.data.flowing == 0;
        let is_accepted = !self.rollout.state.internal.accepted_losses.is_empty();
        if is_unchecked && !is_accepted { Proof::Traffic } else { Proof::Health }
    }

    /// Returns whether members that the update does not affect would make it the last good revision. After the rollout,
    /// the leader no longer knows whom it has affected.
    fn would_be_proven_by_unaffected(&self) -> bool {
        let admitted = self.inputs.members.iter().filter(|member| !member.is_pending).count();
        let has_unaffected = !self.affected.is_empty() && self.affected.len() < admitted;
        has_unaffected && history::current_outcome(&self.rollout.status) == Some(RevisionOutcome::Completed)
    }

    fn has_succeeded(&self, results: &StepResults) -> bool {
        let RolloutCounts { succeeded, pending, failed, .. } = results.counts;
        // Pending agents may still fail, so they count against the step until they have soaked.
        if failed + pending > results.tolerated {
            return false;
        }
        // A user who asks for all agents at once does not wait for one to connect.
        succeeded > 0 || self.rollout.state.pace == RolloutPace::AtOnce
    }

    /// Returns `None` while too few agents are connected to choose from.
    fn next_step(&self) -> Option<NextStep> {
        next_step(&self.rollout.steps(), &self.rollout.state, self.affected, self.now)
    }

    pub fn may_add_agents(&self) -> bool {
        if self.fleet.spec.rollout.paused {
            return false;
        }
        // While the inputs are invalid, the update may be what the user is about to replace.
        self.inputs.wanted.is_some() || self.rollout.is_rotation()
    }

    fn is_manual(&self) -> bool {
        self.rollout.state.pace != RolloutPace::AtOnce
            && self.rollout.step().as_ref().is_some_and(RolloutStep::is_manual)
    }

    /// Returns until when a new fleet waits for its members, unless that time is over. A fleet that is created again
    /// has a history, but must wait, too.
    fn end_of_join_period(&self) -> Option<Timestamp> {
        let state = &self.rollout.state;
        let start =
            if state.internal.attempt_epoch == 1 { &state.started_at } else { &self.fleet.metadata.creation_timestamp };
        // There are no agents to choose.
        if self.rollout.steps().first().is_some_and(RolloutStep::is_for_all) && !self.affected.is_empty() {
            return None;
        }
        let end = after(start.as_ref()?.0, JOIN_PERIOD);
        (self.inputs.news.until < end).then_some(end)
    }

    /// Returns when the step began, or its last wave.
    pub fn started_at(&self) -> Timestamp {
        self.rollout.state.step_started_at.as_ref().map_or(self.now, |start| start.0)
    }
}
