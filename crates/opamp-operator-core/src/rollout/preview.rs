//! Lists the steps that an attempt takes if all agents succeed and stay connected.

use std::time::Duration;

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::rollout::{RolloutStatus, RolloutStrategy};

use super::steps::{NextStep, next_step};
use crate::rollout::{affected_agents::AffectedAgent, order::Threshold};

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
    let mut steps = Vec::new();
    let connected = affected.iter().filter(|member| member.agent.is_connected());
    while connected.clone().next().is_some() {
        if let Some(step) = strategy.step(rollout.step_number()) {
            let given = connected.clone().filter(|member| Threshold::of(&rollout).includes(member.position(&rollout)));

            let duration = (rollout.at_once || !step.is_manual()).then(|| step.soak_time());
            steps.push(StepPreview { agents: given.map(|member| member.agent.uid).collect(), duration });
        }
        match next_step(&strategy.steps, &rollout, affected, now) {
            NextStep::Begin(number, threshold) if number > rollout.step_number() => {
                (rollout.step, rollout.threshold) =
                    (format!("{number}/{}", strategy.steps.len()), threshold.to_string());
            }
            NextStep::Begin(..) | NextStep::Wait | NextStep::Complete => break,
        }
    }
    steps
}
