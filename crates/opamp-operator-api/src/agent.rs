//! `Agent`: one agent. The operator creates the object when the agent first reports.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use super::{
    agent_connection::{AgentTransport, ConnectionStatus},
    agent_health::{CollectorStatus, HealthStatus, UnhealthyComponentStatus},
};
use crate::{
    agent_package::ReportedPackage,
    command::{CommandRequest, CommandsStatus},
    condition,
    input_status::unobserved_generation,
    rollout::AssignedRevision,
};

/// The finalizer that keeps a revoked Agent until the published revocation list contains its certificates.
pub const REVOCATION_FINALIZER: &str = "opamp.dev/revocation";

/// The settings that users make for this agent. The operator never writes them.
#[derive(Clone, CustomResource, Debug, Default, Deserialize, KubeSchema, PartialEq, Serialize)]
#[kube(
    group = "opamp.dev",
    version = "v1alpha1",
    kind = "Agent",
    namespaced,
    status = "AgentStatus",
    category = "opamp",
    selectable = ".status.fleet",
    selectable = ".spec.access",
    doc = "One telemetry agent.\n\nThe operator creates this object when the agent first reports, in the\nnamespace of the fleet that selects the agent. It deletes the object when\nthe agent has been disconnected for the time in the fleet's\n`spec.retention`. The object's name is the agent's instance_uid. Its status\nshows what the agent has reported, what it was offered, and the result.",
    validation = Rule::new("self.metadata.name.matches('^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$')")
        .message("metadata.name: the name of an Agent must be its instance_uid, a UUID in lower case; the operator creates Agents when they first report"),
    printcolumn(
        name = "Fleet", type_ = "string", json_path = ".status.fleet",
        description = "The fleet that the agent belongs to."
    ),
    printcolumn(
        name = "Host", type_ = "string", json_path = ".status.attributes['identifying', 'nonIdentifying'].host\\.name",
        description = "The agent's host.name."
    ),
    printcolumn(
        name = "Connected", type_ = "string", json_path = ".status.conditions[?(@.type==\"Connected\")].status",
        description = "Whether the agent is connected."
    ),
    printcolumn(
        name = "Healthy", type_ = "string", json_path = ".status.conditions[?(@.type==\"Healthy\")].status",
        description = "Whether the agent reports that it is healthy."
    ),
    printcolumn(
        name = "Config", type_ = "string", json_path = ".status.conditions[?(@.type==\"ConfigApplied\")].reason",
        description = "The result of the configuration that the agent was offered."
    ),
    printcolumn(
        name = "Version", type_ = "string",
        json_path = ".status.attributes['identifying', 'nonIdentifying'].service\\.version",
        description = "The agent's service.version."
    ),
    printcolumn(
        name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp",
        description = "Time since the agent first reported."
    ),
    printcolumn(
        name = "Revision", type_ = "string", priority = 1, json_path = ".status.revision.hash",
        description = "The revision with which the agent got its offer."
    ),
    printcolumn(
        name = "Access", type_ = "string", priority = 1, json_path = ".spec.access",
        description = "The user's decision whether the agent is admitted."
    ),
    printcolumn(
        name = "Transport", type_ = "string", priority = 1, json_path = ".status.connection.transport",
        description = "The transport of the agent's current or last connection."
    ),
    printcolumn(
        name = "Replica", type_ = "string", priority = 1, json_path = ".status.connection.replica",
        description = "The operator replica of the agent's current or last session."
    ),
    printcolumn(
        name = "Reason", type_ = "string", priority = 1,
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the agent is ready or not."
    )
)]
#[serde(rename_all = "camelCase")]
pub struct AgentSpec {
    /// Whether the agent is admitted. Only users with the verb `approve` on
    /// `agents.opamp.dev` may set, change or remove this field.
    ///
    /// Possible values:
    /// - `Approved`: the agent has the approval that its fleet may require.
    /// - `Denied`: the agent is rejected, and so is everything that uses its
    ///   certificate, such as the agents behind a gateway. You can undo this.
    /// - `Revoked`: the same, and its certificates become invalid for good.
    ///   This also revokes the Agents whose label `opamp.dev/predecessor`
    ///   names this one, because this agent has requested their instance UIDs.
    ///
    /// On an Agent in the operator's own namespace, `Denied` and `Revoked`
    /// apply to this agent in every namespace. Default: the fleet's
    /// `spec.enrollment.approval` decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Access")]
    pub access: Option<Access>,
    /// Requests that the operator offers a failed configuration or failed
    /// connection settings to this agent once more. Without such a request, the
    /// operator does not offer the same content to the agent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reoffer: Option<Reoffer>,
    /// Tells the agent to restart. It needs the capability
    /// `AcceptsRestartCommand`. The condition `CommandSent` shows the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<CommandRequest>,
}

