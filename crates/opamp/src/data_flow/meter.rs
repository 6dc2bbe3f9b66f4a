//! Turns the counters of one run of a collector into [`Period`]s, and decides when one is worth sending.

use std::{collections::BTreeMap, time::Duration};

use super::{
    DELAY_LIMIT, EXPORTERS_LIMIT, ExporterFlow, Floor, NAME_LIMIT, PERIOD_SECONDS, Period, Signal, SignalFlow, Trouble,
    has_backend, history::History,
};
use crate::text::shorten;

/// How often to read the counters. The shortest stretch of a [`Floor`] has two readings.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two reports, in seconds. They take the place of heartbeats.
pub const REPORT_INTERVAL: u32 = 30;

/// The same for a young run whose data does not flow yet, because a rollout waits for it.
const SHORTEST_INTERVAL: u32 = 5;

/// A symptom that ends within this many seconds is no trouble. An exporter's first retry follows after five.
const TROUBLE_AFTER: u32 = 10;

/// How long a trouble is remembered, in seconds. After an outage, an exporter may take 45 s to try again.
const RECOVERY_SECONDS: u32 = 60;

/// The length in seconds of the stretch in which the latest failures and arrivals are counted.
const RECENT_SECONDS: u32 = 20;

/// How long an item may take to reach its backend without any delay on purpose, in seconds.
const TRANSIT_SECONDS: u32 = 5;

/// Fewer items do not show whether there is a filter.
const TELLING_ITEMS: u64 = 20;

/// The lengths that a [`Floor`] can have.
const STRETCHES: [u32; 8] = [4, 8, 12, 16, 24, 32, 48, Floor::LONGEST];

/// The counters of each signal that has a pipeline, since the start of the run.
pub type Reading = BTreeMap<Signal, SignalReading>;

/// The counters of one signal.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SignalReading {
    /// See [`SignalFlow::intake`].
    pub intake: u32,
    /// The items that all receivers have accepted.
    pub accepted: u64,
    /// The items that all receivers have refused.
    pub refused: u64,
    /// The exporters by name.
    pub exporters: BTreeMap<String, ExporterReading>,
}

/// The counters of one exporter for one signal.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ExporterReading {
    /// See [`ExporterFlow::delay_seconds`].
    pub delay_seconds: u32,
    /// The part of the delay that an item spends in the exporter's queue.
    pub queue_delay_seconds: u32,
    /// The items that the receivers in front of it have accepted.
    pub received: u64,
    /// The items that the backend has taken.
    pub sent: u64,
    /// The items that it could not send or queue.
    pub failed: u64,
    /// The size of its queue now. `None` if it has no queue.
    pub queue: Option<u64>,
}

/// The recent history of one run.
#[derive(Debug)]
pub struct Meter {
    run: u32,
    /// The age of the run at the last reading, in seconds.
    age: u32,
    signals: BTreeMap<Signal, SignalMeter>,
    /// `None` if a report is due at once.
    reported_at: Option<u32>,
    /// The result of [`Self::passing_exporters`] at that time.
    reported_passing: Option<usize>,
}

#[derive(Debug, Default)]
struct SignalMeter {
    intake: u32,
    accepted: History,
    refused: History,
    symptoms: Symptoms,
    exporters: BTreeMap<String, ExporterMeter>,
}

#[derive(Debug, Default)]
struct ExporterMeter {
    delay_seconds: u32,
    received: History,
    sent: History,
    failed: History,
    /// Since when the queue has had items, and none has left.
    blocked_since: Option<u32>,
    symptoms: Symptoms,
}

/// Decides when a symptom has lasted long enough to be a trouble.
#[derive(Debug, Default)]
struct Symptoms {
    since: Option<u32>,
    troubled_at: Option<u32>,
    trouble: Option<Trouble>,
}

impl Meter {
    /// Creates the meter of a run whose counters are at 0. `run` must differ from that of the previous runs.
    #[must_use]
    pub fn new(run: u32) -> Self {
        Self { run, age: 0, signals: BTreeMap::new(), reported_at: None, reported_passing: None }
    }

    /// Returns whether a counter has fallen, so that the reading belongs to another run.
    #[must_use]
    pub fn has_restarted(&self, reading: &Reading) -> bool {
        reading.iter().any(|(signal, counters)| self.signals.get(signal).is_some_and(|meter| meter.exceeds(counters)))
    }

