//! A snapshot of all fleets. Assigns an agent to a fleet and determines its offer.

use std::{cmp::Reverse, sync::Arc};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    offers::{Offer, OfferHash},
    reports::Attributes,
};
use opamp_operator_api::reasons::AgentReason;

use super::{
    fleet::{EnrollingClient, FleetEntry, Offering, Policy, Revisions},
    offers::remote_config::{AgentFiles, LoadedRevision, OfferError},
};
use crate::{
    agent_facts::AgentFacts,
    fleets::{fleet::RolloutAttempt, offers::connection_settings::MemberConnectionSettings},
    revisions::revision::RevisionHash,
};

/// An immutable snapshot of all fleets. A newer snapshot replaces it as a whole.
#[derive(Debug, Default)]
pub struct FleetSnapshot {
    /// The fleets in order of precedence.
    fleets: Vec<Arc<FleetEntry>>,
    policy: Policy,
    generation: u64,
    contact: Contact,
}

/// Whether a replica can tell the leader of a failure, and would learn of a rollback.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Contact {
    /// It reaches the leader and the API server.
    #[default]
    Connected,
    /// It has lost one of them, so it offers an update to no further agent.
    CutOff,
}

/// What an agent has already got, as far as its replica knows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Received<'a> {
    /// It has no configuration.
    Nothing,
    /// It was assigned the revision with this short hash, but this replica has not sent its files.
    Assigned(&'a str),
    /// It was sent the revision with this short hash, or has answered its offers.
    Delivered(&'a str),
    /// It comes from another replica, and may have any revision.
    Unknown {
        /// The short hash of the revision in its Agent object, which may be out of date.
        recorded: Option<&'a str>,
        /// The short hash of a revision of which this replica has sent something, without an answer so far.
        sent: Option<&'a str>,
        /// The hash of the configuration that it reports.
        config: OfferHash,
    },
}

/// The properties of an agent that determine its fleet and offer.
#[derive(Clone, Copy, Debug)]
pub struct AssignmentInput<'a> {
    /// The instance UID of the agent.
    pub uid: InstanceUid,
    /// The client that connects for the agent.
    pub client: EnrollingClient<'a>,
    /// The attributes that the agent reported last. `None` if it has not reported any.
    pub attributes: Option<&'a Attributes>,
    /// Its former attributes, if they decide its fleet and its step; see [`FleetSnapshot::keeps_place`].
    pub former_attributes: Option<&'a Attributes>,
    /// The namespace of the agent's Agent object, if it exists.
    pub namespace: Option<&'a str>,
    /// What the agent has. It matters only if the rollout is stopped, or the replica is cut off.
    pub received: Received<'a>,
    /// The configurations that the agent reports, has refused, or was sent last. It matters only if the rollout is
    /// stopped.
    pub known_configs: &'a [OfferHash],
}

/// Provides the files of a revision for an agent with these attributes, or `None` if they are not rendered yet.
pub trait FilesSource: FnOnce(&LoadedRevision, &Attributes) -> Option<Arc<AgentFiles>> {}

impl<F: FnOnce(&LoadedRevision, &Attributes) -> Option<Arc<AgentFiles>>> FilesSource for F {}

/// The fleet of an agent and the resulting offer.
#[derive(Clone, Debug)]
pub enum Assignment {
    /// The agent has no fleet. The operator offers nothing, and the agent keeps its configuration.
    Unmatched(UnmatchedReason),
    /// The agent belongs to this fleet.
    Matched(Arc<FleetEntry>, AssignmentOutcome),
}

/// Why an agent has no fleet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UnmatchedReason {
    /// No fleet admits the agent's identity.
    NotAdmitted,
    /// The agent has not reported a description, so that no selector can match, not even an empty one.
    DescriptionMissing,
    /// No fleet that admits the agent's identity selects its attributes.
    NoFleetSelects,
}

