//! Plans the rollout of a fleet. This module does no I/O and has no memory: the fleet's status contains all state, so
//! the next leader makes the same plan.
//!
//! [`planner`] starts attempts, follows commands, and passes or stops steps. [`verdict`] evaluates one agent, [`steps`]
//! chooses the next threshold, [`history`] maintains `status.revisions`, and [`readiness`] explains the result.
//! [`preview`] lists all steps in advance.

pub mod history;
pub mod planner;
pub mod preview;
pub mod readiness;
mod steps;
#[cfg(test)]
mod tests;
mod verdict;
