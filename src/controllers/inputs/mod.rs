//! The inputs of revisions and credentials: RemoteConfigs, ConnectionSettings, and the ConfigMaps and Secrets that they
//! refer to.
//!
//! Watches cover the metadata of the ConfigMaps and Secrets in all namespaces in scope. The content of an object is
//! fetched only if something refers to it and its `resourceVersion` has changed. [`WatchedInputs`] sends no requests
//! itself: its caller fetches the content, and reports the results.

pub mod content;
mod fetch;
mod source_index;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Resource, ResourceExt,
    core::{DeserializeGuard, PartialObjectMeta},
    runtime::watcher::Event,
};

pub use self::fetch::{FetchedSource, fetch};
use self::{
    content::{InputObject, SourceContent},
    source_index::SourceIndex,
};
use crate::{
    api::{connection_settings::ConnectionSettings, remote_config::RemoteConfig},
    controllers::reconciled_object::{ReconciledKey, ReconciledKind},
    kubernetes::{ObjectCache, ObjectChange, ObjectKey, WatchNamespace},
    revisions::{
        connection_settings::{CredentialReference, FrozenConnectionSettings},
        credentials::{CREDENTIALS_PREFIX, Credential},
        frozen_settings::to_revision_settings,
        references::{Missing, ResolvedReferences, SourceKind, references},
        revision_secret::NAME_PREFIX,
        validation::credentials::{ResolvedCredentials, UnresolvedReference},
    },
};

/// Delay before a failed fetch is repeated.
pub const RETRY: Duration = Duration::from_secs(5);

/// A Secret that the operator has created for a fleet.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StoredSecret {
    /// The name of the Secret.
    pub name: String,
    /// The `resourceVersion` of the Secret, a precondition for its deletion.
    pub version: String,
}

/// The effects of a watch event.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct InputChanges {
    /// Objects that have changed, or that refer to something that has changed.
    pub changed: BTreeSet<ReconciledKey>,
    /// Objects with an unchanged spec. Usually, the leader has written their status, but a user may have changed it by
    /// mistake.
    pub status_only: BTreeSet<ReconciledKey>,
    /// Secrets with revisions or credentials that were created, changed or deleted.
    pub operator_secrets: BTreeSet<ObjectKey>,
}

/// An event from one of the watches. It does not implement `Debug`, because the metadata of a Secret may contain its
/// content.
pub enum InputEvent {
    /// An event of a RemoteConfig.
    RemoteConfig(Event<DeserializeGuard<RemoteConfig>>),
    /// An event of ConnectionSettings.
    ConnectionSettings(Event<DeserializeGuard<ConnectionSettings>>),
    /// An event of a ConfigMap, with its metadata only.
    ConfigMap(Event<PartialObjectMeta<ConfigMap>>),
    /// An event of a Secret, with its metadata only.
    Secret(Event<PartialObjectMeta<Secret>>),
}

/// Caches all inputs of revisions and credentials, as the watches show them.
pub struct WatchedInputs {
    /// All RemoteConfigs.
    pub remote_configs: ObjectCache<Arc<RemoteConfig>>,
    /// All ConnectionSettings.
    pub connection_settings: ObjectCache<Arc<ConnectionSettings>>,
    /// The ConfigMaps and Secrets that objects refer to.
    pub sources: SourceIndex,
    config_maps: ObjectCache<()>,
    secrets: ObjectCache<()>,
}

impl WatchedInputs {
    /// Creates an empty cache. It is complete once each kind was listed in each of these parts of the scope.
    #[must_use]
    pub fn new(parts: &[WatchNamespace]) -> Self {
        Self {
            remote_configs: ObjectCache::new(parts.iter().cloned()),
            connection_settings: ObjectCache::new(parts.iter().cloned()),
            sources: SourceIndex::default(),
            config_maps: ObjectCache::new(parts.iter().cloned()),
            secrets: ObjectCache::new(parts.iter().cloned()),
        }
    }

