//! The health in the status of an Agent.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The health that an agent reports.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HealthStatus {
    /// Whether the agent reports that it is healthy. The condition `Healthy`
    /// has the same value.
    pub healthy: bool,
    /// The status text that the agent reports.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub status: String,
    /// When the agent started. Absent if the agent does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// The shortened error that the agent reports if it is unhealthy. The
    /// condition `Healthy` contains up to 1,000 bytes of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub last_error: String,
    /// The first 8 attributes of the health report, with shortened values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 8, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub attributes: BTreeMap<String, String>,
    /// The first three unhealthy components, by name, with parents before
    /// their children. `unhealthyLeftOut` counts the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub unhealthy_components: Vec<UnhealthyComponentStatus>,
    /// The number of unhealthy components that are not in the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub unhealthy_left_out: Option<i64>,
    /// The first 128 collectors, if the agent is the OpAMP bridge of the
    /// OpenTelemetry operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub collectors: Vec<CollectorStatus>,
}

/// An unhealthy component.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UnhealthyComponentStatus {
    /// The path of the component, such as `pipeline:traces/exporter:otlp`.
    #[schemars(length(max = 4096))]
    pub path: String,
    /// The status text that the agent reports for the component.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub status: String,
    /// The error that the agent reports for the component.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub last_error: String,
    /// The first 8 attributes of the health report, with shortened values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 8, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub attributes: BTreeMap<String, String>,
}

/// A collector behind an OpAMP bridge.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct CollectorStatus {
    /// The namespace and the name of the collector, such as `shop/gateway`.
    #[schemars(length(max = 317))]
    pub name: String,
    /// Whether the bridge reports that the collector is healthy.
    pub healthy: bool,
    /// The status text, such as `2/3` for the number of ready pods.
    #[schemars(length(max = 4096))]
    pub status: String,
}
