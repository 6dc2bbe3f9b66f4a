//! `AgentFleet`: a group of agents that are configured together.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    agent_package::{PackageCounts, PackageReference},
    condition,
    custom_capability::CustomCapability,
    duration,
    enrollment::Enrollment,
    input_status::unobserved_generation,
    rollout::{RolloutPhase, RolloutStatus, RolloutStrategy},
    selector::AttributeSelector,
};

/// The desired state of the fleet.
#[derive(Clone, CustomResource, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[kube(
    group = "opamp.dev",
    version = "v1alpha1",
    kind = "AgentFleet",
    namespaced,
    status = "AgentFleetStatus",
    shortname = "fleet",
    shortname = "fleets",
    category = "opamp",
    doc = "A group of telemetry agents that are configured together.\n\nAn AgentFleet is to agents what a Deployment is to pods: it selects agents\nby the attributes that they report, offers them configuration, and reports\nthe result. Each change creates a revision. The operator validates a\nrevision as a whole before it offers it to any agent; while a newer one is\ninvalid, agents still get the last valid one. If a fleet is deleted, its\nagents stay connected and keep their configuration. The name of a fleet has\nat most 63 characters.",
    validation = Rule::new("size(self.metadata.name) <= 63")
        .message("metadata.name: must have at most 63 characters, because it becomes a label value"),
    printcolumn(
        name = "Ready", type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether the connected members run the configuration in the spec."
    ),
    printcolumn(
        name = "Revision", type_ = "string", json_path = ".status.currentRevision",
        description = "The last revision whose rollout was completed."
    ),
    printcolumn(
        name = "Update", type_ = "string", json_path = ".status.updateRevision",
        description = "The revision to which members are updated."
    ),
    printcolumn(
        name = "Step", type_ = "integer", json_path = ".status.rollout.step",
        description = "The step of the rollout."
    ),
    printcolumn(
        name = "Of", type_ = "integer", json_path = ".status.rollout.steps",
        description = "The number of steps."
    ),
    printcolumn(
        name = "Agents", type_ = "integer", json_path = ".status.agents.matched",
        description = "Agents that belong to the fleet."
    ),
    printcolumn(
        name = "Connected", type_ = "integer", json_path = ".status.agents.connected",
        description = "Members that are connected."
    ),
    printcolumn(
        name = "Healthy", type_ = "integer", json_path = ".status.agents.healthy",
        description = "Connected members that report that they are healthy."
    ),
    printcolumn(
        name = "Up-To-Date", type_ = "integer", json_path = ".status.agents.upToDate",
        description = "Members that have applied the configuration of their revision."
    ),
    printcolumn(
        name = "Failed", type_ = "integer", json_path = ".status.agents.failed",
        description = "Members that failed to apply it, or for which a template failed."
    ),
    printcolumn(
        name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp",
        description = "Time since the fleet was created."
    ),
    printcolumn(
        name = "Reason", type_ = "string", priority = 1,
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the fleet is ready or not."
    )
)]
#[serde(rename_all = "camelCase")]
pub struct AgentFleetSpec {
    /// Selects the agents of the fleet by the attributes that they report. The
    /// empty selector `{}` selects every agent that has sent its description.
    /// An agent joins only a fleet that also admits it, see `spec.enrollment`.
    /// An agent that joins no fleet is `Matched=False` and gets no offers.
    pub selector: AttributeSelector,
    /// Decides which fleet an agent joins if several select it. Fleets in the
    /// namespace of the Agent come first. Then the highest priority wins, then
    /// the oldest fleet by `status.firstCreatedAt`, then the first by namespace
    /// and name.
    /// From -1000000 to 1000000. Default: `0`.
    #[serde(default)]
    #[schemars(range(min = -1_000_000, max = 1_000_000))]
    pub priority: i32,
    /// The RemoteConfigs of this namespace that the members get, at most 64.
    /// Each name must be unique. If a RemoteConfig does not exist, the fleet is
    /// `Reconciling, RemoteConfigNotFound`. If a member could get two files
    /// with the same name, the fleet is `Stalled, FileNameClash`. If the list
    /// is empty, members keep their configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub remote_configs: Vec<RemoteConfigEntry>,
    /// The AgentPackages of this namespace that the members install, at most
    /// 16. Members delete the packages that the list does not contain; if it is
    /// empty, they keep all. With two equal package names or two TopLevel
    /// packages, the fleet is `Stalled, PackageClash`. A member gets new files
    /// after it has installed its packages. A rollback reverses this order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub packages: Vec<PackageReference>,
    /// The ConnectionSettings of this namespace that the members get: the
    /// endpoint, credentials and TLS settings of their connection. If they do
    /// not exist, the fleet is `Reconciling, ConnectionSettingsNotFound`. If
    /// this field is absent, members keep their connection settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_settings: Option<ConnectionSettingsReference>,
    /// How a new revision reaches the members. By default, one agent gets it
    /// first, then 1%, 10%, 50% and all. If agents fail, all return to the
    /// current revision.
    #[serde(default)]
    pub rollout: RolloutStrategy,
    /// Pins the fleet to a revision in `status.revisions`: the first 10 hex
    /// digits of its hash. Members get the revision that was completed before
    /// the current one at once, and others step by step. If the revision is not
    /// kept, the fleet is `Stalled, RevisionNotFound`.
    /// Default: the objects that the fleet names determine the revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9a-f]{10}$')")
        .message("revision: must be the first 10 hex digits of a hash in status.revisions"))]
    pub revision: Option<String>,
    /// The number of previous revisions to keep, in addition to those that
    /// members currently get, and the last good one. Each revision is a Secret.
    /// Revisions that were never completed are deleted first. The operator
    /// keeps the Secrets of a deleted fleet for a week.
    /// From 0 to 100. Default: `10`.
    #[serde(default = "default_revision_history_limit")]
    #[schemars(range(min = 0, max = 100))]
    pub revision_history_limit: i32,
    /// Decides which agents may join the fleet, and with which credentials.
    /// Agents without credentials can join only if the fleet allows it.
    #[serde(default)]
    pub enrollment: Enrollment,
    /// How much of each member's effective configuration the operator keeps.
    /// This is the configuration that the agent reports as running.
    ///
    /// Possible values:
    /// - `None`: nothing.
    /// - `Hash`: the hash and size, in the status of the Agent.
    /// - `Stored`: also the text, in a Secret of type
    ///   `opamp.dev/effective-config` that the status of the Agent names. The
    ///   operator removes secrets from the text: values from Secrets of this
    ///   fleet, values of keys such as password or token, private keys, and
    ///   credentials in URLs. It never changes keys. Agents with the same
    ///   configuration share a Secret. Texts of more than 256 KiB are not
    ///   stored, nor are more than 100 Secrets per fleet;
    ///   `status.effectiveConfig.notStored` of the Agent gives the reason. A
    ///   Secret that no Agent names is deleted after 10 minutes.
    ///
    /// Default: `Hash`.
    #[serde(default)]
    pub effective_config: EffectiveConfigDetail,
    /// The custom capabilities that the operator announces to members, at most
    /// 16. It carries custom messages only for these. A change takes effect at
    /// once and creates no revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["capability".into()]))]
    pub custom_capabilities: Vec<CustomCapability>,
    /// When the operator deletes the objects of disconnected agents.
    #[serde(default)]
    pub retention: Retention,
}