    /// Returns whether all kinds were listed once. Before that, a missing object may still exist.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.remote_configs.is_complete()
            && self.connection_settings.is_complete()
            && self.config_maps.is_complete()
            && self.secrets.is_complete()
    }

    /// Processes a watch event. Returns its effects.
    pub fn apply(&mut self, part: &WatchNamespace, event: InputEvent) -> InputChanges {
        let sources = &mut self.sources;
        match event {
            InputEvent::RemoteConfig(event) => {
                let changes = self.remote_configs.apply(part, event, decode);
                let kind = ReconciledKind::RemoteConfig;
                sort_changes(kind, changes, &self.remote_configs, sources, referenced_by_remote_config)
            }
            InputEvent::ConnectionSettings(event) => {
                let changes = self.connection_settings.apply(part, event, decode);
                let kind = ReconciledKind::ConnectionSettings;
                sort_changes(kind, changes, &self.connection_settings, sources, referenced_by_settings)
            }
            InputEvent::ConfigMap(event) => {
                let changes = self.config_maps.apply(part, event, |_| Some(()));
                let updated = changes.into_iter().map(|it| InputObject { kind: SourceKind::ConfigMap, key: it.key });
                InputChanges { changed: sources.affected_by(updated), ..InputChanges::default() }
            }
            InputEvent::Secret(event) => {
                let changes = self.secrets.apply(part, event, |_| Some(()));
                let (operator_secrets, others): (BTreeSet<_>, BTreeSet<_>) =
                    changes.into_iter().map(|change| change.key).partition(|key| is_operator_secret(&key.name));
                let updated = others.into_iter().map(|key| InputObject { kind: SourceKind::Secret, key });
                InputChanges { changed: sources.affected_by(updated), operator_secrets, ..InputChanges::default() }
            }
        }
    }

    /// Resolves references to credentials. Returns `None` while content must still be fetched.
    #[must_use]
    pub fn credentials(
        &self,
        namespace: &str,
        references: &BTreeSet<CredentialReference>,
    ) -> Option<ResolvedCredentials> {
        let resolve = |reference: &CredentialReference| {
            Some((reference.clone(), self.resolve(&source_of(namespace, reference), &reference.key)?))
        };
        references.iter().map(resolve).collect()
    }

    /// Returns the bodies that a RemoteConfig refers to, or a message for users if the API server refuses to return one
    /// of them. Returns `None` while content must still be fetched.
    #[must_use]
    pub fn bodies(&self, remote_config: &RemoteConfig) -> Option<Result<ResolvedReferences, String>> {
        let namespace = remote_config.namespace().unwrap_or_default();
        let mut bodies = ResolvedReferences::new();
        for reference in references(&remote_config.spec) {
            let source = InputObject::new(reference.kind, &namespace, &reference.name);
            let body = match self.resolve(&source, &reference.key)? {
                Ok(credential) => Ok(credential.value),
                Err(UnresolvedReference::Object) => Err(Missing::Object),
                Err(UnresolvedReference::Key) => Err(Missing::Key),
                Err(UnresolvedReference::Unreadable(why)) => {
                    return Some(Err(format!("{source} could not be read: {why}")));
                }
            };
            bodies.insert(reference, body);
        }
        Some(Ok(bodies))
    }

    fn resolve(&self, source: &InputObject, key: &str) -> Option<Result<Credential, UnresolvedReference>> {
        let content = self.lookup(source)?;
        Some(content.and_then(|content| content.credential(key).ok_or(UnresolvedReference::Key)))
    }

    /// Returns the content of a source, or why there is none. Returns `None` if the content must be fetched.
    #[must_use]
    pub fn lookup(&self, source: &InputObject) -> Option<Result<&SourceContent, UnresolvedReference>> {
        let Some(version) = self.version(source) else { return Some(Err(UnresolvedReference::Object)) };
        let fetched = self.sources.fetched(source)?;
        match &fetched.content {
            Ok(content) => fetched.versions.iter().any(|known| known == version).then_some(Ok(content)),
            Err(why) => Some(Err(UnresolvedReference::Unreadable(why.clone()))),
        }
    }

    /// Returns the `resourceVersion` of a source that the watch has shown.
    #[must_use]
    pub fn version(&self, source: &InputObject) -> Option<&str> {
        match source.kind {
            SourceKind::ConfigMap => self.config_maps.version(&source.key),
            SourceKind::Secret => self.secrets.version(&source.key),
        }
    }

    /// Returns the `resourceVersion` of a source if its content is needed but not known.
    #[must_use]
    pub fn version_to_fetch(&self, source: &InputObject) -> Option<String> {
        let is_needed = self.sources.is_used(source) && !matches!(self.lookup(source), Some(Ok(_)));
        self.version(source).filter(|_| is_needed).map(ToOwned::to_owned)
    }

    /// Returns the Secrets that contain revisions of a fleet. Their names start with `prefix`.
    #[must_use]
    pub fn stored_revisions(&self, namespace: &str, prefix: &str) -> Vec<StoredSecret> {
        let version = |key| self.secrets.version(key).unwrap_or_default().to_owned();
        let secrets = self.secrets.with_name_prefix(namespace, prefix);
        secrets.map(|(key, ())| StoredSecret { name: key.name.clone(), version: version(key) }).collect()
    }
}

