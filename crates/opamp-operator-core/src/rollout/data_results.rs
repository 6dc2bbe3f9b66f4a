//! Adds up what the counters say about the agents in a step.

use opamp_operator_api::{
    data_check::{AcceptedLoss, DataFlowResult, DataFlowStatus},
    reasons::FleetReason,
};

use super::data_check::DataVerdict;
use crate::agent_facts::AgentFacts;

/// The verdicts about data of all agents in a step.
#[derive(Default)]
pub(super) struct DataResults {
    /// The agents that hold the rollout up.
    pub held: i64,
    /// The first of them, in words. An outage comes before a change, because it can look like one.
    example: Option<(AcceptedLoss, String)>,
    /// The agents whose result is open.
    pub measuring: i64,
    pub flowing: i64,
    lost: i64,
    without_evidence: i64,
    without_counters: i64,
}

impl DataResults {
    pub fn add(&mut self, agent: &AgentFacts, verdict: DataVerdict<'_>) {
        match verdict {
            DataVerdict::Flowing => self.flowing += 1,
            DataVerdict::NoEvidence => self.without_evidence += 1,
            DataVerdict::NoCounters => self.without_counters += 1,
            DataVerdict::Measuring(_) => self.measuring += 1,
            DataVerdict::Lost(_) => self.lost += 1,
            DataVerdict::Held(loss, finding) => {
                self.held += 1;
                let shown = self.example.as_ref().map(|(shown, _)| *shown);
                let is_first_outage = loss == AcceptedLoss::Outage && shown != Some(AcceptedLoss::Outage);
                if shown.is_none() || is_first_outage {
                    let name =
                        agent.attributes.get("host.name").map_or_else(|| format!("agent {}", agent.uid), String::from);
                    self.example = Some((loss, format!("on {name}, {}", finding.message)));
                }
            }
        }
    }

    /// Returns the loss that the status shows, if `failed` other agents leave too little of what the step tolerates.
    pub fn shown_loss(&self, failed: i64, tolerated: i64) -> Option<AcceptedLoss> {
        if failed + self.held <= tolerated {
            return None;
        }
        self.example.as_ref().map(|(loss, _)| *loss)
    }

    /// Returns why the step waits, if it does so for [a loss](Self::shown_loss).
    pub fn obstacle(&self, failed: i64, tolerated: i64) -> Option<FleetReason> {
        let loss = self.shown_loss(failed, tolerated)?;
        Some(if loss == AcceptedLoss::Outage { FleetReason::BackendDown } else { FleetReason::DataChanged })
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
        let is_held = matches!(result, DataFlowResult::BackendDown | DataFlowResult::Changed);
        let example = if is_held { self.example.as_ref() } else { None };
        Some(DataFlowStatus { result, message: example.map(|(_, message)| message.clone()).unwrap_or_default() })
    }
}
