//! Runs kube's `Controller` for one kind, and remembers what it needs between two reconciles of an object.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::Duration,
};

use futures::{Stream, StreamExt as _, stream};
use kube::{
    Resource, ResourceExt as _,
    runtime::{
        Controller,
        controller::{self, Action},
        reflector::{ObjectRef, Store},
    },
};
use opamp::shares::ShareKey;
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::revisions::{
    compile::FleetInput,
    references::{ResolvedReferences, UnresolvedReference},
};
use opamp_server::work::{Concurrency, FairQueue, Turn, in_background};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::{
    sync::{broadcast, watch},
    time::Instant,
};
use tokio_stream::wrappers::BroadcastStream;

use super::{
    context::Context,
    inputs::{
        InputSnapshot, InputVersions,
        debounce::Debounce,
        watches::{InputKey, InputWatches, object_ref},
    },
    metrics::ControllerMetrics,
};
use crate::kubernetes::{RequestError, Watchable};

/// Interval between reconciles of an unchanged object. No event reports a granted permission, or that an agent has
/// been disconnected for a minute. Such a reconcile normally compiles nothing and sends no request.
pub const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent reconciles of one kind. After a start, all objects are due at once. With more requests,
/// the API server would also refuse those for the status of agents.
pub const CONCURRENCY: usize = 5;

/// [`CONCURRENCY`] applies to each namespace. Two more turns stay for the others, so that they do not wait for its slow
/// reconciles.
const TURNS: Concurrency = Concurrency { client: CONCURRENCY, namespace: CONCURRENCY, total: CONCURRENCY + 2 };
/// Minimum time between two writes for an object. By then, the watch has normally shown the first one.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The retry delay starts at [`WRITE_INTERVAL`], and doubles up to this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Why a reconcile has ended early.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The operator cannot store a Secret until a user removes the cause. Contains the name and the cause.
    #[error("cannot store Secret {0}: {1}")]
    NotStored(String, String),
    /// The reconcile must wait, because its inputs have just changed or the object was just written.
    #[error("postponed by {0:?}")]
    Postponed(Duration),
}

/// When to reconcile an object again, or why its reconcile has failed.
pub type ReconcileResult = Result<Action, ReconcileError>;

/// All objects of the kind `K`. `R` is the result that a reconcile computes from the inputs of an object.
pub struct ReconciledObjects<K: Watchable, R> {
    pub store: Store<K>,
    states: Arc<Mutex<BTreeMap<ObjectKey, ReconcileState<R>>>>,
    changes: broadcast::Sender<InputKey>,
    metrics: ControllerMetrics,
    heavy_work: FairQueue,
    /// The objects whose reconciles overtake those of all others.
    urgent: watch::Sender<BTreeSet<ObjectKey>>,
}

struct ReconcileState<R> {
    inputs: Option<InputSnapshot>,
    /// The result of the inputs, and when it expires.
    result: Option<(Arc<R>, Option<Instant>)>,
    /// The `resourceVersion` with the last complete status, and the inputs and the result that this status shows.
    reported: Option<(Option<String>, InputVersions, Arc<R>)>,
    debounce: Debounce,
    next_write: Option<Instant>,
    retry_delay: Duration,
}

