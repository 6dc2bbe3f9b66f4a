//! Passes the revocation of an agent on to the instance UIDs that it has requested for itself.
//!
//! The cache changes `access` in their summaries, so sessions, certificates, status and cleanup treat them like any
//! other revoked agent.

use std::{collections::BTreeSet, sync::Arc};

use opamp::InstanceUid;
use opamp_operator_api::agent::Access;
use opamp_operator_core::agent_summary::AgentSummary;

use super::{AgentCacheKey, AgentChange, AgentObjects};

/// The successors of all agents.
pub(super) struct Lineage {
    /// Each predecessor, with an object that names it.
    successors: BTreeSet<(InstanceUid, AgentCacheKey)>,
    /// A revocation in the operator's namespace applies everywhere.
    own_namespace: Box<str>,
}

impl Lineage {
    pub(super) fn new(own_namespace: &str) -> Self {
        Self { successors: BTreeSet::new(), own_namespace: own_namespace.into() }
    }

    /// Updates the summaries that these changes affect. Returns the changes, followed by those of the successors.
    pub(super) fn apply(&mut self, mut changes: Vec<AgentChange>, agents: &mut AgentObjects) -> Vec<AgentChange> {
        for change in &mut changes {
            if let Some(link) = change.before.as_deref().and_then(link) {
                self.successors.remove(&link);
            }
            if let Some((predecessor, key)) = change.after.as_deref().and_then(link) {
                if let Some(inherited) = self.inherit(&key, agents) {
                    change.after = inherited.after;
                }
                self.successors.insert((predecessor, key));
            }
        }
        // The list grows while the loop runs. It ends, because an object is added only if its access changes, and all
        // changes that follow from one event have the same direction.
        let mut next = 0;
        while let Some(change) = changes.get(next) {
            next += 1;
            if is_revoked(change.before.as_deref()) == is_revoked(change.after.as_deref()) {
                continue;
            }
            for key in self.successors_of(change.uid) {
                if let Some(inherited) = self.inherit(key, agents) {
                    changes.push(inherited);
                }
            }
        }
        changes
    }

    fn successors_of(&self, uid: InstanceUid) -> impl Iterator<Item = &AgentCacheKey> {
        let first = (uid, (InstanceUid::NIL, Box::default()));
        self.successors.range(first..).take_while(move |(predecessor, _)| *predecessor == uid).map(|(_, key)| key)
    }

    /// Sets the access of an object from its spec and its predecessor. Returns the change, if there is one.
    fn inherit(&self, key: &AgentCacheKey, agents: &mut AgentObjects) -> Option<AgentChange> {
        let before = Arc::clone(agents.get(key)?);
        let predecessor = before.predecessor?;
        let is_revoked_in =
            |namespace: &str| is_revoked(agents.get(&(predecessor, namespace.into())).map(AsRef::as_ref));
        // Users of other namespaces must not control this agent.
        let is_predecessor_revoked = is_revoked_in(&before.namespace) || is_revoked_in(&self.own_namespace);
        let access = if is_predecessor_revoked { Some(Access::Revoked) } else { before.spec_access };
        if access == before.access {
            return None;
        }
        let after = Arc::new(AgentSummary { access, ..AgentSummary::clone(&before) });
        *agents.get_mut(key)? = Arc::clone(&after);
        Some(AgentChange { uid: before.uid, before: Some(before), after: Some(after) })
    }
}

/// Returns the entry of an object in [`Lineage::successors`], if it has a predecessor.
fn link(agent: &AgentSummary) -> Option<(InstanceUid, AgentCacheKey)> {
    Some((agent.predecessor?, (agent.uid, Box::from(&*agent.namespace))))
}

fn is_revoked(agent: Option<&AgentSummary>) -> bool {
    agent.is_some_and(|agent| agent.access == Some(Access::Revoked))
}
