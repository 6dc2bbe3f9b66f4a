//! Chooses the agents of the next step.

use std::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};
use opamp::InstanceUid;
use opamp_operator_api::rollout::{RolloutPace, RolloutStatus, RolloutStep};

use super::{
    affected_agents::AffectedAgent,
    order::{AgentOrder, Bucket, Threshold},
};

/// How long an agent that has lost its connection is expected to return.
const RECONNECT_PERIOD: SignedDuration = SignedDuration::from_mins(10);

/// The status names the agents of a first step up to this size. A threshold would also include a share of all agents
/// that connect later: half of them if it was chosen for the only agent of a fleet.
const MAX_CANARIES: usize = 20;

/// How often the first step gets another agent. The update itself may be the reason why its agents leave the fleet.
const MAX_SUBSTITUTES: i32 = 2;

/// How many connected agents a step adds at a time. If 50,000 answered at once, their first refusals would wait for
/// seconds behind the other answers, and all of them would have the update by then.
const WAVE_SIZE: usize = 10_000;

/// What follows a step.
pub(super) enum NextStep {
    /// The step with this number, for the agents below the threshold. The canaries come before all others.
    Begin { number: usize, threshold: Threshold, canaries: Vec<InstanceUid> },
    /// No remaining step adds an agent.
    Complete,
}

/// Returns what follows the step of a rollout. `None` while too few agents are connected to choose from.
pub(super) fn next_step(
    steps: &[RolloutStep],
    rollout: &RolloutStatus,
    affected: &[AffectedAgent],
    now: Timestamp,
) -> Option<NextStep> {
    let reached = Threshold::of(rollout);
    // A user can pass a step that has waves left.
    let is_for_all = Threshold::target_of(rollout).unwrap_or(reached) == Threshold::All;
    if rollout.pace == RolloutPace::AtOnce || is_for_all && rollout.step >= steps.len() {
        return Some(NextStep::Complete);
    }
    // The agents of the rollout have left the fleet, or it has never had any.
    if affected.is_empty() {
        return Some(NextStep::Complete);
    }
    if rollout.step == 0 {
        return first_step(steps.first()?, rollout, affected, now);
    }
    let positions = positions(rollout, affected);
    if positions.is_empty() || are_most_reconnecting(affected, now) {
        return None;
    }
    // A user may have shortened the list. The last step still applies.
    let passed = rollout.step.min(steps.len().saturating_sub(1));
    for (number, step) in (1..).zip(steps).skip(passed) {
        let last = *positions.get(step.size(positions.len()).saturating_sub(1))?;
        if step.is_manual() || !reached.includes(last) {
            let threshold = if step.is_for_all() { Threshold::All } else { Threshold::up_to(last) };
            return Some(NextStep::Begin { number, threshold: threshold.max(reached), canaries: Vec::new() });
        }
    }
    Some(NextStep::Complete)
}

fn first_step(
    step: &RolloutStep,
    rollout: &RolloutStatus,
    affected: &[AffectedAgent],
    now: Timestamp,
) -> Option<NextStep> {
    let begin = |threshold, canaries| Some(NextStep::Begin { number: 1, threshold, canaries });
    if step.is_for_all() && affected.iter().any(|member| member.agent.is_connected()) {
        return begin(Threshold::All, Vec::new());
    }
    let positions = positions(rollout, affected);
    if positions.is_empty() || are_most_reconnecting(affected, now) {
        return None;
    }
    if rollout.internal.selector.is_some() {
        return begin(Threshold::SELECTED, Vec::new());
    }
    let size = step.size(positions.len());
    if size > MAX_CANARIES {
        return begin(Threshold::up_to(*positions.get(size - 1)?), Vec::new());
    }
    let mut candidates: Vec<_> = affected.iter().filter(|member| member.is_available()).collect();
    candidates.sort_by_cached_key(|member| canary_rank(member));
    begin(Threshold::CANARIES, candidates.iter().take(size).map(|member| member.agent.uid).collect())
}

/// Orders agents by how much their result says about an update, best first.
fn canary_rank(member: &AffectedAgent) -> impl Ord + use<> {
    let agent = &member.agent;
    let obstacles = (agent.is_unknown(), agent.has_problem(), !agent.reports_results());
    (obstacles, Reverse(member.changed_kinds), Reverse(agent.flowing_signals()), member.bucket)
}

/// Returns the positions of the agents that a step can choose, in ascending order.
fn positions(rollout: &RolloutStatus, affected: &[AffectedAgent]) -> Vec<Bucket> {
    let order = AgentOrder::of(rollout);
    let available = affected.iter().filter(|member| member.is_available());
    let mut positions: Vec<_> = available.map(|member| member.position(&order)).collect();
    positions.sort_unstable();
    positions
}

/// Returns the threshold of the next wave on the way to `target`.
pub(super) fn next_wave(target: Threshold, rollout: &RolloutStatus, affected: &[AffectedAgent]) -> Threshold {
    let order = AgentOrder::of(rollout);
    let reached = Threshold::of(rollout);
    let connected = affected.iter().filter(|member| member.agent.is_connected());
    let positions = connected.map(|member| member.position(&order));
    let mut waiting: Vec<_> = positions.filter(|it| target.includes(*it) && !reached.includes(*it)).collect();
    if waiting.len() <= WAVE_SIZE {
        return target;
    }
    let (_, last, _) = waiting.select_nth_unstable(WAVE_SIZE - 1);
    Threshold::up_to(*last)
}

/// A threshold for one of a few connected agents would include many of those that are about to return.
pub(super) fn are_most_reconnecting(affected: &[AffectedAgent], now: Timestamp) -> bool {
    let returning = affected.iter().filter(|member| member.agent.is_reconnecting(RECONNECT_PERIOD, now)).count();
    returning > affected.iter().filter(|member| member.agent.is_connected()).count()
}

/// What an agent of the first step must be able to show.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Proof {
    Health,
    /// The step has not seen any data flow yet.
    Traffic,
}

/// Returns a healthy agent for the first step, if the agents of that step prove nothing: they were gone before they got
/// the update, were already unhealthy, or have no traffic while others do.
pub(super) fn substitute(
    rollout: &RolloutStatus,
    affected: &[AffectedAgent],
    proof: Proof,
    now: Timestamp,
) -> Option<InstanceUid> {
    if rollout.step != 1 || rollout.internal.substitutes >= MAX_SUBSTITUTES || rollout.internal.selector.is_some() {
        return None;
    }
    let are_all_decided = rollout.agents.succeeded == rollout.agents.given;
    if !are_all_decided || are_most_reconnecting(affected, now) {
        return None;
    }
    let order = AgentOrder::of(rollout);
    let threshold = Threshold::of(rollout);
    let available = affected.iter().filter(|member| member.is_available() && !member.agent.awaits_delivery());
    let healthy = available.filter(|member| !member.agent.is_unhealthy());
    let is_in_step = |member: &AffectedAgent| threshold.includes(member.position(&order));
    if !healthy.clone().any(is_in_step) {
        return Some(healthy.min_by_key(|member| canary_rank(member))?.agent.uid);
    }
    if proof == Proof::Health {
        return None;
    }
    let with_traffic = healthy.filter(|member| !is_in_step(member) && member.agent.flowing_signals() > 0);
    Some(with_traffic.min_by_key(|member| canary_rank(member))?.agent.uid)
}
