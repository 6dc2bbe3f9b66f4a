//! Compares what a collector does with its data now, and what it did before the update. In each function, the first
//! rule that applies decides.

use jiff::Timestamp;
use opamp::data_flow::{ExporterFlow, Floor, PERIOD_SECONDS, Period, Signal, SignalFlow, Trouble};
use serde::{Deserialize, Serialize};

/// How many seconds a run needs, beyond the delay of an exporter, until a fault would have become a trouble.
const SETTLING_SECONDS: u32 = 20;

/// How many seconds without traffic mean nothing at least, and how many if the traffic had no regular pauses.
const SHORTEST_PAUSE: u32 = 30;
const IRREGULAR_PAUSE: u32 = 60;

/// So many items must have been expected before their absence means something. A sampler keeps or drops whole traces, so
/// chance plays a larger part behind it.
const SIGNIFICANT_ITEMS: u64 = 20;
const SIGNIFICANT_SAMPLED_ITEMS: u64 = 200;

/// The worst findings that are kept of one report.
const FINDINGS_LIMIT: usize = 8;

/// The result for one agent.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Comparison {
    /// What is wrong or different, the worst first.
    pub findings: Vec<Finding>,
    /// Whether the run is too young to rule out further findings.
    pub needs_time: bool,
}

/// One thing that is wrong or different.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Finding {
    /// What it is.
    pub symptom: Symptom,
    /// The signal that it affects.
    pub signal: Signal,
    /// The exporter that it affects, if it is one.
    pub exporter: Option<Box<str>>,
    /// How the agent did before.
    pub past: Past,
    /// When a report first showed it.
    pub since: Timestamp,
    /// The numbers of that report, as a sentence. Newer numbers would cost a write of the fleet's status.
    pub message: Box<str>,
}

/// The kinds of findings, the worst first.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Symptom {
    /// Items arrive, and the signal no longer has an exporter with a backend.
    Discarded,
    /// An exporter gives items up.
    Failing,
    /// Items wait at an exporter.
    Stalled,
    /// Items arrive, and an exporter gets none of them.
    NothingSent,
    /// The receivers refuse items.
    Refusing,
    /// An exporter that delivered is gone without a successor, or has lost its receivers.
    ExporterRemoved,
    /// The counters of a signal that was delivered can no longer be read.
    CountersLost,
    /// Less than half of the previous share of the items reaches an exporter.
    LessLeaves,
    /// Less than a third of the previous minimum arrives.
    LessArrives,
}

/// How an agent did before the update, in the matter of a finding.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Past {
    /// It did better.
    Better,
    /// It had no traffic, or nobody knows.
    Unknown,
    /// Such a trouble had begun within the last five minutes, as in an outage.
    JustTroubled,
    /// It had such a trouble for longer.
    Troubled,
}

/// The part of the items that reaches an exporter, in thousandths.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Share(u64);

impl Comparison {
    /// Compares the present period with one from before the update.
    #[must_use]
    pub fn of(period: &Period, before: Option<&Period>, now: Timestamp) -> Self {
        let mut comparison = Self::default();
        for signal in Signal::ALL {
            let mut of_signal = SignalComparison { signal, period, before, now, result: &mut comparison };
            of_signal.compare();
        }
        comparison.findings.sort_by_key(|finding| (finding.past == Past::Troubled, finding.symptom));
        comparison.findings.truncate(FINDINGS_LIMIT);
        comparison.findings.shrink_to_fit();
        comparison
    }

    /// Returns the result for a report without counters. The update may have turned them off, or may starve the collector.
    #[must_use]
    pub fn without_counters(before: Option<&Period>, now: Timestamp) -> Self {
        let flows = before.iter().flat_map(|before| &before.signals);
        let delivered = flows.filter(|flow| flow.delivering_exporters().any(|exporter| exporter.sent > 0));
        let finding = |flow: &SignalFlow| Finding {
            symptom: Symptom::CountersLost,
            signal: flow.signal,
            exporter: None,
            past: Past::Better,
            since: now,
            message: "the collector's counters can no longer be read".into(),
        };
        Self { findings: delivered.map(finding).collect(), needs_time: false }
    }

