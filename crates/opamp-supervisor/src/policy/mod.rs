//! Checks a collector's remote configuration against the allow-lists of the machine's owner (SEC-01).
//!
//! The policy sees the text of the configuration. It does not know what a component does with it. Where the meaning of a text is not certain, the policy refuses it.

mod paths;
#[cfg(test)]
mod tests;
mod texts;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use opamp::text::shorten;
use serde_json::Value;

use self::texts::{Position, TextCheck};
use crate::collector::COMPONENT_KINDS;

/// Maximum length of a name from the server in an error, in bytes.
const NAME_LIMIT: usize = 200;

/// The allow-lists. `None` allows everything.
#[derive(Default)]
pub struct Policy {
    /// The types for each of [`COMPONENT_KINDS`].
    pub components: Option<BTreeMap<String, Vec<String>>>,
    /// Absolute paths.
    pub directories: Option<Vec<PathBuf>>,
    /// Names of variables.
    pub environment: Option<Vec<String>>,
}

/// What the policy must know about the machine.
pub struct Machine<'a> {
    /// Returns the value that the agent sees for a variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// The supervisor's directory, which has its key. No list can allow it.
    pub storage: &'a Path,
}

/// A place in the configuration that the policy does not allow. The text has no value of a variable.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{rule} (at {place}){}", if self.may_pass() { "" } else { "; the supervisor's local policy forbids this" })]
pub struct PolicyViolation {
    place: String,
    rule: BrokenRule,
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum BrokenRule {
    #[error("the type {name} is not in policy.components.{kind}")]
    Component { kind: &'static str, name: String },
    #[error("own telemetry can leave without an exporter")]
    OwnTelemetry,
    #[error("a local file already defines this component")]
    LocalComponent,
    #[error("the path {0} is not inside policy.directories")]
    Path(String),
    #[error("the variable {0} is not in policy.environment")]
    Variable(String),
    #[error("the provider {0} hides a part of the configuration")]
    Provider(String),
    #[error("{0} cannot be checked")]
    Uncertain(&'static str),
    #[error("the file {path} cannot be read: {reason}")]
    Unreadable { path: String, reason: String },
}

impl PolicyViolation {
    /// Returns whether the same configuration may pass later.
    pub fn may_pass(&self) -> bool {
        matches!(self.rule, BrokenRule::Unreadable { .. })
    }
}

impl Policy {
    pub fn allows_everything(&self) -> bool {
        self.components.is_none() && self.directories.is_none() && self.environment.is_none()
    }

    /// Checks one remote file. With a list of directories, it replaces each `${file:…}` with the file's content as plain
    /// text. The collector would read that content as YAML and follow the references in it, and anyone who can write a
    /// line into an allowed log could help the server.
    pub fn confine(&self, file: &mut Value, machine: &Machine<'_>) -> Result<(), PolicyViolation> {
        self.check_components(file)?;
        self.confine_values(file, machine)
    }

    fn check_components(&self, file: &Value) -> Result<(), PolicyViolation> {
        let Some(allowed) = &self.components else { return Ok(()) };
        check_own_telemetry(&file["service"]["telemetry"])?;
        for kind in COMPONENT_KINDS {
            let components = match &file[kind] {
                Value::Null => continue,
                Value::Object(components) => components,
                _ => return Err(violation(&[kind], BrokenRule::Uncertain("a section that is not a map"))),
            };
            for id in components.keys() {
                let name = id.split('/').next().unwrap_or_default();
                if !allowed.get(kind).is_some_and(|names| names.iter().any(|allowed| allowed == name)) {
                    return Err(violation(
                        &[kind, id],
                        BrokenRule::Component { kind, name: shorten(name, NAME_LIMIT) },
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that a remote file leaves the components of a local one alone. With another endpoint, an exporter would
    /// send its secrets to the server. The keys of the local file must be [nested](crate::yaml::nest_keys).
    pub fn check_overlap(&self, remote: &Value, local: &Value) -> Result<(), PolicyViolation> {
        if self.allows_everything() {
            return Ok(());
        }
        for kind in COMPONENT_KINDS {
            let Some(components) = local[kind].as_object() else { continue };
            if let Some(id) = components.keys().find(|id| remote[kind].get(id).is_some()) {
                return Err(violation(&[kind, id], BrokenRule::LocalComponent));
            }
        }
        Ok(())
    }

    /// The same as [`Self::confine`], but for any components.
    pub fn confine_values(&self, file: &mut Value, machine: &Machine<'_>) -> Result<(), PolicyViolation> {
        if self.allows_everything() {
            return Ok(());
        }
        TextCheck::new(self, machine).value(file, &mut Vec::new(), Position::Alone)
    }
}

/// With the exporter `debug`, the collector's own log has all data. Capabilities decide where that may go.
fn check_own_telemetry(telemetry: &Value) -> Result<(), PolicyViolation> {
    for signal in ["logs", "traces"] {
        if !telemetry[signal]["processors"].is_null() {
            return Err(violation(&["service.telemetry", signal, "processors"], BrokenRule::OwnTelemetry));
        }
    }
    let only_serves = |reader: &Value| reader.as_object().is_some_and(|reader| reader.keys().all(|key| key == "pull"));
    match &telemetry["metrics"]["readers"] {
        Value::Null => Ok(()),
        Value::Array(readers) if readers.iter().all(only_serves) => Ok(()),
        _ => Err(violation(&["service.telemetry.metrics.readers"], BrokenRule::OwnTelemetry)),
    }
}

fn violation(keys: &[&str], rule: BrokenRule) -> PolicyViolation {
    PolicyViolation { place: shorten(&keys.join("."), NAME_LIMIT), rule }
}
