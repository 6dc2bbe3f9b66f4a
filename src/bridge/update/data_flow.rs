//! Passes an agent's reports about its data to its facts.

use std::sync::Arc;

use opamp::{
    data_flow::{CAPABILITY, Period, Report},
    session::OneTimeMessage,
};
use opamp_operator_core::{
    agent_facts::AgentFacts,
    data_flow::tracker::{FleetState, Precision},
};

use super::AgentUpdate;
use crate::agents::writer::queue::Urgency;

/// The [heap](Period::heap_bytes) of a period with three signals and two exporters each. A client without memory gets no
/// more.
const USUAL_BYTES: usize = 640;

impl AgentUpdate<'_> {
    /// Keeps a report for the end of the decision. Returns any other message.
    pub(super) fn take_report(&mut self, message: OneTimeMessage) -> Option<OneTimeMessage> {
        match message {
            OneTimeMessage::Custom(custom) if custom.capability == CAPABILITY => {
                self.flow_report = Some(custom);
                None
            }
            other => Some(other),
        }
    }

    /// Adds the report of this decision to the next facts. They say which revision it is about.
    pub(super) fn follow_data_flow(&mut self, next: &mut AgentFacts) {
        let fleet = if self.state.announces_data_flow() { self.state.admitting_fleet().cloned() } else { None };
        let Some(fleet) = fleet else {
            self.state.flow = None;
            return;
        };
        // An object has no counters, so only the facts of this replica count.
        let previous = self.state.facts.as_ref().and_then(|facts| facts.flow.clone());
        let reason_before = previous.as_ref().and_then(|flow| flow.reason);
        next.flow = Some(previous.unwrap_or_default());

        let Some(mut report) = self.flow_report.as_ref().and_then(Report::decode) else { return };
        let is_large = report.current.as_ref().map_or(0, Period::heap_bytes) > USUAL_BYTES;
        if is_large && self.state.memory.account().is_overdrawn() {
            next.is_report_refused = true;
            return;
        }
        report.rename_exporters(|name| fleet.redact(name));
        let good_revision = fleet.last_good.as_ref().map(|good| good.hash.as_str());
        let precision = self.inputs.precisions.get(&fleet.uid).copied().unwrap_or(Precision::Fine);
        let fleet = FleetState { good_revision, attempt: fleet.last_attempt_epoch(), precision };
        let Some(flow) = self.state.flow.get_or_insert_default().receive(report, next, fleet, self.now.wall) else {
            return;
        };
        if flow.reason != reason_before {
            self.write(Urgency::Other);
        }
        next.flow = Some(Arc::new(flow));
    }
}
