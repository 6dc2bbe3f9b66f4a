//! Checks the keys and texts of one remote file.

use std::{fs::File, io, io::Read as _};

use opamp::text::shorten;
use serde_json::Value;

use super::{BrokenRule, Machine, NAME_LIMIT, Policy, PolicyViolation, paths, violation};
use crate::collector::references::{self, Piece};

/// Maximum length of a key in bytes. YAML has the same limit for an ordinary key.
const KEY_LIMIT: usize = 1_024;

/// How many paths a file may name. Each costs some system calls.
const PATHS_LIMIT: usize = 1_000;

/// How many bytes the references of a file may add.
const CONTENT_LIMIT: usize = 1 << 20;

/// Where a text stands.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Position {
    /// It is the value of a key. If the collector wants a list there, it splits the text at its commas.
    Alone,
    InList,
}

pub struct TextCheck<'a> {
    policy: &'a Policy,
    machine: &'a Machine<'a>,
    paths_left: usize,
    content_left: usize,
}

impl<'a> TextCheck<'a> {
    pub fn new(policy: &'a Policy, machine: &'a Machine<'a>) -> Self {
        Self { policy, machine, paths_left: PATHS_LIMIT, content_left: CONTENT_LIMIT }
    }

    pub fn value<'v>(
        &mut self,
        value: &'v mut Value,
        keys: &mut Vec<&'v str>,
        position: Position,
    ) -> Result<(), PolicyViolation> {
        match value {
            Value::String(text) => {
                *text = self.text(text, keys, position).map_err(|rule| violation(keys, rule))?;
                Ok(())
            }
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.value(item, keys, Position::InList)),
            Value::Object(map) => map.iter_mut().try_for_each(|(key, child)| {
                keys.push(key);
                check_key(key).map_err(|rule| violation(keys, rule))?;
                self.value(child, keys, Position::Alone)?;
                keys.pop();
                Ok(())
            }),
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
        }
    }

    /// Returns the text that the collector gets.
    fn text(&mut self, written: &str, keys: &[&str], position: Position) -> Result<String, BrokenRule> {
        let pieces = references::split(written).map_err(|_| BrokenRule::Uncertain("a reference inside a reference"))?;
        // The collector also replaces an escaped copy of a reference, which can leave a `$` before any `{`.
        let has_reference = pieces.iter().any(|piece| !matches!(piece, Piece::Literal(_)));
        if has_reference && written.contains("$${") {
            return Err(BrokenRule::Uncertain("a text with both a reference and $${"));
        }
        let mut expanded = String::new();
        let mut has_content = false;
        for piece in pieces {
            match piece {
                Piece::Literal(literal) => expanded.push_str(literal),
                Piece::Variable { name, default } => expanded.push_str(&self.variable(name, default)?),
                Piece::File(_) if self.policy.directories.is_none() => {}
                Piece::File(path) => {
                    self.path(path, path)?;
                    expanded.push_str(&self.content(path)?);
                    has_content = true;
                }
                Piece::Other { scheme } => return Err(BrokenRule::Provider(shorten(scheme, NAME_LIMIT))),
            }
        }
        self.paths_in(&expanded, written, keys, position)?;
        Ok(if has_content { references::escape(&expanded) } else { written.into() })
    }

    fn variable(&mut self, name: &str, default: Option<&str>) -> Result<String, BrokenRule> {
        if self.policy.environment.as_ref().is_some_and(|allowed| !allowed.iter().any(|allowed| allowed == name)) {
            return Err(BrokenRule::Variable(shorten(name, NAME_LIMIT)));
        }
        // The collector reads a default as YAML, where it could be a list, a map, or a text with escapes.
        let is_plain = |character: char| character.is_ascii_alphanumeric() || "._:/@=+-".contains(character);
        if default.is_some_and(|default| !default.chars().all(is_plain) || default.ends_with(':')) {
            return Err(BrokenRule::Uncertain("a default with other characters than letters, digits and ._:/@=+-"));
        }
        let value = (self.machine.variable)(name).or_else(|| default.map(String::from));
        self.pay_for(value.unwrap_or_default())
    }

    fn content(&mut self, path: &str) -> Result<String, BrokenRule> {
        let read = || {
            // Opening a pipe would wait for ever.
            if !std::fs::metadata(path)?.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            io::read_to_string(File::open(path)?.take(self.content_left as u64 + 1))
        };
        let unreadable =
            |error: io::Error| BrokenRule::Unreadable { path: shorten(path, NAME_LIMIT), reason: error.to_string() };
        let content = self.pay_for(read().map_err(unreadable)?)?;
        Ok(content.trim_end_matches('\n').into())
    }

    fn pay_for(&mut self, text: String) -> Result<String, BrokenRule> {
        let left = self.content_left.checked_sub(text.len());
        self.content_left = left.ok_or(BrokenRule::Uncertain("more than 1 MiB from references"))?;
        Ok(text)
    }

    fn paths_in(&mut self, text: &str, written: &str, keys: &[&str], position: Position) -> Result<(), BrokenRule> {
        if self.policy.directories.is_none() {
            return Ok(());
        }
        let has_items = position == Position::Alone && text.contains(',');
        let items = has_items.then(|| text.split(',').map(str::trim)).into_iter().flatten();
        for (index, candidate) in [text].into_iter().chain(items).enumerate() {
            if index > PATHS_LIMIT {
                return Err(BrokenRule::Uncertain("a text with more than 1,000 commas"));
            }
            if let Some(path) = paths::named_by(candidate, keys) {
                self.path(path, written)?;
            }
        }
        Ok(())
    }

    /// `written` is the path as the server has sent it, without the values of references.
    fn path(&mut self, path: &str, written: &str) -> Result<(), BrokenRule> {
        self.paths_left = self.paths_left.checked_sub(1).ok_or(BrokenRule::Uncertain("more than 1,000 paths"))?;
        let allowed = self.policy.directories.as_deref().unwrap_or_default();
        if paths::is_inside(path, allowed, self.machine.storage) {
            return Ok(());
        }
        Err(BrokenRule::Path(shorten(written, NAME_LIMIT)))
    }
}

fn check_key(key: &str) -> Result<(), BrokenRule> {
    if key.len() > KEY_LIMIT {
        return Err(BrokenRule::Uncertain("a key of more than 1,024 bytes"));
    }
    // The collector reads `receivers::filelog` as two nested keys.
    if key.contains("::") {
        return Err(BrokenRule::Uncertain("a key with ::"));
    }
    Ok(())
}