fn default_revision_history_limit() -> i32 {
    10
}

/// A RemoteConfig of a fleet.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoteConfigEntry {
    /// The name of a RemoteConfig in this namespace, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')")
        .message("name: must be a RemoteConfig's name of lower case letters, digits, '-' and '.'"))]
    pub name: String,
    /// Selects the members that get this RemoteConfig. If two RemoteConfigs
    /// contain a file with the same name, their selectors must exclude each
    /// other on a key.
    /// Default: all members get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<AttributeSelector>,
}

/// The ConnectionSettings of a fleet.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionSettingsReference {
    /// The name of ConnectionSettings in this namespace, of 1 to 253
    /// characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')")
        .message("name: must be an object's name of lower case letters, digits, '-' and '.'"))]
    pub name: String,
}

/// How much of an effective configuration the operator keeps.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum EffectiveConfigDetail {
    /// Nothing.
    None,
    /// The hash and size.
    #[default]
    Hash,
    /// The hash, the size, and the redacted text in a Secret.
    Stored,
}

/// When the operator deletes the objects of disconnected agents.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Retention {
    /// How long an agent must be disconnected before the operator deletes its
    /// Agent object. The format is hours, minutes and seconds, such as `24h` or
    /// `1h30m`; at least `10s`. `Never` keeps the object. If the agent returns
    /// after the deletion, it gets a new object.
    /// Unless the value is `Never`, the operator deletes an Agent within
    /// minutes after the pod in its `status.connection.pod` is gone, if it
    /// manages the pod's namespace. It keeps Agents that have `spec.access`.
    /// Default: `24h`.
    #[serde(default = "default_disconnected_for")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(
        validation = Rule::new("self == 'Never' || self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')")
            .message("disconnectedFor: must be Never, or hours, minutes and seconds such as 24h or 1h30m"),
        validation = Rule::new("!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('10s')")
            .message("disconnectedFor: must be at least 10s, so that an agent that reconnects finds its object")
    )]
    pub disconnected_for: String,
}

