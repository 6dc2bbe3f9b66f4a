//! The state of one agent at this replica: its session, its identity, its fleet, and the owner of its status.

mod view;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    memory::Reservation,
    offers::{CertificateRequests, FailedOffer, Offer, OfferKind},
    session::{Channel, Presence, RestoredState, Session},
    shares::ShareKey,
    time::Now,
};
use opamp_operator_core::{
    agent_summary::{Acceptance, AccessDenial, AgentSummary, RequestsSummary, RevisionSummary},
    fleets::FleetEntry,
};
use thin_vec::ThinVec;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    assignment::{AgentAssignment, DesiredConnectionSettings},
    client::AgentClient,
    connection_settings::AgentSettings,
    deadlines::advance_timer,
    effective_config::EffectiveConfigState,
    pending_approvals::ApprovalWait,
    prerequisites::{AssignedAgent, OfferPrerequisites},
    status_owner::{RemoteSession, StatusOwner, StatusOwnership},
};
use crate::{
    agents::retention::valid_object,
    authentication::{audit::AccessOutcome, principal::Principal},
    certificates::{csr::CertificateRequest, key::KeyId},
    kubernetes::leases::HolderIdentity,
};

/// The memory of an agent that has reported nothing, in bytes: its state, and its entries in the registry, the status
/// writer and the deadlines.
pub const SESSION_BYTES: usize = 3 << 10;

/// The state of one agent at this replica. Rare parts are boxed, because a replica has ten thousand of these.
pub struct AgentState {
    pub session: Session,
    /// Counts the decisions about this agent.
    pub version: u32,
    /// The deadline that is scheduled for this session.
    pub timer: Option<Instant>,
    pub status: StatusOwnership,
    /// Pays for this state. Its account belongs to the agent's first client.
    pub memory: Reservation,
    /// The agent has polled only once, and its client has many sessions. It gets no object until it polls again.
    pub awaits_second_poll: bool,
    /// `None` unless the fleet stores effective configurations.
    pub effective_config: Option<Box<EffectiveConfigState>>,
    /// Until when heartbeats take the fast path, because they need only an acknowledgement. Each decision resets it.
    pub fast_path_until: Option<Instant>,
    pub assignment: AgentAssignment,
    /// `None` unless the fleet has packages, or the configuration is withheld.
    pub prerequisites: Option<Box<OfferPrerequisites>>,
    /// `None` unless the fleet has connection settings.
    pub connection_settings: Option<Box<AgentSettings>>,
    /// Stays the same while the fleet is unknown, so that the server's capability does not change back and forth.
    pub certificate_requests: CertificateRequests,
    pub open_request: Option<Box<OpenRequest>>,
    /// The client that connects for the agent, or did so last.
    pub client: Option<AgentClient>,
    /// Whether that client has passed the access check since the last change in the cluster.
    pub is_access_checked: bool,
    /// Other clients with this instance UID, one for each channel. One of them may turn out to be the agent.
    pub candidates: ThinVec<AgentClient>,
    pub previous_uid: Option<Box<PreviousUid>>,
    /// The agent whose revocation also applies to this one.
    pub predecessor: Option<InstanceUid>,
    /// The agent's object in the cache. While there are two objects, the one that will be kept.
    pub object: Option<Arc<AgentSummary>>,
    /// When the next command in that object is due.
    pub next_command_at: Option<Box<Instant>>,
    pub approval: ApprovalWait,
    /// The last audit line about the current client: its outcome, and a digest of its fleet.
    pub last_audited: Option<(AccessOutcome, u32)>,
    /// Set while a user has denied or revoked the agent.
    pub denial: Option<AccessDenial>,
    pub suspension: Option<Box<OfferSuspension>>,
    /// Whether the agent's fleet admits it, or requires an approval first.
    pub fleet_acceptance: Acceptance,
    /// Whether the status that a previous process or another replica wrote has been read.
    pub is_status_read: bool,
}

/// A period in which an agent gets no offers.
pub struct OfferSuspension {
    pub until: Instant,
    pub cause: SuspensionCause,
}

#[derive(Eq, PartialEq)]
pub enum SuspensionCause {
    /// Another replica may still report that it serves the agent with this instance UID.
    OtherReplica,
    /// The agent has not finished its start.
    Starting,
}

/// The instance UID of an agent before the operator assigned the current one. The certificate for the previous one
/// authenticates the agent as long as the session exists (CSR-11).
pub struct PreviousUid {
    pub uid: InstanceUid,
    /// When it expires, if only the status of another replica proves it.
    pub until: Option<Instant>,
}

