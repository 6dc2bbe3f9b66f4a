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
        secret_redactor::{Sensitivity, replace_values, secret_url_parts},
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
    replace_values(&mut document, Sensitivity::Unknown, &mut |value, sensitivity| {
        if (sensitivity == Sensitivity::Secret && !value.is_empty()) || value.contains("PRIVATE KEY-----") {
            return Some(REDACTED.into());
        }
        let user = secret_url_parts(value).map_or("", |(user, _)| user);
        let without_user =
            if user.is_empty() { Cow::Borrowed(value) } else { value.replacen(user, REDACTED, 1).into() };
        let hidden = redact_known_secrets(&without_user, fleets.clone());
        (hidden != value).then(|| hidden.into_owned())
    });
    serde_saphyr::to_string(&document).ok()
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
