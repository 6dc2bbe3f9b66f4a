//! Finds the members whose offer differs between two revisions. Only they take part in a rollout. Otherwise, agents
//! that get nothing new could prove a change for the others.

use std::{mem, sync::Arc};

use opamp::{
    InstanceUid, memory::MemoryAccount, messages::AgentCapabilities as Capability, offers::OfferKind,
    reports::Attributes, text::shorten,
};

use crate::{
    agent_facts::AgentFacts,
    fleets::{
        LoadedRevision,
        offers::remote_config::{AgentFiles, OfferResult},
    },
    revisions::revision::SecretContent,
    rollout::{
        order::{AgentOrder, Bucket},
        progress::{FAILURE_LIMIT, OfferProgress},
    },
};

/// A member whose offer changes.
#[derive(Clone, Debug)]
pub struct AffectedAgent {
    /// The member.
    pub agent: Arc<AgentFacts>,
    /// The hash of the agent and the update, which decides how early the agent gets the update.
    pub bucket: Bucket,
    /// Whether the update changes a section of the connection settings that the agent accepts.
    pub gets_settings: bool,
    /// How many of the three kinds of offers change for the agent: files, settings and packages.
    pub changed_kinds: u8,
    /// Why the files of the update cannot be offered to the agent.
    pub error: Option<Arc<str>>,
}

impl AffectedAgent {
    /// Returns what the agent has done with the update. Withheld settings matter only if the update changes them.
    #[must_use]
    pub fn progress(&self) -> &OfferProgress {
        if self.gets_settings { self.agent.progress_with_settings() } else { &self.agent.progress }
    }

    /// Returns the number that the threshold of a rollout is compared with.
    #[must_use]
    pub fn position(&self, order: &AgentOrder) -> Bucket {
        order.position(&self.agent.uid, self.bucket, |key| self.agent.attributes.get(key))
    }

    /// Returns whether a step can choose the agent.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.agent.is_connected() && self.error.is_none()
    }

    /// Returns whether the leader cannot tell what the agent gets, because it lacks its attributes.
    #[must_use]
    pub fn is_unplaced(&self) -> bool {
        self.agent.lacks_attributes && self.agent.is_unknown()
    }
}

/// Compares two revisions for each member. It remembers the results, because the leader cannot render the templates of
/// ten thousand agents in every reconcile.
pub struct RevisionComparison {
    current: Option<Arc<LoadedRevision>>,
    update: Arc<LoadedRevision>,
    secrets: SecretContent,
    /// Ordered by UID like the members, so that a pass reads both in step.
    files: Vec<FilesComparison>,
    /// The files of the last agent in both revisions. The next agent probably gets the same ones.
    last_files: Vec<Arc<AgentFiles>>,
    unaccepted: Vec<(InstanceUid, OfferKind)>,
}

/// The result for the files of one agent. It is valid while the agent has these attributes.
struct FilesComparison {
    uid: InstanceUid,
    attributes: Attributes,
    is_changed: bool,
    error: Option<Arc<str>>,
    bucket: Bucket,
}

impl RevisionComparison {
    /// Creates a comparison without results. `current` is `None` for the first revision of a fleet.
    #[must_use]
    pub fn new(current: Option<Arc<LoadedRevision>>, update: Arc<LoadedRevision>, secrets: SecretContent) -> Self {
        Self { current, update, secrets, files: Vec::new(), last_files: Vec::new(), unaccepted: Vec::new() }
    }

    /// Returns whether both compare the same revisions, so that the results of one are valid for the other.
    #[must_use]
    pub fn has_same_revisions(&self, other: &Self) -> bool {
        self.current == other.current && self.update == other.update
    }

    /// Returns the short hashes of the current revision and of the update.
    #[must_use]
    pub fn revisions(&self) -> (Option<String>, String) {
        (self.current.as_ref().map(|current| current.hash().short()), self.update.hash().short())
    }

    /// Returns the affected members in the same order. `members` are ordered by UID.
    pub fn affected(&mut self, members: &[Arc<AgentFacts>]) -> Vec<AffectedAgent> {
        // With endless time, there is always a result.
        self.affected_while(members, || true).unwrap_or_default()
    }

    /// Like [`Self::affected`], but returns `None` if `has_time` returns false after a rendering. The next call goes on
    /// from there.
    pub fn affected_while(
        &mut self,
        members: &[Arc<AgentFacts>],
        has_time: impl Fn() -> bool,
    ) -> Option<Vec<AffectedAgent>> {
        let mut known = mem::replace(&mut self.files, Vec::with_capacity(members.len())).into_iter().peekable();
        let changed_sections = self.changed_sections();
        let mut affected = Vec::with_capacity(members.len());
        self.unaccepted.clear();
        for agent in members.iter().filter(|agent| !agent.is_pending) {
            // These agents have left.
            while known.next_if(|files| files.uid < agent.uid).is_some() {}
            let files = known.next_if(|files| files.uid == agent.uid).filter(|it| it.attributes == agent.attributes);
            let needs_rendering = files.is_none();
            let files = files.unwrap_or_else(|| self.compare_files(agent));
            affected.extend(self.effect_on(agent, &files, &changed_sections));
            self.files.push(files);
            if needs_rendering && !has_time() {
                self.files.extend(known);
                self.last_files.clear();
                return None;
            }
        }
        // No memory account pays for these files.
        self.last_files.clear();
        Some(affected)
    }

