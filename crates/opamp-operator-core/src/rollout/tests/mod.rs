//! Tests the planner with a scripted fleet. The simulation in the operator's crate tests it with real replicas.

mod bug_reports;
mod commands;
mod data;
mod evidence;
mod fleet;
mod freeze;
mod news;
mod queries;
mod rules;
mod waves;
