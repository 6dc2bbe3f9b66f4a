//! Caches the ConfigMaps and Secrets that objects refer to.
//!
//! The leader watches only their metadata. It fetches the content when a reconcile first needs it, once for each
//! `resourceVersion`, and drops it when no object refers to it any more.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Client,
    core::{DeserializeGuard, PartialObjectMeta},
};
use opamp::{
    memory::{MemoryBudget, OverBudget, Reservation},
    shares::ShareKey,
};
use opamp_operator_api::ObjectKey;
use opamp_operator_core::{
    fleets::Policy,
    revisions::references::{NOT_SERVED, SourceKind, UnresolvedReference},
};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::watches::{InputWatches, MissedChanges};
use crate::kubernetes::{ApiRequests, Kept, ObjectCache, RequestError, Watchable};

/// One version of a ConfigMap or Secret.
pub struct Source {
    kind: SourceKind,
    key: ObjectKey,
    /// The `resourceVersion` that the watch has shown. The content may be newer.
    pub version: String,
    content: OnceCell<(SourceContent, Reservation)>,
}

/// The content of a source, or why users must act. The outer error means that the API server could not answer.
pub type FetchResult<'a> = Result<Result<&'a SourceContent, UnresolvedReference>, RequestError>;

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
}

type SourceCache = Arc<Mutex<ObjectCache<Weak<Source>>>>;

/// All ConfigMaps and Secrets in scope.
pub struct Sources {
    config_maps: SourceCache,
    secrets: SourceCache,
    client: Client,
    requests: ApiRequests,
    budget: MemoryBudget,
    policy: Policy,
    pub(super) missed_changes: MissedChanges,
}

impl Sources {
    /// Starts the watches, and waits until both kinds are listed.
    pub async fn watch(watches: &mut InputWatches, client: Client, requests: ApiRequests, policy: Policy) -> Self {
        let config_maps = watch_metadata::<ConfigMap>(watches).await;
        Self {
            config_maps,
            secrets: watch_metadata::<Secret>(watches).await,
            client,
            requests,
            budget: watches.budget().clone(),
            policy,
            missed_changes: watches.missed_changes.clone(),
        }
    }

    /// Returns the current version of an object, if it exists. All callers share its content while one of them keeps
    /// the result.
    pub fn get(&self, kind: SourceKind, key: &ObjectKey) -> Option<Arc<Source>> {
        let mut cache = match kind {
            SourceKind::ConfigMap => self.config_maps.lock(),
            SourceKind::Secret => self.secrets.lock(),
        };
        let version = cache.version(key)?.to_owned();
        let shared = cache.get_mut(key)?;
        let create = || Arc::new(Source { kind, key: key.clone(), version, content: OnceCell::new() });
        let source = shared.upgrade().unwrap_or_else(create);
        *shared = Arc::downgrade(&source);
        Some(source)
    }

    /// Returns the `resourceVersion` of each Secret whose name starts with `prefix`, by name.
    pub fn secret_versions(&self, namespace: &str, prefix: &str) -> BTreeMap<String, String> {
        let secrets = self.secrets.lock();
        let found = secrets.with_name_prefix(namespace, prefix);
        found.filter_map(|(key, _)| Some((key.name.clone(), secrets.version(key)?.to_owned()))).collect()
    }

    /// Returns the content of a source. Fetches it unless it is cached. Errors are not cached.
    pub async fn content<'a>(&self, source: &'a Source) -> FetchResult<'a> {
        if !self.policy.serves(&source.key.namespace) {
            return Ok(Err(UnresolvedReference::Unreadable(NOT_SERVED.into())));
        }
        match source.kind {
            SourceKind::ConfigMap => self.fetch::<ConfigMap>(source).await,
            SourceKind::Secret => self.fetch::<Secret>(source).await,
        }
    }

    async fn fetch<'a, K: Watchable + Into<SourceContent>>(&self, source: &'a Source) -> FetchResult<'a> {
        let ObjectKey { namespace, name } = &source.key;
        let api: Api<K> = Api::namespaced(self.client.clone(), namespace);
        let get = || async {
            let content: SourceContent = self.requests.send_after_pause(api.get(name)).await?.into();
            let account = self.budget.account(ShareKey::of("sources", Some(namespace)));
            let reservation = account.reserve(content.size())?;
            Ok((content, reservation))
        };
        let error = match source.content.get_or_try_init(get).await {
            Ok((content, _)) => return Ok(Ok(content)),
            Err(FetchError::OverBudget(error)) => {
                return Ok(Err(UnresolvedReference::Unreadable(format!(
                    "it does not fit into this namespace: {error}"
                ))));
            }
            Err(FetchError::Request(error)) => error,
        };
        match error {
            // A missing permission is the only reason to refuse this request.
            RequestError::Refused(cause) => Ok(Err(UnresolvedReference::Unreadable(format!(
                "{cause}; the operator needs permission to get {} in namespace {namespace}: \
                 list the namespace in the chart value watchNamespaces, and set rbac.create=true",
                K::plural(&()),
            )))),
            // The server could not read the object, for example because it cannot decrypt it.
            RequestError::Uncertain(cause) => Ok(Err(UnresolvedReference::Unreadable(cause))),
            error => Err(error),
        }
    }
}

async fn watch_metadata<K: Watchable>(watches: &mut InputWatches) -> SourceCache {
    let cache = Arc::new(Mutex::new(ObjectCache::new(watches.scope.parts())));
    let writer = Arc::clone(&cache);
    let listed = watches.start(Kept::Summary, move |part, event| {
        let mut cache = writer.lock();
        (cache.apply(part, event, |_: DeserializeGuard<PartialObjectMeta<K>>| Some(Weak::new())), cache.is_complete())
    });
    listed.await;
    cache
}

/// The keys and values of a source. Does not implement `Debug`, because the values may be secret.
pub struct SourceContent {
    /// The values by key.
    pub values: BTreeMap<String, Bytes>,
    /// The `type` of a Secret, or `None` for a ConfigMap.
    pub secret_type: Option<String>,
}

impl SourceContent {
    /// Returns the memory of the content in bytes.
    pub fn size(&self) -> usize {
        const ENTRY_BYTES: usize = 192;
        self.values.iter().map(|(key, value)| ENTRY_BYTES + key.len() + value.len()).sum()
    }
}

impl From<ConfigMap> for SourceContent {
    /// Merges `data` and `binaryData`. The API server ensures that no key is in both.
    fn from(object: ConfigMap) -> Self {
        let text = object.data.unwrap_or_default().into_iter().map(|(key, value)| (key, Bytes::from(value)));
        let binary = object.binary_data.unwrap_or_default().into_iter().map(|(key, value)| (key, Bytes::from(value.0)));
        Self { values: text.chain(binary).collect(), secret_type: None }
    }
}

impl From<Secret> for SourceContent {
    fn from(object: Secret) -> Self {
        let values = object.data.unwrap_or_default().into_iter().map(|(key, value)| (key, Bytes::from(value.0)));
        Self { values: values.collect(), secret_type: object.type_ }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn source_content_contains_text_and_binary_keys() {
        let config_map = ConfigMap {
            data: Some(BTreeMap::from([("text".into(), "ä".into())])),
            binary_data: Some(BTreeMap::from([("binary".into(), ByteString(vec![0xff]))])),
            ..ConfigMap::default()
        };
        let content = SourceContent::from(config_map);
        let values: Vec<_> = content.values.iter().map(|(key, value)| (key.as_str(), &value[..])).collect();
        assert_eq!(values, [("binary", &[0xff][..]), ("text", "ä".as_bytes())]);
    }
}
