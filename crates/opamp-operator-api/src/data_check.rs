//! How a rollout checks that collectors still deliver their data.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether a rollout looks at the counters of collectors.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum DataCheckMode {
    /// It does.
    #[default]
    Enabled,
    /// It does not.
    Disabled,
}

/// What the counters say about the agents that have the update.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DataFlowStatus {
    /// The result.
    ///
    /// Possible values:
    /// - `Measuring`: no agent has a result yet.
    /// - `Flowing`: agents deliver their data as before.
    /// - `Lost`: they do not; see `status.failures`.
    /// - `Changed`: much less data arrives or leaves, which may be intended.
    /// - `BackendDown`: data is lost, but not only with the update.
    /// - `Accepted`: a user has accepted one of these two with `continue`.
    /// - `NoTraffic`: nothing was checked, because no agent has sent data.
    /// - `NoCounters`: nothing was checked, because no agent reports counters.
    pub result: DataFlowResult,
    /// For `Changed` and `BackendDown`: what one of the agents has reported.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub message: String,
}

/// The result of the check of data.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum DataFlowResult {
    /// Agents deliver their data as before.
    Flowing,
    /// The update loses data.
    Lost,
    /// Much less data arrives or leaves.
    Changed,
    /// Data is lost, but not only with the update.
    BackendDown,
    /// A user has accepted a change or an outage.
    Accepted,
    /// No agent has sent data.
    NoTraffic,
    /// No agent reports counters.
    NoCounters,
    /// No agent has a result yet.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Measuring,
}

/// What a user can accept for the rest of an attempt.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub enum AcceptedLoss {
    /// Much fewer spans arrive or leave.
    FewerSpans,
    /// Much fewer metric points arrive or leave.
    FewerMetricPoints,
    /// Much fewer log records arrive or leave.
    FewerLogRecords,
    /// Agents lose data with and without the update.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Outage,
}
