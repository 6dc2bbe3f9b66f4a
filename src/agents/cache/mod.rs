//! A cache of all Agent objects as summaries, kept current by a watch.
//!
//! One task updates the cache, and every other task only reads it. A reader never waits for the API server: it holds
//! the lock only to look up or copy pointers.

pub mod deleted_revoked_agents;
mod lineage;

use std::{collections::HashMap, sync::Arc};

use futures::StreamExt as _;
use kube::{Resource, runtime::watcher::Event};
use opamp::{
    InstanceUid,
    memory::{MemoryBudget, Reservation},
    reports::Attributes,
    shares::ShareKey,
};
use opamp_operator_core::agent_summary::{AgentSummary, Interner, ObservedAgent, instance_uid_from_name, summarise};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{broadcast, watch};

use self::lineage::Lineage;
use super::cache::deleted_revoked_agents::DeletedRevokedAgents;
use crate::kubernetes::{
    Kept, ObjectCache, ObjectCacheKey, Scope, WatchClient, WatchNamespace, map_event, watch_config,
};

/// The number of changes that the channel keeps for slow receivers. A receiver that falls further behind gets a
/// `Lagged` error and must read all agents again.
const CHANGE_CHANNEL_CAPACITY: usize = 1024;

/// A change of one Agent object.
#[derive(Clone, Debug)]
pub struct AgentChange {
    /// The instance UID of the agent.
    pub uid: InstanceUid,
    /// The previous summary. `None` if the object is new.
    pub before: Option<Arc<AgentSummary>>,
    /// The new summary. `None` if the object was deleted.
    pub after: Option<Arc<AgentSummary>>,
}

impl AgentChange {
    /// Returns the previous summary if the object that may have recorded its revocation is gone: its own, or that of
    /// its predecessor.
    fn lost_revocation(&self) -> Option<&AgentSummary> {
        let before = self.before.as_deref()?;
        let Some(after) = &self.after else { return Some(before) };
        if before.inherits_revocation() && after.access != before.access {
            return Some(before);
        }
        None
    }
}

/// Numbers of Agent objects.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct AgentObjectCounts {
    /// All objects.
    pub agents: usize,
    /// Objects of agents that no fleet has ever selected.
    pub never_matched: usize,
    /// Objects of agents that wait for a user's approval.
    pub pending: usize,
    /// Objects that exist beyond the limit, because their agent had a problem.
    pub from_reserve: usize,
}

/// The cache of all Agent objects. Clones share the same data.
#[derive(Clone)]
pub struct AgentCache {
    shared: Arc<AgentCacheInner>,
}

struct AgentCacheInner {
    state: RwLock<CachedAgents>,
    changes: broadcast::Sender<AgentChange>,
    generation: watch::Sender<u64>,
    synced: watch::Sender<bool>,
    deleted_revoked_agents: Mutex<DeletedRevokedAgents>,
}

impl AgentCache {
    /// Creates an empty cache. [`Self::run`] fills it with the Agents of this scope.
    #[must_use]
    pub fn new(scope: &Scope, own_namespace: &str) -> Self {
        Self {
            shared: Arc::new(AgentCacheInner {
                state: RwLock::new(CachedAgents::new(scope, own_namespace)),
                changes: broadcast::Sender::new(CHANGE_CHANNEL_CAPACITY),
                generation: watch::Sender::new(0),
                synced: watch::Sender::new(false),
                deleted_revoked_agents: Mutex::default(),
            }),
        }
    }

    /// Watches the Agents until the future is dropped. `scope` must be the one that was passed to [`Self::new`].
    pub async fn run(self, watches: WatchClient, scope: Scope) {
        self.shared.state.write().budget = watches.budget().clone();
        let mut events = watches.watch_guarded::<ObservedAgent>(&scope, &watch_config(), Kept::Summary);
        while let Some((part, event)) = events.next().await {
            let event = map_event(event, |agent| match agent.0 {
                Ok(agent) => agent,
                Err(unreadable) => ObservedAgent::unreadable(unreadable.metadata),
            });
            self.apply_event(&part, event);
        }
    }

