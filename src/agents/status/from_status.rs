//! Reads back from a status what an earlier process or another replica knew about an agent.

use opamp::{
    offers::PerKind,
    reports::{AgentRecord, Attributes, ComponentsSummary},
};
use opamp_operator_api::agent::AgentStatus;

use super::offers::status_rules;

/// Returns those reports in a status that affect what the agent is offered. Skips invalid values, because the agent will
/// report them again.
#[must_use]
pub fn record_from_status(status: &AgentStatus) -> AgentRecord {
    AgentRecord {
        description: status.attributes.as_ref().map(|attributes| Attributes {
            identifying: attributes.identifying.clone().into_iter().collect(),
            non_identifying: attributes.non_identifying.clone().into_iter().collect(),
        }),
        offers: PerKind::from_fn(|kind| (status_rules(kind).read_back)(status).unwrap_or_default()),
        available_components: available_components(status).map(Box::new),
        ..AgentRecord::default()
    }
}

fn available_components(status: &AgentStatus) -> Option<ComponentsSummary> {
    let reported = status.available_components.as_ref()?;
    let count = reported.count.and_then(|count| usize::try_from(count).ok());
    Some(ComponentsSummary { hash: hex::decode(&reported.hash).ok()?, count, names: None })
}
