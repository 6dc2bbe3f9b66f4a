//! Chooses the agents of the next step.

use jiff::{SignedDuration, Timestamp};

use crate::{
    api::rollout::{RolloutStatus, RolloutStep},
    controllers::agent_fleet::concerned_agents::ConcernedAgent,
    fleets::Threshold,
};

/// How long an agent that has lost its connection is expected to return.
const RECONNECT_PERIOD: SignedDuration = SignedDuration::from_mins(10);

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
    concerned: &[ConcernedAgent],
    now: Timestamp,
) -> NextStep {
    let reached = Threshold::of(rollout);
    if rollout.at_once || reached == Threshold::All && rollout.step_number() >= steps.len() {
        return NextStep::Complete;
    }
    let connected = concerned.iter().filter(|member| member.agent.is_connected() && member.error.is_none());
    let mut order: Vec<_> = connected.map(|member| member.position(rollout)).collect();
    order.sort_unstable();
    // A threshold for one of a few agents would include many of those that are about to return.
    let returning = concerned.iter().filter(|member| member.agent.is_reconnecting(RECONNECT_PERIOD, now)).count();
    if order.is_empty() || returning > order.len() {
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
