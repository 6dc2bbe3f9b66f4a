//! `AgentFleet` is to telemetry agents what `Deployment` is to pods.
//!
//! Data flows in one direction: objects that users create become revisions, revisions become offers, and reports of
//! agents become status.
//!
//! | module | purpose |
//! |---|---|
//! | [`opamp`] | a crate: the protocol without I/O |
//! | [`opamp_server`] | a crate: sockets, WebSocket and HTTP, TLS, limits, drain |
//! | [`opamp_operator_api`] | a crate: the custom resources |
//! | [`opamp_operator_core`] | a crate: every decision about revisions, fleets and rollouts, as pure functions |
//! | [`kubernetes`] | clients, namespaces in scope, watches, the object cache, events, Leases, errors without object text |
//! | [`log_filter`] | which messages reach the log: none of a library |
//! | [`log_limiter`] | limits log lines that agents cause: one of each kind every ten seconds, with a count |
//! | [`fleet_cache`] | the fleets and their revisions, as this replica serves them |
//! | [`certificates`] | the CA, certificates of agents and their Secrets, rotation, revocation |
//! | [`agents`] | Agent objects: reading them, and writing their status within the API server's budget |
//! | [`effective_configs`] | the configurations that agents report, redacted and stored in Secrets |
//! | [`authentication`] | credential → identity; the limit on failed attempts; the audit log |
//! | [`controllers`] | one controller for each kind of object that users create; they run only on the leader |
//! | [`bridge`] | agents connected to this replica: sessions, access, offers |
//! | [`agent_table`] | the leader's table of all agents, and how each replica reports to it |
//! | [`replicas`] | the authenticated connection between replicas |
//! | [`custom_messages`] | custom messages over HTTP: from agents to sinks, and from clients to agents |
//! | [`ui`] | the live page |

mod agent_table;
mod agents;
pub mod authentication;
mod bridge;
pub mod certificates;
pub mod command_line;
mod controllers;
mod custom_messages;
mod effective_configs;
pub mod fleet_cache;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod kubernetes;
pub mod log_filter;
mod log_limiter;
pub mod probe;
mod prometheus;
pub mod replicas;
pub mod run;
mod ui;

#[cfg(test)]
mod tests;
