//! The queries of a fleet: what to ask Prometheus, and what the answers mean for the step. The leader does the asking.

use std::{cmp::Reverse, time::Duration};

use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    data_check::{QueryResult, QueryStatus, RolloutQuery},
    duration,
    rollout::{RolloutPace, RolloutPhase, RolloutStatus},
};

use super::{affected_agents::AffectedAgent, progress::OfferProgress, verdict::after};
use crate::agent_facts::AgentFacts;

/// The time between two rounds of a fleet's queries.
pub const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// A breach must last for the query's delay, but at most this long. A shorter one may be a single scrape.
const LONGEST_BREACH: Duration = Duration::from_secs(60);

/// An older answer passes no step. A round of eight slow queries fits.
const ANSWER_LIFETIME: Duration = Duration::from_secs(60);

/// How many agents a placeholder names.
const SAMPLE_SIZE: usize = 100;

/// Maximum length of a query with its agents, in bytes.
const TEXT_LIMIT: usize = 256 << 10;

/// Stands for no agent at all. An empty expression would match each series without the label.
const NOBODY: &str = "no-such-agent";

/// One query, ready to be sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Question {
    /// The text with the agents in it, or why there is none.
    pub text: Result<String, String>,
    subject: Subject,
    asked_at: Timestamp,
}

/// An answer counts only for the same query in the same step.
#[derive(Clone, Debug, PartialEq)]
struct Subject {
    query: RolloutQuery,
    attempt: String,
    step: usize,
}

/// The last answer to one query.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    subject: Subject,
    /// When the agents in the question were chosen.
    asked_at: Timestamp,
    answered_at: Timestamp,
    outcome: Outcome,
    /// When the first answer came that was outside of the bounds, unless one within them has followed.
    breached_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq)]
enum Outcome {
    Within,
    Outside(String),
    NoData(String),
}

/// Returns what to ask about a fleet now.
#[must_use]
pub fn questions(fleet: &AgentFleet, affected: &[AffectedAgent], now: Timestamp) -> Vec<Question> {
    let Some((status, rollout)) = fleet.status.as_ref().and_then(|status| Some((status, status.rollout.as_ref()?)))
    else {
        return Vec::new();
    };
    let queries = queries_of(fleet, rollout);
    if queries.is_empty() {
        return Vec::new();
    }
    let mut updated: Vec<_> = running_update(affected, status, rollout).collect();
    updated.sort_by_key(|(_, since)| Reverse(*since));
    let connected = affected.iter().map(|member| &*member.agent).filter(|agent| agent.is_connected());
    let current: Vec<_> = connected.filter(|agent| !has_update(agent, status)).take(SAMPLE_SIZE).collect();
    let ask = |query: &RolloutQuery| {
        let settled = updated.iter().filter(|(_, since)| after(*since, delay(query)) <= now);
        let settled: Vec<_> = settled.map(|(agent, _)| *agent).take(SAMPLE_SIZE).collect();
        if settled.is_empty() {
            return None;
        }
        Some(Question {
            text: fill_in(&query.query, &settled, &current),
            subject: Subject::of(query, rollout),
            asked_at: now,
        })
    };
    queries.iter().filter_map(ask).collect()
}

/// Returns the queries that the step must pass.
#[must_use]
pub fn queries_of<'a>(fleet: &'a AgentFleet, rollout: &RolloutStatus) -> &'a [RolloutQuery] {
    let is_in_step = rollout.phase == RolloutPhase::Progressing && rollout.step > 0;
    if is_in_step && rollout.pace != RolloutPace::AtOnce { &fleet.spec.rollout.queries } else { &[] }
}

/// Returns since when all agents of the step have been running the update. Those that join meanwhile do not count,
/// because there may always be a new one.
pub(super) fn settled_since(
    affected: &[AffectedAgent],
    status: &AgentFleetStatus,
    rollout: &RolloutStatus,
) -> Option<Timestamp> {
    let step_started_at = rollout.step_started_at.as_ref()?.0;
    let known = running_update(affected, status, rollout).filter(|(agent, _)| agent.joined <= Some(step_started_at));
    Some(known.map(|(_, since)| since).fold(step_started_at, Timestamp::max))
}

/// Returns the state of a query. `since` is the result of [`settled_since`].
pub(super) fn query_status(
    query: &RolloutQuery,
    answers: &[Answer],
    rollout: &RolloutStatus,
    since: Timestamp,
    now: Timestamp,
) -> QueryStatus {
    let subject = Subject::of(query, rollout);
    let status = |result, message: &str| QueryStatus { name: query.name.clone(), result, message: message.into() };
    let Some(answer) = answers.iter().find(|answer| answer.subject == subject) else {
        return status(QueryResult::Pending, "");
    };
    let covers_step = after(since, delay(query)) <= answer.asked_at && now < after(answer.answered_at, ANSWER_LIFETIME);
    let is_confirmed = |breached_at| after(breached_at, delay(query).min(LONGEST_BREACH)) <= answer.answered_at;
    match &answer.outcome {
        Outcome::Outside(value) if answer.breached_at.is_some_and(is_confirmed) => status(QueryResult::Failed, value),
        Outcome::NoData(cause) => status(QueryResult::NoData, cause),
        Outcome::Within if covers_step => status(QueryResult::Passed, ""),
        Outcome::Within | Outcome::Outside(_) => status(QueryResult::Pending, ""),
    }
}

