//! Parses YAML like the OpenTelemetry Collector.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::Error as ParserError;

/// Maximum size of a file to parse, in bytes. A ConfigMap or Secret has the same limit.
pub const MAX_BYTES: usize = 1 << 20;

/// The nodes and the bytes that aliases may add even to the shortest document: a block of 100 settings, used 50 times.
const ALIAS_EVENTS: usize = 10_000;
const ALIAS_BYTES: usize = 256 << 10;

/// Whether errors may quote the text of a document.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Quoting {
    /// Errors may quote the text.
    Allowed,
    /// Errors contain only the kind of fault and the location, because the text comes from a Secret.
    Forbidden,
}

/// Error returned when a document cannot be parsed. Contains the fault and, if known, its line and column.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub struct YamlError {
    position: Option<(u64, u64)>,
    fault: String,
}

impl YamlError {
    /// Returns the line of the fault, starting at 1.
    #[must_use]
    pub fn line(&self) -> Option<usize> {
        self.position.and_then(|(line, _)| line.try_into().ok())
    }

    /// Returns the fault without its position.
    #[must_use]
    pub fn fault(&self) -> &str {
        &self.fault
    }
}

impl fmt::Display for YamlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            Some((line, column)) => write!(formatter, "line {line}, column {column}: {}", self.fault),
            None => formatter.write_str(&self.fault),
        }
    }
}

/// Parses one document with the rules of the collector's YAML library: `yes` and `on` are strings, `010` is octal,
/// duplicate keys are an error, and merge keys are resolved. Limits the work for malicious documents. Returns `None` if
/// the document is empty.
pub fn read(text: &str, quoting: Quoting) -> Result<Option<Value>, YamlError> {
    read_as(text, quoting)
}

/// Like [`read`], for another type of document.
pub(super) fn read_as<T: DeserializeOwned>(text: &str, quoting: Quoting) -> Result<Option<T>, YamlError> {
    if text.len() > MAX_BYTES {
        let fault = format!("it has {} bytes, the limit is {MAX_BYTES}", text.len());
        return Err(YamlError { position: None, fault });
    }
    // Aliases multiply what they refer to, so their limits follow from the size of the text.
    let alias_events = ALIAS_EVENTS + text.len() / 2;
    let scalar_bytes = ALIAS_BYTES + 4 * text.len();
    let options = serde_saphyr::options! {
        strict_booleans: true,
        legacy_octal_numbers: true,
        // Only keys are read as strings. The collector accepts null as a key.
        null_as_string: true,
        with_snippet: false,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: alias_events },
        budget: serde_saphyr::budget! {
            max_nodes: 100_000,
            max_depth: 64,
            max_anchors: 1_000,
            max_recorded_anchor_events: alias_events,
            max_recorded_anchor_bytes: scalar_bytes,
            max_total_scalar_bytes: scalar_bytes,
            max_buffered_comment_events: 10_000,
            enforce_alias_anchor_ratio: false,
        },
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| describe(&error, quoting))
}

/// Serializes a document. Returns `None` as soon as the text exceeds `max_bytes`: indentation and expanded aliases can
/// make it much longer than the text that the document came from.
#[must_use]
pub fn write(document: &Value, max_bytes: usize) -> Option<String> {
    let mut output = LimitedText { text: String::new(), max_bytes };
    serde_saphyr::to_fmt_writer(&mut output, document).ok()?;
    Some(output.text)
}

struct LimitedText {
    text: String,
    max_bytes: usize,
}

impl fmt::Write for LimitedText {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        if self.text.len() + more.len() > self.max_bytes {
            return Err(fmt::Error);
        }
        self.text.push_str(more);
        Ok(())
    }
}

fn describe(error: &ParserError, quoting: Quoting) -> YamlError {
    let fault = match (quoting, error) {
        (Quoting::Allowed, ParserError::DuplicateMappingKey { key: Some(key), .. }) => {
            one_line(&format!("the key {key:?} occurs twice in one map"))
        }
        (Quoting::Allowed | Quoting::Forbidden, _) => match (known_fault(error), quoting) {
            (Some(fault), _) => fault.into(),
            (None, Quoting::Allowed) => one_line(&error.to_string()),
            (None, Quoting::Forbidden) => "it is not valid YAML".into(),
        },
    };
    let location = error.location().filter(|location| location.line() > 0);
    YamlError { position: location.map(|location| (location.line(), location.column())), fault }
}

/// Returns the parser's message on one line and with limited length, without the location.
fn one_line(text: &str) -> String {
    const MAX_FAULT_CHARS: usize = 300;
    let text = text.rsplit_once(" at line ").map_or(text, |(fault, _)| fault);
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_FAULT_CHARS).collect()
}

