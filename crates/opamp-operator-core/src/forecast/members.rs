//! Finds the fleet of each agent before and after a change.

use std::sync::Arc;

use kube_core::ResourceExt as _;
use opamp::InstanceUid;
use opamp_operator_api::{
    ObjectKey,
    agent::{Access, Agent},
    agent_fleet::AgentFleet,
    identity::Identity,
};

use super::change::ClusterChange;
use crate::{
    agent_facts::AgentFacts,
    agent_summary::{AgentSummary, summarise_status},
    fleets::{
        AnonymousNamespaces, AssignmentInput, EnrollingClient, FleetEntry, FleetSnapshot, Policy, Received,
        fleet::{Offering, RevisionReferences},
    },
};

/// An agent with its fleets.
pub(super) struct Membership<'a> {
    pub object: &'a Agent,
    pub agent: Arc<AgentFacts>,
    /// The configuration hash in its last report.
    pub last_reported: Option<Box<[u8]>>,
    pub before: Option<ObjectKey>,
    pub after: Option<ObjectKey>,
    /// The revision that the agent is offered before the change.
    pub revision: Option<String>,
    /// The names of its components, if they are known.
    pub components: Option<&'a str>,
}

pub(super) fn memberships(change: &ClusterChange) -> Vec<Membership<'_>> {
    let existing = || change.fleets.iter().filter_map(|edit| edit.before.as_ref());
    let snapshots = [snapshot(existing()), snapshot(change.fleets.iter().map(|edit| &edit.after))];
    let admitted = change.agents.iter().filter(|it| !matches!(it.spec.access, Some(Access::Denied | Access::Revoked)));
    let memberships = admitted.filter_map(|object| {
        let (namespace, status) = (object.namespace()?, object.status.as_ref()?);
        let summary = summarise_status(InstanceUid::from_name(&object.name_any())?, &namespace, status)?;
        let agent = Arc::clone(&summary.facts);
        let before = status.fleet.as_ref().map(|name| ObjectKey::new(&namespace, name));
        // The operator also knows its flags and the audiences of tokens. So its choice stays, unless the change matters.
        let [old, new] = snapshots.each_ref().map(|fleets| assign(&summary, fleets));
        let after = if old == new { before.clone() } else { new };
        let fleet = existing().find(|it| it.metadata.name == status.fleet && it.namespace() == object.namespace());
        let key = status.available_components.as_ref().and_then(|components| components.names_key.as_ref());
        let components = key.and_then(|key| change.components.get(&namespace)?.get(key)).map(String::as_str);
        let revision = fleet.and_then(|fleet| offered_revision(&agent, fleet));
        Some(Membership { object, agent, last_reported: summary.last_reported, before, after, revision, components })
    });
    memberships.collect()
}

/// Returns the revision that a fleet with this status offers to an agent.
pub(super) fn offered_revision(agent: &AgentFacts, fleet: &AgentFleet) -> Option<String> {
    RevisionReferences::of(fleet).for_agent(&agent.uid, |key| agent.attributes.get(key), String::clone).cloned()
}

fn snapshot<'a>(fleets: impl Iterator<Item = &'a AgentFleet>) -> FleetSnapshot {
    let entries = fleets.cloned().filter_map(|mut fleet| {
        fleet.metadata.uid.get_or_insert_default();
        FleetEntry::new(&fleet, Offering::NoRevision).map(Arc::new)
    });
    FleetSnapshot::new(entries.collect(), Policy { anonymous: AnonymousNamespaces::All, ..Policy::default() }, 0)
}

fn assign(agent: &AgentSummary, fleets: &FleetSnapshot) -> Option<ObjectKey> {
    let identity = Identity::parse(agent.identity.as_ref()?)?;
    let (client, namespace) = (EnrollingClient::recorded(&identity), Some(&*agent.namespace));
    let attributes = Some(&agent.facts.attributes);
    let input = AssignmentInput {
        uid: agent.uid,
        client,
        attributes,
        former_attributes: None,
        namespace,
        received: Received::Nothing,
        known_configs: &[],
    };
    let (fleet, _) = fleets.select(&input).ok()?;
    Some(ObjectKey::new(&fleet.namespace, &fleet.name))
}
