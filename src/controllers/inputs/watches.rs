//! Watches the inputs, and tells the controllers which object has changed.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::StreamExt as _;
use kube::{
    ResourceExt as _,
    core::DeserializeGuard,
    runtime::{
        reflector::{self, ObjectRef, Store},
        watcher::Event,
    },
};
use opamp::memory::MemoryBudget;
use opamp_operator_api::ObjectKey;
use tokio::{sync::broadcast, task::JoinSet};

use crate::kubernetes::{Kept, ObjectCache, ObjectChange, Scope, WatchClient, WatchNamespace, Watchable, watch_config};

/// The number of changes that a controller may fall behind. Beyond that, it reconciles all its objects.
const CHANGE_CAPACITY: usize = 4_096;

/// The kind, namespace and name of an object.
pub type InputKey = (String, ObjectKey);

/// Returns the key of an object in kube's stores.
pub fn object_ref<K: Watchable>(key: &ObjectKey) -> ObjectRef<K> {
    ObjectRef::new(&key.name).within(&key.namespace)
}

/// The watches of the leader. They stop when this value is dropped.
pub struct InputWatches {
    client: WatchClient,
    pub scope: Scope,
    /// Receives each created, changed or deleted object, after its cache was updated.
    pub changes: broadcast::Sender<InputKey>,
    pub tasks: JoinSet<()>,
    pub missed_changes: MissedChanges,
}

/// Counts the changes that only a new list has shown. Among them may be a restore of etcd, after which a generation
/// stands for another spec than before.
#[derive(Clone, Default)]
pub struct MissedChanges(Arc<AtomicU64>);

impl MissedChanges {
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    fn record(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl InputWatches {
    pub fn new(client: WatchClient, scope: Scope) -> Self {
        Self {
            client,
            scope,
            changes: broadcast::Sender::new(CHANGE_CAPACITY),
            tasks: JoinSet::new(),
            missed_changes: MissedChanges::default(),
        }
    }

    /// Returns the budget that pays for the inputs.
    pub fn budget(&self) -> &MemoryBudget {
        self.client.budget()
    }

    /// Starts to watch a kind, and waits until it is listed. `apply` updates a cache. It returns the changes, and
    /// whether the cache is complete.
    pub async fn start<K: Watchable, T>(
        &mut self,
        kept: Kept,
        mut apply: impl FnMut(&WatchNamespace, Event<DeserializeGuard<K>>) -> (Vec<ObjectChange<T>>, bool) + Send + 'static,
    ) {
        let sender = self.changes.clone();
        let mut is_complete =
            self.client.watch_guarded(&self.scope, &watch_config(), kept).map(move |(part, event)| {
                let (changes, is_complete) = apply(&part, event);
                for change in changes {
                    // An error means that no controller runs yet.
                    let _ = sender.send((K::kind(&()).into(), change.key));
                }
                is_complete
            });
        while is_complete.next().await == Some(false) {}
        self.tasks.spawn(is_complete.for_each(|_| ready(())));
    }

    /// Returns a store with all objects of a kind. kube's `reflector` cannot fill it: the list of one namespace would
    /// remove the objects of the other namespaces, and those that this version cannot decode.
    pub async fn reflect<K: Watchable>(&mut self) -> Store<K> {
        let (store, mut writer) = reflector::store::<K>();
        writer.apply_watcher_event(&Event::InitDone);
        let mut known = ObjectCache::new(self.scope.parts());
        let missed_changes = self.missed_changes.clone();
        let apply = move |part: &WatchNamespace, event| {
            let is_listed = matches!(event, Event::InitApply(_) | Event::InitDone);
            let insert = |object| decode(object).map(|object| writer.apply_watcher_event(&Event::Apply(object)));
            let changes = known.apply(part, event, insert);
            for deleted in changes.iter().filter(|change| known.get(&change.key).is_none()) {
                if let Some(object) = writer.as_reader().get(&object_ref(&deleted.key)) {
                    writer.apply_watcher_event(&Event::Delete(K::clone(&object)));
                }
            }
            if is_listed && !changes.is_empty() {
                missed_changes.record();
            }
            (changes, known.is_complete())
        };
        self.start(Kept::Content("inputs"), apply).await;
        store
    }
}

/// Returns `None` for an unreadable object, so that its last readable version stays in use. Removes the annotation that
/// is as large as the object itself.
fn decode<K: Watchable>(object: DeserializeGuard<K>) -> Option<K> {
    let mut object = object.0.ok()?;
    object.annotations_mut().remove("kubectl.kubernetes.io/last-applied-configuration");
    Some(object)
}