/// What a fleet offers to one of its agents.
#[derive(Clone, Debug)]
pub enum AssignmentOutcome {
    /// The fleet has no revision for the agent yet.
    NoRevision,
    /// This replica has not read the fleet's revision yet, has not rendered it, or is cut off. The offer is unknown
    /// until then. This is also the outcome if the files of a stopped update show that an agent does not have
    /// them; the caller then asks again with [`Received::Nothing`].
    NotLoaded,
    /// The offer of the agent's revision. It is empty if the revision has no files for the agent.
    Offered {
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's rollout epoch when it assigned the revision.
        rollout_epoch: i64,
        /// The offer.
        offer: Offer,
        /// The connection settings. `None` leaves the agent's connection unchanged.
        connection: Option<MemberConnectionSettings>,
    },
    /// A template fails for the agent's attributes, or the offer does not fit into memory. The agent keeps its current configuration.
    NotRendered {
        /// `TemplateFailed` or `OfferOverBudget`.
        reason: AgentReason,
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's rollout epoch when it assigned the revision.
        rollout_epoch: i64,
        /// The error, with the `RemoteConfig`, the file and the location.
        message: String,
        /// The connection settings. They are offered regardless of the error.
        connection: Option<MemberConnectionSettings>,
    },
    /// The revision must not be offered to the agent in its current form. The agent keeps its current configuration.
    /// The fleet's conditions report the reason.
    Withheld {
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's rollout epoch when it assigned the revision.
        rollout_epoch: i64,
        /// The affected file and the reason.
        message: String,
        /// The connection settings. They are offered regardless of the error.
        connection: Option<MemberConnectionSettings>,
    },
}

impl FleetSnapshot {
    /// Creates a snapshot of these fleets. `generation` increases with each snapshot of a replica and cannot be
    /// compared between replicas.
    #[must_use]
    pub fn new(mut fleets: Vec<Arc<FleetEntry>>, policy: Policy, generation: u64) -> Self {
        fleets.retain(|fleet| policy.serves(&fleet.namespace));
        fleets.sort_by(|a, b| precedence(a).cmp(&precedence(b)));
        Self { fleets, policy, generation, contact: Contact::Connected }
    }

    /// Returns the snapshot for a replica with this contact.
    #[must_use]
    pub fn with_contact(self, contact: Contact) -> Self {
        Self { contact, ..self }
    }

    /// Returns the contact of the replica.
    #[must_use]
    pub fn contact(&self) -> Contact {
        self.contact
    }

    /// Returns the attempt in which an agent has got an update that is still being rolled out.
    #[must_use]
    pub fn attempt_with(&self, agent: &AgentFacts) -> Option<&RolloutAttempt> {
        self.fleet(&agent.namespace, agent.fleet.as_deref()?)?.attempt_with(agent)
    }

    /// Returns whether the verdict of a rollout depends on an agent, even after it has left. Whoever forgets such an agent
    /// lets a change pass that makes agents exit. Agents that come and go during the rollout do not count.
    #[must_use]
    pub fn rollout_needs(&self, agent: &AgentFacts) -> bool {
        self.attempt_with(agent).is_some_and(|attempt| agent.joined <= Some(attempt.started_at))
    }

