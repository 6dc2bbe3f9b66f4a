//! End-to-end tests: the operator's own binary, a real API server, real agents. One module per feature.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

#[allow(dead_code, unused_imports, reason = "each test binary uses its part")]
#[path = "../harness/mod.rs"]
mod harness;

mod attacks;
mod broken_configs;
mod client_library;
mod clients;
mod collectors;
mod commands;
mod credential_canaries;
mod crowds;
mod custom_messages;
mod data_flow;
mod effective_configs;
mod enrollment;
mod fleet_changes;
mod hostile_http;
mod hostile_websockets;
mod issuers;
mod kills;
mod memory;
mod outage;
mod own_supervisor;
mod own_telemetry;
mod packages;
mod plan;
mod plugin;
mod remote_configs;
mod renewals;
mod replicas;
mod restarts;
mod restores;
mod returns;
mod revocations;
mod rollouts;
mod rotation;
mod scale;
mod secrets;
mod service_accounts;
mod templates;
mod tls;
mod ui;
