//! Validates the values that connection settings refer to. This module does no I/O.
//!
//! Related values are validated together: a certificate with its private key and its CA. Messages never contain a
//! value.

mod pem;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::pem::{check_ca_certificates, check_certificate, check_key_matches, is_self_signed, text};
use crate::{
    api::reasons::ConnectionSettingsReason,
    revisions::{
        connection_settings::{
            CA_CERTIFICATE_KEY, CERTIFICATE_KEY, CredentialReference, CredentialUse, FrozenConnectionSettings,
            PRIVATE_KEY_KEY,
        },
        credentials::{Credential, CredentialKind, Credentials},
    },
};

/// Maximum length of a header value in bytes. Literal values have the same limit.
const MAX_HEADER_BYTES: usize = 8_192;

/// Why a reference cannot be resolved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum UnresolvedReference {
    /// The object does not exist.
    Object,
    /// The object has no such key.
    Key,
    /// The object could not be read. Contains the API server's error message.
    Unreadable(String),
}

/// The result of each reference. A reference that is not in the map is treated as [`UnresolvedReference::Object`].
pub type ResolvedCredentials = BTreeMap<CredentialReference, Result<Credential, UnresolvedReference>>;

/// What to store for a reference. Later variants take precedence.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum CredentialUpdate {
    /// Store the current value, which is valid.
    Store,
    /// Keep the previous valid value, if there is one, because the current value is invalid or cannot be read.
    KeepPrevious,
    /// Remove the value, because its object or key does not exist. A user who deletes it expects that agents are no
    /// longer offered it.
    Remove,
}

/// The validation result for all values of some settings.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CredentialValidation {
    /// What to store for each reference.
    pub actions: BTreeMap<CredentialReference, CredentialUpdate>,
    /// The reasons and messages for the conditions of the `ConnectionSettings`, most important first.
    pub faults: Vec<(ConnectionSettingsReason, String)>,
}

/// Validates every value that these settings refer to.
#[must_use]
pub fn validate(settings: &FrozenConnectionSettings, found: &ResolvedCredentials) -> CredentialValidation {
    let mut validation = CredentialValidation::default();
    for it in settings.credential_uses() {
        let (update, fault) = match check(&it, found) {
            Ok(()) => (CredentialUpdate::Store, None),
            Err((update, reason, fault)) => (update, Some((reason, format!("{}: {fault}", field_name(&it))))),
        };
        for reference in it.references() {
            let combined = validation.actions.entry(reference).or_insert(CredentialUpdate::Store);
            *combined = update.max(*combined);
        }
        validation.faults.extend(fault);
    }
    validation.faults.dedup();
    validation
}

fn field_name(it: &CredentialUse<'_>) -> String {
    match it {
        CredentialUse::Header(name, _) => format!("header {name}"),
        CredentialUse::Authorities(_) => "caFrom".into(),
        CredentialUse::Certificate(_) => "certificate".into(),
    }
}

type CredentialFault = (CredentialUpdate, ConnectionSettingsReason, String);

fn check(it: &CredentialUse<'_>, found: &ResolvedCredentials) -> Result<(), CredentialFault> {
    match it {
        CredentialUse::Header(_, reference) => valid(reference, found, check_header),
        CredentialUse::Authorities(reference) => valid(reference, found, check_ca_certificates),
        CredentialUse::Certificate(secret) => check_client_certificate(secret, found),
    }
}

fn check_client_certificate(secret: &str, found: &ResolvedCredentials) -> Result<(), CredentialFault> {
    let reference = |key| CredentialReference::secret(secret, key);
    let (key, authority) = (reference(PRIVATE_KEY_KEY), reference(CA_CERTIFICATE_KEY));
    let chain = valid(&reference(CERTIFICATE_KEY), found, check_certificate)?;
    valid(&key, found, |key| check_key_matches(&chain, key))?;
    let may_lack_authority = is_self_signed(&chain) && found.get(&authority) == Some(&Err(UnresolvedReference::Key));
    if may_lack_authority { Ok(()) } else { valid(&authority, found, check_ca_certificates) }
}

/// Looks up a value and checks it.
fn valid<T>(
    reference: &CredentialReference,
    found: &ResolvedCredentials,
    check: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, CredentialFault> {
    check(value(reference, found)?).map_err(|fault| {
        (CredentialUpdate::KeepPrevious, ConnectionSettingsReason::InvalidReference, format!("{reference} {fault}"))
    })
}

fn value<'a>(reference: &CredentialReference, found: &'a ResolvedCredentials) -> Result<&'a [u8], CredentialFault> {
    let CredentialReference { kind, name, key } = reference;
    let missing = |message| Err((CredentialUpdate::Remove, ConnectionSettingsReason::ReferenceNotFound, message));
    match found.get(reference) {
        Some(Ok(credential)) => Ok(&credential.value),
        Some(Err(UnresolvedReference::Key)) => missing(format!("{kind} {name} has no key {key}")),
        Some(Err(UnresolvedReference::Object)) | None => missing(format!("{kind} {name} does not exist")),
        // The value may still exist, so keep the previous one.
        Some(Err(UnresolvedReference::Unreadable(why))) => Err((
            CredentialUpdate::KeepPrevious,
            ConnectionSettingsReason::ReferenceNotReadable,
            format!("{kind} {name} could not be read: {why}"),
        )),
    }
}

fn check_header(value: &[u8]) -> Result<(), String> {
    if text(value, MAX_HEADER_BYTES)?.chars().any(char::is_control) {
        return Err("contains control characters, such as a trailing line break; a header cannot contain them".into());
    }
    Ok(())
}

/// Returns the values to store for these settings. `previous` are the values that are stored now.
///
/// An invalid value does not replace the previous valid one. A deleted value is removed. For a deleted enrollment
/// token, an empty entry remains that marks it as a token, so that the settings stay valid for agents with a
/// certificate of their own.
#[must_use]
pub fn credentials_to_store<'a>(
    settings: impl IntoIterator<Item = &'a FrozenConnectionSettings>,
    found: &ResolvedCredentials,
    previous: Option<&Credentials>,
) -> BTreeMap<CredentialReference, Credential> {
    let mut updates: BTreeMap<CredentialReference, CredentialUpdate> = BTreeMap::new();
    for settings in settings {
        for (reference, update) in validate(settings, found).actions {
            let combined = updates.entry(reference).or_insert(update);
            *combined = update.max(*combined);
        }
    }
    let kept = updates.into_iter().filter_map(|(reference, update)| {
        let stored = previous.and_then(|previous| previous.credential(&reference));
        let credential = match update {
            CredentialUpdate::Store => found.get(&reference).and_then(|found| found.as_ref().ok()).cloned(),
            CredentialUpdate::KeepPrevious => stored.cloned(),
            CredentialUpdate::Remove => stored
                .filter(|stored| stored.kind == CredentialKind::EnrollmentToken)
                .map(|stored| Credential { value: Bytes::new(), ..stored.clone() }),
        };
        Some((reference, credential?))
    });
    kept.collect()
}

#[cfg(test)]
mod tests;