    /// Keeps the time and the words of the findings that an earlier comparison of the same run had.
    pub(super) fn continue_from(&mut self, earlier: &Self) {
        for finding in &mut self.findings {
            if let Some(same) = earlier.findings.iter().find(|other| finding.is_same_as(other)) {
                finding.clone_from(same);
            }
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        /// The name of an exporter, and the overhead of the allocator.
        const NAME_BYTES: usize = 100;
        self.findings.iter().map(|finding| size_of::<Finding>() + NAME_BYTES + finding.message.len()).sum()
    }
}

impl Finding {
    fn is_same_as(&self, other: &Self) -> bool {
        self.symptom == other.symptom && self.signal == other.signal && self.exporter == other.exporter
    }
}

impl Past {
    /// Takes an exporter that was in trouble. One that loses a part of its items all the time has sent some, too.
    fn troubled(exporter: &ExporterFlow) -> Self {
        let has_mostly_worked = exporter.failed < exporter.sent / 4;
        if has_mostly_worked { Self::JustTroubled } else { Self::Troubled }
    }
}

impl Share {
    const ALL: Self = Self(1_000);
    const HALF: Self = Self(500);

    /// Returns the least share that an exporter has had in a period. `None` if most of the items may still be on their way.
    #[must_use]
    pub fn at_least(exporter: &ExporterFlow) -> Option<Self> {
        let share = Self::of(exporter.finished(), exporter.received)?;
        (share >= Self::HALF || exporter.due >= exporter.received.div_ceil(2)).then_some(share)
    }

    /// Returns whether an exporter has certainly got half of this share.
    fn is_reached_by(self, exporter: &ExporterFlow) -> bool {
        exporter.finished() > 0 && exporter.finished() >= self.part_of(exporter.received) / 2
    }

    /// Returns whether an exporter has certainly got less than half of this share, and chance is not the reason.
    #[must_use]
    pub fn is_missed_by(self, exporter: &ExporterFlow) -> bool {
        self.is_significant_for(exporter) && exporter.finished() < self.part_of(exporter.due) / 2
    }

    fn is_significant_for(self, exporter: &ExporterFlow) -> bool {
        self.part_of(exporter.due) >= if self < Self::HALF { SIGNIFICANT_SAMPLED_ITEMS } else { SIGNIFICANT_ITEMS }
    }

    /// A connector can add items to those of the receivers, so a share stops at all of them.
    fn of(part: u64, whole: u64) -> Option<Self> {
        Some(Self(part.saturating_mul(Self::ALL.0).checked_div(whole)?).min(Self::ALL))
    }

    fn part_of(self, items: u64) -> u64 {
        items.saturating_mul(self.0) / Self::ALL.0
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.0 / 10, self.0 % 10) {
            (percent, 0) => write!(formatter, "{percent} %"),
            (percent, tenths) => write!(formatter, "{percent}.{tenths} %"),
        }
    }
}

struct SignalComparison<'a> {
    signal: Signal,
    period: &'a Period,
    before: Option<&'a Period>,
    now: Timestamp,
    result: &'a mut Comparison,
}

impl<'a> SignalComparison<'a> {
    fn compare(&mut self) {
        let flow = self.period.signal(self.signal);
        let before = self.flow_before();
        let mut removed: Vec<_> = before.iter().flat_map(|before| before.delivering_exporters()).collect();
        removed.retain(|old| flow.is_none_or(|flow| flow.exporter(&old.name).is_none()));
        let Some(flow) = flow else { return self.compare_removed(&removed) };

        if !removed.is_empty() && discards_everything(flow) {
            let names: Vec<_> = flow.exporters.iter().take(2).map(|exporter| &*exporter.name).collect();
            let items = format!("{} {}", number(flow.accepted), self.signal);
            let message = format!(
                "{items} have arrived, but go only to {} (before: to {})",
                names.join(" and "),
                removed[0].name
            );
            return self.find(Symptom::Discarded, None, Past::Better, message);
        }
        // A new exporter stands in for one that is gone, so that a new name changes nothing.
        let mut removed = removed.into_iter();
        for exporter in flow.delivering_exporters() {
            let earlier = before.and_then(|before| before.exporter(&exporter.name)).or_else(|| removed.next());
            self.compare_exporter(exporter, earlier);
        }
        self.compare_removed(removed.as_slice());
        self.compare_refusals(flow);
        self.compare_arrivals(flow);
    }

    fn compare_removed(&mut self, removed: &[&ExporterFlow]) {
        for exporter in removed.iter().filter(|exporter| exporter.sent > 0) {
            let rate = number(self.before.map_or(0, |before| before.per_minute(exporter.sent)));
            let message =
                format!("exporter {} no longer gets {} (before: {rate} a minute)", exporter.name, self.signal);
            self.find(Symptom::ExporterRemoved, Some(exporter), Past::Better, message);
        }
    }

