//! Adds up the verdicts of the agents in a step.

use std::time::Duration;

use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::AgentFailure,
    condition::{ConditionType, find},
    duration,
    reasons::AgentReason,
    rollout::{RolloutCounts, RolloutStep},
};

use super::{
    affected_agents::AffectedAgent,
    data_check::{DataCheck, DataVerdict},
    data_results::DataResults,
    gate::Step,
    order::{AgentOrder, Threshold},
    progress::OfferProgress,
    verdict::{
        DEAD_SOCKET_PERIOD, Failure, RETURN_PERIOD, StepCriteria, Verdict, after, longest_silence, poll_deadline,
    },
};
use crate::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, SelectedBy},
    fleets::counters::add_failure,
};

/// How long a leader may count an agent that has already left.
const NEWS_DELAY: Duration = Duration::from_secs(5);

/// Why lost agents have failed. Nobody knows their names, so `status.failures` cannot list them.
pub(super) const LOST_MESSAGE: &str =
    "agents have not returned since the operator's leader changed, or since a restore";

/// The verdicts of all agents in a step.
#[derive(Default)]
pub(super) struct StepResults {
    pub counts: RolloutCounts,
    /// How many agents may fail in this step.
    pub tolerated: i64,
    /// How many agents may be in the step, but are unknown.
    pub unknown: i64,
    pub failures: Vec<AgentFailure>,
    pub data: DataResults,
    /// When the next verdict changes by itself.
    pub deadline: Option<Timestamp>,
    /// When the step has taken too long.
    pub timeout: Timestamp,
    /// The agents that only their data keeps from succeeding.
    pub awaiting_data: i64,
    /// The agents that would have failed, if the operator had not lacked memory.
    maybe_refused: i64,
    /// The connected agents that only later steps reach.
    waiting: i64,
    /// The agents that have left the step without blame. The previous leader may still have counted them.
    departures: i64,
}

impl StepResults {
    pub fn of(step: &Step<'_>) -> Self {
        let order = AgentOrder::of(&step.rollout.state);
        let criteria = criteria(step, &order);
        let threshold = Threshold::of(&step.rollout.state);
        let mut results = Self { timeout: criteria.timeout, ..Self::default() };
        for member in step.affected {
            results.counts.affected += 1;
            // Only its replica knows the attributes for which the step has chosen such an agent.
            let is_kept =
                member.agent.selected_by == SelectedBy::FormerAttributes && criteria.offered(&member.agent).is_some();
            if is_kept || threshold.includes(member.position(&order)) {
                results.add_member(member, &criteria);
            } else {
                results.add_bystander(member, step);
            }
        }
        results.add_lost(step, &criteria);
        results.tolerated = results.tolerated_failures(step);
        // They matter only if their failure would stop the step.
        if results.counts.failed + results.maybe_refused > results.tolerated {
            results.unknown += results.maybe_refused;
        }
        results
    }

    fn add_member(&mut self, member: &AffectedAgent, criteria: &StepCriteria<'_>) {
        let (verdict, data) = criteria.verdict(&member.agent, member.progress());
        if let Some((data, check)) = data.zip(criteria.data_check.as_ref()) {
            self.data.add(&member.agent, data, check);
        }
        if let Some(DataVerdict::Measuring(until)) = data {
            self.look_again_at(until);
        }
        if member.is_unplaced() && matches!(verdict, Verdict::Unknown) {
            // It stops the step, but a new leader must not expect it there.
            self.unknown += 1;
            return;
        }
        if matches!(verdict, Verdict::NotCounted) && has_left_during(criteria, &member.agent) {
            self.departures += 1;
        }
        if let Verdict::Failed(failure) = &verdict {
            add_failure(&mut self.failures, &member.agent, failure.reason, &failure.message);
        }
        self.add(&verdict, 1);
    }

