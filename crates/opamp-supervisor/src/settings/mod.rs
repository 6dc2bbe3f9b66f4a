//! What the owner of the machine has decided. It is read once, and no offer changes it.

mod agent;
mod file;
mod server;
#[cfg(test)]
mod tests;
mod text;

use std::{
    fs,
    path::{Path, PathBuf},
};

use opamp::{capabilities::CapabilitySet, messages::AgentCapabilities as Capability};
use opamp_client::ServerSettings;
use serde_json::Value;
use tracing::Level;

pub use self::agent::{AgentKind, AgentSettings, ConfigSource, Readiness, Reload};
use self::file::{CapabilitiesSection, File, IGNORED_KEYS, PolicySection, ServerSection};
use crate::{collector::COMPONENT_KINDS, packages::PackageKey, policy::Policy, yaml};

/// That of the official supervisor, so that the instance UID is found after a switch.
const DEFAULT_STORAGE: &str = "/var/lib/otelcol/supervisor";

/// The supervisor's file, checked and with its defaults.
pub struct Settings {
    pub server: ServerSettings,
    server_section: ServerSection,
    pub capabilities: CapabilitySet,
    /// Whether the server may see the counters of a collector.
    pub reports_data_flow: bool,
    pub agent: AgentSettings,
    /// An absolute path.
    pub storage: PathBuf,
    pub policy: Policy,
    pub package_keys: Vec<PackageKey>,
    pub log_level: Level,
    /// The keys in the file that have no effect.
    pub ignored_keys: Vec<&'static str>,
}

/// Why the file cannot be used. No text contains a value of the file, except paths.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{0}")]
    Unreadable(std::io::Error),
    #[error("{0}")]
    Syntax(yaml::YamlError),
    #[error("line {line}: {key}: {reason}")]
    Key { line: u64, key: String, reason: String },
}

/// What is wrong with one key.
struct Fault {
    key: String,
    reason: String,
}

impl Fault {
    fn new(key: &str, reason: impl std::fmt::Display) -> Self {
        Self { key: key.into(), reason: reason.to_string() }
    }
}

impl Settings {
    /// Reads the file, and the files that it names.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        Self::parse(&fs::read_to_string(path).map_err(FileError::Unreadable)?)
    }

    pub fn parse(text: &str) -> Result<Self, FileError> {
        let document = yaml::read(text).map_err(FileError::Syntax)?;
        Self::from_document(document).map_err(|Fault { key, reason }| {
            let line = text::line_of(&key, text).unwrap_or(1);
            FileError::Key { line, key, reason }
        })
    }

    /// Returns the server's settings with what the files of certificates and keys contain now, if that is valid.
    pub fn read_server_again(&self) -> Option<ServerSettings> {
        server::settings(self.server_section.clone()).ok()
    }

    fn from_document(mut document: Value) -> Result<Self, Fault> {
        let ignored_keys = IGNORED_KEYS.iter().copied().filter(|key| remove(&mut document, key)).collect();
        refuse_empty_lists_of_policy(&document)?;
        remove_nulls(&mut document);
        text::expand(&mut document, "")?;
        let File { server, capabilities, agent, storage, policy, telemetry } = decode(document)?;

        let server_section = server.clone();
        let server = server::settings(server)?;
        let package_keys = package_keys(&policy)?;
        let agent = AgentSettings::new(agent)?;
        // With a key, the first package can bring the executable.
        if package_keys.is_empty() {
            agent.check_executable()?;
        }
        let storage = std::path::absolute(storage.directory.unwrap_or_else(|| DEFAULT_STORAGE.into()));
        let log_level = telemetry.logs.level.map_or(Ok(Level::INFO), |level| level.parse());
        Ok(Self {
            server,
            server_section,
            capabilities: capabilities_of(&capabilities, agent.kind, &package_keys)?,
            reports_data_flow: reports_data_flow(&capabilities, agent.kind)?,
            policy: policy_of(policy, agent.kind)?,
            agent,
            storage: storage.map_err(|error| Fault::new("storage.directory", error))?,
            package_keys,
            log_level: log_level.map_err(|_| Fault::new("telemetry.logs.level", "use debug, info, warn or error"))?,
            ignored_keys,
        })
    }
}

/// Removes a key such as `agent.package`, and returns whether it was there.
fn remove(document: &mut Value, key: &str) -> bool {
    let (parent, name) = key.rsplit_once('.').unwrap_or(("", key));
    let parent = parent.split_terminator('.').try_fold(document, |parent, name| parent.get_mut(name));
    parent.and_then(Value::as_object_mut).is_some_and(|parent| parent.remove(name).is_some())
}

/// A list whose entries are all commented out is null. It must not turn into "allow everything".
fn refuse_empty_lists_of_policy(document: &Value) -> Result<(), Fault> {
    for (name, nothing) in [("components", "{}"), ("directories", "[]"), ("environment", "[]")] {
        if document["policy"].get(name).is_some_and(Value::is_null) {
            let reason = format!("it has no value; write {nothing} to allow nothing, or remove it to allow everything");
            return Err(Fault::new(&format!("policy.{name}"), reason));
        }
    }
    Ok(())
}

/// A key without a value is like an absent one.
fn remove_nulls(value: &mut Value) {
    if let Value::Object(map) = value {
        map.retain(|_, child| !child.is_null());
        map.values_mut().for_each(remove_nulls);
    }
}