/// Returns the ConfigMaps and Secrets that a RemoteConfig refers to.
#[must_use]
pub fn referenced_by_remote_config(remote_config: &RemoteConfig) -> BTreeSet<InputObject> {
    let namespace = remote_config.namespace().unwrap_or_default();
    references(&remote_config.spec).iter().map(|it| InputObject::new(it.kind, &namespace, &it.name)).collect()
}

/// Returns the ConfigMaps and Secrets that ConnectionSettings refer to.
#[must_use]
pub fn referenced_by_settings(object: &ConnectionSettings) -> BTreeSet<InputObject> {
    let namespace = object.namespace().unwrap_or_default();
    let settings = to_revision_settings(&object.name_any(), &object.spec.opamp);
    settings.iter().flat_map(FrozenConnectionSettings::references).map(|it| source_of(&namespace, &it)).collect()
}

/// Returns the object that a reference names.
#[must_use]
pub fn source_of(namespace: &str, reference: &CredentialReference) -> InputObject {
    InputObject::new(reference.kind, namespace, &reference.name)
}

/// Separates the objects that were created, deleted or got a new spec from those where usually only the status has
/// changed. Updates the sources of the former.
fn sort_changes<K: Resource>(
    kind: ReconciledKind,
    changes: Vec<ObjectChange<Arc<K>>>,
    objects: &ObjectCache<Arc<K>>,
    sources: &mut SourceIndex,
    references: fn(&K) -> BTreeSet<InputObject>,
) -> InputChanges {
    let mut sorted = InputChanges::default();
    let identity = |object: &Arc<K>| (object.meta().uid.clone(), object.meta().generation);
    for ObjectChange { key, previous } in changes {
        let current = objects.get(&key);
        let key = (kind, key);
        if previous.as_ref().map(identity) == current.map(identity) {
            sorted.status_only.insert(key);
        } else {
            sources.set(&key, current.map(|object| references(object)).unwrap_or_default());
            sorted.changed.insert(key);
        }
    }
    sorted
}

/// Returns `None` for an object that this version cannot decode, so that the cache keeps the last valid state. A newer
/// version may have written the object. Removes the metadata that is not needed, because `kubectl apply` stores a copy
/// of the object in an annotation.
pub(super) fn decode<K: Resource<DynamicType = ()>>(object: DeserializeGuard<K>) -> Option<Arc<K>> {
    match object.0 {
        Ok(mut object) => {
            (object.meta_mut().managed_fields, object.meta_mut().annotations) = (None, None);
            Some(Arc::new(object))
        }
        Err(error) => {
            let (namespace, name) = (error.metadata.namespace.as_deref(), error.metadata.name.as_deref());
            tracing::warn!(namespace, name, "cannot decode {}; keeping the last valid version", K::kind(&()));
            None
        }
    }
}

/// Returns whether a Secret contains a revision or the credentials of a fleet.
fn is_operator_secret(name: &str) -> bool {
    name.starts_with(NAME_PREFIX) || name.starts_with(CREDENTIALS_PREFIX)
}

#[cfg(test)]
mod tests;
