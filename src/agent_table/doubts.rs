//! Decides which agents of a replica are unknown. Such an agent neither passes a step nor fails by its silence.

use std::{collections::HashSet, sync::Arc};

use opamp::InstanceUid;
use opamp_operator_api::reasons::AgentReason;
use opamp_operator_core::{
    agent_facts::{AgentFacts, Doubt},
    fleets::FleetSnapshot,
};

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
    pub fleets: &'a FleetSnapshot,
}

impl Doubts<'_> {
    /// Records in the facts whether the agent is unknown.
    pub fn mark(&self, facts: &mut Arc<AgentFacts>) {
        let doubt = self.doubt(facts);
        if facts.doubt != doubt {
            Arc::make_mut(facts).doubt = doubt;
        }
    }

    fn doubt(&self, facts: &AgentFacts) -> Option<Doubt> {
        if self.lacks_news(facts) {
            return Some(Doubt::NoNews);
        }
        lacks_memory(facts).then_some(Doubt::NoMemory)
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
}

fn lacks_memory(facts: &AgentFacts) -> bool {
    if !facts.is_connected() {
        return false;
    }
    // Nobody can tell what the fleet offers to it.
    if facts.lacks_attributes {
        return true;
    }
    // The report may have been about a failure.
    if facts.is_report_refused {
        return true;
    }
    facts.config_reason() == Some(AgentReason::OfferOverBudget)
}
