//! The state of one agent at this replica. Each fact has one owner:
//!
//! | fact | owner |
//! |---|---|
//! | the agent's last report | the record of the [`Session`]; [`restored`] gives it a start |
//! | the agent's connection, and other senders of its instance UID | the [`Session`] |
//! | the credentials behind these | [`Clients`] |
//! | whether the agent is admitted | [`Admission`] |
//! | its earlier instance UIDs | [`UidOrigin`] |
//! | its fleet and revision | [`AgentAssignment`] |
//! | what the leader knows about it, and since when it has its revision | [`AgentFacts`] |
//! | which replica writes its status | [`StatusOwnership`] |

pub mod admission;
mod clients;
pub mod restored;
pub mod suspension;
mod uid_origin;
mod view;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    heartbeat::Heartbeat,
    memory::Reservation,
    offers::{CertificateRequests, Offer, OfferHash, OfferKind},
    reports::Attributes,
    session::{Channel, ConnectionId, Session},
    shares::ShareKey,
    time::Now,
};
use opamp_operator_api::{agent::AgentStatus, reasons::AgentReason};
use opamp_operator_core::{
    agent_facts::{AgentFacts, Delivery, RevisionFacts},
    agent_summary::{AgentSummary, RequestsSummary},
    data_flow::tracker::FlowTracker,
    fleets::{AssignmentInput, FleetEntry, FleetSnapshot, Received},
    rollout::progress::OfferProgress,
};
use tokio::sync::OwnedSemaphorePermit;

use self::{admission::Admission, clients::Clients, suspension::OfferSuspension, uid_origin::UidOrigin};
use super::{
    assignment::{AgentAssignment, DesiredConnectionSettings},
    client::AgentClient,
    connection_settings::AgentSettings,
    deadlines::{Timer, TimerEvent, earliest},
    effective_config::EffectiveConfigState,
    prerequisites::{AssignedAgent, OfferPrerequisites},
    registry::ClientSize,
    status_owner::{RemoteClaim, StatusOwnership},
};
use crate::{
    agents::retention::valid_object,
    authentication::principal::Principal,
    certificates::{csr::CertificateRequest, key::KeyId},
    kubernetes::leases::HolderIdentity,
};

/// The memory of an agent that has reported nothing, in bytes: its state, and its entries in the registry, the status
/// writer, the deadlines and, if this replica leads, the table.
pub const EMPTY_AGENT_BYTES: usize = 3 << 10;

/// The state of one agent at this replica. Rare parts are boxed, because a replica has ten thousand of these.
pub struct AgentState {
    pub session: Session,
    pub clients: Clients,
    pub admission: Admission,
    pub uid_origin: UidOrigin,
    pub status: StatusOwnership,
    /// The agent's object in the cache. While there are two objects, the one that will be kept.
    pub object: Option<Arc<AgentSummary>>,
    /// What the leader is told about the agent. Each decision that changes the agent updates it.
    pub facts: Option<Arc<AgentFacts>>,
    /// `None` unless the agent reports its counters.
    pub flow: Option<Box<FlowTracker>>,
    /// Reports to an earlier process that the agent has not repeated.
    pub inherited: Option<Arc<AgentStatus>>,
    /// When the next command in that object is due.
    pub next_command_at: Option<Instant>,

    pub assignment: AgentAssignment,
    pub suspension: OfferSuspension,
    /// `None` unless the fleet has packages, or the configuration is withheld.
    pub prerequisites: Option<Box<OfferPrerequisites>>,
    /// `None` unless the fleet has connection settings.
    pub connection_settings: Option<Box<AgentSettings>>,
    /// `None` unless the fleet stores effective configurations.
    pub effective_config: Option<Box<EffectiveConfigState>>,
    /// Stays the same while the fleet is unknown, so that the server's capability does not change back and forth.
    pub certificate_requests: CertificateRequests,
    pub open_request: Option<Box<OpenRequest>>,

    /// Pays for this state. Its account belongs to the agent's first client.
    pub memory: Reservation,
    /// Counts the decisions about this agent.
    version: u32,
    timer: Timer,
    /// Until when heartbeats take the fast path, because they need only an acknowledgement. Each decision resets it.
    fast_path_until: Option<Instant>,
    /// The agent has polled only once, and its client has many agents. It gets no object until it polls again.
    awaits_second_poll: bool,
}

