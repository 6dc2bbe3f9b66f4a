//! Carries custom messages between agents and HTTP services. Messages exist only in memory.
//!
//! | file | purpose |
//! |---|---|
//! | `sinks` | from agents: queues, retries, and the replies of sinks |
//! | `sink_client`, `sink_hosts` | the request to a sink, and the hosts that a fleet may name |
//! | `endpoint` | to agents: the requests of clients in the cluster, and their way to the replica of the agent |
//! | `cloud_event` | a message as an HTTP request or response |
//! | `quota` | limits the memory of waiting messages |
//!
//! This module does not know sessions. The caller connects it to the bridge.

mod cloud_event;
pub mod endpoint;
pub mod quota;
mod sink_client;
pub mod sink_hosts;
pub mod sinks;
#[cfg(test)]
mod tests;