/// Returns a fixed message for common faults. The parser's own messages may quote keys and scalars, and mention parser
/// options.
fn known_fault(error: &ParserError) -> Option<&'static str> {
    Some(match error {
        ParserError::DuplicateMappingKey { .. } => "a key occurs twice in one map",
        ParserError::UnknownAnchor { .. } => "an alias refers to an anchor that does not exist",
        ParserError::MultipleDocuments { .. } => "the file contains more than one document",
        ParserError::Budget { .. } => "the document is too large or too deeply nested",
        ParserError::AliasReplayLimitExceeded { .. } | ParserError::AliasExpansionLimitExceeded { .. } => {
            "the aliases expand to too much data"
        }
        ParserError::MergeValueNotMapOrSeqOfMaps { .. } => "the value of a merge key is not a map",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_yaml_scalars_like_the_collector() {
        for (yaml, expected) in [
            ("", None),
            ("~", None),
            ("yes", Some(json!("yes"))),
            ("on", Some(json!("on"))),
            ("true", Some(json!(true))),
            ("010", Some(json!(8))),
            ("1e999", Some(json!(null))),
            (".nan", Some(json!(null))),
            ("18446744073709551616", Some(json!(2_f64.powi(64)))),
            ("'1'", Some(json!("1"))),
            ("${env:HOME}", Some(json!("${env:HOME}"))),
            ("[a, 1]", Some(json!(["a", 1]))),
            ("{1: a, ~: b}", Some(json!({"1": "a", "~": "b"}))),
            ("base: &b {x: y}\nmore: {<<: *b}", Some(json!({"base": {"x": "y"}, "more": {"x": "y"}}))),
        ] {
            assert_eq!(read(yaml, Quoting::Allowed), Ok(expected), "{yaml:?}");
        }
    }

    #[test]
    fn accepts_common_yaml_documents() {
        for (case, yaml) in [
            ("document markers", "---\r\na: 1\r\n...\r\n".to_owned()),
            ("comments alone", "# a\n# b\n".into()),
            ("a long comment", format!("a:\n{}  b: 1\n", "  # why\n".repeat(2_000))),
            ("a long comment in a list", format!("a:\n{}  - b\n", "  # why\n".repeat(2_000))),
            ("an anchor used often", format!("x: &x {{a: 1}}\nall:\n{}", "  - *x\n".repeat(500))),
            ("a merge key used often", format!("x: &x {{a: 1}}\nall:\n{}", "  - {<<: *x, b: 2}\n".repeat(500))),
            ("a long list", format!("all:\n{}", "  - name\n".repeat(50_000))),
            ("a tag", "a: !custom b".into()),
            ("a block", "a: |\n  b\n  c\nd: >-\n  e\n  f\n".into()),
        ] {
            assert!(read(&yaml, Quoting::Allowed).is_ok(), "{case}: {:?}", read(&yaml, Quoting::Allowed));
        }
    }

    const FAULTS: [(&str, &str, (u64, u64)); 7] = [
        ("indentation", "receivers:\n  canary:\n bad", (3, 1)),
        ("tab", "a:\n\tcanary: 1", (2, 1)),
        ("key twice", "canary: 1\nb: 2\ncanary: 3", (3, 1)),
        ("unknown anchor", "a: *canary", (1, 4)),
        ("open quote", "a: \"canary", (1, 4)),
        ("open bracket", "a: [canary", (2, 1)),
        ("two documents", "a: 1\n---\ncanary: 2", (2, 1)),
    ];

    #[test]
    fn yaml_error_contains_the_line_number() {
        for (case, yaml, (line, _)) in FAULTS {
            let error = read(yaml, Quoting::Allowed).unwrap_err();
            let text = error.to_string();
            let (found, fault) = text.strip_prefix("line ").unwrap().split_once(", column ").unwrap();
            assert!(found.parse::<u64>().unwrap().abs_diff(line) <= 1, "{case}: {text}");
            assert!(fault.split_once(": ").is_some_and(|(_, fault)| !fault.is_empty()), "{case}: {text}");
            assert!(!fault.contains('\n') && !fault.contains("line"), "{case}: {text}");
        }
    }

    #[test]
    fn yaml_errors_never_quote_secrets() {
        for (case, yaml, _) in FAULTS {
            let error = read(yaml, Quoting::Forbidden).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("canary"), "{case}: {error}");
        }
    }

    #[test]
    fn rejects_yaml_bombs_within_the_bounds_on_memory_and_work() {
        let aliases = (1..30).fold("a0: &a0 [x, x]\n".to_owned(), |yaml, level| {
            format!("{yaml}a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1)
        });
        for (case, yaml) in [
            ("aliases", aliases),
            ("a long text behind aliases", format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(1_000))),
            ("a large map behind aliases", format!("a: &a [{}]\nb: [{}]", "{a},".repeat(100), "*a,".repeat(100))),
            ("merge keys", format!("a: &a {{x: [{}]}}\nb: [{}]", "{a},".repeat(100), "{<<: *a},".repeat(100))),
            ("nested anchors", format!("{}{}{}", "&a [".repeat(60), "a,".repeat(50_000), "]".repeat(60))),
            ("depth", "[".repeat(100_000)),
            ("maps", "{a: ".repeat(100_000)),
            ("nodes", "- a\n".repeat(200_000)),
            ("size", "a".repeat(MAX_BYTES + 1)),
            ("long key", format!("? {}", "a".repeat(500_000))),
            ("quotes", "\"".repeat(500_001)),
        ] {
            let result = input_cost::YAML.check(yaml.len(), || read(&yaml, Quoting::Forbidden));
            assert!(result.is_err() || case == "long key" || case == "quotes", "{case}");
        }
    }

    #[test]
    fn writing_stops_at_the_limit() {
        let document = serde_json::json!({"a": "b"});
        assert_eq!(write(&document, 5).as_deref(), Some("a: b\n"));
        assert_eq!(write(&document, 4), None);
    }

    proptest! {
        #[test]
        fn arbitrary_yaml_syntax_never_panics(yaml in "[-\\[\\]{}:,&*!|>'\"%@`#?<~ab0. \n\t]{0,120}") {
            let _ = read(&yaml, Quoting::Forbidden);
        }

        #[test]
        fn arbitrary_unicode_yaml_never_panics(yaml in "\\PC{0,80}") {
            let _ = read(&yaml, Quoting::Allowed);
        }
    }
}
