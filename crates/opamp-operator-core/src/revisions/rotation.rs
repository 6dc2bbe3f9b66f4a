//! Finds the Secrets whose values differ from those in a revision, and builds the revision with the new values.
//!
//! Normally the next revision of the spec contains them. But a pin, a freeze or a failed edit holds that one, while the
//! old password may stop working at any time. Files from Secrets are content, so they do not count here.

use std::collections::BTreeSet;

use super::{
    references::{ResolvedReferences, SourceReference, lookup},
    revision::{Revision, RevisionEntry, RevisionValue},
    validation::credentials::own_header_value,
};
use crate::fleets::LoadedRevision;

/// Returns the references of the template values that a revision has copied from Secrets.
pub fn value_references(revision: &LoadedRevision) -> impl Iterator<Item = &SourceReference> {
    values(revision).filter_map(|value| value.secret.as_ref())
}

/// Returns the names of the Secrets that have a valid new value.
#[must_use]
pub fn rotated_secrets(revision: &LoadedRevision, found: &ResolvedReferences) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for value in values(revision) {
        if let Some(reference) = &value.secret
            && text_of(reference, found).is_some_and(|text| text != value.text)
        {
            names.insert(reference.name.clone());
        }
    }
    for header in revision.without_files().own_headers() {
        if let Some((reference, copy)) = header.reference().zip(header.copy.as_ref())
            && own_header_value(reference, found).is_some_and(|text| text != copy.text)
        {
            names.insert(reference.name.clone());
        }
    }
    names
}

/// Returns the revision with the present values of its Secrets. A value that is missing or invalid stays as it is.
#[must_use]
pub fn rotated(revision: &LoadedRevision, found: &ResolvedReferences) -> Revision {
    let mut rotated = revision.to_revision();
    for value in rotated.entries.iter_mut().flat_map(|entry| entry.values.values_mut()) {
        if let Some(text) = value.secret.as_ref().and_then(|reference| text_of(reference, found)) {
            value.text = text;
        }
    }
    rotated.entries.iter_mut().for_each(RevisionEntry::choose_dollar_signs);
    if let Some(settings) = &mut rotated.opamp {
        settings.copy_own_headers(|reference| own_header_value(reference, found));
    }
    rotated
}

/// Returns a short hash that a rotation does not change.
pub(super) fn content_hash(revision: &Revision) -> String {
    let mut content = revision.clone();
    let values = content.entries.iter_mut().flat_map(|entry| entry.values.values_mut());
    for value in values.filter(|value| value.secret.is_some()) {
        value.text.clear();
    }
    content.entries.iter_mut().for_each(RevisionEntry::choose_dollar_signs);
    if let Some(settings) = &mut content.opamp {
        settings.copy_own_headers(|_| Some(String::new()));
    }
    content.hash().short()
}

fn values(revision: &LoadedRevision) -> impl Iterator<Item = &RevisionValue> {
    revision.entries().flat_map(|entry| entry.values.values())
}

fn text_of(reference: &SourceReference, found: &ResolvedReferences) -> Option<String> {
    String::from_utf8(lookup(reference, found).ok()?.value.into()).ok()
}
