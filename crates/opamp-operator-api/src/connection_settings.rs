//! `ConnectionSettings`: where and how agents connect.

use std::{collections::BTreeMap, time::Duration};

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{duration, enrollment::SecretReference, input_status::InputStatus, remote_config::KeyReference};

/// Where and how agents connect.
#[expect(clippy::duplicated_attributes, reason = "two columns may have one type")]
#[derive(Clone, CustomResource, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[kube(
    group = "opamp.dev",
    version = "v1alpha1",
    kind = "ConnectionSettings",
    plural = "connectionsettings",
    namespaced,
    status = "InputStatus",
    shortname = "conn",
    category = "opamp",
    doc = "Where and how agents connect.\n\nConnectionSettings have no effect until an AgentFleet names them in\n`spec.connectionSettings`. They are part of the fleet's revision, but the\nvalues in Secrets and ConfigMaps that they refer to are not: a changed value\nis offered at once and never rolled back. Only the headers of own telemetry\ntake the steps, because they restart a collector. An agent that cannot use\nthe offered settings keeps its old connection and reports the error.",
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether everything that the settings refer to exists."
    ),
    printcolumn(
        name = "Endpoint",
        type_ = "string",
        json_path = ".spec.opamp.endpoint",
        description = "Where agents connect to this operator."
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the settings were created."
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        priority = 1,
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the settings are ready or not."
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.opamp) || has(self.ownMetrics) || has(self.ownTraces) || has(self.ownLogs) || has(self.otherConnections)")
        .message("set at least one of opamp, ownMetrics, ownTraces, ownLogs and otherConnections"),
    validation = Rule::new("has(self.opamp) && has(self.opamp.certificate) && self.opamp.certificate.source == 'Issued' || !( \
        has(self.ownMetrics) && has(self.ownMetrics.certificate) && self.ownMetrics.certificate.source == 'Issued' || \
        has(self.ownTraces) && has(self.ownTraces.certificate) && self.ownTraces.certificate.source == 'Issued' || \
        has(self.ownLogs) && has(self.ownLogs.certificate) && self.ownLogs.certificate.source == 'Issued' || \
        has(self.otherConnections) && self.otherConnections.exists(c, has(c.certificate) && c.certificate.source == 'Issued'))")
        .message("a destination can use the certificate source Issued only if opamp uses it, too")
)]
pub struct ConnectionSettingsSpec {
    /// How agents connect to this operator. Agents that do not accept such
    /// settings keep those that they were started with. If absent, all do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opamp: Option<OpampConnection>,
    /// Where agents with the capability `ReportsOwnMetrics` send their own
    /// metrics. If you remove this field, agents may keep the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_metrics: Option<TelemetryConnection>,
    /// Where agents with the capability `ReportsOwnTraces` send their own
    /// traces. If you remove this field, agents may keep the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_traces: Option<TelemetryConnection>,
    /// Where agents with the capability `ReportsOwnLogs` send their own
    /// logs. If you remove this field, agents may keep the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_logs: Option<TelemetryConnection>,
    /// Further destinations, at most 16, for agents with the capability
    /// `AcceptsOtherConnectionSettings`. If you remove an entry, agents may
    /// keep the destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub other_connections: Vec<OtherConnection>,
}

/// Where agents send one signal of their own telemetry.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TelemetryConnection {
    /// The complete URL of an OTLP/HTTP receiver, with its path, such as
    /// `https://otlp.example.com:4318/v1/metrics`. Agents may refuse `http`.
    /// At most 2048 characters.
    #[schemars(length(min = 1, max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/?#@[:space:][:cntrl:]]+/[^#[:space:][:cntrl:]]*$')")
        .message("endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"))]
    pub endpoint: String,
    /// Credentials, TLS and proxy.
    #[serde(flatten)]
    pub options: ConnectionOptions,
}

/// A destination whose purpose the agent defines.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OtherConnection {
    /// The name by which the agent knows the destination, such as the name of
    /// an exporter. It has 1 to 253 characters and is unique in this list.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// A URL, host and port, or another address that the agent understands, of
    /// at most 2048 characters. If absent, the agent keeps its current one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub endpoint: String,
    /// Further settings that the agent defines: at most 32, each of at most
    /// 1024 characters. Do not use this field for secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    #[schemars(extend("maxProperties" = 32, "additionalProperties" = {"type": "string", "maxLength": 1024}))]
    pub other_settings: BTreeMap<String, String>,
    /// Credentials, TLS and proxy.
    #[serde(flatten)]
    pub options: ConnectionOptions,
}

/// The settings that every kind of connection has.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionOptions {
    /// HTTP headers that the agent sends when it connects, in this order. At
    /// most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub headers: Vec<SettingsHeader>,
    /// The client certificate of the agent. If absent, the agent gets none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<ClientCertificate>,
    /// How the agent verifies the server. Default for `opamp`: with the CAs of
    /// its system and, if the endpoint is this operator's own listener, with
    /// the CA of the listener's certificate. Default for other destinations:
    /// the agent keeps its current setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSettings>,
    /// The proxy through which the agent connects. If absent, the agent keeps
    /// its current setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxySettings>,
}