    /// Returns `None` if the agent gets nothing new, and notes if that is for lack of a capability.
    fn effect_on(
        &mut self,
        agent: &Arc<AgentFacts>,
        files: &FilesComparison,
        changed_sections: &[Capability],
    ) -> Option<AffectedAgent> {
        let gets_files = agent.accepts_remote_config() && files.is_changed;
        let gets_settings = changed_sections.iter().any(|section| agent.capabilities.has(*section));
        let may_be_affected = agent.lacks_attributes && agent.is_unknown();
        let has_new_packages = self.has_new_packages(agent);
        let gets_packages = has_new_packages && OfferKind::Packages.is_accepted_with(agent.capabilities);
        let changed_kinds = u8::from(gets_files) + u8::from(gets_settings) + u8::from(gets_packages);
        if changed_kinds > 0 || may_be_affected {
            let error = if gets_files { files.error.clone() } else { None };
            let bucket = files.bucket;
            return Some(AffectedAgent { agent: Arc::clone(agent), bucket, gets_settings, changed_kinds, error });
        }
        if files.is_changed {
            self.unaccepted.push((agent.uid, OfferKind::RemoteConfig));
        } else if has_new_packages {
            self.unaccepted.push((agent.uid, OfferKind::Packages));
        }
        None
    }

    /// Returns the members that the last call of [`Self::affected`] has left out only because they do not accept this
    /// kind of offer, in the same order.
    #[must_use]
    pub fn unaccepted(&self) -> &[(InstanceUid, OfferKind)] {
        &self.unaccepted
    }

    /// Returns the sections of the connection settings that the update changes, as the capabilities that they need.
    fn changed_sections(&self) -> Vec<Capability> {
        let Some(update) = self.update.settings() else { return Vec::new() };
        let current = self.current.as_ref().and_then(|current| current.settings());
        update.changed_sections(current.map(AsRef::as_ref))
    }

    fn has_new_packages(&self, agent: &AgentFacts) -> bool {
        let current = self.current.as_ref().map(|current| current.without_files());
        self.update.without_files().has_new_packages(current, |key| agent.attributes.get(key))
    }

    fn compare_files(&mut self, agent: &AgentFacts) -> FilesComparison {
        let attributes = &agent.attributes;
        let current = self.current.as_ref().map(|current| self.files_for(current, &agent.uid, attributes));
        let update = self.files_for(&self.update, &agent.uid, attributes);
        let current_offer = current.as_ref().map_or(&Ok(None), |files| &files.offer);
        let comparison = FilesComparison {
            uid: agent.uid,
            bucket: Bucket::of(&agent.uid, &self.update.hash().short()),
            attributes: agent.attributes.clone(),
            is_changed: is_changed(current_offer, &update.offer),
            error: update.offer.as_ref().err().map(|error| shorten(&error.to_string(), FAILURE_LIMIT).into()),
        };
        self.last_files = match current {
            Some(current) => vec![current, update],
            None => vec![update],
        };
        comparison
    }

    /// Returns the files of an agent in one revision. Renders them only if they differ from those of the last agent.
    fn files_for(&self, revision: &Arc<LoadedRevision>, uid: &InstanceUid, attributes: &Attributes) -> Arc<AgentFiles> {
        if let Some(known) = revision.known_files(uid, attributes, self.last_files.iter()) {
            return known;
        }
        Arc::new(revision.render(uid, attributes, self.secrets, &MemoryAccount::unlimited()))
    }
}

/// Returns whether the update changes anything about the files of an agent.
fn is_changed(current: &OfferResult, update: &OfferResult) -> bool {
    match (current, update) {
        // Without files, the operator sends nothing.
        (_, Ok(None)) => false,
        (Ok(Some(current)), Ok(Some(update))) => current.hash != update.hash,
        (Ok(None) | Err(_), Ok(Some(_))) => true,
        // Only a new error is a change.
        (_, Err(_)) => current.is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::remote_config::TemplateMode;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        fixtures::{facts, member},
        revisions::{
            connection_settings::to_revision_settings,
            revision::{ContentOrigin, Revision},
        },
    };

    fn template(body: &'static str) -> Arc<LoadedRevision> {
        let revision = crate::fixtures::revision(body, ContentOrigin::Inline, TemplateMode::Jinja);
        Arc::new(LoadedRevision::new(revision.hash(), revision))
    }

    #[test]
    fn member_that_is_sent_nothing_is_not_affected() {
        let empty = Arc::new(LoadedRevision::new(Revision::default().hash(), Revision::default()));
        let mut comparison = RevisionComparison::new(Some(template("a: 1")), empty, SecretContent::Offered);
        assert!(comparison.affected(&facts([member(1)])).is_empty());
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
            let affected = comparison.affected(&facts([agent]));
            assert_eq!(affected.first().map(|member| member.error.is_some()), has_error, "{case}");
            assert!(affected.iter().all(|member| !member.gets_settings && member.changed_kinds == 1), "{case}");
            assert_eq!(comparison.unaccepted().len(), usize::from(case == "accepts no files"), "{case}");
        }
    }

    #[test]
    fn interrupted_comparison_renders_each_member_once_while_others_join_and_leave() {
        let mut comparison = RevisionComparison::new(Some(template("a: 1")), template("a: 2"), SecretContent::Offered);
        let mut has_finished = |numbers: &[u32]| {
            let members = facts(numbers.iter().copied().map(member));
            comparison.affected_while(&members, || false).map(|affected| affected.len())
        };
        // Each call has the time for one rendering.
        assert_eq!([has_finished(&[2, 4]), has_finished(&[2, 4]), has_finished(&[2, 4])], [None, None, Some(2)]);
        assert_eq!([has_finished(&[1, 2, 4]), has_finished(&[1, 2, 4])], [None, Some(3)]);
        assert_eq!([has_finished(&[3, 4]), has_finished(&[3, 4])], [None, Some(2)]);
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
                comparison.affected(&facts([agent])).len()
            });
            assert_eq!(affected, expected);
        }
    }
}
