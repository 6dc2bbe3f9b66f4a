//! The text of the supervisor's file: its references, and the lines of its keys.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::Value;
use serde_saphyr::Spanned;

use super::Fault;
use crate::collector::references::{self, Piece};

/// Replaces `${…}` in all texts below `key`, as the official supervisor does.
pub fn expand(value: &mut Value, key: &str) -> Result<(), Fault> {
    match value {
        Value::String(text) => {
            let expanded = expand_text(text).map_err(|reason| Fault::new(key, reason))?;
            // A variable can hold a switch.
            *value = match expanded.parse() {
                Ok(switch) if expanded != *text => Value::Bool(switch),
                Ok(_) | Err(_) => Value::String(expanded),
            };
            Ok(())
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| expand(item, key)),
        Value::Object(map) => map.iter_mut().try_for_each(|(name, child)| {
            expand(child, &if key.is_empty() { name.clone() } else { format!("{key}.{name}") })
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

fn expand_text(text: &str) -> Result<String, String> {
    let mut expanded = String::new();
    for piece in references::split(text).map_err(|error| error.to_string())? {
        match piece {
            Piece::Literal(literal) => expanded.push_str(literal),
            Piece::Variable { name, default } => {
                let value = std::env::var(name).ok().or_else(|| default.map(String::from));
                expanded.push_str(&value.unwrap_or_default());
            }
            Piece::File(path) => {
                let content = std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
                expanded.push_str(content.trim_end_matches('\n'));
            }
            Piece::Other { scheme } => return Err(format!("${{{scheme}:…}} is not supported; use env or file")),
        }
    }
    Ok(expanded)
}

/// Returns the line of a key such as `agent.args[1]`, or that of its nearest parent in the text.
pub fn line_of(key: &str, text: &str) -> Option<u64> {
    let mut lines = &crate::yaml::read::<KeyLines>(text).ok()?;
    let mut found = None;
    for name in key.split(['.', '[']) {
        let Some((line, children)) = lines.0.get(name) else { break };
        found = Some(*line);
        lines = children;
    }
    found
}

/// The line and the children of each key of a map. Empty for any other value.
#[derive(Default)]
struct KeyLines(BTreeMap<String, (u64, Self)>);

impl<'de> Deserialize<'de> for KeyLines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

/// Implements the methods of a visitor for values that have no keys.
macro_rules! without_keys {
    ($($method:ident($($value:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $value)?) -> Result<Self, E> { Ok(self) })*
    };
}

impl<'de> Visitor<'de> for KeyLines {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, children)) = map.next_entry::<Spanned<String>, Self>()? {
            self.0.insert(key.value, (key.referenced.line(), children));
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self)
    }

    without_keys!(
        visit_unit(),
        visit_none(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );
}
