//! Redacts secrets in text that agents report. An agent may quote its configuration in an error message, and users who
//! can read the message may not have access to the Secret.
//!
//! Only values are redacted, never keys, component names or the component lists of a pipeline, so that errors stay
//! readable.

use std::{borrow::Cow, collections::BTreeSet, fmt, iter};

use opamp::text::truncate;
use opamp_operator_api::remote_config::TemplateMode;
use serde_json::{Map, Value};

use super::{
    revision::{ContentOrigin, Revision, RevisionEntry},
    template::{MAX_RENDERED, filtered_values::filtered_values, texts_value},
    yaml::{self, Quoting},
};

/// The text that replaces a secret.
pub const REDACTED: &str = "[redacted]";
/// Minimum length of a known secret that is redacted. Shorter values occur in many texts by chance.
pub(super) const MIN_SECRET_BYTES: usize = 6;
/// Minimum length of a value that is redacted because it may be a secret.
const MIN_GUESS_BYTES: usize = 8;

/// Longer secrets are searched in pieces. This limits the work for each byte of a text.
pub const MAX_PATTERN_BYTES: usize = 256;

/// Suffixes of keys whose values are secret. Keys are compared in lower case, without punctuation and without a plural
/// `s`.
const SECRET_KEYS: [&str; 20] = [
    "accesskey",
    "accountkey",
    "apikey",
    "authorization",
    "connectionstring",
    "cookie",
    "credential",
    "datasource",
    "encryptionkey",
    "instrumentationkey",
    "keypem",
    "licensekey",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretkey",
    "signingkey",
    "token",
];
/// Keys whose lists contain component names.
const COMPONENT_LISTS: [&str; 5] = ["receivers", "processors", "exporters", "connectors", "extensions"];

/// How sensitive a value is, judging by the keys above it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Sensitivity {
    /// The value is a secret.
    Secret,
    /// The value is the name of a component or header.
    ComponentName,
    /// The keys say nothing about the value.
    Unknown,
}

/// Calls `inspect` for each string and number in a document, and replaces the value if `inspect` returns a text. Skips
/// references to environment variables.
pub fn replace_values(
    document: &mut Value,
    sensitivity: Sensitivity,
    inspect: &mut impl FnMut(&str, Sensitivity) -> Option<String>,
) {
    let replacement = match document {
        Value::Null | Value::Bool(_) => None,
        Value::Number(number) => inspect(&number.to_string(), sensitivity),
        Value::String(text) if is_reference(text) => None,
        Value::String(text) => inspect(text, sensitivity),
        Value::Array(items) => {
            items.iter_mut().for_each(|item| replace_values(item, sensitivity, inspect));
            None
        }
        Value::Object(entries) => {
            replace_entries(entries, sensitivity, inspect);
            None
        }
    };
    if let Some(replacement) = replacement {
        *document = Value::String(replacement);
    }
}

fn replace_entries(
    entries: &mut Map<String, Value>,
    sensitivity: Sensitivity,
    inspect: &mut impl FnMut(&str, Sensitivity) -> Option<String>,
) {
    // Treat `{name: Authorization, value: …}` like `{Authorization: …}`.
    let names = ["name", "key"].iter().filter_map(|key| entries.get(*key)?.as_str());
    let names_secret = names.into_iter().any(is_secret_key);
    // Settings in a list can represent headers: `{action: insert, key: X-Scope-OrgID, value: …}`.
    let is_setting = entries.contains_key("action") || entries.contains_key("value");
    for (key, value) in entries {
        // This visits `api.key` twice. Doing so again inside a secret would double the time with each level.
        if sensitivity != Sensitivity::Secret
            && let ("api", Some(secret)) = (key.as_str(), value.get_mut("key"))
        {
            replace_values(secret, Sensitivity::Secret, inspect);
        }
        let is_secret = is_secret_key(key) || (names_secret && key == "value");
        let is_name = is_setting && value.is_string() && ["action", "key", "name"].contains(&key.as_str());
        let is_component_list = COMPONENT_LISTS.contains(&key.as_str()) && value.is_array();
        let sensitivity = match sensitivity {
            Sensitivity::Secret if is_name => Sensitivity::ComponentName,
            Sensitivity::Secret => Sensitivity::Secret,
            // A map in a list of components contains settings, as in `service.telemetry.logs.processors`.
            Sensitivity::Unknown | Sensitivity::ComponentName if is_secret => Sensitivity::Secret,
            Sensitivity::Unknown | Sensitivity::ComponentName if is_component_list => Sensitivity::ComponentName,
            Sensitivity::Unknown | Sensitivity::ComponentName => Sensitivity::Unknown,
        };
        replace_values(value, sensitivity, inspect);
    }
}

