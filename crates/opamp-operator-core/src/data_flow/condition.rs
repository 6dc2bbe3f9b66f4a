//! The condition `DataFlowing`. Each change costs a write, so it has no numbers, and outlasts a restart of the collector.

use jiff::SignedDuration;
use opamp::data_flow::{PERIOD_SECONDS, Period, Trouble, component_type};
use opamp_operator_api::{condition::ConditionStatus, reasons::AgentReason};

use super::FlowFacts;

/// Data that comes once in ten minutes must not cost two writes each time.
const LONGEST_QUIET_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Returns the reason after a report. `None` while the first run is too young to tell. `quiet_time` is the time since a
/// report has last shown that items leave.
pub(super) fn next_reason(
    period: Option<&Period>,
    previous: Option<AgentReason>,
    quiet_time: SignedDuration,
) -> Option<AgentReason> {
    let Some(period) = period else { return Some(AgentReason::NoCounters) };
    if let Some((reason, _)) = loss(period) {
        return Some(reason);
    }
    if period.has_sent_items() {
        return Some(AgentReason::Flowing);
    }
    match previous {
        Some(AgentReason::Flowing) if quiet_time < LONGEST_QUIET_TIME => previous,
        None if period.age_seconds < PERIOD_SECONDS => None,
        Some(_) | None => Some(AgentReason::NoTraffic),
    }
}

impl FlowFacts {
    /// Returns the reason and the message of the condition. `known` are those that the agent's object has.
    #[must_use]
    pub fn condition(&self, known: Option<(AgentReason, String)>) -> Option<(AgentReason, String)> {
        let reason = match (self.reason, &known) {
            (Some(reason), _) => reason,
            // A fault of an earlier run says nothing about this one.
            (None, Some((reason, _))) if is_loss(*reason) && self.reported_at.is_some() => AgentReason::NoTraffic,
            (None, _) => return known,
        };
        let message = match reason {
            AgentReason::NoCounters => "the agent cannot read the counters of its collector".into(),
            AgentReason::NoTraffic => "no exporter has sent anything lately".into(),
            _ => self.period.as_ref().and_then(loss).map(|(_, message)| message).unwrap_or_default(),
        };
        Some((reason, message))
    }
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
