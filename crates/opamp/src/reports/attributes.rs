//! Converts an `AgentDescription` to text attributes.

use std::{collections::BTreeMap, fmt::Write};

use base64::{Engine, prelude::BASE64_STANDARD};

use super::attribute_map::AttributeMap;
use crate::{
    messages::{AgentDescription, AnyValue, KeyValue, any_value::Value},
    text::truncate,
};

/// Maximum length of a stored value in bytes. Selectors and templates use the truncated value.
const VALUE_LIMIT: usize = 256;
/// Maximum length of a key in bytes. Longer keys are dropped, like empty ones: a truncated key would be a different
/// key.
const KEY_LIMIT: usize = 256;
/// Maximum number of stored attributes. Identifying attributes take precedence.
const KEYS_LIMIT: usize = 64;

/// Agent attributes as text: strings stay as they are, other types become JSON. Their size is limited on receipt.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Attributes {
    /// Attributes that identify the agent in its telemetry.
    pub identifying: AttributeMap,
    /// Attributes that describe where the agent runs.
    pub non_identifying: AttributeMap,
}

impl Attributes {
    /// Returns the value of an attribute. An identifying attribute overrides a non-identifying one with the same key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.identifying.get(key).or_else(|| self.non_identifying.get(key))
    }

    /// Returns the memory of the attributes in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.identifying.memory_bytes() + self.non_identifying.memory_bytes()
    }
}

/// Converts attribute values to text. Strings stay as they are, all other types become JSON. Bytes are encoded as
/// base64, as in the JSON encoding of OTLP.
///
/// If a key occurs more than once, an identifying attribute overrides a non-identifying one, and a later attribute
/// overrides an earlier one. If there are too many keys, the first ones in alphabetical order are kept, so that the
/// result does not depend on the order in the report.
#[must_use]
pub fn attributes(description: &AgentDescription) -> Attributes {
    let identifying = collect(&description.identifying_attributes, KEYS_LIMIT, |_| true);
    let limit = KEYS_LIMIT - identifying.pairs().len();
    let non_identifying = collect(&description.non_identifying_attributes, limit, |key| identifying.get(key).is_none());
    Attributes { identifying, non_identifying }
}

pub(super) fn collect(list: &[KeyValue], limit: usize, admits: impl Fn(&str) -> bool) -> AttributeMap {
    let mut kept: BTreeMap<&str, &KeyValue> = BTreeMap::new();
    for attribute in list {
        let key = attribute.key.as_str();
        if key.is_empty() || key.len() > KEY_LIMIT || !admits(key) {
            continue;
        }
        kept.insert(key, attribute);
        if kept.len() > limit {
            kept.pop_last();
        }
    }
    kept.into_iter().map(|(key, attribute)| (key.into(), to_text(attribute.value.as_ref()))).collect()
}

fn to_text(value: Option<&AnyValue>) -> String {
    if let Some(AnyValue { value: Some(Value::StringValue(text)) }) = value {
        return truncate(text, VALUE_LIMIT).into();
    }
    let mut json = Json::default();
    // An error means that the text has reached the limit. Keep what fits.
    let _ = json.value(value);
    json.text.shrink_to_fit();
    json.text
}

/// Writes JSON of at most [`VALUE_LIMIT`] bytes. It stops at the limit, so a huge value costs no more than a small one.
#[derive(Default)]
struct Json {
    text: String,
}

impl Json {
    fn value(&mut self, value: Option<&AnyValue>) -> std::fmt::Result {
        match value.and_then(|any| any.value.as_ref()) {
            None => self.write_str("null"),
            Some(Value::StringValue(text)) => self.string(text),
            Some(Value::BoolValue(truth)) => write!(self, "{truth}"),
            Some(Value::IntValue(number)) => write!(self, "{number}"),
            Some(Value::DoubleValue(number)) => self.double(*number),
            Some(Value::BytesValue(bytes)) => {
                // Base64 is longer than its input, so more bytes would not fit.
                self.string(&BASE64_STANDARD.encode(&bytes[..bytes.len().min(VALUE_LIMIT)]))
            }
            Some(Value::ArrayValue(array)) => {
                self.list('[', &array.values, ']', |json, element| json.value(Some(element)))
            }
            Some(Value::KvlistValue(map)) => self.list('{', &map.values, '}', |json, entry| {
                json.string(&entry.key)?;
                json.write_char(':')?;
                json.value(entry.value.as_ref())
            }),
        }
    }

    fn list<T>(
        &mut self,
        open: char,
        items: &[T],
        close: char,
        mut write_item: impl FnMut(&mut Self, &T) -> std::fmt::Result,
    ) -> std::fmt::Result {
        self.write_char(open)?;
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.write_char(',')?;
            }
            write_item(self, item)?;
        }
        self.write_char(close)
    }

    fn string(&mut self, text: &str) -> std::fmt::Result {
        // Cut beyond the limit, so that a truncated string has no closing quote.
        let quoted = serde_json::Value::from(truncate(text, VALUE_LIMIT + 4));
        write!(self, "{quoted}")
    }

    /// Writes a number. JSON cannot represent non-finite numbers; the JSON encoding of OTLP uses these strings instead.
    fn double(&mut self, number: f64) -> std::fmt::Result {
        match serde_json::Number::from_f64(number) {
            Some(finite) => write!(self, "{finite}"),
            None if number.is_nan() => self.write_str("\"NaN\""),
            None if number > 0.0 => self.write_str("\"Infinity\""),
            None => self.write_str("\"-Infinity\""),
        }
    }
}

