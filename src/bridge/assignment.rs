//! The fleet of one agent, its offer, and when the status shows them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use opamp::{
    memory::MemoryAccount,
    offers::{CertificateRequests, Offer, OfferHash},
    reports::Attributes,
};
use opamp_operator_core::{
    agent_summary::RevisionSummary,
    fleets::{
        Assignment, AssignmentInput, AssignmentOutcome, FleetEntry, FleetSnapshot, LoadedRevision, UnmatchedReason,
        offers::{
            connection_settings::MemberConnectionSettings,
            remote_config::{AgentFiles, OfferError},
        },
    },
    revisions::{credentials::Credentials, revision::RevisionHash},
    rollout::offered_revision::OfferedRevision,
};

use crate::agents::{
    status::view::{AssignmentView, FleetOfferView, FleetView, UnmatchedCause},
    writer::queue::Urgency,
};

/// How long the status does not show a state that will probably change soon: the agent has not sent its description
/// yet, the first revision of its fleet is not ready, or this replica is behind the others.
pub const STATUS_DEBOUNCE: Duration = Duration::from_secs(10);

/// The assignment of one agent.
#[derive(Debug, Default)]
pub struct AgentAssignment {
    /// `None` until the first look-up.
    assignment: Option<Arc<Assignment>>,
    /// The generation of the fleets that the assignment is based on. `None` if the assignment is outdated.
    generation: Option<u64>,
    /// The assignment that the status shows.
    in_status: Option<Arc<Assignment>>,
    /// Since when the status does not show a change because the assignment will probably change again soon.
    debounced_since: Option<Box<Instant>>,
    /// The epoch of the fleet that this replica no longer waits for.
    skipped_fleet_epoch: i64,
    /// Whether a task renders the agent's files, or waits for its turn to do so.
    pub is_rendering: bool,
    /// The files behind the offer in `assignment`.
    files: Option<Arc<AgentFiles>>,
    /// The secrets of the agent's last fleet. The agent may still quote them after that fleet is gone.
    pub known_secrets: Option<Arc<Credentials>>,
}

/// The connection settings of an agent's fleet.
#[derive(Clone, Copy, Debug)]
pub enum DesiredConnectionSettings<'a> {
    /// Unknown for now, because no fleet selects the agent or this replica is behind the others. The operator neither
    /// offers nor withdraws settings.
    Undetermined,
    /// The fleet has no connection settings.
    Nothing,
    /// The fleet has these connection settings.
    Settings { fleet: &'a FleetEntry, connection: &'a MemberConnectionSettings },
}

impl DesiredConnectionSettings<'_> {
    /// Returns whether agents of the fleet can request certificates. `None` while this is unknown.
    pub fn certificate_requests(&self) -> Option<CertificateRequests> {
        match self {
            Self::Undetermined => None,
            Self::Settings { connection, .. } if connection.settings.issues_certificates() => {
                Some(CertificateRequests::Served)
            }
            Self::Settings { .. } | Self::Nothing => Some(CertificateRequests::NotServed),
        }
    }
}

/// Where an assignment gets new files from.
#[derive(Clone, Copy)]
pub struct FilesInput<'a> {
    /// The files that the bridge has rendered for this decision.
    pub rendered: Option<&'a Arc<AgentFiles>>,
    /// Pays for files that are quick to create.
    pub account: &'a MemoryAccount,
}

/// The result of an update of the assignment.
#[derive(Clone, Debug, Default)]
pub struct AssignmentUpdate {
    /// How urgently the status must be written, if at all.
    pub urgency: Option<Urgency>,
    /// A fleet that must be read again, because another replica knows a later state of it.
    pub outdated: Option<Arc<FleetEntry>>,
}

impl AgentAssignment {
    /// Marks the assignment as outdated, because the agent or the namespace of its object has changed.
    pub fn invalidate(&mut self) {
        self.generation = None;
    }

