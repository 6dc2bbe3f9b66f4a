//! Makes up the reports of a collector that delivers all its data, at the pace of `opamp-supervisor`.
//!
//! The numbers are computed for each report. The history of a real meter would take too much time and memory here.

use std::{
    hash::{DefaultHasher, Hash, Hasher as _},
    time::Duration,
};

use opamp::data_flow::{
    ExporterFlow, Floor, PERIOD_SECONDS, Period, Report, Signal, SignalFlow,
    meter::{READING_INTERVAL, REPORT_INTERVAL},
};
use tokio::time::Instant;

/// The items of each signal in an average second.
const RATES: [u64; Signal::ALL.len()] = [400, 150, 900];
/// The age of a run at its first reading: the supervisor's `settle_time`.
const FIRST_AGE: Duration = Duration::from_secs(3);
/// The shortest stretch of a real floor, in seconds.
const FLOOR_SECONDS: u32 = 4;
/// The items of these last seconds are not due yet.
const TRANSIT_SECONDS: u64 = 5;

/// The counters of a collector that runs a configuration.
pub struct Counters {
    agent: usize,
    run: u32,
    first_reading: Instant,
    /// When the next report is due.
    due: Instant,
    /// The age at which the previous run has ended.
    age_before: Option<Duration>,
}

impl Counters {
    /// Begins a run, after the previous one if there is any.
    pub fn begin(agent: usize, previous: Option<&Self>, now: Instant) -> Self {
        let run = previous.map_or(0, |previous| previous.run + 1);
        // The supervisor asks for the counters when it reports the configuration as applied.
        let first_reading = now + Duration::from_millis(scatter((agent, run)) % 50);
        let age_before = previous.map(|previous| previous.age(now));
        Self { agent, run, first_reading, due: first_reading, age_before }
    }

    pub fn due(&self) -> Instant {
        self.due
    }

    pub fn report(&self, now: Instant) -> Report {
        let before = self.age_before.map(|age| self.period(self.run - 1, age));
        Report { current: Some(self.period(self.run, self.age(now))), before }
    }

    /// All data flows from the first reading on, so a real meter would keep the longest interval, too.
    pub fn mark_reported(&mut self, now: Instant) {
        self.due = now + Duration::from_secs(REPORT_INTERVAL.into());
    }

    /// Reports the next reading, because the server has not got the last one, or is another one.
    pub fn repeat(&mut self, now: Instant) {
        let readings = now.duration_since(self.first_reading).as_secs() / READING_INTERVAL.as_secs();
        self.due = self.first_reading + Duration::from_secs((readings + 1) * READING_INTERVAL.as_secs());
    }

    fn age(&self, now: Instant) -> Duration {
        FIRST_AGE + now.duration_since(self.first_reading)
    }

    fn period(&self, run: u32, age: Duration) -> Period {
        let age_seconds = u32::try_from(age.as_secs()).unwrap_or(u32::MAX);
        let signals = Signal::ALL.map(|signal| {
            let percent = 80 + scatter((self.agent, run, age_seconds, signal)) % 41;
            flow(signal, RATES[signal as usize] * percent / 100, age_seconds.min(PERIOD_SECONDS))
        });
        Period { run, age_seconds, signals: signals.into() }
    }
}

/// Returns the items of a period in which `rate` of them have arrived in each second.
fn flow(signal: Signal, rate: u64, seconds: u32) -> SignalFlow {
    let accepted = rate * u64::from(seconds);
    let exporter = ExporterFlow {
        name: "otlphttp".into(),
        received: accepted,
        due: accepted.saturating_sub(rate * TRANSIT_SECONDS),
        // One batch is on its way.
        sent: accepted - rate / 5,
        has_sent: true,
        ..ExporterFlow::default()
    };
    let floor = Floor { seconds: FLOOR_SECONDS, items: rate * u64::from(FLOOR_SECONDS) * 4 / 5 };
    SignalFlow {
        signal,
        intake: 0x9e37_79b9,
        accepted,
        refused: 0,
        per_minute: rate * 60,
        floor: (seconds >= 2 * FLOOR_SECONDS).then_some(floor),
        trouble: None,
        exporters: [exporter].into(),
    }
}

/// Returns a number that looks random, and is the same for the same key.
fn scatter(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
