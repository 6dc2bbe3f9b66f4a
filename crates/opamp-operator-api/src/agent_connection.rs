//! `Agent.status.connection`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pod::PodReference;

/// An agent's connection, and the replica that owns the agent's status.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionStatus {
    /// The transport of the connection.
    ///
    /// Possible values:
    /// - `WebSocket`: the connection stays open, and changes reach the agent at
    ///   once.
    /// - `HTTP`: the agent polls, and changes reach it with its next request.
    pub transport: AgentTransport,
    /// The replica of the operator that has the session and writes this status.
    #[schemars(length(max = 253))]
    pub replica: String,
    /// The run of that replica: a random string, created when the replica
    /// started.
    #[schemars(length(max = 64))]
    pub incarnation: String,
    /// Grows by one with each session that claims the agent, so that an older
    /// session never overwrites the status of a newer one.
    #[schemars(range(min = 0))]
    pub epoch: i64,
    /// When this session began: with the first message over the WebSocket, or
    /// with the first poll. The time stays when the agent disconnects; the
    /// condition `Connected` shows when that happened.
    pub since: Time,
    /// The method by which the agent has authenticated, such as `Anonymous`.
    #[schemars(length(max = 64))]
    pub method: String,
    /// The agent's identity, such as `anonymous`. It depends only on the
    /// credential, not on anything that the agent reports.
    #[schemars(length(max = 1024))]
    pub identity: String,
    /// The address and port from which the agent connects.
    #[schemars(length(max = 128))]
    pub remote_address: String,
    /// The agent's pod, if it has joined with the ServiceAccount token of a
    /// pod. It stays when the agent switches to its own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodReference>,
}

/// The transport of a connection.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum AgentTransport {
    /// A WebSocket.
    WebSocket,
    /// Plain HTTP.
    // A transport of a newer version is read as this one, which promises the least.
    #[serde(rename = "HTTP", other)]
    Http,
}
