//! Redacts secrets in a configuration that an agent reports, so that it can be stored.
//!
//! Parses the YAML and serializes it again. Redacts the values of keys that indicate a secret, and all values that the
//! agent's fleet reads from Secrets. Layout and comments are lost.

use std::borrow::Cow;

use serde_json::Value;

pub use crate::revisions::secret_redactor::REDACTED;
use crate::{
    fleets::FleetEntry,
    revisions::{
        secret_redactor::{Sensitivity, replace_values},
        yaml::{self, Quoting},
    },
};

/// Returns the text without secrets. Returns `None` if the text is not a YAML or JSON map or list, because secrets
/// cannot be identified in other text. `fleets` are the fleets whose secrets may occur in it.
#[must_use]
pub fn redact<'f>(text: &str, fleets: &(impl Iterator<Item = &'f FleetEntry> + Clone)) -> Option<String> {
    let mut document = match yaml::read(text, Quoting::Forbidden) {
        Ok(None | Some(Value::Null)) => return Some(String::new()),
        Ok(Some(document @ (Value::Array(_) | Value::Object(_)))) => document,
        Ok(Some(_)) | Err(_) => return None,
    };
    redact_document(&mut document, fleets);
    serde_saphyr::to_string(&document).ok()
}

/// Replaces the secrets in a parsed configuration. Its keys and its structure stay the same.
pub fn redact_document<'f>(document: &mut Value, fleets: &(impl Iterator<Item = &'f FleetEntry> + Clone)) {
    replace_values(document, Sensitivity::Unknown, &mut |value, sensitivity| {
        if (sensitivity == Sensitivity::Secret && !value.is_empty()) || value.contains("PRIVATE KEY-----") {
            return Some(REDACTED.into());
        }
        let redacted = redact_urls(&redact_known_secrets(value, fleets.clone()));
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

/// Redacts all secrets of these fleets in a text.
pub(super) fn redact_known_secrets<'t, 'f>(
    text: &'t str,
    fleets: impl Iterator<Item = &'f FleetEntry>,
) -> Cow<'t, str> {
    fleets.fold(Cow::Borrowed(text), |text, fleet| match text {
        Cow::Borrowed(text) => fleet.redact(text),
        Cow::Owned(text) => Cow::Owned(fleet.redact(&text).into_owned()),
    })
}

#[cfg(test)]
mod tests;