    /// Returns the generation of the snapshot.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the restrictions for all fleets.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Returns the fleets in order of precedence.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<FleetEntry>> {
        self.fleets.iter()
    }

    /// Returns the fleet with this namespace and name.
    #[must_use]
    pub fn fleet(&self, namespace: &str, name: &str) -> Option<&Arc<FleetEntry>> {
        self.fleets.iter().find(|fleet| fleet.namespace == namespace && fleet.name == name)
    }

    /// Returns whether any fleet admits this identity. If none does, the server rejects the client before the
    /// WebSocket upgrade.
    #[must_use]
    pub fn admits(&self, client: EnrollingClient<'_>) -> bool {
        self.fleets.iter().any(|fleet| fleet.admits(client, &self.policy))
    }

    /// Returns whether any fleet in this namespace admits this identity.
    #[must_use]
    pub fn admits_in(&self, namespace: &str, client: EnrollingClient<'_>) -> bool {
        self.fleets.iter().any(|fleet| fleet.namespace == namespace && fleet.admits(client, &self.policy))
    }

    /// Returns whether this fleet admits this identity.
    #[must_use]
    pub fn fleet_admits(&self, namespace: &str, name: &str, client: EnrollingClient<'_>) -> bool {
        self.fleet(namespace, name).is_some_and(|fleet| fleet.admits(client, &self.policy))
    }

    /// Assigns an agent to a fleet and determines its offer. Only fleets that admit the agent's identity are
    /// considered. Among those that select its attributes, a fleet in the namespace of its Agent object wins, so that
    /// the agent stays there. Then the highest priority decides, then age (oldest first), then namespace and name.
    #[must_use]
    pub fn assign(&self, input: &AssignmentInput<'_>, files: impl FilesSource) -> Assignment {
        match self.select(input) {
            Ok((fleet, attributes)) => {
                Assignment::Matched(Arc::clone(fleet), self.outcome(fleet, input, attributes, files))
            }
            Err(reason) => Assignment::Unmatched(reason),
        }
    }

    /// Returns the fleet of an agent, as [`Self::assign`] chooses it, and the attributes of the agent.
    pub fn select<'a>(
        &self,
        input: &AssignmentInput<'a>,
    ) -> Result<(&Arc<FleetEntry>, &'a Attributes), UnmatchedReason> {
        let mut admitting = self.fleets.iter().filter(|fleet| fleet.admits(input.client, &self.policy)).peekable();
        admitting.peek().ok_or(UnmatchedReason::NotAdmitted)?;
        let attributes = input.attributes.ok_or(UnmatchedReason::DescriptionMissing)?;
        let mut elsewhere = None;
        for fleet in admitting.filter(|fleet| fleet.selects(input.former_attributes.unwrap_or(attributes))) {
            if input.namespace.is_none_or(|namespace| namespace == fleet.namespace) {
                return Ok((fleet, attributes));
            }
            elsewhere = elsewhere.or(Some(fleet));
        }
        Ok((elsewhere.ok_or(UnmatchedReason::NoFleetSelects)?, attributes))
    }

    /// Returns whether an agent keeps the fleet and the step of its `former` attributes. Its new ones would move it.
    ///
    /// An update can change the attributes, for example `service.version`. If the agent left then, it could neither
    /// prove nor fail the update, and no rollback would reach it.
    #[must_use]
    pub fn keeps_place(
        &self,
        input: &AssignmentInput<'_>,
        former: &Attributes,
        agent: &AgentFacts,
        now: Timestamp,
    ) -> bool {
        if input.attributes == Some(former) {
            return false;
        }
        let select = |former_attributes| self.select(&AssignmentInput { former_attributes, ..*input }).ok();
        let Some((fleet, _)) = select(Some(former)) else { return false };
        let has_same_place = select(None).is_some_and(|(other, attributes)| {
            other.uid == fleet.uid && fleet.first_step_selects(attributes) == fleet.first_step_selects(former)
        });
        !has_same_place && fleet.may_run_update(agent, now)
    }

    /// Returns the revision whose files [`Self::assign`] needs for an agent.
    #[must_use]
    pub fn revision_for(&self, input: &AssignmentInput<'_>) -> Option<&Arc<LoadedRevision>> {
        let (fleet, attributes) = self.select(input).ok()?;
        let Offering::Revisions(revisions) = &fleet.offering else { return None };
        Some(self.revision_of(revisions, input, attributes).ok()?.revision)
    }

    fn outcome(
        &self,
        fleet: &FleetEntry,
        input: &AssignmentInput<'_>,
        attributes: &Attributes,
        files: impl FilesSource,
    ) -> AssignmentOutcome {
        let revisions = match &fleet.offering {
            Offering::NoRevision => return AssignmentOutcome::NoRevision,
            Offering::NotLoaded => return AssignmentOutcome::NotLoaded,
            Offering::Revisions(revisions) => revisions,
        };
        if self.may_lose_to_restored_fleet(fleet, input, attributes) {
            return AssignmentOutcome::NotLoaded;
        }
        let Choice { revision: loaded, only_if_config_is } = match self.revision_of(revisions, input, attributes) {
            Ok(choice) => choice,
            Err(NoOffer::NoRevision) => return AssignmentOutcome::NoRevision,
            Err(NoOffer::Undecided) => return AssignmentOutcome::NotLoaded,
        };
        let Some(files) = files(loaded, attributes) else { return AssignmentOutcome::NotLoaded };
        if only_if_config_is.is_some() && only_if_config_is != files.offer_hash() {
            return AssignmentOutcome::NotLoaded;
        }
        if spreads_stopped_files(revisions, loaded, &files, input.known_configs) {
            return AssignmentOutcome::NotLoaded;
        }
        let (revision, rollout_epoch) = (loaded.hash(), revisions.rollout_epoch);
        let connection = loaded.settings().map(|settings| MemberConnectionSettings {
            settings: Arc::clone(settings),
            credentials: fleet.credentials.clone(),
            secrets: self.policy.secrets,
        });
        match files.offer.clone() {
            Ok(remote_config) => AssignmentOutcome::Offered {
                revision,
                rollout_epoch,
                offer: Offer { remote_config, ..Offer::default() },
                connection,
            },
            Err(error @ OfferError::Template(_)) => AssignmentOutcome::NotRendered {
                reason: AgentReason::TemplateFailed,
                revision,
                rollout_epoch,
                message: error.to_string(),
                connection,
            },
            Err(error @ OfferError::OverBudget(_)) => AssignmentOutcome::NotRendered {
                reason: AgentReason::OfferOverBudget,
                revision,
                rollout_epoch,
                message: error.to_string(),
                connection,
            },
            Err(error @ (OfferError::FileNameClash(_) | OfferError::SecretsNeedTls(_))) => {
                AssignmentOutcome::Withheld { revision, rollout_epoch, message: error.to_string(), connection }
            }
        }
    }

    /// Returns whether another fleet selects the agent, and may turn out to be the older one. After a restore, the
    /// agents of that fleet must not get the files of a catch-all fleet in the meantime.
    fn may_lose_to_restored_fleet(
        &self,
        fleet: &FleetEntry,
        input: &AssignmentInput<'_>,
        attributes: &Attributes,
    ) -> bool {
        let mut rivals = self.fleets.iter().filter(|other| !other.is_age_known && other.name != fleet.name);
        rivals.any(|other| {
            other.namespace == fleet.namespace
                && other.priority == fleet.priority
                && other.admits(input.client, &self.policy)
                && other.selects(input.former_attributes.unwrap_or(attributes))
        })
    }

    /// Chooses between the current revision and the update. The first rule that applies decides.
    fn revision_of<'r>(
        &self,
        revisions: &'r Revisions,
        input: &AssignmentInput<'_>,
        attributes: &Attributes,
    ) -> Result<Choice<'r>, NoOffer> {
        let choose = |revision| Ok(Choice { revision, only_if_config_is: None });
        let attributes = input.former_attributes.unwrap_or(attributes);
        let chosen = revisions.for_agent(&input.uid, |key| attributes.get(key), |it| it.hash().short());
        let chosen = chosen.ok_or(NoOffer::NoRevision)?;
        let is_cut_off = self.contact == Contact::CutOff;
        let may_spread = !is_cut_off && !revisions.is_stopped();
        if may_spread || revisions.current.as_ref() == Some(chosen) {
            return choose(chosen);
        }

        let update = chosen.hash().short();
        match input.received {
            Received::Delivered(hash) if hash == update => choose(chosen),
            // The agent may run the update. It must neither get it now nor lose it.
            Received::Assigned(hash) if hash == update && is_cut_off => Err(NoOffer::Undecided),
            Received::Unknown { .. } if is_cut_off => Err(NoOffer::Undecided),
            Received::Unknown { recorded, .. } if recorded == Some(&update) => choose(chosen),
            // A stop can last for weeks, so the agent needs an answer.
            Received::Unknown { config, .. } if changes_only_files(revisions.current.as_deref(), chosen) => {
                Ok(Choice { revision: chosen, only_if_config_is: Some(config) })
            }
            // Its configuration does not show whether it has the packages or the settings.
            Received::Unknown { sent, .. } if sent == Some(&update) => choose(chosen),
            Received::Nothing | Received::Assigned(_) | Received::Delivered(_) | Received::Unknown { .. } => {
                choose(revisions.current.as_ref().ok_or(NoOffer::NoRevision)?)
            }
        }
    }
}

