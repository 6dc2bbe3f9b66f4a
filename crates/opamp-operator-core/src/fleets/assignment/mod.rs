//! A snapshot of all fleets. Assigns an agent to a fleet and determines its offer.

use std::{cmp::Reverse, sync::Arc};

use opamp::{InstanceUid, offers::Offer, reports::Attributes};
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
    /// It was assigned the revision with this short hash, but may not have fetched it.
    Assigned(&'a str),
    /// It has answered the offers of the revision with this short hash.
    Answered(&'a str),
    /// It may have any revision.
    Unknown,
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
    /// The namespace of the agent's Agent object, if it exists.
    pub namespace: Option<&'a str>,
    /// What the agent has. It matters only at a replica that is cut off.
    pub received: Received<'a>,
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
    /// until then.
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

    /// Returns the fleet of an agent, as [`Self::assign`] chooses it, and the attributes that it selects.
    pub fn select<'a>(
        &self,
        input: &AssignmentInput<'a>,
    ) -> Result<(&Arc<FleetEntry>, &'a Attributes), UnmatchedReason> {
        let mut admitting = self.fleets.iter().filter(|fleet| fleet.admits(input.client, &self.policy)).peekable();
        admitting.peek().ok_or(UnmatchedReason::NotAdmitted)?;
        let attributes = input.attributes.ok_or(UnmatchedReason::DescriptionMissing)?;
        let mut elsewhere = None;
        for fleet in admitting.filter(|fleet| fleet.selects(attributes)) {
            if input.namespace.is_none_or(|namespace| namespace == fleet.namespace) {
                return Ok((fleet, attributes));
            }
            elsewhere = elsewhere.or(Some(fleet));
        }
        Ok((elsewhere.ok_or(UnmatchedReason::NoFleetSelects)?, attributes))
    }

    /// Returns the revision whose files [`Self::assign`] needs for an agent.
    #[must_use]
    pub fn revision_for(&self, input: &AssignmentInput<'_>) -> Option<&Arc<LoadedRevision>> {
        let (fleet, attributes) = self.select(input).ok()?;
        let Offering::Revisions(revisions) = &fleet.offering else { return None };
        self.revision_of(revisions, fleet, input, attributes).ok()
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
        let loaded = match self.revision_of(revisions, fleet, input, attributes) {
            Ok(loaded) => loaded,
            Err(NoOffer::NoRevision) => return AssignmentOutcome::NoRevision,
            Err(NoOffer::Undecided) => return AssignmentOutcome::NotLoaded,
        };
        let Some(files) = files(loaded, attributes) else { return AssignmentOutcome::NotLoaded };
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

    fn revision_of<'r>(
        &self,
        revisions: &'r Revisions,
        fleet: &FleetEntry,
        input: &AssignmentInput<'_>,
        attributes: &Attributes,
    ) -> Result<&'r Arc<LoadedRevision>, NoOffer> {
        let chosen = revisions.for_agent(&input.uid, |key| attributes.get(key), &fleet.uid, |it| it.hash().short());
        let chosen = chosen.ok_or(NoOffer::NoRevision)?;
        let is_current = revisions.current.as_ref().is_some_and(|current| current.hash() == chosen.hash());
        if is_current || self.contact == Contact::Connected {
            return Ok(chosen);
        }
        let update = chosen.hash().short();
        match input.received {
            Received::Answered(hash) if hash == update => Ok(chosen),
            // The agent may run the update. It must neither get it now nor lose it.
            Received::Assigned(hash) if hash == update => Err(NoOffer::Undecided),
            Received::Unknown => Err(NoOffer::Undecided),
            Received::Nothing | Received::Assigned(_) | Received::Answered(_) => {
                revisions.current.as_ref().ok_or(NoOffer::NoRevision)
            }
        }
    }
}

/// Why a member gets no revision.
enum NoOffer {
    NoRevision,
    /// It keeps what it has until the replica has contact again.
    Undecided,
}

fn precedence(fleet: &FleetEntry) -> (Reverse<i32>, jiff::Timestamp, &str, &str) {
    (Reverse(fleet.priority), fleet.created, &fleet.namespace, &fleet.name)
}

#[cfg(test)]
mod tests;