impl Write for Json {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        let fitting = truncate(text, VALUE_LIMIT - self.text.len());
        self.text.push_str(fitting);
        if fitting.len() == text.len() { Ok(()) } else { Err(std::fmt::Error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{ArrayValue, KeyValueList};

    fn any(value: Value) -> AnyValue {
        AnyValue { value: Some(value) }
    }

    fn string(text: &str) -> AnyValue {
        any(Value::StringValue(text.into()))
    }

    fn attribute(key: &str, value: AnyValue) -> KeyValue {
        KeyValue { key: key.into(), value: Some(value) }
    }

    fn nested() -> AnyValue {
        any(Value::KvlistValue(KeyValueList {
            values: vec![
                attribute(
                    "list",
                    any(Value::ArrayValue(ArrayValue { values: vec![string("a\"b"), AnyValue::default()] })),
                ),
                attribute("deep", any(Value::KvlistValue(KeyValueList::default()))),
            ],
        }))
    }

    #[test]
    fn attribute_strings_stay_unchanged_and_other_types_become_json() {
        // STS-08
        for (case, value, expected) in [
            ("string", string("linux"), "linux"),
            ("string that looks like JSON", string("[1]"), "[1]"),
            ("true", any(Value::BoolValue(true)), "true"),
            ("smallest int", any(Value::IntValue(i64::MIN)), "-9223372036854775808"),
            ("largest int", any(Value::IntValue(i64::MAX)), "9223372036854775807"),
            ("double", any(Value::DoubleValue(1.5)), "1.5"),
            ("not a number", any(Value::DoubleValue(f64::NAN)), "\"NaN\""),
            ("infinite", any(Value::DoubleValue(f64::NEG_INFINITY)), "\"-Infinity\""),
            ("bytes", any(Value::BytesValue(vec![0, 1, 2].into())), "\"AAEC\""),
            ("nested", nested(), r#"{"list":["a\"b",null],"deep":{}}"#),
            ("no kind", AnyValue::default(), "null"),
        ] {
            assert_eq!(to_text(Some(&value)), expected, "{case}");
        }
        assert_eq!(to_text(None), "null", "a key without value");
    }

    #[test]
    fn truncates_attribute_values_to_256_bytes_at_character_boundary() {
        assert_eq!(to_text(Some(&string(&"é".repeat(200)))), "é".repeat(128));
        assert_eq!(to_text(Some(&string(&"日".repeat(200)))), "日".repeat(85), "255 bytes, the next needs three");
        let list = ArrayValue { values: vec![any(Value::IntValue(7)); 1_000_000] };
        let text = to_text(Some(&any(Value::ArrayValue(list))));
        assert_eq!((text.len(), &text[..5]), (256, "[7,7,"));
        let bytes = to_text(Some(&any(Value::BytesValue(vec![0; 1 << 20].into()))));
        assert_eq!((bytes.len(), bytes.ends_with('"')), (256, false), "a cut string has no closing quote");
    }

    #[test]
    fn identifying_attributes_win_and_later_duplicates_replace_earlier_ones() {
        let description = AgentDescription {
            identifying_attributes: vec![attribute("both", string("early")), attribute("both", string("late"))],
            non_identifying_attributes: vec![attribute("both", string("other")), attribute("os.type", string("linux"))],
        };
        let attributes = attributes(&description);
        assert_eq!(attributes.get("both"), Some("late"));
        assert_eq!(attributes.non_identifying.to_map().keys().collect::<Vec<_>>(), ["os.type"]);
    }

    #[test]
    fn keeps_64_attributes_identifying_ones_first_regardless_of_order() {
        let many = |prefix: &str| -> Vec<KeyValue> {
            (0..60).map(|index| attribute(&format!("{prefix}{index:02}"), string("v"))).collect()
        };
        let mut description =
            AgentDescription { identifying_attributes: many("i"), non_identifying_attributes: many("n") };
        let kept = attributes(&description);
        assert_eq!((kept.identifying.pairs().len(), kept.non_identifying.pairs().len()), (60, 4));
        assert_eq!(kept.non_identifying.to_map().keys().next_back().map(String::as_str), Some("n03"));
        description.non_identifying_attributes.reverse();
        assert_eq!(attributes(&description), kept);
    }

    #[test]
    fn ignores_attributes_with_empty_or_too_long_keys() {
        let list = vec![attribute("", string("v")), attribute(&"k".repeat(257), string("v"))];
        let description = AgentDescription { identifying_attributes: list, non_identifying_attributes: Vec::new() };
        assert_eq!(attributes(&description), Attributes::default());
    }
}
