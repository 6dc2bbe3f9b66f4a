//! Renders the list of fleets, and the rollout of one of them.

use std::cmp::Ordering;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use maud::{Markup, html};
use opamp_operator_api::{
    condition::{ConditionType, find},
    freeze::Freeze,
    rollout::{RolloutPace, RolloutPhase},
    selector::AttributeSelector,
};
use strum::IntoEnumIterator as _;

use super::{
    elements::{agents, copy_button, number, state, time},
    overview::{CellState, FleetField, Overview},
    selection::{AgentListing, ViewerSelection, link},
    table,
};

/// How many errors the page lists, and how many agents for each. The table has all.
const GROUPS: usize = 8;
const EXAMPLES: usize = 3;
const BY_URGENCY: [CellState; 7] = {
    use CellState::{Applying, Failed, New, Offline, Unhealthy, Unknown, Unmanaged};
    [Failed, Unhealthy, Unknown, Applying, New, Unmanaged, Offline]
};

/// Renders all parts of the page that follow the cluster. `version` is that of the Agent that the viewer has opened.
pub(super) fn render(overview: &Overview, selection: &ViewerSelection, version: Option<&str>) -> Markup {
    let urgency = |state| BY_URGENCY.iter().position(|other| *other == state);
    let most_urgent = || overview.fleets.iter().min_by_key(|field| urgency(headline(field).0));
    let selected = overview.fleet(&selection.fleet).or_else(most_urgent);
    let is_one_fleet = selection.find.is_empty() && matches!(selection.show, AgentListing::Field | AgentListing::Table);

    html! {
        div #live data-fleet=[selected.map(|field| &field.key)] data-version=[version] {
            (list(overview, selected.filter(|_| is_one_fleet)))
            @if !is_one_fleet {
                (table::search(overview, selection))
            } @else if let Some(field) = selected {
                (rollout(field, selection))
                (failures(field))
            }
        }
    }
}

fn list(overview: &Overview, selected: Option<&FleetField>) -> Markup {
    html! {
        nav #fleets aria-label="Fleets" { table {
            thead { tr { th { "Fleet" } th.number { "Agents" } th { "State" } } }
            tbody {
                @for field in &overview.fleets {
                    @let (state, text) = headline(field);
                    @let target = link(&[("fleet", &field.key.to_string()), ("find", ""), ("show", ""), ("agent", "")]);
                    tr id=(field.key) aria-current=[selected.filter(|it| it.key == field.key).map(|_| "true")] {
                        td { a href=(target) { (field.key) } }
                        td.number { (number(field.cells.len())) }
                        td { (state) (text) @if let Some(it) = Freeze::of(&field.fleet, opamp_server::now().wall) { "; " (it) } }
                    }
                }
                @if !overview.unmatched.is_empty() { tr {
                    td { a href="?show=unmatched&find=" { "no fleet" } }
                    td.number { (number(overview.unmatched.len())) }
                    td { (CellState::Unmanaged) "these agents keep their configuration" }
                } }
                @if overview.fleets.is_empty() {
                    tr { td colspan="3" { "There is no AgentFleet in the namespaces that the operator manages." } }
                }
            }
        } }
    }
}

