//! The values that references to ConfigMaps and Secrets resolve to.

use std::collections::BTreeMap;

pub use super::connection_settings::{SourceKind, SourceReference};
use opamp_operator_api::secrets::ProtectedSecret;

use super::credentials::Credential;

/// Why the operator does nothing for an object in its own namespace.
pub const NOT_SERVED: &str = "the operator serves nothing in its own namespace, which contains the key of its CA; \
    use another namespace, or set --serve-own-namespace";

/// Why a reference cannot be resolved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum UnresolvedReference {
    /// The object does not exist.
    Object,
    /// The object has no such key.
    Key,
    /// The Secret belongs to the operator, or contains the token of a ServiceAccount.
    Protected,
    /// The object could not be read. Contains the API server's error message.
    Unreadable(String),
}

impl From<ProtectedSecret> for UnresolvedReference {
    fn from(_: ProtectedSecret) -> Self {
        Self::Protected
    }
}

impl UnresolvedReference {
    /// Returns the message for a condition.
    #[must_use]
    pub fn describe(&self, SourceReference { kind, name, key }: &SourceReference) -> String {
        match self {
            Self::Object => format!("{kind} {name} does not exist"),
            Self::Key => format!("{kind} {name} has no key {key}"),
            Self::Protected => format!("{kind} {name} {ProtectedSecret}"),
            Self::Unreadable(why) => format!("{kind} {name} could not be read: {why}"),
        }
    }
}

/// The result of each reference.
pub type ResolvedReferences = BTreeMap<SourceReference, Result<Credential, UnresolvedReference>>;

/// Returns the result of a reference. If it is not in the map, its object does not exist.
pub fn lookup(reference: &SourceReference, found: &ResolvedReferences) -> Result<Credential, UnresolvedReference> {
    found.get(reference).cloned().unwrap_or(Err(UnresolvedReference::Object))
}
