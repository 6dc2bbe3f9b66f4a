//! Decides which values of a configuration a plan shows.
//!
//! A secret can have any key and any form, so no list of suspicious patterns finds them all. The plan therefore hides
//! each value, unless it has one of a few plain forms: words, short numbers, paths, and addresses without credentials.

use std::sync::LazyLock;

use opamp_operator_core::revisions::secret_redactor::{REDACTED, Sensitivity, replace_values};
use regex::Regex;
use serde_json::Value;

/// A word in lower case or in `CamelCase`, or a short run of letters and digits such as `k8s`, `4317` or `100Mi`.
const WORD: &str = "(?:[a-z]{1,24}|(?:[A-Z][a-z]{2,15}){1,3}|[a-zA-Z0-9]{1,5})";

/// The paths of OTLP and OpAMP. Other services put tokens into their paths.
const STANDARD_PATH: &str = "/|/v1/(?:traces|metrics|logs|opamp)";

/// Words between separators, and a port. `@`, `=`, `?` and other colons occur in credentials.
static PLAIN: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(&format!("^[-_./*]*(?:{WORD}(?:[-_./*]+{WORD}){{0,8}}[-_./*%]*)?(?::[0-9]{{1,5}})?$")).ok()
});

/// The scheme, the user info, the host with its port, and the rest.
static URL: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(&format!(
        r"^([a-z+]{{1,16}}://)([^/?#]*@)?([-a-z0-9.]+(?::[0-9]{{1,5}})?)(?:({STANDARD_PATH})|([/?#][^@]*))?$"
    ))
    .ok()
});

/// Replaces all values that could be or contain a secret. The keys and the structure stay the same.
pub(super) fn hide_all_but_plain_values(document: &mut Value) {
    replace_values(document, Sensitivity::Unknown, &mut |value, sensitivity| match sensitivity {
        Sensitivity::Secret => Some(REDACTED.into()),
        Sensitivity::ComponentName | Sensitivity::Unknown if is_plain(value) => None,
        Sensitivity::ComponentName | Sensitivity::Unknown => {
            Some(plain_part_of_url(value).unwrap_or_else(|| REDACTED.into()))
        }
    });
}

fn is_plain(value: &str) -> bool {
    let is_size = value.len() <= 10 && value.bytes().all(|byte| byte.is_ascii_digit());
    is_size || PLAIN.as_ref().is_some_and(|plain| plain.is_match(value))
}

fn plain_part_of_url(value: &str) -> Option<String> {
    let parts = URL.as_ref()?.captures(value)?;
    let user = parts.get(2).map_or_else(String::new, |_| format!("{REDACTED}@"));
    let other_path = parts.get(5).map_or_else(String::new, |_| format!("/{REDACTED}"));
    Some([&parts[1], &user, &parts[3], parts.get(4).map_or("", |path| path.as_str()), &other_path].concat())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(value: &str) -> Value {
        let mut document = json!({"setting": [value]});
        hide_all_but_plain_values(&mut document);
        document["setting"][0].take()
    }

    #[test]
    fn shows_the_usual_settings_of_a_collector() {
        for value in [
            "otlp/backend",
            "k8s.pod.name",
            "10s",
            "100Mi",
            "80%",
            "0.140.0",
            "1048576",
            "kafka-0.kafka:9092",
            "0.0.0.0:4317",
            "/var/log/pods/*/*.log",
            "TopLevel",
            "${env:TOKEN}",
            "https://otlp.example.com:4318/v1/traces",
        ] {
            assert_eq!(shown(value), value);
        }
    }

    #[test]
    fn hides_secrets_inside_other_values() {
        for (value, expected) in [
            ("user:secret@tcp(host)/db", REDACTED),
            ("user:secret", REDACTED),
            ("X-Auth=secret", REDACTED),
            ("--password secret", REDACTED),
            ("host=db password=secret", REDACTED),
            (r#"set(attributes["key"], "secret")"#, REDACTED),
            ("8f14e45f-ceea-467f-a0e6-1c2d3e4f5a6b", REDACTED),
            ("ghp_16C7e42F292c6912E7710c838347", REDACTED),
            ("${env:TOKEN:-secret}", REDACTED),
            ("postgres://user:12/secret@host/db", REDACTED),
            ("postgres://user:secret@host/db", "postgres://[redacted]@host/[redacted]"),
            ("https://host/receiver/v1/http/secret", "https://host/[redacted]"),
            ("https://host/v1/traces?key=secret", "https://host/[redacted]"),
        ] {
            assert_eq!(shown(value), expected, "{value}");
        }
    }
}
