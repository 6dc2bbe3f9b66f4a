//! Renders agents as a table: the alternative to the field, and the result of a search.

use maud::{Markup, html};

use super::{
    elements::{agents, number, state},
    overview::{AgentCell, CellState, Overview},
    selection::{AgentListing, ViewerSelection},
};

const ROWS: usize = 50;

/// Searches the agents of all fleets.
pub(super) fn search(overview: &Overview, selection: &ViewerSelection) -> Markup {
    let is_faulty = |cell: &&AgentCell| matches!(cell.state, CellState::Failed | CellState::Unhealthy);
    let (title, mut cells): (_, Vec<_>) = match selection.show {
        AgentListing::Failures => ("Failed or unhealthy", overview.cells().filter(is_faulty).collect()),
        AgentListing::Unmatched => ("Without a fleet", overview.unmatched.iter().collect()),
        AgentListing::Field | AgentListing::Table => ("Found", overview.cells().collect()),
    };
    cells.retain(|cell| contains(cell, &selection.find));
    // A search for host-7 also finds host-70.
    cells.sort_by_cached_key(|cell| !cell.name().eq_ignore_ascii_case(&selection.find));
    html! { section #found aria-labelledby="found-title" {
        h2 #found-title { (title) ": " (agents(cells.len())) }
        (render(&cells, selection.index))
    } }
}

fn contains(cell @ AgentCell { agent, state, .. }: &AgentCell, text: &str) -> bool {
    let attribute = |key| agent.attributes.get(key);
    let texts = [
        attribute("host.name"),
        attribute("service.name"),
        attribute("service.version"),
        agent.pod.as_deref(),
        agent.fleet.as_deref(),
        Some(cell.error()),
        Some(state.into()),
    ];
    texts.into_iter().flatten().any(|it| it.to_lowercase().contains(text)) || agent.uid.to_string().starts_with(text)
}

/// Renders the page of the table that contains this row, or the last page.
pub(super) fn render(cells: &[&AgentCell], row: usize) -> Markup {
    let first = row.min(cells.len().saturating_sub(1)) / ROWS * ROWS;
    let end = cells.len().min(first + ROWS);
    html! {
        @if cells.len() > ROWS { p.bar {
            span.muted { (number(first + 1)) " to " (number(end)) " of " (number(cells.len())) }
            @if first > 0 { a #previous href={ "?index=" (first - ROWS) } { "previous" } }
            @if end < cells.len() { a #next href={ "?index=" (end) } { "next" } }
        } }
        @if !cells.is_empty() { table #agents {
            thead { tr { @for title in ["Agent", "State", "Fleet", "Revision", "Error"] { th { (title) } } } }
            tbody { @for cell in &cells[first..end] {
                // With an id, the focus stays on an agent when other rows come and go.
                tr id={ (cell.agent.namespace) "-" (cell.agent.uid) } {
                    td { (cell) }
                    td { (state(cell.state)) " " span.muted { (cell.outcome()) } }
                    td { (cell.agent.namespace) "/" (cell.agent.fleet.as_deref().unwrap_or("-")) }
                    td { code { (cell.agent.revision.as_ref().map_or("", |revision| &revision.hash)) } }
                    td.error { (cell.error()) }
                }
            } }
        } }
    }
}
