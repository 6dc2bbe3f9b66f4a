//! Finds the members whose offer differs between two revisions. Only they take part in a rollout. Otherwise, agents
//! that get nothing new could prove a change for the others.

use std::{collections::HashMap, sync::Arc};

use opamp::{InstanceUid, memory::MemoryAccount, offers::OfferHash, text::shorten};
use opamp_operator_api::rollout::RolloutStatus;

use crate::{
    agent_summary::{AgentSummary, InternedAttributes},
    fleets::{
        LoadedRevision,
        offers::remote_config::{AgentFiles, OfferResult},
    },
    revisions::revision::SecretContent,
    rollout::{
        order::Bucket,
        progress::{FAILURE_LIMIT, OfferProgress},
    },
};

/// A member whose offer changes.
#[derive(Clone, Debug)]
pub struct AffectedAgent {
    pub agent: Arc<AgentSummary>,
    pub bucket: Bucket,
    /// Whether the update changes a section of the connection settings that the agent accepts.
    pub gets_settings: bool,
    /// Why the files of the update cannot be offered to the agent.
    pub error: Option<Arc<str>>,
}

impl AffectedAgent {
    /// Returns what the agent has done with the update. Withheld settings matter only if the update changes them.
    pub fn progress(&self) -> &OfferProgress {
        if self.gets_settings { self.agent.progress_with_settings() } else { &self.agent.progress }
    }

    /// Returns the number that the threshold of this rollout is compared with.
    pub fn position(&self, rollout: &RolloutStatus) -> Bucket {
        self.bucket.canaries_first(rollout.selector.as_ref(), |key| self.agent.attributes.get(key))
    }
}

/// Compares two revisions for each member. It remembers the results, because the leader cannot render the templates of
/// ten thousand agents in every reconcile.
pub struct RevisionComparison {
    current: Option<Arc<LoadedRevision>>,
    update: Arc<LoadedRevision>,
    secrets: SecretContent,
    files: HashMap<InstanceUid, FilesComparison>,
    /// The files of the last agent in both revisions. The next agent probably gets the same ones.
    last_files: Vec<Arc<AgentFiles>>,
}

struct FilesComparison {
    attributes: InternedAttributes,
    is_changed: bool,
    error: Option<Arc<str>>,
}

impl RevisionComparison {
    pub fn new(current: Option<Arc<LoadedRevision>>, update: Arc<LoadedRevision>, secrets: SecretContent) -> Self {
        Self { current, update, secrets, files: HashMap::new(), last_files: Vec::new() }
    }

    pub fn has_same_revisions(&self, other: &Self) -> bool {
        self.current == other.current && self.update == other.update
    }

    /// Compares the files of further members while `has_time` returns true. Returns whether all are compared.
    pub fn compare(&mut self, members: &[Arc<AgentSummary>], has_time: impl Fn() -> bool) -> bool {
        for agent in members.iter().filter(|agent| !agent.is_pending()) {
            if self.files.get(&agent.uid).is_some_and(|files| files.attributes == agent.attributes) {
                continue;
            }
            let files = self.compare_files(agent);
            self.files.insert(agent.uid, files);
            if !has_time() {
                self.last_files.clear();
                return false;
            }
        }
        true
    }

    /// Returns the affected members in the same order.
    pub fn affected(&mut self, members: &[Arc<AgentSummary>], fleet_uid: &str) -> Vec<AffectedAgent> {
        let (mut known, mut affected) = (std::mem::take(&mut self.files), Vec::new());
        let settings = self.current.as_ref().and_then(|current| current.settings());
        let sections =
            self.update.settings().map(|it| it.changed_sections(settings.map(AsRef::as_ref))).unwrap_or_default();
        let update = self.update.hash().short();
        for agent in members.iter().filter(|agent| !agent.is_pending()) {
            let files = known.remove(&agent.uid).filter(|files| files.attributes == agent.attributes);
            let files = files.unwrap_or_else(|| self.compare_files(agent));
            let gets_files = agent.accepts_remote_config() && files.is_changed;
            let (current, next) = (self.current.as_ref().map(|it| it.without_files()), self.update.without_files());
            let gets_more = next.has_new_prerequisites(current, agent.capabilities, |key| agent.attributes.get(key));
            let gets_settings = sections.iter().any(|section| agent.capabilities.has(*section));
            if gets_files || gets_more || gets_settings {
                let (bucket, error) = (Bucket::of(&agent.uid, fleet_uid, &update), files.error.clone());
                affected.push(AffectedAgent {
                    agent: Arc::clone(agent),
                    bucket,
                    gets_settings,
                    error: error.filter(|_| gets_files),
                });
            }
            self.files.insert(agent.uid, files);
        }
        // Nobody pays for them.
        self.last_files.clear();
        affected
    }

