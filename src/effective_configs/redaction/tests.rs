//! Tests that redaction keeps everything except secrets.

use opamp_operator_api::agent::NotStored;
use proptest::prelude::*;

use super::{redact, redact_document};

/// Redacts a text without any secrets of a fleet.
fn redacted(text: &str) -> Option<String> {
    redact(text, &[], usize::MAX).ok()
}

#[test]
fn redaction_hides_values_of_sensitive_keys() {
    for (case, text, expected) in [
        ("a value", "user: me\npassword:   s3cr3t # why\n", "password: \"[redacted]\"\nuser: me\n"),
        ("a number", "pin_token: 1234\nport: 4317", "pin_token: \"[redacted]\"\nport: 4317\n"),
        ("a block", "a:\n  secret: |\n    one\n\n    two\n  b: c\n", "a:\n  b: c\n  secret: \"[redacted]\"\n"),
        ("JSON", "{\"a\": {\"clientSecret\": \"x\"}, \"b\": 1}", "a:\n  clientSecret: \"[redacted]\"\nb: 1\n"),
        (
            "a tree",
            "credentials: {user: x, list: [1]}",
            "credentials:\n  list:\n  - \"[redacted]\"\n  user: \"[redacted]\"\n",
        ),
        ("headers", "headers: {X-Team: x}\nb: c", "b: c\nheaders:\n  X-Team: \"[redacted]\"\n"),
        (
            "a name beside its value",
            "- {name: DB_PASSWORD, value: x}",
            "- name: DB_PASSWORD\n  value: \"[redacted]\"\n",
        ),
        ("an alias", "a: &a s3cr3t\npassword: *a", "a: s3cr3t\npassword: \"[redacted]\"\n"),
        ("a URL", "endpoint: https://u:p@host/x\n", "endpoint: https://[redacted]@host/x\n"),
        ("a default", "token: ${env:TOKEN:-s3cr3t}", "token: \"[redacted]\"\n"),
    ] {
        assert_eq!(redacted(text).as_deref(), Some(expected), "{case}");
    }
}

#[test]
fn redaction_hides_user_info_and_query_of_every_url() {
    for (url, expected) in [
        ("nats://a:b@one,nats://c:d,e@two", "nats://[redacted]@one,nats://[redacted]@two"),
        ("redis://redis@host", "redis://[redacted]@host"),
        ("get https://host/x?next=https://other&sig=s3cr3t now", "get https://host/x?[redacted] now"),
        ("^https?://host/(.*?)/me@x", "^https?://host/(.*?)/me@x"),
    ] {
        let text = redacted(&format!("- '{url}'")).unwrap();
        assert_eq!(serde_saphyr::from_str::<Vec<String>>(&text).unwrap(), [expected]);
    }
}

#[test]
fn redaction_keeps_everything_else() {
    for (case, text, expected) in [
        (
            "no secrets",
            "api_key: ''\nauth_token: null\nsecret: true\ntoken: ${env:TOKEN}\n",
            "api_key: \"\"\nauth_token: null\nsecret: true\ntoken: ${env:TOKEN}\n",
        ),
        ("a place", "password_file: /run/password", "password_file: /run/password\n"),
        (
            "a component",
            "extensions: {bearertokenauth/a: {scheme: Bearer, token: x}}\nservice: {extensions: [bearertokenauth/a]}",
            "extensions:\n  bearertokenauth/a:\n    scheme: Bearer\n    token: \"[redacted]\"\nservice:\n  extensions:\n  - bearertokenauth/a\n",
        ),
        (
            "settings that stand for headers",
            "headers: [{action: insert, key: X-Scope-OrgID, value: a}]",
            "headers:\n- action: insert\n  key: X-Scope-OrgID\n  value: \"[redacted]\"\n",
        ),
        (
            "text that looks like something else",
            "a: '1'\nb: 'yes'\nc: \"x\\ty\"",
            "a: \"1\"\nb: \"yes\"\nc: \"x\\ty\"\n",
        ),
        ("nothing", "", ""),
    ] {
        assert_eq!(redacted(text).as_deref(), Some(expected), "{case}");
    }
}

#[test]
fn redaction_rejects_text_that_is_not_yaml() {
    for text in
        ["s3cr3t", "a=b\npassword=x y\n", "[OUTPUT]\n    HTTP_Passwd x\n", "a: ]\npassword: x", "a: b\n---\nc: d"]
    {
        assert_eq!(redacted(text), None, "{text}");
    }
}