fn decode(document: Value) -> Result<File, Fault> {
    if document.is_null() {
        return Ok(File::default());
    }
    serde_path_to_error::deserialize(document).map_err(|error| {
        let words = error.inner().to_string();
        // serde quotes a value of the wrong type, which may be a secret.
        let reason = match words.rsplit_once(", expected ") {
            Some((found, expected)) if found.starts_with("invalid ") => format!("expected {expected}"),
            Some(_) | None => words.replace("unknown field", "unknown key"),
        };
        Fault::new(&error.path().to_string(), reason)
    })
}

fn read_text(key: &str, path: &Path) -> Result<String, Fault> {
    fs::read_to_string(path).map_err(|error| Fault::new(key, format!("cannot read {}: {error}", path.display())))
}

fn package_keys(policy: &PolicySection) -> Result<Vec<PackageKey>, Fault> {
    let read = |path: &PathBuf| {
        let not_a_key = || format!("{} is not a public key for ECDSA P-256 in PEM, such as cosign.pub", path.display());
        let key = PackageKey::from_pem(&read_text("policy.package_keys", path)?);
        key.ok_or_else(|| Fault::new("policy.package_keys", not_a_key()))
    };
    policy.package_keys.iter().map(read).collect()
}

fn policy_of(section: PolicySection, kind: AgentKind) -> Result<Policy, Fault> {
    let PolicySection { components, directories, environment, package_keys: _ } = section;
    let lists = [
        ("components", components.is_some()),
        ("directories", directories.is_some()),
        ("environment", environment.is_some()),
    ];
    if kind == AgentKind::Generic
        && let Some((name, _)) = lists.into_iter().find(|(_, is_present)| *is_present)
    {
        let reason = "the supervisor cannot check the files of a Generic agent; check them in agent.validate";
        return Err(Fault::new(&format!("policy.{name}"), reason));
    }
    if let Some(unknown) =
        components.iter().flat_map(|kinds| kinds.keys()).find(|it| !COMPONENT_KINDS.contains(&it.as_str()))
    {
        let reason = format!("unknown key, expected one of {}", COMPONENT_KINDS.join(", "));
        return Err(Fault::new(&format!("policy.components.{unknown}"), reason));
    }
    if let Some(relative) = directories.iter().flatten().find(|directory| directory.is_relative()) {
        return Err(Fault::new("policy.directories", format!("{} must be an absolute path", relative.display())));
    }
    Ok(Policy { components, directories, environment })
}

fn reports_data_flow(given: &CapabilitiesSection, kind: AgentKind) -> Result<bool, Fault> {
    match (kind, given.reports_data_flow) {
        (AgentKind::Collector, given) => Ok(given.unwrap_or(true)),
        (AgentKind::Generic, Some(true)) => {
            Err(Fault::new("capabilities.reports_data_flow", "only a collector can do this; remove the key"))
        }
        (AgentKind::Generic, Some(false) | None) => Ok(false),
    }
}

fn capabilities_of(given: &CapabilitiesSection, kind: AgentKind, keys: &[PackageKey]) -> Result<CapabilitySet, Fault> {
    use Capability as C;
    let mut set = CapabilitySet::default().with(C::ReportsStatus);
    for (is_given, default, capabilities) in [
        (given.accepts_remote_config, false, &[C::AcceptsRemoteConfig, C::ReportsRemoteConfig][..]),
        (given.accepts_restart_command, false, &[C::AcceptsRestartCommand]),
        (given.accepts_opamp_connection_settings, false, &[C::AcceptsOpAmpConnectionSettings]),
        (given.accepts_packages, !keys.is_empty(), &[C::AcceptsPackages, C::ReportsPackageStatuses]),
        (given.reports_effective_config, true, &[C::ReportsEffectiveConfig]),
        (given.reports_health, true, &[C::ReportsHealth]),
        (given.reports_heartbeat, true, &[C::ReportsHeartbeat]),
    ] {
        if is_given.unwrap_or(default) {
            set = capabilities.iter().copied().fold(set, CapabilitySet::with);
        }
    }
    // A new destination restarts the collector, which the server may not do unless it is trusted with more.
    let is_configured_remotely = set.has(C::AcceptsRemoteConfig);
    for (key, is_given, default, capability) in [
        (
            "accepts_other_connection_settings",
            given.accepts_other_connection_settings,
            false,
            C::AcceptsOtherConnectionSettings,
        ),
        ("reports_own_metrics", given.reports_own_metrics, is_configured_remotely, C::ReportsOwnMetrics),
        ("reports_own_logs", given.reports_own_logs, false, C::ReportsOwnLogs),
        ("reports_own_traces", given.reports_own_traces, false, C::ReportsOwnTraces),
        ("reports_available_components", given.reports_available_components, false, C::ReportsAvailableComponents),
    ] {
        match kind {
            AgentKind::Collector if is_given.unwrap_or(default) => set = set.with(capability),
            // The file of `kubectl opamp enroll` has this key, and a list that is absent misleads nobody.
            AgentKind::Generic if is_given == Some(true) && capability != C::ReportsAvailableComponents => {
                return Err(Fault::new(&format!("capabilities.{key}"), "only a collector can do this; remove the key"));
            }
            AgentKind::Collector | AgentKind::Generic => {}
        }
    }
    let accepting_settings = [
        C::AcceptsOpAmpConnectionSettings,
        C::AcceptsOtherConnectionSettings,
        C::ReportsOwnMetrics,
        C::ReportsOwnLogs,
        C::ReportsOwnTraces,
    ];
    if accepting_settings.into_iter().any(|capability| set.has(capability)) {
        set = set.with(C::ReportsConnectionSettingsStatus);
    }
    Ok(set)
}
