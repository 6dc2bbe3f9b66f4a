//! Computes the next status of a rollout. Other modules decide; this one asks them in order, and applies their answers.

use std::sync::Arc;

use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::{AgentFailure, AgentFleet, AgentFleetStatus, RevisionOutcome},
    data_check::QueryStatus,
    reasons::FleetReason,
    rollout::{RolloutPace, RolloutPhase, RolloutVerb},
};

use super::{
    affected_agents::AffectedAgent,
    evidence::Evidence,
    gate::{Gate, Step},
    history::{self, Origin},
    order::Threshold,
    queries::{Answer, queries_of, query_status, settled_since},
    readiness::{Standing, ready_reason},
    requests::{Edit, due_command, due_edit, has_new_content},
    results::StepResults,
    shared_edit::Hold,
    steps::{NextStep, next_wave},
    transitions::Rollout,
};
use crate::{
    agent_facts::{AgentFacts, Coverage, News},
    events::Transition,
    fleets::{
        counters::{FleetCounters, UnchangedOffers, count},
        fleet::RevisionReferences,
    },
};

/// What the planner needs in addition to the fleet.
#[derive(Clone, Copy, Debug)]
pub struct RolloutInputs<'a> {
    /// The complete hash of the revision that the spec asks for. `None` if the inputs are invalid or unreadable.
    pub wanted: Option<&'a str>,
    /// Identifies this revision apart from the values of its Secrets. `None` if it is pinned.
    pub content: Option<&'a str>,
    /// The commit that this revision comes from.
    pub commit: Option<&'a str>,
    /// The complete hash of the current revision with the present values of its Secrets, if a user has asked for it.
    pub rotated: Option<&'a str>,
    /// Whether the current revision is known to have the present values of its Secrets.
    pub has_present_values: bool,
    /// Why the first step must wait for other fleets, if it must.
    pub hold: Option<&'a Hold>,
    /// The number of other fleets in the namespace.
    pub other_fleets: usize,
    /// All members, ordered by UID.
    pub members: &'a [Arc<AgentFacts>],
    /// The members whose offer differs between the revisions in the status. `None` until both are loaded.
    pub affected: Option<&'a [AffectedAgent]>,
    /// The members that run their revision even if they show the other one of the last change.
    pub unchanged: Option<&'a UnchangedOffers>,
    /// How recent and how complete the facts of the members are.
    pub news: &'a News,
    /// The last answers to the fleet's queries.
    pub answers: &'a [Answer],
    /// Whether the current revision can no longer be loaded, because a user has deleted its Secret.
    pub is_current_lost: bool,
    /// When this replica became the leader.
    pub leading_since: Timestamp,
}

impl<'a> RolloutInputs<'a> {
    /// Returns the inputs of a fleet whose spec asks for no revision, and whose revisions are not loaded.
    #[must_use]
    pub fn new(members: &'a [Arc<AgentFacts>], news: &'a News, leading_since: Timestamp) -> Self {
        Self {
            wanted: None,
            content: None,
            commit: None,
            rotated: None,
            has_present_values: false,
            hold: None,
            other_fleets: 0,
            members,
            affected: None,
            unchanged: None,
            news,
            answers: &[],
            is_current_lost: false,
            leading_since,
        }
    }

    /// Returns how many members the previous leader has counted that this one has not heard of yet.
    pub(super) fn missing_members(&self, status: &AgentFleetStatus) -> i64 {
        if self.news.coverage == Coverage::Complete {
            return 0;
        }
        let counted = status.agents.as_ref().map_or(0, |agents| agents.matched);
        let known = i64::try_from(self.members.len()).unwrap_or(i64::MAX);
        (counted - known).max(0)
    }

    /// Returns whether a replica that this leader has not heard from may hold members that it does not know.
    pub(super) fn may_miss_members(&self, status: &AgentFleetStatus) -> bool {
        if self.news.coverage == Coverage::Complete {
            return false;
        }
        let lacks_objects = status.agents.as_ref().is_some_and(|agents| agents.without_object.is_some());
        lacks_objects || self.missing_members(status) > 0
    }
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
    /// How far the news must reach until the rollout can go on by itself.
    pub deadline: Option<Timestamp>,
}