/// A certificate request without an answer. The agent does not repeat it, because it was acknowledged (AMB-29).
pub enum OpenRequest {
    /// It waits for the agent's fleet or for an approval. The permit limits the number of such requests.
    Undecided(CertificateRequest, OwnedSemaphorePermit),
    /// It waits for the leader, in this namespace and for this key.
    Submitted(String, KeyId),
}

impl AgentState {
    /// Creates the state of an agent from its objects in the cache.
    pub fn new(uid: InstanceUid, memory: Reservation, objects: &[Arc<AgentSummary>], http_silence: Duration) -> Self {
        let object = valid_object(objects).cloned();
        let had_requests = object.as_ref().is_some_and(|object| object.certificate.is_some());
        Self {
            session: Session::new(uid, object.as_deref().map(restored_state)).with_silence_limit(http_silence),
            version: 0,
            timer: None,
            status: StatusOwnership::default(),
            memory,
            awaits_second_poll: false,
            effective_config: None,
            fast_path_until: None,
            assignment: AgentAssignment::default(),
            prerequisites: None,
            connection_settings: None,
            certificate_requests: if had_requests {
                CertificateRequests::Served
            } else {
                CertificateRequests::NotServed
            },
            open_request: None,
            client: None,
            is_access_checked: false,
            candidates: ThinVec::new(),
            previous_uid: None,
            predecessor: object.as_ref().and_then(|object| object.predecessor),
            object,
            next_command_at: None,
            approval: ApprovalWait::No,
            last_audited: None,
            denial: None,
            suspension: None,
            fleet_acceptance: Acceptance::Admitted,
            is_status_read: false,
        }
    }

    /// Returns the key under which the agent counts towards limits that clients share.
    pub fn share_key(&self) -> ShareKey {
        self.memory.account().key()
    }

    /// Makes the client pay for what the agent has reported. The status writer keeps a second copy of it.
    pub fn record_memory(&mut self) {
        self.memory.record(SESSION_BYTES + 2 * self.session.record().memory_bytes());
    }

    /// Forgets offers that did not fit into the memory, so that the next decision tries again. Returns whether there were any.
    pub fn retry_offers(&mut self) -> bool {
        let lacks_settings = self.connection_settings.as_ref().is_some_and(|settings| settings.is_over_budget());
        let lacks_packages = self.prerequisites.as_ref().is_some_and(|prerequisites| prerequisites.is_over_budget);
        self.assignment.retry_files() || lacks_settings || lacks_packages
    }

    /// Returns whether the sender needs no access check: it has passed one on this WebSocket, and nothing has changed
    /// since.
    pub fn is_authorized(&self, sender: &AgentClient, now: Now) -> bool {
        self.session.channel() == Some(Channel::WebSocket(sender.connection.id))
            && self.is_access_checked
            && self.status.is_ours()
            && self.previous_uid.as_ref().is_none_or(|previous| previous.until.is_none())
            && sender.principal.expires.is_none_or(|expires| now.wall < expires)
    }

    /// Returns the principals whose credentials the next decision depends on.
    pub fn credentials_to_check(&self, sender: Option<&AgentClient>, now: Now) -> Vec<Arc<Principal>> {
        if sender.is_some_and(|sender| self.is_authorized(sender, now)) {
            return Vec::new();
        }
        self.client.iter().chain(sender).map(|client| Arc::clone(&client.principal)).collect()
    }

    /// Returns the last known principal of the agent.
    pub fn principal(&self) -> Option<&Arc<Principal>> {
        self.client.as_ref().map(|client| &client.principal)
    }

    /// Returns whether the agent is admitted.
    pub fn acceptance(&self) -> Acceptance {
        self.denial.map_or(self.fleet_acceptance, AccessDenial::acceptance)
    }

