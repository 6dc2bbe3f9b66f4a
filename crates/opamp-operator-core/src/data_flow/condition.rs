//! The condition `DataFlowing`. Each change costs a write, so it has no numbers, and outlasts a restart of the collector.

use opamp::data_flow::{PERIOD_SECONDS, Period, Trouble, component_type};
use opamp_operator_api::{condition::ConditionStatus, reasons::AgentReason};

/// Returns the reason and the message for a report. `None` if the previous ones stay, because the run is too young.
#[must_use]
pub fn condition(period: Option<&Period>, previous: Option<AgentReason>) -> Option<(AgentReason, String)> {
    let Some(period) = period else {
        return Some((AgentReason::NoCounters, "the agent cannot read the counters of its collector".into()));
    };
    if let Some(loss) = loss(period) {
        return Some(loss);
    }
    if period.exporters().any(|exporter| exporter.sent > 0) {
        return Some((AgentReason::Flowing, String::new()));
    }
    // A fault of the previous run says nothing about this one.
    if period.age_seconds < PERIOD_SECONDS && previous.is_none_or(|reason| reason == AgentReason::Flowing) {
        return None;
    }
    Some((AgentReason::NoTraffic, "no exporter has sent anything lately".into()))
}

pub(super) fn is_loss(reason: AgentReason) -> bool {
    reason.verdict() == ConditionStatus::False
}

fn loss(period: &Period) -> Option<(AgentReason, String)> {
    for flow in &period.signals {
        for exporter in &flow.exporters {
            let (name, signal) = (&exporter.name, flow.signal);
            match exporter.trouble {
                Some(Trouble::Failing) => {
                    return Some((AgentReason::ExporterFailing, format!("exporter {name} fails to send {signal}")));
                }
                Some(Trouble::Stalled) => {
                    return Some((AgentReason::ExporterStalled, format!("{signal} wait at exporter {name}")));
                }
                Some(Trouble::Recovered) | None => {}
            }
        }
    }
    if let Some(flow) = period.signals.iter().find(|flow| flow.trouble.is_some_and(Trouble::lasts)) {
        return Some((AgentReason::ReceiverRefusing, format!("the receivers refuse {}", flow.signal)));
    }
    let has_received = period.exporters().any(|exporter| exporter.received > 0);
    let discards_all = period.exporters().all(|exporter| component_type(&exporter.name) == "nop");
    (has_received && discards_all).then(|| (AgentReason::NothingExported, "all data goes to the exporter nop".into()))
}
