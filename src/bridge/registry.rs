//! All sessions of this replica. Each session has its own lock.

use std::{collections::HashMap, sync::Arc};

use opamp::{
    InstanceUid,
    shares::{FairShares, ShareKey},
};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::gauge::Gauge;

use super::{agent_state::AgentState, connections::MAX_AGENTS_PER_CONNECTION};

/// Agents of clients with more sessions than this have a lower priority. A gateway can have this many agents on one
/// connection.
const MANY_SESSIONS: usize = MAX_AGENTS_PER_CONNECTION;

/// The state of one agent. The registry keeps it while another task has a reference.
pub type AgentSlot = Arc<Mutex<AgentState>>;

/// The sessions by instance UID. Their number is limited.
pub struct AgentRegistry {
    slots: RwLock<(HashMap<InstanceUid, AgentSlot>, FairShares)>,
    count: Gauge,
}

impl AgentRegistry {
    /// Creates an empty registry. `count` shows the number of sessions.
    pub fn new(limit: usize, count: Gauge) -> Self {
        Self { slots: RwLock::new((HashMap::new(), FairShares::new(limit))), count }
    }

    /// Returns whether at least nine tenths of the slots are taken.
    pub fn is_nearly_full(&self) -> bool {
        let (_, shares) = &*self.slots.read();
        shares.taken() >= shares.limit().saturating_mul(9) / 10
    }

    /// Returns whether this client has more sessions than [`MANY_SESSIONS`].
    pub fn has_many_sessions(&self, share_key: ShareKey) -> bool {
        self.slots.read().1.used_by(share_key) > MANY_SESSIONS
    }

    pub fn find(&self, uid: InstanceUid) -> Option<AgentSlot> {
        self.slots.read().0.get(&uid).cloned()
    }

    /// Calls `work` with a session, if it exists. `work` must not change what the server sends to the agent.
    pub fn inspect<R>(&self, uid: InstanceUid, work: impl FnOnce(&mut AgentState) -> R) -> Option<R> {
        self.find(uid).map(|slot| work(&mut slot.lock()))
    }

    /// Adds a session, unless the agent has one by now. Returns `None` if the client may not have another session.
    pub fn insert(&self, state: AgentState) -> Option<AgentSlot> {
        let (slots, shares) = &mut *self.slots.write();
        let uid = state.session.uid();
        if !slots.contains_key(&uid) && shares.acquire(state.share_key()) {
            self.count.inc();
            slots.insert(uid, Arc::new(Mutex::new(state)));
        }
        slots.get(&uid).cloned()
    }

    /// Drops a session if no task uses it and `is_obsolete` returns true.
    pub fn drop_if(&self, uid: InstanceUid, is_obsolete: impl FnOnce(&AgentState) -> bool) {
        let (slots, shares) = &mut *self.slots.write();
        let unused = slots.get_mut(&uid).and_then(Arc::get_mut).map(Mutex::get_mut);
        let Some(state) = unused.filter(|state| is_obsolete(state)) else { return };
        shares.release(state.share_key());
        slots.remove(&uid);
        self.count.dec();
        if slots.capacity() > 4 * (slots.len() + 64) {
            slots.shrink_to(slots.len() * 2);
        }
    }

    /// Returns the instance UIDs of all sessions.
    pub fn uids(&self) -> Vec<InstanceUid> {
        self.slots.read().0.keys().copied().collect()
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
        let sessions = AgentRegistry::new(1, count.clone());
        let (one, two) = (InstanceUid::generate(), InstanceUid::generate());
        assert_eq!(sessions.insert(entry(one)).map(|state| state.lock().session.uid()), Some(one));
        assert_eq!(sessions.insert(entry(two)).map(|_| ()), None, "the registry is full");
        sessions.drop_if(one, |_| false);
        let in_use = sessions.find(one);
        sessions.drop_if(one, |_| true);
        drop(in_use);
        assert_eq!(count.get(), 1);
        sessions.drop_if(one, |_| true);
        assert_eq!(count.get(), 0);
        assert_eq!(sessions.inspect(one, |_| ()), None);
        assert_eq!(sessions.insert(entry(two)).map(|_| ()), Some(()));
        assert_eq!(sessions.uids(), [two]);
    }

    #[test]
    fn concurrent_drops_and_updates_keep_one_session_per_agent() {
        let count = Gauge::default();
        let sessions = AgentRegistry::new(1_000, count.clone());
        let uids: Vec<_> = (0..4).map(|_| InstanceUid::generate()).collect();
        let sent_messages = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for round in 0..2_000 {
                        let uid = uids[round % uids.len()];
                        let mine = sessions.insert(entry(uid)).map(|state| state.lock().session.uid());
                        assert_eq!(mine, Some(uid));
                        sent_messages.fetch_add(1, Ordering::Relaxed);
                    }
                });
                scope.spawn(|| (0..2_000).for_each(|round| sessions.drop_if(uids[round % uids.len()], |_| true)));
            }
        });
        assert_eq!(sent_messages.into_inner(), 4_000);
        let left = sessions.uids().len();
        assert_eq!(count.get(), i64::try_from(left).expect("few"));
        uids.iter().for_each(|uid| sessions.drop_if(*uid, |_| true));
        assert_eq!((count.get(), sessions.uids().len()), (0, 0));
    }

    #[test]
    fn registry_releases_memory_after_sessions_are_dropped() {
        let sessions = AgentRegistry::new(100_000, Gauge::default());
        let uids: Vec<_> = (0..20_000).map(|_| InstanceUid::generate()).collect();
        for uid in &uids {
            let _ = sessions.insert(entry(*uid)).map(|_| ());
        }
        uids.iter().for_each(|uid| sessions.drop_if(*uid, |_| true));
        let capacity = sessions.slots.read().0.capacity();
        assert!(capacity <= 4 * 64 * 2, "{capacity} slots without sessions");
    }
}
