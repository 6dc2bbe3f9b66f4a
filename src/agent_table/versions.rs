//! Decides what the table says about an agent that several replicas know, or a replica and an object.

use std::sync::Arc;

use jiff::Timestamp;
use opamp_operator_core::{
    agent_facts::{AgentFacts, Delivery, RevisionFacts, SelectedBy},
    data_flow::Measurement,
};

/// Returns the version that knows the most. Among equal ones, that is the last.
pub(super) fn latest<'a>(versions: impl Iterator<Item = &'a Arc<AgentFacts>> + Clone) -> Option<&'a Arc<AgentFacts>> {
    // A replica cannot tell an agent that has stopped polling from one that polls elsewhere.
    let polls_somewhere = versions.clone().any(|version| version.polls() && version.is_connected());
    let has_lost_polls = |version: &AgentFacts| version.polls() && !version.is_connected() && !version.said_goodbye();
    let current = versions.filter(|version| !(polls_somewhere && has_lost_polls(version)));
    current.max_by_key(|version| heard_at(version))
}

/// Adds to a version of an agent that polls what only other replicas have seen: that it was sent its revision, the
/// faults that start its soak again, and newer counters.
pub(super) fn with_other_reports<'a>(
    chosen: &Arc<AgentFacts>,
    versions: impl Iterator<Item = &'a Arc<AgentFacts>>,
) -> Arc<AgentFacts> {
    let mut facts = Arc::clone(chosen);
    let (true, Some(own)) = (chosen.polls(), &chosen.revision) else { return facts };
    let mut revision = own.clone();
    for other in versions.filter(|version| !Arc::ptr_eq(version, chosen)) {
        if own.delivery == Delivery::Awaited
            && let Some(delivered) = delivered(other, &own.hash)
        {
            revision.delivery = Delivery::Sent;
            revision.undisturbed_since = revision.undisturbed_since.max(delivered.undisturbed_since);
        }
        if has_newer_counters(other, &facts) {
            Arc::make_mut(&mut facts).flow.clone_from(&other.flow);
        }
        if let Some(disturbed_at) = other.disturbed_at(own) {
            revision.undisturbed_since = revision.undisturbed_since.max(disturbed_at);
        }
    }
    if revision != *own {
        Arc::make_mut(&mut facts).revision = Some(revision);
    }
    facts
}

fn has_newer_counters(version: &AgentFacts, than: &AgentFacts) -> bool {
    let reported_at = |facts: &AgentFacts| facts.flow.as_ref().and_then(|flow| flow.reported_at);
    let [revision, own] = [version, than].map(|facts| facts.revision.as_ref().map(|revision| &revision.hash));
    revision == own
        && matches!(version.measurement(), Measurement::Taken(..))
        && reported_at(version) > reported_at(than)
}

/// Returns the revision of a version, if it has this hash and has reached the agent.
fn delivered<'a>(version: &'a AgentFacts, hash: &str) -> Option<&'a RevisionFacts> {
    let revision = version.revision.as_ref().filter(|revision| *revision.hash == *hash)?;
    let has_reached = match revision.delivery {
        Delivery::Awaited => false,
        Delivery::Sent => true,
        // An earlier report may be about content that another replica has replaced since.
        Delivery::NotNeeded => heard_at(version) >= Some(revision.since),
    };
    has_reached.then_some(revision)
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
    // The object lacks the former attributes. If the update has made the agent exit, it must still fail.
    if version.selected_by == SelectedBy::FormerAttributes {
        return false;
    }
    let left_at = |facts: &AgentFacts| facts.connected.map(|connected| connected.since.as_second());
    left_at(object) >= left_at(version) && (object.fleet != version.fleet || object.is_pending != version.is_pending)
}
