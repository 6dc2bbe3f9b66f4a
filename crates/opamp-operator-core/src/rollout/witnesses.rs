//! What the other agents of a rollout say about a [`Finding`]. Majorities and medians decide, so that among three or
//! more agents, one that lies changes nothing.

use std::{collections::HashMap, time::Duration};

use jiff::{SignedDuration, Timestamp};
use opamp::data_flow::{ExporterFlow, Floor, Period, Signal, SignalFlow, Trouble};

use super::affected_agents::AffectedAgent;
use crate::{
    agent_facts::AgentFacts,
    data_flow::{
        Measurement,
        comparison::{Finding, Share, Symptom},
    },
};

/// A median of fewer agents is what one of them says.
const QUORUM: usize = 3;

/// The most agents of each revision that are asked about exporters. Each can name 48 of them.
const SAMPLE_SIZE: usize = 1_000;

/// How long an agent is expected to report again, after it has lost its connection or has got a new one.
const SILENCE_PERIOD: SignedDuration = SignedDuration::from_secs(90);

/// The reports of the affected agents, by topic.
#[derive(Default)]
pub(super) struct Witnesses<'a> {
    /// Those that run the current revision.
    peers: HashMap<Topic<'a>, Testimony>,
    /// Those with the update whose exporter has worked with it. Its endpoint and its credentials are right.
    proven: HashMap<Topic<'a>, Testimony>,
    /// The peers in the sample whose reports are missing for the moment.
    silent: usize,
    /// The rollout epoch at the start of the attempt.
    attempt: i64,
    traffic: [Traffic; Signal::ALL.len()],
}

#[derive(Clone, Copy, Eq, Hash, PartialEq)]
enum Topic<'a> {
    Receivers(Signal),
    Exporter(Signal, &'a str),
    AnyExporter(Signal),
}

/// What the agents with traffic say about one topic. Its lists are in ascending order.
#[derive(Default)]
struct Testimony {
    troubled: usize,
    /// For each agent: the seconds until it would notice an outage.
    reaction_times: Vec<u32>,
    shares: Vec<Share>,
}

/// How the arrivals of one signal have changed since the attempt began, in items per minute.
#[derive(Default)]
struct Traffic {
    /// What each agent with the finding [`Symptom::LessArrives`] lacks, in ascending order.
    deficits: Vec<i128>,
    /// The change at each other agent, in ascending order.
    changes: Vec<i128>,
    /// The sums of both lists. Thousands of agents may ask for them.
    totals: Totals,
    /// The peers that had traffic, and those of them that get less than a third of it.
    busy_peers: usize,
    quiet_peers: usize,
}

/// Sums in which the most extreme agent counts like the second one, because it may lie.
#[derive(Default)]
struct Totals {
    gains: i128,
    losses: i128,
    /// All deficits except the largest.
    other_deficits: i128,
    second_deficit: i128,
}

/// What the witnesses say about a trouble.
pub(super) enum Opinion {
    /// Most of them have it too, or have had it a moment ago.
    Shared,
    /// Most do not. They need this long to notice an outage.
    Alone(Duration),
    /// The missing reports would decide.
    Undecided,
    NoWitness,
}

impl<'a> Witnesses<'a> {
    /// Asks the affected agents. `update` is the short hash of the update revision.
    pub fn of(affected: &'a [AffectedAgent], update: &str, attempt: i64, now: Timestamp) -> Self {
        let mut witnesses = Self { attempt, ..Self::default() };
        let (mut peers, mut updated) = (0, 0);
        for agent in affected.iter().map(|member| &*member.agent) {
            let is_peer = agent.revision.as_ref().is_some_and(|revision| *revision.hash != *update);
            if is_peer && is_silent(agent, now) {
                witnesses.silent += usize::from(peers < SAMPLE_SIZE);
                peers += 1;
                continue;
            }
            if !agent.is_connected() {
                continue;
            }
            let Measurement::Taken(period, comparison) = agent.measurement() else { continue };
            for signal in Signal::ALL {
                let has_less = |it: &Finding| it.symptom == Symptom::LessArrives && it.signal == signal;
                let arrivals = Arrivals::of(agent, signal, attempt);
                let traffic = &mut witnesses.traffic[signal as usize];
                if comparison.findings.iter().any(has_less) {
                    traffic.deficits.push(arrivals.deficit());
                } else if is_peer {
                    traffic.add_peer(arrivals);
                } else {
                    traffic.changes.push(arrivals.change());
                }
            }
            if is_peer && peers < SAMPLE_SIZE {
                peers += 1;
                witnesses.add_peer(period);
            } else if !is_peer && updated < SAMPLE_SIZE && period.exporters().any(|exporter| exporter.has_sent) {
                updated += 1;
                witnesses.add_updated(period);
            }
        }
        for testimony in witnesses.peers.values_mut().chain(witnesses.proven.values_mut()) {
            testimony.reaction_times.sort_unstable();
            testimony.shares.sort_unstable();
        }
        witnesses.traffic.iter_mut().for_each(Traffic::add_up);
        witnesses
    }

