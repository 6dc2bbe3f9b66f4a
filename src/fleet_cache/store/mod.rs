//! Stores the fleets and revisions that a replica knows, and determines which revisions it still has to load. Does no
//! I/O and reads no clock.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Secret;
use kube::{Resource, core::DeserializeGuard, runtime::watcher::Event};
use opamp::{
    memory::{MemoryAccount, MemoryBudget},
    shares::ShareKey,
};
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::{
    fleets::{
        fleet::{FleetEntry, Offering, RevisionReferences, Revisions},
        offers::remote_config::LoadedRevision,
    },
    revisions::{
        credentials::{CREDENTIALS_PREFIX, Credentials, credentials_secret_name},
        revision_secret::revision_secret_name,
    },
};
use opamp_server::work::without_stalling;

use crate::kubernetes::{ObjectCache, WatchNamespace};

/// A fleet from the API server that may fail to deserialize. A later version of the operator may have written values
/// that this version does not know, and one such object must not stop the watch for all fleets.
pub type GuardedFleet = DeserializeGuard<AgentFleet>;

/// A reference to a revision in a fleet's status.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RevisionKey {
    /// The fleet whose status references the revision.
    pub fleet: ObjectKey,
    /// The UID of the fleet, so that a late read does not reach a fleet that was created again.
    pub fleet_uid: String,
    /// The first 10 hexadecimal digits of the revision's hash.
    pub short_hash: String,
}

impl RevisionKey {
    /// Returns the name of the Secret that holds the revision, in the fleet's namespace.
    #[must_use]
    pub fn secret_name(&self) -> String {
        revision_secret_name(&self.fleet.name, &self.short_hash)
    }
}

/// Error returned when a loaded revision is not the one that the fleet's status references.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the revision does not match the fleet's status")]
pub struct RevisionMismatch;

/// All fleets, the revisions that they reference, and the revisions that are loaded.
///
/// Changes to selectors, priorities and enrollment methods take effect immediately. The offered revisions change only
/// when all revisions in the fleet's status are loaded. Until then, agents are served as before.
#[derive(Debug)]
pub struct FleetStore {
    fleets: ObjectCache<StoredFleet>,
    /// Credentials, by the Secrets that hold them.
    credentials: ObjectCache<StoredCredentials>,
    budget: MemoryBudget,
    changed: bool,
}

#[derive(Debug)]
struct StoredFleet {
    entry: Arc<FleetEntry>,
    referenced: RevisionReferences,
    object: Arc<AgentFleet>,
    loaded: BTreeMap<String, Arc<LoadedRevision>>,
}

#[derive(Debug)]
enum StoredCredentials {
    Loaded(Arc<Credentials>),
    /// The credentials need this many bytes, which did not fit. The watch has paid for the Secret.
    OverBudget {
        secret: Box<Secret>,
        bytes: usize,
    },
}

impl FleetStore {
    /// Creates an empty store for watches over these parts of the scope.
    #[must_use]
    pub fn new(parts: &[WatchNamespace], budget: MemoryBudget) -> Self {
        Self {
            fleets: ObjectCache::new(parts.iter().cloned()),
            credentials: ObjectCache::new(parts.iter().cloned()),
            budget,
            changed: false,
        }
    }

