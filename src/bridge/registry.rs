//! The states of all agents of this replica. Each state has its own lock.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use opamp::{
    InstanceUid,
    shares::{FairShares, ShareKey},
};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::gauge::Gauge;

use super::{agent_state::AgentState, connections::MAX_AGENTS_PER_CONNECTION};

/// The agents of a client that has more than this have a lower priority. A gateway can have this many agents on one
/// connection.
const MANY_AGENTS: usize = MAX_AGENTS_PER_CONNECTION;

/// The state of one agent. The registry keeps it while another task has a reference.
pub type SharedAgent = Arc<Mutex<AgentState>>;

/// Whether a client has more agents than [`MANY_AGENTS`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ClientSize {
    FewAgents,
    ManyAgents,
}

/// The states of the agents. Their number is limited.
pub struct AgentRegistry {
    table: RwLock<Table>,
    count: Gauge,
}

struct Table {
    agents: HashMap<InstanceUid, SharedAgent>,
    /// How many of them each client has.
    shares: FairShares,
}

impl AgentRegistry {
    /// Creates an empty registry. `count` shows the number of agents.
    pub fn new(limit: usize, count: Gauge) -> Self {
        let table = Table { agents: HashMap::new(), shares: FairShares::new(limit) };
        Self { table: RwLock::new(table), count }
    }

    /// Returns whether the registry has reached nine tenths of its limit.
    pub fn is_nearly_full(&self) -> bool {
        let table = self.table.read();
        table.shares.taken() >= table.shares.limit().saturating_mul(9) / 10
    }

    pub fn client_size(&self, share_key: ShareKey) -> ClientSize {
        let agents = self.table.read().shares.used_by(share_key);
        if agents > MANY_AGENTS { ClientSize::ManyAgents } else { ClientSize::FewAgents }
    }

    pub fn find(&self, uid: InstanceUid) -> Option<SharedAgent> {
        self.table.read().agents.get(&uid).cloned()
    }

    /// Calls `work` with the state of an agent, if it exists. `work` must not change what the server sends to the
    /// agent.
    pub fn inspect<R>(&self, uid: InstanceUid, work: impl FnOnce(&mut AgentState) -> R) -> Option<R> {
        self.find(uid).map(|agent| work(&mut agent.lock()))
    }

    /// Adds an agent, unless another task has added it by now. Returns `None` if the client may not have another agent.
    pub fn insert(&self, state: AgentState) -> Option<SharedAgent> {
        let mut table = self.table.write();
        let uid = state.session.uid();
        if let Some(existing) = table.agents.get(&uid) {
            return Some(Arc::clone(existing));
        }
        if !table.shares.acquire(state.share_key()) {
            return None;
        }
        let agent = Arc::new(Mutex::new(state));
        table.agents.insert(uid, Arc::clone(&agent));
        self.count.inc();
        Some(agent)
    }

    /// Drops an agent if no task uses it and `is_obsolete` returns true.
    pub fn drop_if(&self, uid: InstanceUid, is_obsolete: impl FnOnce(&AgentState) -> bool) {
        let mut table = self.table.write();
        let Some(agent) = table.agents.get_mut(&uid) else { return };
        // This fails while another task has a reference.
        let Some(unused) = Arc::get_mut(agent) else { return };
        let state = unused.get_mut();
        if !is_obsolete(state) {
            return;
        }
        let share_key = state.share_key();
        table.shares.release(share_key);
        table.agents.remove(&uid);
        self.count.dec();
        shrink_if_sparse(&mut table.agents);
    }

    /// Returns the instance UIDs of all agents.
    pub fn uids(&self) -> Vec<InstanceUid> {
        self.table.read().agents.keys().copied().collect()
    }
}

/// Frees the memory of a table that is less than a quarter full. A small table stays, so that it is not copied often.
pub fn shrink_if_sparse<K: Eq + Hash, V>(table: &mut HashMap<K, V>) {
    const SPARE_ENTRIES: usize = 64;
    if table.capacity() > 4 * (table.len() + SPARE_ENTRIES) {
        table.shrink_to(2 * table.len());
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        thread,
        time::Duration,
    };

    use super::*;

    fn entry(uid: InstanceUid) -> AgentState {
        AgentState::new(uid, opamp::memory::MemoryAccount::unlimited().empty(), &[], Duration::from_secs(300))
    }

    #[test]
    fn dropped_session_frees_its_place_in_the_registry() {
        let count = Gauge::default();
        let registry = AgentRegistry::new(1, count.clone());
        let (one, two) = (InstanceUid::generate(), InstanceUid::generate());
        assert_eq!(registry.insert(entry(one)).map(|state| state.lock().session.uid()), Some(one));
        assert_eq!(registry.insert(entry(two)).map(|_| ()), None, "the registry is full");
        registry.drop_if(one, |_| false);
        let in_use = registry.find(one);
        registry.drop_if(one, |_| true);
        drop(in_use);
        assert_eq!(count.get(), 1);
        registry.drop_if(one, |_| true);
        assert_eq!(count.get(), 0);
        assert_eq!(registry.inspect(one, |_| ()), None);
        assert_eq!(registry.insert(entry(two)).map(|_| ()), Some(()));
        assert_eq!(registry.uids(), [two]);
    }

    #[test]
    fn concurrent_drops_and_updates_keep_one_session_per_agent() {
        let count = Gauge::default();
        let registry = AgentRegistry::new(1_000, count.clone());
        let uids: Vec<_> = (0..4).map(|_| InstanceUid::generate()).collect();
        let sent_messages = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for round in 0..2_000 {
                        let uid = uids[round % uids.len()];
                        let mine = registry.insert(entry(uid)).map(|state| state.lock().session.uid());
                        assert_eq!(mine, Some(uid));
                        sent_messages.fetch_add(1, Ordering::Relaxed);
                    }
                });
                scope.spawn(|| (0..2_000).for_each(|round| registry.drop_if(uids[round % uids.len()], |_| true)));
            }
        });
        assert_eq!(sent_messages.into_inner(), 4_000);
        let left = registry.uids().len();
        assert_eq!(count.get(), i64::try_from(left).expect("few"));
        uids.iter().for_each(|uid| registry.drop_if(*uid, |_| true));
        assert_eq!((count.get(), registry.uids().len()), (0, 0));
    }

    #[test]
    fn registry_releases_memory_after_sessions_are_dropped() {
        let registry = AgentRegistry::new(100_000, Gauge::default());
        let uids: Vec<_> = (0..20_000).map(|_| InstanceUid::generate()).collect();
        for uid in &uids {
            let _ = registry.insert(entry(*uid)).map(|_| ());
        }
        uids.iter().for_each(|uid| registry.drop_if(*uid, |_| true));
        let capacity = registry.table.read().agents.capacity();
        assert!(capacity <= 4 * 64 * 2, "room for {capacity} agents");
    }
}
