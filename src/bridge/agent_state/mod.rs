//! The state of one agent at this replica: its session, its identity, its fleet, and the owner of its status.

mod identity;
mod settings;
mod view;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    offers::{CertificateRequests, ConfigHash, ConnectionSettingsHash, Offer},
    reports::{FailedOffer, OfferState},
    session::{Channel, Liveness, RestoredState, Session},
    shares::ShareKey,
    time::Now,
};

use crate::{api::identity::Identity, authentication::principal::Principal};

pub(super) use self::identity::AgentObjectWait;
use super::{
    assignment::{AgentAssignment, AssignmentUpdate},
    audit::AuditedDecision,
    authorize::{self, AgentAccessDenial},
    connection_settings::AgentSettings,
    effective_config::KeptEffectiveConfig,
    status_owner::{RemoteStatusOwner, StatusClaim, is_written_by},
};
use crate::{
    agent_status::{
        agent_summary::{Acceptance, AgentSummary, RevisionSummary},
        queue::Urgency,
        render::Owner,
        retention::valid_object,
    },
    api::agent::AgentTransport,
    fleets::{AssignmentInput, Catalog, EnrollingClient, FleetEntry},
};

/// How long another replica may need to report that its agent has answered a ping, or has polled again.
const PONG_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_REPORT_TIMEOUT: Duration = Duration::from_secs(40);

/// The state of one agent at this replica.
pub(super) struct AgentState {
    pub(super) session: Session,
    /// The deadline that is scheduled for this session.
    pub(super) timer: Option<Instant>,
    pub(super) status_claim: StatusClaim,
    pub(super) share_key: ShareKey,
    /// The agent has polled only once, and its client has many sessions. It gets no object until it polls again.
    pub(super) awaits_second_poll: bool,
    pub(super) effective_config: KeptEffectiveConfig,
    /// Until when heartbeats take the fast path, because they need only an acknowledgement.
    /// [`AgentRegistry::update`](super::registry::AgentRegistry::update) resets this, because its caller may change
    /// what the server must send to the agent.
    pub(super) fast_path_until: Option<Instant>,
    pub(super) assignment: AgentAssignment,
    pub(super) connection_settings: AgentSettings,
    /// The client that connects for the agent.
    pub(super) client: Option<AgentPeer>,
    /// The previous instance UID of the agent, if the operator has assigned the current one. The certificate for the
    /// previous one authenticates the agent as long as the session exists (CSR-11).
    pub(super) previous_uid: Option<InstanceUid>,
    /// When `previous_uid` expires, if only the status of another replica proves it.
    pub(super) previous_uid_until: Option<Instant>,
    /// The agent's object in the cache. While there are two objects, the one that will be kept.
    pub(super) object: Option<Arc<AgentSummary>>,
    /// Whether the agent waits for its object.
    pub(super) object_wait: AgentObjectWait,
    pub(super) last_audited: Option<AuditedDecision>,
    /// The namespaces in which a user has approved the agent. There is rarely more than one.
    approved_in: Vec<Arc<str>>,
    /// Set while a user has denied or revoked the agent.
    denial: Option<AgentAccessDenial>,
    /// Until then, another replica may still report that it serves the agent with this instance UID.
    suspended_until: Option<Instant>,
    /// Whether the agent's fleet admits it, or requires an approval first.
    acceptance: Acceptance,
    /// Whether the status that a previous process or another replica wrote has been read.
    is_status_read: bool,
}

/// The client that connects for an agent.
pub(super) struct AgentPeer {
    pub(super) principal: Arc<Principal>,
    pub(super) remote: SocketAddr,
    /// Whether this is the client of the previous connection. The session has switched to HTTP outside of a request, so
    /// the client is assumed to be the same.
    is_assumed: bool,
}

impl AgentState {
    /// Creates the state of an agent from its objects in the cache.
    pub(super) fn new(uid: InstanceUid, objects: &[Arc<AgentSummary>], http_silence: Duration) -> Self {
        let object = valid_object(objects).cloned();
        let remembered = object.as_deref().map(remembered_state);
        // The agent is told the same as before about certificate requests, until this replica knows its fleet.
        let connection_settings = match object.as_deref().and_then(|object| object.certificate.as_ref()) {
            Some(_) => AgentSettings::with_certificate_requests(),
            None => AgentSettings::default(),
        };
        Self {
            session: Session::new(uid, remembered).with_silence_limit(http_silence),
            timer: None,
            status_claim: StatusClaim::default(),
            share_key: ShareKey::default(),
            awaits_second_poll: false,
            effective_config: KeptEffectiveConfig::default(),
            fast_path_until: None,
            assignment: AgentAssignment::default(),
            connection_settings,
            client: None,
            previous_uid: None,
            previous_uid_until: None,
            object,
            object_wait: AgentObjectWait::No,
            last_audited: None,
            approved_in: identity::approved_in(objects),
            denial: None,
            suspended_until: None,
            acceptance: Acceptance::Admitted,
            is_status_read: false,
        }
    }