    /// Releases the fleet of a disconnected agent, to save memory.
    pub fn free_memory(&mut self) {
        let known_secrets = self.known_secrets.take();
        *self = Self { skipped_fleet_epoch: self.skipped_fleet_epoch, known_secrets, ..Self::default() };
    }

    /// Returns whether the assignment is based on this snapshot or a later one, and has its files.
    pub fn is_current(&self, fleets: &FleetSnapshot) -> bool {
        self.generation.is_some_and(|generation| generation >= fleets.generation())
    }

    /// Returns whether the assignment waits for its files.
    pub fn needs_rendering(&self) -> bool {
        self.generation.is_none()
            && matches!(self.assignment.as_deref(), Some(Assignment::Matched(_, AssignmentOutcome::NotLoaded)))
    }

    /// Returns the agent's files.
    pub fn files(&self) -> Option<&Arc<AgentFiles>> {
        self.files.as_ref()
    }

    /// Forgets files that did not fit into the memory, so that they are rendered again. Returns whether there were any.
    pub fn retry_files(&mut self) -> bool {
        let refused = self.files.take_if(|files| matches!(files.offer, Err(OfferError::OverBudget(_))));
        if refused.is_some() {
            self.invalidate();
        }
        refused.is_some()
    }

    /// Updates the agent's fleet if it may have changed. Updates the status, too, but delays changes that are probably
    /// temporary. `last_offered` is the revision in the agent's object. Ignores snapshots
    /// that are older than the current one.
    pub fn refresh(
        &mut self,
        fleets: &FleetSnapshot,
        input: &AssignmentInput<'_>,
        source: FilesInput<'_>,
        last_offered: Option<&RevisionSummary>,
        now: Instant,
    ) -> AssignmentUpdate {
        if !self.is_current(fleets) {
            self.assign(fleets, input, source);
        } else if self.debounced_since.is_none() {
            return AssignmentUpdate::default();
        }
        self.update_status(last_offered, now)
    }

    /// Looks up the assignment. It stays outdated if its files would take long to render.
    fn assign(&mut self, fleets: &FleetSnapshot, input: &AssignmentInput<'_>, source: FilesInput<'_>) {
        let previous = self.files.take();
        self.generation = Some(fleets.generation());
        let next = fleets.assign(input, |revision: &LoadedRevision, attributes: &Attributes| {
            self.files = revision.known_files(&input.uid, attributes, source.rendered.into_iter().chain(&previous));
            if self.files.is_none() && revision.is_quick(attributes) {
                self.files = Some(revision.files(&input.uid, attributes, fleets.policy().secrets, source.account));
            }
            if self.files.is_none() {
                self.generation = None;
            }
            self.files.clone()
        });
        self.assignment = Some(Arc::new(next));
    }

    /// Passes the assignment to the status, at once or after [`STATUS_DEBOUNCE`].
    fn update_status(&mut self, last_offered: Option<&RevisionSummary>, now: Instant) -> AssignmentUpdate {
        let Some(next) = self.assignment.clone() else { return AssignmentUpdate::default() };
        let urgency = urgency(self.in_status.as_deref(), &next);
        let lag = last_offered.filter(|last_offered| self.is_behind(last_offered));
        if lag.is_some() || urgency.is_some() && self.is_temporary(&next) {
            let outdated = self.fleet().filter(|_| lag.is_some() && self.debounced_since.is_none()).cloned();
            let since = **self.debounced_since.get_or_insert_with(|| Box::new(now));
            if now.saturating_duration_since(since) < STATUS_DEBOUNCE {
                return AssignmentUpdate { urgency: None, outdated };
            }
        }
        if let Some(last_offered) = lag {
            self.skipped_fleet_epoch = last_offered.rollout_epoch;
        }
        self.debounced_since = None;
        // Replace the value even if both show the same, so that the previous state of the fleet is released.
        self.in_status = Some(next);
        AssignmentUpdate { urgency, outdated: None }
    }

