//! The conversation with one agent as a state machine. It does no I/O, reads no clock and never waits.
//!
//! A [`Session`] belongs to an instance UID, not to a connection. It contains
//!
//! * the **record**: what the agent has reported. A newer report replaces a part completely ([`AgentRecord`]).
//! * the **sequence**: number and digest of the last message, across all connections and transports. It shows whether
//!   the record is complete. If not, the session requests a full report, once for each reason.
//! * the **liveness**: the channel that the agent uses, or how it disconnected.
//! * the **duplicate candidates**: other senders with the same instance UID. A candidate is pending until the session
//!   knows whether the older connection is alive. A candidate that is another agent gets a new instance UID.
//! * the **offers** of this session, so that the server repeats them neither too often nor too rarely.
//!
//! [`Session::receive`] processes a message, and [`Session::answer`] creates the reply. Between the two calls, the
//! caller looks up the offer, which may depend on the message. [`Session::push`], [`Session::expire`],
//! [`Session::pong`] and [`Session::socket_closed`] return the effects of other events. A single function encodes every
//! `ServerToAgent`, whether reply or push. A heartbeat that reports nothing new takes the fast path:
//! [`Session::take_heartbeat`].
//!
//! An agent may request a certificate. The session passes the request to its caller and knows nothing about
//! certificates. The caller refuses the request at once ([`ProcessedMessage::refuse_certificate`]) or later
//! ([`Session::refuse_certificate`]), or it offers connection settings with a certificate.
//!
//! A session must not depend on sockets, tasks, Kubernetes, fleets, revisions or access control. Time and offer are
//! arguments, and the caller has already authorized the sender. A session stores no protobuf messages.

mod answer;
mod certificate_request;
mod connection_settings;
mod duplicate_uid;
mod effects;
mod failed;
mod heartbeat;
mod presence;
mod receive;
mod remote_config;
mod reply;
mod report;
mod report_request;
mod sent_offer;
mod sequence;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

pub use crate::channel::{Channel, ConnectionId};
pub use certificate_request::CERTIFICATE_REQUEST_LIMIT;
pub use effects::{Changed, Effects, ReidentificationReason, Reidentified};
pub use presence::{Liveness, SILENCE_LIMIT, SessionEnd};
pub use receive::ProcessedMessage;
pub use reply::{MessageRefusal, Outbound, assign_new_uid, refuse, server_capabilities};

use self::{
    answer::LastReply,
    certificate_request::PendingRefusal,
    connection_settings::SettingsOfferHistory,
    duplicate_uid::DuplicateCandidates,
    presence::LivenessState,
    report::ReportParts,
    report_request::ReportRequest,
    sent_offer::OfferHistory,
    sequence::{GapLimiter, Sequence},
};
use crate::{
    InstanceUid,
    messages::AgentCapabilities as Capability,
    offers::{CertificateRequests, ConnectionSettingsHash},
    reports::{AgentRecord, Attributes, ComponentsSummary, FailedOffer},
    time::Now,
};

/// The conversation with one agent.
#[derive(Debug)]
pub struct Session {
    uid: InstanceUid,
    record: AgentRecord,
    /// The parts that the agent has reported to this process. Other parts may come from an earlier process.
    reported: ReportParts,
    sequence: Sequence,
    gaps: GapLimiter,
    full_state_request: ReportRequest,
    components_request: ReportRequest,
    remote_config: OfferHistory,
    /// `None` for most agents, to save memory.
    connection_settings: Option<Box<SettingsOfferHistory>>,
    late_refusal: Option<Box<PendingRefusal>>,
    liveness: LivenessState,
    duplicate_candidates: DuplicateCandidates,
    /// The capabilities that the server has sent on this connection: those with or without support for certificate
    /// requests. `None`: the next message must contain them (AMB-05).
    announced_requests: Option<CertificateRequests>,
    last_reply: LastReply,
    /// This process or an earlier one has seen the agent.
    is_known: bool,
    silence_limit: Duration,
    /// The known heartbeat interval of the agent. Zero: heartbeats are disabled. `None`: unknown.
    heartbeat_interval: Option<Duration>,
}

/// The state in `Agent.status`, for an agent that has not yet reported in full to this process. The session uses each
/// part until the agent reports it.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    /// The configuration hash that the agent reported last. It avoids an offer of what the agent already has.
    pub last_reported: Option<Vec<u8>>,
    /// The configuration that failed. The server does not offer it again automatically.
    pub failed: Option<FailedOffer>,
    /// The hash of the connection settings that the agent reported last.
    pub connection_settings_reported: Option<Vec<u8>>,
    /// The result of [`Session::delivered_connection_settings`]. If the agent reports no status, this avoids an offer
    /// of settings that the agent probably has.
    pub connection_settings_offered: Option<ConnectionSettingsHash>,
    /// The connection settings that failed. The server does not offer them again automatically.
    pub failed_connection_settings: Option<FailedOffer>,
    /// The attributes of the agent.
    pub description: Option<Attributes>,
    /// The components whose count is known. The server does not request them again (CMPN-04).
    pub available_components: Option<ComponentsSummary>,
}

