//! Handles the calls of the reporter, which sends the facts of this replica's agents to the leader.

use std::sync::Arc;

use opamp::{InstanceUid, shares::ShareKey};
use opamp_operator_core::agent_facts::AgentFacts;
use opamp_server::now;

use super::{Bridge, agent_state::AgentState};
use crate::agent_table::{batch::FullShares, changed_agents::Priority, reporter::LocalFacts};

impl LocalFacts for Bridge {
    fn uids(&self) -> Vec<InstanceUid> {
        self.agents.uids()
    }

    fn facts(&self, uid: InstanceUid) -> Option<Arc<AgentFacts>> {
        self.agents.inspect(uid, |state| state.facts.clone())?
    }

    fn continue_from(&self, earlier: &AgentFacts) {
        self.agents.inspect(earlier.uid, |state| {
            if let Some(facts) = &mut state.facts {
                Arc::make_mut(facts).continue_from(earlier);
            }
        });
    }

    fn set_full_shares(&self, shares: FullShares) {
        *self.full_shares.lock() = shares;
    }
}

impl Bridge {
    /// Returns whether a message may give the leader one more agent of this share. A session is not enough to tell,
    /// because the leader hears of an agent only after its description.
    pub(super) fn leader_has_room_for(&self, uid: InstanceUid, share: ShareKey) -> bool {
        let is_full = share.is_among(&self.full_shares.lock().at_leader);
        !is_full || self.facts(uid).is_some()
    }

    pub(super) fn is_full_at_any_replica(&self, share: ShareKey) -> bool {
        share.is_among(&self.full_shares.lock().at_any_replica)
    }

    /// Drops the state of an agent if it is obsolete, and tells the leader.
    pub(super) fn drop_agent_if(&self, uid: InstanceUid, is_obsolete: impl FnOnce(&AgentState) -> bool) {
        let mut had_facts = false;
        self.agents.drop_if(uid, |state| {
            let is_dropped = is_obsolete(state);
            had_facts = is_dropped && state.facts.is_some();
            is_dropped
        });
        if had_facts {
            self.parts.changed_agents.mark(uid, Priority::Ordinary, now().instant);
        }
    }

    /// Returns whether a rollout still needs this replica's word on an agent that has left.
    pub(super) fn rollout_needs(&self, state: &AgentState) -> bool {
        let Some(facts) = &state.facts else { return false };
        // The replica to which it has moved reports it. But the last polls of an agent may have reached only this one.
        let has_moved = !facts.polls() && state.remote_claim(&self.settings.owner).is_some();
        !has_moved && self.parts.fleet_cache.load().rollout_needs(facts)
    }
}