    /// Returns whether all fleets and their credentials were listed at least once.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.fleets.is_complete() && self.credentials.is_complete()
    }

    /// Applies an event from a watch of credentials Secrets. If a Secret is deleted or invalid, the fleet keeps its
    /// last known credentials. To withdraw credentials, the leader removes them from the Secret, and it keeps the
    /// Secret as long as any revision refers to credentials.
    pub fn apply_credentials(&mut self, part: &WatchNamespace, event: Event<Secret>) {
        for change in self.credentials.apply(part, event, |secret| load_credentials(secret, &self.budget)) {
            self.update_fleets_of(&change.key);
        }
    }

    /// Loads the credentials that did not fit into the memory, if they fit now. No event will deliver them again.
    /// Returns whether a fleet has changed.
    pub fn retry_credentials(&mut self) -> bool {
        let keys: Vec<_> = self.credentials.iter().map(|(key, _)| key.clone()).collect();
        for key in keys {
            let Some(stored) = self.credentials.get_mut(&key) else { continue };
            if let StoredCredentials::OverBudget { secret, bytes } = stored
                && *bytes <= credentials_account(&self.budget, &key).room()
                && let Some(loaded) = load_credentials(Secret::clone(secret), &self.budget)
            {
                *stored = loaded;
                self.update_fleets_of(&key);
            }
        }
        self.changed
    }

    fn update_fleets_of(&mut self, secret: &ObjectKey) {
        if let Some(fleet) = secret.name.strip_prefix(CREDENTIALS_PREFIX) {
            self.update_credentials(&ObjectKey::new(&*secret.namespace, fleet));
        }
    }

    fn update_credentials(&mut self, fleet: &ObjectKey) {
        let Some(stored) = self.fleets.get_mut(fleet) else { return };
        let secret = ObjectKey::new(&*fleet.namespace, credentials_secret_name(&fleet.name));
        let Some(StoredCredentials::Loaded(credentials)) = self.credentials.get(&secret) else { return };
        if Some(credentials) != stored.entry.credentials.as_ref() {
            Arc::make_mut(&mut stored.entry).credentials = Some(Arc::clone(credentials));
            self.changed = true;
        }
    }

    /// Applies an event from a watch of fleets.
    pub fn apply(&mut self, part: &WatchNamespace, event: Event<GuardedFleet>) {
        // After `refresh`, the watch may still deliver older versions.
        if matches!(&event, Event::Apply(fleet) if self.compare_version(fleet).is_some_and(Ordering::is_lt)) {
            return;
        }
        // A finalizer can keep a deleted fleet for any time, but must not keep it open to agents.
        let event = match event {
            Event::Apply(fleet) | Event::InitApply(fleet) if is_deleted(&fleet) => Event::Delete(fleet),
            other => other,
        };
        for change in self.fleets.apply(part, event, StoredFleet::decode) {
            self.changed |= match self.fleets.get_mut(&change.key) {
                Some(stored) => stored.inherit(change.previous),
                None => true,
            };
            self.update_credentials(&change.key);
        }
    }

    /// Updates a fleet that was read outside the watch, unless the watch has already delivered the same or a newer
    /// version.
    pub fn refresh(&mut self, fleet: AgentFleet) {
        if self.compare_version(&fleet).is_some_and(Ordering::is_gt) {
            // The part matters only for lists.
            self.apply(&None, Event::Apply(DeserializeGuard(Ok(fleet))));
        }
    }

    /// Compares the `resourceVersion` of a fleet with the stored one.
    fn compare_version(&self, fleet: &impl Resource) -> Option<Ordering> {
        let known = version_of(self.fleets.version(&ObjectKey::of(fleet)))?;
        Some(version_of(fleet.meta().resource_version.as_deref())?.cmp(&known))
    }

    /// Returns the revisions that are referenced but not loaded.
    #[must_use]
    pub fn missing(&self) -> BTreeSet<RevisionKey> {
        let missing_of = |(key, stored): (&ObjectKey, &StoredFleet)| {
            let hashes = stored.referenced.distinct().filter(|hash| !stored.loaded.contains_key(*hash)).cloned();
            let fleet = key.clone();
            let fleet_uid = stored.entry.uid.clone();
            hashes
                .map(|short_hash| RevisionKey { fleet: fleet.clone(), fleet_uid: fleet_uid.clone(), short_hash })
                .collect::<Vec<_>>()
        };
        self.fleets.iter().flat_map(missing_of).collect()
    }

    /// Inserts a loaded revision. Ignores it if no fleet references it any more.
    pub fn insert_revision(
        &mut self,
        key: &RevisionKey,
        revision: Arc<LoadedRevision>,
    ) -> Result<(), RevisionMismatch> {
        let Some(stored) = self.fleets.get_mut(&key.fleet).filter(|stored| stored.entry.uid == key.fleet_uid) else {
            return Ok(());
        };
        let hash = revision.hash().to_string();
        let recorded = stored.entry.history.iter().find(|(recorded, _)| recorded.starts_with(&key.short_hash));
        if revision.hash().short() != key.short_hash || recorded.is_some_and(|(recorded, _)| *recorded != hash) {
            return Err(RevisionMismatch);
        }
        if stored.referenced.distinct().any(|hash| *hash == key.short_hash) {
            stored.loaded.insert(key.short_hash.clone(), revision);
            self.changed |= stored.update_offering();
        }
        Ok(())
    }

    /// Returns the objects of all fleets, ordered by namespace and name.
    #[must_use]
    pub fn objects(&self) -> Vec<Arc<AgentFleet>> {
        self.fleets.iter().map(|(_, stored)| Arc::clone(&stored.object)).collect()
    }

    /// Returns all fleets if anything changed since the last call.
    pub fn take_changes(&mut self) -> Option<Vec<Arc<FleetEntry>>> {
        std::mem::take(&mut self.changed)
            .then(|| self.fleets.iter().map(|(_, stored)| Arc::clone(&stored.entry)).collect())
    }
}

