//! Combines what the replicas have reported with the Agent objects, so that each agent appears once.

use std::{collections::BTreeMap, sync::Arc};

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::{ObjectKey, reasons::AgentReason};
use opamp_operator_core::{
    agent_facts::{AgentFacts, ConditionFacts, Doubt},
    agent_summary::AgentSummary,
};

use super::versions::{is_reassigned, latest, with_other_reports};
use crate::kubernetes::leases::HolderIdentity;

/// The parts of all replicas at one time.
#[derive(Default)]
pub(super) struct Snapshot(pub Vec<PartSnapshot>);

pub(super) struct PartSnapshot {
    pub holder: HolderIdentity,
    /// The replica has reported each agent that has connected to it before this time. `None` unless it reports, and has
    /// listed all its agents.
    pub complete_until: Option<Timestamp>,
    /// Ordered by instance UID.
    pub agents: Vec<(InstanceUid, Arc<AgentFacts>)>,
}

/// All agents, each once.
#[derive(Debug, Default)]
pub struct TableContent {
    /// The agents, ordered by instance UID.
    pub agents: Vec<Arc<AgentFacts>>,
    /// The number of members without an object, for each fleet that has any.
    pub without_object: BTreeMap<ObjectKey, usize>,
}

/// One source's word on an agent.
#[derive(Clone, Copy)]
enum Source<'a> {
    Object(&'a AgentSummary),
    Replica(&'a HolderIdentity, &'a Arc<AgentFacts>),
}

impl Snapshot {
    /// Combines the parts with the Agent objects, which are ordered by instance UID.
    pub fn content(&self, objects: &[Arc<AgentSummary>]) -> TableContent {
        let mut sources: Vec<_> = objects.iter().map(|object| (object.uid, Source::Object(object))).collect();
        for PartSnapshot { holder, agents, .. } in &self.0 {
            sources.extend(agents.iter().map(|(uid, facts)| (*uid, Source::Replica(holder, facts))));
        }
        // This sort merges runs that are already in order, and keeps each object before the replicas.
        sources.sort_by_key(|(uid, _)| *uid);

        let mut agents = Vec::with_capacity(sources.len());
        let mut without_object = BTreeMap::<_, usize>::new();
        for of_agent in sources.chunk_by(|(one, _), (other, _)| one == other) {
            let of_agent = of_agent.iter().map(|(_, source)| *source);
            // The users of one namespace must not hide an agent of another by sending its instance UID.
            for namespace in namespaces(of_agent.clone()) {
                let Some(facts) = self.choose(of_agent.clone(), namespace) else { continue };
                let has_object = of_agent.clone().any(|source| source.object_in(namespace).is_some());
                if !has_object && let Some(fleet) = &facts.fleet {
                    *without_object.entry((namespace, Arc::clone(fleet))).or_default() += 1;
                }
                agents.push(facts);
            }
        }
        let named =
            without_object.into_iter().map(|((namespace, name), count)| (ObjectKey::new(namespace, &*name), count));
        TableContent { agents, without_object: named.collect() }
    }

    /// Returns what is known about one agent in one namespace.
    fn choose<'a>(
        &self,
        mut sources: impl Iterator<Item = Source<'a>> + Clone,
        namespace: &str,
    ) -> Option<Arc<AgentFacts>> {
        let object = sources.clone().find_map(|source| source.object_in(namespace));
        let reported = sources.clone().filter_map(|source| source.reported_in(namespace));
        let Some(object) = object else { return Some(with_other_reports(latest(reported.clone())?, reported)) };

        // The replica that writes an object knows at least as much as the object shows.
        let has_writer_reported = sources.any(|source| source.has_written(object));
        let recorded = if has_writer_reported { None } else { Some(&object.facts) };
        let chosen = latest(recorded.into_iter().chain(reported.clone()))?;
        if is_reassigned(chosen, &object.facts) {
            return Some(Arc::clone(&object.facts));
        }
        if Arc::ptr_eq(chosen, &object.facts) && chosen.is_connected() {
            return Some(self.without_report(object));
        }
        Some(with_other_reports(chosen, reported))
    }

    /// Returns the facts of an agent that only its object shows as connected.
    fn without_report(&self, object: &AgentSummary) -> Arc<AgentFacts> {
        let mut facts = Arc::clone(&object.facts);
        let Some(connection) = &object.connection else { return facts };
        let writer = self.0.iter().find(|part| part.holder.is(&connection.replica, &connection.incarnation));
        match writer.and_then(|part| part.complete_until) {
            None => Arc::make_mut(&mut facts).doubt = Some(Doubt::NoNews),
            // The object has returned with an older state of etcd.
            Some(until) if connection.since < until && facts.fleet.is_some() => {
                Arc::make_mut(&mut facts).connected =
                    Some(ConditionFacts::next(None, AgentReason::ReplicaGone, connection.since));
            }
            Some(_) => {}
        }
        facts
    }
}

impl<'a> Source<'a> {
    fn namespace(self) -> &'a str {
        match self {
            Self::Object(object) => &object.namespace,
            Self::Replica(_, facts) => &facts.namespace,
        }
    }

    fn object_in(self, namespace: &str) -> Option<&'a AgentSummary> {
        let Self::Object(object) = self else { return None };
        (*object.namespace == *namespace).then_some(object)
    }

    fn reported_in(self, namespace: &str) -> Option<&'a Arc<AgentFacts>> {
        let Self::Replica(_, facts) = self else { return None };
        (*facts.namespace == *namespace).then_some(facts)
    }

    fn has_written(self, object: &AgentSummary) -> bool {
        let Self::Replica(holder, _) = self else { return false };
        object.connection.as_ref().is_some_and(|connection| holder.is(&connection.replica, &connection.incarnation))
    }
}

/// Returns the namespaces of these sources, each once.
fn namespaces<'a>(sources: impl Iterator<Item = Source<'a>> + Clone) -> impl Iterator<Item = &'a str> {
    let all = sources.map(Source::namespace);
    let earlier = all.clone();
    let first =
        all.enumerate().filter(move |(position, it)| !earlier.clone().take(*position).any(|other| other == *it));
    first.map(|(_, namespace)| namespace)
}
