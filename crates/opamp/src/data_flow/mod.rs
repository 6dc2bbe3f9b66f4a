//! The custom capability with which a collector says how much data it receives and delivers. `docs/data-flow.md`
//! specifies it.
//!
//! The agent's side feeds [`meter::Meter`] with the collector's counters, and sends the [`Report`]s that it returns.
//! Each report is complete by itself, so a server needs no earlier one.

mod history;
pub mod meter;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, fmt};

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{messages::CustomMessage, text::shorten};

/// The name of the capability.
pub const CAPABILITY: &str = "dev.opamp.dataflow";

/// The type of its only message.
const REPORT_TYPE: &str = "report";

/// The longest time that a [`Period`] covers, in seconds.
pub const PERIOD_SECONDS: u32 = 300;

/// The longest delay of an exporter, in seconds. It must leave a part of the period in which items are due.
pub const DELAY_LIMIT: u32 = 240;

/// Maximum number of exporters of one signal.
pub const EXPORTERS_LIMIT: usize = 16;

/// Maximum length of an exporter's name in bytes.
const NAME_LIMIT: usize = 64;

/// Maximum size of a report in bytes. One with all exporters and the longest names and numbers has 28 kB.
const REPORT_LIMIT: usize = 32 << 10;

/// What a collector has done with its data.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Report {
    /// The end of the present run. `None` if the counters cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<Period>,
    /// The end of the last run with another configuration or executable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<Period>,
}

/// The last [`PERIOD_SECONDS`] of a run. A run begins with each start or reload, because the counters do.
///
/// Usual lists are stored inline. A server keeps three periods for each agent, and each allocation costs it a cache miss.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Period {
    /// A number that differs between runs.
    pub run: u32,
    /// How long the run has lasted.
    pub age_seconds: u32,
    /// The signals that have a pipeline, each once.
    pub signals: SmallVec<[SignalFlow; Signal::ALL.len()]>,
}

/// A kind of telemetry, named after the items that the collector counts.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Signal {
    /// Traces.
    Spans,
    /// Metrics.
    MetricPoints,
    /// Logs.
    LogRecords,
}

/// The items of one signal in a period.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SignalFlow {
    /// The signal.
    pub signal: Signal,
    /// A number that changes with everything that decides what arrives: the receivers, the extensions, the executable.
    #[serde(default)]
    pub intake: u32,
    /// The items that the receivers have accepted.
    #[serde(default)]
    pub accepted: u64,
    /// The items that the receivers have refused.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub refused: u64,
    /// How many items arrive in a minute at the end of the period.
    #[serde(default)]
    pub per_minute: u64,
    /// The least that has arrived. `None` if the traffic is too irregular, or the period too short to tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floor: Option<Floor>,
    /// Whether the receivers refuse items.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Trouble>,
    /// The exporters in the pipelines of the signal, without connectors.
    #[serde(default)]
    pub exporters: SmallVec<[ExporterFlow; 1]>,
}

/// In any stretch of `seconds` within the period, at least `items` have arrived.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Floor {
    /// The length of a stretch, up to [`Self::LONGEST`].
    pub seconds: u32,
    /// The number of items.
    pub items: u64,
}

/// The items of one signal at one exporter.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExporterFlow {
    /// The exporter's ID in the configuration, such as `otlphttp/backup`.
    pub name: Box<str>,
    /// How long processors, connectors and the exporter may hold an item back on purpose.
    #[serde(skip_serializing_if = "is_zero")]
    pub delay_seconds: u32,
    /// The items that the receivers in front of this exporter have accepted.
    pub received: u64,
    /// Those of them that arrived so long ago that they should have left.
    pub due: u64,
    /// The items that the backend has taken.
    pub sent: u64,
    /// The items that the exporter has given up.
    #[serde(skip_serializing_if = "is_zero")]
    pub failed: u64,
    /// Whether it has sent anything in this run, also before the period.
    pub has_sent: bool,
    /// Whether it fails or stalls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Trouble>,
}

/// A fault that has lasted for ten seconds.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Trouble {
    /// More than a fifth of the latest items have failed, or were refused.
    Failing,
    /// Items wait, and none leaves.
    Stalled,
    /// One of these has ended within the last minute.
    Recovered,
}

impl Report {
    /// Returns the message that carries the report.
    #[must_use]
    pub fn encode(&self) -> CustomMessage {
        // Only a map with other keys than texts can fail.
        let data = serde_json::to_vec(self).unwrap_or_default();
        CustomMessage { capability: CAPABILITY.into(), r#type: REPORT_TYPE.into(), data: data.into() }
    }

    /// Reads a message of this capability, and cuts it to the limits. `None` if it is no valid report.
    #[must_use]
    pub fn decode(message: &CustomMessage) -> Option<Self> {
        if message.r#type != REPORT_TYPE || message.data.len() > REPORT_LIMIT {
            return None;
        }
        let mut report: Self = serde_json::from_slice(&message.data).ok()?;
        report.periods().for_each(Period::limit);
        Some(report)
    }

