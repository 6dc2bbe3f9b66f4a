//! Limits the number of agents per namespace that wait for approval, so that unknown agents cannot fill the API server.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use opamp::shares::ShareUsage;

/// How long an agent that needs approval is served while its object is being created.
const OBJECT_CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Allows an object for an agent that waits for approval. It counts the agent until the cache contains that object.
/// Dropping the ticket makes room for another agent.
#[derive(Debug)]
pub struct ApprovalTicket {
    pub namespace: String,
    pub client: String,
    pub since: Instant,
}

impl ApprovalTicket {
    /// Returns whether the agent's object should exist by now.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.since + OBJECT_CREATION_TIMEOUT <= now
    }
}

/// The tickets of all waiting agents.
#[derive(Debug)]
pub struct PendingApprovals {
    limit: usize,
    tickets: Vec<Weak<ApprovalTicket>>,
}

impl PendingApprovals {
    /// Sets the number of agents that may wait in each namespace.
    pub fn new(limit: usize) -> Self {
        Self { limit, tickets: Vec::new() }
    }

    /// Issues a ticket if there is room. `cached` counts the waiting agents of its client and of its namespace whose
    /// objects are in the cache.
    pub fn issue(&mut self, ticket: ApprovalTicket, cached: ShareUsage) -> Option<Arc<ApprovalTicket>> {
        self.tickets.retain(|other| other.strong_count() > 0);
        let mut waiting = cached;
        for other in self.tickets.iter().filter_map(Weak::upgrade) {
            if other.namespace == ticket.namespace {
                waiting.namespace += 1;
            }
            if other.client == ticket.client {
                waiting.client += 1;
            }
        }
        // Each namespace has its own limit, so only the clients compete for it.
        let free = self.limit.saturating_sub(waiting.namespace);
        let share = ShareUsage { client: waiting.client, namespace: 0 };
        if !share.may_grow(free) {
            return None;
        }
        let ticket = Arc::new(ticket);
        self.tickets.push(Arc::downgrade(&ticket));
        Some(ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Issues a ticket while `cached` agents of other clients already wait.
    fn issue(all: &mut PendingApprovals, client: &str, namespace: &str, cached: usize) -> Option<Arc<ApprovalTicket>> {
        let ticket = ApprovalTicket { namespace: namespace.into(), client: client.into(), since: Instant::now() };
        all.issue(ticket, ShareUsage { client: 0, namespace: cached })
    }

    #[test]
    fn one_client_takes_at_most_90_percent_of_approval_slots() {
        let mut all = PendingApprovals::new(100);
        let taken: Vec<_> = (0..100).filter_map(|_| issue(&mut all, "edge", "telemetry", 0)).collect();
        assert_eq!(taken.len(), 90);
        assert!(issue(&mut all, "core", "telemetry", 0).is_some());
    }

    #[test]
    fn namespace_approval_limit_counts_existing_and_reserved_slots() {
        let mut all = PendingApprovals::new(3);
        let mut taken: Vec<_> = (0..3).filter_map(|_| issue(&mut all, "edge", "telemetry", 1)).collect();
        assert_eq!(taken.len(), 2);
        assert!(issue(&mut all, "edge", "shop", 0).is_some(), "another namespace");
        taken.pop();
        assert!(issue(&mut all, "edge", "telemetry", 1).is_some(), "a dropped ticket is free");
    }
}
