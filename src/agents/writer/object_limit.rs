//! The limits on Agent objects. Agents beyond them are served without an object.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use opamp::{InstanceUid, shares::ShareUsage};

/// The delay before the writer tries again to create the missing objects.
const RETRY: Duration = Duration::from_secs(60);

/// How many agents with a problem get an object in each namespace after the limit is reached. A person reads no more.
pub const RESERVE_PER_NAMESPACE: usize = 100;

/// What permits an object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ObjectOrigin {
    /// It is within the [`ObjectLimits`].
    Limit,
    /// It is one of the [`RESERVE_PER_NAMESPACE`].
    Reserve,
}

/// The maximum number of Agent objects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ObjectLimits {
    /// All objects.
    pub agents: usize,
    /// Objects of agents that no fleet has ever selected. They are in the operator's own namespace.
    pub unmatched: usize,
}

impl Default for ObjectLimits {
    fn default() -> Self {
        Self { agents: 12_000, unmatched: 500 }
    }
}

/// How many objects exist, according to the watch.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct ObjectUsage {
    pub(super) agents: usize,
    /// The objects of agents that no fleet has ever selected. `None` if a fleet selects the new agent.
    pub(super) unmatched: Option<usize>,
    /// The objects of the same client and namespace as the new agent.
    pub(super) share: ShareUsage,
    /// Whether a further object would take the memory that the client's agents need for their messages.
    pub(super) lacks_memory: bool,
}

/// Decides which agents get an object.
#[derive(Debug)]
pub(super) struct ObjectQuota {
    limits: ObjectLimits,
    /// Objects that are being created, until the watch shows them, and whether no fleet selects their agent.
    creating: HashMap<InstanceUid, bool>,
    /// The same for objects from a reserve, with their namespace.
    creating_from_reserve: HashMap<InstanceUid, Box<str>>,
    /// Agents that are served without an object.
    pub(super) rejected: HashSet<InstanceUid>,
    retry_at: Option<Instant>,
}

impl ObjectQuota {
    pub(super) fn new(limits: ObjectLimits) -> Self {
        Self {
            limits,
            creating: HashMap::new(),
            creating_from_reserve: HashMap::new(),
            rejected: HashSet::new(),
            retry_at: None,
        }
    }

    /// Reserves an object for an agent. Returns `false` if the limit is reached, or if the agent's client already has
    /// its share of what is left.
    pub(super) fn reserve(&mut self, uid: InstanceUid, usage: ObjectUsage) -> bool {
        self.release(uid);
        if !self.has_room(usage) {
            self.rejected.insert(uid);
            return false;
        }
        let is_unmatched = usage.unmatched.is_some();
        self.creating.insert(uid, is_unmatched);
        true
    }

    /// Reserves an object for an agent with a problem, if the reserve of its namespace has one left. The watch shows
    /// `taken` of them.
    pub(super) fn take_from_reserve(&mut self, uid: InstanceUid, namespace: &str, taken: usize) -> bool {
        let creating = self.creating_from_reserve.values().filter(|other| ***other == *namespace).count();
        if taken + creating >= RESERVE_PER_NAMESPACE {
            return false;
        }
        self.rejected.remove(&uid);
        self.creating_from_reserve.insert(uid, namespace.into());
        true
    }

    /// Returns the maximum number of objects without the reserves.
    pub(super) fn limit(&self) -> usize {
        self.limits.agents
    }

    /// Returns whether the limits permit one more object. Objects that are being created count, too.
    fn has_room(&self, usage: ObjectUsage) -> bool {
        if usage.lacks_memory {
            return false;
        }
        if let Some(unmatched) = usage.unmatched {
            let creating = self.creating.values().filter(|is_unmatched| **is_unmatched).count();
            if unmatched + creating >= self.limits.unmatched {
                return false;
            }
        }
        let free = self.limits.agents.saturating_sub(usage.agents + self.creating.len());
        usage.share.may_grow(free)
    }

    /// Removes an agent that no longer needs an object, or whose object was not created.
    pub(super) fn release(&mut self, uid: InstanceUid) {
        self.creating.remove(&uid);
        self.creating_from_reserve.remove(&uid);
        self.rejected.remove(&uid);
    }

    /// Removes the reservations of objects that the watch shows.
    pub(super) fn created(&mut self, is_shown: impl Fn(&InstanceUid) -> bool) {
        self.creating.retain(|uid, _| !is_shown(uid));
        self.creating_from_reserve.retain(|uid, _| !is_shown(uid));
    }

    /// Returns all agents without an object, but only once a minute.
    pub(super) fn retries(&mut self, now: Instant) -> Vec<InstanceUid> {
        if self.retry_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.retry_at = Some(now + RETRY);
        self.rejected.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: ObjectUsage =
        ObjectUsage { agents: 0, unmatched: None, share: ShareUsage { client: 0, namespace: 0 }, lacks_memory: false };

    fn quota() -> ObjectQuota {
        ObjectQuota::new(ObjectLimits { agents: 4, unmatched: 1 })
    }

    fn agent(number: u8) -> InstanceUid {
        InstanceUid::from_wire(&[number; 16]).expect("16 bytes")
    }

    #[test]
    fn a_reserved_object_is_counted_until_the_watch_shows_it() {
        let mut quota = quota();
        for number in 1..=4 {
            assert!(quota.reserve(agent(number), EMPTY));
        }
        assert!(!quota.reserve(agent(5), EMPTY));
        quota.created(|uid| *uid == agent(1));
        let one = ObjectUsage { agents: 1, ..EMPTY };
        assert!(!quota.reserve(agent(5), one));
        quota.release(agent(2));
        assert!(quota.reserve(agent(5), one));
    }

    #[test]
    fn unmatched_agents_have_their_own_object_limit() {
        let mut quota = quota();
        let unmatched = ObjectUsage { unmatched: Some(0), ..EMPTY };
        assert!(quota.reserve(agent(1), unmatched));
        assert!(!quota.reserve(agent(2), unmatched));
        assert!(quota.reserve(agent(3), EMPTY));
    }

    #[test]
    fn object_creation_is_retried_every_minute() {
        let (mut quota, start) = (quota(), Instant::now());
        let full = ObjectUsage { agents: 4, ..EMPTY };
        assert!(!quota.reserve(agent(1), full));
        for (seconds, expected) in [(0, 1), (59, 0), (60, 1), (119, 0)] {
            assert_eq!(quota.retries(start + Duration::from_secs(seconds)).len(), expected, "{seconds} s");
        }
        quota.release(agent(1));
        assert_eq!((quota.rejected.len(), quota.retries(start + 2 * RETRY)), (0, vec![]));
    }

    #[test]
    fn one_client_cannot_take_all_objects() {
        let mut quota = ObjectQuota::new(ObjectLimits { agents: 100, unmatched: 0 });
        let others = ObjectUsage { agents: 90, ..EMPTY };
        let greedy = ObjectUsage { share: ShareUsage { client: 90, namespace: 90 }, ..others };
        assert!(!quota.reserve(agent(1), greedy));
        assert!(quota.reserve(agent(2), others), "another client");
    }
}
