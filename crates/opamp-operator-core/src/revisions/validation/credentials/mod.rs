//! Validates the values that connection settings refer to. This module does no I/O.
//!
//! Related values are validated together: a certificate with its private key and its CA. Messages never contain a
//! value.

mod pem;

use std::collections::BTreeMap;

use bytes::Bytes;
use opamp_operator_api::reasons::ConnectionSettingsReason::{
    self, InvalidReference, ReferenceNotFound, ReferenceNotReadable,
};

use self::pem::{check_ca_certificates, check_certificate, check_key_matches, is_self_signed, text};
use crate::revisions::{
    connection_settings::{
        CA_CERTIFICATE_KEY, CERTIFICATE_KEY, CredentialUse, PRIVATE_KEY_KEY, RevisionConnectionSettings,
        SourceReference,
    },
    credentials::{Credential, CredentialKind, Credentials},
    references::{ResolvedReferences, UnresolvedReference, lookup},
};

/// Maximum length of a header value in bytes. Literal values have the same limit.
const MAX_HEADER_BYTES: usize = 8_192;

/// The reasons and messages for the conditions of ConnectionSettings, most important first.
pub type CredentialFaults = Vec<CredentialFault>;
type CredentialFault = (ConnectionSettingsReason, String);

/// Validates every value that these settings refer to.
#[must_use]
pub fn validate(settings: &RevisionConnectionSettings, found: &ResolvedReferences) -> CredentialFaults {
    settings.credential_uses().filter_map(|it| validate_use(&it, found)).collect()
}

/// Validates the values of one field.
#[must_use]
pub fn validate_use(it: &CredentialUse<'_>, found: &ResolvedReferences) -> Option<CredentialFault> {
    check(it, found).err().map(|(reason, fault)| (reason, format!("{}: {fault}", field_name(it))))
}

fn field_name(it: &CredentialUse<'_>) -> String {
    match it {
        CredentialUse::Header(name, _) | CredentialUse::OwnHeader(name, _) => format!("header {name}"),
        CredentialUse::Authorities(_) => "caFrom".into(),
        CredentialUse::Certificate(_) => "certificate".into(),
    }
}

fn check(it: &CredentialUse<'_>, found: &ResolvedReferences) -> Result<(), CredentialFault> {
    match it {
        CredentialUse::Header(_, reference) => valid(reference, found, check_header),
        CredentialUse::OwnHeader(_, reference) => valid(reference, found, check_own_header),
        CredentialUse::Authorities(reference) => valid(reference, found, check_ca_certificates),
        CredentialUse::Certificate(secret) => check_client_certificate(secret, found),
    }
}

fn check_client_certificate(secret: &str, found: &ResolvedReferences) -> Result<(), CredentialFault> {
    let reference = |key| SourceReference::secret(secret, key);
    let (key, authority) = (reference(PRIVATE_KEY_KEY), reference(CA_CERTIFICATE_KEY));
    let chain = valid(&reference(CERTIFICATE_KEY), found, check_certificate)?;
    valid(&key, found, |key| check_key_matches(&chain, key))?;
    let may_lack_authority = is_self_signed(&chain) && found.get(&authority) == Some(&Err(UnresolvedReference::Key));
    if may_lack_authority { Ok(()) } else { valid(&authority, found, check_ca_certificates) }
}

/// Looks up a value and checks it.
fn valid<T>(
    reference: &SourceReference,
    found: &ResolvedReferences,
    check: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, CredentialFault> {
    let credential = lookup(reference, found).map_err(|error| match error {
        UnresolvedReference::Object | UnresolvedReference::Key => (ReferenceNotFound, error.describe(reference)),
        UnresolvedReference::Protected | UnresolvedReference::Unreadable(_) => {
            (ReferenceNotReadable, error.describe(reference))
        }
    })?;
    check(&credential.value).map_err(|fault| (InvalidReference, format!("{reference} {fault}")))
}

fn check_header(value: &[u8]) -> Result<(), String> {
    if text(value, MAX_HEADER_BYTES)?.chars().any(char::is_control) {
        return Err("contains control characters, such as a trailing line break; a header cannot contain them".into());
    }
    Ok(())
}

/// Checks the value of a header of own telemetry. The collector's supervisor pastes it between double quotes into YAML.
/// It also stores the offer, so after a bad value it exits at each start, and the operator cannot reach it any more.
pub fn check_own_header(value: &[u8]) -> Result<(), String> {
    check_header(value)?;
    if value.iter().any(|byte| b"\"\\".contains(byte)) || value.windows(2).any(|pair| pair == b"${") {
        return Err("contains a double quote, a backslash or ${, which breaks the collector's supervisor; \
                    use a value without them"
            .into());
    }
    Ok(())
}

/// Returns the value of a header of own telemetry, if it is valid.
#[must_use]
pub fn own_header_value(reference: &SourceReference, found: &ResolvedReferences) -> Option<String> {
    let value = lookup(reference, found).ok()?.value;
    check_own_header(&value).ok()?;
    String::from_utf8(value.into()).ok()
}

/// Returns the values to store for these uses. `previous` are the values that are stored now.
///
/// An invalid or unreadable value does not replace the previous valid one. A deleted value is removed, unless it
/// is a header of own telemetry. For a deleted enrollment
/// token, an empty entry remains that marks it as a token, so that the settings stay valid for agents with an
/// issued certificate.
#[must_use]
pub fn credentials_to_store<'a>(
    uses: impl Iterator<Item = CredentialUse<'a>>,
    found: &ResolvedReferences,
    previous: Option<&Credentials>,
) -> BTreeMap<SourceReference, Credential> {
    let mut faults: BTreeMap<SourceReference, Vec<ConnectionSettingsReason>> = BTreeMap::new();
    for it in uses {
        let mut fault = check(&it, found).err().map(|(reason, _)| reason);
        // A Secret that is deleted and created again must not cause two rollouts.
        if matches!(it, CredentialUse::OwnHeader(..)) && fault == Some(ReferenceNotFound) {
            fault = Some(ReferenceNotReadable);
        }
        it.references().into_iter().for_each(|reference| faults.entry(reference).or_default().extend(fault));
    }
    let kept = faults.into_iter().filter_map(|(reference, faults)| {
        let stored = previous.and_then(|previous| previous.credential(&reference));
        let credential = match &faults[..] {
            [] => lookup(&reference, found).ok(),
            faults if !faults.contains(&ReferenceNotFound) => stored.cloned(),
            _ => stored
                .filter(|stored| stored.kind == CredentialKind::EnrollmentToken)
                .map(|stored| Credential { value: Bytes::new(), ..stored.clone() }),
        };
        Some((reference, credential?))
    });
    kept.collect()
}

#[cfg(test)]
mod tests;
