//! Tests the planner with a simulated fleet.

mod bug_reports;
mod model;
mod rules;
mod simulation;