    fn compare_exporter(&mut self, exporter: &ExporterFlow, earlier: Option<&ExporterFlow>) {
        let share = earlier.and_then(Share::at_least);
        let symptom = match exporter.trouble {
            Some(Trouble::Failing) => Symptom::Failing,
            Some(Trouble::Stalled) => Symptom::Stalled,
            Some(Trouble::Recovered) | None => return self.compare_share(exporter, earlier),
        };
        let past = match earlier {
            Some(earlier) if earlier.trouble.is_some_and(Trouble::lasts) => Past::troubled(earlier),
            Some(earlier) if earlier.has_sent => Past::Better,
            // The update has added it.
            None if self.before.is_some_and(|before| before.exporters().any(|other| other.has_sent)) => Past::Better,
            Some(_) | None => Past::Unknown,
        };
        let share = if past == Past::Better { share } else { None };
        self.find(symptom, Some(exporter), past, self.describe(exporter, symptom, share));
    }

    fn compare_share(&mut self, exporter: &ExporterFlow, earlier: Option<&ExporterFlow>) {
        if exporter.received == 0 && exporter.finished() == 0 {
            return self.compare_idle(exporter, earlier);
        }
        let is_young = self.is_younger_than(exporter.delay_seconds + SETTLING_SECONDS);
        // The first burst may fail so late that it is no trouble yet.
        if exporter.failed > 0 && (is_young || !exporter.has_sent) {
            return self.wait();
        }
        let share_before = earlier.and_then(Share::at_least);
        let expected = share_before.unwrap_or(Share::ALL);
        if expected.is_reached_by(exporter) {
            return;
        }
        // After an outage, the queue takes a while to drain.
        if is_young || exporter.trouble == Some(Trouble::Recovered) {
            return self.wait();
        }
        if !expected.is_significant_for(exporter) && self.may_be_in_pause(exporter) {
            return self.wait();
        }
        if !expected.is_missed_by(exporter) {
            return;
        }
        // A filter that passed little may pass nothing for a while.
        let has_stopped = exporter.finished() == 0 && share_before >= Some(Share::HALF);
        let symptom = if has_stopped { Symptom::NothingSent } else { Symptom::LessLeaves };
        let past = if share_before.is_some() { Past::Better } else { Past::Unknown };
        self.find(symptom, Some(exporter), past, self.describe(exporter, symptom, share_before));
    }

    /// Compares an exporter that has got nothing so far.
    fn compare_idle(&mut self, exporter: &ExporterFlow, earlier: Option<&ExporterFlow>) {
        let Some(earlier) = earlier else {
            if self.is_younger_than(exporter.delay_seconds + SETTLING_SECONDS) {
                self.wait();
            }
            return;
        };
        if earlier.sent == 0 {
            return;
        }
        if self.may_be_in_pause(exporter) {
            return self.wait();
        }
        // If nothing arrives at all, the senders may have moved to other agents.
        let others_get_items = self.period.signal(self.signal).is_some_and(|flow| flow.accepted > 0);
        if others_get_items && self.has_other_intake() && earlier.received >= SIGNIFICANT_ITEMS {
            self.compare_removed(&[earlier]);
        }
    }

    fn may_be_in_pause(&self, exporter: &ExporterFlow) -> bool {
        self.is_younger_than(exporter.delay_seconds + self.longest_pause())
    }

    fn has_other_intake(&self) -> bool {
        let intake = |flow: &SignalFlow| flow.intake;
        self.flow_before().map(intake) != self.period.signal(self.signal).map(intake)
    }

    fn describe(&self, exporter: &ExporterFlow, symptom: Symptom, before: Option<Share>) -> String {
        let ExporterFlow { name, received, sent, failed, .. } = exporter;
        let signal = self.signal;
        let deed = match (symptom, sent, received) {
            (Symptom::Failing, ..) => {
                format!("has failed to send {} of {} {signal}", number(*failed), number(exporter.finished()))
            }
            (_, 0, 0) => format!("has sent none of its {signal}"),
            (_, 0, _) => format!("has sent nothing of {} {signal}", number(*received)),
            (Symptom::Stalled, ..) => format!("has stopped sending after {} {signal}", number(*sent)),
            (..) => format!("has sent {} of {} {signal}", number(*sent), number(*received)),
        };
        before.map_or_else(
            || format!("exporter {name} {deed}"),
            |share| format!("exporter {name} {deed} (before, it sent {share})"),
        )
    }