/// Whether an agent is admitted.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, JsonSchema, PartialEq, Serialize)]
pub enum Access {
    /// The agent is approved.
    Approved,
    /// The agent is rejected.
    Denied,
    /// The agent is rejected, and its certificates are no longer valid.
    Revoked,
}

/// A request to offer a failed configuration again.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Reoffer {
    /// The time of the request, such as `2026-11-29T12:00:00Z`. A request is
    /// granted once if it is later than the time in `status.reoffer`. An
    /// earlier or equal time has no effect.
    #[x_kube(validation = Rule::new("self < timestamp('9999-01-01T00:00:00Z')")
        .message("requestedAt: must be before the year 9999"))]
    pub requested_at: Time,
}

/// The observed state of the agent. Only the operator writes it.
#[derive(Clone, Debug, Default, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
// Unless it is atomic, the API server records an owner for each field. That is a third of the object.
#[schemars(extend("default" = {"observedGeneration": -1}, "x-kubernetes-map-type" = "atomic"))]
pub struct AgentStatus {
    /// The `metadata.generation` that this status describes, or -1 if the
    /// operator has not written it yet.
    #[serde(default = "unobserved_generation")]
    #[schemars(range(min = -1))]
    pub observed_generation: i64,
    /// The name of the fleet to which the agent belongs. Absent if there is
    /// none. Usable in field selectors: `kubectl get agents --field-selector
    /// status.fleet=edge`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub fleet: Option<String>,
    /// The fleet to which the agent last belonged. Absent while it belongs to a
    /// fleet. The `spec.retention` of this fleet still applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub last_fleet: Option<String>,
    /// The agent's connection, or its last one if the agent is disconnected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<ConnectionStatus>,
    /// How long a change of the agent may take to show here, such as `4m`.
    /// Present if its replica needs 10 seconds or more to write all its Agents.
    /// Failures come first. The status of the fleet is always up to date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub max_delay: Option<String>,
    /// The fleet's revision that determines what the agent is offered. A newer
    /// revision that offers the same to this agent causes no write, so it
    /// shows here only with the next change of the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<AssignedRevision>,
    /// The agent's description of itself. Fleets select agents by these
    /// attributes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attributes: Option<AttributesStatus>,
    /// The agent's capabilities, by their names in the OpAMP specification,
    /// such as `AcceptsRemoteConfig`. A bit without a name is shown as `Bit24`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 64)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub capabilities: Vec<String>,
    /// The health that the agent reports. Absent until the agent reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// The configuration that the agent was offered, and its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote_config: Option<AgentRemoteConfig>,
    /// The configuration that the agent reports as running. The fleet's
    /// `spec.effectiveConfig` determines how much of it is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_config: Option<EffectiveConfigStatus>,
    /// The packages that the agent reports: the first 16, offered ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub packages: Vec<ReportedPackage>,
    /// The connection settings that the agent was offered, and their result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_settings: Option<AgentConnectionSettings>,
    /// The certificate that was issued to the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// The components that the agent reports as available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available_components: Option<AvailableComponentsStatus>,
    /// The capabilities that the agent reports in addition to those of the
    /// OpAMP specification. At most 16 entries; if the agent has more, the
    /// last entry counts the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 1024)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub custom_capabilities: Vec<String>,
    /// The last request in `spec.reoffer` that was granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reoffer: Option<Reoffer>,
    /// The results of commands.
    #[serde(flatten)]
    pub commands: CommandsStatus,
    /// `Ready`, `Matched`, `Accepted`, `Connected`, `Healthy`, `ConfigApplied`,
    /// `DataFlowing`, `PackagesInstalled`, `CertificateIssued` and
    /// `CommandSent`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "condition::list_schema")]
    pub conditions: Vec<Condition>,
}

impl AgentStatus {
    /// Returns the fleet to which the agent belongs or last belonged.
    #[must_use]
    pub fn fleet_or_last(&self) -> Option<String> {
        self.fleet.clone().or_else(|| self.last_fleet.clone())
    }
}

/// An agent's description of itself. Values that are not strings are shown as
/// JSON. Values are cut off at 256 bytes.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AttributesStatus {
    /// Attributes that identify the agent in its own telemetry, such as
    /// `service.name` and `service.version`; at most 64 keys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 64, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub identifying: BTreeMap<String, String>,
    /// Attributes that describe where the agent runs, such as `host.name` and
    /// `os.type`; at most 64 keys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 64, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub non_identifying: BTreeMap<String, String>,
}

