//! Limits the number of agents per namespace that wait for approval, so that unknown agents cannot fill the API server.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use opamp::shares::ShareUsage;

/// How long an agent that needs approval is served while its object is being created.
const OBJECT_CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether an agent waits for its object, which a user needs to approve the agent.
#[derive(Clone, Debug)]
pub enum ApprovalWait {
    /// The agent has an object or does not need one.
    No,
    /// The bridge is about to reserve a slot.
    Reserving,
    /// The agent may get an object. Dropping this value releases the slot.
    Reserved(Arc<ApprovalSlot>),
    /// Too many other agents wait for approval, so the agent gets no object.
    LimitReached,
}

impl ApprovalWait {
    /// Returns why the agent must retry later, if it has no object that a user could approve.
    pub fn refusal(&self, now: Instant) -> Option<&'static str> {
        match self {
            Self::Reserved(slot) if slot.since + OBJECT_CREATION_TIMEOUT <= now => {
                Some("the agent needs approval, but its Agent object does not exist yet")
            }
            Self::LimitReached => Some("too many agents are waiting for approval"),
            Self::No | Self::Reserving | Self::Reserved(_) => None,
        }
    }
}

/// Counts a waiting agent until the cache contains its object.
#[derive(Debug)]
pub struct ApprovalSlot {
    pub namespace: String,
    pub client: String,
    pub since: Instant,
}

/// The slots of all waiting agents.
#[derive(Debug)]
pub struct PendingApprovals {
    limit: usize,
    slots: Vec<Weak<ApprovalSlot>>,
}

impl PendingApprovals {
    /// Sets the number of agents that may wait in each namespace.
    pub fn new(limit: usize) -> Self {
        Self { limit, slots: Vec::new() }
    }

    /// Reserves a slot. `used` counts the waiting agents of its client and namespace whose objects are in the cache.
    pub fn reserve(&mut self, slot: ApprovalSlot, mut used: ShareUsage) -> Option<Arc<ApprovalSlot>> {
        self.slots.retain(|other| other.strong_count() > 0);
        for other in self.slots.iter().filter_map(Weak::upgrade) {
            used.namespace += usize::from(other.namespace == slot.namespace);
            used.client += usize::from(other.client == slot.client);
        }
        let is_free = ShareUsage { namespace: 0, ..used }.may_grow(self.limit.saturating_sub(used.namespace));
        is_free.then(|| Arc::new(slot)).inspect(|slot| self.slots.push(Arc::downgrade(slot)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves a slot while `cached` agents of other clients already wait.
    fn reserve(all: &mut PendingApprovals, client: &str, namespace: &str, cached: usize) -> Option<Arc<ApprovalSlot>> {
        let slot = ApprovalSlot { namespace: namespace.into(), client: client.into(), since: Instant::now() };
        all.reserve(slot, ShareUsage { client: 0, namespace: cached })
    }

    #[test]
    fn one_client_takes_at_most_90_percent_of_approval_slots() {
        let mut all = PendingApprovals::new(100);
        let taken: Vec<_> = (0..100).filter_map(|_| reserve(&mut all, "edge", "telemetry", 0)).collect();
        assert_eq!(taken.len(), 90);
        assert!(reserve(&mut all, "core", "telemetry", 0).is_some());
    }

    #[test]
    fn namespace_approval_limit_counts_existing_and_reserved_slots() {
        let mut all = PendingApprovals::new(3);
        let mut taken: Vec<_> = (0..3).filter_map(|_| reserve(&mut all, "edge", "telemetry", 1)).collect();
        assert_eq!(taken.len(), 2);
        assert!(reserve(&mut all, "edge", "shop", 0).is_some(), "another namespace");
        taken.pop();
        assert!(reserve(&mut all, "edge", "telemetry", 1).is_some(), "a dropped slot is free");
    }
}