    /// Counts an agent that the step does not include.
    fn add_bystander(&mut self, member: &AffectedAgent, step: &Step<'_>) {
        // Selectors and templates say nothing about it, so it may belong to any step.
        if member.is_unplaced() {
            self.unknown += 1;
            return;
        }
        if !member.agent.is_connected() {
            return;
        }
        // A first step for all agents finds the same failures, and serves the others meanwhile.
        let checks_templates =
            step.rollout.state.step == 0 && !step.rollout.steps().first().is_some_and(RolloutStep::is_for_all);
        if checks_templates && let Some(error) = &member.error {
            let failure =
                Failure { reason: AgentReason::TemplateFailed.declaration().name, message: (&**error).into() };
            add_failure(&mut self.failures, &member.agent, failure.reason, &failure.message);
            self.add(&Verdict::Failed(failure), 1);
            return;
        }
        self.waiting += 1;
    }

    /// Counts this many agents with the same verdict.
    fn add(&mut self, verdict: &Verdict<'_>, agents: i64) {
        match verdict {
            Verdict::NotCounted => return,
            Verdict::Succeeded => self.counts.succeeded += agents,
            Verdict::Failed(_) => self.counts.failed += agents,
            Verdict::Unknown => {
                self.counts.pending += agents;
                self.unknown += agents;
            }
            Verdict::MaybeRefused => {
                self.counts.pending += agents;
                self.maybe_refused += agents;
            }
            Verdict::Soaking(until) => {
                self.counts.soaking += agents;
                self.add_pending(*until, agents);
            }
            Verdict::AwaitsData => {
                self.counts.soaking += agents;
                self.counts.pending += agents;
                self.awaiting_data += agents;
            }
            Verdict::Pending(until) => self.add_pending(*until, agents),
        }
        self.counts.given += agents;
    }

    fn add_pending(&mut self, until: Timestamp, agents: i64) {
        self.counts.pending += agents;
        self.look_again_at(until);
    }

    fn look_again_at(&mut self, time: Timestamp) {
        self.deadline = Some(self.deadline.map_or(time, |earlier| earlier.min(time)));
    }

    /// Counts the agents that the status has in this step, but the leader does not know. If an agent has no object, or
    /// an old one, nothing else remains of it after it has died together with the leader.
    fn add_lost(&mut self, step: &Step<'_>, criteria: &StepCriteria<'_>) {
        let lost = self.lost_agents(step);
        if lost == 0 {
            return;
        }
        // They have the same time to return as those that have disconnected. Some of them may poll.
        let may_return = criteria.now < after(criteria.observed_since, RETURN_PERIOD);
        let namespace = step.fleet.metadata.namespace.as_deref().unwrap_or_default();
        let may_be_refused = step.inputs.news.may_have_refused(namespace, step.inputs.members);
        let verdict = if may_return || step.inputs.news.coverage == Coverage::Partial {
            Verdict::Unknown
        } else if may_be_refused {
            Verdict::MaybeRefused
        } else {
            criteria.fails_if_it_lasts(criteria.observed_since, Failure::late(LOST_MESSAGE))
        };
        self.add(&verdict, lost);
        self.counts.affected += lost;
        self.counts.lost = lost;
    }

    fn lost_agents(&self, step: &Step<'_>) -> i64 {
        let recorded = &step.rollout.state.agents;
        let missing = (recorded.given - self.counts.given).max(0);
        let still_lost = missing.min(recorded.lost);
        // This leader has seen why the others have left the step.
        if step.rollout.is_counted_by(step.inputs.leading_since) {
            return still_lost;
        }
        // Whoever is missing had succeeded already.
        if recorded.succeeded == recorded.given {
            return 0;
        }
        still_lost.max(missing - self.departures)
    }

    fn tolerated_failures(&self, step: &Step<'_>) -> i64 {
        // Offline agents take no share of the tolerance, because no step will evaluate them.
        let all = self.counts.given + self.waiting;
        // Before the first step, the templates of all agents are evaluated.
        let evaluated = if step.rollout.state.step == 0 { all } else { self.counts.given };
        let tolerated = step.fleet.spec.rollout.tolerated_failures(evaluated, all);
        tolerated.max(step.rollout.state.accepted_failures)
    }
}

