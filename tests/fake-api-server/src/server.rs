//! The server as a test sees it.

use std::sync::Arc;

use jiff::Timestamp;
use kube::Client;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;

use crate::{
    Kind, Reaction, Request, Rule,
    rule::Rules,
    store::{Key, Snapshot, Store},
    write::complete,
};

/// An API server in memory. Clones share one server.
///
/// It starts with the built-in kinds that the operator uses. A `resource` is the plural name of a kind, such as
/// `secrets`. The methods that read and write objects send no request, so no rule applies to them, and they are not in
/// the log. Watches do report their writes.
#[derive(Clone)]
pub struct ApiServer {
    pub(crate) kinds: Arc<Mutex<Vec<Kind>>>,
    pub(crate) store: Arc<Mutex<Store>>,
    pub(crate) rules: Rules,
    pub(crate) log: Arc<Mutex<Vec<Request>>>,
}

impl Default for ApiServer {
    fn default() -> Self {
        Self {
            kinds: Arc::new(Mutex::new(Kind::built_in())),
            store: Arc::new(Mutex::new(Store::new())),
            rules: Rules::default(),
            log: Arc::default(),
        }
    }
}

impl ApiServer {
    /// Creates a server that also has these kinds, or the kinds of these definitions.
    pub fn with_kinds(kinds: impl IntoIterator<Item = impl Into<Kind>>) -> Self {
        let server = Self::default();
        kinds.into_iter().for_each(|kind| server.install(kind));
        server
    }

    /// Returns a client of this server. Needs a tokio runtime.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(self.clone(), "default")
    }

    /// Adds a kind.
    pub fn install(&self, kind: impl Into<Kind>) {
        self.kinds.lock().push(kind.into());
    }

    /// Removes a kind and its objects.
    pub fn uninstall(&self, resource: &str) {
        self.kinds.lock().retain(|kind| kind.resource != resource);
        let mut store = self.store.lock();
        store.list(resource).into_keys().for_each(|key| store.remove(key));
    }

    /// Returns an object.
    #[must_use]
    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        self.store.lock().get(&Key::new(resource, namespace, name)).map(Arc::unwrap_or_clone)
    }

    /// Returns all objects of a resource, ordered by namespace and name.
    #[must_use]
    pub fn list(&self, resource: &str) -> Vec<Value> {
        self.store.lock().list(resource).into_values().map(Arc::unwrap_or_clone).collect()
    }

    /// Creates or replaces an object, including its status. It always gets a new version.
    ///
    /// The server checks nothing. It keeps the object's `uid`, `creationTimestamp` and higher `generation`.
    pub fn put(&self, resource: &str, object: impl Serialize) {
        let mut object = serde_json::to_value(object).expect("an object is JSON");
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        let name = object["metadata"]["name"].as_str().expect("the object has a name");
        let key = Key::new(resource, namespace, name);
        let kind = self.kind(resource).expect("the kind is installed");
        let mut store = self.store.lock();
        complete(&mut object, &key, &kind, &store);
        store.insert(key, object);
    }

    /// Applies a merge patch to any part of an existing object. If that changes it, writes it like [`Self::put`].
    pub fn patch(&self, resource: &str, namespace: &str, name: &str, patch: &Value) {
        let stored = self.get(resource, namespace, name).expect("the object exists");
        let mut object = stored.clone();
        json_patch::merge(&mut object, patch);
        if object != stored {
            self.put(resource, object);
        }
    }

    /// Deletes an object at once, even if it has finalizers. Does nothing if the object does not exist.
    pub fn delete(&self, resource: &str, namespace: &str, name: &str) {
        self.store.lock().remove(Key::new(resource, namespace, name));
    }

    /// Forgets all past versions. Every open watch ends with status 410, so its client must list again.
    pub fn compact(&self) {
        self.store.lock().compact();
    }

    /// Returns the version of the last write.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.store.lock().version()
    }

    /// Returns a backup of etcd.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.store.lock().snapshot()
    }

    /// Restores etcd as Kubernetes recommends, with `--bump-revision` and `--mark-compacted`: the objects have their old
    /// versions, no version is used a second time, and every open watch ends with status 410.
    pub fn restore(&self, snapshot: Snapshot) {
        self.store.lock().restore(snapshot);
    }

    /// Sets the server's clock, which then stands still. It shows in the metadata of objects, and in the header `Date`.
    pub fn set_time(&self, time: Timestamp) {
        self.store.lock().time = Some(time);
    }

    /// Adds a rule. It sees each request, and returns `None` to let it pass.
    ///
    /// The server asks the oldest rule first. The first reaction other than a delay decides. If there is none, the
    /// server processes the request. A rule may read and write objects, but must not add or remove rules.
    pub fn intercept(&self, rule: impl FnMut(&Request) -> Option<Reaction> + Send + 'static) -> Rule {
        self.rules.add(Box::new(rule))
    }

    /// Adds a rule that reacts to every request that meets the condition.
    pub fn whenever(&self, condition: impl Fn(&Request) -> bool + Send + 'static, reaction: Reaction) -> Rule {
        self.intercept(move |request| condition(request).then(|| reaction.clone()))
    }

    /// Adds a rule that reacts only to the next request that meets the condition.
    pub fn once(&self, condition: impl Fn(&Request) -> bool + Send + 'static, reaction: Reaction) -> Rule {
        let mut reaction = Some(reaction);
        self.intercept(move |request| reaction.take_if(|_| condition(request)))
    }

    /// Returns the log of requests, in the order of their arrival. It includes those that a rule has answered or lost.
    #[must_use]
    pub fn requests(&self) -> Vec<Request> {
        self.log.lock().clone()
    }

    /// Returns the log of requests, and clears it.
    #[expect(clippy::must_use_candidate, reason = "tests also call it only to clear the log")]
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.log.lock())
    }

    pub(crate) fn kind(&self, resource: &str) -> Option<Kind> {
        self.kinds.lock().iter().find(|kind| kind.resource == resource).cloned()
    }
}