/// Returns whether a key names a secret.
pub fn is_secret_key(key: &str) -> bool {
    let plain: String = key.chars().filter(char::is_ascii_alphanumeric).map(|it| it.to_ascii_lowercase()).collect();
    // Collectors also treat all header values as secrets. The CORS setting `allowed_headers` is a list of header names.
    let is_header_map = plain.ends_with("headers") && plain != "allowedheaders";
    let singular = plain.strip_suffix('s').unwrap_or(&plain);
    is_header_map || SECRET_KEYS.iter().any(|end| singular.ends_with(end))
}

/// Returns whether a value is `${NAME}` or `${env:NAME}`. A reference with a default value returns `false`, because the
/// default may be a secret.
fn is_reference(value: &str) -> bool {
    let name = value.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    name.map(|name| name.strip_prefix("env:").unwrap_or(name))
        .is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))
}

/// Returns the parts of a URL that may be secret: the user info, and everything after the host and port.
fn secret_url_parts(url: &str) -> Option<(&str, &str)> {
    let (_, rest) = url.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    Some((authority.rsplit_once('@').map_or("", |(user, _)| user), path))
}

/// Returns whether a text is an ordinary word, path or host name, which consists only of lower-case letters, `_`, `.`
/// and `/`. Also accepts attributes such as `k8s.pod.name`, and hosts with a port such as `10.0.0.1:4317`.
#[must_use]
pub fn is_ordinary(text: &str) -> bool {
    let text = text.strip_prefix("k8s.").unwrap_or(text);
    let is_address = text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_host = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        is_host && host.contains('.') && port.parse::<u16>().is_ok()
    });
    is_address || text.bytes().all(|byte| byte.is_ascii_lowercase() || b"_./".contains(&byte))
}

/// Finds known secrets in text and replaces them.
///
/// Tenants choose the secrets, so an automaton is too costly: it needs dozens of times their size, and is slow to build.
/// See `docs/decisions/2026-12-26-no-automaton-for-secrets.md`.
#[derive(Default, PartialEq)]
pub struct SecretRedactor {
    /// Sorted by their text.
    patterns: Vec<Pattern>,
}

/// A secret, or a piece of a long one.
#[derive(PartialEq)]
struct Pattern {
    text: Box<str>,
    /// The index of the longest other pattern that this one begins with.
    prefix: Option<usize>,
}

impl fmt::Debug for SecretRedactor {
    /// Omits the content because it is secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SecretRedactor")
    }
}

