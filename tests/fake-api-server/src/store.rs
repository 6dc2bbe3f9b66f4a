//! The objects and the history of their changes. This is the part that etcd plays for a real server.

use std::{collections::BTreeMap, sync::Arc};

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::watch;

use crate::Failure;

/// The identity of an object. The namespace is empty if the kind has none.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Key {
    pub(crate) resource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(resource: &str, namespace: &str, name: &str) -> Self {
        Self { resource: resource.into(), namespace: namespace.into(), name: name.into() }
    }
}

/// One write. `before` is `None` for a creation, and `after` for a deletion.
pub(crate) struct Change {
    pub(crate) version: u64,
    pub(crate) key: Key,
    pub(crate) before: Option<Arc<Value>>,
    pub(crate) after: Option<Arc<Value>>,
}

/// All objects at one moment, with their versions.
#[derive(Clone)]
pub struct Snapshot(BTreeMap<Key, Arc<Value>>);

/// The objects of all kinds. They share one sequence of versions.
pub(crate) struct Store {
    objects: BTreeMap<Key, Arc<Value>>,
    /// The version of the last write. Watches wait for it to change.
    version: watch::Sender<u64>,
    /// All changes after `compacted_version`, in order.
    history: Vec<Change>,
    compacted_version: u64,
    /// `None`: the server uses the time of the system.
    pub(crate) time: Option<Timestamp>,
}

impl Store {
    pub(crate) fn new() -> Self {
        // In a request, version 0 means "any version".
        Self {
            objects: BTreeMap::new(),
            version: watch::Sender::new(1),
            history: Vec::new(),
            compacted_version: 1,
            time: None,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        *self.version.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<Value>> {
        self.objects.get(key).cloned()
    }

    /// Returns the current objects of a resource.
    pub(crate) fn list(&self, resource: &str) -> BTreeMap<Key, Arc<Value>> {
        let from_first = self.objects.range(Key::new(resource, "", "")..);
        let objects = from_first.take_while(|(key, _)| key.resource == resource);
        objects.map(|(key, object)| (key.clone(), Arc::clone(object))).collect()
    }

    /// Returns the objects that a resource had at this version.
    pub(crate) fn list_at(&self, resource: &str, version: u64) -> Result<BTreeMap<Key, Arc<Value>>, Failure> {
        let mut objects = self.list(resource);
        for change in self.changes_after(resource, version)?.rev() {
            match &change.before {
                Some(before) => objects.insert(change.key.clone(), Arc::clone(before)),
                None => objects.remove(&change.key),
            };
        }
        Ok(objects)
    }

    /// Returns the changes of a resource after this version. Fails if the history no longer has all of them.
    pub(crate) fn changes_after(
        &self,
        resource: &str,
        version: u64,
    ) -> Result<impl DoubleEndedIterator<Item = &Change>, Failure> {
        if version < self.compacted_version {
            return Err(Failure::EXPIRED);
        }
        let first = self.history.partition_point(|change| change.version <= version);
        Ok(self.history[first..].iter().filter(move |change| change.key.resource == resource))
    }

    /// Stores the object with the next version.
    pub(crate) fn insert(&mut self, key: Key, mut object: Value) -> Arc<Value> {
        let version = self.next_version();
        object["metadata"]["resourceVersion"] = version.to_string().into();
        let object = Arc::new(object);
        let before = self.objects.insert(key.clone(), Arc::clone(&object));
        self.history.push(Change { version, key, before, after: Some(Arc::clone(&object)) });
        object
    }

    pub(crate) fn remove(&mut self, key: Key) {
        if let Some(before) = self.objects.remove(&key) {
            let version = self.next_version();
            self.history.push(Change { version, key, before: Some(before), after: None });
        }
    }

    /// Forgets the history. Takes a new version first, so that every version that a client knows is too old.
    pub(crate) fn compact(&mut self) {
        self.compacted_version = self.next_version();
        self.history.clear();
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot(self.objects.clone())
    }

    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        self.objects = snapshot.0;
        self.compact();
    }

    fn next_version(&mut self) -> u64 {
        self.version.send_modify(|version| *version += 1);
        self.version()
    }
}