    /// Suspends the offers to a new client if another replica shows the agent as connected. That replica first gets the
    /// time to hear from its agent and to report this (AMB-14).
    pub(super) fn suspend_offers(&mut self, owner: &Owner, now: Now) {
        let Some(object) = self.object.as_deref().filter(|object| object.is_connected()) else { return };
        let elsewhere = object.connection.as_ref().filter(|connection| *connection.replica != *owner.replica);
        let patience = elsewhere.map(|connection| match connection.transport {
            AgentTransport::WebSocket => PONG_REPORT_TIMEOUT,
            AgentTransport::Http => POLL_REPORT_TIMEOUT,
        });
        self.suspended_until = patience.map(|patience| now.instant + patience);
    }

    /// Returns whether the agent itself has sent a message, not only a client that needs another instance UID.
    pub(super) fn was_seen(&self) -> bool {
        self.session.liveness() != Liveness::NotSeen
    }

    /// Begins a connection period.
    pub(super) fn begin_period(&mut self, period: (Channel, Timestamp)) {
        self.status_claim.begin(period);
        if let Some(previous) = &mut self.client {
            previous.is_assumed = true;
        }
    }

    /// Handles a message from an agent whose status belongs to another replica. If the agent is no longer connected
    /// there, or the client there is another agent, claims the status back and returns the urgency of the write.
    pub(super) fn reclaim_status(&mut self, owner: &Owner) -> Option<Urgency> {
        let object = self.object.as_deref().filter(|_| self.status_claim.is_owned_elsewhere())?;
        let remote = RemoteStatusOwner::of(object, owner);
        let is_another = |remote: RemoteStatusOwner<'_>| self.status_claim.is_duplicate_poller(remote, &owner.replica);
        if object.is_connected() && remote.is_some_and(|remote| !is_another(remote)) {
            return None;
        }
        self.status_claim.reclaim(remote.map(RemoteStatusOwner::claim_id));
        Some(Urgency::Connection)
    }

    /// Handles a disconnected agent. If this replica does not own the status, there is nothing left to write.
    pub(super) fn disconnected(&mut self, now: Now) {
        if self.session.liveness().channel().is_none() {
            self.status_claim.finish_unless_owner(now.instant);
            self.free_memory_if_finished();
        }
    }

    /// Handles the confirmation that the end of the connection period with this claim number was written.
    pub(super) fn status_finished(&mut self, number: u64, now: Now) {
        self.status_claim.status_finished(number, self.session.liveness(), now.instant);
        self.free_memory_if_finished();
    }

    pub(super) fn free_memory_if_finished(&mut self) {
        if self.status_claim.finished_at().is_some() {
            self.assignment.free_memory();
            self.connection_settings.free_memory();
        }
    }

    /// Returns whether the session can be dropped. The session of a disconnected agent is kept for a while, because it
    /// avoids a full report when the agent returns (STS-02). It is not needed if the agent uses another replica by now.
    pub(super) fn may_be_dropped(&self, kept_for: Duration, owner: &Owner, now: Now) -> bool {
        if !self.session.is_removable(now) {
            return false;
        }
        match (self.session.liveness(), self.status_claim.finished_at()) {
            (Liveness::NotSeen, _) => true,
            (Liveness::Connected { .. }, _) | (Liveness::Disconnected { .. }, None) => false,
            (Liveness::Disconnected { .. }, Some(over)) => {
                now.instant.saturating_duration_since(over) >= kept_for || self.was_claimed_elsewhere(owner)
            }
        }
    }

    /// Returns whether the agent has polled only once, its client has many sessions, and this time has passed since the
    /// poll.
    pub(super) fn has_not_returned(&self, time: Duration, now: Now) -> bool {
        let polled = self.session.single_poll_at().filter(|_| self.awaits_second_poll);
        polled.is_some_and(|at| now.instant.saturating_duration_since(at) >= time)
    }

    /// Returns whether another replica, or another run of this one, was the last to claim the status.
    fn was_claimed_elsewhere(&self, owner: &Owner) -> bool {
        self.object.as_deref().is_some_and(|object| RemoteStatusOwner::of(object, owner).is_some())
    }

    /// Updates the agent's fleet and offer if they may have changed.
    pub(super) fn refresh_assignment(&mut self, catalog: &Catalog, now: Now) -> AssignmentUpdate {
        self.suspended_until = self.suspended_until.filter(|until| now.instant < *until);
        let subject = AssignmentInput {
            uid: self.session.uid(),
            client: self.client.as_ref().map_or_else(
                || EnrollingClient::recorded(&Identity::Anonymous),
                |peer| EnrollingClient::from(&*peer.principal),
            ),
            attributes: self.session.record().description.as_ref(),
            namespace: self.object.as_deref().map(|object| &*object.namespace),
        };
        let seen = self.object.as_deref().and_then(|object| object.revision.as_ref());
        let mut update = self.assignment.refresh(catalog, &subject, seen, now.instant);
        let acceptance =
            self.fleet().map_or(Acceptance::Admitted, |fleet| authorize::acceptance(fleet, &self.approved_in));
        if std::mem::replace(&mut self.acceptance, acceptance) != acceptance {
            update.urgency =
                Some(update.urgency.map_or(Urgency::Configuration, |other| other.min(Urgency::Configuration)));
        }
        if !self.assignment.previous_fleets.is_empty() && self.runs_offered_config() {
            // The agent no longer quotes a previous configuration.
            self.assignment.previous_fleets = Vec::new();
        }
        update
    }