impl SecretRedactor {
    /// Returns whether there are no secrets to redact.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Returns the memory of the redactor in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.patterns().map(Self::pattern_bytes).sum()
    }

    /// Returns the memory of one pattern in bytes.
    #[must_use]
    pub fn pattern_bytes(pattern: &str) -> usize {
        64 + pattern.len()
    }

    /// Returns the texts that the redactor searches for.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.patterns.iter().map(|pattern| &*pattern.text)
    }

    /// Creates a redactor that searches for exactly these texts, unless they are too short.
    #[must_use]
    pub fn of_patterns<'a>(texts: impl Iterator<Item = &'a str>) -> Self {
        let sorted: BTreeSet<&str> = texts.flat_map(pieces).filter(|text| text.len() >= MIN_SECRET_BYTES).collect();
        let mut redactor = Self { patterns: Vec::with_capacity(sorted.len()) };
        for text in sorted {
            let prefix = redactor.longest_pattern_at_start(text.as_bytes());
            redactor.patterns.push(Pattern { text: text.into(), prefix });
        }
        redactor
    }

    /// Creates a redactor for all values in a revision that come from Secrets: values in files, template values, and
    /// what the filters of templates make of them.
    #[must_use]
    pub fn of(revision: &Revision) -> Self {
        let mut found = SecretCandidates::default();
        for entry in &revision.entries {
            for file in entry.files.iter().filter(|file| file.origin == ContentOrigin::Secret) {
                file.body.utf8_chunks().for_each(|chunk| found.add_secrets_in(chunk.valid()));
            }
            for value in entry.values.values().filter(|value| value.origin == ContentOrigin::Secret) {
                found.add_secret(&value.text);
            }
        }
        for copy in revision.own_headers().filter_map(|header| header.copy.as_ref()) {
            found.add_secret(&copy.text);
        }
        let mut filtered_bytes = 0;
        for text in revision.entries.iter().flat_map(filtered_secrets) {
            // Filters can multiply the size of a value. No agent gets more than this.
            filtered_bytes += text.len();
            if filtered_bytes > MAX_RENDERED {
                break;
            }
            // The quotes of `tojson` are not secret.
            found.add_secret(text.trim_matches('"'));
        }
        found.into()
    }

    /// Creates a redactor for these texts. Each text is one secret.
    #[must_use]
    pub fn of_texts<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut found = SecretCandidates::default();
        for text in texts {
            text.utf8_chunks().for_each(|chunk| found.add_secret(chunk.valid()));
        }
        found.into()
    }

    /// Replaces all secrets in a text. Secrets that touch or overlap become one mark.
    #[must_use]
    pub fn redact<'t>(&self, text: &'t str) -> Cow<'t, str> {
        redact([self].as_slice(), text)
    }

    /// Returns the index of the longest pattern that a text begins with.
    fn longest_pattern_at_start(&self, text: &[u8]) -> Option<usize> {
        // A pattern that the text begins with sorts before it. So does each pattern in between, which has the same start.
        let mut index = self.patterns.partition_point(|pattern| pattern.text.as_bytes() <= text).checked_sub(1)?;
        let common = self.patterns[index].text.bytes().zip(text).take_while(|(one, other)| one == *other).count();
        while self.patterns[index].text.len() > common {
            index = self.patterns[index].prefix?;
        }
        Some(index)
    }
}

/// Returns what the filters of an entry's templates make of its values from Secrets.
fn filtered_secrets(entry: &RevisionEntry) -> impl Iterator<Item = String> {
    let secrets = entry.values.iter().filter(|(_, value)| value.origin == ContentOrigin::Secret);
    let names: BTreeSet<&str> = secrets.map(|(name, _)| name.as_str()).collect();
    let values = texts_value(entry.values.iter().map(|(name, value)| (name.clone(), value.text.clone())));
    let templates = if entry.template == TemplateMode::Jinja && !names.is_empty() { &entry.files[..] } else { &[] };
    templates.iter().flat_map(move |file| filtered_values(&String::from_utf8_lossy(&file.body), &names, &values))
}

/// Replaces the secrets of several redactors in one pass, so that one secret cannot hide a part of another.
#[must_use]
pub fn redact<'t>(redactors: &[&SecretRedactor], text: &'t str) -> Cow<'t, str> {
    let mut redacted = String::new();
    // The end of the last secret. The text before it is in `redacted`.
    let mut end = 0;
    for (start, _) in text.char_indices() {
        let length = |it: &&SecretRedactor| {
            Some(it.patterns[it.longest_pattern_at_start(&text.as_bytes()[start..])?].text.len())
        };
        let Some(length) = redactors.iter().filter_map(length).max() else { continue };
        if start > end || redacted.is_empty() {
            redacted.push_str(&text[end..start]);
            redacted.push_str(REDACTED);
        }
        end = end.max(start + length);
    }
    if redacted.is_empty() {
        return Cow::Borrowed(text);
    }
    redacted.push_str(&text[end..]);
    Cow::Owned(redacted)
}

/// Splits a text into pieces of about the same length, at most [`MAX_PATTERN_BYTES`].
fn pieces(mut text: &str) -> impl Iterator<Item = &str> {
    iter::from_fn(move || {
        let count = text.len().div_ceil(MAX_PATTERN_BYTES);
        let piece = truncate(text, text.len().div_ceil(count.max(1)));
        text = &text[piece.len()..];
        (!piece.is_empty()).then_some(piece)
    })
}