    fn add_peer(&mut self, period: &'a Period) {
        for flow in &period.signals {
            if flow.arrived() > 0 {
                self.peers.entry(Topic::Receivers(flow.signal)).or_default().add(flow.trouble, pause(flow));
            }
            add_exporters(&mut self.peers, flow, |exporter| exporter.finished() > 0 || exporter.trouble.is_some());
        }
    }

    fn add_updated(&mut self, period: &'a Period) {
        for flow in &period.signals {
            add_exporters(&mut self.proven, flow, |exporter| exporter.has_sent);
        }
    }

    /// Returns whether others have the trouble of a finding.
    pub fn on_trouble(&self, finding: &Finding) -> Opinion {
        let peers = testimony(&self.peers, finding);
        let mut asked: Vec<_> = peers.into_iter().collect();
        // In the last steps, few peers are left.
        if peers.is_none_or(|peers| peers.agents() < QUORUM) {
            asked.extend(self.proven.get(&topic(finding)));
        }
        let agents: usize = asked.iter().map(|testimony| testimony.agents()).sum();
        let troubled: usize = asked.iter().map(|testimony| testimony.troubled).sum();
        // Of two agents, either may lie. To wait in vain does less harm than to roll a good change back.
        let is_disputed = agents < QUORUM && troubled > 0;
        if 2 * troubled > agents || is_disputed {
            return Opinion::Shared;
        }
        if 2 * (troubled + self.silent) > agents + self.silent {
            return Opinion::Undecided;
        }
        let reaction_time = asked.iter().filter_map(|testimony| median(&testimony.reaction_times)).max();
        reaction_time.map_or(Opinion::NoWitness, |seconds| Opinion::Alone(Duration::from_secs(seconds.into())))
    }

    /// Returns the median share at the exporter of a finding, if enough peers have that exporter.
    pub fn share(&self, finding: &Finding) -> Option<Share> {
        let shares = &self.peers.get(&topic(finding))?.shares;
        if shares.len() < QUORUM { None } else { median(shares) }
    }

    /// Returns whether the update is not why less of a signal arrives at an agent: the senders have moved to other
    /// agents, or send less to all of them.
    pub fn explain_fewer_arrivals(&self, agent: &AgentFacts, signal: Signal) -> bool {
        let traffic = &self.traffic[signal as usize];
        if traffic.busy_peers >= QUORUM && 2 * traffic.quiet_peers > traffic.busy_peers {
            return true;
        }
        let Totals { gains, losses, other_deficits, second_deficit } = traffic.totals;
        // An agent is believed about itself.
        let deficit = other_deficits + second_deficit.max(Arrivals::of(agent, signal, self.attempt).deficit());
        // In a large fleet, chance alone gains more than one agent can lack, but it loses as much.
        if gains < 2 * losses {
            return false;
        }
        // Senders that move bring about as much as they take. Much more has another cause, and hides whether they did.
        let largest = traffic.deficits.last().copied().unwrap_or_default();
        3 * (gains - losses) >= deficit && gains - losses <= 2 * (other_deficits + largest)
    }
}

/// The items of one signal that arrive at one agent in a minute.
#[derive(Clone, Copy, Default)]
struct Arrivals {
    before: u64,
    now: u64,
}

impl Arrivals {
    fn of(agent: &AgentFacts, signal: Signal, attempt: i64) -> Self {
        let Some(facts) = &agent.flow else { return Self::default() };
        let now = facts.period.as_ref().and_then(|period| period.signal(signal)).map_or(0, |flow| flow.per_minute);
        match facts.arrivals_before {
            Some(before) if before.attempt == attempt => Self { before: before.per_minute[signal as usize], now },
            // Its numbers are from before the attempt, and nothing has been news since.
            Some(_) | None => Self { before: now, now },
        }
    }

