//! Tests the planner with a simulated fleet.

mod bug_reports;
mod freeze;
mod model;
mod news;
mod rules;
mod simulation;
mod waves;
