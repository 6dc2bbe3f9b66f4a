//! Reads from the caches what the plans need to know about one agent, and finds the agents that a change affects.

use std::{collections::BTreeSet, sync::Arc};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use opamp::InstanceUid;
use opamp_operator_api::{agent::Access, enrollment::CertificateSettings};
use opamp_operator_core::{
    agent_summary::AgentSummary,
    fleets::{FleetEntry, FleetSnapshot, fleet::Offering},
};
use tokio_stream::wrappers::{BroadcastStream, WatchStream};

use crate::{
    agents::cache::deleted_revoked_agents::DeletedRevokedAgents, certificates::certificate_secret::AgentCertificate,
    controllers::certificate_context::CertificateContext,
};

/// An agent in one namespace. Objects with the same UID in other namespaces may belong to other tenants.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct NamespacedAgent {
    pub namespace: Arc<str>,
    pub uid: InstanceUid,
}

/// The stored objects of an agent in one namespace.
#[derive(Debug)]
pub(super) struct ObservedCertificates {
    pub agent: NamespacedAgent,
    /// The Agent object, unless it is missing.
    pub object: Option<Arc<AgentSummary>>,
    /// Whether the agent is revoked in its own namespace or in the operator's namespace.
    pub is_revoked: bool,
    /// The Secrets to revoke: all Secrets of a revoked agent, and those that existed when a revoked Agent was deleted.
    pub revoked_secrets: Vec<Arc<AgentCertificate>>,
    /// The other Secrets.
    pub secrets: Vec<Arc<AgentCertificate>>,
}

impl ObservedCertificates {
    /// Reads the objects of an agent from the caches.
    pub(super) fn read(agent: &NamespacedAgent, context: &CertificateContext) -> Self {
        let objects = context.agents.get(&agent.uid);
        let secrets = context.certificates.of_agent_in(&agent.namespace, &agent.uid);
        Self::new(agent, objects, secrets, &context.agents.deleted_revoked_agents(), &context.namespace)
    }

    /// Sorts the objects of an agent. `objects` contains its Agent objects in all namespaces.
    pub(super) fn new(
        agent: &NamespacedAgent,
        objects: Vec<Arc<AgentSummary>>,
        secrets: Vec<Arc<AgentCertificate>>,
        deleted: &DeletedRevokedAgents,
        operator_namespace: &str,
    ) -> Self {
        let namespaces = [&*agent.namespace, operator_namespace];
        let is_revoked = objects.iter().any(|object| is_revoked(object) && namespaces.contains(&&*object.namespace));
        let deleted_at = namespaces.iter().filter_map(|namespace| deleted.deleted_at(namespace, agent.uid)).max();
        let (revoked_secrets, secrets) =
            secrets.into_iter().partition(|secret| is_revoked || Some(secret.created_at) <= deleted_at);
        let object = objects.into_iter().find(|object| object.namespace == agent.namespace);
        Self { agent: agent.clone(), object, is_revoked, revoked_secrets, secrets }
    }
}

fn is_revoked(object: &AgentSummary) -> bool {
    object.access == Some(Access::Revoked)
}

/// Returns how a fleet issues certificates, or `None` if it issues none. A fleet whose revision is not loaded continues
/// to issue. Otherwise, the leader would refuse a CSR that another replica has accepted.
pub(super) fn certificate_settings(fleet: &FleetEntry) -> Option<&CertificateSettings> {
    let mut offered = fleet.revisions().filter_map(|revision| revision.settings());
    let issues = !is_loaded(fleet) || offered.any(|settings| settings.issues_certificates());
    issues.then_some(&fleet.enrollment.certificates)
}

pub(super) fn is_loaded(fleet: &FleetEntry) -> bool {
    !matches!(fleet.offering, Offering::NotLoaded)
}

/// Returns the agents to reconcile: first all of them, then those that a change affects.
pub(super) fn triggers(context: &CertificateContext) -> BoxStream<'_, NamespacedAgent> {
    // A receiver that has missed changes gets an error.
    let changed = |uid: Option<_>| uid.map_or_else(|| all_agents(context), |uid| in_all_namespaces([uid], context));
    let mut known = issuing_fleets(&context.fleet_cache.load());
    // Most changes of fleets do not concern certificates.
    let fleets = WatchStream::new(context.fleet_cache.generation()).map(move |_| {
        let previous = std::mem::replace(&mut known, issuing_fleets(&context.fleet_cache.load()));
        if previous == known { BTreeSet::new() } else { all_agents(context) }
    });
    let sources = [
        BroadcastStream::new(context.agents.changes())
            .map(move |change| changed(change.ok().map(|change| change.uid)))
            .boxed(),
        BroadcastStream::new(context.certificates.subscribe_to_agents()).map(move |uid| changed(uid.ok())).boxed(),
        WatchStream::new(context.trust.subscribe_to_changes()).map(|_| revoked_agents(context)).boxed(),
        WatchStream::new(context.ca.subscribe()).map(|_| all_agents(context)).boxed(),
        fleets.boxed(),
    ];
    stream::select_all(sources).flat_map(stream::iter).boxed()
}

/// Returns everything that the plans read from the fleets.
fn issuing_fleets(fleets: &FleetSnapshot) -> Vec<(String, bool, CertificateSettings)> {
    fleets
        .iter()
        .filter_map(|fleet| Some((fleet.uid.clone(), is_loaded(fleet), certificate_settings(fleet)?.clone())))
        .collect()
}

fn all_agents(context: &CertificateContext) -> BTreeSet<NamespacedAgent> {
    let objects = context.agents.all();
    let secrets = context.certificates.all();
    let with_object = objects.iter().map(|object| object.uid);
    let with_secret = secrets.iter().map(|secret| secret.agent);
    in_all_namespaces(with_object.chain(with_secret), context)
}

/// Returns the agents that may have certificates to revoke.
pub(super) fn revoked_agents(context: &CertificateContext) -> BTreeSet<NamespacedAgent> {
    let revoked = context.agents.all().into_iter().filter(|object| is_revoked(object));
    let deleted = context.agents.deleted_revoked_agents().current(opamp_server::now().wall);
    in_all_namespaces(revoked.map(|object| object.uid).chain(deleted), context)
}

/// Returns each agent once for each namespace in which it has an object or a Secret.
fn in_all_namespaces(
    uids: impl IntoIterator<Item = InstanceUid>,
    context: &CertificateContext,
) -> BTreeSet<NamespacedAgent> {
    let of_agent = |uid| {
        let objects = context.agents.get(&uid).into_iter().map(|object| Arc::clone(&object.namespace));
        let secrets =
            context.certificates.of_agent(&uid).into_iter().map(|secret| secret.key.namespace.as_str().into());
        objects.chain(secrets).map(move |namespace| NamespacedAgent { namespace, uid })
    };
    uids.into_iter().flat_map(of_agent).collect()
}
