//! The leader's main loop: one task that owns all state and starts other tasks for requests.
//!
//! The loop receives watch events, the results of tasks, and timeouts. Pure functions plan what is due, and separate
//! tasks write it, at most one for each object. The state is not shared, so it needs no locks.
//!
//! This is not a `kube::runtime::Controller` for each kind, because the kinds depend on each other:
//! * The status of a RemoteConfig depends on the results of all fleets that use it, and is written after theirs.
//! * After a 429 response, one pause applies to the objects of all kinds. Each `Controller` has its own queue.
//! * Many objects can refer to one ConfigMap or Secret. Only its metadata is watched. Its content is fetched by name,
//!   once for all of them, and they wait for it without being requeued.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::StreamExt as _;
use kube::ResourceExt;
use opamp_server::now;
use tokio::{
    sync::watch,
    task::{JoinError, JoinSet},
    time::{self, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Context,
    agent_cleanup::plan::CleanupPlanner,
    agent_fleet::fleet_counters::FleetCounters,
    inputs::{self, InputChanges, WatchedInputs},
    reconcile::{ObjectStates, Recompute},
    reconciled_object::ReconciledKind,
    watches::{self, ControllerEvent},
    work_queue::{Work, WorkQueue},
};
use crate::{
    api::{agent_fleet::AgentFleet, connection_settings::ConnectionSettings, remote_config::RemoteConfig},
    controllers::certificate_context::Findings,
    effective_configs::unused::UnusedEffectiveConfigs,
    fleets::FleetEntry,
    kubernetes::{ObjectCache, ObjectChange, ObjectKey, RequestError, events::Publisher, leases::ReplicaLiveness},
    revisions::{credentials::credentials_secret_name, revision_secret::revision_secret_name},
};

/// How long running writes may take after this replica has stopped being the leader. Another replica can become the
/// leader 2 s after this one has stopped ([`crate::kubernetes::leases::RENEWAL_DEADLINE`]).
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Minimum time between two counts of the agents.
pub(super) const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between cleanup rounds.
pub(super) const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent tasks. Each sends one request at a time, except for the cleanup. After a start, every
/// object is due at once. With more tasks, the API server would refuse requests, including those for the status of
/// agents.
pub(super) const MAX_CONCURRENT_TASKS: usize = 16;
/// How long no task is started after a 429 response without `Retry-After`.
const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The maximum `Retry-After` that is respected.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of events that are processed before the next plan.
const MAX_EVENTS_PER_PLAN: usize = 256;

/// The result of a task: a function that updates the state of the leader.
pub(super) type TaskResult = Box<dyn FnOnce(&mut Leader) + Send>;

/// The state of the leader.
pub(super) struct Leader {
    pub(super) context: Arc<Context>,
    pub(super) publisher: Publisher,
    pub(super) work_queue: WorkQueue,
    pub(super) tasks: JoinSet<TaskResult>,
    /// No task starts before this time, because the API server has answered with status 429.
    paused_until: Option<Instant>,
    pub(super) inputs: WatchedInputs,
    pub(super) fleets: ObjectCache<Arc<AgentFleet>>,
    pub(super) fleet_states: ObjectStates<AgentFleet>,
    pub(super) remote_config_states: ObjectStates<RemoteConfig>,
    pub(super) connection_settings_states: ObjectStates<ConnectionSettings>,
    /// What the fleets offer, as far as this replica has loaded it.
    pub(super) offered: BTreeMap<ObjectKey, Arc<FleetEntry>>,
    pub(super) replica_liveness: ReplicaLiveness,
    /// The value of `--max-agents`, if the number of Agent objects has reached it.
    pub(super) reached_object_limit: Option<usize>,
    pub(super) fleet_counters: BTreeMap<ObjectKey, FleetCounters>,
    pub(super) counted_at: Option<Instant>,
    pub(super) cleanup_planner: CleanupPlanner,
    pub(super) unused_effective_configs: UnusedEffectiveConfigs,
    /// What users must fix before certificates can be issued.
    pub(super) findings: watch::Receiver<Findings>,
}

impl Leader {
    /// Creates a leader without any state. `findings` comes from the certificate controller.
    pub(super) fn new(context: Arc<Context>, publisher: Publisher, findings: watch::Receiver<Findings>) -> Self {
        let parts = context.scope.parts();
        Self {
            publisher,
            work_queue: WorkQueue::default(),
            tasks: JoinSet::new(),
            paused_until: None,
            inputs: WatchedInputs::new(&parts),
            fleets: ObjectCache::new(parts),
            fleet_states: BTreeMap::new(),
            remote_config_states: BTreeMap::new(),
            connection_settings_states: BTreeMap::new(),
            offered: BTreeMap::new(),
            replica_liveness: ReplicaLiveness::default(),
            reached_object_limit: None,
            fleet_counters: BTreeMap::new(),
            counted_at: None,
            cleanup_planner: CleanupPlanner::default(),
            unused_effective_configs: UnusedEffectiveConfigs::default(),
            findings,
            context,
        }
    }

    /// Runs until `stop` is cancelled, then waits for running writes. Returns an error if a task panicked. The state
    /// may then be wrong and must be built again.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Result<(), JoinError> {
        let watches = watches::open(&self.context.watch_client, &self.context.scope, &self.context.namespace);
        let mut watches = watches.ready_chunks(MAX_EVENTS_PER_PLAN);
        let mut agents = self.context.agents.generation();
        let mut catalog = self.context.catalog.generation();
        let (mut cas, mut findings) = (self.context.unusable_cas.clone(), self.findings.clone());
        self.work_queue.schedule(Work::Count, now().instant);
        self.handle_catalog_change();
        let exit = loop {
            self.start_due_work();
            let alarm = time::Instant::from_std(self.next_time().unwrap_or_else(|| now().instant + CLEANUP_INTERVAL));
            tokio::select! {
                () = stop.cancelled() => break Ok(()),
                Some(events) = watches.next() => events.into_iter().for_each(|event| self.handle_event(event)),
                Some(result) = self.tasks.join_next() => match result {
                    Ok(finish) => finish(&mut self),
                    Err(error) => break Err(error),
                },
                Ok(()) = agents.changed() => self.schedule_count(),
                Ok(()) = catalog.changed() => self.handle_catalog_change(),
                Ok(()) = cas.changed() => self.schedule_all_fleets(),
                Ok(()) = findings.changed() => self.schedule_all_fleets(),
                () = time::sleep_until(alarm) => {}
            }
        };
        let running_writes = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_TIMEOUT, running_writes).await.is_err() {
            tracing::warn!("cancelled writes that did not finish in time");
        }
        exit
    }

    /// Returns whether all objects were listed once. Before that, a missing object may still exist.
    fn is_synced(&self) -> bool {
        self.inputs.is_complete()
            && self.fleets.is_complete()
            && self.replica_liveness.is_listed()
            && self.context.agents.is_synced()
            && *self.context.catalog.synced().borrow()
    }

    pub(super) fn handle_event(&mut self, event: ControllerEvent) {
        match event {
            ControllerEvent::Input(part, event) => {
                let changes = self.inputs.apply(&part, event);
                self.handle_input_changes(changes);
            }
            ControllerEvent::Fleet(part, event) => {
                for change in self.fleets.apply(&part, event, inputs::decode) {
                    self.handle_fleet_change(change);
                }
            }
            ControllerEvent::Lease(event) => self.replica_liveness.apply(event, now().instant),
            // Heartbeats may have been missed, so no replica can be considered gone.
            ControllerEvent::LeaseWatchFailed => self.replica_liveness.restart_observation(now().instant),
        }
    }

    fn handle_input_changes(&mut self, changes: InputChanges) {
        let now = now().instant;
        let InputChanges { changed, status_only, operator_secrets } = changes;
        for secret in operator_secrets {
            for (key, fleet) in self.fleets.with_name_prefix(&secret.namespace, "") {
                let uid = fleet.uid().unwrap_or_default();
                let is_revision = secret.name.starts_with(&revision_secret_name(&uid, ""));
                if is_revision || secret.name == credentials_secret_name(&uid) {
                    self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, key.clone()), now);
                }
            }
        }
        for (kind, key) in status_only {
            self.work_queue.schedule(Work::Reconcile(kind, key), now);
        }
        self.recompute_all(changed, Recompute::Debounced);
    }

    fn handle_fleet_change(&mut self, change: ObjectChange<Arc<AgentFleet>>) {
        let ObjectChange { key, previous } = change;
        let current = self.fleets.get(&key).cloned();
        let identity = |fleet: &Arc<AgentFleet>| (fleet.metadata.uid.clone(), fleet.metadata.generation);
        if current.as_ref().map(identity) == previous.as_ref().map(identity) {
            self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, key), now().instant);
            return;
        }
        // The objects that the fleet has named or names now list the fleet in their status.
        for fleet in previous.iter().chain(&current) {
            self.schedule_named_objects(&key.namespace, fleet);
        }
        if current.is_none() {
            self.inputs.sources.set(&(ReconciledKind::AgentFleet, key.clone()), BTreeSet::new());
        }
        self.recompute::<AgentFleet>(key, Recompute::Debounced);
        self.schedule_count();
    }

    pub(super) fn schedule_count(&mut self) {
        let now = now().instant;
        self.work_queue.schedule(Work::Count, self.counted_at.map_or(now, |time| now.max(time + COUNT_INTERVAL)));
    }

    /// Returns when the next task can start. Returns `None` if it must wait for an event or for the end of a task.
    pub(super) fn next_time(&self) -> Option<Instant> {
        if !self.is_synced() || self.tasks.len() >= MAX_CONCURRENT_TASKS {
            return None;
        }
        self.work_queue.next_time().map(|due| self.paused_until.map_or(due, |end| due.max(end)))
    }

    pub(super) fn start_due_work(&mut self) {
        while self.is_synced()
            && self.tasks.len() < MAX_CONCURRENT_TASKS
            && self.paused_until.is_none_or(|end| end <= now().instant)
        {
            match self.work_queue.pop_due(now().instant) {
                Some(Work::Fetch(source)) => self.start_fetch(source),
                Some(Work::Reconcile(ReconciledKind::RemoteConfig, key)) => self.reconcile_remote_config(key),
                Some(Work::Reconcile(ReconciledKind::ConnectionSettings, key)) => {
                    self.reconcile_connection_settings(key);
                }
                Some(Work::Reconcile(ReconciledKind::AgentFleet, key)) => self.reconcile_fleet(key),
                Some(Work::RetryStorage(key)) => self.recompute::<AgentFleet>(key, Recompute::Now),
                Some(Work::Count) => self.update_counters(),
                Some(Work::Cleanup) => self.start_cleanup(),
                None => return,
            }
        }
    }

    /// Starts no further task for a while if the API server is overloaded.
    pub(super) fn pause_if_throttled(&mut self, error: &RequestError) {
        if let RequestError::Throttled { retry_after } = error {
            let pause = retry_after.unwrap_or(DEFAULT_RETRY_AFTER).min(MAX_RETRY_AFTER);
            self.paused_until = Some(now().instant + pause);
        }
    }
}
