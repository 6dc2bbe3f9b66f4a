//! A cache of watched objects. Unlike the store of kube's reflector, it keeps only the needed part of each object.

use std::collections::{BTreeMap, BTreeSet};

use kube::{Resource, ResourceExt, runtime::watcher};
use opamp_operator_api::ObjectKey;

/// The key of an object in an [`ObjectCache`].
pub trait ObjectCacheKey: Clone + Ord {
    /// Returns the key of an object, or `None` if the cache must ignore the object.
    fn of_object(object: &impl Resource) -> Option<Self>;

    /// Returns the namespace of the object.
    fn namespace(&self) -> &str;
}

impl ObjectCacheKey for ObjectKey {
    fn of_object(object: &impl Resource) -> Option<Self> {
        Some(Self::of(object))
    }

    fn namespace(&self) -> &str {
        &self.namespace
    }
}

/// What one watch covers: a namespace, or all namespaces if `None`.
pub type WatchNamespace = Option<String>;

/// An object that was created, changed or deleted.
#[derive(Debug, Eq, PartialEq)]
pub struct ObjectChange<T, Key = ObjectKey> {
    /// The object's key.
    pub key: Key,
    /// The state that was known before.
    pub previous: Option<T>,
}

#[derive(Debug)]
struct CachedObject<T> {
    version: Box<str>,
    object: T,
}

/// The objects of one kind, from one or several watches.
#[derive(Debug)]
pub struct ObjectCache<T, Key = ObjectKey> {
    known: BTreeMap<Key, CachedObject<T>>,
    /// For each watch, the objects in its current list so far.
    listings: BTreeMap<WatchNamespace, BTreeSet<Key>>,
    unlisted: BTreeSet<WatchNamespace>,
}

impl<T, Key: ObjectCacheKey> ObjectCache<T, Key> {
    /// Creates an empty cache. It is complete once each of the parts was listed.
    #[must_use]
    pub fn new(parts: impl IntoIterator<Item = WatchNamespace>) -> Self {
        Self { known: BTreeMap::new(), listings: BTreeMap::new(), unlisted: parts.into_iter().collect() }
    }

    /// Processes an event of the watch on `part`. Returns the objects that changed. An object has not changed if a new
    /// list contains it with the same `resourceVersion`. An object was deleted if a new list does not contain it; no
    /// other event reports this. If `reduce` returns `None`, the cache keeps the previous state of the object.
    pub fn apply<K: Resource>(
        &mut self,
        part: &WatchNamespace,
        event: watcher::Event<K>,
        reduce: impl FnOnce(K) -> Option<T>,
    ) -> Vec<ObjectChange<T, Key>> {
        match event {
            watcher::Event::Init => {
                self.listings.insert(part.clone(), BTreeSet::new());
                Vec::new()
            }
            watcher::Event::InitApply(object) => {
                let listing = self.listings.entry(part.clone()).or_default();
                if let Some(key) = Key::of_object(&object) {
                    listing.insert(key);
                }
                self.insert(object, reduce)
            }
            watcher::Event::InitDone => self.finish_list(part),
            watcher::Event::Apply(object) => self.insert(object, reduce),
            watcher::Event::Delete(object) => {
                Key::of_object(&object).and_then(|key| self.remove(key)).into_iter().collect()
            }
        }
    }

    fn insert<K: Resource>(&mut self, object: K, reduce: impl FnOnce(K) -> Option<T>) -> Vec<ObjectChange<T, Key>> {
        let Some(key) = Key::of_object(&object) else { return Vec::new() };
        let version = object.resource_version().unwrap_or_default().into_boxed_str();
        if self.known.get(&key).is_some_and(|known| known.version == version) {
            return Vec::new();
        }
        let Some(object) = reduce(object) else { return Vec::new() };
        let previous = self.known.insert(key.clone(), CachedObject { version, object });
        vec![ObjectChange { key, previous: previous.map(|known| known.object) }]
    }

    fn remove(&mut self, key: Key) -> Option<ObjectChange<T, Key>> {
        let known = self.known.remove(&key)?;
        Some(ObjectChange { key, previous: Some(known.object) })
    }

    fn finish_list(&mut self, part: &WatchNamespace) -> Vec<ObjectChange<T, Key>> {
        self.unlisted.remove(part);
        let listed = self.listings.remove(part).unwrap_or_default();
        let is_covered = |key: &Key| part.as_ref().is_none_or(|namespace| key.namespace() == namespace);
        let deleted: Vec<_> =
            self.known.keys().filter(|key| is_covered(key) && !listed.contains(key)).cloned().collect();
        deleted.into_iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Returns whether every part was listed at least once. Before that, a missing object may still exist.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unlisted.is_empty()
    }

