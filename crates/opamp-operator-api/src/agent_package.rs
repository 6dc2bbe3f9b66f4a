//! `AgentPackage`: a file that agents download and install, and how agents and fleets show the result.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    connection_settings::SettingsHeader, input_status::InputStatus, remote_config::KeyReference,
    selector::AttributeSelector,
};

/// One version of a package, with a file for each platform.
#[derive(Clone, CustomResource, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[kube(
    group = "opamp.dev",
    version = "v1alpha1",
    kind = "AgentPackage",
    namespaced,
    status = "InputStatus",
    shortname = "apkg",
    category = "opamp",
    doc = "A file that agents download and install, such as their own executable.\n\nAn AgentPackage has no effect until an AgentFleet names it in\n`spec.packages`. It is then part of the fleet's revision. The operator only\ntells agents where the file is; it neither downloads nor serves the file.",
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether everything that the package refers to exists."
    ),
    printcolumn(name = "Version", type_ = "string", json_path = ".spec.version", description = "The offered version."),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the package was created."
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        priority = 1,
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the package is ready or not."
    )
)]
#[expect(clippy::duplicated_attributes, reason = "two columns may have one type")]
#[serde(rename_all = "camelCase")]
pub struct AgentPackageSpec {
    /// The name by which agents know the package, of at most 253 printable
    /// ASCII characters. Some agents expect the empty name for their own
    /// executable. Default: the name of this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), pattern("^[ -~]*$"))]
    pub package_name: Option<String>,
    /// The role of the package.
    ///
    /// Possible values:
    /// - `TopLevel`: the agent itself. A fleet can have one such package.
    /// - `Addon`: an addition to the agent, such as a plugin.
    ///
    /// Default: `TopLevel`.
    #[serde(default, rename = "type")]
    pub package_type: AgentPackageType,
    /// The version that agents report after the installation, of 1 to 128
    /// characters. The operator does not compare versions.
    #[schemars(length(min = 1, max = 128))]
    pub version: String,
    /// The files, 1 to 16. An agent gets the first one whose selector matches.
    /// If none matches, the agent is `PackagesInstalled=False, NoArtifact`.
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub artifacts: Vec<PackageArtifact>,
}

/// The role of a package.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum AgentPackageType {
    /// The agent itself.
    #[default]
    TopLevel,
    /// An addition to the agent.
    Addon,
}

/// The file of a package for one platform.
#[derive(Clone, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!(has(self.signature) && has(self.signatureFrom))")
    .message("an artifact can have only one of signature and signatureFrom"))]
pub struct PackageArtifact {
    /// Selects the agents that get this file, for example by `os.type` and
    /// `host.arch`. If absent, all agents match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<AttributeSelector>,
    /// Where agents download the file: an `http` or `https` URL of at most 2048
    /// characters. Agents get it unchanged. It should end with the file name,
    /// because some agents derive the archive type from the suffix.
    #[schemars(length(max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/?#@[:space:]]+/[^#[:space:]]+$')")
        .message("url: must be the http or https URL of a file, without user or fragment"))]
    pub url: String,
    /// The SHA-256 of the file as 64 hex digits. Agents verify it.
    #[schemars(length(max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9a-fA-F]{64}$')")
        .message("sha256: must be 64 hex digits, as sha256sum prints them"))]
    pub sha256: String,
    /// A detached signature of the file in base64, of at most 32768 characters.
    /// Agents get the decoded bytes. The agent defines their format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32768), pattern("^[A-Za-z0-9+/]*={0,2}$"))]
    pub signature: Option<String>,
    /// The key of a ConfigMap that contains the signature. Agents get
    /// its bytes unchanged, and a change creates a revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature_from: Option<SignatureSource>,
    /// HTTP headers that agents send with the download request. At most 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub headers: Vec<SettingsHeader>,
}

/// The source of a signature. It is public, so it cannot come from a Secret.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SignatureSource {
    /// A key of a ConfigMap in this namespace, in its `data` or `binaryData`.
    pub config_map_key_ref: KeyReference,
}

/// A package of a fleet.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct PackageReference {
    /// The name of an AgentPackage in the fleet's namespace.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// What an agent reports about one package.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReportedPackage {
    /// The name of the package.
    #[schemars(length(max = 253))]
    pub name: String,
    /// The version that the agent was offered. Absent for a local package.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub offered_version: String,
    /// The version that the agent has. Absent if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub installed_version: String,
    /// `InstallPending`, `Downloading`, `Installing`, `Installed` or
    /// `InstallFailed`.
    #[schemars(length(max = 32))]
    pub status: String,
    /// The last error, shortened. The condition `PackagesInstalled` has more.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub error: String,
    /// How much of the file the agent has downloaded, while it is downloading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub download_percent: Option<i64>,
    /// The rate of the download, while the agent is downloading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub download_bytes_per_second: Option<i64>,
}

/// The number of members by the state of their packages.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PackageCounts {
    /// Members that have not started the installation.
    #[schemars(range(min = 0))]
    pub install_pending: i64,
    /// Members that are downloading a package.
    #[schemars(range(min = 0))]
    pub downloading: i64,
    /// Members that are installing a package.
    #[schemars(range(min = 0))]
    pub installing: i64,
    /// Members that have all packages of their revision.
    #[schemars(range(min = 0))]
    pub installed: i64,
    /// Members that failed to install a package, or that no artifact selects.
    #[schemars(range(min = 0))]
    pub install_failed: i64,
    /// Members that do not accept packages, or do not report the result.
    #[schemars(range(min = 0))]
    pub unsupported: i64,
}
