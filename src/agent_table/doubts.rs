//! Decides which agents of a replica are unknown. Such an agent neither passes a step nor fails by its silence.

use std::{collections::HashSet, sync::Arc};

use opamp::InstanceUid;
use opamp_operator_api::reasons::AgentReason;
use opamp_operator_core::{
    agent_facts::{AgentFacts, Doubt},
    fleets::FleetSnapshot,
};

use super::short_shares::ShortShares;

/// The agents about which a replica owes news.
#[derive(Clone, Copy)]
pub(super) enum Unheard<'a> {
    Nobody,
    These(&'a HashSet<InstanceUid>),
    All,
}

/// The reasons to distrust what a replica has said.
pub(super) struct Doubts<'a> {
    pub unheard: Unheard<'a>,
    /// The shares that are full at any replica.
    pub full_shares: &'a ShortShares,
    /// The shares that are exhausted at this replica.
    pub exhausted_shares: &'a ShortShares,
    pub fleets: &'a FleetSnapshot,
}

impl Doubts<'_> {
    /// Records in the facts whether the agent is unknown. Returns whether that changes them.
    pub fn mark(&self, facts: &mut Arc<AgentFacts>) -> bool {
        let doubt = self.doubt(facts);
        if facts.doubt == doubt {
            return false;
        }
        Arc::make_mut(facts).doubt = doubt;
        true
    }

    fn doubt(&self, facts: &AgentFacts) -> Option<Doubt> {
        if self.lacks_memory(facts) {
            return Some(Doubt::NoMemory);
        }
        self.lacks_news(facts).then_some(Doubt::NoNews)
    }

    fn lacks_news(&self, facts: &AgentFacts) -> bool {
        let is_unheard = match self.unheard {
            Unheard::Nobody => false,
            Unheard::These(agents) => agents.contains(&facts.uid),
            Unheard::All => true,
        };
        // An agent that has left during a rollout may have returned, and must not fail.
        is_unheard && (facts.is_connected() || self.fleets.rollout_needs(facts))
    }

    fn lacks_memory(&self, facts: &AgentFacts) -> bool {
        if !facts.is_connected() {
            // The operator may have closed its connection, or may refuse its next one.
            return self.full_shares.contains(facts.share) && self.fleets.rollout_needs(facts);
        }
        // Nobody can tell what the fleet offers to it.
        if facts.lacks_attributes {
            return true;
        }
        if facts.config_reason() == Some(AgentReason::OfferOverBudget) {
            return true;
        }
        // A refused message may have reported a failure.
        self.exhausted_shares.contains(facts.share)
    }
}