    /// Adds the counters at this age of the run.
    pub fn record(&mut self, reading: &Reading, age: Duration) {
        let troubles = self.troubles();
        self.age = u32::try_from(age.as_secs()).unwrap_or(u32::MAX).max(self.age);
        for (signal, counters) in reading {
            self.signals.entry(*signal).or_default().record(counters, self.age);
        }
        // A rollout asks the other agents whether they have the same trouble, and takes their silence for a no.
        if self.troubles() != troubles {
            self.mark_due();
        }
    }

    /// Returns whether the server should get the period now.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let is_settled = self.reported_passing.is_some() && self.reported_passing == self.passing_exporters();
        let interval =
            if is_settled { REPORT_INTERVAL } else { (self.age / 4).clamp(SHORTEST_INTERVAL, REPORT_INTERVAL) };
        self.reported_at.is_none_or(|last| self.age - last >= interval)
    }

    /// Makes the next report due at once, for example because the server has changed.
    pub fn mark_due(&mut self) {
        self.reported_at = None;
    }

    /// Records that the period is on its way to the server.
    pub fn mark_reported(&mut self) {
        self.reported_at = Some(self.age);
        self.reported_passing = self.passing_exporters();
    }

    /// Returns the period that ends with the last reading.
    #[must_use]
    pub fn period(&self) -> Period {
        let signals = self.signals.iter().map(|(signal, meter)| meter.flow(*signal, self.age));
        Period { run: self.run, age_seconds: self.age, signals: signals.collect() }
    }

    /// Returns how many exporters have sent at least half of their items. `None` if none has, or another one has not.
    fn passing_exporters(&self) -> Option<usize> {
        if self.signals.values().any(|signal| signal.refused.latest() > 0) {
            return None;
        }
        let mut passing = 0;
        for exporter in self.signals.values().flat_map(|signal| signal.exporters.values()) {
            let (received, sent) = (exporter.received.latest(), exporter.sent.latest());
            if exporter.failed.latest() > 0 || sent < received.div_ceil(2) {
                return None;
            }
            passing += usize::from(sent > 0);
        }
        (passing > 0).then_some(passing)
    }

    fn troubles(&self) -> Vec<Option<Trouble>> {
        let mut troubles = Vec::new();
        for signal in self.signals.values() {
            troubles.push(signal.symptoms.trouble);
            troubles.extend(signal.exporters.values().map(|exporter| exporter.symptoms.trouble));
        }
        troubles
    }
}

impl SignalMeter {
    fn exceeds(&self, counters: &SignalReading) -> bool {
        let has_sent_less = |(name, exporter): (&String, &ExporterReading)| {
            self.exporters.get(name).is_some_and(|meter| exporter.sent < meter.sent.latest())
        };
        counters.accepted < self.accepted.latest()
            || counters.refused < self.refused.latest()
            || counters.exporters.iter().any(has_sent_less)
    }

    fn record(&mut self, counters: &SignalReading, age: u32) {
        self.intake = counters.intake;
        self.accepted.record(counters.accepted, age);
        self.refused.record(counters.refused, age);
        self.symptoms.follow(is_failing(&self.accepted, &self.refused, age).then_some(Trouble::Failing), age);
        for (name, exporter) in &counters.exporters {
            if self.exporters.len() < EXPORTERS_LIMIT || self.exporters.contains_key(name) {
                self.exporters.entry(name.clone()).or_default().record(name, exporter, age);
            }
        }
    }

    fn flow(&self, signal: Signal, age: u32) -> SignalFlow {
        SignalFlow {
            signal,
            intake: self.intake,
            accepted: self.accepted.growth(PERIOD_SECONDS, age),
            refused: self.refused.growth(PERIOD_SECONDS, age),
            per_minute: self.per_minute(age),
            floor: self.floor(age),
            trouble: self.symptoms.trouble,
            exporters: self.exporters.iter().map(|(name, exporter)| exporter.flow(name, age)).collect(),
        }
    }

    fn per_minute(&self, age: u32) -> u64 {
        // Traffic that has stopped has no floor now, but it had one.
        let Some(arrived_at) = self.accepted.changed_at().max(self.refused.changed_at()) else { return 0 };
        // Two stretches even out bursts. Without a floor, only the whole period does.
        let recent = self.floor(arrived_at).map_or(PERIOD_SECONDS, |floor| RECENT_SECONDS.max(2 * floor.seconds));
        let seconds = recent.min(age).max(1);
        self.arrived(seconds, age).saturating_mul(60) / u64::from(seconds)
    }

