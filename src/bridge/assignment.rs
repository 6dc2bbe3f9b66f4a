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
    agent_facts::RevisionFacts,
    fleets::{
        Assignment, AssignmentInput, AssignmentOutcome, Contact, FleetEntry, FleetSnapshot, LoadedRevision, Received,
        UnmatchedReason,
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
    debounced_since: Option<Instant>,
    /// The rollout epoch that this replica no longer waits for.
    skipped_rollout_epoch: i64,
    /// Whether a task renders the agent's files, or waits for its turn to do so.
    is_rendering: bool,
    /// Whether the agent is known not to have all that a stopped update has for it. Reset by the next revision.
    lacks_update: bool,
    /// The agent's former attributes, while they keep it in its fleet or its step.
    former_attributes: Option<Box<Attributes>>,
    /// The contact that the replica had when it chose the assignment.
    contact: Contact,
    /// The files behind the offer in `assignment`.
    files: Option<Arc<AgentFiles>>,
    /// The secrets of the agent's last fleet. The agent may still quote them after that fleet is gone.
    known_secrets: Option<Arc<Credentials>>,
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

/// Where an assignment and its files come from.
#[derive(Clone, Copy)]
pub struct AssignmentSource<'a> {
    pub fleets: &'a FleetSnapshot,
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

/// What all outcomes with a loaded revision have in common.
struct AssignedRevision<'a> {
    fleet: &'a FleetEntry,
    rollout_epoch: i64,
    connection: Option<&'a MemberConnectionSettings>,
}

impl AgentAssignment {
    /// Marks the assignment as outdated, because the agent or the namespace of its object has changed.
    pub fn invalidate(&mut self) {
        self.generation = None;
    }

    /// Releases the fleet of a disconnected agent, to save memory.
    pub fn free_memory(&mut self) {
        let known_secrets = self.known_secrets.take();
        let former_attributes = self.former_attributes.take();
        *self = Self {
            skipped_rollout_epoch: self.skipped_rollout_epoch,
            former_attributes,
            known_secrets,
            ..Self::default()
        };
    }

    /// Returns the agent's former attributes, while they keep it in its fleet or its step.
    pub fn former_attributes(&self) -> Option<&Attributes> {
        self.former_attributes.as_deref()
    }

    /// Lets these attributes decide the agent's fleet. With `None`, those that it reports do.
    pub fn set_former_attributes(&mut self, former: Option<&Attributes>) {
        if self.former_attributes() != former {
            self.former_attributes = former.cloned().map(Box::new);
            self.invalidate();
        }
    }

    /// Returns whether the assignment is based on this snapshot or a later one, and has its files.
    pub fn is_current(&self, fleets: &FleetSnapshot) -> bool {
        self.generation.is_some_and(|generation| generation >= fleets.generation())
    }

    /// Returns whether the caller must start a task that renders the agent's files.
    pub fn begin_rendering(&mut self) -> bool {
        if self.is_rendering || !self.waits_for_files() {
            return false;
        }
        self.is_rendering = true;
        true
    }

    pub fn finish_rendering(&mut self) {
        self.is_rendering = false;
    }

    fn waits_for_files(&self) -> bool {
        self.generation.is_none()
            && matches!(self.assignment.as_deref(), Some(Assignment::Matched(_, AssignmentOutcome::NotLoaded)))
    }

    /// Remembers the secrets of the agent's fleet, if this replica has read them.
    pub fn remember_secrets(&mut self) {
        if let Some(credentials) = self.fleet().and_then(|fleet| fleet.credentials.clone()) {
            self.known_secrets = Some(credentials);
        }
    }

    /// Returns the secrets of the last fleet that admitted the agent.
    pub fn known_secrets(&self) -> Option<Arc<Credentials>> {
        self.known_secrets.clone()
    }

    /// Returns the agent's files.
    pub fn files(&self) -> Option<&Arc<AgentFiles>> {
        self.files.as_ref()
    }

    /// Forgets files that did not fit into the memory, so that they are rendered again. Returns whether there were any.
    pub fn retry_files(&mut self) -> bool {
        let Some(files) = &self.files else { return false };
        if !matches!(files.offer, Err(OfferError::OverBudget(_))) {
            return false;
        }
        self.files = None;
        self.invalidate();
        true
    }

    /// Updates the agent's fleet if it may have changed. Updates the status, too, but delays changes that are probably
    /// temporary. `last_offered` is the revision in the agent's object. Ignores snapshots that are older than the
    /// current one.
    pub fn refresh(
        &mut self,
        input: &AssignmentInput<'_>,
        source: AssignmentSource<'_>,
        last_offered: Option<&RevisionFacts>,
        now: Instant,
    ) -> AssignmentUpdate {
        if !self.is_current(source.fleets) {
            self.assign(input, source);
        } else if self.debounced_since.is_none() {
            return AssignmentUpdate::default();
        }
        self.update_status(last_offered, now)
    }