/// A certificate request without an answer. The agent does not repeat it, because it was acknowledged (AMB-29).
pub enum OpenRequest {
    /// It waits for the agent's fleet or for an approval. The permit limits the number of such requests.
    Undecided { request: CertificateRequest, permit: OwnedSemaphorePermit },
    /// It waits for the leader.
    Submitted { namespace: String, key: KeyId },
}

impl AgentState {
    /// Creates the state of an agent from its objects in the cache.
    pub fn new(uid: InstanceUid, memory: Reservation, objects: &[Arc<AgentSummary>], http_silence: Duration) -> Self {
        let object = valid_object(objects).cloned();
        let restored = object.as_deref().map(restored::from_summary);
        let mut uid_origin = UidOrigin::default();
        uid_origin.set_predecessor(object.as_ref().and_then(|object| object.predecessor));
        let has_certificate = object.as_ref().is_some_and(|object| object.certificate.is_some());
        let certificate_requests =
            if has_certificate { CertificateRequests::Served } else { CertificateRequests::NotServed };
        Self {
            session: Session::new(uid, restored).with_silence_limit(http_silence),
            clients: Clients::default(),
            admission: Admission::default(),
            uid_origin,
            status: StatusOwnership::default(),
            object,
            facts: None,
            flow: None,
            inherited: None,
            next_command_at: None,
            assignment: AgentAssignment::default(),
            suspension: OfferSuspension::None,
            prerequisites: None,
            connection_settings: None,
            effective_config: None,
            certificate_requests,
            open_request: None,
            memory,
            version: 0,
            timer: Timer::default(),
            fast_path_until: None,
            awaits_second_poll: false,
        }
    }

    /// Returns a number that changes with each decision about the agent.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Marks the start of a decision. It may change what a heartbeat needs, so the fast path ends.
    pub fn begin_decision(&mut self) {
        self.version = self.version.wrapping_add(1);
        self.fast_path_until = None;
    }

    pub fn open_fast_path(&mut self, until: Instant) {
        self.fast_path_until = Some(until);
    }

    pub fn is_fast_path_open(&self, now: Instant) -> bool {
        self.fast_path_until.is_some_and(|until| now < until)
    }

    /// Receives a heartbeat on the fast path. Returns false, and changes nothing, if it needs the regular path.
    pub fn take_heartbeat(&mut self, heartbeat: &Heartbeat, from: ConnectionId, now: Instant) -> bool {
        self.is_fast_path_open(now) && self.session.take_heartbeat(heartbeat, from, now)
    }

    /// Returns the key under which the agent counts towards limits that clients share.
    pub fn share_key(&self) -> ShareKey {
        self.memory.account().key()
    }

    /// Makes the client pay for what the agent has reported. The status writer keeps a second copy of it.
    pub fn record_memory(&mut self) {
        /// A status with two reports and two failures.
        const INHERITED_BYTES: usize = 4 << 10;
        let facts = self.facts.as_ref().map_or(0, |facts| facts.memory_bytes());
        let inherited = if self.inherited.is_some() { INHERITED_BYTES } else { 0 };
        let former = self.assignment.former_attributes().map_or(0, Attributes::memory_bytes);
        let flow = self.flow.as_deref().map_or(0, FlowTracker::memory_bytes);
        let record = 2 * self.session.record().memory_bytes();
        self.memory.record(EMPTY_AGENT_BYTES + record + facts + inherited + former + flow);
    }

    /// Drops what only a connected agent needs, or one whose status must still be written.
    pub fn free_memory(&mut self) {
        self.assignment.free_memory();
        self.prerequisites = None;
        self.connection_settings = None;
        self.suspension = OfferSuspension::None;
        self.admission.return_ticket();
    }

    /// Forgets offers that did not fit into the memory, so that the next decision tries again. Returns whether there
    /// were any.
    pub fn retry_offers(&mut self) -> bool {
        let lacks_files = self.assignment.retry_files();
        let lacks_settings = self.connection_settings.as_deref().is_some_and(AgentSettings::is_over_budget);
        let lacks_packages = self.prerequisites.as_deref().is_some_and(OfferPrerequisites::is_over_budget);
        lacks_files || lacks_settings || lacks_packages
    }

