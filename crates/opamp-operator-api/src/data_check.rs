//! How a rollout checks that collectors still deliver their data.

use kube::KubeSchema;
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
    /// Much fewer spans arrive.
    FewerSpansArrive,
    /// Much fewer of those that arrive leave, or an exporter is gone.
    FewerSpansLeave,
    /// Much fewer metric points arrive.
    FewerMetricPointsArrive,
    /// Much fewer of those that arrive leave, or an exporter is gone.
    FewerMetricPointsLeave,
    /// Much fewer log records arrive.
    FewerLogRecordsArrive,
    /// Much fewer of those that arrive leave, or an exporter is gone.
    FewerLogRecordsLeave,
    /// Agents lose data with and without the update.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Outage,
}

/// A question to Prometheus whose answer must stay within bounds.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.min) || has(self.max)").message("queries: a query must have min, max or both"))]
pub struct RolloutQuery {
    /// Names the query in the status: 1 to 63 lower case letters, digits and
    /// `-`.
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z0-9-]+$"))]
    pub name: String,
    /// An instant query in PromQL, of at most 4096 characters. The operator
    /// replaces `$updated` with a regular expression for the instance UIDs of
    /// the 100 agents that got the update last, and `$current` with one for 100
    /// that do not have it. `${updated:host.name}` and `${current:host.name}`
    /// stand for the values of that attribute instead.
    #[schemars(length(min = 1, max = 4096))]
    pub query: String,
    /// The lowest value that each series of the answer may have, as a decimal
    /// number in quotes, such as `"0.5"`. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = r"^-?[0-9]+(\.[0-9]+)?$"))]
    pub min: Option<String>,
    /// The highest value, in the same format. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32), regex(pattern = r"^-?[0-9]+(\.[0-9]+)?$"))]
    pub max: Option<String>,
    /// How long an agent must have run the update before the query includes
    /// it. Allow for two scrapes, and for the range in the query. The format is
    /// hours, minutes and seconds, such as `1h30m`; at least `10s`.
    /// Default: `1m`.
    #[serde(default = "default_delay")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self) >= duration('10s')")
        .message("delay: must be at least 10s, in hours, minutes and seconds such as 1h30m"))]
    pub delay: String,
}

fn default_delay() -> String {
    "1m".into()
}

/// The state of one query in the step.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct QueryStatus {
    /// The name of the query.
    #[schemars(length(max = 63))]
    pub name: String,
    /// The result.
    ///
    /// Possible values:
    /// - `Pending`: not all agents have run the update for `delay`, or a value
    ///   outside of the bounds is not confirmed yet.
    /// - `Passed`: the last answer was within the bounds.
    /// - `Failed`: the answers were not, for `delay` or for a minute.
    /// - `NoData`: the answer is empty, or there is none.
    pub result: QueryResult,
    /// For `Failed`, the value. For `NoData`, the cause.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub message: String,
}

/// The result of a query.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum QueryResult {
    /// The answer is within the bounds.
    Passed,
    /// It is not.
    Failed,
    /// It is empty, or there is none.
    NoData,
    /// It is too early to tell.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Pending,
}