    /// Returns whether the assignment will probably change soon.
    fn is_temporary(&self, assignment: &Assignment) -> bool {
        match assignment {
            Assignment::Unmatched(UnmatchedReason::DescriptionMissing)
            | Assignment::Matched(_, AssignmentOutcome::NotLoaded) => true,
            // Once the first revision exists, its rollout must know the members.
            Assignment::Matched(fleet, AssignmentOutcome::NoRevision) => {
                self.in_status.is_some() && fleet.revisions().next().is_none()
            }
            Assignment::Matched(..) | Assignment::Unmatched(_) => false,
        }
    }

    /// Returns the fleet with the epoch and the connection settings of the agent's revision, if this is loaded.
    fn assigned(&self) -> Option<(&Arc<FleetEntry>, i64, Option<&MemberConnectionSettings>)> {
        let Some(Assignment::Matched(fleet, outcome)) = self.assignment.as_deref() else { return None };
        match outcome {
            AssignmentOutcome::Offered { rollout_epoch: epoch, connection, .. }
            | AssignmentOutcome::NotRendered { rollout_epoch: epoch, connection, .. }
            | AssignmentOutcome::Withheld { rollout_epoch: epoch, connection, .. } => {
                Some((fleet, *epoch, connection.as_ref()))
            }
            AssignmentOutcome::NoRevision | AssignmentOutcome::NotLoaded => None,
        }
    }

    /// Returns whether another replica has offered the agent a revision of this fleet that this replica does not know
    /// yet.
    pub fn is_behind(&self, last_offered: &RevisionSummary) -> bool {
        self.assigned().is_some_and(|(fleet, epoch, _)| {
            *fleet.uid == *last_offered.fleet_uid
                && epoch < last_offered.rollout_epoch
                && self.skipped_fleet_epoch < last_offered.rollout_epoch
        })
    }

    /// Returns the current offer. It is empty while it may be older than what the agent already has.
    pub fn offer(&self, last_offered: Option<&RevisionSummary>) -> Offer {
        match self.assignment.as_deref() {
            Some(Assignment::Matched(_, AssignmentOutcome::Offered { offer, .. }))
                if !last_offered.is_some_and(|last_offered| self.is_behind(last_offered)) =>
            {
                offer.clone()
            }
            Some(Assignment::Matched(..) | Assignment::Unmatched(_)) | None => Offer::default(),
        }
    }

    /// Returns the revision that contains the agent's offer.
    pub fn offered_revision(&self) -> Option<&LoadedRevision> {
        let Assignment::Matched(fleet, AssignmentOutcome::Offered { revision, .. }) = self.assignment.as_deref()?
        else {
            return None;
        };
        fleet.revisions().find(|loaded| loaded.hash() == *revision).map(AsRef::as_ref)
    }

    /// Returns the connection settings of the agent's fleet. They are independent of the configuration in the offer.
    pub fn desired_connection_settings(&self, last_offered: Option<&RevisionSummary>) -> DesiredConnectionSettings<'_> {
        match self.assigned().filter(|_| !last_offered.is_some_and(|last_offered| self.is_behind(last_offered))) {
            Some((fleet, _, Some(connection))) => DesiredConnectionSettings::Settings { fleet, connection },
            Some((_, _, None)) => DesiredConnectionSettings::Nothing,
            None => DesiredConnectionSettings::Undetermined,
        }
    }

    /// Returns the agent's fleet.
    pub fn fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.assignment.as_deref().and_then(fleet_of)
    }

    /// Returns whether no fleet accepts the identity of the agent's client.
    pub fn is_not_admitted(&self) -> bool {
        self.generation.is_some()
            && matches!(self.assignment.as_deref(), Some(Assignment::Unmatched(UnmatchedReason::NotAdmitted)))
    }

    /// Returns the assignment that the status shows, and the namespace of its fleet. `None` if there is nothing to show
    /// yet.
    pub fn in_status(&self) -> Option<(AssignmentView, Option<&str>)> {
        let in_status = self.in_status.as_deref()?;
        Some((view(in_status), fleet_of(in_status).map(|fleet| &*fleet.namespace)))
    }

    /// Returns when to check the assignment again, unless something else happens before.
    pub fn deadline(&self) -> Option<Instant> {
        self.debounced_since.as_ref().and_then(|since| since.checked_add(STATUS_DEBOUNCE))
    }
}

