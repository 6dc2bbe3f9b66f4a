//! Whether a collector delivers its data, according to its [reports](opamp::data_flow).
//!
//! | question | who asks | module |
//! |---|---|---|
//! | What did the agent deliver with the last good revision, and is a report news? | its replica | [`tracker`] |
//! | What is worse than before? | its replica | [`comparison`] |
//! | What does the condition `DataFlowing` say? | its replica | [`condition`] |
//! | Is the update to blame, given what the other agents report? | the leader | `rollout::data_check` |
//! | How much data passes a fleet? | the leader | [`throughput`] |

pub mod comparison;
mod condition;
#[cfg(test)]
mod tests;
pub mod throughput;
pub mod tracker;

use jiff::Timestamp;
use opamp::data_flow::{Period, Signal};
use opamp_operator_api::reasons::AgentReason;
use serde::{Deserialize, Serialize};

use self::comparison::{Comparison, Finding};
use crate::agent_facts::{AgentFacts, wire};

/// What the leader knows about the data of an agent that reports its counters.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct FlowFacts {
    /// When the replica got the report. `None` before the first one.
    pub reported_at: Option<Timestamp>,
    /// The reason of the condition `DataFlowing`. `None` until a report has decided it.
    #[serde(with = "wire::reason")]
    pub reason: Option<AgentReason>,
    /// The counters. `None` if the agent cannot read them.
    pub period: Option<Period>,
    /// The result for the agent's revision. `None` if the agent had not applied it.
    pub comparison: Option<Comparison>,
    /// The traffic before the last attempt of a rollout that the replica knew of. `None` until there were counters.
    pub arrivals_before: Option<ArrivalsBefore>,
}

/// What arrived at an agent before an attempt of a rollout began.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ArrivalsBefore {
    /// The rollout epoch at the start of the attempt.
    pub attempt: i64,
    /// The items of each signal in a minute.
    pub per_minute: [u64; Signal::ALL.len()],
}

/// What the counters say about the revision that an agent has now.
pub enum Measurement<'a> {
    /// The agent reports no counters. If it did so before the update, there are findings about that.
    Unavailable(&'a [Finding]),
    /// It has not reported them since it has applied the revision.
    Awaited,
    /// It has.
    Taken(&'a Period, &'a Comparison),
}

impl FlowFacts {
    /// Returns an upper bound of the memory in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let period = self.period.as_ref().map_or(0, Period::heap_bytes);
        size_of::<Self>() + period + self.comparison.as_ref().map_or(0, Comparison::memory_bytes)
    }

    /// Keeps only the first exporter of each signal and the worst finding, to save memory.
    pub fn shrink(&mut self) {
        for flow in self.period.iter_mut().flat_map(|period| &mut period.signals) {
            flow.exporters.truncate(1);
            flow.exporters.shrink_to_fit();
        }
        if let Some(comparison) = &mut self.comparison {
            comparison.findings.truncate(1);
            comparison.findings.shrink_to_fit();
        }
    }
}

impl AgentFacts {
    /// Returns what the counters say about the agent's revision.
    #[must_use]
    pub fn measurement(&self) -> Measurement<'_> {
        let Some(flow) = &self.flow else { return Measurement::Unavailable(&[]) };
        let is_recent = self.revision.as_ref().is_some_and(|revision| Some(revision.since) <= flow.reported_at);
        match (&flow.period, &flow.comparison) {
            (Some(period), Some(comparison)) if is_recent => Measurement::Taken(period, comparison),
            (None, Some(comparison)) if is_recent => Measurement::Unavailable(&comparison.findings),
            (_, _) => Measurement::Awaited,
        }
    }

    /// Returns of how many signals the agent has lately sent items, without any trouble.
    #[must_use]
    pub fn flowing_signals(&self) -> usize {
        let Some(flow) = &self.flow else { return 0 };
        if flow.reason != Some(AgentReason::Flowing) {
            return 0;
        }
        let signals = flow.period.iter().flat_map(|period| &period.signals);
        signals.filter(|signal| signal.exporters.iter().any(|exporter| exporter.sent > 0)).count()
    }

    /// Returns whether the condition `DataFlowing` is `False`.
    #[must_use]
    pub fn loses_data(&self) -> bool {
        self.flow.as_ref().and_then(|flow| flow.reason).is_some_and(condition::is_loss)
    }
}
