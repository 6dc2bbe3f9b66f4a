//! The live page that `kubectl opamp ui` opens. It only reads, and shows the leader's table of agents. Another
//! replica passes its requests on to the leader.
//!
//! [`overview`] gives each agent a state and a position. [`feed`] computes this once for all viewers. [`server`] sends
//! each viewer the HTML that [`fleets`] and [`table`] render for its [`selection`]. [`timeline`] explains one agent.
//! `assets/ui.js` merges the HTML into the document, draws the field, and handles keys.

mod elements;
pub mod feed;
mod fleets;
mod overview;
mod selection;
pub mod server;
mod table;
#[cfg(test)]
mod tests;
mod timeline;
