//! Finds the agents that get something new, and checks whether they can run it.

use std::{collections::BTreeMap, slice, sync::Arc};

use opamp::{InstanceUid, memory::MemoryAccount, offers::OfferKind, reports::Attributes};
use opamp_operator_api::agent::Agent;

use super::members::Membership;
use crate::{
    fleets::LoadedRevision,
    revisions::{
        revision::{Revision, SecretContent},
        validation::collector_config::MissingComponents,
    },
    rollout::affected_agents::RevisionComparison,
};

/// An agent whose offer changes.
pub struct ReceivingAgent<'a> {
    /// The instance UID.
    pub uid: InstanceUid,
    /// The object.
    pub object: &'a Agent,
    /// If false, the agent gets the change when it returns.
    pub is_connected: bool,
    /// Whether its configuration changes, and not only another part of its offer.
    pub gets_files: bool,
    /// Whether it can run the change.
    pub result: PredictedResult,
}

/// The result of the checks before an offer.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum PredictedResult {
    /// The operator sends the offer.
    Offered,
    /// The configuration needs components, but those of the agent are unknown, or change with its prerequisites.
    Unchecked,
    /// The agent lacks these components.
    Lacks(String),
    /// The operator cannot create the offer, for this reason.
    Fails(String),
}

/// Revisions by their short hashes. An unknown revision is empty.
#[derive(Default)]
pub(super) struct KnownRevisions(BTreeMap<String, (Revision, Arc<LoadedRevision>)>);

impl KnownRevisions {
    pub fn insert(&mut self, revision: Revision) {
        self.insert_as(revision.hash().short(), revision);
    }

    /// Adds content that stands in for the revision with this short hash.
    pub fn insert_as(&mut self, hash: String, revision: Revision) {
        let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision.clone()));
        self.0.insert(hash, (revision, loaded));
    }

    pub fn contains(&self, hash: &str) -> bool {
        self.0.contains_key(hash)
    }

    /// Returns an empty revision for `None`.
    pub fn content(&self, hash: Option<&str>) -> Revision {
        hash.and_then(|hash| self.0.get(hash)).map(|(content, _)| content.clone()).unwrap_or_default()
    }

    fn loaded(&self, hash: &str) -> Arc<LoadedRevision> {
        let empty = || Arc::new(LoadedRevision::new(Revision::default().hash(), Revision::default()));
        self.0.get(hash).map_or_else(empty, |(_, loaded)| Arc::clone(loaded))
    }

    pub fn compare(&self, from: Option<&str>, to: &str) -> RevisionComparison {
        RevisionComparison::new(from.map(|from| self.loaded(from)), self.loaded(to), SecretContent::Offered)
    }

    /// Returns what happens if the agent is offered this revision, or `None` if it gets nothing new.
    pub fn receiver<'a>(&self, member: &Membership<'a>, to: Option<&str>) -> Option<ReceivingAgent<'a>> {
        let (agent, from) = (&member.agent, member.revision.as_deref());
        let to = to.filter(|to| Some(*to) != from)?;
        let mut comparison = self.compare(from, to);
        let affected = comparison.affected(slice::from_ref(agent)).pop()?;
        let (old, new, attributes) = (from.map(|from| self.loaded(from)), &self.loaded(to), agent.attributes.clone());
        let files = new.offer(&agent.uid, &attributes, SecretContent::Offered).ok().flatten();
        let offered = old.as_ref().and_then(|old| old.offer(&agent.uid, &attributes, SecretContent::Offered).ok()?);
        // An agent that had no fleet, or that could not get its revision, may already run these files.
        let files = files.filter(|files| member.last_reported.as_deref() != Some(files.hash.as_bytes()));
        let gets_files =
            agent.accepts_remote_config() && files.is_some_and(|new| offered.is_none_or(|old| old.hash != new.hash));
        let (previous, next) = (old.as_ref().map(|old| old.without_files()), new.without_files());
        let result = if let Some(error) = affected.error {
            PredictedResult::Fails(error.to_string())
        } else if OfferKind::Packages.is_accepted_with(agent.capabilities)
            && next.has_new_packages(previous, |key| attributes.get(key))
        {
            let unchecked = || check_components(agent.uid, &attributes, None, new);
            next.prerequisite_fault(|key| attributes.get(key)).map_or_else(unchecked, PredictedResult::Fails)
        } else if gets_files {
            check_components(agent.uid, &attributes, member.components, new)
        } else if new.settings() == old.as_ref().and_then(|old| old.settings()) {
            return None;
        } else {
            PredictedResult::Offered
        };
        Some(ReceivingAgent {
            uid: agent.uid,
            object: member.object,
            is_connected: agent.is_connected(),
            gets_files,
            result,
        })
    }
}

fn check_components(
    uid: InstanceUid,
    attributes: &Attributes,
    names: Option<&str>,
    revision: &LoadedRevision,
) -> PredictedResult {
    let required = revision.render(&uid, attributes, SecretContent::Offered, &MemoryAccount::unlimited()).components;
    let Some(names) = names.filter(|names| !names.is_empty()) else {
        return if required.is_empty() { PredictedResult::Offered } else { PredictedResult::Unchecked };
    };
    let missing = MissingComponents::find(&required, names);
    missing.map_or(PredictedResult::Offered, |missing| PredictedResult::Lacks(missing.to_string()))
}
