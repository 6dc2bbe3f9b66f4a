//! The inputs of revisions: the objects that fleets name, and the ConfigMaps and Secrets that these refer to.
//!
//! A reconcile reads its inputs through an [`InputSnapshot`], which records them. A change of a recorded object triggers
//! the next reconcile, so a controller needs no mapping from inputs to its own objects.

pub mod debounce;
pub mod sources;
pub mod watches;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kube::{ResourceExt as _, runtime::reflector::Store};
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet, secrets::check_secret};
use opamp_operator_core::revisions::{
    compile::FleetInput,
    credentials::Credential,
    references::{ResolvedReferences, SourceKind, SourceReference, UnresolvedReference},
};

use self::{
    sources::{FetchResult, Source, Sources},
    watches::{InputKey, object_ref},
};
use crate::kubernetes::{RequestError, Watchable};

/// The version of each input: the UID and generation of a custom resource, or the `resourceVersion` of a source. It is
/// `None` for a source that does not exist.
pub type InputVersions = BTreeMap<InputKey, Option<String>>;

/// The objects that one reconcile has read.
#[derive(Clone)]
pub struct InputSnapshot {
    /// The reconciled object. All inputs are in its namespace.
    pub object: ObjectKey,
    /// The inputs of the computed result, such as a revision.
    pub versions: InputVersions,
    /// The references in these inputs.
    pub references: BTreeSet<SourceReference>,
    /// The objects whose changes trigger a reconcile. The values keep the content of sources in the cache.
    pub tracked: BTreeMap<InputKey, Option<Arc<Source>>>,
    sources: Arc<Sources>,
    missed_changes: u64,
}

impl InputSnapshot {
    /// Creates a snapshot whose only input is the spec of the reconciled object.
    pub fn new(object: &impl Watchable, sources: &Arc<Sources>) -> Self {
        Self {
            object: ObjectKey::of(object),
            versions: BTreeMap::from([spec_version(object)]),
            references: BTreeSet::new(),
            tracked: BTreeMap::new(),
            sources: Arc::clone(sources),
            missed_changes: sources.missed_changes.count(),
        }
    }

    /// Returns whether both snapshots are known to have the same content.
    pub fn has_same_inputs(&self, other: &Self) -> bool {
        self.versions == other.versions && self.missed_changes == other.missed_changes
    }

    /// Adds the sources that an object refers to as inputs.
    pub fn add_references(&mut self, object: &impl FleetInput) {
        for reference in object.references() {
            let version = self.track(reference.kind, &reference.name);
            self.versions.insert(self.key(&reference.kind, &reference.name), version);
            self.references.insert(reference);
        }
    }

    /// Returns the existing objects of a kind that a fleet names, and adds them and their sources as inputs.
    pub fn add_named<K: FleetInput + Watchable>(
        &mut self,
        fleet: &AgentFleet,
        store: &Store<K>,
    ) -> BTreeMap<String, Arc<K>> {
        let mut found = BTreeMap::new();
        for name in K::named_by(&fleet.spec) {
            let (kind, key) = self.key(&K::kind(&()), name);
            if let Some(object) = store.get(&object_ref(&key)) {
                self.versions.extend([spec_version(&*object)]);
                self.add_references(&*object);
                found.insert(name.clone(), object);
            }
            self.tracked.insert((kind, key), None);
        }
        found
    }

    /// Tracks a source. Returns its `resourceVersion`, if it exists.
    pub fn track(&mut self, kind: SourceKind, name: &str) -> Option<String> {
        let entry = self.tracked.entry(self.key(&kind, name));
        let source = entry.or_insert_with_key(|(_, key)| self.sources.get(kind, key));
        source.as_ref().map(|source| source.version.clone())
    }

    /// Tracks the fleets that name the reconciled object, and returns them sorted by name.
    pub fn track_fleets<K: FleetInput>(&mut self, store: &Store<AgentFleet>) -> Vec<Arc<AgentFleet>> {
        let ObjectKey { namespace, name } = &self.object;
        let mut fleets = store.state_filter(|fleet| {
            fleet.metadata.namespace.as_ref() == Some(namespace) && K::named_by(&fleet.spec).contains(&name)
        });
        fleets.sort_by_key(|fleet| fleet.name_any());
        self.tracked.extend(fleets.iter().map(|fleet| (spec_version(&**fleet).0, None)));
        fleets
    }

    /// Returns the content of a tracked source.
    pub async fn content(&self, kind: SourceKind, name: &str) -> FetchResult<'_> {
        match self.tracked.get(&self.key(&kind, name)) {
            Some(Some(source)) => self.sources.content(source).await,
            Some(None) | None => Ok(Err(UnresolvedReference::Object)),
        }
    }

    /// Returns the values of references to tracked sources.
    pub async fn resolve(&self, references: &BTreeSet<SourceReference>) -> Result<ResolvedReferences, RequestError> {
        let mut resolved = ResolvedReferences::new();
        for reference in references {
            let value = self.content(reference.kind, &reference.name).await?.and_then(|content| {
                if reference.kind == SourceKind::Secret {
                    check_secret(&reference.name, content.secret_type.as_deref())?;
                }
                let value = content.values.get(&reference.key).ok_or(UnresolvedReference::Key)?;
                Ok(Credential::new(value.clone(), content.secret_type.as_deref()))
            });
            resolved.insert(reference.clone(), value);
        }
        Ok(resolved)
    }

    fn key(&self, kind: &impl ToString, name: &str) -> InputKey {
        (kind.to_string(), ObjectKey::new(&self.object.namespace, name))
    }
}

fn spec_version<K: Watchable>(object: &K) -> (InputKey, Option<String>) {
    let version = format!("{}/{}", object.uid().unwrap_or_default(), object.meta().generation.unwrap_or_default());
    ((K::kind(&()).into(), ObjectKey::of(object)), Some(version))
}