    fn change(self) -> i128 {
        i128::from(self.now) - i128::from(self.before)
    }

    fn deficit(self) -> i128 {
        self.before.saturating_sub(self.now).into()
    }
}

impl Traffic {
    fn add_peer(&mut self, arrivals: Arrivals) {
        self.changes.push(arrivals.change());
        self.busy_peers += usize::from(arrivals.before > 0);
        self.quiet_peers += usize::from(arrivals.now < arrivals.before / 3);
    }

    fn add_up(&mut self) {
        self.changes.sort_unstable();
        let (lowest, highest) = match self.changes[..] {
            [_, lowest, .., highest, _] => (lowest, highest),
            [_, middle, _] => (middle, middle),
            _ => (i128::MIN, i128::MAX),
        };
        for change in self.changes.iter().map(|change| *change.clamp(&lowest, &highest)) {
            self.totals.gains += change.max(0);
            self.totals.losses -= change.min(0);
        }
        self.deficits.sort_unstable();
        if let [others @ .., _largest] = &self.deficits[..] {
            self.totals.other_deficits = others.iter().sum();
            self.totals.second_deficit = others.last().copied().unwrap_or_default();
        }
    }
}

impl Testimony {
    fn add(&mut self, trouble: Option<Trouble>, reaction_time: u32) {
        self.troubled += usize::from(trouble.is_some());
        self.reaction_times.push(reaction_time);
    }

    fn agents(&self) -> usize {
        self.reaction_times.len()
    }
}

fn add_exporters<'a>(
    topics: &mut HashMap<Topic<'a>, Testimony>,
    flow: &'a SignalFlow,
    can_testify: fn(&ExporterFlow) -> bool,
) {
    let exporters = flow.delivering_exporters().filter(|exporter| can_testify(exporter));
    for exporter in exporters.clone() {
        let testimony = topics.entry(Topic::Exporter(flow.signal, &exporter.name)).or_default();
        testimony.add(exporter.trouble, pause(flow) + exporter.delay_seconds);
        testimony.shares.extend(Share::at_least(exporter));
    }
    if let Some(delay) = exporters.clone().map(|exporter| exporter.delay_seconds).max() {
        let trouble = exporters.clone().find_map(|exporter| exporter.trouble);
        topics.entry(Topic::AnyExporter(flow.signal)).or_default().add(trouble, pause(flow) + delay);
    }
}

/// If the update has given the exporter another name, any exporter of the signal stands in for it. It also does if too few
/// agents know the name, because one could have made it up.
fn testimony<'t>(topics: &'t HashMap<Topic<'t>, Testimony>, finding: &'t Finding) -> Option<&'t Testimony> {
    let exact = topics.get(&topic(finding));
    if finding.exporter.is_none() {
        return exact;
    }
    let any = topics.get(&Topic::AnyExporter(finding.signal));
    let has_quorum = |testimony: Option<&Testimony>| testimony.is_some_and(|testimony| testimony.agents() >= QUORUM);
    if has_quorum(any) && !has_quorum(exact) { any } else { exact.or(any) }
}

fn topic(finding: &Finding) -> Topic<'_> {
    match &finding.exporter {
        Some(exporter) => Topic::Exporter(finding.signal, exporter),
        None => Topic::Receivers(finding.signal),
    }
}

/// Returns how many seconds may pass until the next items of a signal arrive.
fn pause(flow: &SignalFlow) -> u32 {
    flow.floor.map_or(Floor::LONGEST, |floor| floor.seconds)
}

fn is_silent(agent: &AgentFacts, now: Timestamp) -> bool {
    if agent.is_unknown() || agent.is_reconnecting(SILENCE_PERIOD, now) {
        return true;
    }
    let is_new = agent.session.is_some_and(|session| now.duration_since(session.since) < SILENCE_PERIOD);
    agent.is_connected() && is_new && matches!(agent.measurement(), Measurement::Awaited)
}

fn median<T: Copy>(ascending: &[T]) -> Option<T> {
    ascending.get(ascending.len().saturating_sub(1) / 2).copied()
}
