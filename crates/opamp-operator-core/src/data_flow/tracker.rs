//! Follows the reports of one agent at its replica.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use opamp::data_flow::{Period, Report, Signal, SignalFlow, Trouble};
use opamp_operator_api::agent_fleet::AgentFleet;

use super::{ArrivalsBefore, FlowFacts, Measurement, comparison::Comparison, condition::next_reason};
use crate::{agent_facts::AgentFacts, rollout::progress::OfferProgress};

/// See [`Precision`]. An agent reports at least every 30 s.
const FINE_INTERVAL: SignedDuration = SignedDuration::from_secs(25);
const COARSE_INTERVAL: SignedDuration = SignedDuration::from_mins(5);

/// A fleet with more members gets [`Precision::Coarse`].
const LARGE_FLEET: i64 = 1_000;

/// A younger run does not replace a longer one as the baseline.
const MATURE_SECONDS: u32 = 60;

/// What the replica keeps of the reports.
#[derive(Clone, Debug, Default)]
pub struct FlowTracker {
    latest: Option<RevisionPeriod>,
    /// The agent with the last good revision. Any other revision may have lost data, and so excuses nothing.
    baseline: Option<RevisionPeriod>,
    /// The leader gets it only with the next news.
    arrivals_before: Option<ArrivalsBefore>,
    /// When a report last showed that items have left, or else when the first one came.
    active_at: Option<Timestamp>,
}

/// A period, and the short hash of the revision that the agent had applied.
#[derive(Clone, Debug)]
struct RevisionPeriod {
    revision: Option<Arc<str>>,
    period: Arc<Period>,
    /// The memory of the period. Each decision about the agent asks for it, and few need the period itself.
    bytes: usize,
}

impl RevisionPeriod {
    fn new(revision: Option<Arc<str>>, period: Period) -> Self {
        let bytes = size_of::<Period>() + period.heap_bytes();
        Self { revision, period: Arc::new(period), bytes }
    }
}

/// What the tracker needs to know about the agent's fleet.
#[derive(Clone, Copy, Debug)]
pub struct FleetState<'a> {
    /// The short hash of the last good revision.
    pub good_revision: Option<&'a str>,
    /// The rollout epoch at the start of the last attempt.
    pub attempt: i64,
    /// How soon the leader must hear of the agent's numbers.
    pub precision: Precision,
}

/// How soon the leader hears of numbers that change no result of the agent itself.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Precision {
    /// With each report at the usual interval. The leader can then see the senders of one gateway move to the others.
    Fine,
    /// Every five minutes, unless the traffic doubles or halves. Among thousands of agents, such a move vanishes anyway.
    Coarse,
}

impl Precision {
    /// Returns the precision for the members of a fleet.
    #[must_use]
    pub fn of(fleet: &AgentFleet) -> Self {
        let members =
            fleet.status.as_ref().and_then(|status| status.agents.as_ref()).map_or(0, |agents| agents.matched);
        if members > LARGE_FLEET { Self::Coarse } else { Self::Fine }
    }
}

impl FlowTracker {
    /// Takes a report. Returns the next [`AgentFacts::flow`], unless the leader need not hear of it.
    pub fn receive(
        &mut self,
        report: Report,
        agent: &AgentFacts,
        fleet: FleetState<'_>,
        now: Timestamp,
    ) -> Option<FlowFacts> {
        let unreported = FlowFacts::default();
        let previous = agent.flow.as_deref().unwrap_or(&unreported);
        let revision = applied_revision(agent);
        self.follow_good_revision(fleet.good_revision);

        let is_on_trial = revision.is_some() && revision.as_deref() != fleet.good_revision;
        let before = if is_on_trial { self.period_before(report.before) } else { None };
        let comparison = if is_on_trial {
            Some(compare(report.current.as_ref(), before.as_deref(), agent, now))
        } else {
            revision.is_some().then(Comparison::default)
        };
        if self.arrivals_before.is_none_or(|known| known.attempt != fleet.attempt)
            && let Some(current) = &report.current
        {
            let earlier = self.baseline.as_ref().or(self.latest.as_ref()).map(|earlier| &*earlier.period);
            let per_minute = arrivals(before.as_deref().or(earlier).unwrap_or(current));
            self.arrivals_before = Some(ArrivalsBefore { attempt: fleet.attempt, per_minute });
        }
        self.latest = report.current.clone().map(|period| RevisionPeriod::new(revision, period));
        self.follow_good_revision(fleet.good_revision);

        let reason =
            next_reason(report.current.as_ref(), previous.reason, self.quiet_time(report.current.as_ref(), now));
        let arrivals_before = self.arrivals_before;
        let mut next =
            FlowFacts { reported_at: Some(now), reason, period: report.current, comparison, arrivals_before };
        keep_floors(&mut next, previous);
        is_news(&next, previous, agent, fleet.precision, now).then_some(next)
    }

