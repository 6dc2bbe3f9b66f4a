//! Reads and merges YAML like the OpenTelemetry Collector.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// The nodes and the bytes that aliases may add even to the shortest document.
const ALIAS_EVENTS: usize = 10_000;
const ALIAS_BYTES: usize = 256 << 10;

/// Maximum depth of a document.
const DEPTH_LIMIT: usize = 64;

/// How often the keys of a document may contain `::`. Each costs a map.
const SEPARATORS_LIMIT: usize = 1_000;

/// A document is not valid. The text has the line, and quotes no value.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct YamlError(String);

/// Parses one document. Its cost is linear in the length of the text, whatever its aliases are.
pub fn read<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    let alias_events = ALIAS_EVENTS + text.len() / 2;
    let scalar_bytes = ALIAS_BYTES + 4 * text.len();
    let options = serde_saphyr::options! {
        strict_booleans: true,
        legacy_octal_numbers: true,
        null_as_string: true,
        with_snippet: false,
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: alias_events },
        budget: serde_saphyr::budget! {
            max_nodes: 100_000,
            max_depth: DEPTH_LIMIT,
            max_anchors: 1_000,
            max_recorded_anchor_events: alias_events,
            max_recorded_anchor_bytes: scalar_bytes,
            max_total_scalar_bytes: scalar_bytes,
            enforce_alias_anchor_ratio: false,
        },
    };
    serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| YamlError(error.render_with_formatter(&serde_saphyr::UserMessageFormatter)))
}

/// Replaces each key `a::b` outside of lists with two nested keys, as the collector does before it merges files. If
/// one file had both `a` and `a::b`, the collector would keep one of them at random.
pub fn nest_keys(document: Value) -> Result<Value, YamlError> {
    nest(document, 0, &mut 0)
}

fn nest(value: Value, depth: usize, separators: &mut usize) -> Result<Value, YamlError> {
    let Value::Object(map) = value else { return Ok(value) };
    let mut nested = json!({});
    for (key, child) in map {
        let added = key.matches("::").count();
        *separators += added;
        if *separators > SEPARATORS_LIMIT || depth + added > DEPTH_LIMIT {
            return Err(YamlError("the keys contain :: too often; write them as nested keys".into()));
        }
        let child = nest(child, depth + added + 1, separators)?;
        let parts: Vec<_> = key.split("::").collect();
        merge(&mut nested, parts.into_iter().rfold(child, |inner, part| Map::from_iter([(part.into(), inner)]).into()));
    }
    Ok(nested)
}

/// Returns a measure for the memory of a document, and for its length as YAML: its texts, and 100 bytes for each value
/// and for the indentation of each line of a text.
pub fn weight(value: &Value) -> usize {
    let content = match value {
        Value::String(text) => text.len() + 100 * text.matches('\n').count(),
        Value::Array(items) => items.iter().map(weight).sum(),
        Value::Object(map) => map.iter().map(|(key, child)| key.len() + weight(child)).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    100 + content
}

/// Maps merge. Any other value replaces the earlier one, also a list and null.
pub fn merge(earlier: &mut Value, later: Value) {
    match (earlier, later) {
        (Value::Object(earlier), Value::Object(later)) => {
            for (key, value) in later {
                merge(earlier.entry(key).or_insert(Value::Null), value);
            }
        }
        (earlier, later) => *earlier = later,
    }
}

/// Writes JSON, which every YAML parser reads in the same way. So the collector gets what the policy has checked.
pub fn write_unambiguously(document: &Value) -> String {
    let mut text = String::new();
    for character in format!("{document:#}\n").chars() {
        // JSON allows these in a string. YAML refuses them, or takes them for the end of a line.
        if matches!(character, '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            text.extend(format!("\\u{:04x}", u32::from(character)).chars());
        } else {
            text.push(character);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_merge_and_other_values_replace() {
        let mut document = json!({"kept": 1, "map": {"a": 1}, "list": [1], "erased": {"a": 1}});
        merge(&mut document, json!({"map": {"b": 2}, "list": [2], "erased": null}));
        assert_eq!(document, json!({"kept": 1, "map": {"a": 1, "b": 2}, "list": [2], "erased": null}));
    }

    #[test]
    fn keys_with_two_colons_are_nested_outside_of_lists() {
        let document = json!({"a": {"b::c": 1}, "a::d": [{"e::f": 2}]});
        assert_eq!(nest_keys(document), Ok(json!({"a": {"b": {"c": 1}, "d": [{"e::f": 2}]}})));
    }

    #[test]
    fn keys_cannot_make_a_document_deep_or_large() {
        assert!(nest_keys(json!({"a::".repeat(40): {"a::".repeat(40): 1}})).is_err());
        assert!(nest_keys((0..1_001).map(|number| (format!("{number}::a"), 1)).collect()).is_err());
    }

    #[test]
    fn aliases_cannot_multiply_a_document() {
        let levels = (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9)));
        assert!(read::<Value>(&format!("a0: &a0 x\n{}", levels.collect::<String>())).is_err());
    }

    #[test]
    fn written_text_has_no_line_break_that_only_yaml_knows() {
        assert_eq!(write_unambiguously(&json!("a\u{85}ä\u{2028}")), "\"a\\u0085ä\\u2028\"\n");
    }
}