    /// Looks up the assignment. It stays outdated if its files would take long to render.
    fn assign(&mut self, input: &AssignmentInput<'_>, source: AssignmentSource<'_>) {
        self.look_up(input, source);
        if self.files.is_some() && !self.has_revision() {
            self.lacks_update = true;
            self.look_up(&AssignmentInput { received: Received::Nothing, ..*input }, source);
        }
        if self.has_revision() {
            self.lacks_update = false;
        }
    }

    /// Looks at the agent again, because another replica may have given it the update.
    pub fn reconsider(&mut self) {
        self.lacks_update = false;
        self.invalidate();
    }

    /// Gives the agent the current revision, if the update must reach no further agent.
    pub fn treat_as_new_member(&mut self) {
        self.lacks_update = true;
        self.invalidate();
    }

    /// Returns whether the agent is known not to have all that a stopped update has for it.
    pub fn lacks_update(&self) -> bool {
        self.lacks_update
    }

    fn look_up(&mut self, input: &AssignmentInput<'_>, source: AssignmentSource<'_>) {
        let AssignmentSource { fleets, rendered, account } = source;
        let previous = self.files.take();
        self.generation = Some(fleets.generation());
        self.contact = fleets.contact();
        let next = fleets.assign(input, |revision: &LoadedRevision, attributes: &Attributes| {
            let known = [rendered, previous.as_ref()].into_iter().flatten();
            if let Some(files) = revision.known_files(&input.uid, attributes, known) {
                self.files = Some(files);
            } else if revision.is_quick(attributes) {
                self.files = Some(revision.files(&input.uid, attributes, fleets.policy().secrets, account));
            } else {
                self.files = None;
                self.invalidate();
            }
            self.files.clone()
        });
        self.assignment = Some(Arc::new(next));
    }

