//! Decides whether the update loses data on an agent. In each function, the first rule that applies decides.

use std::{cell::OnceCell, time::Duration};

use jiff::Timestamp;
use opamp::data_flow::{Period, Signal};
use opamp_operator_api::{
    data_check::{AcceptedLoss, DataCheckMode},
    reasons::AgentReason,
    rollout::RolloutPace,
};

use super::{
    affected_agents::AffectedAgent,
    gate::Step,
    order::Threshold,
    verdict::{Failure, after},
    witnesses::{Opinion, Witnesses},
};
use crate::{
    agent_facts::AgentFacts,
    data_flow::{
        Measurement,
        comparison::{Finding, Past, Symptom},
    },
};

/// How long a trouble must last beyond the time in which the other agents would notice it.
const CONFIRMATION: Duration = Duration::from_secs(10);

/// How long the other agents may take to report that they get more: they do so every 30 s.
const TRAFFIC_NEWS: Duration = Duration::from_secs(35);

/// An agent that has sent no report for this long has no counters.
const REPORT_DEADLINE: Duration = Duration::from_secs(90);

/// No honest agent needs more time: the longest delay of an exporter, and the longest pause of its traffic.
const MEASURING_LIMIT: Duration = Duration::from_secs(8 * 60);

/// The result for one agent.
#[derive(Clone, Copy)]
pub(super) enum DataVerdict<'a> {
    /// Its data flows as before.
    Flowing,
    /// It had no traffic, or a problem that the update has not caused.
    NoEvidence,
    NoCounters,
    /// The result is open, at most until this time.
    Measuring(Timestamp),
    /// The rollout waits until the finding is gone, or a user accepts it.
    Held(AcceptedLoss, &'a Finding),
    Lost(&'a Finding),
}

/// The check of one step.
pub(super) struct DataCheck<'a> {
    affected: &'a [AffectedAgent],
    update: &'a str,
    /// The rollout epoch at the start of the attempt.
    attempt: i64,
    accepted: &'a [AcceptedLoss],
    /// Most rollouts have no finding, and so need no witnesses.
    witnesses: OnceCell<Witnesses<'a>>,
    /// Whether this is the first step, and leaves agents out.
    is_canary_step: bool,
    step_started_at: Timestamp,
    leading_since: Timestamp,
    now: Timestamp,
}

impl<'a> DataCheck<'a> {
    /// Returns `None` if the fleet has turned the check off, or a user has asked for all agents at once.
    pub fn of(step: &Step<'a>) -> Option<Self> {
        let state = &step.rollout.state;
        if step.fleet.spec.rollout.data_check == DataCheckMode::Disabled || state.pace == RolloutPace::AtOnce {
            return None;
        }
        Some(Self {
            affected: step.affected,
            update: step.rollout.update(),
            attempt: state.internal.attempt_epoch,
            accepted: &state.internal.accepted_losses,
            witnesses: OnceCell::new(),
            is_canary_step: state.step == 1 && Threshold::of(state) != Threshold::All,
            step_started_at: step.started_at(),
            leading_since: step.inputs.leading_since,
            now: step.inputs.news.until,
        })
    }

