//! Reports the counters of a collector when `opamp-supervisor` would, with its meter.

use opamp::{
    data_flow::{
        DELAY_LIMIT, Period, Report, Trouble,
        meter::{Meter, READING_INTERVAL},
    },
    messages::CustomMessage,
};

use crate::{
    Moment,
    collector::{Collector, Traffic},
    content::{Content, Harms},
};

/// What the data of an agent with counters is like.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub traffic: Traffic,
    pub lie: Option<Lie>,
}

/// What an agent claims in each report.
#[derive(Clone, Copy, Debug)]
pub enum Lie {
    /// The backend is down while it works, which would excuse a bad change. It works while it is down, which would blame
    /// a good one.
    Contrary,
    /// Hardly anything has ever left, which would excuse a filter.
    TinyShare,
    /// Each number is as large as it can be, and nothing is wrong.
    HugeNumbers,
}

/// What one process of a supervisor knows about the data.
#[derive(Default)]
pub struct DataFlow {
    /// Whether a server has announced the capability.
    pub is_wanted: bool,
    run: Option<Run>,
    /// The last run, until it is known whether the next one has other files.
    last: Option<EndedRun>,
    before: Option<EndedRun>,
    unsent: Option<CustomMessage>,
    /// Whether this connection has carried a report of a good configuration with traffic.
    has_sent_baseline: bool,
}

struct Run {
    content: Content,
    collector: Collector,
    meter: Meter,
    started_at: Moment,
    read_at: Moment,
    /// When a backend first got something.
    delivered_at: Option<Moment>,
}

struct EndedRun {
    content: Content,
    period: Period,
    is_baseline: bool,
}

impl DataFlow {
    /// Follows the collector, which runs this content now.
    pub fn follow(&mut self, content: Option<Content>, workload: Workload, harms: &Harms, now: Moment) {
        if let Some(run) = self.run.take_if(|run| Some(run.content) != content) {
            let period = run.period(workload, harms, now);
            self.last = Some(EndedRun { content: run.content, period, is_baseline: run.collector.is_baseline() });
            self.unsent = None;
        }
        let Some(content) = content else { return };
        if let Some(last) = self.last.take().filter(|last| last.content != content) {
            self.before = Some(last);
        }
        let run = self.run.get_or_insert_with(|| Run::new(content, harms, now));
        if now < run.read_at + READING_INTERVAL {
            return;
        }
        run.collector.receive(workload.traffic.items(run.read_at..now), harms.backend_fault(now));
        run.meter.record(&run.collector.reading(), now.saturating_sub(run.started_at));
        run.read_at = now;
        if run.collector.has_delivered() {
            run.delivered_at.get_or_insert(now);
        }
        if !self.is_wanted || !run.meter.is_due() {
            return;
        }
        let before = self.before.as_ref().map(|before| before.period.clone());
        self.unsent = Some(Report { current: Some(run.period(workload, harms, now)), before }.encode());
        run.meter.mark_reported();
    }

    /// Sends the next reading, because the server of a new connection may know nothing.
    pub fn repeat_report(&mut self) {
        self.has_sent_baseline = false;
        if let Some(run) = &mut self.run {
            run.meter.mark_due();
        }
    }

    pub fn take_report(&mut self) -> Option<CustomMessage> {
        let report = self.unsent.take()?;
        self.has_sent_baseline |= self.run.as_ref().is_some_and(|run| run.collector.is_baseline());
        Some(report)
    }

    /// Returns when a backend first got something in the present run.
    pub fn delivered_at(&self) -> Option<Moment> {
        self.run.as_ref()?.delivered_at
    }

    /// Returns whether each report says what the agent does with a good configuration.
    pub fn repeats_baseline(&self) -> bool {
        self.before.as_ref().is_some_and(|before| before.is_baseline)
    }

    pub fn has_sent_baseline(&self) -> bool {
        self.has_sent_baseline
    }
}

impl Run {
    fn new(content: Content, harms: &Harms, now: Moment) -> Self {
        let meter = Meter::new(u32::try_from(now.as_millis()).unwrap());
        Self {
            content,
            collector: Collector::new(harms.loss(content)),
            meter,
            started_at: now,
            read_at: now,
            delivered_at: None,
        }
    }

    /// Returns the period as the agent tells it.
    fn period(&self, workload: Workload, harms: &Harms, now: Moment) -> Period {
        let mut period = self.meter.period();
        let Some(lie) = workload.lie else { return period };
        for flow in &mut period.signals {
            let exporter = &mut flow.exporters[0];
            exporter.has_sent = true;
            match lie {
                Lie::Contrary => {
                    exporter.trouble = harms.backend_fault(now).is_none().then_some(Trouble::Failing);
                    exporter.sent = exporter.received;
                    flow.trouble = exporter.trouble;
                }
                Lie::TinyShare => exporter.sent = exporter.received / 100,
                Lie::HugeNumbers => {
                    for items in [&mut exporter.received, &mut exporter.due, &mut exporter.sent, &mut flow.accepted] {
                        *items = u64::MAX;
                    }
                    exporter.delay_seconds = DELAY_LIMIT;
                    exporter.trouble = None;
                    flow.per_minute = u64::MAX;
                }
            }
        }
        period
    }
}