impl Default for Retention {
    fn default() -> Self {
        Self { disconnected_for: default_disconnected_for() }
    }
}

impl Retention {
    /// Returns how long an object is kept after its agent has disconnected. `None` means forever. Also returns `None`
    /// for a value that the schema would reject, so that a misunderstanding never deletes an object.
    #[must_use]
    pub fn period(&self) -> Option<Duration> {
        duration::parse(&self.disconnected_for)
    }
}

fn default_disconnected_for() -> String {
    "24h".into()
}

/// The observed state of the fleet. Only the operator writes it.
#[derive(Clone, Debug, Default, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("default" = {"observedGeneration": -1}))]
pub struct AgentFleetStatus {
    /// The `metadata.generation` that this status describes, or -1 if the
    /// operator has not seen the object yet.
    #[serde(default = "unobserved_generation")]
    #[schemars(range(min = -1))]
    pub observed_generation: i64,
    /// When a fleet with this name was first created. A fleet that is restored,
    /// or created again within a week, keeps this time and its history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_created_at: Option<Time>,
    /// The last revision whose rollout was completed: the first 10 hex digits
    /// of its hash. Absent until there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 10))]
    pub current_revision: Option<String>,
    /// The revision to which members are updated: the first 10 hex digits of
    /// its hash. If no update is in progress, it equals `currentRevision`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 10))]
    pub update_revision: Option<String>,
    /// The number of members by state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agents: Option<AgentCounts>,
    /// The progress of the update to `updateRevision`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutStatus>,
    /// Examples of members that failed, at most 20. `agents.failed` counts all
    /// of them. Those that stopped a rollout stay until the next attempt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 20))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub failures: Vec<AgentFailure>,
    /// The Secrets with a new value that a pin, a freeze, a pause or a failed
    /// edit keeps from the members, at most 8. The message of `Ready` has the
    /// command that rolls out only these values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub waiting_secrets: Vec<String>,
    /// Possible mistakes in the offered revision, at most 8, such as an unknown
    /// key or an undefined component in the configuration of a collector.
    /// Members still get the revision, because they may have local files.
    /// A fleet also gets a warning if it accepts only ServiceAccounts and
    /// issues no certificates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(max = 2048)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub warnings: Vec<String>,
    /// The revisions that are kept, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 104))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub revisions: Vec<RevisionRecord>,
    /// `Ready` is always present; `Reconciling` and `Stalled` only while they
    /// are True.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "condition::list_schema")]
    pub conditions: Vec<Condition>,
}

impl AgentFleetStatus {
    /// Returns the short hash of a revision with its commit, such as `77aa0e1944 (commit f913b6c)`.
    #[must_use]
    pub fn with_commit(&self, revision: &str) -> String {
        let record = self.revisions.iter().find(|record| record.hash.starts_with(revision));
        let commit = record.and_then(|record| record.commit.as_ref());
        commit.map_or_else(|| revision.into(), |commit| format!("{revision} (commit {commit})"))
    }
}

impl AgentFleet {
    /// Returns the state of the last rollout. A fleet without a revision has nothing to roll out.
    #[must_use]
    pub fn rollout_phase(&self) -> RolloutPhase {
        self.status.as_ref().and_then(|status| Some(status.rollout.as_ref()?.phase)).unwrap_or_default()
    }
}