/// Plans the next status of a fleet's rollout.
#[must_use]
pub fn advance(fleet: &AgentFleet, inputs: RolloutInputs<'_>, now: Timestamp) -> RolloutPlan {
    let mut planner = Planner { fleet, inputs, now, rollout: Rollout::of(fleet, now), deadline: None };
    planner.follow_evidence();
    planner.follow_abort();
    planner.follow_edit();
    planner.follow_secrets();
    planner.follow_command();
    let waiting = planner.follow_gate();
    planner.finish(waiting)
}

struct Planner<'a> {
    fleet: &'a AgentFleet,
    inputs: RolloutInputs<'a>,
    now: Timestamp,
    rollout: Rollout<'a>,
    deadline: Option<Timestamp>,
}

impl Planner<'_> {
    /// Records what has become known about the current revision.
    fn follow_evidence(&mut self) {
        // The update cannot be compared with it, and nothing can return to it.
        if self.inputs.is_current_lost && self.rollout.state.phase == RolloutPhase::Progressing {
            self.rollout.give_up_current();
        }
        if history::is_current_untried(&self.rollout.status)
            && let Evidence::RunBy(agents) = self.evidence()
        {
            self.rollout.confirm_current(agents);
        }
    }

    fn evidence(&self) -> Evidence {
        Evidence::for_revision(self.rollout.status.current_revision.as_deref(), self.inputs.members, self.now)
    }

    /// Sets an aborted edit aside when it returns with new values of its Secrets.
    fn follow_abort(&mut self) {
        let Some((wanted, content)) = self.inputs.wanted.map(history::short).zip(self.inputs.content) else { return };
        let is_update = wanted == self.rollout.update();
        if is_update {
            history::set_content_if_unknown(&mut self.rollout.status, content);
        }
        let protocol = &mut self.rollout.state.internal;
        let is_aborted_edit = protocol.aborted_content.as_deref() == Some(content);
        if is_aborted_edit && !is_update {
            protocol.set_aside = Some(wanted.into());
        }
        // The user has reverted the edit after a rotation, so no attempt begins that would forget it.
        if is_update && !is_aborted_edit {
            protocol.aborted_content = None;
        }
    }

    fn follow_edit(&mut self) {
        let Some(wanted) = self.inputs.wanted else { return };
        if history::short(wanted) == self.rollout.update() {
            self.rollout.state.internal.set_aside = None;
        }
        match due_edit(self.fleet, wanted, &self.rollout, self.now) {
            None => {}
            Some(Edit::ReturnToCurrent) => self.rollout.return_to_current(wanted),
            Some(Edit::Forward) => {
                history::keep_current(&mut self.rollout.status);
                self.start(wanted, RolloutPace::Stepwise);
            }
            Some(Edit::Back(pace)) => {
                history::undo_current(&mut self.rollout.status);
                self.start(wanted, pace);
            }
        }
    }

    /// Ends a rotation that has failed, once the Secrets have their previous values again.
    fn follow_secrets(&mut self) {
        let has_stopped = matches!(self.rollout.state.phase, RolloutPhase::Halted | RolloutPhase::RolledBack);
        if self.rollout.is_rotation()
            && has_stopped
            && self.inputs.has_present_values
            && let Some(current) = history::current_hash(&self.rollout.status)
        {
            self.rollout.give_up_rotation(&current);
        }
    }

    /// Starts the first attempt for the revision that the spec asks for.
    fn start(&mut self, wanted: &str, pace: RolloutPace) {
        self.rollout.set_update(wanted, Origin { content_hash: self.inputs.content, commit: self.inputs.commit });
        self.start_first_attempt(pace);
    }

    fn start_first_attempt(&mut self, pace: RolloutPace) {
        self.rollout.start_attempt(pace);
        // The affected agents belong to the previous update. Only a fleet without members knows the new ones already.
        self.inputs.affected = if self.inputs.members.is_empty() { Some(&[]) } else { None };
        // Otherwise, the agents that have the previous update would return to the current revision for a second.
        if self.rollout.state.step == 0 && !self.inputs.members.is_empty() && self.step(&[]).needs_no_choice() {
            self.rollout.enter_step(1, &[]);
            self.rollout.begin_wave(Threshold::All, Threshold::All);
        }
    }

    fn follow_command(&mut self) {
        match self.command() {
            None => {}
            Some(RolloutVerb::Abort) => self.rollout.abort(),
            Some(RolloutVerb::Promote) => self.rollout.promote(),
            Some(RolloutVerb::Retry) => self.retry(),
            Some(RolloutVerb::Rotate) => self.rotate(),
            Some(RolloutVerb::Continue(_)) => self.resume(),
        }
    }

    /// Lets a halted rollout reach the gate, if that can pass the step. Otherwise it would only halt again.
    fn resume(&mut self) {
        let Some(affected) = self.inputs.affected else { return };
        if self.step(affected).next_step_by_command().is_some() {
            self.rollout.resume();
        }
    }

    fn command(&self) -> Option<RolloutVerb> {
        let verb = due_command(self.fleet, &self.rollout.state, self.now)?;
        // While the inputs are invalid, the update may be what the user is about to replace.
        let needs_inputs = !matches!(verb, RolloutVerb::Abort | RolloutVerb::Rotate);
        if needs_inputs && self.inputs.wanted.is_none() && !self.rollout.is_rotation() {
            return None;
        }
        Some(verb)
    }

    fn retry(&mut self) {
        let is_about_rotation = self.rollout.is_rotation() && self.rollout.state.phase != RolloutPhase::Completed;
        if is_about_rotation || self.rollout.state.internal.set_aside.is_none() {
            self.rollout.retry();
            return;
        }
        // Secrets have been rotated in between, so the revision that the user means is not the update.
        let Some(wanted) = self.inputs.wanted else { return };
        self.start(wanted, RolloutPace::Stepwise);
        self.rollout.mark_retry();
    }

    fn rotate(&mut self) {
        let Some(rotated) = self.inputs.rotated else { return };
        let set_aside = match self.inputs.wanted {
            Some(wanted) if !has_new_content(wanted, &self.rollout) => Some(history::short(wanted).into()),
            Some(_) | None => self.rollout.state.internal.set_aside.clone(),
        };
        self.rollout.set_rotation(rotated, set_aside);
        self.start_first_attempt(RolloutPace::Stepwise);
    }

    /// Stops or passes the step. Returns what the rollout waits for, or `None` if it has ended.
    fn follow_gate(&mut self) -> Option<FleetReason> {
        if self.rollout.state.phase != RolloutPhase::Progressing {
            return None;
        }
        let Some(affected) = self.inputs.affected else { return Some(FleetReason::Progressing) };
        let results = self.record_results(affected);
        match self.step(affected).gate(&results) {
            Gate::Stop => {
                self.rollout.stop();
                None
            }
            Gate::Wait(reason) => Some(reason),
            Gate::Hold(hold) => {
                if !hold.failed_in.is_empty() {
                    self.rollout.state.internal.failed_elsewhere = Some(hold.object.clone());
                }
                Some(hold.reason())
            }
            Gate::WaitUntil(reason, time) => {
                self.deadline = Some(self.deadline.map_or(time, |earlier| earlier.min(time)));
                Some(reason)
            }
            Gate::AddCanary(agent) => {
                self.rollout.add_canary(agent, affected);
                self.record_results(affected);
                Some(FleetReason::RollingOut)
            }
            Gate::AddWave(target) => {
                self.rollout.begin_wave(next_wave(target, &self.rollout.state, affected), target);
                self.record_results(affected);
                Some(FleetReason::RollingOut)
            }
            Gate::Pass(next) => self.pass(next, affected),
            Gate::PassByCommand(next) => {
                self.rollout.accept_failures();
                if let Some(shown) = results.data.shown(results.counts.failed, results.tolerated) {
                    self.rollout.accept_losses(&shown.losses);
                }
                self.pass(next, affected)
            }
        }
    }

    fn pass(&mut self, next: NextStep, affected: &[AffectedAgent]) -> Option<FleetReason> {
        let NextStep::Begin { number, threshold, canaries } = next else {
            self.complete();
            return None;
        };
        self.rollout.enter_step(number, &canaries);
        // No earlier leader has counted agents in this step, so none of them can be lost with it.
        self.rollout.record_leader(self.inputs.leading_since);
        // Agents that a user wants to update all at once get no waves.
        let is_all_at_once = number == 1 && self.rollout.steps()[0].is_for_all();
        let wave = if is_all_at_once { threshold } else { next_wave(threshold, &self.rollout.state, affected) };
        self.rollout.begin_wave(wave, threshold);
        self.record_results(affected);
        Some(FleetReason::RollingOut)
    }

    fn complete(&mut self) {
        let results = self.rollout.state.agents;
        let status = &self.rollout.status;
        let is_run = |revision: &Option<String>| {
            matches!(Evidence::for_revision(revision.as_deref(), self.inputs.members, self.now), Evidence::RunBy(_))
        };
        // Its members run the same offers already.
        let changes_nothing =
            results.affected == 0 && (is_run(&status.current_revision) || is_run(&status.update_revision));
        let has_run = results.succeeded > 0 || changes_nothing;
        self.rollout.complete(if has_run { RevisionOutcome::Completed } else { RevisionOutcome::Untried });
    }

    fn step<'s>(&'s self, affected: &'s [AffectedAgent]) -> Step<'s> {
        Step {
            fleet: self.fleet,
            rollout: &self.rollout,
            inputs: &self.inputs,
            affected,
            is_continued: matches!(self.command(), Some(RolloutVerb::Continue(_))),
            now: self.now,
        }
    }

    /// Writes the results of the agents in the step into the status, and returns them.
    fn record_results(&mut self, affected: &[AffectedAgent]) -> StepResults {
        let results = StepResults::of(&self.step(affected));
        let state = &mut self.rollout.state;
        state.agents = results.counts;
        state.data_flow =
            results.data.status(results.counts.failed, results.tolerated, &state.internal.accepted_losses);
        self.rollout.status.failures.clone_from(&results.failures);
        self.rollout.state.queries = self.query_statuses(affected);
        self.deadline = results.deadline;
        if results.unknown == 0 && self.inputs.news.coverage == Coverage::Complete {
            self.rollout.record_leader(self.inputs.leading_since);
        }
        results
    }

    fn query_statuses(&self, affected: &[AffectedAgent]) -> Vec<QueryStatus> {
        let Rollout { status, state, .. } = &self.rollout;
        let queries = queries_of(self.fleet, state);
        if queries.is_empty() {
            return Vec::new();
        }
        let since = settled_since(affected, status, state).unwrap_or(self.now);
        queries.iter().map(|query| query_status(query, self.inputs.answers, state, since, self.now)).collect()
    }

    /// Counts the members against the planned status, and chooses the reason of `Ready`.
    fn finish(self, waiting: Option<FleetReason>) -> RolloutPlan {
        let is_edit_waiting = self.inputs.wanted.is_some_and(|wanted| has_new_content(wanted, &self.rollout));
        let failures_of_untried = self.failures_of_untried();
        let Self { fleet, inputs, now, rollout, deadline } = self;
        let (mut status, events) = rollout.finish();
        history::truncate(&mut status, &fleet.spec);

        let fleet_uid = fleet.metadata.uid.as_deref().unwrap_or_default();
        let offered = RevisionReferences::new(&fleet.spec, Some(&status));
        let mut counters = count(inputs.members, fleet_uid, &offered, inputs.unchanged, now);
        counters.add_unknown(inputs.missing_members(&status));
        let standing = Standing {
            fleet,
            status: &status,
            counters: &counters,
            waiting,
            is_edit_waiting,
            is_untried_failing: !failures_of_untried.is_empty(),
            may_miss_members: inputs.may_miss_members(&status),
            now,
        };
        let reason = ready_reason(&standing);

        if counters.failures.is_empty() {
            counters.failures = failures_of_untried;
        }
        // It is not known yet whose offer changes, so it is too early to say that a member is out of date.
        if waiting == Some(FleetReason::Progressing) && inputs.affected.is_none() {
            keep_up_to_date(&mut counters, &status);
        }
        record_counters(&mut status, counters);
        RolloutPlan { status, reason, events, deadline: waiting.and(deadline) }
    }

    fn failures_of_untried(&self) -> Vec<AgentFailure> {
        if !history::is_current_untried(&self.rollout.status) {
            return Vec::new();
        }
        match self.evidence() {
            Evidence::FailsOn(failures) => failures,
            Evidence::RunBy(_) | Evidence::Missing => Vec::new(),
        }
    }
}

fn keep_up_to_date(counters: &mut FleetCounters, status: &AgentFleetStatus) {
    let Some(previous) = &status.agents else { return };
    let counts = &mut counters.counts;
    counts.up_to_date = counts.up_to_date.max(previous.up_to_date.min(counts.connected));
}

fn record_counters(status: &mut AgentFleetStatus, mut counters: FleetCounters) {
    match &status.rollout {
        // The agents that have stopped a rollout stay in the status, even after they have recovered.
        Some(rollout) if rollout.phase != RolloutPhase::Completed && rollout.agents.affected > 0 => {
            counters.counts.failed = counters.counts.failed.max(rollout.agents.failed);
        }
        Some(_) | None => status.failures = counters.failures,
    }
    status.agents = Some(counters.counts);
}