impl Session {
    /// Creates a session from the remembered state. `None` means that the server has never seen the agent.
    #[must_use]
    pub fn new(uid: InstanceUid, remembered: Option<RestoredState>) -> Self {
        let mut session = Self {
            uid,
            record: AgentRecord::default(),
            reported: ReportParts::default(),
            sequence: Sequence::default(),
            gaps: GapLimiter::default(),
            full_state_request: ReportRequest::default(),
            components_request: ReportRequest::default(),
            remote_config: OfferHistory::default(),
            connection_settings: None,
            late_refusal: None,
            liveness: LivenessState::Unheard,
            duplicate_candidates: DuplicateCandidates::default(),
            announced_requests: None,
            last_reply: LastReply::default(),
            is_known: remembered.is_some(),
            silence_limit: SILENCE_LIMIT,
            heartbeat_interval: None,
        };
        if let Some(remembered) = remembered {
            session.restore(remembered);
        }
        session
    }

    /// Sets how long an agent without a heartbeat interval may be silent (AMB-12).
    #[must_use]
    pub fn with_silence_limit(mut self, limit: Duration) -> Self {
        self.silence_limit = limit;
        self
    }

    /// Adds state that was loaded later. The agent's own reports take precedence.
    pub fn restore(&mut self, remembered: RestoredState) {
        self.is_known = true;
        if !self.reported.contains(ReportParts::DESCRIPTION) && remembered.description.is_some() {
            self.record.description = remembered.description;
        }
        if self.record.available_components.is_none() {
            self.record.available_components = remembered.available_components;
        }
        self.remember_config(remembered.last_reported, remembered.failed);
        if let Some(hash) = remembered.connection_settings_offered {
            self.connection_settings.get_or_insert_default().delivered.get_or_insert(hash);
        }
        self.remember_settings(remembered.connection_settings_reported, remembered.failed_connection_settings);
    }

    fn remember_config(&mut self, reported: Option<Vec<u8>>, remembered: Option<FailedOffer>) {
        let has_reported = self.reported.contains(ReportParts::REMOTE_CONFIG_STATUS);
        let report = self.record.remote_config.as_ref().filter(|_| has_reported);
        self.record.failed_config = failed::merge_restored(self.record.failed_config.take(), remembered, report);
        if let Some(hash) = reported.filter(|_| !has_reported) {
            self.remote_config.restored_hash = Some(hash.into());
        }
    }

    fn remember_settings(&mut self, reported: Option<Vec<u8>>, remembered: Option<FailedOffer>) {
        let has_reported = self.reported.contains(ReportParts::CONNECTION_SETTINGS_STATUS);
        let report = self.record.connection_settings.as_deref().filter(|_| has_reported);
        let own = self.record.failed_connection_settings.take().map(|own| *own);
        self.record.failed_connection_settings = failed::merge_restored(own, remembered, report).map(Box::new);
        if let Some(hash) = reported.filter(|_| !has_reported) {
            self.connection_settings.get_or_insert_default().history.restored_hash = Some(hash.into());
        }
    }

    /// Returns the instance UID of the agent.
    #[must_use]
    pub fn uid(&self) -> InstanceUid {
        self.uid
    }

    /// Returns what the agent has reported.
    #[must_use]
    pub fn record(&self) -> &AgentRecord {
        &self.record
    }

    /// Returns whether the agent is connected.
    #[must_use]
    pub fn liveness(&self) -> Liveness {
        self.liveness.liveness()
    }

    /// Returns the channel that the agent uses or last used, and since when. A single message can begin and end such a
    /// period.
    #[must_use]
    pub fn last_channel(&self) -> Option<(Channel, jiff::Timestamp)> {
        self.liveness.connection_period()
    }

    /// Offers again what failed at this agent, because a user requested it. [`Self::push`] or the next reply contains
    /// the offer.
    pub fn reoffer(&mut self) {
        if failed::has_failed(self.record.failed_config.as_ref(), self.record.remote_config.as_ref()) {
            self.record.failed_config = None;
            self.remote_config.reoffer();
        }
        let settings = self.record.connection_settings.as_deref();
        if failed::has_failed(self.record.failed_connection_settings.as_deref(), settings) {
            self.record.failed_connection_settings = None;
            self.connection_settings.get_or_insert_default().history.reoffer();
        }
    }

    /// Returns the connection settings that an agent without status reports has probably applied: the server offered
    /// them, and the agent then sent another message on the same channel, even if only to disconnect. The caller stores
    /// the hash for the next process and the other replicas; [`Changed`] shows when it is new. Returns `None` for an
    /// agent that reports the status.
    #[must_use]
    pub fn delivered_connection_settings(&self) -> Option<ConnectionSettingsHash> {
        let reports = self.record.capabilities.has(Capability::ReportsConnectionSettingsStatus);
        self.delivered_settings().filter(|_| !reports)
    }