/// Returns whether an agent that has a stopped update would get other files of it than before. That happens when its
/// attributes change, so that a further RemoteConfig selects it, or a template no longer fails.
fn spreads_stopped_files(
    revisions: &Revisions,
    chosen: &LoadedRevision,
    files: &AgentFiles,
    known_configs: &[OfferHash],
) -> bool {
    let current = revisions.current.as_deref();
    let is_stopped_update = revisions.is_stopped() && current.map(LoadedRevision::hash) != Some(chosen.hash());
    // An agent that reports no configuration may have any, and one that waits for its packages has the previous one.
    if !is_stopped_update || known_configs.is_empty() || !changes_only_files(current, chosen) {
        return false;
    }
    files.offer_hash().is_some_and(|hash| !known_configs.contains(&hash))
}

/// Returns whether an agent that has the files of the update gets nothing new with the rest of it.
fn changes_only_files(current: Option<&LoadedRevision>, update: &LoadedRevision) -> bool {
    *update.without_files() == current.map(|current| current.without_files().clone()).unwrap_or_default()
}

/// The revision for an agent.
struct Choice<'a> {
    revision: &'a Arc<LoadedRevision>,
    /// If present, the agent gets the revision only if its files have this hash.
    only_if_config_is: Option<OfferHash>,
}

/// Why a member gets no revision.
enum NoOffer {
    NoRevision,
    /// It keeps what it has until the replica has contact again.
    Undecided,
}

fn precedence(fleet: &FleetEntry) -> (Reverse<i32>, Timestamp, &str, &str) {
    (Reverse(fleet.priority), fleet.created, &fleet.namespace, &fleet.name)
}

#[cfg(test)]
mod tests;