/// Formats in which a secret can occur. `%` is replaced by the secret.
const SHAPES: &[&str] = &[
    "password: %",
    "password: '%'",
    "password: \"%\"",
    "a: {token: %}",
    "datadog: {api: {site: x, key: %}}",
    "a: [{secret: {b: [c, %]}}]",
    "secret: |\n  x\n  %\n",
    "secret:\n  >-\n  x\n  %\n",
    "{\"apiKey\"\n:\n\"x %\"}",
    "- {name: token, value: '%'}",
    "headers:\n  x-team: %",
    "service: {telemetry: {logs: {processors: [{batch: {exporter: {otlp: {headers: {x-team: %}}}}}]}}}",
    "tls: {key: \"-----BEGIN EC PRIVATE KEY-----\\n%\\n-----END EC PRIVATE KEY-----\"}",
    "# password: %\na: b",
    "a: https://u:%@host",
    "? token\n: - %",
    "<<: {token: %}",
    "export TOKEN=%",
    "a=b\ntoken %\n",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn redacted_text_contains_no_secret(secret in "[a-zA-Z0-9]{6,24}", before in "[a-z: \\n#-]{0,12}", after in "[a-z: \\n#-]{0,12}") {
        let alone = SHAPES.iter().map(|shape| (*shape).to_owned());
        let between = SHAPES.iter().map(|shape| format!("{before}\n{shape}\n{after}"));
        for text in alone.chain(between).map(|shape| shape.replace('%', &secret)) {
            let redacted = redacted(&text).unwrap_or_default();
            prop_assert!(!redacted.contains(&secret), "{text:?} became {redacted:?}");
        }
    }

    #[test]
    fn redaction_is_idempotent(text in "[a-z\":'|>&*!#%@`{}\\[\\],?=<ä \\n\\t\\-]{0,80}") {
        for text in [format!("password: {text}"), text] {
            if let Some(kept) = redacted(&text) {
                prop_assert_eq!(redacted(&kept), Some(kept), "{}", text);
            }
        }
    }
}

/// A malicious agent may report texts that take long to parse. A debug build must process 32 KiB within seconds. An
/// algorithm with quadratic run time would take minutes.
#[test]
fn redaction_time_is_linear_in_the_text_length() {
    let long = 32 << 10;
    for unit in [
        "a: b\n",
        "[",
        "{a: ",
        "- ",
        "? ",
        "&a x: *a\n",
        "token: ",
        "#\n",
        "://",
        "\"",
        "a b ",
        "- {name: token, value: x}\n",
        "  ",
    ] {
        let text = unit.repeat(long / unit.len());
        let start = std::time::Instant::now();
        let _ = redacted(&text);
        assert!(start.elapsed().as_secs() < 10, "{unit:?}: {:?}", start.elapsed());
    }
    let text = format!("a: &a {}\nb:\n{}", "x".repeat(long), "- *a\n".repeat(long));
    assert_eq!(redacted(&text), None, "aliases multiply it to a gigabyte");
}

#[test]
fn redacts_secrets_inside_other_values() {
    for (value, expected) in [
        ("u:CANARY@tcp(h)/db", "[redacted]@tcp(h)/db"),
        ("https://h/receiver/v1/http/CANARY4", "https://h/receiver/v1/http/[redacted]"),
        ("X-Auth=canary", "X-Auth=[redacted]"),
        ("host=db password=canary port=1", "host=db password=[redacted] port=1"),
        ("Server=db;Password=canary", "Server=db;Password=[redacted]"),
        ("admin@example.com", "admin@example.com"),
    ] {
        let mut document = serde_json::json!({"setting": value});
        redact_document(&mut document, &[]);
        assert_eq!(document["setting"], expected);
    }
}

#[test]
fn text_that_aliases_and_indentation_expand_is_refused_within_bounds() {
    let leaves = format!("a: &a [{}]\n", ["x"; 20].join(","));
    let levels = format!("b: &b [{}]\nc: &c [{}]\n", ["*a"; 20].join(","), ["*b"; 10].join(","));
    let text = format!("{leaves}{levels}d: {}*c{}", "{k: ".repeat(55), "}".repeat(55));
    let result = input_cost::YAML.check(text.len(), || redact(&text, &[], 256 << 10));
    assert_eq!(result, Err(NotStored::TooLarge));
}