    /// Replaces the name of each exporter, and limits the result to a short line.
    pub fn rename_exporters(&mut self, rename: impl Fn(&str) -> Cow<'_, str>) {
        for exporter in self.periods().flat_map(|period| &mut period.signals).flat_map(|flow| &mut flow.exporters) {
            let name = rename(&exporter.name);
            let is_short_line = name.len() <= NAME_LIMIT && !name.contains(char::is_control);
            if is_short_line && *name == *exporter.name {
                continue;
            }
            exporter.name = shorten(&name.replace(char::is_control, " "), NAME_LIMIT).into();
        }
        self.periods().for_each(Period::limit);
    }

    fn periods(&mut self) -> impl Iterator<Item = &mut Period> {
        self.current.iter_mut().chain(&mut self.before)
    }
}

impl Period {
    /// Returns the length of the period in seconds, at least 1.
    #[must_use]
    pub fn seconds(&self) -> u32 {
        self.age_seconds.clamp(1, PERIOD_SECONDS)
    }

    /// Returns the items of a signal, if it has a pipeline.
    #[must_use]
    pub fn signal(&self, signal: Signal) -> Option<&SignalFlow> {
        self.signals.iter().find(|flow| flow.signal == signal)
    }

    /// Returns the exporters of all signals.
    pub fn exporters(&self) -> impl Iterator<Item = &ExporterFlow> {
        self.signals.iter().flat_map(|flow| &flow.exporters)
    }

    /// Returns whether any exporter has sent an item in the period.
    #[must_use]
    pub fn has_sent_items(&self) -> bool {
        self.exporters().any(|exporter| exporter.sent > 0)
    }

    /// Returns how many of these items are in an average minute of the period.
    #[must_use]
    pub fn per_minute(&self, items: u64) -> u64 {
        items.saturating_mul(60) / u64::from(self.seconds())
    }

    /// Returns the memory that the period needs beyond its own size, in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        /// The allocator rounds each name up.
        const OVERHEAD: usize = 16;
        let lists = self.signals.iter().map(|flow| &flow.exporters).filter(|exporters| exporters.spilled());
        let listed: usize = lists.map(SmallVec::capacity).sum();
        let names: usize = self.exporters().map(|exporter| exporter.name.len() + OVERHEAD).sum();
        listed * size_of::<ExporterFlow>() + names
    }

    fn limit(&mut self) {
        self.signals.sort_by_key(|flow| flow.signal);
        self.signals.dedup_by_key(|flow| flow.signal);
        self.signals.shrink_to_fit();
        for flow in &mut self.signals {
            flow.floor.take_if(|floor| floor.seconds == 0 || floor.seconds > Floor::LONGEST);
            // An agent must not speak twice about one exporter.
            flow.exporters.sort_by(|one, other| one.name.cmp(&other.name));
            flow.exporters.dedup_by(|one, other| one.name == other.name);
            flow.exporters.truncate(EXPORTERS_LIMIT);
            flow.exporters.shrink_to_fit();
            for exporter in &mut flow.exporters {
                exporter.delay_seconds = exporter.delay_seconds.min(DELAY_LIMIT);
            }
        }
    }
}

impl Signal {
    /// All signals. `signal as usize` is the place in this list.
    pub const ALL: [Self; 3] = [Self::Spans, Self::MetricPoints, Self::LogRecords];

    /// Returns the word in the names of the collector's counters.
    #[must_use]
    pub const fn counter_suffix(self) -> &'static str {
        match self {
            Self::Spans => "spans",
            Self::MetricPoints => "metric_points",
            Self::LogRecords => "log_records",
        }
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Spans => "spans",
            Self::MetricPoints => "metric points",
            Self::LogRecords => "log records",
        })
    }
}

impl SignalFlow {
    /// Returns the items that were accepted or refused.
    #[must_use]
    pub fn arrived(&self) -> u64 {
        self.accepted.saturating_add(self.refused)
    }

    /// Returns the exporter with this name.
    #[must_use]
    pub fn exporter(&self, name: &str) -> Option<&ExporterFlow> {
        self.exporters.iter().find(|exporter| *exporter.name == *name)
    }

    /// Returns the exporters that lead to a backend.
    pub fn delivering_exporters(&self) -> impl Iterator<Item = &ExporterFlow> + Clone {
        self.exporters.iter().filter(|exporter| has_backend(&exporter.name))
    }
}

impl Floor {
    /// The longest stretch in seconds. Receivers scrape once a minute by default.
    pub const LONGEST: u32 = 64;
}

impl ExporterFlow {
    /// Returns the items that the pipelines have passed to the exporter, and that it is done with.
    #[must_use]
    pub fn finished(&self) -> u64 {
        self.sent.saturating_add(self.failed)
    }
}

impl Trouble {
    /// Returns whether the fault has not ended.
    #[must_use]
    pub fn lasts(self) -> bool {
        self != Self::Recovered
    }
}

/// Returns the type in the ID of a component, such as `otlphttp` in `otlphttp/backup`.
#[must_use]
pub fn component_type(id: &str) -> &str {
    id.split_once('/').map_or(id, |(kind, _)| kind)
}

/// Returns whether an exporter takes the data anywhere. `debug` counts its items as sent all the same.
fn has_backend(exporter: &str) -> bool {
    !matches!(component_type(exporter), "nop" | "debug" | "logging")
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}