impl<K: Watchable, R: Send + Sync + 'static> ReconciledObjects<K, R> {
    /// Starts the watch, and waits until the objects are listed.
    pub async fn watch(watches: &mut InputWatches, replica: &Context) -> Self {
        let store = watches.reflect().await;
        Self {
            store,
            states: Arc::default(),
            changes: watches.changes.clone(),
            metrics: replica.metrics.clone(),
            heavy_work: replica.fleet_cache.heavy_work.clone(),
            urgent: watch::Sender::default(),
        }
    }

    /// Runs the controller. It reconciles an object at the start, when the object or a tracked input changes, and when
    /// `triggers` names it.
    pub async fn run<C: Send + Sync + 'static, F: Future<Output = ReconcileResult> + Send + 'static>(
        &self,
        triggers: impl Stream<Item = Vec<ObjectKey>> + Send + 'static,
        reconcile: impl Fn(Arc<K>, Arc<C>) -> F + Clone + Send + 'static,
        context: &Arc<C>,
    ) {
        let states = Arc::clone(&self.states);
        let store = self.store.clone();
        let affected = BroadcastStream::new(self.changes.subscribe()).map(move |changed| {
            // The controller has missed changes, and one of them may be a new object.
            let Ok(changed) = changed else {
                return all_keys(&store);
            };
            let states = states.lock();
            let tracks = |inputs: &&InputSnapshot| inputs.tracked.contains_key(&changed);
            let readers = states.values().filter_map(|state| state.inputs.as_ref()).filter(tracks);
            let mut affected: Vec<ObjectKey> = readers.map(|inputs| inputs.object.clone()).collect();
            let (kind, key) = &changed;
            if *kind == K::kind(&()) {
                affected.push(key.clone());
            }
            affected
        });
        let turns = Turns {
            ordinary: FairQueue::new(TURNS),
            overtaking: FairQueue::new(TURNS),
            urgent: self.urgent.subscribe(),
        };
        let store = self.store.clone();
        let in_turn = move |object: Arc<K>, context| {
            let turns = turns.clone();
            let store = store.clone();
            let reconcile = reconcile.clone();
            async move {
                let key = ObjectKey::of(&*object);
                let _turn = turns.wait(&key).await;
                // The object may have changed while it waited.
                let Some(object) = store.get(&object_ref(&key)) else { return Ok(Action::requeue(Duration::ZERO)) };
                Box::pin(reconcile(object, context)).await
            }
        };
        let keys = stream::once(ready(all_keys(&self.store))).chain(stream::select(affected, triggers));
        let mut results = Box::pin(
            Controller::for_stream(stream::pending(), self.store.clone())
                .reconcile_on(keys.flat_map(stream::iter).map(|key| object_ref(&key)))
                .run(in_turn, |object, error, _| self.retry(&ObjectKey::of(&*object), error), Arc::clone(context)),
        );
        while let Some(result) = results.next().await {
            if let Err(controller::Error::ObjectNotFound(deleted)) = result {
                let ObjectRef { namespace, name, .. } = *deleted;
                self.states.lock().remove(&ObjectKey::new(namespace.unwrap_or_default(), name));
            }
        }
    }

    /// Names the objects that must not wait for the reconciles of others.
    pub fn set_urgent(&self, objects: BTreeSet<ObjectKey>) {
        self.urgent.send_if_modified(|urgent| {
            let has_more = !objects.is_subset(urgent);
            *urgent = objects;
            has_more
        });
    }

    fn retry(&self, object: &ObjectKey, error: &ReconcileError) -> Action {
        match error {
            ReconcileError::Postponed(delay) => return Action::requeue(*delay),
            ReconcileError::Request(error) if error.is_outdated() => return Action::requeue(WRITE_INTERVAL),
            ReconcileError::Request(_) | ReconcileError::NotStored(..) => {}
        }
        tracing::warn!(kind = %K::kind(&()), %object, %error, "reconcile failed; retrying");
        let mut state = self.state(object);
        state.retry_delay = (state.retry_delay * 2).clamp(WRITE_INTERVAL, MAX_RETRY_DELAY);
        Action::requeue(state.retry_delay)
    }

    /// Records the inputs of a reconcile. Returns how long it must wait.
    fn debounce(&self, inputs: &InputSnapshot) -> Option<Duration> {
        let mut state = self.state(&inputs.object);
        let now = Instant::now();
        if state.inputs.replace(inputs.clone()).is_none_or(|previous| !previous.has_same_inputs(inputs)) {
            state.debounce.record_change(now);
            state.result = None;
        }
        state.debounce.deadline().filter(|time| *time > now).map(|time| time - now)
    }

    /// Postpones the reconcile of an object that was just written.
    pub fn check_write_interval(&self, object: &ObjectKey) -> Result<(), ReconcileError> {
        let now = Instant::now();
        let next_write = self.state(object).next_write.filter(|time| *time > now);
        next_write.map_or(Ok(()), |time| Err(ReconcileError::Postponed(time - now)))
    }

    /// Returns the result of these inputs, if it is known and has not expired.
    pub fn known_result(&self, inputs: &InputSnapshot) -> Option<Arc<R>> {
        let state = self.state(&inputs.object);
        let (result, expiry) = state.result.as_ref()?;
        let is_current = state.inputs.as_ref()?.has_same_inputs(inputs);
        (is_current && expiry.is_none_or(|time| Instant::now() < time)).then(|| Arc::clone(result))
    }

    /// Returns the result of the inputs. If they have changed, resolves their references and calls `compute` on another
    /// thread, because a large configuration takes seconds. Postpones the reconcile until the inputs have stopped
    /// changing.
    pub async fn compute(
        &self,
        inputs: &InputSnapshot,
        compute: impl FnOnce(&ResolvedReferences) -> R + Send + 'static,
    ) -> Result<Arc<R>, ReconcileError> {
        if let Some(delay) = self.debounce(inputs) {
            return Err(ReconcileError::Postponed(delay));
        }
        if let Some(result) = self.known_result(inputs) {
            return Ok(result);
        }
        self.state(&inputs.object).debounce = Debounce::default();
        let references = inputs.resolve(&inputs.references).await?;
        let is_unreadable = references.values().any(|value| matches!(value, Err(UnresolvedReference::Unreadable(_))));
        let turn = self.heavy_work.turn(share_key(&inputs.object)).await;
        let work = move || {
            // The work goes on if the caller stops waiting.
            let _turn = turn;
            compute(&references)
        };
        let result = Arc::new(in_background(work).await);
        self.set_result(&inputs.object, Arc::clone(&result), is_unreadable.then_some(RESYNC_INTERVAL));
        Ok(result)
    }

    /// Stores the result of an object until an input changes or `lifetime` has passed.
    pub fn set_result(&self, object: &ObjectKey, result: Arc<R>, lifetime: Option<Duration>) {
        self.state(object).result = Some((result, lifetime.map(|lifetime| Instant::now() + lifetime)));
    }

    /// Computes the result of an object again after this time at the latest.
    pub fn limit_lifetime(&self, object: &ObjectKey, lifetime: Duration) {
        if let Some((_, expiry)) = &mut self.state(object).result {
            expiry.get_or_insert_with(|| Instant::now() + lifetime);
        }
    }

    /// Records the outcome of the writes for an object, and delays its next write.
    pub fn finish_write(&self, object: &K, result: Result<(), ReconcileError>) -> ReconcileResult {
        let outcome = match &result {
            Ok(()) => "Applied",
            Err(ReconcileError::Request(error)) if error.is_outdated() => "Outdated",
            Err(_) => "Failed",
        };
        self.metrics.plans.get_or_create(&[("kind", K::kind(&()).into()), ("outcome", outcome.into())]).inc();
        let mut state = self.state(&ObjectKey::of(object));
        state.next_write = Some(Instant::now() + WRITE_INTERVAL);
        result?;
        state.retry_delay = Duration::ZERO;
        Ok(Action::requeue(WRITE_INTERVAL))
    }

    fn state(&self, object: &ObjectKey) -> MappedMutexGuard<'_, ReconcileState<R>> {
        let new = ReconcileState {
            inputs: None,
            result: None,
            reported: None,
            debounce: Debounce::default(),
            next_write: None,
            retry_delay: Duration::ZERO,
        };
        MutexGuard::map(self.states.lock(), |states| states.entry(object.clone()).or_insert(new))
    }
}