/// Possible secrets that were found in texts from Secrets.
#[derive(Default)]
struct SecretCandidates {
    secrets: BTreeSet<String>,
    /// Values that are treated as secrets unless a key has the same name.
    guesses: BTreeSet<String>,
    keys: BTreeSet<String>,
}

impl From<SecretCandidates> for SecretRedactor {
    fn from(SecretCandidates { mut secrets, guesses, keys }: SecretCandidates) -> Self {
        secrets.extend(guesses.into_iter().filter(|guess| !keys.contains(guess)));
        Self::of_patterns(secrets.iter().map(String::as_str))
    }
}

impl SecretCandidates {
    /// Adds a secret as a whole and in parts, because agents may quote only a part of it.
    fn add_secret(&mut self, secret: &str) {
        insert(&mut self.secrets, secret, MIN_SECRET_BYTES);
        // A collector that takes a part for a reference quotes what follows `${`.
        for reference in secret.split("${").skip(1) {
            insert(&mut self.secrets, reference.split('}').next().unwrap_or_default(), MIN_SECRET_BYTES);
        }
        self.add_secrets_in(secret);
    }

    /// Searches a text for secrets. Structured text is searched value by value, other text line by line.
    fn add_secrets_in(&mut self, text: &str) {
        if text.contains(':')
            && let Ok(Some(mut document @ (Value::Array(_) | Value::Object(_)))) = yaml::read(text, Quoting::Forbidden)
        {
            self.search_document(&mut document);
        } else if text.trim_end().contains('\n') {
            // For example a template or an `.env` file. Some of its lines may be structured.
            text.lines().for_each(|line| self.add_secrets_in(line.trim()));
        } else {
            let value = text.split_once('=').map_or("", |(_, value)| value);
            [text, value].into_iter().for_each(|text| insert(&mut self.secrets, text, MIN_GUESS_BYTES));
            self.add_guesses(text);
        }
    }

    fn search_document(&mut self, document: &mut Value) {
        replace_values(document, Sensitivity::Unknown, &mut |value, sensitivity| {
            match sensitivity {
                Sensitivity::Secret => {
                    insert(&mut self.secrets, value, MIN_SECRET_BYTES);
                    self.add_guesses(value);
                }
                Sensitivity::ComponentName => {}
                Sensitivity::Unknown => self.add_guesses(value),
            }
            None
        });
        self.collect_keys(document);
    }

    /// Adds lines and words of a text that may be secrets.
    fn add_guesses(&mut self, text: &str) {
        let mut take = |text: &str| {
            if !is_ordinary(text) {
                insert(&mut self.guesses, text, MIN_GUESS_BYTES);
            }
        };
        let ends_a_word = |character: char| character.is_whitespace() || "\"'`,;=[]{}()<>|".contains(character);
        for part in text.lines().chain(text.split(ends_a_word)) {
            if let Some(key) = part.strip_suffix(':') {
                self.keys.insert(key.to_owned());
            } else if let Some((user, path)) = secret_url_parts(part) {
                take(user);
                user.split(':').chain(path.split(['/', '?', '&', '='])).for_each(&mut take);
            } else {
                take(part);
            }
        }
    }

    fn collect_keys(&mut self, value: &Value) {
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
            Value::Array(items) => items.iter().for_each(|item| self.collect_keys(item)),
            Value::Object(entries) => {
                for (key, value) in entries {
                    self.keys.insert(key.clone());
                    self.collect_keys(value);
                }
            }
        }
    }
}

/// Adds a text in all forms in which an agent may quote it, unless it is too short.
fn insert(texts: &mut BTreeSet<String>, text: &str, shortest: usize) {
    let text = text.trim();
    if text.len() < shortest {
        return;
    }
    texts.insert(form_urlencoded::byte_serialize(text.as_bytes()).collect());
    insert_plain_and_as_json(texts, text);
    // A template escapes `$` for a collector, and a collector removes one escape from whatever it gets.
    if text.contains('$') {
        insert_plain_and_as_json(texts, &text.replace('$', "$$"));
        insert_plain_and_as_json(texts, &text.replace("$$", "$"));
    }
}