/// The configuration that an agent was offered, and its result.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AgentRemoteConfig {
    /// The hash of the configuration that the agent should have: a SHA-256 of
    /// exactly the files for this agent. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub offered: Option<String>,
    /// The hash of the configuration in the agent's last report, in hex digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub last_reported: Option<String>,
    /// The status of that configuration: `Unset`, `Applied`, `Applying` or
    /// `Failed`. A number without a name is shown as `Unknown7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub status: Option<String>,
    /// The shortened error that the agent reports, unless `failed` contains it.
    /// The condition `ConfigApplied` contains up to 1,000 bytes of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub error: String,
    /// When the agent first reported this status for this hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// The configuration that failed on this agent. The operator does not offer
    /// it again by itself, see `spec.reoffer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<FailedConfigStatus>,
}

/// A configuration that failed on an agent.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FailedConfigStatus {
    /// The hash of the configuration.
    #[schemars(length(max = 1024))]
    pub hash: String,
    /// The shortened error that the agent reported.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub error: String,
    /// When the agent reported the failure.
    pub at: Time,
}

/// The connection settings that an agent was offered, and their result. Does
/// not contain their values.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AgentConnectionSettings {
    /// The hash of the settings that the agent was last offered. If each agent
    /// has its own certificate, the hash differs between agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub offered: Option<String>,
    /// The hash of the settings in the agent's last report, in hex digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub last_reported: Option<String>,
    /// The status of those settings: `Unset`, `Applied`, `Applying` or
    /// `Failed`. A number without a name is shown as `Unknown7`. Absent until
    /// the agent reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub status: Option<String>,
    /// The error that the agent reports if it could not use the settings, unless
    /// `failed` contains all of it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub error: String,
    /// The settings that failed on this agent. The operator does not offer them
    /// again by itself, see `spec.reoffer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<FailedConfigStatus>,
    /// Why the operator does not offer the settings, or only a part of them.
    /// A rollout that changes the settings waits for such an agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub withheld: String,
}

/// A certificate that was issued to an agent.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateStatus {
    /// The serial number of the certificate, in hex digits.
    #[schemars(length(max = 64))]
    pub serial: String,
    /// When the certificate expires.
    pub not_after: Time,
    /// The Secret that contains the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretName>,
    /// When the agent first connected with the certificate. From then until the
    /// certificate expires, no other credential is accepted for this agent.
    /// Absent before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use_since: Option<Time>,
}

/// The configuration that an agent reports as running.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EffectiveConfigStatus {
    /// The SHA-256 of the files, 64 hex digits.
    #[schemars(length(max = 64))]
    pub hash: String,
    /// The total size of the files in bytes.
    #[schemars(range(min = 0))]
    pub size: i64,
    /// The roles of the first 8 files that have one, by file name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 8, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub roles: BTreeMap<String, String>,
    /// The Secret that contains the redacted text, if the fleet requests it.
    /// Agents with the same configuration share a Secret. Absent until the
    /// Secret is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretName>,
    /// Why no Secret contains the text although the fleet requests it.
    ///
    /// Possible values:
    /// - `TooLarge`: the configuration has more than 256 KiB or more than 64
    ///   files.
    /// - `NotYaml`: a file is neither YAML nor JSON, so the operator cannot
    ///   recognize secrets in it. It keeps only the hash above.
    /// - `TooMany`: the fleet has 100 such Secrets. The operator requests the
    ///   text again when one of them is deleted.
    /// - `Refused`: the API server rejects the Secret, or another Secret has
    ///   the same name. The operator's log gives the details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotStored")]
    pub not_stored: Option<NotStored>,
}

/// Why the text of an effective configuration is not stored.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, JsonSchema, PartialEq, Serialize)]
pub enum NotStored {
    /// The configuration is too large.
    TooLarge,
    /// A file is neither YAML nor JSON.
    NotYaml,
    /// The fleet already has the maximum number of Secrets.
    TooMany,
    /// The API server rejects the Secret, or another Secret has the same name.
    #[serde(other)]
    Refused,
}

/// The name of a Secret in the same namespace.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretName {
    /// The name of the Secret, in the namespace of this Agent.
    #[schemars(length(max = 253))]
    pub name: String,
}

/// The ConfigMap with the names of the components that the agents of its namespace report.
pub const COMPONENTS_CONFIG_MAP: &str = "opamp-components";

/// The components that an agent reports as available.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AvailableComponentsStatus {
    /// The hash that the agent reports for its list of components, in hex
    /// digits.
    #[schemars(length(max = 1024))]
    pub hash: String,
    /// The number of components in the list. Absent until the agent has sent
    /// the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub count: Option<i64>,
    /// The key under which the ConfigMap `opamp-components` in this namespace
    /// lists the names of the components. Absent until the agent has sent them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub names_key: Option<String>,
}
