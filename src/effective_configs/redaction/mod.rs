//! Redacts secrets in a configuration that an agent reports, so that it can be stored.
//!
//! Parses the YAML and serializes it again. Redacts the values of keys that indicate a secret, and all values that the
//! agent's fleet reads from Secrets. Layout and comments are lost.

use opamp_operator_api::agent::NotStored;
pub use opamp_operator_core::revisions::secret_redactor::REDACTED;
use opamp_operator_core::revisions::{
    secret_redactor::{self, SecretRedactor, Sensitivity, is_ordinary, is_secret_key, replace_values},
    yaml::{self, Quoting},
};
use serde_json::Value;

/// Returns the text without secrets. Fails if the text is not a YAML or JSON map or list, because secrets cannot be
/// identified in other text, or if the result has more than `max_bytes`. `secrets` are those that may occur in it.
pub fn redact(text: &str, secrets: &[&SecretRedactor], max_bytes: usize) -> Result<String, NotStored> {
    let mut document = match yaml::read(text, Quoting::Forbidden) {
        Ok(None | Some(Value::Null)) => return Ok(String::new()),
        Ok(Some(document @ (Value::Array(_) | Value::Object(_)))) => document,
        Ok(Some(_)) | Err(_) => return Err(NotStored::NotYaml),
    };
    redact_document(&mut document, secrets);
    yaml::write(&document, max_bytes).ok_or(NotStored::TooLarge)
}

/// Replaces the secrets in a parsed configuration. Its keys and its structure stay the same.
fn redact_document(document: &mut Value, secrets: &[&SecretRedactor]) {
    replace_values(document, Sensitivity::Unknown, &mut |value, sensitivity| {
        let is_secret = sensitivity == Sensitivity::Secret && !value.is_empty();
        if is_secret || value.contains("PRIVATE KEY-----") {
            return Some(REDACTED.into());
        }
        let redacted = redact_words(&redact_urls(&secret_redactor::redact(secrets, value)));
        (redacted != value).then_some(redacted)
    });
}

/// Redacts the user info and the query of each URL in a text. Any query parameter can contain a token.
fn redact_urls(text: &str) -> String {
    let without_query = |word: &str| match word.trim_end().split_once('?') {
        Some((url, query)) if url.contains("://") && query.contains('=') => {
            format!("{url}?{REDACTED}{}", &word[word.trim_end().len()..])
        }
        Some(_) | None => word.to_owned(),
    };
    let text: String = text.split_inclusive(char::is_whitespace).map(without_query).collect();
    let mut parts: Vec<String> = text.split("://").map(Into::into).collect();
    for part in parts.iter_mut().skip(1) {
        if let Some(end) = part.split(['/', '?', '#']).next().and_then(|authority| authority.rfind('@')) {
            part.replace_range(..end, REDACTED);
        }
    }
    parts.join("://")
}

/// Redacts credentials that are a part of a word.
fn redact_words(text: &str) -> String {
    let redact = |word: &str| {
        let trimmed = word.trim_end();
        redact_word(trimmed).map_or_else(|| word.to_owned(), |redacted| redacted + &word[trimmed.len()..])
    };
    text.split_inclusive(char::is_whitespace).map(redact).collect()
}

/// Handles a token in the path of a URL, `name=value` with the name of a secret, and `user:password@host`.
fn redact_word(word: &str) -> Option<String> {
    if let Some((origin, path)) =
        word.split_once("://").and_then(|(scheme, rest)| Some(word.split_at(scheme.len() + 3 + rest.find('/')?)))
    {
        let is_token =
            |segment: &str| !segment.contains(REDACTED) && !is_ordinary(&segment.replace('-', "")) && segment.len() > 5;
        let segments: Vec<_> =
            path.split('/').map(|segment| if is_token(segment) { REDACTED } else { segment }).collect();
        return Some(origin.to_owned() + &segments.join("/"));
    }
    let names_secret = |name: &str| is_secret_key(name) || name.to_ascii_lowercase().ends_with("auth");
    if let Some((at, _)) = word.match_indices('=').find(|(at, _)| names_secret(last_name(&word[..*at]))) {
        return Some(format!("{}={REDACTED}", &word[..at]));
    }
    if word.contains("://") {
        return None;
    }
    let (user, host) = word.rsplit_once('@')?;
    user.contains(':').then(|| format!("{REDACTED}@{host}"))
}

/// Returns the name at the end of a text.
fn last_name(text: &str) -> &str {
    text.rsplit(['=', ';', ',', '&']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests;
