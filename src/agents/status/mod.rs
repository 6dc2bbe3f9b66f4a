//! Builds the status of an Agent. This module does no I/O.
//!
//! The replica that serves an agent describes it as a [`view::AgentView`]. [`render`] turns the view into a status, with
//! the help of [`conditions`] and [`offers`]. [`disconnected`] has the changes that the leader makes after the agent has
//! left, and [`from_status`] reads back what a previous process knew. [`facts`] describes the same view for the leader.
//!
//! For a new field, follow "How to add a field to the status of an Agent" in `docs/architecture.md`.

pub mod commands;
pub mod conditions;
pub mod delay;
pub mod disconnected;
pub mod encoding;
pub mod facts;
pub mod from_status;
pub mod labels;
pub mod minor_change;
pub mod offers;
pub mod render;
pub mod view;