/// Summarises a fleet in one line.
fn headline(field @ FleetField { status, rollout, .. }: &FleetField) -> (CellState, String) {
    let update = status.update_revision.as_deref().unwrap_or_default();
    let step = format!("{} of {}", rollout.step, rollout.steps);
    let reason = find(&status.conditions, ConditionType::Ready).map_or("Progressing", |ready| &ready.reason);
    let count = |count: i64| usize::try_from(count).unwrap_or_default();
    match reason {
        "Completed" => health(field, update),
        "Untried" => (CellState::Offline, format!("no agent has run {update} yet")),
        "Paused" if rollout.phase == RolloutPhase::Progressing => {
            (CellState::Applying, format!("paused with {} on {update}", agents(count(rollout.agents.given))))
        }
        "AgentsUnknown" => (CellState::Unknown, format!("no news of {}", agents(field.count(CellState::Unknown)))),
        "RollingOut" => (CellState::Applying, format!("rolling out {update}, step {step}")),
        "DataChanged" => (CellState::Unhealthy, format!("less data with {update}: waits for continue, step {step}")),
        "BackendDown" => (CellState::Unhealthy, format!("{update} waits for a backend, step {step}")),
        "WaitingForMetrics" => (CellState::Unknown, format!("{update} waits for Prometheus, step {step}")),
        "AwaitingContinue" => (CellState::Applying, format!("{update} waits for continue, step {step}")),
        "RolledBack" | "RolloutAborted" if status.current_revision.is_some() => {
            // Before the first step, the operator counts failed templates, but sends nothing.
            let affected = if rollout.step == 0 { 0 } else { count(rollout.agents.given) };
            let spared = number(count(rollout.agents.affected).saturating_sub(affected));
            let text = format!("rolled back: {} affected, {spared} not reached by this attempt", agents(affected));
            (CellState::Failed, text)
        }
        "Progressing" | "WaitingForAgents" | "WaitingForOtherFleets" | "Paused" | "Frozen" => {
            (CellState::Applying, reason.into())
        }
        _ if find(&status.conditions, ConditionType::Stalled).is_some() => (CellState::Failed, reason.into()),
        _ => (CellState::Unhealthy, reason.into()),
    }
}

/// Summarises a fleet whose rollout is completed.
fn health(field: &FleetField, revision: &str) -> (CellState, String) {
    let present: Vec<_> = BY_URGENCY.into_iter().filter(|state| field.count(*state) > 0).collect();
    let state = present.first().copied().unwrap_or(CellState::Offline);
    let others = present.iter().filter(|state| **state != CellState::New);
    let counts = others.map(|state| format!(", {} {}", number(field.count(*state)), <&str>::from(state)));
    let start = format!("{}on {revision}", if state == CellState::New { "healthy " } else { "" });
    (state, [start].into_iter().chain(counts).collect())
}

fn rollout(field @ FleetField { key, status, .. }: &FleetField, selection: &ViewerSelection) -> Markup {
    let [current, update] =
        [&status.current_revision, &status.update_revision].map(|it| it.as_deref().unwrap_or("none"));
    let ready = find(&status.conditions, ConditionType::Ready);
    html! {
        section #rollout aria-labelledby="fleet-name" {
            div.bar {
                h2 #fleet-name { (key.name) }
                code { @if current != update { (current) " → " } (update) }
                @if let Some(record) = status.revisions.iter().find(|record| record.hash.starts_with(update)) {
                    span.muted {
                        @if let Some(commit) = &record.commit { "commit " (commit) ", " }
                        (time(field.rollout.started_at.as_ref().unwrap_or(&record.created_at).0))
                    }
                }
                span.end.muted { "copy:" @for verb in verbs(field) {
                    (copy_button(verb, &selection.command(&format!("rollout {verb}"), &key.name, &key.namespace)))
                } }
            }
            p.muted { (ready.map_or("", |ready| &ready.message)) }
            @if selection.show == AgentListing::Table {
                (table::render(&Vec::from_iter(&field.cells), selection.index))
            } @else if !field.cells.is_empty() {
                (canvas(field))
            }
            ul #legend .bar { @for it in CellState::iter() { li { (state(it)) " " b { (number(field.count(it))) } } } }
        }
    }
}

/// Returns the subcommands of `kubectl opamp rollout` that apply now.
fn verbs(field: &FleetField) -> &'static [&'static str] {
    match (field.rollout.phase, field.fleet.spec.rollout.paused) {
        (RolloutPhase::Progressing | RolloutPhase::Halted, true) => &["resume", "abort"],
        (RolloutPhase::Completed | RolloutPhase::RolledBack, true) => &["resume", "history"],
        (RolloutPhase::Progressing, false) => &["pause", "abort", "continue"],
        (RolloutPhase::Halted, false) => &["retry", "abort", "continue"],
        (RolloutPhase::RolledBack, false) => &["retry", "history"],
        (RolloutPhase::Completed, false) if field.fleet.spec.revision.is_some() => &["unpin", "history"],
        (RolloutPhase::Completed, false) => &["undo", "history"],
    }
}