impl Question {
    /// Returns the answer for the values of all series, or for the reason why there are none. `earlier` are the
    /// fleet's answers of the last round.
    #[must_use]
    pub fn answer(self, values: Result<Vec<f64>, String>, earlier: &[Answer], now: Timestamp) -> Answer {
        let outcome = values.map_or_else(Outcome::NoData, |values| Outcome::of(&values, &self.subject.query));
        let before = earlier.iter().find(|answer| answer.subject == self.subject).and_then(|answer| answer.breached_at);
        let breached_at = match outcome {
            Outcome::Within => None,
            Outcome::Outside(_) => before.or(Some(now)),
            Outcome::NoData(_) => before,
        };
        Answer { subject: self.subject, asked_at: self.asked_at, answered_at: now, outcome, breached_at }
    }
}

impl Subject {
    fn of(query: &RolloutQuery, rollout: &RolloutStatus) -> Self {
        Self { query: query.clone(), attempt: rollout.attempt.clone(), step: rollout.step }
    }
}

impl Outcome {
    fn of(values: &[f64], query: &RolloutQuery) -> Self {
        // The schema admits only numbers.
        let number = |bound: &Option<String>| bound.as_ref()?.parse::<f64>().ok();
        if let Some(min) = number(&query.min)
            && let Some(value) = values.iter().find(|value| **value < min)
        {
            return Self::Outside(format!("{value:.3} is below {min}"));
        }
        if let Some(max) = number(&query.max)
            && let Some(value) = values.iter().find(|value| **value > max)
        {
            return Self::Outside(format!("{value:.3} is above {max}"));
        }
        if values.is_empty() {
            return Self::NoData("the answer has no series".into());
        }
        if values.iter().any(|value| value.is_nan()) {
            return Self::NoData("the answer is NaN".into());
        }
        Self::Within
    }
}

/// Returns the agents that run the update, and since when.
fn running_update<'a>(
    affected: &'a [AffectedAgent],
    status: &'a AgentFleetStatus,
    rollout: &'a RolloutStatus,
) -> impl Iterator<Item = (&'a AgentFacts, Timestamp)> {
    affected.iter().filter_map(|member| {
        let agent = &*member.agent;
        let revision = agent.revision.as_ref().filter(|it| it.rollout_epoch >= rollout.internal.attempt_epoch)?;
        // Old supervisors do not report content that they already have.
        let may_run_it = matches!(member.progress(), OfferProgress::Applied | OfferProgress::Unanswered);
        if !has_update(agent, status) || !agent.is_connected() || agent.awaits_delivery() || !may_run_it {
            return None;
        }
        let applied_at = agent.config_applied.map(|applied| applied.since);
        Some((agent, applied_at.map_or(revision.undisturbed_since, |at| at.max(revision.undisturbed_since))))
    })
}

fn has_update(agent: &AgentFacts, status: &AgentFleetStatus) -> bool {
    agent.revision.as_ref().is_some_and(|revision| Some(&*revision.hash) == status.update_revision.as_deref())
}

fn delay(query: &RolloutQuery) -> Duration {
    duration::parse(&query.delay).unwrap_or_default()
}

/// Replaces the placeholders. Any other `$` stays, as in the arguments of `label_replace`.
fn fill_in(query: &str, updated: &[&AgentFacts], current: &[&AgentFacts]) -> Result<String, String> {
    let mut parts = query.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let groups = [("updated", updated), ("current", current)];
        match groups.into_iter().find_map(|(name, agents)| Some((placeholder(part, name)?, agents))) {
            Some(((attribute, rest), agents)) => text.extend([&expression(agents, attribute), rest]),
            None => text.extend(["$", part]),
        }
        if text.len() > TEXT_LIMIT {
            return Err(format!("with its agents, it has more than {TEXT_LIMIT} bytes; use fewer placeholders"));
        }
    }
    Ok(text)
}

/// Reads `name`, `{name}` or `{name:attribute}` at the start of a text. Returns the attribute, and the rest.
fn placeholder<'a>(text: &'a str, name: &str) -> Option<(Option<&'a str>, &'a str)> {
    let Some(braced) = text.strip_prefix('{') else { return Some((None, text.strip_prefix(name)?)) };
    let (inner, rest) = braced.split_once('}')?;
    match inner.strip_prefix(name)? {
        "" => Some((None, rest)),
        suffix => Some((Some(suffix.strip_prefix(':')?), rest)),
    }
}

/// Returns a regular expression for the agents that is the same within any kind of quotes.
fn expression(agents: &[&AgentFacts], attribute: Option<&str>) -> String {
    // An agent chooses its attributes, and must not be able to write a part of the query.
    let is_plain = |value: &&str| {
        (1..=253).contains(&value.len()) && value.chars().all(|it| it.is_ascii_alphanumeric() || "-_.:/@".contains(it))
    };
    let name = |agent: &&AgentFacts| match attribute {
        Some(key) => agent.attributes.get(key).filter(is_plain).map(|value| value.replace('.', "[.]")),
        None => Some(agent.uid.to_string()),
    };
    let names: Vec<_> = agents.iter().filter_map(name).collect();
    if names.is_empty() { NOBODY.into() } else { names.join("|") }
}