/// How agents connect to this operator.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OpampConnection {
    /// The URL of the OpAMP server, such as
    /// `wss://opamp.example.com:4320/v1/opamp`. The scheme is `ws`, `wss`,
    /// `http` or `https`. Agents that poll over HTTP may not support `ws` and
    /// `wss`, and agents that use a WebSocket may not support `http` and
    /// `https`. At most 2048 characters.
    #[schemars(length(min = 1, max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^(wss?|https?)://[^/?#@[:space:][:cntrl:]]+(/[^#[:space:][:cntrl:]]*)?$')")
        .message("endpoint: must be a ws, wss, http or https URL such as wss://opamp.example.com:4320/v1/opamp, without user or fragment"))]
    pub endpoint: String,
    /// Credentials, TLS and proxy.
    #[serde(flatten)]
    pub options: ConnectionOptions,
    /// How often the agent sends a heartbeat, in hours, minutes and seconds;
    /// from `1s` to `24h`. With `0s`, agents on WebSockets send none.
    /// Default: `30s`.
    #[serde(default = "default_heartbeat_interval")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(
        validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')")
            .message("heartbeatInterval: must be hours, minutes and seconds such as 30s or 1m30s"),
        validation = Rule::new("!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) <= duration('24h')")
            .message("heartbeatInterval: must be at most 24h")
    )]
    pub heartbeat_interval: String,
}

impl OpampConnection {
    /// Returns how often the agent sends a heartbeat. Zero means never.
    #[must_use]
    pub fn heartbeat_interval(&self) -> Duration {
        duration::parse(&self.heartbeat_interval).unwrap_or_default()
    }
}

fn default_heartbeat_interval() -> String {
    "30s".into()
}

/// An HTTP header.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.value) != has(self.valueFrom)")
    .message("a header needs exactly one of value and valueFrom"))]
pub struct SettingsHeader {
    /// The name of the header, of 1 to 128 characters.
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9!#$%&*+.^_|~-]+$')")
        .message("name: must be the name of an HTTP header"))]
    pub name: String,
    /// The value, of at most 8192 characters. Do not use this field for
    /// secrets.
    /// Exactly one of `value` and `valueFrom` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    #[x_kube(validation = Rule::new("!self.matches('[[:cntrl:]]')")
        .message("value: control characters are not allowed in a header"))]
    pub value: Option<String>,
    /// The key of a Secret that contains the value. Agents get it unchanged:
    /// for `Authorization`, the key must contain `Bearer ` and the token. When
    /// the value changes, agents are offered the new one at once.
    /// Exactly one of `value` and `valueFrom` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_from: Option<SecretValueSource>,
}

/// The source of a secret value.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretValueSource {
    /// A key of a Secret in this namespace.
    pub secret_key_ref: KeyReference,
}

/// The client certificate of an agent.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("(self.source == 'Secret') == has(self.secretRef)")
    .message("secretRef: must be set if source is Secret, and only then"))]
pub struct ClientCertificate {
    /// The source of the certificate.
    ///
    /// Possible values:
    /// - `Issued`: each agent gets its own certificate, as defined in
    ///   `spec.enrollment.certificates` of the fleet. An agent is offered these
    ///   settings only after its certificate is issued.
    /// - `Secret`: all agents get the certificate in `secretRef`.
    /// - `None`: agents use no certificate.
    pub source: CertificateSource,
    /// A Secret of this namespace of type `kubernetes.io/tls` with the keys
    /// `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
}

/// The source of a client certificate.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum CertificateSource {
    /// Each agent gets its own certificate.
    Issued,
    /// All agents get the same certificate.
    Secret,
    /// Agents use no certificate.
    None,
}

/// How an agent verifies the server.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsSettings {
    /// The CA certificates that the agent trusts, in PEM format. When they
    /// change, agents are offered the new ones at once. Set this field if a
    /// proxy in front of the operator has a certificate from a private CA.
    /// Default: the CAs of the agent's system and, for `opamp`, the CA of the
    /// operator's own listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_from: Option<CaSource>,
    /// Whether the agent also trusts the CAs of its system.
    ///
    /// Possible values:
    /// - `Ignored`: the agent trusts only the CAs in `caFrom`.
    /// - `Trusted`: the agent trusts both.
    ///
    /// Default: `Ignored` with `caFrom`, `Trusted` without.
    #[serde(default, rename = "systemCAs", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "SystemCas")]
    pub system_cas: Option<SystemCas>,
    /// The lowest version of TLS: `1.2` or `1.3`.
    /// Default: the agent's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TlsVersion")]
    pub min_version: Option<TlsVersion>,
    /// The highest version of TLS: `1.2` or `1.3`.
    /// Default: the agent's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TlsVersion")]
    pub max_version: Option<TlsVersion>,
    /// The cipher suites for TLS 1.2 by their IANA names, at most 32.
    /// Default: the agent's own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 64)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub cipher_suites: Vec<String>,
    /// Whether the agent accepts any server certificate. An attacker between
    /// the agent and the server can then read and change all messages.
    /// Default: `false`.
    #[serde(default)]
    pub insecure_skip_verify: bool,
}

/// The source of CA certificates.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.configMapKeyRef) != has(self.secretKeyRef)")
    .message("caFrom: exactly one of configMapKeyRef and secretKeyRef must be set"))]
pub struct CaSource {
    /// A key of a ConfigMap in this namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_map_key_ref: Option<KeyReference>,
    /// A key of a Secret in this namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key_ref: Option<KeyReference>,
}

/// Whether the agent trusts the CAs of its system.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum SystemCas {
    /// The agent does not trust them.
    Ignored,
    /// The agent trusts them.
    Trusted,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[serde(rename = "1.2")]
    Tls12,
    /// TLS 1.3.
    #[serde(rename = "1.3")]
    Tls13,
}

impl TlsVersion {
    /// Returns the version in the form that agents get.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tls12 => "1.2",
            Self::Tls13 => "1.3",
        }
    }
}

/// The proxy of an agent.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxySettings {
    /// The URL of the proxy, such as `https://proxy.example.com:8443` or
    /// `127.0.0.1:8443`. At most 2048 characters.
    #[schemars(length(min = 1, max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')")
        .message("url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"))]
    pub url: String,
    /// Headers of the CONNECT request, in this order. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub connect_headers: Vec<SettingsHeader>,
}