impl<R: Send + Sync + 'static> ReconciledObjects<AgentFleet, R> {
    /// Returns the objects of a kind that a fleet names, whenever the fleet changes.
    pub fn named_objects<K: FleetInput>(&self) -> impl Stream<Item = Vec<ObjectKey>> + use<K, R> {
        let store = self.store.clone();
        BroadcastStream::new(self.changes.subscribe()).flat_map(stream::iter).map(move |(kind, key)| {
            if kind != AgentFleet::kind(&()) {
                return Vec::new();
            }
            let Some(fleet) = store.get(&object_ref(&key)) else { return Vec::new() };
            K::named_by(&fleet.spec).into_iter().map(|name| ObjectKey::new(&key.namespace, name)).collect()
        })
    }

    /// Records that the status in this version of a fleet shows the current result. Notifies the other controllers,
    /// because no watch event does so if the status has stayed the same.
    pub fn mark_reported(&self, fleet: &AgentFleet) {
        let mut state = self.state(&ObjectKey::of(fleet));
        let Some((inputs, (result, _))) = state.inputs.as_ref().zip(state.result.clone()) else { return };
        let version = fleet.resource_version();
        let inputs = inputs.versions.clone();
        if state.reported.as_ref().is_none_or(|(reported, used, _)| *reported != version || *used != inputs) {
            // This cannot fail, because the controller of fleets is a receiver.
            let _ = self.changes.send((AgentFleet::kind(&()).into(), ObjectKey::of(fleet)));
        }
        state.reported = Some((version, inputs, result));
    }

    /// Returns the result that the status of a fleet shows, if the result is based on these versions of its inputs.
    pub fn reported(&self, fleet: &AgentFleet, inputs: &InputVersions) -> Option<Arc<R>> {
        let states = self.states.lock();
        let (version, used, result) = states.get(&ObjectKey::of(fleet))?.reported.as_ref()?;
        let is_current = inputs.iter().all(|(input, version)| used.get(input) == Some(version));
        (is_current && *version == fleet.resource_version()).then(|| Arc::clone(result))
    }
}

/// The queues in which reconciles wait.
#[derive(Clone)]
struct Turns {
    ordinary: FairQueue,
    overtaking: FairQueue,
    urgent: watch::Receiver<BTreeSet<ObjectKey>>,
}

impl Turns {
    /// Waits for the turn of an object. It may become urgent while it waits.
    async fn wait(mut self, object: &ObjectKey) -> Turn {
        let overtake = async {
            if self.urgent.wait_for(|urgent| urgent.contains(object)).await.is_err() {
                std::future::pending::<()>().await;
            }
            self.overtaking.turn(share_key(object)).await
        };
        tokio::select! {
            turn = self.ordinary.turn(share_key(object)) => turn,
            turn = overtake => turn,
        }
    }
}

/// Returns the key under which the leader works for the namespace of an object, and keeps its results.
pub fn share_key(object: &ObjectKey) -> ShareKey {
    ShareKey::of("controllers", Some(&object.namespace))
}

/// Returns the keys of all objects in order. The order of the store differs in each process.
pub fn all_keys<K: Resource<DynamicType = ()> + Clone>(store: &Store<K>) -> Vec<ObjectKey> {
    let mut keys: Vec<_> = store.state().iter().map(|object| ObjectKey::of(&**object)).collect();
    keys.sort_unstable();
    keys
}
