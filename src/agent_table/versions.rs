//! Decides what the table says about an agent that several replicas know, or a replica and an object.

use std::sync::Arc;

use jiff::Timestamp;
use opamp_operator_core::agent_facts::AgentFacts;

/// Returns the version that knows the most. Among equal ones, that is the last.
pub(super) fn latest<'a>(versions: impl Iterator<Item = &'a Arc<AgentFacts>> + Clone) -> Option<&'a Arc<AgentFacts>> {
    // A replica cannot tell an agent that has stopped polling from one that polls elsewhere.
    let polls_somewhere = versions.clone().any(|version| version.polls() && version.is_connected());
    let has_lost_polls = |version: &AgentFacts| version.polls() && !version.is_connected() && !version.said_goodbye();
    versions.filter(|version| !(polls_somewhere && has_lost_polls(version))).max_by_key(|version| heard_at(version))
}

fn heard_at(version: &AgentFacts) -> Option<Timestamp> {
    version.session.map(|session| session.heard_at)
}

/// Returns whether the object of a disconnected agent knows better where the agent belongs. A replica stops following
/// an agent that has left, but the leader goes on matching its object.
pub(super) fn is_reassigned(version: &AgentFacts, object: &AgentFacts) -> bool {
    if version.is_connected() || object.is_connected() {
        return false;
    }
    let left_at = |facts: &AgentFacts| facts.connected.map(|connected| connected.since.as_second());
    left_at(object) >= left_at(version) && (object.fleet != version.fleet || object.is_pending != version.is_pending)
}