    /// Returns whether the sender needs no access check: it has passed one on this WebSocket, and nothing has changed
    /// since.
    pub fn is_authorized(&self, sender: &AgentClient, now: Now) -> bool {
        // Each HTTP request has its own credential.
        if !self.is_on_socket(sender.connection.id) {
            return false;
        }
        if !self.admission.is_access_checked() {
            return false;
        }
        // Another identity may have taken the instance UID at another replica.
        if !self.status.is_ours() {
            return false;
        }
        // The last two rules depend on the time, which no change in the cluster announces.
        if self.uid_origin.can_expire() {
            return false;
        }
        sender.principal.expires.is_none_or(|expires| now.wall < expires)
    }

    /// Returns whether the agent itself, and not another sender, is connected on this WebSocket.
    pub fn is_on_socket(&self, socket: ConnectionId) -> bool {
        self.session.channel() == Some(Channel::WebSocket(socket))
    }

    /// Returns the principals whose credentials the next decision depends on.
    pub fn credentials_to_check(&self, sender: Option<&AgentClient>, now: Now) -> Vec<Arc<Principal>> {
        if sender.is_some_and(|sender| self.is_authorized(sender, now)) {
            return Vec::new();
        }
        let mut principals = Vec::new();
        if let Some(current) = self.principal() {
            principals.push(Arc::clone(current));
        }
        if let Some(sender) = sender {
            principals.push(Arc::clone(&sender.principal));
        }
        principals
    }

    /// Returns the last known principal of the agent.
    pub fn principal(&self) -> Option<&Arc<Principal>> {
        self.clients.current().map(|client| &client.principal)
    }

