//! The fleets as this replica serves them. Watches fleets and their credentials, loads their revisions, and replaces the
//! whole [`FleetSnapshot`] for each change.

pub mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt as _};
use opamp::{
    memory::{MemoryAccount, OverBudget, decoded_json_bytes},
    shares::ShareKey,
};
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::{
    data_flow::tracker::Precision,
    fleets::{
        Contact,
        assignment::FleetSnapshot,
        fleet::{FleetEntry, Policy},
        offers::remote_config::LoadedRevision,
    },
    revisions::{
        credentials::CREDENTIALS_TYPE,
        revision::{Revision, RevisionHash},
        revision_secret::{RevisionError, canonical_form},
    },
};
use opamp_server::work::{Concurrency, FairQueue, in_background};
use parking_lot::Mutex;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use tokio::{
    sync::{mpsc, watch},
    time::{interval, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    fleet_cache::store::{FleetStore, RevisionKey, RevisionMismatch},
    kubernetes::{Kept, RequestError, Scope, WatchBackoff, WatchClient, watch_config},
};

/// How many revisions are read at the same time. This starts a replica quickly, and leaves capacity for status updates
/// and for other namespaces.
const READ_CONCURRENCY: Concurrency = Concurrency { client: 4, namespace: 4, total: 8 };
/// Number of fast attempts to read a revision, at most about a second apart. They are enough for a Secret that is being
/// recreated, or an API server that is about to return.
const QUICK_ATTEMPTS: u32 = 20;
/// The pause between later attempts, so that a permanently missing Secret does not keep the API server busy.
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The pause after a revision or credentials did not fit into the memory.
const OVER_BUDGET_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Timeout for one read.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of events that are processed before a new snapshot is published.
const MAX_EVENTS_PER_SNAPSHOT: usize = 256;
/// Maximum number of queued requests to read a fleet again. Further requests are dropped, because the watch also
/// delivers the new state.
const MAX_REFRESH_REQUESTS: usize = 64;

/// Shares the current snapshot of all fleets with the other modules.
#[derive(Debug)]
pub struct FleetCache {
    snapshot: ArcSwap<FleetSnapshot>,
    objects: watch::Sender<Vec<Arc<AgentFleet>>>,
    /// By the UID of the fleet. It is not in the snapshot, because no offer depends on it.
    precisions: ArcSwap<BTreeMap<String, Precision>>,
    policy: Policy,
    /// Locked while the snapshot is replaced, because two tasks do so.
    contact: Mutex<Contact>,
    generation: watch::Sender<u64>,
    synced: watch::Sender<bool>,
    refresh_requests: mpsc::Sender<ObjectKey>,
    /// The missing revisions that did not fit into the memory.
    over_budget: Mutex<BTreeSet<RevisionKey>>,
    /// The turns in which this replica compiles and loads revisions.
    pub heavy_work: FairQueue,
}

impl FleetCache {
    fn new(policy: Policy) -> (Arc<Self>, mpsc::Receiver<ObjectKey>) {
        let (refresh_requests, receiver) = mpsc::channel(MAX_REFRESH_REQUESTS);
        let snapshot = ArcSwap::from_pointee(FleetSnapshot::new(Vec::new(), policy.clone(), 0));
        let generation = watch::Sender::new(0);
        let synced = watch::Sender::new(false);
        let objects = watch::Sender::default();
        let over_budget = Mutex::default();
        let heavy_work = FairQueue::new(Concurrency::HEAVY);
        (
            Arc::new(Self {
                snapshot,
                objects,
                precisions: ArcSwap::default(),
                policy,
                contact: Mutex::default(),
                generation,
                synced,
                refresh_requests,
                over_budget,
                heavy_work,
            }),
            receiver,
        )
    }

    /// Creates a cache of these fleets that is not updated from the API server.
    #[must_use]
    pub fn fixed(fleets: Vec<Arc<FleetEntry>>, policy: Policy) -> Arc<Self> {
        let (handle, _) = Self::new(policy);
        handle.publish(fleets);
        handle.synced.send_replace(true);
        handle
    }

    /// Returns the current snapshot.
    #[must_use]
    pub fn load(&self) -> Arc<FleetSnapshot> {
        self.snapshot.load_full()
    }

    /// Returns the objects of all fleets. Unlike the snapshot, they also change with counters and conditions.
    #[must_use]
    pub fn objects(&self) -> watch::Receiver<Vec<Arc<AgentFleet>>> {
        self.objects.subscribe()
    }

    /// Returns for the UID of each fleet how soon the leader must hear of the counters of its agents.
    #[must_use]
    pub fn precisions(&self) -> Arc<BTreeMap<String, Precision>> {
        self.precisions.load_full()
    }

    /// Replaces the objects, and what follows from their counters.
    pub fn publish_objects(&self, fleets: Vec<Arc<AgentFleet>>) {
        let precisions = fleets.iter().filter_map(|fleet| Some((fleet.uid()?, Precision::of(fleet))));
        self.precisions.store(Arc::new(precisions.collect()));
        self.objects.send_replace(fleets);
    }

    /// Returns a receiver that is notified of each new snapshot.
    #[must_use]
    pub fn generation(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Returns a receiver that becomes `true` once all fleets and credentials are listed, and each referenced revision
    /// was read or a read has failed. It then stays `true`.
    #[must_use]
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Requests to read a fleet again. This is needed if an agent was already served a later rollout epoch than
    /// this replica knows.
    pub fn request_refresh(&self, namespace: &str, name: &str) {
        if self.refresh_requests.try_send(ObjectKey::new(namespace, name)).is_err() {
            tracing::debug!(namespace, fleet = name, "refresh queue is full; waiting for the watch instead");
        }
    }

    /// Returns whether a revision of this fleet does not fit into the memory of this replica.
    #[must_use]
    pub fn is_over_budget(&self, fleet: &ObjectKey) -> bool {
        self.over_budget.lock().iter().any(|revision| revision.fleet == *fleet)
    }

    /// Replaces the snapshot and notifies all receivers.
    pub fn publish(&self, fleets: Vec<Arc<FleetEntry>>) {
        let contact = self.contact.lock();
        self.replace(fleets, *contact, self.load().generation() + 1);
    }

    /// Returns whether this replica is cut off.
    #[must_use]
    pub fn contact(&self) -> Contact {
        *self.contact.lock()
    }

    /// Records whether this replica is cut off.
    pub fn set_contact(&self, next: Contact) {
        let mut contact = self.contact.lock();
        *contact = next;
        let snapshot = self.load();
        // It matters only during a rollout, and a new generation makes the bridge look at every agent.
        let is_rolling_out = snapshot.iter().any(|fleet| fleet.is_rolling_out());
        self.replace(snapshot.iter().cloned().collect(), next, snapshot.generation() + u64::from(is_rolling_out));
    }

    fn replace(&self, fleets: Vec<Arc<FleetEntry>>, contact: Contact, generation: u64) {
        let snapshot = FleetSnapshot::new(fleets, self.policy.clone(), generation).with_contact(contact);
        self.snapshot.store(Arc::new(snapshot));
        self.generation.send_if_modified(|current| std::mem::replace(current, generation) != generation);
    }
}

/// Metrics of the cache.
#[derive(Clone, Debug, Default)]
pub struct FleetMetrics {
    fleets: Gauge,
    revisions_missing: Gauge,
}

impl FleetMetrics {
    /// Creates the metrics and registers them.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("fleets", "Fleets that this replica serves", metrics.fleets.clone());
        registry.register(
            "revisions_missing",
            "Revisions that fleets reference but this replica has not loaded; agents keep their current offer",
            metrics.revisions_missing.clone(),
        );
        metrics
    }
}

/// Error returned when a revision cannot be read.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the Secret does not hold a revision: {0}")]
    Revision(#[from] RevisionError),
    #[error(transparent)]
    Mismatch(#[from] RevisionMismatch),
    #[error("the revision does not fit into its namespace: {0}")]
    OverBudget(#[from] OverBudget),
}

/// Returns the delay before the next attempt to read a revision.
fn retry_delay(failures: u32) -> Duration {
    if failures <= QUICK_ATTEMPTS
        && let Some(quick) = WatchBackoff.next()
    {
        return quick;
    }
    SLOW_RETRY_DELAY.mul_f64(rand::random_range(0.75..=1.25))
}

type ReadResult = Result<Arc<LoadedRevision>, ReadError>;

/// The task that updates a [`FleetCache`].
pub struct FleetWatcher {
    watches: WatchClient,
    scope: Scope,
    handle: Arc<FleetCache>,
    refresh_requests: mpsc::Receiver<ObjectKey>,
    metrics: FleetMetrics,
    store: FleetStore,
    read_turns: FairQueue,
    /// Revisions that are being read or waiting for a retry.
    reading: BTreeSet<RevisionKey>,
    /// The number of failed reads of each missing revision. Such revisions do not delay readiness.
    failures: BTreeMap<RevisionKey, u32>,
}

impl FleetWatcher {
    /// Creates a watcher for the fleets in scope, and the cache that it updates.
    #[must_use]
    pub fn new(watches: WatchClient, scope: Scope, policy: Policy, metrics: FleetMetrics) -> (Self, Arc<FleetCache>) {
        let (handle, refresh_requests) = FleetCache::new(policy);
        let store = FleetStore::new(&scope.parts(), watches.budget().clone());
        let fleets = Self {
            watches,
            scope,
            handle: Arc::clone(&handle),
            refresh_requests,
            metrics,
            store,
            read_turns: FairQueue::new(READ_CONCURRENCY),
            reading: BTreeSet::new(),
            failures: BTreeMap::new(),
        };
        (fleets, handle)
    }

    /// Runs until `stop` is cancelled. If the API server is unavailable, the last snapshot stays in use.
    pub async fn run(mut self, stop: CancellationToken) {
        // Credentials are watched with their data. A field selector for their type excludes all other Secrets.
        let of_type = watch_config().fields(&format!("type={CREDENTIALS_TYPE}"));
        let mut credentials = self
            .watches
            .watch_scope::<Secret>(&self.scope, &of_type, Kept::Content("credentials"))
            .ready_chunks(MAX_EVENTS_PER_SNAPSHOT);
        let mut events = self
            .watches
            .watch_guarded::<AgentFleet>(&self.scope, &watch_config(), Kept::Content("fleets"))
            .ready_chunks(MAX_EVENTS_PER_SNAPSHOT);
        let mut reads = FuturesUnordered::new();
        let mut fleets = FuturesUnordered::new();
        let mut retries = interval(OVER_BUDGET_RETRY_DELAY);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                Some(events) = events.next() => {
                    for (part, event) in events {
                        self.store.apply(&part, event);
                    }
                }
                Some(events) = credentials.next() => {
                    for (part, event) in events {
                        self.store.apply_credentials(&part, event);
                    }
                }
                _ = retries.tick() => {
                    if !self.store.retry_credentials() {
                        continue;
                    }
                }
                Some((key, result)) = reads.next(), if !reads.is_empty() => self.finish_read(&key, result),
                // Each agent of a fleet may send a request, so read one fleet at a time.
                Some(fleet) = self.refresh_requests.recv(), if fleets.is_empty() => fleets.push(self.read_fleet(fleet)),
                Some(fleet) = fleets.next(), if !fleets.is_empty() => {
                    if let Some(fleet) = fleet {
                        self.store.refresh(fleet);
                    }
                }
            }
            for key in self.store.missing() {
                if self.reading.insert(key.clone()) {
                    reads.push(self.read(key));
                }
            }
            self.publish();
        }
    }

    /// Reads a revision. Waits first if a previous attempt failed.
    fn read(&self, key: RevisionKey) -> impl Future<Output = (RevisionKey, ReadResult)> + Send + use<> {
        let secrets = Api::<Secret>::namespaced(self.watches.client().clone(), &key.fleet.namespace);
        let reads = self.read_turns.clone();
        let loads = self.handle.heavy_work.clone();
        let account = self.watches.budget().account(ShareKey::of("revisions", Some(&key.fleet.namespace)));
        let mut delay = self.failures.get(&key).map_or(Duration::ZERO, |failures| retry_delay(*failures));
        if self.handle.over_budget.lock().contains(&key) {
            delay = OVER_BUDGET_RETRY_DELAY;
        }
        async move {
            tokio::time::sleep(delay).await;
            let _turn = reads.turn(account.key()).await;
            let result = read_revision(&secrets, &key, account, &loads).await;
            (key, result)
        }
    }

    /// Processes the result of a read. A failed read is repeated while the revision is missing.
    fn finish_read(&mut self, key: &RevisionKey, result: ReadResult) {
        self.reading.remove(key);
        let namespace = key.fleet.namespace.as_str();
        let fleet = key.fleet.name.as_str();
        match result.and_then(|revision| Ok(self.store.insert_revision(key, revision)?)) {
            Ok(()) => tracing::info!(namespace, fleet, revision = key.short_hash, "revision loaded"),
            Err(error) => {
                if matches!(error, ReadError::OverBudget(_)) {
                    self.handle.over_budget.lock().insert(key.clone());
                }
                let failures = self.failures.entry(key.clone()).or_default();
                *failures += 1;
                if *failures == 1 {
                    tracing::warn!(namespace, fleet, revision = key.short_hash, %error, "cannot read revision; agents keep their current offer");
                }
            }
        }
    }

    fn read_fleet(&self, key: ObjectKey) -> impl Future<Output = Option<AgentFleet>> + Send + use<> {
        let fleets = Api::<AgentFleet>::namespaced(self.watches.client().clone(), &key.namespace);
        // After a failure, the watch delivers the new state, and logs an outage.
        async move { timeout(READ_TIMEOUT, fleets.get(&key.name)).await.ok()?.ok() }
    }

    fn publish(&mut self) {
        self.handle.publish_objects(self.store.objects());
        if let Some(fleets) = self.store.take_changes() {
            self.metrics.fleets.set(i64::try_from(fleets.len()).unwrap_or(i64::MAX));
            self.handle.publish(fleets);
        }
        let missing = self.store.missing();
        self.failures.retain(|key, _| missing.contains(key));
        self.handle.over_budget.lock().retain(|key| missing.contains(key));
        self.metrics.revisions_missing.set(i64::try_from(missing.len()).unwrap_or(i64::MAX));
        if !*self.handle.synced.borrow() && self.store.is_complete() && missing.len() == self.failures.len() {
            tracing::info!(fleets = self.handle.load().iter().count(), "all fleets are loaded");
            self.handle.synced.send_replace(true);
        }
    }
}

async fn read_revision(
    secrets: &Api<Secret>,
    key: &RevisionKey,
    account: MemoryAccount,
    loads: &FairQueue,
) -> ReadResult {
    let secret = timeout(READ_TIMEOUT, secrets.get(&key.secret_name())).await.map_err(|_| RequestError::NoAnswer)?;
    let secret = secret.map_err(RequestError::from)?;
    let short_hash = key.short_hash.clone();
    let _turn = loads.turn(account.key()).await;
    // A large revision would block the sessions that run on this thread.
    in_background(move || load_revision(&secret, &short_hash, &account)).await
}

/// Checks the hash and reserves the memory before it parses anything, because tenants can replace the Secret.
fn load_revision(secret: &Secret, short_hash: &str, account: &MemoryAccount) -> ReadResult {
    let canonical = canonical_form(secret)?;
    let reservation = account.reserve(decoded_json_bytes(&canonical))?;
    let hash = RevisionHash::of(&canonical);
    if hash.short() != short_hash {
        return Err(RevisionMismatch.into());
    }
    let revision = Revision::from_canonical(&canonical).map_err(RevisionError::from)?;
    Ok(Arc::new(LoadedRevision::load(hash, revision, reservation)?))
}

#[cfg(test)]
mod tests;
