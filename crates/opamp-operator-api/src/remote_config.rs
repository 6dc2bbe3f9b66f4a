//! `RemoteConfig`: configuration files for agents.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{condition, input_status::unobserved_generation};

/// The maximum total size of the files of one `RemoteConfig` in bytes, inline and by reference. etcd rejects requests
/// of more than 1.5 MiB, and the fleet's revision must fit into a Secret, which has at most 1 MiB.
pub const MAX_BODIES_SIZE: usize = 900_000;

/// The files, and how the operator checks them before it offers them to agents.
#[derive(Clone, CustomResource, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[expect(clippy::duplicated_attributes, reason = "two columns may have one type")]
#[kube(
    group = "opamp.dev",
    version = "v1alpha1",
    kind = "RemoteConfig",
    namespaced,
    status = "RemoteConfigResourceStatus",
    shortname = "rcfg",
    category = "opamp",
    doc = "Configuration files that fleets offer to their agents.\n\nA RemoteConfig has no effect until an AgentFleet names it in\n`spec.remoteConfigs`. Its condition `Ready` reports every problem. Until the\nproblem is solved, agents get nothing new, and the last valid revision is\nstill offered.",
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether all files exist and match their format."
    ),
    printcolumn(
        name = "Size",
        type_ = "integer",
        json_path = ".status.size",
        description = "The total size of all files in bytes."
    ),
    printcolumn(
        name = "Hash",
        type_ = "string",
        json_path = ".status.hash",
        description = "The first 10 hex digits of a hash over all files."
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the RemoteConfig was created."
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        priority = 1,
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the RemoteConfig is ready or not."
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.values) || size(self.values) == 0 || (has(self.template) && self.template == 'Jinja')")
    .message("values: require a template; set template to Jinja"))]
pub struct RemoteConfigSpec {
    /// The files, 1 to 24, each with a unique name. All inline bodies together
    /// have at most 900000 bytes. The same limit applies to all bodies after
    /// references are resolved; if they exceed it, the RemoteConfig is
    /// `Ready=False, TooLarge`.
    #[schemars(length(min = 1, max = 24))]
    #[x_kube(
        merge_strategy = ListMerge::Map(vec!["name".into()]),
        validation = Rule::new("size(self) == 1 || self.all(file, size(file.name) > 0)")
            .message("files: a name may be empty only if there is one file; give each file a name"),
        validation = Rule::new("self.map(file, has(file.body) ? size(bytes(file.body)) : 0).sum() <= 900000")
            .message("files: all bodies together must have at most 900000 bytes")
    )]
    pub files: Vec<ConfigFile>,
    /// Values for the templates, such as `{{ values.token }}`; at most 64. Use
    /// them for secrets, so that the rest of the file stays readable in its
    /// body. If an agent quotes a value from a Secret, the operator hides it,
    /// provided that it has at least 6 bytes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub values: Vec<TemplateValue>,
    /// Whether the bodies are templates, which are rendered for each agent.
    ///
    /// Possible values:
    /// - `Disabled`: agents get the bodies unchanged.
    /// - `Jinja`: the bodies are Jinja templates. They can use `agent.uid`, the
    ///   agent's attributes, such as `{{ agent.attributes["host.name"] }}`, and
    ///   the values above. An undefined name is an error; for attributes, the
    ///   test `is defined` and the filter `default` avoid it. Templates can use
    ///   `if`, `raw`, and the filters `default`, `indent`, `lower`, `replace`,
    ///   `tojson`, `trim` and `upper`, but no loops, variables or arithmetic.
    ///
    /// If a template does not compile, the RemoteConfig is
    /// `Ready=False, InvalidTemplate`. If it fails for the attributes of one
    /// agent, that Agent is `ConfigApplied=False, TemplateFailed`, and other
    /// agents are not affected.
    /// Default: `Disabled`.
    #[serde(default)]
    pub template: TemplateMode,
    /// What the operator checks before it offers the files.
    ///
    /// Possible values:
    /// - `Opaque`: nothing; the bodies may contain any bytes.
    /// - `OpenTelemetryCollector`: each body is YAML that a collector can read.
    ///   A template is checked for each agent after rendering. It writes each
    ///   `$` of a value as `$$`, so that the collector does not expand it.
    ///
    /// If a file is invalid, the RemoteConfig is `Ready=False, InvalidYaml`.
    /// Mistakes in the sections and pipelines of a collector, and in the way
    /// that the files merge, cause only warnings in `status.warnings`, because
    /// the agent may have local files or another version of the collector.
    /// Default: `Opaque`.
    #[serde(default)]
    pub format: ConfigFormat,
}

/// A configuration file.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.body) != has(self.bodyFrom)")
    .message("a file needs exactly one of body and bodyFrom"))]