fn fleet_of(assignment: &Assignment) -> Option<&Arc<FleetEntry>> {
    match assignment {
        Assignment::Matched(fleet, _) => Some(fleet),
        Assignment::Unmatched(_) => None,
    }
}

/// Returns the fleet and the hash of the configuration that it offers.
fn offered(assignment: &Assignment) -> Option<(&str, Option<OfferHash>)> {
    let Assignment::Matched(fleet, AssignmentOutcome::Offered { offer, .. }) = assignment else { return None };
    Some((fleet.uid.as_str(), offer.remote_config.as_ref().map(|config| config.hash)))
}

/// Returns the urgency of a change. `None` if the status stays the same. A change of only the revision is least urgent,
/// because the agent gets nothing new.
fn urgency(previous: Option<&Assignment>, next: &Assignment) -> Option<Urgency> {
    let detail = |assignment: &Assignment| fleet_of(assignment).map(|fleet| fleet.effective_config);
    if previous.is_some_and(|previous| shows_same(view(previous), &view(next)) && detail(previous) == detail(next)) {
        return None;
    }
    let offer = offered(next);
    Some(if matches!(next, Assignment::Matched(_, AssignmentOutcome::NotRendered { .. })) {
        Urgency::Failure
    } else if offer.is_some() && offer == previous.and_then(offered) {
        Urgency::Other
    } else {
        Urgency::Configuration
    })
}

/// Returns whether two views result in the same status. A step of a rollout changes the epoch for all members.
fn shows_same(mut previous: AssignmentView, next: &AssignmentView) -> bool {
    if let (AssignmentView::Matched(previous), AssignmentView::Matched(next)) = (&mut previous, next)
        && let FleetOfferView::Offer { revision, .. } = &mut previous.offer
        && let Some(next) = next.offer.revision().filter(|next| next.is_shown_by(revision.rollout_epoch))
    {
        (revision.rollout_epoch, revision.attempt) = (next.rollout_epoch, next.attempt);
    }
    previous == *next
}

/// Returns the part of an assignment that the status shows.
fn view(assignment: &Assignment) -> AssignmentView {
    let (fleet, outcome) = match assignment {
        Assignment::Matched(fleet, outcome) => (fleet, outcome),
        Assignment::Unmatched(UnmatchedReason::DescriptionMissing) => {
            return AssignmentView::Unmatched(UnmatchedCause::DescriptionMissing);
        }
        Assignment::Unmatched(UnmatchedReason::NoFleetSelects | UnmatchedReason::NotAdmitted) => {
            return AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
        }
    };
    let revision = |hash: &RevisionHash, epoch: &i64| OfferedRevision::new(fleet, *hash, *epoch);
    let offer = match outcome {
        // The fleet's conditions report why a revision is withheld.
        AssignmentOutcome::NoRevision | AssignmentOutcome::NotLoaded | AssignmentOutcome::Withheld { .. } => {
            FleetOfferView::NoRevision
        }
        AssignmentOutcome::Offered { revision: hash, rollout_epoch: epoch, offer, .. } => FleetOfferView::Offer {
            revision: revision(hash, epoch),
            remote_config: offer.remote_config.as_ref().map(|config| config.hash),
        },
        AssignmentOutcome::NotRendered { reason, revision: hash, rollout_epoch: epoch, message, .. } => {
            FleetOfferView::NotRendered { reason: *reason, revision: revision(hash, epoch), message: message.clone() }
        }
    };
    AssignmentView::Matched(FleetView { name: fleet.name.clone(), offer })
}