    /// Returns the agent's fleet if the agent is admitted.
    pub fn admitting_fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.fleet().filter(|_| self.acceptance() == Acceptance::Admitted)
    }

    /// Returns the agent's fleet.
    pub fn fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.assignment.fleet()
    }

    /// Returns the namespace of the agent's object if a session has claimed it. Any user can create an unclaimed object
    /// in their own namespace, and must not get the agent's status that way.
    fn claimed_namespace(&self) -> Option<&str> {
        self.object.as_ref().filter(|object| object.is_claimed()).map(|object| &*object.namespace)
    }

    /// Returns the requests of users in the agent's object.
    pub fn requests(&self) -> Option<&RequestsSummary> {
        self.object.as_ref()?.requests.as_deref()
    }

    /// Returns the last revision that any replica has offered to the agent.
    pub fn last_offered_revision(&self) -> Option<&RevisionSummary> {
        self.object.as_deref()?.revision.as_ref()
    }

    /// Returns whether the agent has polled only once, its client has many sessions, and this time has passed since the
    /// poll.
    pub fn has_not_returned(&self, time: Duration, now: Now) -> bool {
        let polled = self.session.presence().and_then(Presence::single_poll_at).filter(|_| self.awaits_second_poll);
        polled.is_some_and(|at| now.instant.saturating_duration_since(at) >= time)
    }

    /// Returns the connection settings of the agent's fleet.
    pub fn desired_connection_settings(&self) -> DesiredConnectionSettings<'_> {
        if self.denial.is_some() || self.suspension.as_ref().is_some_and(|it| it.cause == SuspensionCause::OtherReplica)
        {
            return DesiredConnectionSettings::Undetermined;
        }
        self.assignment.desired_connection_settings(self.last_offered_revision())
    }

    /// Returns the current offer for the agent.
    pub fn offer(&self) -> Offer {
        let certificate_requests = self.certificate_requests;
        if self.acceptance() != Acceptance::Admitted || self.suspension.is_some() {
            // The agent can still request a certificate. The request waits, too (CSR-04).
            return Offer { certificate_requests, ..Offer::default() };
        }
        let connection_settings = self.connection_settings.as_ref().and_then(|settings| settings.offer());
        let mut offer = self.assignment.offer(self.last_offered_revision());
        if let Some(prerequisites) = &self.prerequisites {
            prerequisites.apply_to(&mut offer);
        }
        Offer { connection_settings, certificate_requests, ..offer }
    }

    /// Returns the agent with its revision, if this replica may offer the revision.
    pub fn assigned(&self) -> Option<AssignedAgent<'_>> {
        let last_offered = self.last_offered_revision();
        let is_behind = last_offered.is_some_and(|last_offered| self.assignment.is_behind(last_offered));
        Some(AssignedAgent {
            session: &self.session,
            attributes: self.session.record().description.as_ref()?,
            object: self.object.as_deref(),
            fleet: self.admitting_fleet()?,
            revision: self.assignment.offered_revision().filter(|_| !is_behind)?,
            components: self.assignment.files().map_or(&[], |files| &files.components),
            account: self.memory.account(),
            config: self.assignment.offer(last_offered).remote_config.map(|config| config.hash),
        })
    }

    /// Returns when to check the agent again, unless something else happens before.
    pub fn deadline(&self) -> Option<Instant> {
        let settings = self.connection_settings.as_ref().and_then(|settings| settings.recheck_at);
        let command = self.next_command_at.as_deref().copied();
        let suspension = self.suspension.as_ref().map(|suspension| suspension.until);
        [self.session.deadline(), command, self.assignment.deadline(), settings, suspension].into_iter().flatten().min()
    }

    /// Returns the deadline if the caller must schedule it.
    pub fn schedule_deadline(&mut self) -> Option<Instant> {
        let deadline = self.deadline();
        advance_timer(&mut self.timer, deadline)
    }

    /// Returns whether the session can be dropped. The session of a disconnected agent is kept for a while, because it
    /// avoids a full report when the agent returns (STS-02). It is not needed if the agent uses another replica by now.
    pub fn may_be_dropped(&self, kept_for: Duration, owner: &HolderIdentity, now: Now) -> bool {
        let is_obsolete = matches!(self.status.owner, StatusOwner::Released(since)
            if since + kept_for <= now.instant || self.remote_session(owner).is_some());
        // The writer never releases the status of an agent that may not have an object.
        let is_refused = matches!(self.approval, ApprovalWait::LimitReached) && self.claimed_namespace().is_none();
        self.session.is_removable(now) && (is_obsolete || is_refused || self.session.presence().is_none())
    }

    /// Returns the remote session that was the last to write the agent's object.
    pub fn remote_session(&self, owner: &HolderIdentity) -> Option<RemoteSession> {
        RemoteSession::of(self.object.as_ref()?, owner, self.session.presence()?.since)
    }
}

/// Returns the state of an agent from its object, so that a restart repeats no offer.
pub fn restored_state(object: &AgentSummary) -> RestoredState {
    let (settings, mut restored) =
        (object.connection_settings.as_deref().cloned().unwrap_or_default(), RestoredState::default());
    // The errors and the times are read later.
    let failure = |hash: &[u8]| FailedOffer { hash: hash.to_vec(), error: String::new(), at: Timestamp::UNIX_EPOCH };
    for (kind, reported, failed) in [
        (OfferKind::RemoteConfig, object.last_reported.as_deref(), object.failed.as_ref().map(|it| &*it.hash)),
        (OfferKind::ConnectionSettings, settings.last_reported.as_deref(), settings.failed.as_deref()),
    ] {
        (restored.reported[kind], restored.failed[kind]) = (reported.map(Box::from), failed.map(failure).map(Box::new));
    }
    restored.delivered[OfferKind::ConnectionSettings] = settings.offered;
    restored
}
