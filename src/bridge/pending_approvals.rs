//! Limits the number of agents per namespace that wait for approval, so that unknown agents cannot fill the API server.

use std::{collections::HashMap, time::Duration};

use opamp::{
    InstanceUid,
    session::Outbound,
    shares::{ShareKey, ShareUsage},
    time::Now,
};

use super::{
    Bridge,
    access::unavailable,
    agent_state::{AgentObjectWait, AgentState},
    retry_after,
};
use crate::agent_status::queue::Urgency;

/// How long an agent that needs approval is served while its object is being created.
const OBJECT_CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The slots of waiting agents whose objects are not in the cache yet, by namespace.
#[derive(Debug)]
pub(super) struct PendingApprovals {
    limit: usize,
    slots: HashMap<InstanceUid, (Box<str>, ShareKey)>,
}

impl PendingApprovals {
    /// Sets the number of agents that may wait in each namespace.
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, slots: HashMap::new() }
    }

    /// Reserves a slot for an agent of this client. `shown` contains the numbers of waiting agents whose objects are
    /// already in the cache: those in the namespace, and those of the client. Returns whether the agent has a slot.
    fn reserve(&mut self, uid: InstanceUid, namespace: &str, client: ShareKey, shown: ShareUsage) -> bool {
        if self.slots.get(&uid).is_some_and(|(entered, _)| **entered == *namespace) {
            return true;
        }
        self.slots.remove(&uid);
        let taken = shown.namespace + self.slots.values().filter(|(entered, _)| **entered == *namespace).count();
        let of_client = shown.client + self.slots.values().filter(|(_, entered)| *entered == client).count();
        let usage = ShareUsage { client: of_client, namespace: 0 };
        let may_enter = usage.may_grow(self.limit.saturating_sub(taken));
        if may_enter {
            self.slots.insert(uid, (namespace.into(), client));
        }
        may_enter
    }
}

impl Bridge {
    /// Reserves a slot for an agent that waits for approval, or releases it. The number of slots is limited.
    pub(super) fn update_approval_slot(&self, state: &mut AgentState, now: Now) {
        let uid = state.session.uid();
        let Some(namespace) = state.missing_object_namespace() else {
            if state.object_wait != AgentObjectWait::No {
                self.pending_approvals.lock().slots.remove(&uid);
                state.object_wait = AgentObjectWait::No;
            }
            return;
        };
        let client = state.client.as_ref().map(|peer| peer.principal.identity.client_key(peer.remote.ip()));
        let shown = ShareUsage {
            client: self.agent_cache.counts_of_client(&client.unwrap_or_default()).pending,
            namespace: self.agent_cache.counts(namespace).pending,
        };
        let has_slot = self.pending_approvals.lock().reserve(uid, namespace, state.share_key, shown);
        state.object_wait = match state.object_wait {
            _ if !has_slot => AgentObjectWait::LimitReached,
            AgentObjectWait::Since(since) => AgentObjectWait::Since(since),
            AgentObjectWait::No => AgentObjectWait::Since(now.instant),
            AgentObjectWait::LimitReached => {
                self.schedule_write(state, Some(Urgency::NewAgent));
                AgentObjectWait::Since(now.instant)
            }
        };
    }

    /// Returns the refusal for an agent that needs approval but has no object that a user could approve.
    pub(super) fn missing_object_refusal(&self, state: &AgentState, now: Now) -> Option<Outbound> {
        let reason = match state.object_wait {
            AgentObjectWait::No => return None,
            AgentObjectWait::Since(since) if now.instant.saturating_duration_since(since) < OBJECT_CREATION_TIMEOUT => {
                return None;
            }
            AgentObjectWait::Since(_) => "the agent needs approval, but its Agent object does not exist yet",
            AgentObjectWait::LimitReached => "too many agents are waiting for approval",
        };
        self.metrics.pending_refused.inc();
        Some(unavailable(state.session.uid(), reason, retry_after()))
    }

    /// Releases the slots of agents that have disconnected before they got an object.
    pub(super) fn release_unused_slots(&self) {
        let waiting: Vec<_> = self.pending_approvals.lock().slots.keys().copied().collect();
        for uid in waiting {
            let waits = self.sessions.with_fast_path(uid, |state| {
                state.object_wait != AgentObjectWait::No && state.status_claim.finished_at().is_none()
            });
            if waits != Some(true) {
                self.pending_approvals.lock().slots.remove(&uid);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(number: u8) -> InstanceUid {
        InstanceUid::from_wire(&[number; 16]).expect("16 bytes")
    }

    /// Reserves a slot for an agent with the enrollment token of the fleet `token`. `shown` agents of other clients
    /// already wait.
    fn enter_by(room: &mut PendingApprovals, token: &str, number: u8, namespace: &str, shown: usize) -> bool {
        let client = ShareKey::of(&format!("{namespace}/{token}"), Some(namespace));
        room.reserve(agent(number), namespace, client, ShareUsage { client: 0, namespace: shown })
    }

    fn enter(room: &mut PendingApprovals, number: u8, namespace: &str, shown: usize) -> bool {
        enter_by(room, "edge", number, namespace, shown)
    }

    #[test]
    fn one_client_takes_at_most_90_percent_of_approval_slots() {
        let mut room = PendingApprovals::new(100);
        let taken = (0..100).take_while(|number| enter(&mut room, *number, "telemetry", 0)).count();
        assert_eq!(taken, 90);
        assert!(enter_by(&mut room, "core", 100, "telemetry", 0));
    }

    #[test]
    fn namespace_approval_limit_counts_existing_and_reserved_slots() {
        let mut room = PendingApprovals::new(3);
        assert!(enter(&mut room, 1, "telemetry", 1));
        assert!(enter(&mut room, 2, "telemetry", 1));
        assert!(!enter(&mut room, 3, "telemetry", 1));
        assert!(enter(&mut room, 2, "telemetry", 3), "it has a place");
        assert!(enter(&mut room, 3, "shop", 0), "another namespace");
        room.slots.remove(&agent(1));
        room.slots.remove(&agent(1));
        assert!(enter(&mut room, 4, "telemetry", 1));
        assert!(!enter(&mut room, 4, "shop", 2), "who goes elsewhere needs a place there");
        assert!(enter(&mut room, 5, "telemetry", 1), "and leaves one here");
    }
}
