//! Lists the steps that an attempt takes if all agents succeed and stay connected.

use std::time::Duration;

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::rollout::{RolloutPace, RolloutStatus, RolloutStrategy};

use super::steps::{NextStep, next_step};
use crate::rollout::{
    affected_agents::AffectedAgent,
    order::{AgentOrder, Threshold},
};

/// A future step.
#[derive(Debug)]
pub struct StepPreview {
    /// The connected agents that have the update in this step, including those of earlier steps.
    pub agents: Vec<InstanceUid>,
    /// How long the step takes at least. `None` if it waits for a user.
    pub duration: Option<Duration>,
}

/// Returns the steps of an attempt that has just started. Returns none if it must wait for agents.
#[must_use]
pub fn preview(
    strategy: &RolloutStrategy,
    mut rollout: RolloutStatus,
    affected: &[AffectedAgent],
    now: Timestamp,
) -> Vec<StepPreview> {
    let strategy = strategy.steps_at(rollout.pace);
    let mut steps = Vec::new();
    let connected = affected.iter().filter(|member| member.agent.is_connected());
    while connected.clone().next().is_some() {
        if let Some(step) = strategy.iter().take(rollout.step).next_back() {
            let order = AgentOrder::of(&rollout);
            let given = connected.clone().filter(|member| Threshold::of(&rollout).includes(member.position(&order)));
            let waits_for_user = step.is_manual() && rollout.pace != RolloutPace::AtOnce;
            let duration = if waits_for_user { None } else { Some(step.soak_time()) };
            steps.push(StepPreview { agents: given.map(|member| member.agent.uid).collect(), duration });
        }
        let Some(NextStep::Begin { number, threshold, canaries }) = next_step(&strategy, &rollout, affected, now)
        else {
            break;
        };
        if number <= rollout.step {
            break;
        }
        rollout.step = number;
        rollout.internal.threshold = threshold.to_string();
        rollout.canaries.extend(canaries.iter().map(ToString::to_string));
    }
    steps
}
