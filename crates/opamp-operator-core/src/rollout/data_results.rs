//! Adds up what the counters say about the agents in a step.

use std::collections::BTreeSet;

use opamp::text::shorten;
use opamp_operator_api::{
    data_check::{AcceptedLoss, DataFlowResult, DataFlowStatus},
    reasons::FleetReason,
};

use super::data_check::{DataCheck, DataVerdict};
use crate::{agent_facts::AgentFacts, data_flow::comparison::Finding};

/// The API server refuses a status with a longer `dataFlow.message`.
const MESSAGE_LIMIT: usize = 2_048;

/// The verdicts about data of all agents in a step.
#[derive(Default)]
pub(super) struct DataResults {
    /// The agents that hold the rollout up.
    pub held: i64,
    /// The first of them. An outage comes before a change, because it can look like one.
    example: Option<Example>,
    /// The agents whose result is open.
    pub measuring: i64,
    pub flowing: i64,
    lost: i64,
    without_evidence: i64,
    without_counters: i64,
}

/// What the status says about one agent, and so what a `continue` accepts.
pub(super) struct Example {
    pub losses: BTreeSet<AcceptedLoss>,
    message: String,
}

impl Example {
    fn new(agent: &AgentFacts, findings: &[(AcceptedLoss, &Finding)]) -> Self {
        let name = agent.attributes.get("host.name").map_or_else(|| format!("agent {}", agent.uid), String::from);
        let messages: Vec<_> = findings.iter().map(|(_, finding)| &*finding.message).collect();
        let message = shorten(&format!("on {name}, {}", messages.join(", and ")), MESSAGE_LIMIT);
        Self { losses: findings.iter().map(|(loss, _)| *loss).collect(), message }
    }

    fn is_outage(&self) -> bool {
        self.losses.contains(&AcceptedLoss::Outage)
    }
}

impl DataResults {
    pub fn add(&mut self, agent: &AgentFacts, verdict: DataVerdict<'_>, check: &DataCheck<'_>) {
        match verdict {
            DataVerdict::Flowing => self.flowing += 1,
            DataVerdict::NoEvidence => self.without_evidence += 1,
            DataVerdict::NoCounters => self.without_counters += 1,
            DataVerdict::Measuring(_) => self.measuring += 1,
            DataVerdict::Lost(_) => self.lost += 1,
            DataVerdict::Held(AcceptedLoss::Outage, finding) => {
                self.held += 1;
                if !self.example.as_ref().is_some_and(Example::is_outage) {
                    self.example = Some(Example::new(agent, &[(AcceptedLoss::Outage, finding)]));
                }
            }
            DataVerdict::Held(..) => {
                self.held += 1;
                self.example.get_or_insert_with(|| Example::new(agent, &check.changes(agent)));
            }
        }
    }

    /// Returns the agent that the status shows, if `failed` other agents leave too little of what the step tolerates.
    pub fn shown(&self, failed: i64, tolerated: i64) -> Option<&Example> {
        if failed + self.held <= tolerated { None } else { self.example.as_ref() }
    }

    /// Returns why the step waits, if it does so for [an agent's data](Self::shown).
    pub fn obstacle(&self, failed: i64, tolerated: i64) -> Option<FleetReason> {
        let example = self.shown(failed, tolerated)?;
        Some(if example.is_outage() { FleetReason::BackendDown } else { FleetReason::DataChanged })
    }

    /// Returns `status.rollout.dataFlow`. `None` while no agent runs the update.
    pub fn status(&self, failed: i64, tolerated: i64, accepted: &[AcceptedLoss]) -> Option<DataFlowStatus> {
        if self.lost > 0 && failed > tolerated {
            return Some(DataFlowStatus { result: DataFlowResult::Lost, message: String::new() });
        }
        let result = match self.obstacle(failed, tolerated) {
            Some(FleetReason::BackendDown) => DataFlowResult::BackendDown,
            Some(_) => DataFlowResult::Changed,
            None if !accepted.is_empty() => DataFlowResult::Accepted,
            None if self.flowing > 0 => DataFlowResult::Flowing,
            None if self.measuring > 0 => DataFlowResult::Measuring,
            None if self.without_evidence > 0 => DataFlowResult::NoTraffic,
            None if self.without_counters > 0 => DataFlowResult::NoCounters,
            None => return None,
        };
        let message = self.shown(failed, tolerated).map(|example| example.message.clone());
        Some(DataFlowStatus { result, message: message.unwrap_or_default() })
    }
}
