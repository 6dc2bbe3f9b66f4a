//! The keys of the supervisor's file, as they are written. `docs/supervisor.md` has their meanings.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::Value;

use super::{AgentKind, Reload};

/// Keys of the official supervisor that mean nothing here.
pub const IGNORED_KEYS: &[&str] = &[
    "agent.automatic_config_rollback",
    "agent.bootstrap_timeout",
    "agent.collector_crash_log_snippet_kib",
    "agent.config_apply_timeout",
    "agent.description.include_resource_attributes",
    "agent.opamp_server_port",
    "agent.orphan_detection_interval",
    "agent.package",
    "agent.passthrough_logs",
    "agent.startup_fallback_configs",
    "agent.validate_config",
    "capabilities.reports_remote_config",
    "healthcheck",
    "server.tls.insecure",
    "telemetry.logs.encoding",
    "telemetry.logs.error_output_paths",
    "telemetry.logs.output_paths",
    "telemetry.logs.processors",
    "telemetry.metrics",
    "telemetry.resource",
    "telemetry.traces",
];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct File {
    pub server: ServerSection,
    pub capabilities: CapabilitiesSection,
    pub agent: AgentSection,
    pub storage: StorageSection,
    pub policy: PolicySection,
    pub telemetry: TelemetrySection,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct ServerSection {
    pub endpoint: String,
    pub token_file: Option<PathBuf>,
    pub headers: BTreeMap<String, HeaderValues>,
    pub tls: TlsSection,
    pub proxy: Option<ProxySection>,
}

#[derive(Clone, Deserialize)]
#[serde(untagged, expecting = "expected a text or a list of texts")]
pub enum HeaderValues {
    One(Scalar),
    Many(Vec<Scalar>),
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct TlsSection {
    pub ca_file: Option<PathBuf>,
    pub ca_pem: Option<String>,
    pub include_system_ca_certs_pool: bool,
    pub cert_file: Option<PathBuf>,
    pub cert_pem: Option<String>,
    pub key_file: Option<PathBuf>,
    pub key_pem: Option<String>,
    pub min_version: Scalar,
    pub max_version: Scalar,
    pub cipher_suites: Vec<String>,
    pub server_name_override: Option<String>,
    pub insecure_skip_verify: bool,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map")]
pub struct ProxySection {
    pub url: String,
    #[serde(default)]
    pub headers: BTreeMap<String, HeaderValues>,
}

/// An absent key has a default that depends on other keys.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct CapabilitiesSection {
    pub accepts_remote_config: Option<bool>,
    pub accepts_restart_command: Option<bool>,
    pub accepts_opamp_connection_settings: Option<bool>,
    pub accepts_other_connection_settings: Option<bool>,
    pub accepts_packages: Option<bool>,
    pub reports_data_flow: Option<bool>,
    pub reports_own_metrics: Option<bool>,
    pub reports_own_logs: Option<bool>,
    pub reports_own_traces: Option<bool>,
    pub reports_effective_config: Option<bool>,
    pub reports_available_components: Option<bool>,
    pub reports_health: Option<bool>,
    pub reports_heartbeat: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct AgentSection {
    pub executable: PathBuf,
    pub kind: AgentKind,
    pub args: Vec<Scalar>,
    pub env: BTreeMap<String, Scalar>,
    pub config_files: Vec<String>,
    pub config_name: Option<String>,
    pub validate: Option<Vec<Scalar>>,
    pub reload: Option<Reload>,
    pub use_hup_config_reload: bool,
    pub ready: Option<String>,
    pub ready_output: Option<String>,
    pub failure_output: Option<Vec<String>>,
    pub settle_time: Option<WrittenDuration>,
    pub start_timeout: Option<WrittenDuration>,
    pub stop_grace_period: Option<WrittenDuration>,
    pub instance_id: Option<String>,
    pub description: DescriptionSection,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct DescriptionSection {
    pub identifying_attributes: BTreeMap<String, Scalar>,
    pub non_identifying_attributes: BTreeMap<String, Scalar>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct StorageSection {
    pub directory: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct PolicySection {
    pub components: Option<BTreeMap<String, Vec<String>>>,
    pub directories: Option<Vec<PathBuf>>,
    pub environment: Option<Vec<String>>,
    pub package_keys: Vec<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct TelemetrySection {
    pub logs: LogsSection,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map")]
pub struct LogsSection {
    pub level: Option<String>,
}

/// A text, which may be written as a number or a boolean, such as a port.
#[derive(Clone, Default)]
pub struct Scalar(pub String);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) => Ok(Self(text)),
            scalar @ (Value::Number(_) | Value::Bool(_)) => Ok(Self(scalar.to_string())),
            Value::Null | Value::Array(_) | Value::Object(_) => Err(D::Error::custom("expected a text")),
        }
    }
}

/// A duration such as `1m30s`, of at most a day.
pub struct WrittenDuration(pub Duration);

impl<'de> Deserialize<'de> for WrittenDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parsed = Scalar::deserialize(deserializer)?.0.parse::<jiff::SignedDuration>().ok();
        let duration = parsed.filter(|duration| duration.as_hours() <= 24).and_then(|signed| signed.try_into().ok());
        duration.map(Self).ok_or_else(|| D::Error::custom("expected a duration such as 30s or 10m, up to 24h"))
    }
}