    fn compare_refusals(&mut self, flow: &SignalFlow) {
        if !flow.trouble.is_some_and(Trouble::lasts) {
            let is_unproven = flow.accepted == 0 || self.is_younger_than(SETTLING_SECONDS);
            self.result.needs_time |= flow.refused > 0 && is_unproven;
            return;
        }
        // Full queues make all receivers refuse, so the exporter is the cause.
        if self.period.exporters().any(|exporter| exporter.trouble.is_some_and(Trouble::lasts)) {
            return;
        }
        if self.period.exporters().any(|exporter| exporter.trouble == Some(Trouble::Recovered)) {
            return self.wait();
        }
        let past = match self.flow_before() {
            Some(before) if before.trouble.is_some_and(Trouble::lasts) => Past::Troubled,
            Some(before) if before.accepted > 0 => Past::Better,
            Some(_) | None => Past::Unknown,
        };
        let message = format!(
            "the receivers have refused {} of {} {}",
            number(flow.refused),
            number(flow.arrived()),
            self.signal
        );
        self.find(Symptom::Refusing, None, past, message);
    }

    fn compare_arrivals(&mut self, flow: &SignalFlow) {
        let Some(before) = self.flow_before() else { return };
        // If the receivers are the same, the senders have decided to send less, or to send it elsewhere.
        if !self.has_other_intake() {
            return;
        }
        let had_stopped = before.per_minute == 0;
        if had_stopped {
            return;
        }
        let (expected, patience) = match before.floor {
            Some(Floor { seconds, items }) => {
                (items.saturating_mul(self.period.seconds().into()) / u64::from(seconds.max(1)), self.longest_pause())
            }
            // Of irregular traffic, only a long time without any item means something.
            None if before.arrived() >= SIGNIFICANT_ITEMS && flow.arrived() == 0 => {
                let observed = self.before.map_or(0, Period::seconds);
                (before.arrived(), (4 * observed).clamp(IRREGULAR_PAUSE, PERIOD_SECONDS))
            }
            None => return,
        };
        if flow.arrived() > 0 && flow.arrived() >= expected / 3 {
            return;
        }
        if self.is_younger_than(patience) {
            return self.wait();
        }
        if expected < SIGNIFICANT_ITEMS {
            return;
        }
        let rate = number(self.period.per_minute(flow.arrived()));
        let rate_before = number(self.before.map_or(0, |period| period.per_minute(before.arrived())));
        let message = format!("{rate} {} arrive in a minute (before: {rate_before})", self.signal);
        self.find(Symptom::LessArrives, None, Past::Better, message);
    }

    /// Returns for how many seconds the traffic of before may have stayed away by itself.
    fn longest_pause(&self) -> u32 {
        match self.flow_before() {
            Some(SignalFlow { floor: Some(floor), .. }) => SHORTEST_PAUSE.max(2 * floor.seconds),
            Some(before) if before.arrived() > 0 => IRREGULAR_PAUSE,
            Some(_) | None => SHORTEST_PAUSE,
        }
    }

    fn flow_before(&self) -> Option<&'a SignalFlow> {
        self.before?.signal(self.signal)
    }

    fn is_younger_than(&self, seconds: u32) -> bool {
        self.period.age_seconds < seconds
    }

    fn wait(&mut self) {
        self.result.needs_time = true;
    }

    fn find(&mut self, symptom: Symptom, exporter: Option<&ExporterFlow>, past: Past, message: String) {
        let exporter = exporter.map(|exporter| exporter.name.clone());
        let finding =
            Finding { symptom, signal: self.signal, exporter, past, since: self.now, message: message.into() };
        self.result.findings.push(finding);
    }
}

/// Returns whether items arrive, and all exporters drop them. A signal that goes only to connectors has no exporters.
fn discards_everything(flow: &SignalFlow) -> bool {
    flow.accepted > 0 && !flow.exporters.is_empty() && flow.delivering_exporters().next().is_none()
}

/// Writes a number with commas, such as `12,480`.
fn number(value: u64) -> String {
    match value / 1_000 {
        0 => value.to_string(),
        thousands => format!("{},{:03}", number(thousands), value % 1_000),
    }
}