    fn runs_offered_config(&self) -> bool {
        let report = self.session.record().remote_config.as_ref().filter(|report| report.state == OfferState::Applied);
        report.zip(self.offer().remote_config).is_some_and(|(report, config)| report.hash == config.hash.as_bytes())
    }

    /// Returns the last revision that any replica has offered to the agent.
    fn last_offered_revision(&self) -> Option<&RevisionSummary> {
        self.object.as_deref()?.revision.as_ref()
    }

    /// Returns the current offer for the agent.
    pub(super) fn offer(&self) -> Offer {
        match self.acceptance() {
            Acceptance::Admitted if self.suspended_until.is_none() => Offer {
                connection_settings: self.connection_settings.offer().cloned(),
                certificate_requests: self.connection_settings.requests(),
                ..self.assignment.offer(self.last_offered_revision())
            },
            // The agent can request a certificate all the same. The request waits, too (CSR-04).
            Acceptance::Admitted | Acceptance::Pending => {
                Offer { certificate_requests: self.connection_settings.requests(), ..Offer::default() }
            }
            Acceptance::Denied | Acceptance::Revoked => Offer::default(),
        }
    }

    /// Returns the hashes of the current offer, to detect changes.
    pub(super) fn offer_hashes(&self) -> (Option<ConfigHash>, Option<ConnectionSettingsHash>, CertificateRequests) {
        let offer = self.offer();
        let settings = offer.connection_settings.map(|settings| settings.hash);
        (offer.remote_config.map(|config| config.hash), settings, offer.certificate_requests)
    }

    /// Returns the agent's fleet.
    pub(super) fn fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.assignment.fleet()
    }

    /// Returns when to check the agent again, unless something else happens before.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let contested_until = self.suspended_until.filter(|_| self.status_claim.finished_at().is_none());
        let deadlines =
            [self.session.deadline(), self.assignment.deadline(), self.connection_settings.deadline(), contested_until];
        deadlines.into_iter().flatten().min()
    }

    /// Updates the agent from its objects in the cache. Returns the urgency of a write if the object was deleted, its
    /// spec has changed, or another replica has claimed it. The cache also delivers this replica's own writes. They
    /// cause no further write.
    pub(super) fn update_objects(&mut self, objects: &[Arc<AgentSummary>], owner: &Owner) -> Option<Urgency> {
        let previous = std::mem::replace(&mut self.object, valid_object(objects).cloned());
        self.approved_in = identity::approved_in(objects);
        let home = |object: &Option<Arc<AgentSummary>>| object.as_ref().map(|object| Arc::clone(&object.namespace));
        if home(&previous) != home(&self.object)
            || self.last_offered_revision().is_some_and(|seen| self.assignment.is_behind(seen))
        {
            self.assignment.invalidate();
        }
        let Some(object) = self.object.as_deref() else { return previous.map(|_| Urgency::Other) };
        // A new object has generation 1.
        if object.generation != previous.as_ref().map_or(1, |previous| previous.generation) {
            return Some(Urgency::Configuration);
        }
        let is_claimed = object.connection != previous.as_ref().and_then(|previous| previous.connection.clone())
            && self.was_claimed_elsewhere(owner);
        is_claimed.then_some(Urgency::Other)
    }

    /// Returns whether this replica has granted a user's request to offer again what failed, since the object was
    /// `previous`. The status shows the grant before the offer is sent, so that no replica grants the request again
    /// after a crash.
    pub(super) fn has_granted_reoffer(&self, previous: Option<&AgentSummary>, owner: &Owner) -> bool {
        self.object.as_deref().zip(previous).is_some_and(|(object, previous)| {
            object.reoffer_granted > previous.reoffer_granted && is_written_by(object, owner)
        })
    }

    /// Restores state from a status that was written before this process knew the agent.
    pub(super) fn restore_status(&mut self, remembered: RestoredState) {
        self.is_status_read = true;
        self.session.restore(remembered);
        self.assignment.invalidate();
    }
}

/// Returns the state of an agent from its object. Without it, an agent that does not report the state of its connection
/// settings would be offered the same settings again after a restart.
pub(super) fn remembered_state(object: &AgentSummary) -> RestoredState {
    let settings = object.connection_settings.as_deref().cloned().unwrap_or_default();
    // The errors and the times are read later.
    let failed = |hash: &[u8]| FailedOffer { hash: hash.to_vec(), error: String::new(), at: Timestamp::UNIX_EPOCH };
    RestoredState {
        last_reported: object.last_reported.as_deref().map(<[u8]>::to_vec),
        failed: object.failed.as_deref().map(failed),
        connection_settings_reported: settings.last_reported.map(<[u8]>::into_vec),
        connection_settings_offered: settings.offered,
        failed_connection_settings: settings.failed.as_deref().map(failed),
        ..RestoredState::default()
    }
}