    fn compare_files(&mut self, agent: &AgentSummary) -> FilesComparison {
        let attributes = agent.attributes.to_attributes();
        let files = |revision: &Arc<LoadedRevision>| {
            let render =
                || Arc::new(revision.render(&agent.uid, &attributes, self.secrets, &MemoryAccount::unlimited()));
            revision.known_files(&agent.uid, &attributes, self.last_files.iter()).unwrap_or_else(render)
        };
        let (current_files, update_files) = (self.current.as_ref().map(files), files(&self.update));
        let current = &current_files.as_ref().map_or(Ok(None), |files| files.offer.clone());
        let update = &update_files.offer.clone();
        self.last_files = Vec::from_iter(current_files);
        self.last_files.push(update_files);
        FilesComparison {
            attributes: agent.attributes.clone(),
            // Without files, the operator sends nothing.
            is_changed: update
                .as_ref()
                .map_or_else(|_| current.is_ok(), |files| files.is_some() && hash(current) != hash(update)),
            error: update.as_ref().err().map(|error| shorten(&error.to_string(), FAILURE_LIMIT).into()),
        }
    }
}

fn hash(offer: &OfferResult) -> Option<OfferHash> {
    Some(offer.as_ref().ok()?.as_ref()?.hash)
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::remote_config::TemplateMode;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        fixtures::{member, summaries},
        revisions::{
            connection_settings::to_revision_settings,
            revision::{ContentOrigin, Revision, RevisionEntry, RevisionFile},
        },
    };

    fn template(body: &'static str) -> Arc<LoadedRevision> {
        let file = RevisionFile {
            name: "a".into(),
            content_type: String::new(),
            role: String::new(),
            origin: ContentOrigin::Inline,
            body: body.into(),
        };
        let entry = RevisionEntry { template: TemplateMode::Jinja, files: vec![file], ..RevisionEntry::default() };
        let revision = Revision { entries: vec![entry], ..Revision::default() };
        Arc::new(LoadedRevision::new(revision.hash(), revision))
    }

    #[test]
    fn member_that_is_sent_nothing_is_not_affected() {
        let empty = Arc::new(LoadedRevision::new(Revision::default().hash(), Revision::default()));
        let mut comparison = RevisionComparison::new(Some(template("a: 1")), empty, SecretContent::Offered);
        assert!(comparison.affected(&summaries([member(1)]), "edge-uid").is_empty());
    }

    #[test]
    fn only_members_whose_offer_changes_are_affected() {
        let (current, update) = (template("os: linux"), template("os: {{ agent.attributes.os }}"));
        let mut comparison = RevisionComparison::new(Some(current), update, SecretContent::Offered);
        for (case, attributes, capability, has_error) in [
            ("the same files", json!({"os": "linux"}), "AcceptsRemoteConfig", None),
            ("other files", json!({"os": "windows"}), "AcceptsRemoteConfig", Some(false)),
            ("accepts no files", json!({"os": "windows"}), "AcceptsOpAMPConnectionSettings", None),
            ("the template fails", json!({}), "AcceptsRemoteConfig", Some(true)),
        ] {
            let mut agent: Value = member(1);
            agent["status"]["attributes"] = json!({"nonIdentifying": attributes});
            agent["status"]["capabilities"] = json!([capability]);
            let affected = comparison.affected(&summaries([agent]), "edge-uid");
            assert_eq!(affected.first().map(|member| member.error.is_some()), has_error, "{case}");
            assert!(affected.iter().all(|member| !member.gets_settings), "{case}");
        }
    }

    #[test]
    fn only_members_that_accept_a_changed_section_are_affected() {
        let settings = |opamp: &str, logs: &str| {
            let spec = serde_json::from_value(json!({"opamp": {"endpoint": opamp}, "ownLogs": {"endpoint": logs}}));
            let revision = Revision { opamp: to_revision_settings("edge", &spec.unwrap()).ok(), ..Revision::default() };
            Arc::new(LoadedRevision::new(revision.hash(), revision))
        };
        for (update, expected) in [(settings("b", "a"), [1, 0]), (settings("a", "b"), [0, 1])] {
            let mut comparison = RevisionComparison::new(Some(settings("a", "a")), update, SecretContent::Offered);
            let affected = ["AcceptsOpAMPConnectionSettings", "ReportsOwnLogs"].map(|capability| {
                let mut agent = member(1);
                agent["status"]["capabilities"] = json!([capability]);
                comparison.affected(&summaries([agent]), "edge-uid").len()
            });
            assert_eq!(affected, expected);
        }
    }
}