    /// Requests a full report, because the server needs something that the agent has reported and no record contains
    /// (S2A-10). [`Self::push`] or the next reply contains the request.
    pub fn request_full_report(&mut self) {
        self.full_state_request.open();
    }

    /// Handles the first use of a new instance UID that this session assigned. The session does not have to repeat it
    /// any more (AMB-13). Returns the channel to which it was assigned.
    pub fn confirm_new_uid(&mut self, new_uid: InstanceUid) -> Option<Channel> {
        self.duplicate_candidates.forget_uid(new_uid)
    }

    /// Returns whether the agent or a duplicate candidate uses this channel.
    #[must_use]
    pub fn uses_channel(&self, channel: Channel) -> bool {
        self.liveness.channel() == Some(channel) || self.duplicate_candidates.use_channel(channel)
    }

    /// Returns when the agent polled, if it has polled only once. It may never come back.
    #[must_use]
    pub fn single_poll_at(&self) -> Option<Instant> {
        self.liveness.only_poll()
    }

    /// Returns whether the agent is disconnected and no other sender needs a new instance UID. The caller can then drop
    /// the session after it has written the record.
    #[must_use]
    pub fn is_removable(&self, now: Now) -> bool {
        self.liveness.channel().is_none() && self.duplicate_candidates.are_expired(now.instant)
    }

    /// Returns when to call [`Self::expire`], unless something else happens before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        [self.duplicate_candidates.deadline(), self.silent_at()].into_iter().flatten().min()
    }

    /// Handles expired deadlines. Does nothing if it is called too early.
    pub fn expire(&mut self, now: Now) -> Effects {
        let mut effects = Effects::default();
        if self.duplicate_candidates.deadline().is_some_and(|at| at <= now.instant) {
            effects.dead_socket = self.liveness.channel().and_then(Channel::socket);
            self.mark_disconnected(SessionEnd::SocketClosed, now, &mut effects);
        }
        if self.silent_at().is_some_and(|at| at <= now.instant) {
            self.mark_disconnected(SessionEnd::Silent, now, &mut effects);
        }
        effects
    }

    /// Returns when the agent will have been silent for too long. The limit is three intervals if the agent has applied
    /// an interval. Without one, an agent on a WebSocket has a limit only if it promises heartbeats and has already
    /// sent some (AMB-12, HB-05).
    fn silent_at(&self) -> Option<Instant> {
        let promises = self.record.capabilities.has(Capability::ReportsHeartbeat);
        let limit = match self.heartbeat_interval {
            // An agent continues to poll even if heartbeats are disabled.
            None | Some(Duration::ZERO) if self.liveness.channel() == Some(Channel::Http) => Some(self.silence_limit),
            Some(Duration::ZERO) => None,
            Some(interval) => Some(interval.saturating_mul(3)),
            None => {
                self.liveness.longest_interval().filter(|_| promises).map(|pause| self.silence_limit.max(pause * 3))
            }
        };
        self.liveness.silent_at(limit?)
    }

    /// Prepares for an agent that has newer credentials and reconnects with them: the next sender with its instance UID
    /// is the agent.
    pub fn expect_reconnect(&mut self) {
        self.liveness.expect_no_poll();
    }

    /// Handles the answer to the ping in [`Effects::ping`]. The WebSocket is alive, so every other sender with the same
    /// instance UID is another agent and gets a new one (DUP-02, DUP-03, AMB-14).
    pub fn pong(&mut self, from: ConnectionId) -> Effects {
        let mut effects = Effects::default();
        if self.liveness.channel() == Some(Channel::WebSocket(from)) {
            self.reject_candidates(&mut effects);
        }
        effects
    }

    /// Disconnects an agent that has lost access. The session also forgets all other senders with its instance UID.
    pub fn disconnect(&mut self, now: Now) -> Effects {
        let mut effects = Effects::default();
        self.duplicate_candidates = DuplicateCandidates::default();
        if self.liveness.channel().is_some() {
            self.mark_disconnected(SessionEnd::SocketClosed, now, &mut effects);
        }
        effects
    }

    /// Handles a closed WebSocket, whichever side closed it. The end of a TCP connection has no meaning for HTTP
    /// (CONN-06).
    pub fn socket_closed(&mut self, connection: ConnectionId, now: Now) -> Effects {
        let mut effects = Effects::default();
        let channel = Channel::WebSocket(connection);
        self.duplicate_candidates.forget_channel(channel);
        if self.liveness.channel() == Some(channel) {
            self.mark_disconnected(SessionEnd::SocketClosed, now, &mut effects);
        }
        effects
    }
}