    fn apply_event(&self, part: &WatchNamespace, event: Event<ObservedAgent>) {
        let mut state = self.shared.state.write();
        let changes = state.apply(part, event);
        // Keep the lock, so that a reader sees either a revoked object or its deletion.
        for agent in changes.iter().filter_map(AgentChange::lost_revocation) {
            self.deleted_revoked_agents().record_deletion(agent, opamp_server::now().wall);
        }
        let is_synced = state.agents.is_complete();
        drop(state);

        self.shared.synced.send_if_modified(|synced| {
            let has_changed = *synced != is_synced;
            *synced = is_synced;
            has_changed
        });
        if changes.is_empty() {
            return;
        }
        self.shared.generation.send_modify(|generation| *generation += 1);
        for change in changes {
            // An error means that there is no receiver.
            let _ = self.shared.changes.send(change);
        }
    }

    /// Returns the objects of one agent, ordered by namespace. There are rarely two: while the agent moves to another
    /// namespace, or when two replicas have created one each.
    #[must_use]
    pub fn get(&self, uid: &InstanceUid) -> Vec<Arc<AgentSummary>> {
        self.shared.state.read().objects_of(*uid)
    }

    /// Returns all objects, ordered by instance UID and namespace.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<AgentSummary>> {
        self.shared.state.read().agents.iter().map(|(_, summary)| Arc::clone(summary)).collect()
    }

    /// Returns the agents that were revoked when their objects were deleted, if that was a short time ago. Drop the
    /// guard before you read the cache again, to avoid a deadlock.
    pub fn deleted_revoked_agents(&self) -> MutexGuard<'_, DeletedRevokedAgents> {
        self.shared.deleted_revoked_agents.lock()
    }

    /// Returns the number of all objects.
    #[must_use]
    pub fn total(&self) -> usize {
        self.shared.state.read().agents.iter().len()
    }

    /// Returns the numbers of objects in one namespace.
    #[must_use]
    pub fn counts(&self, namespace: &str) -> AgentObjectCounts {
        self.shared.state.read().counts.get(namespace).copied().unwrap_or_default()
    }

    /// Returns the numbers of objects that belong to the agents of one client.
    #[must_use]
    pub fn counts_of_client(&self, client: &str) -> AgentObjectCounts {
        self.shared.state.read().clients.get(client).copied().unwrap_or_default()
    }

    /// Waits until every object of the scope has been listed once.
    pub async fn synced(&self) {
        // This cannot fail, because the sender lives as long as the cache.
        let _ = self.shared.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Returns a number that grows with every change, for tasks that read all agents after a change.
    #[must_use]
    pub fn generation(&self) -> watch::Receiver<u64> {
        self.shared.generation.subscribe()
    }

    /// Returns a channel that receives each change from now on. A receiver that falls more than 1,024 changes behind
    /// gets a `Lagged` error and must read all agents again. In a large cluster, the first listing does this to most
    /// receivers.
    #[must_use]
    pub fn changes(&self) -> broadcast::Receiver<AgentChange> {
        self.shared.changes.subscribe()
    }
}

/// The instance UID and the namespace. In this order, the objects of one agent are adjacent.
type AgentCacheKey = (InstanceUid, Box<str>);

type AgentObjects = ObjectCache<Arc<AgentSummary>, AgentCacheKey>;

impl ObjectCacheKey for AgentCacheKey {
    fn of_object(object: &impl Resource) -> Option<Self> {
        let uid = instance_uid_from_name(object.meta())?;
        let namespace = object.meta().namespace.as_deref()?;
        Some((uid, namespace.into()))
    }

    fn namespace(&self) -> &str {
        &self.1
    }
}

/// The state of the cache. It takes watch events and returns changes.
struct CachedAgents {
    agents: AgentObjects,
    lineage: Lineage,
    counts: HashMap<Arc<str>, AgentObjectCounts>,
    clients: HashMap<Arc<str>, AgentObjectCounts>,
    interner: Interner,
    budget: MemoryBudget,
    /// What each client pays for the objects of its agents.
    reservations: HashMap<ShareKey, Reservation>,
}

