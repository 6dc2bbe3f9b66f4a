//! Agent objects: reads them, and writes their status within the API server's budget.
//!
//! The replica that serves an agent describes it as an [`agent_view::AgentView`], which [`writer::AgentViews`] returns.
//! Pure modules decide: [`render`] builds the status, [`merge_patch`] the patch, [`queue`] the order and the time, and
//! [`object_limit`] which agents get an object. [`writer`] calls them. [`from_status`] reads a status back.

mod acknowledged_agent;
mod acknowledged_agents;
pub mod agent_cache;
pub mod agent_summary;
pub mod agent_view;
mod backoff;
pub mod commands;
mod component_names;
pub(crate) mod conditions;
pub mod deleted_revoked_agents;
pub mod disconnected;
pub(crate) mod encoding;
pub mod from_status;
pub mod labels;
pub mod merge_patch;
pub mod metrics;
pub mod object_limit;
pub(crate) mod offers;
pub mod queue;
mod reconcile;
pub mod render;
pub mod retention;
pub mod writer;

#[cfg(test)]
pub(crate) mod tests;
