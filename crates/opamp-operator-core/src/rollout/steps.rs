//! Chooses the agents of the next step.

use jiff::{SignedDuration, Timestamp};
use opamp_operator_api::rollout::{RolloutStatus, RolloutStep};

use crate::rollout::{affected_agents::AffectedAgent, order::Threshold};

/// How long an agent that has lost its connection is expected to return.
const RECONNECT_PERIOD: SignedDuration = SignedDuration::from_mins(10);

/// How often the first step gets another agent. The update itself may be the reason why its agents leave the fleet.
const MAX_SUBSTITUTES: i64 = 2;

/// How many connected agents a step adds at a time. If 50,000 answered at once, their first refusals would wait for
/// seconds behind the other answers, and all of them would have the update by then.
const WAVE_SIZE: usize = 10_000;

/// What follows a step.
pub(super) enum NextStep {
    /// The step with this number and threshold.
    Begin(usize, Threshold),
    /// Too few agents are connected to choose from.
    Wait,
    /// No remaining step adds an agent.
    Complete,
}

pub(super) fn next_step(
    steps: &[RolloutStep],
    rollout: &RolloutStatus,
    affected: &[AffectedAgent],
    now: Timestamp,
) -> NextStep {
    let reached = Threshold::of(rollout);
    // A user can pass a step that has waves left.
    let is_for_all = Threshold::target_of(rollout).unwrap_or(reached) == Threshold::All;
    let is_last = is_for_all && rollout.step_number() >= steps.len();
    if rollout.at_once || is_last {
        return NextStep::Complete;
    }
    let connected = affected.iter().filter(|member| member.agent.is_connected() && member.error.is_none());
    let mut order: Vec<_> = connected.map(|member| member.position(rollout)).collect();
    order.sort_unstable();
    if order.is_empty() || are_most_reconnecting(affected, now) {
        return NextStep::Wait;
    }
    if rollout.step_number() == 0 && rollout.selector.is_some() {
        return NextStep::Begin(1, Threshold::CANARIES);
    }
    // A user may have shortened the list. The last step still applies.
    for (number, step) in (1..).zip(steps).skip(rollout.step_number().min(steps.len().saturating_sub(1))) {
        let last = order[step.size(order.len()).saturating_sub(1)];
        if step.is_manual() || !reached.includes(last) {
            let threshold = if step.is_for_all() { Threshold::All } else { Threshold::up_to(last) };
            return NextStep::Begin(number, threshold.max(reached));
        }
    }
    NextStep::Complete
}

/// Returns the threshold of the next wave on the way to `target`.
pub(super) fn next_wave(target: Threshold, rollout: &RolloutStatus, affected: &[AffectedAgent]) -> Threshold {
    let reached = Threshold::of(rollout);
    let connected = affected.iter().filter(|member| member.agent.is_connected());
    let positions = connected.map(|member| member.position(rollout));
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

/// Returns a threshold that adds the next healthy agent to the first step, if the agents of that step prove nothing:
/// they were gone before they got the update, or were already unhealthy.
pub(super) fn substitute(rollout: &RolloutStatus, affected: &[AffectedAgent], now: Timestamp) -> Option<Threshold> {
    // Each wave of the first step and each substitute have raised the epoch by one.
    let may_grow = rollout.step_number() == 1 && rollout.epoch - rollout.attempt <= MAX_SUBSTITUTES;
    let is_decided = rollout.agents.succeeded == rollout.agents.given;
    if !may_grow || !is_decided || rollout.selector.is_some() || are_most_reconnecting(affected, now) {
        return None;
    }
    let healthy = affected
        .iter()
        .filter(|AffectedAgent { agent, error, .. }| agent.is_connected() && error.is_none() && !agent.is_unhealthy());
    let first = healthy.map(|member| member.position(rollout)).min()?;
    Some(Threshold::up_to(first)).filter(|threshold| *threshold > Threshold::of(rollout))
}
