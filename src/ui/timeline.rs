//! Explains one agent: what has happened to it, and what to do next.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt as _;
use maud::{Markup, html};
use opamp_operator_api::{
    agent::{Agent, AgentStatus},
    condition::{ConditionType, find},
    identity::Identity,
    reasons::AgentReason,
};
use opamp_operator_core::{
    agent_facts::AgentFacts,
    fleets::{EnrollingClient, FleetEntry, FleetSnapshot},
    rollout::progress::OfferProgress,
};

use super::{
    elements::{copy_button, time},
    overview::{AgentCell, CellState},
    selection::ViewerSelection,
};

struct TimelineEntry<'a> {
    /// Entries without a known time come last.
    at: Option<Timestamp>,
    state: CellState,
    subject: &'a str,
    text: String,
}

pub(super) fn render(object: &Agent, cell: &AgentCell, fleets: &FleetSnapshot, selection: &ViewerSelection) -> Markup {
    let (agent, status) = (&*cell.agent, object.status.clone().unwrap_or_default());
    let own = agent.fleet.as_ref().and_then(|name| fleets.fleet(&agent.namespace, name));
    let first = [
        credential(&status),
        own.and_then(|own| fleet(&status, agent, own, fleets)),
        own.and_then(|own| earlier_failure(&status, cell, own)),
        own.and_then(|own| offer(&status, agent, own)),
    ];
    let conditions = status.conditions.iter().filter_map(|it| condition(it, &status, agent));
    let mut entries: Vec<_> = first.into_iter().flatten().chain(conditions).collect();
    entries.sort_by_key(|entry| entry.at.unwrap_or(Timestamp::MAX));
    html! {
        div.bar data-version=[object.resource_version()] {
            h2 { (cell.name()) }
            span { @for key in ["service.name", "service.version"] { (agent.attributes.get(key).unwrap_or_default()) " " } }
            @if let Some(pod) = status.connection.as_ref().and_then(|connection| connection.pod.as_ref()) { span { "pod " (pod.namespace) "/" (pod.name) } }
            code.muted { (agent.uid) }
            span.end { button #reload hidden { "changed; read again" } " " a href="?agent=" { "close" } }
        }
        table {
            @for entry in entries { tr {
                td.muted { (entry.at.map(time).unwrap_or_default()) }
                th scope="row" { (entry.state) (entry.subject) }
                td.error { (entry.text) }
            } }
            tr { td {} th scope="row" { "Next" } td.error { (next_step(&status, cell, selection)) } }
        }
    }
}

/// Shows what the leader knows about an agent that has no object.
pub(super) fn render_without_object(cell: &AgentCell) -> Markup {
    html! {
        div.bar { h2 { (cell.name()) } code.muted { (cell.agent.uid) } span.end { a href="?agent=" { "close" } } }
        p.error { (super::elements::state(cell.state)) " " (cell.error()) }
        p.muted { "This agent has no Agent object: it is new, or the operator has reached --max-agents." }
    }
}

fn credential(status: &AgentStatus) -> Option<TimelineEntry<'_>> {
    let connection = status.connection.as_ref()?;
    let certificate = status.certificate.as_ref().filter(|it| it.in_use_since.is_some());
    let until = certificate.map(|it| format!(", its own certificate until {}", it.not_after.0.strftime("%-d %b %Y")));
    let text = format!("{} from {}{}", connection.identity, connection.remote_address, until.unwrap_or_default());
    Some(TimelineEntry { at: Some(connection.since.0), state: CellState::New, subject: "Credential", text })
}

fn fleet<'a>(
    status: &AgentStatus,
    agent: &AgentFacts,
    own: &FleetEntry,
    fleets: &FleetSnapshot,
) -> Option<TimelineEntry<'a>> {
    let identity = Identity::parse(&status.connection.as_ref()?.identity)?;
    let others = fleets.iter().filter(|other| {
        other.uid != own.uid
            && other.admits(EnrollingClient::recorded(&identity), fleets.policy())
            && other.selector.matches(|key| agent.attributes.get(key))
    });
    let others = others.map(|other| {
        let why = if other.priority < own.priority { "lower priority" } else { "newer" };
        let why = if other.namespace == own.namespace { why } else { "in another namespace" };
        format!(" (also matches \"{}\", {why})", other.name)
    });
    let text = [format!("{}, because it selects {}", own.name, own.selector)].into_iter().chain(others).collect();
    let at = find(&status.conditions, ConditionType::Matched).map(|matched| matched.last_transition_time.0);
    Some(TimelineEntry { at, state: CellState::New, subject: "Fleet", text })
}