/// The number of members by state.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AgentCounts {
    /// Agents that belong to the fleet.
    #[schemars(range(min = 0))]
    pub matched: i64,
    /// Members that are connected.
    #[schemars(range(min = 0))]
    pub connected: i64,
    /// Members that are connected and report that they are healthy.
    #[schemars(range(min = 0))]
    pub healthy: i64,
    /// Members that are connected and report that they are unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub unhealthy: Option<i64>,
    /// Connected members whose condition `DataFlowing` is False. Absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub losing_data: Option<i64>,
    /// Connected members that have applied the configuration of their revision,
    /// or for which it contains none, and that have installed its packages.
    /// A member that gets only connection settings must have applied these.
    #[schemars(range(min = 0))]
    pub up_to_date: i64,
    /// Connected members that refuse what their revision offers, or for which a
    /// template fails. Disconnected ones count if no other member has answered.
    /// Until a rollout is completed, this is at least `rollout.agents.failed`.
    #[schemars(range(min = 0))]
    pub failed: i64,
    /// Members that do not accept remote configuration.
    #[schemars(range(min = 0))]
    pub unsupported: i64,
    /// Members that wait for a user's approval, see `spec.enrollment.approval`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub pending_approval: Option<i64>,
    /// Members whose replica is silent or cut off. They count only here and
    /// in `matched`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub unknown: Option<i64>,
    /// Members without an Agent object, because of the operator's
    /// `--max-agents` or `--write-rate`. They take part in rollouts and in all
    /// other counters. Absent if there are none, or if they will get their
    /// objects within seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub without_object: Option<i64>,
    /// The members by the state of their packages. Absent if the revisions of
    /// the members have no packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packages: Option<PackageCounts>,
}

/// A member that failed.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AgentFailure {
    /// The name of the Agent.
    #[schemars(length(max = 253))]
    pub agent: String,
    /// The `host.name` that the agent reports, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub host: Option<String>,
    /// The reason of one of the agent's conditions, or `CrashLoop`,
    /// `ConnectionSettingsFailed` or `ProgressDeadlineExceeded`.
    #[schemars(length(max = 128))]
    pub reason: String,
    /// The error that the agent reported. If it has more than 500 bytes, the
    /// middle is omitted.
    #[schemars(length(max = 4096))]
    pub message: String,
}

/// A revision that is kept.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionRecord {
    /// The complete hash, 64 hex digits. Other fields show only the first 10.
    #[schemars(length(max = 64))]
    pub hash: String,
    /// A hash of the revision without the values from Secrets. Revisions with
    /// the same one differ only in such values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 10))]
    pub content_hash: Option<String>,
    /// When the revision was created.
    pub created_at: Time,
    /// The annotation `opamp.dev/commit` of the fleet or of an object that it
    /// names, when the revision was created. The operator ignores a value with
    /// more than 128 characters, or others than letters, digits and `._-/@:+`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128))]
    pub commit: Option<String>,
    /// The result of the revision.
    ///
    /// Possible values:
    /// - `Progressing`: its rollout has not ended yet.
    /// - `Completed`: it became the current revision, and an agent has run it.
    /// - `Untried`: it became the current revision, but no agent has run it.
    /// - `Failed`: too many agents failed.
    /// - `Aborted`: a user aborted its rollout.
    /// - `Undone`: a user returned from it to an earlier revision.
    /// - `Superseded`: the content changed during its rollout.
    pub outcome: RevisionOutcome,
}

/// The result of a revision.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum RevisionOutcome {
    /// The rollout has not ended yet.
    Progressing,
    /// The revision became the current one, and an agent has run it.
    Completed,
    /// The revision became the current one, but no agent has run it.
    Untried,
    /// Too many agents failed.
    Failed,
    /// A user aborted the rollout.
    Aborted,
    /// A user returned from the revision to an earlier one.
    Undone,
    /// The content changed during the rollout.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Superseded,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_a_duration_or_never_ends() {
        for (text, seconds) in [("1h30m", Some(5_400)), ("Never", None), ("nonsense", None)] {
            let retention = Retention { disconnected_for: text.into() };
            assert_eq!(retention.period(), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
