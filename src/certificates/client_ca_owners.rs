//! Records which namespace owns each client CA.
//!
//! CA certificates are public, so any tenant can name the CA of another one. A CA therefore belongs to the namespace
//! that named it first. The objects of tenants cannot prove this order, because a tenant can edit an old fleet or
//! Secret. The leader records it in a ConfigMap in the operator's namespace. Only admins remove entries, so that an
//! owner does not lose its CA while it creates its fleet or Secret again.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::key::KeyId;

/// The name of the ConfigMap.
pub const OWNERS_NAME: &str = "opamp-client-cas";
/// Maximum number of CAs of one namespace, so that a tenant cannot fill the ConfigMap.
const MAX_CAS_PER_NAMESPACE: usize = 128;

/// The data of the ConfigMap. Each entry is `<key of the CA>.<namespace>: <when the namespace first named the CA>`.
#[derive(Clone, Debug, Default)]
pub struct ClientCaOwners(pub BTreeMap<String, String>);

impl ClientCaOwners {
    /// Returns since when a namespace has owned a CA, or why it cannot use the CA. The time is [`Timestamp::MAX`] until
    /// the leader has recorded an owner.
    pub fn owned_since(&self, ca: KeyId, namespace: &str) -> Result<Timestamp, String> {
        let prefix = format!("{ca}.");
        let suffix = format!(".{namespace}");
        if let Some(since) = self.0.get(&format!("{ca}.{namespace}")) {
            Ok(since.parse().unwrap_or(Timestamp::MAX))
        } else if self.0.keys().any(|entry| entry.starts_with(&prefix)) {
            Err(format!("another namespace named CA {ca} first; an admin can reassign it in ConfigMap {OWNERS_NAME}"))
        } else if self.0.keys().filter(|entry| entry.ends_with(&suffix)).count() >= MAX_CAS_PER_NAMESPACE {
            Err(format!("the namespace owns too many CAs; an admin can remove old ones from ConfigMap {OWNERS_NAME}"))
        } else {
            Ok(Timestamp::MAX)
        }
    }

    /// Gives each CA without an owner to the namespaces that name it.
    pub fn record(&mut self, named: &BTreeSet<(KeyId, String)>, now: Timestamp) {
        let named: Vec<_> = named.iter().collect();
        for same_ca in named.chunk_by(|one, other| one.0 == other.0) {
            let first = same_ca.iter().filter(|(ca, namespace)| self.owned_since(*ca, namespace) == Ok(Timestamp::MAX));
            let entries: Vec<_> = first.map(|(ca, namespace)| (format!("{ca}.{namespace}"), now.to_string())).collect();
            self.0.extend(entries);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::at;

    #[test]
    fn namespace_owns_at_most_128_cas() {
        let mut owners = ClientCaOwners::default();
        owners.record(&(0..200).map(|number| (KeyId([number; 32]), "bank".into())).collect(), at(0));
        assert_eq!(owners.0.len(), 128);
        assert!(owners.owned_since(KeyId([199; 32]), "bank").unwrap_err().contains("too many CAs"));
        assert_eq!(owners.owned_since(KeyId([199; 32]), "telemetry"), Ok(Timestamp::MAX));
    }
}
