//! Finds the agents that get something new, and checks whether they can run it.

use std::{collections::BTreeMap, slice, sync::Arc};

use opamp::{InstanceUid, reports::Attributes};

use super::{change::ForecastError, members::Membership};
use crate::{
    api::agent::Agent,
    controllers::agent_fleet::concerned_agents::RevisionComparison,
    fleets::LoadedRevision,
    revisions::revision::{Revision, SecretContent},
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
    /// The agent lacks this component.
    Lacks(String),
    /// The operator cannot create the offer, for this reason.
    Fails(String),
}

/// Revisions by their short hashes.
#[derive(Default)]
pub(super) struct KnownRevisions(BTreeMap<String, (Revision, Arc<LoadedRevision>)>);

impl KnownRevisions {
    pub fn insert(&mut self, revision: Revision) {
        let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision.clone()));
        self.0.insert(loaded.hash().short(), (revision, loaded));
    }

    /// Returns an empty revision for `None`.
    pub fn content(&self, hash: Option<&str>) -> Result<Revision, ForecastError> {
        hash.map_or_else(|| Ok(Revision::default()), |hash| Ok(self.get(hash)?.0.clone()))
    }

    fn get(&self, hash: &str) -> Result<&(Revision, Arc<LoadedRevision>), ForecastError> {
        self.0.get(hash).ok_or_else(|| ForecastError::Revision(hash.into()))
    }

    fn loaded(&self, hash: Option<&str>) -> Result<Option<Arc<LoadedRevision>>, ForecastError> {
        hash.map(|hash| Ok(Arc::clone(&self.get(hash)?.1))).transpose()
    }

    pub fn compare(&self, from: Option<&str>, to: &str) -> Result<RevisionComparison, ForecastError> {
        Ok(RevisionComparison::new(self.loaded(from)?, Arc::clone(&self.get(to)?.1), SecretContent::Offered))
    }

    /// Returns what happens if the agent is offered this revision, or `None` if it gets nothing new.
    pub fn receiver<'a>(
        &self,
        member: &Membership<'a>,
        to: Option<&str>,
    ) -> Result<Option<ReceivingAgent<'a>>, ForecastError> {
        let (agent, from) = (&member.agent, member.revision.as_deref());
        let Some(to) = to.filter(|to| Some(*to) != from) else { return Ok(None) };
        let mut comparison = self.compare(from, to)?;
        let Some(concerned) = comparison.concerned(slice::from_ref(agent), "").pop() else { return Ok(None) };
        let (old, new, attributes) = (self.loaded(from)?, &self.get(to)?.1, agent.attributes.to_attributes());
        let files = new.offer(&agent.uid, &attributes, SecretContent::Offered).ok().flatten();
        let offered = old.as_ref().and_then(|old| old.offer(&agent.uid, &attributes, SecretContent::Offered).ok()?);
        // An agent that had no fleet, or that could not get its revision, may already run these files.
        let files = files.filter(|files| agent.last_reported.as_deref() != Some(files.hash.as_bytes()));
        let gets_files =
            agent.accepts_remote_config && files.is_some_and(|new| offered.is_none_or(|old| old.hash != new.hash));
        let (previous, next) = (old.as_ref().map(|old| old.without_files()), new.without_files());
        let result = if let Some(error) = concerned.error {
            PredictedResult::Fails(error.to_string())
        } else if next.has_new_prerequisites(previous, agent.capabilities, |key| attributes.get(key)) {
            let unchecked = || check_components(agent.uid, &attributes, None, new);
            next.prerequisite_fault(|key| attributes.get(key)).map_or_else(unchecked, PredictedResult::Fails)
        } else if gets_files {
            check_components(agent.uid, &attributes, member.components, new)
        } else if new.settings() == old.as_ref().and_then(|old| old.settings()) {
            return Ok(None);
        } else {
            PredictedResult::Offered
        };
        Ok(Some(ReceivingAgent {
            uid: agent.uid,
            object: member.object,
            is_connected: agent.is_connected(),
            gets_files,
            result,
        }))
    }
}

fn check_components(
    uid: InstanceUid,
    attributes: &Attributes,
    names: Option<&str>,
    revision: &LoadedRevision,
) -> PredictedResult {
    let required = revision.required_components(&uid, attributes);
    let Some(names) = names.filter(|names| !names.is_empty()) else {
        return if required.is_empty() { PredictedResult::Offered } else { PredictedResult::Unchecked };
    };
    let missing = required.iter().find(|component| component.is_missing_from(names));
    missing.map_or(PredictedResult::Offered, |component| PredictedResult::Lacks(component.describe()))
}