    /// Returns the agent's fleet.
    pub fn fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.assignment.fleet()
    }

    /// Returns the agent's fleet if the agent is admitted.
    pub fn admitting_fleet(&self) -> Option<&Arc<FleetEntry>> {
        if self.admission.is_admitted() { self.fleet() } else { None }
    }

    /// Returns the namespace of the agent's object if a replica has claimed it. Any user can create an unclaimed object
    /// in their own namespace, and must not get the agent's status that way.
    pub fn claimed_namespace(&self) -> Option<&str> {
        let object = self.object.as_ref()?;
        if object.is_claimed() { Some(&object.namespace) } else { None }
    }

    /// Returns the requests of users in the agent's object.
    pub fn requests(&self) -> Option<&RequestsSummary> {
        self.object.as_ref()?.requests.as_deref()
    }

    /// Returns the last revision that any replica has offered to the agent.
    pub fn last_offered_revision(&self) -> Option<&RevisionFacts> {
        self.object.as_deref()?.facts.revision.as_ref()
    }

    /// Returns the agent's facts at this replica, or else those in its object.
    pub fn latest_facts(&self) -> Option<&AgentFacts> {
        let claimed = self.object.as_ref().filter(|object| object.is_claimed());
        self.facts.as_deref().or_else(|| Some(&claimed?.facts))
    }

    /// Returns the agent's former attributes, if they keep it in the rollout whose update it tries.
    pub fn attributes_that_keep_place(
        &self,
        input: &AssignmentInput<'_>,
        fleets: &FleetSnapshot,
        now: Timestamp,
    ) -> Option<Attributes> {
        let facts = self.latest_facts()?;
        let former = self.assignment.former_attributes().unwrap_or(&facts.attributes);
        fleets.keeps_place(input, former, facts, now).then(|| former.clone())
    }

    /// Returns whether the agent's last message may entitle it to parts of its revision that it has never had. An agent
    /// is assigned the update of its step even if that changes nothing for it, so the assignment does not tell.
    pub fn may_get_more_of_update(&self) -> bool {
        let Some(before) = self.latest_facts() else { return false };
        let record = self.session.record();
        if OfferKind::ALL.iter().any(|kind| kind.is_newly_accepted(before.capabilities, record.capabilities)) {
            return true;
        }
        // If the replica knows its files, it compares those; see `known_configs`.
        let has_lost_files = before.config_reason() == Some(AgentReason::Applied)
            && known_configs(&self.session, Some(before)).is_empty();
        has_lost_files && record.description.as_ref().is_some_and(|attributes| *attributes != before.attributes)
    }

    /// Returns whether the agent has no object yet and its client has many agents. The objects of other clients are
    /// then created first.
    pub fn has_low_priority(&self, client_size: ClientSize) -> bool {
        self.object.is_none() && client_size == ClientSize::ManyAgents
    }

    /// Decides whether the agent must poll a second time before it gets an object.
    pub fn review_second_poll(&mut self, client_size: ClientSize) {
        if self.single_poll_at().is_none() {
            self.awaits_second_poll = false;
        } else if self.has_low_priority(client_size) {
            self.awaits_second_poll = true;
        }
    }

    pub fn awaits_second_poll(&self) -> bool {
        self.awaits_second_poll
    }

    /// Returns whether the bridge has waited this long for the agent's second poll.
    pub fn has_missed_second_poll(&self, timeout: Duration, now: Now) -> bool {
        let Some(polled_at) = self.single_poll_at() else { return false };
        self.awaits_second_poll && now.instant.saturating_duration_since(polled_at) >= timeout
    }

    fn single_poll_at(&self) -> Option<Instant> {
        self.session.presence()?.single_poll_at()
    }

    /// Returns the connection settings of the agent's fleet.
    pub fn desired_connection_settings(&self) -> DesiredConnectionSettings<'_> {
        if self.admission.denial().is_some() || self.suspension.waits_for_other_replica() {
            return DesiredConnectionSettings::Undetermined;
        }
        self.assignment.desired_connection_settings(self.last_offered_revision())
    }

    /// Returns the current offer for the agent.
    pub fn offer(&self) -> Offer {
        let certificate_requests = self.certificate_requests;
        if !self.admission.is_admitted() || self.suspension.is_active() {
            // The agent can still request a certificate. The request waits, too (CSR-04).
            return Offer { certificate_requests, ..Offer::default() };
        }
        let mut offer = self.assignment.offer(self.last_offered_revision());
        if let Some(prerequisites) = &self.prerequisites {
            prerequisites.apply_to(&mut offer);
        }
        // This replica and the others would undo each other's offers with each poll.
        if self.assignment.is_cut_off() && self.session.is_configured_elsewhere() {
            offer.remote_config = None;
        }
        let connection_settings = self.connection_settings.as_deref().and_then(AgentSettings::offer);
        Offer { connection_settings, certificate_requests, ..offer }
    }

    /// Returns the agent with its revision, if this replica may offer the revision.
    pub fn assigned(&self) -> Option<AssignedAgent<'_>> {
        let last_offered = self.last_offered_revision();
        if self.assignment.is_behind(last_offered) {
            return None;
        }
        Some(AssignedAgent {
            session: &self.session,
            attributes: self.session.record().description.as_ref()?,
            object: self.object.as_deref(),
            facts: self.latest_facts(),
            fleet: self.admitting_fleet()?,
            revision: self.assignment.offered_revision()?,
            components: self.assignment.files().map_or(&[], |files| &files.components),
            account: self.memory.account(),
            config: self.assignment.offer(last_offered).remote_config.map(|config| config.hash),
        })
    }

    /// Returns when to check the agent again, unless something else happens before.
    fn deadline(&self) -> Option<Instant> {
        earliest([
            self.session.deadline(),
            self.next_command_at,
            self.assignment.deadline(),
            self.connection_settings.as_deref().and_then(AgentSettings::recheck_at),
            self.suspension.deadline(),
        ])
    }

    /// Returns the deadline if the caller must schedule it.
    pub fn schedule_deadline(&mut self) -> Option<Instant> {
        self.timer.advance(self.deadline())
    }

    /// Returns what it means that this scheduled deadline has expired.
    pub fn expire_timer(&mut self, expired: Instant, now: Instant) -> TimerEvent {
        self.timer.expire(expired, self.deadline(), now)
    }

    /// Returns whether this state can be dropped. The state of a disconnected agent is kept for a while, because its
    /// session avoids a full report when the agent returns (STS-02).
    pub fn may_be_dropped(&self, kept_for: Duration, owner: &HolderIdentity, now: Now) -> bool {
        if !self.session.is_removable(now) {
            return false;
        }
        // The agent has never connected, so there is nothing to write.
        if self.session.presence().is_none() {
            return true;
        }
        // The writer never releases the status of an agent that may not have an object.
        if self.admission.is_ticket_refused() && self.claimed_namespace().is_none() {
            return true;
        }
        let Some(released_at) = self.status.released_at() else { return false };
        // The session is out of date if the agent uses another replica by now.
        released_at + kept_for <= now.instant || self.remote_claim(owner).is_some()
    }

    /// Returns the claim in the agent's object, unless this process has written it.
    pub fn remote_claim(&self, owner: &HolderIdentity) -> Option<RemoteClaim> {
        RemoteClaim::of(self.object.as_ref()?, owner, self.session.presence()?.since)
    }
}

