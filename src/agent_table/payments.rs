//! What clients pay for the facts that other replicas have sent. The leader cannot refuse facts, because they may contain
//! a failure. It keeps less of them, and its receipts stop further agents.

use std::collections::HashMap;

use opamp::{
    memory::{MemoryAccount, MemoryBudget, Reservation},
    shares::ShareKey,
};
use opamp_operator_core::agent_facts::AgentFacts;

/// The reservations for one part of the table. Dropping them returns the memory.
pub(super) struct Payments {
    budget: MemoryBudget,
    reservations: HashMap<ShareKey, Reservation>,
}

impl Payments {
    pub fn new(budget: MemoryBudget) -> Self {
        Self { budget, reservations: HashMap::new() }
    }

    pub fn account(&self, facts: &AgentFacts) -> MemoryAccount {
        self.budget.account(facts.share)
    }

    /// Returns whether the table may keep the attributes of facts that replace the `previous` ones.
    pub fn covers_attributes(&self, facts: &AgentFacts, previous: Option<&AgentFacts>) -> bool {
        let account = self.account(facts);
        if facts.attributes.memory_bytes() <= account.room() {
            return true;
        }
        let is_unchanged = previous.is_some_and(|previous| previous.attributes == facts.attributes);
        // A few usual agents arrive after the share is full, because their replica does not know that yet.
        facts.has_usual_attributes() && (is_unchanged || !account.is_overdrawn())
    }

    pub fn charge(&mut self, facts: &AgentFacts) {
        let key = facts.share;
        let reservation = self.reservations.entry(key).or_insert_with(|| self.budget.account(key).empty());
        reservation.record(reservation.bytes() + price(facts));
    }

    pub fn refund(&mut self, facts: &AgentFacts) {
        let Some(reservation) = self.reservations.get_mut(&facts.share) else { return };
        reservation.record(reservation.bytes().saturating_sub(price(facts)));
        if reservation.bytes() == 0 {
            self.reservations.remove(&facts.share);
        }
    }
}

fn price(facts: &AgentFacts) -> usize {
    facts.memory_bytes() + facts.attributes.memory_bytes()
}
