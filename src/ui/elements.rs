//! Small elements that several parts of the page use.

use jiff::Timestamp;
use maud::{Markup, Render, html};
use opamp::text::shorten;

use super::{
    overview::{AgentCell, CellState},
    selection::link,
};

/// The length of a DNS label.
const NAME_LIMIT: usize = 63;

/// Renders the shape of the state. `index.html` defines the shapes, and `ui.css` their colours.
impl Render for CellState {
    fn render(&self) -> Markup {
        let name: &str = self.into();
        html! { svg class=(name) aria-hidden="true" { use href={ "#" (name) } {} } }
    }
}

/// Renders a link that opens the agent.
impl Render for AgentCell {
    fn render(&self) -> Markup {
        let target = link(&[("agent", &format!("{}/{}", self.agent.namespace, self.agent.uid))]);
        html! { a href=(target) { (shorten(&self.name(), NAME_LIMIT)) } }
    }
}

pub(super) fn state(state: CellState) -> Markup {
    html! { (state) (<&str>::from(state)) }
}

/// The script fills in the viewer's local time.
pub(super) fn time(at: Timestamp) -> Markup {
    html! { time datetime=(at) {} }
}

pub(super) fn copy_button(label: &str, command: &str) -> Markup {
    // With an id, a button does not turn into another one while it has the focus.
    html! { button id=(label.replace(' ', "-")) data-copy=(command) title={ "Copy: " (command) } { (label) } }
}

/// Separates thousands.
pub(super) fn number(count: usize) -> String {
    if count < 1_000 { count.to_string() } else { format!("{},{:03}", number(count / 1_000), count % 1_000) }
}

pub(super) fn agents(count: usize) -> String {
    format!("{} agent{}", number(count), if count == 1 { "" } else { "s" })
}