fn insert_plain_and_as_json(texts: &mut BTreeSet<String>, text: &str) {
    let quoted = Value::from(text).to_string();
    texts.insert(quoted[1..quoted.len() - 1].to_owned());
    texts.insert(text.to_owned());
}

#[cfg(test)]
mod tests {
    use aho_corasick::{AhoCorasick, AhoCorasickKind};
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::revisions::revision::{RevisionEntry, RevisionFile, RevisionValue};

    fn file(origin: ContentOrigin, body: &[u8]) -> RevisionFile {
        RevisionFile {
            name: "a".into(),
            content_type: String::new(),
            role: String::new(),
            origin,
            body: Bytes::copy_from_slice(body),
        }
    }

    fn redactor(origin: ContentOrigin, body: &[u8]) -> SecretRedactor {
        let entry = RevisionEntry { files: vec![file(origin, body)], ..RevisionEntry::default() };
        SecretRedactor::of(&Revision { entries: vec![entry], ..Revision::default() })
    }

    #[test]
    fn redacts_secret_values_of_a_file() {
        for (case, body, reported, expected) in [
            ("a bare token", "s3cr3t-t0ken\n", "bad token s3cr3t-t0ken!", "bad token [redacted]!"),
            ("a word as a bare token", "letmeinplease", "letmeinplease refused", "[redacted] refused"),
            ("a value", "a: s3cr3t-t0ken", "s3cr3t-t0ken refused", "[redacted] refused"),
            ("a value with spaces", "a: correct horse battery", "'correct horse battery'", "'[redacted]'"),
            ("an escaped value", r#"a: "tab\there and more""#, "tab\there and more", "[redacted]"),
            ("a number", "pin: 1234567890", "pin 1234567890", "pin [redacted]"),
            ("an environment file", "TOKEN=letmeinplease\nX={", "bad letmeinplease", "bad [redacted]"),
            ("a line of a block", "pem: |\n  -----BEGIN-----\n  aBcdefghij\n", "at aBcdefghij", "at [redacted]"),
            ("a template", "a: {{ x }}\nb: s3cr3t-t0ken", "s3cr3t-t0ken", "[redacted]"),
            ("a word under the key of a secret", "client_secret: hunter", "no hunter", "no [redacted]"),
            ("a word in a header", "headers: {X-Team: letmein}", "letmein", "[redacted]"),
            ("a word beside its name", "- {name: DB_PASSWORD, value: letmein}", "letmein", "[redacted]"),
            ("in a list of components", "processors: [{otlp: {token: letmein}}]", "letmein", "[redacted]"),
            ("a part", "Authorization: Bearer s3cr3t-t0ken", "token s3cr3t-t0ken", "token [redacted]"),
            ("twice", "s3cr3t-t0ken", "s3cr3t-t0kens3cr3t-t0ken", "[redacted]"),
            ("the longest", "a: s3cr3t-t0ken\nb: s3cr3t-t0ken-of-all", "s3cr3t-t0ken-of-all", "[redacted]"),
            ("beside other letters", "schlüssel", "falscher schlüssel ü", "falscher [redacted] ü"),
            ("too short", "a: short12", "short12", "short12"),
            ("nothing of it", "s3cr3t-t0ken", "s3cr3t", "s3cr3t"),
        ] {
            assert_eq!(redactor(ContentOrigin::Secret, body.as_bytes()).redact(reported), expected, "{case}");
        }
        assert_eq!(
            redactor(ContentOrigin::Secret, b"\xff\xfes3cr3t-t0ken\xff").redact("s3cr3t-t0ken"),
            REDACTED,
            "among bytes"
        );
        assert_eq!(
            redactor(ContentOrigin::ConfigMap, b"no-s3cr3t-at-all").redact("no-s3cr3t-at-all"),
            "no-s3cr3t-at-all"
        );
    }

    #[test]
    fn nested_api_keys_do_not_multiply_the_work() {
        let nest = |inner, _| serde_json::json!({"api": {"key": inner, "value": null}});
        let (mut document, mut visits) = ((0..16).fold(Value::from("s3cr3t"), nest), 0);
        replace_values(&mut document, Sensitivity::Unknown, &mut |_, _| {
            visits += 1;
            None
        });
        assert!(visits <= 17, "{visits} visits for 16 levels");
    }

    /// Errors from a collector that rejects the file below, or cannot reach its endpoint.
    const ERRORS: [&str; 4] = [
        "'exporters' error reading configuration for \"otlphttp/backend-1\": decoding failed: '' has invalid keys: endpont",
        "exporters::otlphttp/backend-1: at least one endpoint must be specified, detailed, 1h30m0s",
        "service::pipelines::traces/backend-1: references processor \"memory_limiter/2\" which is not configured",
        "Post \"https://gateway-1.example.com:4318/v1/traces\": dial tcp 10.96.0.10:4317: open /etc/otelcol/tls.key",
    ];

    const FILE: &str = "
exporters:
  otlphttp/backend-1:
    endpoint: https://gateway-1.example.com:4318/v1/traces
    headers: {Authorization: Bearer s3cr3t-t0ken}
    tls: {key_file: /etc/otelcol/tls.key}
    auth: {authenticator: oauth2client/backend-1}
  otlp: {endpoint: '10.96.0.10:4317'}
extensions: {oauth2client/backend-1: {client_secret: s3cr3t}}
service:
  telemetry: {metrics: {level: detailed}}
  extensions: [oauth2client/backend-1]
  pipelines:
    traces/backend-1: {receivers: [otlp], processors: [memory_limiter/2, batch], exporters: [otlphttp/backend-1]}
";

    #[test]
    fn keeps_collector_errors_about_secret_files_readable() {
        let template = FILE.replace("{endpoint:", "{level: {{ agent.attributes['level'] }}, endpoint:");
        for body in [FILE, &template, &FILE.replacen("exporters:", "exporters: [", 1)] {
            let redactor = redactor(ContentOrigin::Secret, body.as_bytes());
            for error in ERRORS {
                assert_eq!(redactor.redact(error), error, "{body}");
            }
            assert_eq!(redactor.redact("401 for s3cr3t-t0ken, not s3cr3t"), "401 for [redacted], not [redacted]");
        }
        let attribute = redactor(ContentOrigin::Secret, b"extract: {metadata: [k8s.pod.name]}");
        assert_eq!(attribute.redact("unknown k8s.pod.name"), "unknown k8s.pod.name");
    }

    #[test]
    fn redacts_credentials_in_urls_but_not_the_host() {
        let body = b"endpoint: https://user-1:s3cr3t-t0ken@host-1.example.com/http/aBcdefgh1?key=s3cr3tkey";
        for (reported, expected) in [
            ("lookup host-1.example.com: no such host", "lookup host-1.example.com: no such host"),
            ("https://user-1:s3cr3t-t0ken@host-1.example.com", "https://[redacted]@host-1.example.com"),
            ("bad s3cr3t-t0ken", "bad [redacted]"),
            ("Post /http/aBcdefgh1: 401", "Post /http/[redacted]: 401"),
            ("?key=s3cr3tkey", "?key=[redacted]"),
        ] {
            assert_eq!(redactor(ContentOrigin::Secret, body).redact(reported), expected);
        }
    }

    #[test]
    fn redacts_template_values_from_secrets() {
        let value = |text: &str, origin| RevisionValue { origin, text: text.into(), secret: None };
        for (case, text, reported, expected) in [
            ("a word", "detailed\n", "detailed: 1", "[redacted]: 1"),
            ("a name that is a key as well", "exporters", "exporters", "[redacted]"),
            ("six bytes", "hunter", "hunter2", "[redacted]2"),
            ("too short to be a secret", "edge1", "edge1", "edge1"),
            ("in quotes", "pass\"word\\", r#"invalid value "pass\"word\\""#, r#"invalid value "[redacted]""#),
            ("in a URL", "a+b/c=d&e", "https://host/?key=a%2Bb%2Fc%3Dd%26e", "https://host/?key=[redacted]"),
            ("with escaped dollars", "a$b\"c${d}", r#"a: "a$$b\"c$${d}""#, r#"a: "[redacted]""#),
            ("as a collector reads it", "ab$$cd12", "bad ab$cd12", "bad [redacted]"),
            ("taken for a reference", "a${letmein}b", "no variable letmein", "no variable [redacted]"),
            ("like a map", "pa: ssword", "no pa: ssword", "no [redacted]"),
            ("a line of several", "one-line-1\ntwo-line-2", "at two-line-2", "at [redacted]"),
        ] {
            let of = |origin| {
                let values = [("it".to_owned(), value(text, origin))].into();
                let entry = RevisionEntry { values, ..RevisionEntry::default() };
                SecretRedactor::of(&Revision { entries: vec![entry], ..Revision::default() })
            };
            assert_eq!(of(ContentOrigin::Secret).redact(reported), expected, "{case}");
            assert_eq!(of(ContentOrigin::ConfigMap).redact(reported), reported, "{case}");
        }
    }

    #[test]
    fn redacts_what_the_filters_of_a_template_make_of_a_secret() {
        for (filter, reported, expected) in [
            ("tojson", r#"a: "aB3$x\u0026Y7k""#, r#"a: "[redacted]""#),
            ("tojson", r#"invalid "a: \"aB3$x\\u0026Y7k\"""#, r#"invalid "a: \"[redacted]\"""#),
            ("tojson", r#"a: "aB3$$x\u0026Y7k""#, r#"a: "[redacted]""#),
            ("upper", "a: AB3$$X&Y7K", "a: [redacted]"),
            ("lower", "a: ab3$x&y7k", "a: [redacted]"),
            ("replace('$', '$$')", "a: aB3$$x&Y7k", "a: [redacted]"),
        ] {
            let values = [(
                "it".into(),
                RevisionValue { origin: ContentOrigin::Secret, text: "aB3$x&Y7k".into(), secret: None },
            )]
            .into();
            let files = vec![file(ContentOrigin::ConfigMap, format!("a: {{{{ values.it | {filter} }}}}").as_bytes())];
            let entry = RevisionEntry { template: TemplateMode::Jinja, files, values, ..RevisionEntry::default() };
            let redactor = SecretRedactor::of(&Revision { entries: vec![entry], ..Revision::default() });
            assert_eq!(redactor.redact(reported), expected, "{filter}");
        }
    }

    proptest! {
        #[test]
        fn redacts_any_secret_without_panic(secret in "[a-zäöü0-9]{8,20}", before in "\\PC{0,20}", after in "\\PC{0,20}") {
            let redacted = redactor(ContentOrigin::Secret, secret.as_bytes()).redact(&format!("{before}{secret}{after}")).into_owned();
            prop_assert!(!redacted.contains(&secret));
            prop_assert!(redacted.contains(REDACTED));
        }
    }

    proptest::proptest! {
        #[test]
        fn redacts_exactly_what_aho_corasick_finds(
            patterns in proptest::collection::vec("[ab]{6,9}", 0..12),
            text in "[ab]{0,60}",
        ) {
            let mut is_secret = vec![false; text.len()];
            for found in AhoCorasick::new(&patterns).unwrap().find_overlapping_iter(&text) {
                is_secret[found.range()].fill(true);
            }
            let mut expected = String::new();
            for (index, letter) in text.char_indices() {
                if !is_secret[index] {
                    expected.push(letter);
                } else if index == 0 || !is_secret[index - 1] {
                    expected.push_str(REDACTED);
                }
            }
            let redactor = SecretRedactor::of_patterns(patterns.iter().map(String::as_str));
            proptest::prop_assert_eq!(redactor.redact(&text), expected);
        }
    }

    #[test]
    fn redactor_needs_a_tenth_of_the_memory_of_aho_corasick() {
        let secrets: Vec<_> = (0..64).map(|number| format!("{number:03}").repeat(80)).collect();
        let (_, ours) = input_cost::peak_memory(|| SecretRedactor::of_patterns(secrets.iter().map(String::as_str)));
        let smallest_kind = Some(AhoCorasickKind::ContiguousNFA);
        let (_, automaton) = input_cost::peak_memory(|| AhoCorasick::builder().kind(smallest_kind).build(&secrets));
        assert!(ours < 2 * 64 * 240, "{ours} bytes");
        assert!(automaton > 10 * ours, "the automaton needs only {automaton} bytes now; use it instead");
    }
}