impl CachedAgents {
    fn new(scope: &Scope, own_namespace: &str) -> Self {
        let agents = ObjectCache::new(scope.parts());
        Self {
            agents,
            lineage: Lineage::new(own_namespace),
            counts: HashMap::new(),
            clients: HashMap::new(),
            interner: Interner::default(),
            budget: MemoryBudget::unlimited(),
            reservations: HashMap::new(),
        }
    }

    fn objects_of(&self, uid: InstanceUid) -> Vec<Arc<AgentSummary>> {
        let objects = self.agents.iter_from((uid, Box::default())).take_while(|((other, _), _)| *other == uid);
        objects.map(|(_, summary)| Arc::clone(summary)).collect()
    }

    fn apply(&mut self, part: &WatchNamespace, event: Event<ObservedAgent>) -> Vec<AgentChange> {
        let updates = self.agents.apply(part, event, |agent| {
            let summary = summarise(agent, &mut self.interner)?;
            Some(Arc::new(within_share(summary, &self.budget)))
        });
        let mut changes = Vec::new();
        for update in updates {
            let before = update.previous;
            let after = self.agents.get(&update.key).cloned();
            if let Some(before) = &before {
                self.count(before, -1);
            }
            if let Some(after) = &after {
                self.count(after, 1);
            }
            let (uid, _namespace) = update.key;
            changes.push(AgentChange { uid, before, after });
        }
        self.lineage.apply(changes, &mut self.agents)
    }

    /// Adds an object to the counts of its namespace and of its client, or subtracts it.
    fn count(&mut self, agent: &AgentSummary, change: isize) {
        self.charge(agent, change);
        count_under(&agent.namespace, &mut self.counts, agent, change);
        if let Some(client) = &agent.facts.client_key {
            count_under(client, &mut self.clients, agent, change);
        }
    }

    /// Makes the agent's client pay for an object, or returns the memory. The cache cannot refuse an object, because it
    /// may contain a denial. A client whose objects use up its share gets no new sessions, and so no new objects.
    fn charge(&mut self, agent: &AgentSummary, change: isize) {
        let key = agent.facts.share;
        let reservation = self.reservations.entry(key).or_insert_with(|| self.budget.account(key).empty());
        let bytes = change * agent.memory_bytes().cast_signed();
        reservation.record(reservation.bytes().saturating_add_signed(bytes));
        if reservation.bytes() == 0 {
            self.reservations.remove(&key);
        }
    }
}

/// Adds an object to the counts under one key, or subtracts it. Removes counts without any object.
fn count_under(key: &Arc<str>, all: &mut HashMap<Arc<str>, AgentObjectCounts>, agent: &AgentSummary, change: isize) {
    let counts = all.entry(Arc::clone(key)).or_default();
    counts.agents = counts.agents.saturating_add_signed(change);
    if agent.never_matched() {
        counts.never_matched = counts.never_matched.saturating_add_signed(change);
    }
    if agent.is_pending() {
        counts.pending = counts.pending.saturating_add_signed(change);
    }
    if agent.is_from_reserve {
        counts.from_reserve = counts.from_reserve.saturating_add_signed(change);
    }
    if counts.agents == 0 {
        all.remove(key);
    }
}

/// Drops unusually large attributes if the agent's client has no memory left. Objects arrive after their sessions
/// were granted, and also from other replicas, so they would otherwise use up the memory of all other clients.
fn within_share(mut agent: AgentSummary, budget: &MemoryBudget) -> AgentSummary {
    let facts = &agent.facts;
    if !facts.has_usual_attributes() && facts.attributes.memory_bytes() > budget.account(facts.share).room() {
        Arc::make_mut(&mut agent.facts).attributes = Attributes::default();
    }
    agent
}

#[cfg(test)]
mod tests;