    /// Passes the assignment to the status, at once or after [`STATUS_DEBOUNCE`].
    fn update_status(&mut self, last_offered: Option<&RevisionFacts>, now: Instant) -> AssignmentUpdate {
        let Some(next) = self.assignment.clone() else { return AssignmentUpdate::default() };
        let urgency = urgency(self.in_status.as_deref(), &next);
        let is_behind = self.is_behind(last_offered);
        let is_temporary_change = urgency.is_some() && self.is_temporary(&next);
        if is_behind || is_temporary_change {
            let Some(since) = self.debounced_since else {
                self.debounced_since = Some(now);
                let outdated = if is_behind { self.fleet().cloned() } else { None };
                return AssignmentUpdate { urgency: None, outdated };
            };
            if now.saturating_duration_since(since) < STATUS_DEBOUNCE {
                return AssignmentUpdate::default();
            }
        }
        // This replica has waited long enough for the later state of the fleet.
        if is_behind && let Some(last_offered) = last_offered {
            self.skipped_rollout_epoch = last_offered.rollout_epoch;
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

    /// Returns whether other replicas may know a later state of the fleet for a long time.
    pub fn is_cut_off(&self) -> bool {
        self.contact == Contact::CutOff
    }

    /// Returns whether this replica has chosen a revision for the agent.
    pub fn has_revision(&self) -> bool {
        self.assigned().is_some()
    }

    /// Returns the agent's revision, if it is loaded.
    fn assigned(&self) -> Option<AssignedRevision<'_>> {
        let Some(Assignment::Matched(fleet, outcome)) = self.assignment.as_deref() else { return None };
        match outcome {
            AssignmentOutcome::Offered { rollout_epoch: epoch, connection, .. }
            | AssignmentOutcome::NotRendered { rollout_epoch: epoch, connection, .. }
            | AssignmentOutcome::Withheld { rollout_epoch: epoch, connection, .. } => {
                Some(AssignedRevision { fleet, rollout_epoch: *epoch, connection: connection.as_ref() })
            }
            AssignmentOutcome::NoRevision | AssignmentOutcome::NotLoaded => None,
        }
    }

    /// Returns whether another replica has offered the agent a revision of this fleet that this replica does not know
    /// yet.
    pub fn is_behind(&self, last_offered: Option<&RevisionFacts>) -> bool {
        let Some(last_offered) = last_offered else { return false };
        let Some(assigned) = self.assigned() else { return false };
        *assigned.fleet.uid == *last_offered.fleet_uid
            && assigned.rollout_epoch < last_offered.rollout_epoch
            && self.skipped_rollout_epoch < last_offered.rollout_epoch
    }

    /// Returns the current offer. It is empty while it may be older than what the agent already has.
    pub fn offer(&self, last_offered: Option<&RevisionFacts>) -> Offer {
        if self.is_behind(last_offered) {
            return Offer::default();
        }
        match self.assignment.as_deref() {
            Some(Assignment::Matched(_, AssignmentOutcome::Offered { offer, .. })) => offer.clone(),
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
    pub fn desired_connection_settings(&self, last_offered: Option<&RevisionFacts>) -> DesiredConnectionSettings<'_> {
        if self.is_behind(last_offered) {
            return DesiredConnectionSettings::Undetermined;
        }
        let Some(assigned) = self.assigned() else { return DesiredConnectionSettings::Undetermined };
        match assigned.connection {
            Some(connection) => DesiredConnectionSettings::Settings { fleet: assigned.fleet, connection },
            None => DesiredConnectionSettings::Nothing,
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

    /// Returns the assignment that the status shows. `None` if there is nothing to show yet.
    pub fn view_in_status(&self) -> Option<AssignmentView> {
        self.in_status.as_deref().map(view)
    }

    /// Returns the namespace of the fleet that the status shows.
    pub fn namespace_in_status(&self) -> Option<&str> {
        Some(&fleet_of(self.in_status.as_deref()?)?.namespace)
    }

    /// Returns when to check the assignment again, unless something else happens before.
    pub fn deadline(&self) -> Option<Instant> {
        self.debounced_since?.checked_add(STATUS_DEBOUNCE)
    }
}

fn fleet_of(assignment: &Assignment) -> Option<&Arc<FleetEntry>> {
    match assignment {
        Assignment::Matched(fleet, _) => Some(fleet),
        Assignment::Unmatched(_) => None,
    }
}

/// Returns whether the same fleet offers the same configuration in both assignments.
fn offers_same(previous: &Assignment, next: &Assignment) -> bool {
    let Assignment::Matched(previous_fleet, AssignmentOutcome::Offered { offer: previous, .. }) = previous else {
        return false;
    };
    let Assignment::Matched(next_fleet, AssignmentOutcome::Offered { offer: next, .. }) = next else { return false };
    previous_fleet.uid == next_fleet.uid && config_hash(previous) == config_hash(next)
}

fn config_hash(offer: &Offer) -> Option<OfferHash> {
    offer.remote_config.as_ref().map(|config| config.hash)
}

/// Returns the urgency of a change. `None` if the status stays the same.
fn urgency(previous: Option<&Assignment>, next: &Assignment) -> Option<Urgency> {
    if previous.is_some_and(|previous| shows_same(previous, next)) {
        return None;
    }
    if matches!(next, Assignment::Matched(_, AssignmentOutcome::NotRendered { .. })) {
        return Some(Urgency::Failure);
    }
    // Only the revision has changed, and the agent gets nothing new.
    if previous.is_some_and(|previous| offers_same(previous, next)) {
        return Some(Urgency::Other);
    }
    Some(Urgency::Configuration)
}

/// Returns whether two assignments result in the same status.
fn shows_same(previous: &Assignment, next: &Assignment) -> bool {
    let detail = |assignment: &Assignment| fleet_of(assignment).map(|fleet| fleet.effective_config);
    if detail(previous) != detail(next) {
        return false;
    }
    let mut previous = view(previous);
    let next = view(next);
    // A step of a rollout changes the rollout epoch for all members. That alone is no reason for a write.
    if let AssignmentView::Matched(previous) = &mut previous
        && let AssignmentView::Matched(next) = &next
        && let FleetOfferView::Offer { revision: shown, .. } = &mut previous.offer
        && let Some(next) = next.offer.revision()
        && next.is_shown_by(shown.rollout_epoch)
    {
        shown.rollout_epoch = next.rollout_epoch;
        shown.attempt = next.attempt;
    }
    previous == next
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
    let revision = |hash: &RevisionHash, rollout_epoch: &i64| OfferedRevision::new(fleet, *hash, *rollout_epoch);
    let offer = match outcome {
        // The fleet's conditions report why a revision is withheld.
        AssignmentOutcome::NoRevision | AssignmentOutcome::NotLoaded | AssignmentOutcome::Withheld { .. } => {
            FleetOfferView::NoRevision
        }
        AssignmentOutcome::Offered { revision: hash, rollout_epoch: epoch, offer, .. } => {
            FleetOfferView::Offer { revision: revision(hash, epoch), remote_config: config_hash(offer) }
        }
        AssignmentOutcome::NotRendered { reason, revision: hash, rollout_epoch: epoch, message, .. } => {
            FleetOfferView::NotRendered { reason: *reason, revision: revision(hash, epoch), message: message.clone() }
        }
    };
    AssignmentView::Matched(FleetView { name: fleet.name.clone(), offer })
}
