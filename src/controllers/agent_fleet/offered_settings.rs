//! Tracks what the fleets offer, and plans the credentials that their connection settings refer to.

use std::{collections::BTreeSet, sync::Arc};

use kube::ResourceExt;
use opamp_server::now;

use super::{
    credentials::{self, CredentialsPlan, ObservedCredentials, StoredCredentials},
    plan::CompilationResult,
};
use crate::{
    api::agent_fleet::AgentFleet,
    controllers::{
        inputs::{
            content::{InputObject, SourceContent},
            source_of,
        },
        leader::Leader,
        reconciled_object::ReconciledKind,
        work_queue::Work,
    },
    fleets::FleetEntry,
    kubernetes::ObjectKey,
    revisions::{
        connection_settings::{CredentialReference, FrozenConnectionSettings, SourceKind},
        credentials::{CREDENTIALS_TYPE, Credentials, credentials_secret_name},
        validation::credentials::UnresolvedReference,
    },
};

/// Returns the connection settings that a fleet offers now, as far as this replica has loaded its revisions.
pub fn offered_settings(fleet: Option<&Arc<FleetEntry>>) -> impl Iterator<Item = &FrozenConnectionSettings> {
    let revisions = fleet.into_iter().flat_map(|fleet| fleet.revisions());
    revisions.filter_map(|revision| revision.settings()).map(AsRef::as_ref)
}

impl Leader {
    /// Handles a new snapshot of the catalog. If a fleet offers something else, some of its stored credentials may be
    /// needed again, or no longer.
    pub fn handle_catalog_change(&mut self) {
        let now = now().instant;
        self.work_queue.schedule(Work::Cleanup, now);
        let catalog = self.context.catalog.load();
        let key = |fleet: &FleetEntry| ObjectKey::new(&*fleet.namespace, &*fleet.name);
        let offered = catalog.fleets().map(|fleet| (key(fleet), Arc::clone(fleet))).collect();
        let previous = std::mem::replace(&mut self.offered, offered);
        for (key, fleet) in &self.offered {
            if previous.get(key).is_none_or(|previous| !previous.offers_same_as(fleet)) {
                self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, key.clone()), now);
            }
        }
    }

    /// Plans which credentials to store for a fleet's members. Returns `None` while a value must still be fetched. The
    /// fleet is then due again after the fetch.
    pub fn plan_credentials(
        &mut self,
        key: &ObjectKey,
        fleet: &AgentFleet,
        revision: &CompilationResult,
    ) -> Option<CredentialsPlan> {
        let entry = self.offered.get(key).cloned();
        let offered: Vec<&FrozenConnectionSettings> = offered_settings(entry.as_ref()).collect();
        let target = revision.as_ref().ok().and_then(|compiled| compiled.settings.as_ref());
        let all = offered.iter().copied().chain(target);
        let references: BTreeSet<CredentialReference> = all.flat_map(FrozenConnectionSettings::references).collect();
        let uid = fleet.uid().unwrap_or_default();
        let secret = InputObject::new(SourceKind::Secret, &key.namespace, &credentials_secret_name(&uid));
        let sources = references.iter().map(|reference| source_of(&key.namespace, reference));
        let sources: BTreeSet<InputObject> = sources.chain([secret.clone()]).collect();
        self.inputs.sources.set(&(ReconciledKind::AgentFleet, key.clone()), sources.clone());
        self.request_content(sources);
        let found = self.inputs.credentials(&key.namespace, &references)?;
        let stored = match self.inputs.lookup(&secret)? {
            Ok(content) => stored(&uid, content, self.inputs.version(&secret).unwrap_or_default()),
            Err(UnresolvedReference::Object | UnresolvedReference::Key) => StoredCredentials::Missing,
            // The Secret cannot be compared, so leave it as it is until it can be read.
            Err(UnresolvedReference::Unreadable(_)) => return Some(CredentialsPlan::default()),
        };
        let loaded = |name: &String| {
            let mut revisions = entry.iter().flat_map(|fleet| fleet.revisions());
            revisions.any(|revision| revision.hash().short() == *name)
        };
        let status = fleet.status.iter();
        let mut named = status.flat_map(|status| status.current_revision.iter().chain(&status.update_revision));
        let observed = ObservedCredentials {
            target,
            served: &offered,
            is_complete: named.all(loaded),
            found: &found,
            stored: &stored,
        };
        Some(credentials::plan(fleet, &observed))
    }
}

fn stored(fleet_uid: &str, content: &SourceContent, version: &str) -> StoredCredentials {
    if content.secret_type.as_deref() != Some(CREDENTIALS_TYPE) {
        return StoredCredentials::NotOwned;
    }
    let values = content.values.iter().map(|(key, value)| (key.as_str(), &value[..]));
    StoredCredentials::Known { version: version.into(), credentials: Credentials::from_data(fleet_uid, values) }
}