fn offer<'a>(status: &AgentStatus, agent: &AgentFacts, own: &FleetEntry) -> Option<TimelineEntry<'a>> {
    let assigned = status.revision.as_ref()?;
    let entries = own.revisions().filter(|it| it.hash().short() == assigned.hash).flat_map(|it| it.entries());
    let entries = entries.map(|entry| {
        let mismatch = entry.selector.as_ref().and_then(|it| it.mismatch(|key| agent.attributes.get(key)));
        mismatch.map_or_else(|| entry.name.clone(), |why| format!("not {} ({why})", entry.name))
    });
    let text = format!("{}: {}", assigned.hash, entries.collect::<Vec<_>>().join(", "));
    let is_withheld = matches!(&agent.progress, OfferProgress::Refused(refusal) if refusal.at.is_none());
    let subject = if is_withheld { "Assigned" } else { "Offered" };
    Some(TimelineEntry { at: assigned.since.as_ref().map(|since| since.0), state: CellState::New, subject, text })
}

/// Returns a failure that no condition shows: the fleet was rolled back, or the leader has found the failure.
fn earlier_failure<'a>(status: &AgentStatus, cell: &AgentCell, own: &FleetEntry) -> Option<TimelineEntry<'a>> {
    let failure = cell.failure.as_ref().filter(|_| !status.conditions.iter().any(|it| is_refusal(it, &cell.agent)))?;
    let text = format!("{}: {}", own.revisions().last()?.hash().short(), failure.error);
    let subject = if failure.refused_at.is_some() { "Refused" } else { "Failed" };
    Some(TimelineEntry { at: failure.refused_at, state: cell.state, subject, text })
}

fn is_refusal(condition: &Condition, agent: &AgentFacts) -> bool {
    matches!(&agent.progress, OfferProgress::Refused(refusal) if *refusal.reason == condition.reason)
}

fn condition<'a>(condition: &'a Condition, status: &AgentStatus, agent: &AgentFacts) -> Option<TimelineEntry<'a>> {
    let (state, subject) = match (&*condition.type_, &*condition.status) {
        // Other entries say the same.
        ("Ready", _) | ("Matched" | "Accepted" | "Connected", "True") => return None,
        _ if is_refusal(condition, agent) => (CellState::Failed, "Refused"),
        ("Connected", _) => (CellState::Offline, "Offline"),
        ("Healthy", "False") => (CellState::Unhealthy, "Unhealthy"),
        ("Healthy", "True") => (CellState::New, "Healthy"),
        (_, "True") => (CellState::New, &*condition.reason),
        (_, _) => (CellState::Unmanaged, &*condition.reason),
    };
    // If an agent answers quickly, the condition stays True from one revision to the next.
    let revision = status.revision.as_ref().filter(|_| condition.type_ == ConditionType::ConfigApplied.as_str());
    let offered_at = revision.and_then(|revision| revision.since.as_ref()).map_or(Timestamp::MIN, |since| since.0);
    let text = revision.filter(|_| condition.message.is_empty()).map_or(&condition.message, |it| &it.hash).clone();
    Some(TimelineEntry { at: Some(condition.last_transition_time.0.max(offered_at)), state, subject, text })
}

fn next_step(status: &AgentStatus, AgentCell { agent, state, .. }: &AgentCell, selection: &ViewerSelection) -> Markup {
    let ready = find(&status.conditions, ConditionType::Ready).map(|ready| &*ready.reason);
    let reason = AgentReason::ALL.iter().map(|reason| reason.declaration()).find(|it| Some(it.name) == ready);
    let verb = if *state == CellState::Failed { "diff agent" } else { "explain agent" };
    let verb = if agent.is_pending { "approve" } else { verb };
    let command = selection.command(verb, &agent.uid.to_string(), &agent.namespace);
    html! { (reason.map_or("", |reason| reason.remedy)) span.muted { " copy:" } (copy_button(&command, &command)) }
}