/// An element for each agent would need megabytes. So the script draws the field from one digit per agent, which is
/// the position of its state in the legend.
fn canvas(field: &FleetField) -> Markup {
    let cells: String = field.cells.iter().map(|cell| char::from(b'0' + cell.state as u8)).collect();
    html! {
        @if field.rollout.phase != RolloutPhase::Completed && field.rollout.pace != RolloutPace::AtOnce { (steps(field)) }
        div #field tabindex="0" role="application" data-cells=(cells) data-reached=(field.reached)
            aria-label="Agents in rollout order. Arrow keys select one, Enter opens it, t shows a table." { canvas {} }
    }
}

fn steps(FleetField { fleet, rollout, cells, reached, .. }: &FleetField) -> Markup {
    // Steps count only the agents whose offer changes. These are spread evenly over the field.
    let affected = usize::try_from(rollout.agents.affected).unwrap_or_default().max(1);
    let selected = |selector: &AttributeSelector| {
        cells.iter().filter(|cell| selector.matches(|key| cell.agent.attributes.get(key))).count()
    };
    html! { ol #steps aria-label="Steps" { @for (position, step) in (1_usize..).zip(fleet.spec.rollout.steps_at(rollout.pace).iter()) {
        @let estimate = step.selector.as_ref().map_or_else(|| step.size(affected) * cells.len() / affected, selected);
        @let (end, state, text) = match (position.cmp(&rollout.step), rollout.phase) {
            (Ordering::Less, _) => (estimate, CellState::New, "passed"),
            (Ordering::Equal, RolloutPhase::Progressing) => (*reached, CellState::Applying, "running"),
            (Ordering::Equal, _) => (estimate.max(*reached), CellState::Failed, "stopped"),
            (Ordering::Greater, _) => (estimate.max(*reached), CellState::Old, "not begun"),
        };
        li data-end=(end) title=(text) { (state) @match &step.agents {
            Some(IntOrString::Int(count)) => (count),
            Some(IntOrString::String(share)) => (share),
            None => "selector",
        } }
    } } }
}

fn failures(field: &FleetField) -> Markup {
    let (groups, failed) = (field.failures(), field.count(CellState::Failed));
    let counted = usize::try_from(field.rollout.agents.failed).unwrap_or_default();
    let unnamed = counted.saturating_sub(failed);
    let has_stopped = matches!(field.rollout.phase, RolloutPhase::Halted | RolloutPhase::RolledBack);
    let later = if has_stopped { failed.saturating_sub(counted) } else { 0 };
    html! { @if failed > 0 {
        section #failures aria-labelledby="why" {
            h2 #why { "Why " (number(failed)) " failed" @if later > 0 {
                ": " (number(counted)) " before the rollout stopped, " (number(later)) " afterwards"
            } }
            table { @for ([error, outcome], cells) in groups.iter().take(GROUPS) { tr {
                td.number { (CellState::Failed) (number(cells.len())) " ×" }
                td.error { (error) }
                td.muted { (outcome) }
                td.examples {
                    @for cell in cells.iter().take(EXAMPLES) { span id=(cell.agent.uid) { (cell) } " " }
                    @if cells.len() > EXAMPLES { a href=(link(&[("find", error)])) { "all" } }
                }
            } } }
            @if groups.len() > GROUPS { p { a href="?show=failures" { "Other errors: " (groups.len() - GROUPS) } } }
            @if unnamed > 0 && field.rollout.phase != RolloutPhase::Completed {
                p.muted { "The rollout counts " (unnamed) " more. The fleet's status names only twenty." }
            }
        }
    } }
}