/// Returns whether a replica has seen an agent leave during this step, or just before it.
fn has_left_during(step: &StepCriteria<'_>, agent: &AgentFacts) -> bool {
    let Some(left) = agent.connected.filter(|connected| !connected.is_true()) else { return false };
    left.reason != Some(AgentReason::ReplicaGone) && after(left.since, NEWS_DELAY) >= step.step_started_at
}

fn criteria<'a>(step: &Step<'a>, order: &AgentOrder) -> StepCriteria<'a> {
    let strategy = &step.fleet.spec.rollout;
    let soaks: Vec<_> = step.rollout.steps().iter().take(step.rollout.state.step).map(RolloutStep::soak_time).collect();
    let untimed = StepCriteria {
        fleet_uid: step.fleet.metadata.uid.as_deref().unwrap_or_default(),
        update: step.rollout.update(),
        rollout: &step.rollout.state,
        is_paused: strategy.paused,
        soak: soaks.last().copied().unwrap_or_default(),
        shortest_soak: soaks.iter().min().copied().unwrap_or_default(),
        progress_deadline: duration::parse(&strategy.progress_deadline).unwrap_or_default(),
        step_started_at: step.started_at(),
        observed_since: step.started_at().max(step.inputs.leading_since),
        resumed_at: step.inputs.news.resumed_at,
        full_shares: &step.inputs.news.full_shares,
        data_check: DataCheck::of(step),
        timeout: Timestamp::MAX,
        now: step.inputs.news.until,
    };
    StepCriteria { timeout: timeout(step, order, &untimed).unwrap_or(Timestamp::MAX), ..untimed }
}

/// Returns when the step has taken too long. `None` while its timer does not run.
fn timeout(step: &Step<'_>, order: &AgentOrder, criteria: &StepCriteria<'_>) -> Option<Timestamp> {
    if !step.may_add_agents() {
        return None;
    }
    // This condition is absent while the rollout waits for a user, or for news.
    let reconciling = find(&step.rollout.status.conditions, ConditionType::Reconciling)?;
    let mut start = criteria.observed_since.max(reconciling.last_transition_time.0);
    start = start.max(first_connection(step, order, criteria)?);
    let mut longest = Duration::ZERO;
    for member in step.affected.iter().filter(|member| member.agent.is_connected()) {
        longest = longest.max(time_for_proof_of_life(member, criteria));
        if let Some(download) = criteria.offered(&member.agent).and_then(|revision| revision.download) {
            start = start.max(download.at);
        }
    }
    let delays = step.fleet.spec.rollout.queries.iter().filter_map(|query| duration::parse(&query.delay));
    let soak = delays.fold(criteria.soak, Duration::max);
    Some(after(start, (soak + longest + criteria.progress_deadline) * 2))
}

/// Returns how long it may take to learn whether an agent that looks connected is alive.
fn time_for_proof_of_life(member: &AffectedAgent, criteria: &StepCriteria<'_>) -> Duration {
    let agent = &member.agent;
    if agent.awaits_delivery() {
        return longest_silence(agent).unwrap_or_default();
    }
    let next_poll = poll_deadline(agent, criteria.rollout).unwrap_or_default();
    if *member.progress() == OfferProgress::Unanswered && criteria.offered(agent).is_some() {
        return next_poll.max(DEAD_SOCKET_PERIOD);
    }
    next_poll
}

/// Returns since when an affected agent has been connected. `None` if none is.
fn first_connection(step: &Step<'_>, order: &AgentOrder, criteria: &StepCriteria<'_>) -> Option<Timestamp> {
    let threshold = Threshold::of(criteria.rollout);
    let have_all_the_update = step.affected.iter().all(|member| threshold.includes(member.position(order)));
    let connected_since = |agent: &AgentFacts| {
        let connected = agent.connected.filter(ConditionFacts::is_true)?.since;
        match criteria.offered(agent) {
            // Their reconnects must not restart the timer: it may be a crash loop.
            Some(revision) if have_all_the_update => Some(connected.min(revision.undisturbed_since)),
            Some(_) | None => Some(connected),
        }
    };
    step.affected.iter().filter_map(|member| connected_since(&member.agent)).min()
}