    /// Returns the shortest floor that has a quarter of the average traffic, or else the longest that has any.
    fn floor(&self, age: u32) -> Option<Floor> {
        let period = age.min(PERIOD_SECONDS);
        let arrived = u128::from(self.arrived(period, age));
        let mut longest = None;
        for seconds in STRETCHES.into_iter().filter(|seconds| 2 * seconds <= period) {
            let items = (age - period + seconds..=age).map(|end| self.arrived(seconds, end)).min()?;
            if items == 0 {
                continue;
            }
            longest = Some(Floor { seconds, items });
            if 4 * u128::from(items) * u128::from(period) >= arrived * u128::from(seconds) {
                break;
            }
        }
        longest
    }

    fn arrived(&self, seconds: u32, end: u32) -> u64 {
        self.accepted.growth(seconds, end).saturating_add(self.refused.growth(seconds, end))
    }
}

impl ExporterMeter {
    fn record(&mut self, name: &str, counters: &ExporterReading, age: u32) {
        let has_progressed = counters.sent > self.sent.latest() || counters.failed > self.failed.latest();
        self.delay_seconds = counters.delay_seconds.min(DELAY_LIMIT);
        self.received.record(counters.received, age);
        self.sent.record(counters.sent, age);
        self.failed.record(counters.failed, age);
        let is_blocked = counters.queue.is_some_and(|size| size > 0) && !has_progressed;
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(age));

        let is_stalled = match counters.queue {
            Some(_) => self.blocked_since.is_some_and(|since| age - since >= counters.queue_delay_seconds),
            None => has_backend(name) && self.has_stopped_passing_items(age),
        };
        let symptom = if is_failing(&self.sent, &self.failed, age) {
            Some(Trouble::Failing)
        } else {
            is_stalled.then_some(Trouble::Stalled)
        };
        self.symptoms.follow(symptom, age);
    }

    /// Without a queue, no counter shows an exporter that retries. But if it has sent nearly everything so far, no
    /// filter explains why it sends nothing now.
    fn has_stopped_passing_items(&self, age: u32) -> bool {
        let Some(sent_at) = self.sent.changed_at() else { return false };
        let were_due = self.received.at(self.due_at(sent_at));
        let has_passed_most = were_due >= TELLING_ITEMS && self.sent.latest() >= were_due / 10 * 9;
        has_passed_most && self.received.at(self.due_at(age)) > self.received.at(sent_at)
    }

    /// Returns until when an item must have arrived to be due at this age.
    fn due_at(&self, age: u32) -> u32 {
        age.saturating_sub(self.delay_seconds + TRANSIT_SECONDS)
    }

    fn flow(&self, name: &str, age: u32) -> ExporterFlow {
        // An item that arrived before the period may have left before it, too.
        let due_seconds = PERIOD_SECONDS.saturating_sub(age - self.due_at(age));
        ExporterFlow {
            name: shorten(name, NAME_LIMIT).into(),
            delay_seconds: self.delay_seconds,
            received: self.received.growth(PERIOD_SECONDS, age),
            due: self.received.growth(due_seconds, self.due_at(age)),
            sent: self.sent.growth(PERIOD_SECONDS, age),
            failed: self.failed.growth(PERIOD_SECONDS, age),
            has_sent: self.sent.latest() > 0,
            trouble: self.symptoms.trouble,
        }
    }
}

impl Symptoms {
    fn follow(&mut self, symptom: Option<Trouble>, age: u32) {
        self.since = symptom.map(|_| self.since.unwrap_or(age));
        if self.since.is_some_and(|since| age - since >= TROUBLE_AFTER) {
            self.troubled_at = Some(age);
            self.trouble = symptom;
            return;
        }
        let is_recent = self.troubled_at.is_some_and(|last| age - last < RECOVERY_SECONDS);
        self.trouble = is_recent.then_some(Trouble::Recovered);
    }
}

/// Returns whether more than a fifth of the latest items have failed. A pause between two bursts changes nothing.
fn is_failing(succeeded: &History, failed: &History, age: u32) -> bool {
    let Some(active_at) = succeeded.changed_at().max(failed.changed_at()) else { return false };
    if age - active_at >= PERIOD_SECONDS {
        return false;
    }
    failed.growth(RECENT_SECONDS, active_at) > succeeded.growth(RECENT_SECONDS, active_at) / 4
}
