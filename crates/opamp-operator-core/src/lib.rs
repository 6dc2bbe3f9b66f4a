#![doc = include_str!("../README.md")]

pub mod agent_facts;
pub mod agent_summary;
pub mod data_flow;
pub mod events;
#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;
pub mod fleets;
pub mod forecast;
pub mod input_status;
pub mod merge_patch;
pub mod revisions;
pub mod rollout;
pub mod status_update;