    /// Returns the memory of the periods in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let periods = match (&self.latest, &self.baseline) {
            (Some(latest), Some(baseline)) if !Arc::ptr_eq(&latest.period, &baseline.period) => {
                latest.bytes + baseline.bytes
            }
            (Some(only), _) | (None, Some(only)) => only.bytes,
            (None, None) => 0,
        };
        size_of::<Self>() + periods
    }

    fn quiet_time(&mut self, period: Option<&Period>, now: Timestamp) -> SignedDuration {
        if period.is_some_and(Period::has_sent_items) {
            self.active_at = Some(now);
        }
        now.duration_since(*self.active_at.get_or_insert(now))
    }

    /// Makes the latest period the baseline if its revision is good. It may have become so after the report.
    fn follow_good_revision(&mut self, good: Option<&str>) {
        let is_good = |kept: &RevisionPeriod| good.is_some() && kept.revision.as_deref() == good;
        self.baseline.take_if(|baseline| !is_good(baseline));
        let Some(latest) = self.latest.as_ref().filter(|latest| is_good(latest)) else { return };
        let needed = self.baseline.as_ref().map_or(0, |baseline| baseline.period.age_seconds.min(MATURE_SECONDS));
        if latest.period.age_seconds >= needed {
            self.baseline = Some(latest.clone());
        }
    }

    /// Chooses between the baseline, and the period that the agent has kept of its previous run. That one is all that
    /// a replica has after its start, but it may be of an earlier bad edit.
    fn period_before(&self, reported: Option<Period>) -> Option<Arc<Period>> {
        match (&self.baseline, reported) {
            // It ends with the run, and not with the last report.
            (Some(baseline), Some(reported)) if reported.run == baseline.period.run => Some(Arc::new(reported)),
            (Some(baseline), _) => Some(Arc::clone(&baseline.period)),
            (None, reported) => reported.map(Arc::new),
        }
    }
}

/// Returns the short hash of the agent's revision, if it has applied it.
fn applied_revision(agent: &AgentFacts) -> Option<Arc<str>> {
    if agent.progress != OfferProgress::Applied {
        return None;
    }
    Some(Arc::clone(&agent.revision.as_ref()?.hash))
}

/// A restart does not change the pauses of the traffic. So a run has the floors of the previous one until it is old
/// enough to find them again, which is then no news.
fn keep_floors(next: &mut FlowFacts, previous: &FlowFacts) {
    let (Some(period), Some(earlier)) = (&mut next.period, &previous.period) else { return };
    for flow in period.signals.iter_mut().filter(|flow| flow.floor.is_none()) {
        let floor = earlier.signal(flow.signal).and_then(|earlier| earlier.floor);
        flow.floor = floor.filter(|floor| period.age_seconds < 2 * floor.seconds);
    }
}

fn compare(period: Option<&Period>, before: Option<&Period>, agent: &AgentFacts, now: Timestamp) -> Comparison {
    let Some(period) = period else { return Comparison::without_counters(before, now) };
    let mut comparison = Comparison::of(period, before, now);
    if let Measurement::Taken(last, earlier) = agent.measurement()
        && last.run == period.run
    {
        comparison.continue_from(earlier);
    }
    comparison
}

fn arrivals(period: &Period) -> [u64; Signal::ALL.len()] {
    Signal::ALL.map(|signal| period.per_minute(period.signal(signal).map_or(0, SignalFlow::arrived)))
}

fn is_news(next: &FlowFacts, previous: &FlowFacts, agent: &AgentFacts, precision: Precision, now: Timestamp) -> bool {
    // Another replica may have told the leader something else in between.
    if agent.polls() {
        return true;
    }
    let Some(told_at) = previous.reported_at else { return true };
    if agent.revision.as_ref().is_some_and(|revision| told_at < revision.since) {
        return true;
    }
    if next.reason != previous.reason || next.comparison != previous.comparison || outline(next).ne(outline(previous)) {
        return true;
    }
    let interval = match precision {
        Precision::Fine if next.arrivals_before != previous.arrivals_before => SignedDuration::ZERO,
        Precision::Coarse if !has_other_traffic(next, previous) => COARSE_INTERVAL,
        Precision::Fine | Precision::Coarse => FINE_INTERVAL,
    };
    now.duration_since(told_at) >= interval
}

fn has_other_traffic(one: &FlowFacts, other: &FlowFacts) -> bool {
    Signal::ALL.into_iter().any(|signal| {
        let rate = |facts: &FlowFacts| facts.period.as_ref()?.signal(signal).map(|flow| flow.per_minute);
        let [one, other] = [one, other].map(|facts| rate(facts).unwrap_or_default());
        one.min(other) < one.max(other) / 2
    })
}

/// Returns what other agents' verdicts depend on: each trouble, whether anything has passed, and the pauses.
fn outline(facts: &FlowFacts) -> impl Iterator<Item = (Option<Trouble>, bool)> {
    let signals = facts.period.iter().flat_map(|period| &period.signals);
    let exporters = facts.period.iter().flat_map(Period::exporters);
    let of_receivers = signals.map(|flow| (flow.trouble, flow.floor.is_some()));
    of_receivers.chain(exporters.map(|exporter| (exporter.trouble, exporter.has_sent)))
}