/// Returns what an agent with these facts and this object has already got.
pub fn received<'a>(
    facts: Option<&'a AgentFacts>,
    object: Option<&'a AgentSummary>,
    session: &Session,
    assignment: &AgentAssignment,
) -> Received<'a> {
    if assignment.lacks_update() {
        return Received::Nothing;
    }
    let report = session.record().offers[OfferKind::RemoteConfig].report.as_ref();
    // Its facts may not show what another replica has offered. Only its own report is the same for all of them.
    if !assignment.has_revision() || session.is_configured_elsewhere() {
        let config = report.and_then(|report| report.hash.as_slice().try_into().ok()).map(OfferHash::from_digest);
        let recorded = facts.or_else(|| Some(&object?.facts)).filter(|facts| has_answered(facts));
        let recorded = recorded.and_then(|facts| Some(&*facts.revision.as_ref()?.hash));
        let sent = facts.and_then(|facts| facts.revision.as_ref()).filter(|it| it.delivery == Delivery::Sent);
        let sent = sent.map(|revision| &*revision.hash);
        return match config {
            Some(config) => Received::Unknown { recorded, sent, config },
            None => recorded.map_or(Received::Nothing, Received::Delivered),
        };
    }
    let Some(facts) = facts else { return Received::Nothing };
    let Some(revision) = &facts.revision else { return Received::Nothing };
    let offered = assignment.files().and_then(|files| files.offer_hash());
    let has_files = offered.is_some() && offered == session.last_sent(OfferKind::RemoteConfig);
    let was_sent = match revision.delivery {
        Delivery::Awaited => false,
        // It keeps the update even if it was sent only its packages or settings.
        Delivery::Sent => true,
        // An object does not say what was sent.
        Delivery::NotNeeded => has_files,
    };
    if was_sent || has_answered(facts) {
        Received::Delivered(&revision.hash)
    } else {
        Received::Assigned(&revision.hash)
    }
}

/// Returns the configurations that the agent reports, has refused, or was sent last. Returns none if they do not show
/// which files are meant for it.
pub fn known_configs(session: &Session, facts: Option<&AgentFacts>) -> Vec<OfferHash> {
    // The operator has refused the files in its place, and the rollout must keep counting that.
    if facts.and_then(AgentFacts::config_reason) == Some(AgentReason::ComponentMissing) {
        return Vec::new();
    }
    let status = &session.record().offers[OfferKind::RemoteConfig];
    let parse = |hash: &[u8]| hash.try_into().ok().map(OfferHash::from_digest);
    let reported = status.report.as_ref().and_then(|report| parse(&report.hash));
    let sent = session.last_sent(OfferKind::RemoteConfig);
    if reported.is_none() && sent.is_none() {
        return Vec::new();
    }
    let refused = status.failed.as_ref().and_then(|failed| parse(&failed.hash));
    [reported, refused, sent].into_iter().flatten().collect()
}

/// Returns whether the agent has said anything about its revision.
pub fn has_answered(facts: &AgentFacts) -> bool {
    let is_waiting = matches!(
        facts.config_reason(),
        Some(AgentReason::Pending | AgentReason::NoRevision | AgentReason::OfferOverBudget)
    );
    !is_waiting && facts.progress != OfferProgress::Unanswered
}