impl StoredFleet {
    /// Reads a fleet. Returns `None` if it is unreadable, so that the last readable version stays in use.
    fn decode(fleet: GuardedFleet) -> Option<Self> {
        let fleet = fleet.0.ok()?;
        Some(Self {
            entry: Arc::new(FleetEntry::new(&fleet, Offering::NotLoaded)?),
            referenced: RevisionReferences::of(&fleet),
            object: Arc::new(fleet),
            loaded: BTreeMap::new(),
        })
    }

    /// Continues to offer the revisions of the previous state until [`Self::update_offering`] replaces them. Returns
    /// whether the entry changed.
    fn inherit(&mut self, previous: Option<Self>) -> bool {
        // A recreated fleet has another UID, and inherits nothing.
        let previous = previous.filter(|previous| previous.entry.uid == self.entry.uid);
        if let Some(previous) = &previous {
            let entry = Arc::make_mut(&mut self.entry);
            entry.offering.clone_from(&previous.entry.offering);
            entry.credentials.clone_from(&previous.entry.credentials);
            self.loaded.clone_from(&previous.loaded);
        }
        self.update_offering();
        previous.is_none_or(|previous| previous.entry != self.entry)
    }

    /// Offers the referenced revisions if all of them are loaded. Returns whether the offering changed.
    fn update_offering(&mut self) -> bool {
        let loaded = |name: &Option<String>| match name {
            None => Some(None),
            Some(hash) => self.loaded.get(hash).cloned().map(Some),
        };
        let RevisionReferences { current, update, threshold, rollout_epoch, attempt } = &self.referenced;
        let offering = match (loaded(current), loaded(update)) {
            (Some(None), Some(None)) => Offering::NoRevision,
            (Some(current), Some(update)) => Offering::Revisions(Revisions {
                current,
                update,
                threshold: *threshold,
                rollout_epoch: *rollout_epoch,
                attempt: attempt.clone(),
            }),
            (None, _) | (_, None) => match &self.entry.offering {
                // The decision that this replica cannot follow yet may be a rollback.
                Offering::Revisions(previous) => Offering::Revisions(previous.stopped()),
                Offering::NoRevision | Offering::NotLoaded => Offering::NotLoaded,
            },
        };
        self.loaded.retain(|hash, _| self.referenced.distinct().any(|referenced| referenced == hash));
        if self.entry.offering == offering {
            return false;
        }
        Arc::make_mut(&mut self.entry).offering = offering;
        true
    }
}

fn is_deleted(fleet: &GuardedFleet) -> bool {
    fleet.meta().deletion_timestamp.is_some()
}

/// Reads the credentials in a Secret, and pays for them. Returns `None` if the Secret has another name.
fn load_credentials(secret: Secret, budget: &MemoryBudget) -> Option<StoredCredentials> {
    let key = ObjectKey::of(&secret);
    let secret_bytes = secret.data.iter().flatten().map(|(_, value)| value.0.len()).sum();
    let Some(credentials) = without_stalling(secret_bytes, || Credentials::from_secret(&secret)) else {
        tracing::debug!(secret = %key, "ignoring a Secret whose name belongs to no fleet");
        return None;
    };
    let bytes = credentials.memory_bytes();
    match credentials_account(budget, &key).reserve(bytes) {
        Ok(reservation) => Some(StoredCredentials::Loaded(Arc::new(credentials.paid_by(reservation)))),
        Err(error) => {
            tracing::warn!(secret = %key, %error, "keeping the previous credentials until the new ones fit");
            Some(StoredCredentials::OverBudget { secret: Box::new(secret), bytes })
        }
    }
}

fn credentials_account(budget: &MemoryBudget, secret: &ObjectKey) -> MemoryAccount {
    budget.account(ShareKey::of("credentials", Some(&secret.namespace)))
}

/// Parses a resource version. Versions of the same object are increasing numbers, which Kubernetes guarantees since
/// 1.35.
fn version_of(text: Option<&str>) -> Option<u64> {
    text?.parse().ok()
}

#[cfg(test)]
mod tests;