pub struct ConfigFile {
    /// The name that agents get for the file, of at most 256 characters. It may
    /// be empty if there is only one file. It may contain slashes, but not `..`
    /// between them, and no control characters. If a member of a fleet could
    /// get two files with the same name, that fleet is
    /// `Stalled, FileNameClash`.
    #[schemars(length(max = 256))]
    #[x_kube(
        validation = Rule::new("!self.matches('[[:cntrl:]]')")
            .message("name: control characters are not allowed in a file's name"),
        validation = Rule::new(r"!self.matches(r'(^|[/\\])[.][.]([/\\]|$)')")
            .message("name: .. is not allowed as a part of a file's name")
    )]
    pub name: String,
    /// The MIME type that agents get, such as `text/yaml`, of at most 128
    /// characters. Agents may show it; few use it.
    /// Default: agents get none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9!#$&^_.+-]+/[A-Za-z0-9!#$&^_.+-]+( *; *[A-Za-z0-9!#$&^_.+-]+=[^;]+)*$')")
        .message("contentType: must be a MIME type such as text/yaml or text/yaml; charset=utf-8"))]
    pub content_type: Option<String>,
    /// The purpose of the file, of at most 64 characters. Each type of agent
    /// defines its roles. Agents that predate OpAMP 0.19 ignore it.
    /// Default: agents get none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub role: Option<String>,
    /// The inline content, at most 900000 bytes in all files.
    /// Exactly one of `body` and `bodyFrom` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 900_000))]
    pub body: Option<String>,
    /// The key of a ConfigMap or Secret that contains the content. When it
    /// changes, the fleet gets a new revision, as after a change of `body`. If
    /// it does not exist, the RemoteConfig is `Ready=False, ReferenceNotFound`
    /// until it appears.
    /// Exactly one of `body` and `bodyFrom` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_from: Option<BodySource>,
}

/// A value for templates.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TemplateValue {
    /// The name that templates use after `values.`: 1 to 63 letters, digits and
    /// `_`, not beginning with a digit.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z_][A-Za-z0-9_]*$')")
        .message("name: must consist of letters, digits and '_', and not begin with a digit"))]
    pub name: String,
    /// The key of a ConfigMap or Secret that contains the value, which must be
    /// UTF-8 text. The filter `trim` removes a line break at its end, and
    /// `tojson` writes any text as a quoted YAML string. With the format
    /// `OpenTelemetryCollector`, the operator escapes each `$` in it.
    /// When the value changes, the fleet gets a new revision. If it does not
    /// exist, the RemoteConfig is `Ready=False, ReferenceNotFound`.
    pub value_from: BodySource,
}

/// The source of a body or a value.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.configMapKeyRef) != has(self.secretKeyRef)")
    .message("exactly one of configMapKeyRef and secretKeyRef must be set"))]
pub struct BodySource {
    /// A key of a ConfigMap in this namespace, in its `data` or `binaryData`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_map_key_ref: Option<KeyReference>,
    /// A key of a Secret in this namespace. Agents get its content as a part of
    /// their configuration. The operator offers it only over TLS, unless it is
    /// started with `--plaintext-secrets`; otherwise the fleet is
    /// `Stalled, SecretsNeedTls`. The content never appears in a status, an
    /// event or a log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key_ref: Option<KeyReference>,
}

/// A key of an object in the same namespace.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyReference {
    /// The name of the object, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')")
        .message("name: must be an object's name of lower case letters, digits, '-' and '.'"))]
    pub name: String,
    /// The key in the object's data, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9._-]+$')")
        .message("key: must be a data key of letters, digits, '-', '_' and '.'"))]
    pub key: String,
}

/// Whether file bodies are templates.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum TemplateMode {
    /// Agents get the bodies unchanged.
    #[default]
    Disabled,
    /// The bodies are Jinja templates, rendered for each agent.
    Jinja,
}

/// What the operator checks in the files.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum ConfigFormat {
    /// Nothing.
    #[default]
    Opaque,
    /// YAML for the OpenTelemetry Collector.
    OpenTelemetryCollector,
}

/// The observed state of the files. Only the operator writes it.
#[derive(Clone, Debug, Default, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("default" = {"observedGeneration": -1}))]
pub struct RemoteConfigResourceStatus {
    /// The `metadata.generation` that this status describes, or -1 if the
    /// operator has not seen the object yet.
    #[serde(default = "unobserved_generation")]
    #[schemars(range(min = -1))]
    pub observed_generation: i64,
    /// The first 10 hex digits of the SHA-256 of all files and values, which
    /// identifies the content. Absent until the operator has read all of them.
    /// It covers content of Secrets, as do the hashes that agents report.
    /// Anyone who can read the hash can confirm a guess, so use only secrets
    /// that cannot be guessed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub hash: Option<String>,
    /// The total size of all files and values in bytes, before templates are
    /// rendered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub size: Option<i64>,
    /// The files as the operator read them, in the order of the spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 24))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub files: Vec<ConfigFileStatus>,
    /// The names of the fleets that use this RemoteConfig, sorted; the first
    /// 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub fleets: Vec<String>,
    /// Possible mistakes in the files, at most 8, as the fleets in `fleets`
    /// find them: an unknown key, an undefined component, or a list that
    /// replaces that of another file. Agents still get the files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(max = 2048)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub warnings: Vec<String>,
    /// `Ready` is always present; `Reconciling` and `Stalled` only while they
    /// are True.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "condition::list_schema")]
    pub conditions: Vec<Condition>,
}

/// A file as the operator read it.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigFileStatus {
    /// The name of the file.
    #[schemars(length(max = 256))]
    pub name: String,
    /// The size of the file in bytes.
    #[schemars(range(min = 0))]
    pub size: i64,
    /// The SHA-256 of the body, 64 hex digits. Absent if the body comes from a
    /// Secret, because anyone who can read this object could use the hash to
    /// confirm guesses of the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub hash: Option<String>,
}