    /// Returns the verdict of an agent that has been running the update since this time.
    pub fn verdict<'f>(&self, agent: &'f AgentFacts, since: Timestamp) -> DataVerdict<'f> {
        let (period, comparison) = match agent.measurement() {
            Measurement::Unavailable(findings) => {
                let held = findings.iter().find_map(|finding| self.hold(change_of(finding), finding));
                return held.unwrap_or(DataVerdict::NoCounters);
            }
            Measurement::Awaited => {
                let deadline = after(since.max(self.leading_since), REPORT_DEADLINE);
                return self.measuring_until(deadline).unwrap_or(DataVerdict::NoCounters);
            }
            Measurement::Taken(period, comparison) => (period, comparison),
        };
        let verdicts = comparison.findings.iter().filter_map(|finding| self.judge(finding, agent, period));
        let worst = verdicts.min_by_key(DataVerdict::rank);
        if let Some(
            trouble @ (DataVerdict::Lost(_) | DataVerdict::Measuring(_) | DataVerdict::Held(AcceptedLoss::Outage, _)),
        ) = worst
        {
            return trouble;
        }
        // A user must not accept a change before the rest of it has shown.
        if comparison.needs_time
            && let Some(measuring) = self.measuring_until(after(since, MEASURING_LIMIT))
        {
            return measuring;
        }
        match worst {
            Some(change) => change,
            None if period.has_sent_items() => DataVerdict::Flowing,
            None => DataVerdict::NoEvidence,
        }
    }

    /// Returns all findings of an agent that may be intended, and wait for a user.
    pub fn changes<'f>(&self, agent: &'f AgentFacts) -> Vec<(AcceptedLoss, &'f Finding)> {
        let verdicts: Vec<_> = match agent.measurement() {
            Measurement::Unavailable(findings) => findings.iter().map(|it| self.hold(change_of(it), it)).collect(),
            Measurement::Awaited => Vec::new(),
            Measurement::Taken(period, comparison) => {
                comparison.findings.iter().map(|finding| self.judge(finding, agent, period)).collect()
            }
        };
        let held =
            |verdict| if let Some(DataVerdict::Held(loss, finding)) = verdict { Some((loss, finding)) } else { None };
        verdicts.into_iter().filter_map(held).collect()
    }

    /// Returns `None` if the finding does not stand in the way of the update.
    fn judge<'f>(&self, finding: &'f Finding, agent: &AgentFacts, period: &Period) -> Option<DataVerdict<'f>> {
        match finding.symptom {
            Symptom::Discarded => Some(DataVerdict::Lost(finding)),
            Symptom::Failing | Symptom::Stalled | Symptom::NothingSent | Symptom::Refusing => {
                self.judge_trouble(finding)
            }
            Symptom::ExporterRemoved | Symptom::CountersLost => self.hold(change_of(finding), finding),
            Symptom::LessLeaves => self.judge_share(finding, period),
            Symptom::LessArrives => self.judge_arrivals(finding, agent),
        }
    }

    fn judge_trouble<'f>(&self, finding: &'f Finding) -> Option<DataVerdict<'f>> {
        let reaction_time = match (self.witnesses().on_trouble(finding), finding.past) {
            (Opinion::Shared, _) | (Opinion::NoWitness, Past::Unknown | Past::JustTroubled | Past::Troubled) => {
                return self.hold(AcceptedLoss::Outage, finding);
            }
            // The first step has such an agent only if it had no better one, and must not pass on its word.
            (Opinion::Alone(_), Past::Troubled) if self.is_canary_step => {
                return self.hold(AcceptedLoss::Outage, finding);
            }
            (Opinion::Alone(_), Past::Troubled) => return None,
            (Opinion::Alone(reaction_time), Past::Better | Past::Unknown | Past::JustTroubled) => reaction_time,
            (Opinion::NoWitness, Past::Better) => Duration::ZERO,
            (Opinion::Undecided, _) => MEASURING_LIMIT,
        };
        let confirmed_at = after(finding.since.max(self.leading_since), reaction_time + CONFIRMATION);
        Some(self.measuring_until(confirmed_at).unwrap_or(DataVerdict::Lost(finding)))
    }

    fn judge_share<'f>(&self, finding: &'f Finding, period: &Period) -> Option<DataVerdict<'f>> {
        let exporter = period.signal(finding.signal).and_then(|flow| flow.exporter(finding.exporter.as_ref()?));
        let is_change = match self.witnesses().share(finding).zip(exporter) {
            Some((median, exporter)) => median.is_missed_by(exporter),
            None => finding.past == Past::Better,
        };
        if !is_change {
            return None;
        }
        let held = self.hold(change_of(finding), finding)?;
        // Items that wait for a backend look like a filter, until they become a trouble.
        Some(self.measuring_until(after(finding.since, CONFIRMATION)).unwrap_or(held))
    }

    fn judge_arrivals<'f>(&self, finding: &'f Finding, agent: &AgentFacts) -> Option<DataVerdict<'f>> {
        // An earlier step has passed with it, when more agents could be asked.
        if agent.revision.as_ref().is_some_and(|revision| revision.since < self.step_started_at) {
            return None;
        }
        if self.witnesses().explain_fewer_arrivals(agent, finding.signal) {
            return None;
        }
        let held = self.hold(change_of(finding), finding)?;
        Some(self.measuring_until(after(finding.since, TRAFFIC_NEWS)).unwrap_or(held))
    }

    fn hold<'f>(&self, loss: AcceptedLoss, finding: &'f Finding) -> Option<DataVerdict<'f>> {
        if self.accepted.contains(&loss) { None } else { Some(DataVerdict::Held(loss, finding)) }
    }

    fn measuring_until(&self, end: Timestamp) -> Option<DataVerdict<'static>> {
        (self.now < end).then_some(DataVerdict::Measuring(end))
    }

    fn witnesses(&self) -> &Witnesses<'a> {
        self.witnesses.get_or_init(|| Witnesses::of(self.affected, self.update, self.attempt, self.now))
    }
}

impl DataVerdict<'_> {
    /// Orders the verdicts of an agent's findings. A user must not accept a change while a failure is being confirmed.
    fn rank(&self) -> u8 {
        match self {
            Self::Lost(_) => 0,
            Self::Measuring(_) => 1,
            Self::Held(AcceptedLoss::Outage, _) => 2,
            Self::Held(..) => 3,
            Self::Flowing | Self::NoEvidence | Self::NoCounters => 4,
        }
    }
}

impl<'a> Failure<'a> {
    pub fn data_loss(finding: &'a Finding) -> Self {
        let reason = match finding.symptom {
            Symptom::Failing => AgentReason::ExporterFailing,
            Symptom::Stalled => AgentReason::ExporterStalled,
            Symptom::Refusing => AgentReason::ReceiverRefusing,
            Symptom::Discarded
            | Symptom::NothingSent
            | Symptom::ExporterRemoved
            | Symptom::CountersLost
            | Symptom::LessLeaves
            | Symptom::LessArrives => AgentReason::NothingExported,
        };
        Self { reason: reason.declaration().name, message: (&*finding.message).into() }
    }
}

fn change_of(finding: &Finding) -> AcceptedLoss {
    match (finding.signal, finding.symptom) {
        (Signal::Spans, Symptom::LessArrives) => AcceptedLoss::FewerSpansArrive,
        (Signal::Spans, _) => AcceptedLoss::FewerSpansLeave,
        (Signal::MetricPoints, Symptom::LessArrives) => AcceptedLoss::FewerMetricPointsArrive,
        (Signal::MetricPoints, _) => AcceptedLoss::FewerMetricPointsLeave,
        (Signal::LogRecords, Symptom::LessArrives) => AcceptedLoss::FewerLogRecordsArrive,
        (Signal::LogRecords, _) => AcceptedLoss::FewerLogRecordsLeave,
    }
}
