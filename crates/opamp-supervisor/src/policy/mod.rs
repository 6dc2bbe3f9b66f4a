//! Checks a collector's remote configuration against the allow-lists of the machine's owner (SEC-01).
//!
//! The policy sees the text of the configuration. It does not know what a component does with it, and does not read the
//! files that the text names. Where the meaning of a text is not certain, the policy refuses it.

mod paths;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use opamp::text::shorten;
use serde_json::Value;

use crate::collector::{
    COMPONENT_KINDS,
    references::{self, Piece},
};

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
#[error("{rule} (at {place}); the supervisor's local policy forbids this")]
pub struct PolicyViolation {
    place: String,
    rule: BrokenRule,
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum BrokenRule {
    #[error("the type {name} is not in policy.components.{kind}")]
    Component { kind: &'static str, name: String },
    #[error("the path {0} is not inside policy.directories")]
    Path(String),
    #[error("the variable {0} is not in policy.environment")]
    Variable(String),
    #[error("the provider {0} hides a part of the configuration")]
    Provider(String),
    #[error("{0} cannot be checked")]
    Uncertain(&'static str),
}

impl Policy {
    pub fn allows_everything(&self) -> bool {
        self.components.is_none() && self.directories.is_none() && self.environment.is_none()
    }

    /// Checks one remote file.
    pub fn check(&self, file: &Value, machine: &Machine<'_>) -> Result<(), PolicyViolation> {
        if self.allows_everything() {
            return Ok(());
        }
        self.check_components(file)?;
        self.check_values(file, machine)
    }

    fn check_components(&self, file: &Value) -> Result<(), PolicyViolation> {
        let Some(allowed) = &self.components else { return Ok(()) };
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

    /// Checks keys and texts, but not which components there are.
    pub fn check_values(&self, file: &Value, machine: &Machine<'_>) -> Result<(), PolicyViolation> {
        if self.allows_everything() {
            return Ok(());
        }
        self.check_value(file, &mut Vec::new(), machine)
    }

    fn check_value<'a>(
        &self,
        value: &'a Value,
        keys: &mut Vec<&'a str>,
        machine: &Machine<'_>,
    ) -> Result<(), PolicyViolation> {
        match value {
            Value::String(text) => self.check_text(text, keys, machine).map_err(|rule| violation(keys, rule)),
            Value::Array(items) => items.iter().try_for_each(|item| self.check_value(item, keys, machine)),
            Value::Object(map) => map.iter().try_for_each(|(key, child)| {
                keys.push(key);
                // The collector reads `receivers::filelog` as two nested keys.
                if key.contains("::") {
                    return Err(violation(keys, BrokenRule::Uncertain("a key with ::")));
                }
                self.check_value(child, keys, machine)?;
                keys.pop();
                Ok(())
            }),
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
        }
    }

    fn check_text(&self, text: &str, keys: &[&str], machine: &Machine<'_>) -> Result<(), BrokenRule> {
        let pieces = references::split(text).map_err(|_| BrokenRule::Uncertain("a reference inside a reference"))?;
        let mut expanded = String::new();
        for piece in pieces {
            match piece {
                Piece::Literal(literal) => expanded.push_str(literal),
                Piece::Variable { name, default } => expanded.push_str(&self.value_of(name, default, machine)?),
                Piece::File(path) => {
                    self.check_path(path, path, machine)?;
                    // Whoever can write a line into an allowed file would choose the path.
                    if self.directories.is_some() && paths::is_key_of_path(keys) {
                        return Err(BrokenRule::Uncertain("a path that comes from a file"));
                    }
                }
                Piece::Other { scheme } => return Err(BrokenRule::Provider(shorten(scheme, NAME_LIMIT))),
            }
        }
        if self.directories.is_none() {
            return Ok(());
        }
        paths::named_by(&expanded, keys).map_or(Ok(()), |path| self.check_path(path, text, machine))
    }

    fn value_of(&self, name: &str, default: Option<&str>, machine: &Machine<'_>) -> Result<String, BrokenRule> {
        if self.environment.as_ref().is_some_and(|allowed| !allowed.iter().any(|allowed| allowed == name)) {
            return Err(BrokenRule::Variable(shorten(name, NAME_LIMIT)));
        }
        // The collector reads a default as YAML, where it could be a list, a map, or a text with escapes.
        let is_plain = |character: char| character.is_ascii_alphanumeric() || "._:/@=+-".contains(character);
        if default.is_some_and(|default| !default.chars().all(is_plain) || default.ends_with(':')) {
            return Err(BrokenRule::Uncertain("a default with other characters than letters, digits and ._:/@=+-"));
        }
        Ok((machine.variable)(name).or_else(|| default.map(String::from)).unwrap_or_default())
    }

    /// `written` is the path as the server has sent it, without the values of variables.
    fn check_path(&self, path: &str, written: &str, machine: &Machine<'_>) -> Result<(), BrokenRule> {
        match &self.directories {
            Some(allowed) if !paths::is_inside(path, allowed, machine.storage) => {
                Err(BrokenRule::Path(shorten(written, NAME_LIMIT)))
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn violation(keys: &[&str], rule: BrokenRule) -> PolicyViolation {
    PolicyViolation { place: shorten(&keys.join("."), NAME_LIMIT), rule }
}
