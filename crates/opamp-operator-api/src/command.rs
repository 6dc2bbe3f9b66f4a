//! The commands in the spec and the status of an `Agent`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request to send a command to an agent.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandRequest {
    /// The time of the request, such as `2026-11-29T12:00:00Z`. The operator
    /// sends the command at most once, if this is at least a second later than
    /// the time in the status. A time in the future schedules the command.
    #[x_kube(validation = Rule::new("self < timestamp('9999-01-01T00:00:00Z')")
        .message("requestedAt: must be before the year 9999"))]
    pub requested_at: Time,
    /// Delays the command by a part of this period that depends on the agent's
    /// instance UID. Use it to give many agents the same request. In hours,
    /// minutes and seconds. Default: no delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')")
        .message("spreadOver: must be hours, minutes and seconds such as 10m or 1h30m"))]
    pub spread_over: Option<String>,
}

/// A request that the operator has granted.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GrantedCommand {
    /// The time of the request.
    pub requested_at: Time,
    /// The run of the replica that has granted the request. Only this run sends
    /// the command.
    #[schemars(length(max = 64))]
    pub incarnation: String,
}

/// The results of the commands for an agent.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandsStatus {
    /// The last request in `spec.restart` that was granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<GrantedCommand>,
}
