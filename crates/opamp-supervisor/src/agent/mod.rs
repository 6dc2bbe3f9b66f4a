//! The agent as a process: how it starts and ends, what it prints, and whether it is ready.
//!
//! This module knows nothing about OpAMP or releases.

mod output;
mod process;
mod reaper;
pub mod tether;
mod watch;
mod words;

pub use self::{
    output::Forward,
    process::{Invocation, Process},
    reaper::Reaper,
    watch::{AgentEvent, Watch},
};