    /// Returns the known state of an object.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<&T> {
        self.known.get(key).map(|known| &known.object)
    }

    /// Returns the known state of an object, so that the caller can extend it.
    pub fn get_mut(&mut self, key: &Key) -> Option<&mut T> {
        self.known.get_mut(key).map(|known| &mut known.object)
    }

    /// Returns the `resourceVersion` of an object.
    #[must_use]
    pub fn version(&self, key: &Key) -> Option<&str> {
        self.known.get(key).map(|known| &*known.version)
    }

    /// Iterates over all objects.
    #[must_use]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Key, &T)> {
        self.known.iter().map(|(key, known)| (key, &known.object))
    }

    /// Iterates over all objects, to change them.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.known.values_mut().map(|known| &mut known.object)
    }

    /// Iterates over the objects from this key on.
    pub fn iter_from(&self, first: Key) -> impl Iterator<Item = (&Key, &T)> {
        self.known.range(first..).map(|(key, known)| (key, &known.object))
    }
}

impl<T> ObjectCache<T> {
    /// Returns the objects of a namespace whose names start with `prefix`, sorted by name.
    pub fn with_name_prefix<'a>(
        &'a self,
        namespace: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a T)> {
        self.iter_from(ObjectKey::new(namespace, prefix))
            .take_while(move |(key, _)| key.namespace == namespace && key.name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::runtime::watcher::Event::{Apply, Delete, Init, InitApply, InitDone};

    use super::*;

    fn config_map(namespace: &str, name: &str, version: &str) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some(namespace.into());
        object.metadata.name = Some(name.into());
        object.metadata.resource_version = Some(version.into());
        object
    }

    fn names(changes: &[ObjectChange<()>]) -> Vec<&str> {
        changes.iter().map(|change| change.key.name.as_str()).collect()
    }

    #[test]
    fn new_list_removes_missing_objects() {
        let mut cache = ObjectCache::new([None]);
        let mut apply = |event, expected: &[&str], case: &str| {
            assert_eq!(names(&cache.apply(&None, event, |_: ConfigMap| Some(()))), expected, "{case}");
        };
        apply(Init, &[], "a list begins");
        apply(InitApply(config_map("shop", "rules", "1")), &["rules"], "listed");
        apply(Init, &[], "the list was interrupted");
        apply(InitApply(config_map("shop", "rules", "1")), &[], "listed again without a change");
        apply(InitApply(config_map("shop", "routes", "2")), &["routes"], "listed too");
        apply(InitDone, &[], "all are there");
        apply(Apply(config_map("shop", "rules", "3")), &["rules"], "changed");
        apply(Delete(config_map("shop", "unknown", "4")), &[], "never known");
        apply(Init, &[], "a new list");
        apply(InitApply(config_map("shop", "rules", "3")), &[], "still there");
        apply(InitDone, &["routes"], "gone meanwhile");
    }

    #[test]
    fn list_of_one_namespace_keeps_the_objects_of_others() {
        let (shop, bank) = (Some("shop".to_owned()), Some("bank".to_owned()));
        let mut cache = ObjectCache::new([shop.clone(), bank.clone()]);
        cache.apply(&shop, Init, |_: ConfigMap| Some(()));
        cache.apply(&shop, InitApply(config_map("shop", "rules", "1")), |_| Some(()));
        cache.apply(&bank, Init, |_: ConfigMap| Some(()));
        cache.apply(&bank, InitDone, |_: ConfigMap| Some(()));
        assert!(!cache.is_complete());
        cache.apply(&shop, InitDone, |_: ConfigMap| Some(()));
        assert!(cache.is_complete());
        assert_eq!(cache.get(&ObjectKey::new("shop", "rules")), Some(&()));
    }

    #[test]
    fn finds_objects_by_name_prefix() {
        let mut cache = ObjectCache::new([None]);
        for (namespace, name) in [("shop", "a"), ("shop", "b-1"), ("shop", "b-2"), ("shop", "c"), ("zoo", "b-3")] {
            cache.apply(&None, Apply(config_map(namespace, name, "1")), |_| Some(()));
        }
        let found: Vec<_> = cache.with_name_prefix("shop", "b-").map(|(key, ())| key.name.as_str()).collect();
        assert_eq!(found, ["b-1", "b-2"]);
    }
}
