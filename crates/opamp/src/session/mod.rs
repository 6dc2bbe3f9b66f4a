//! The conversation with one agent as a state machine. It does no I/O, reads no clock and never waits.
//!
//! A [`Session`] belongs to an instance UID, not to a connection. It contains
//!
//! * the **record**: what the agent has reported. A newer report replaces a part completely ([`AgentRecord`]).
//! * the **sequence**: number and digest of the last message, across all connections and transports. It shows whether
//!   the record is complete. If not, the session requests a full report, once for each reason.
//! * the **presence**: the channel that the agent uses, or how it disconnected.
//! * the **duplicate candidates**: other senders with the same instance UID. A candidate is pending until the session
//!   knows whether the older connection is alive. A candidate that is another agent gets a new instance UID.
//! * the **offers** of this session, so that the server repeats them neither too often nor too rarely.
//! * the queue of **one-time messages**.
//!
//! [`Session::receive`] processes a message, and [`Session::answer`] creates the reply. Between the two calls, the
//! caller looks up the offer, which may depend on the message. [`Session::push`], [`Session::expire`],
//! [`Session::pong`] and [`Session::socket_closed`] return the effects of other events. A single function encodes every
//! `ServerToAgent`, whether reply or push. A heartbeat that reports nothing new takes the fast path:
//! [`Session::take_heartbeat`].
//!
//! The session does not decide about certificate requests. The caller reads a request from the message, and calls
//! [`Session::answer_certificate_request`] before the reply, and again if it refuses the request later.
//!
//! A session must not depend on sockets, tasks, Kubernetes, fleets, revisions or access control. Time and offer are
//! arguments, and the caller has already authorized the sender. A session stores no received messages.

mod answer;
mod collectors;
mod commands;
pub mod custom;
mod duplicate_uid;
mod effects;
mod fit;
mod heartbeat;
mod one_time;
mod presence;
mod receive;
mod reply;
mod report;
mod report_request;
mod sequence;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use jiff::Timestamp;

use self::{
    duplicate_uid::DuplicateCandidates,
    one_time::OneTimeQueue,
    reply::LastReply,
    report_request::ReportRequest,
    sequence::{GapLimiter, MessageKey},
};
use crate::{
    InstanceUid,
    messages::AgentCapabilities as Capability,
    offers::{
        CertificateRequests, FailedOffer, Offer, OfferHash, OfferKind, OfferState, PerKind, history::OfferHistory,
    },
    reports::{AgentRecord, Attributes, ComponentsSummary, Continuity},
    time::Now,
};

pub use self::{
    effects::{Changed, Effects, ReidentificationReason, Reidentified},
    one_time::{CertificateAnswer, OneTimeMessage},
    presence::{Presence, SILENCE_LIMIT, SessionEnd},
    receive::ProcessedMessage,
    reply::{MessageRefusal, Outbound, assign_new_uid, refuse},
};
pub use crate::channel::{Channel, ConnectionId};

/// The conversation with one agent.
#[derive(Debug)]
pub struct Session {
    uid: InstanceUid,
    record: AgentRecord,
    last_message: Option<MessageKey>,
    gaps: GapLimiter,
    full_state_request: ReportRequest,
    completeness: Completeness,
    continuity: Continuity,
    /// Whether the agent's process has talked to another session before this one.
    has_missed_first_message: bool,
    /// The start time that an earlier process has stored. In seconds, to save memory; 0 if there is none.
    restored_start: u32,
    /// Whether some polls of the agent go to other servers.
    polls_elsewhere: bool,
    /// `None` unless the server needs the components, to save memory.
    components_request: Option<Box<ReportRequest>>,
    /// `None` for the kinds that the agent never got, to save memory.
    offers: PerKind<Option<Box<OfferHistory>>>,
    queue: Option<Box<OneTimeQueue>>,
    presence: Option<Presence>,
    duplicate_candidates: DuplicateCandidates,
    /// The capabilities that the server has sent on this connection: those with or without support for certificate
    /// requests. `None`: the next message must contain them (AMB-05).
    announced_requests: Option<CertificateRequests>,
    last_reply: LastReply,
    /// This process or an earlier one has seen the agent.
    is_known: bool,
    /// In milliseconds, to save memory.
    silence_limit: u32,
    /// The known heartbeat interval of the agent. Zero: heartbeats are disabled. `None`: unknown.
    heartbeat_interval: Option<Duration>,
}

/// The state that an earlier process stored, for an agent that has not yet reported in full to this process. The session uses each
/// part until the agent reports it.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    /// The hashes that the agent reported last. They avoid offers of what the agent already has.
    pub reported: PerKind<Option<Box<[u8]>>>,
    /// The offers that failed. The server does not repeat them automatically.
    pub failed: PerKind<Option<Box<FailedOffer>>>,
    /// The results of [`Session::delivered`]. They avoid offers of what the agent probably has.
    pub delivered: PerKind<Option<OfferHash>>,
    /// The attributes of the agent.
    pub description: Option<Attributes>,
    /// The hash and the number of the components.
    pub available_components: Option<Box<ComponentsSummary>>,
    /// When the agent started. It applies if the agent continues its sequence numbers on a WebSocket.
    pub started_at: Option<Timestamp>,
}

/// Whether a session has seen all reports of its agent since a full one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Completeness {
    Complete,
    Partial,
}

impl Session {
    /// Creates a session from the remembered state. `None` means that the server has never seen the agent.
    #[must_use]
    pub fn new(uid: InstanceUid, remembered: Option<RestoredState>) -> Self {
        let mut session = Self {
            uid,
            record: AgentRecord::default(),
            last_message: None,
            gaps: GapLimiter::default(),
            full_state_request: ReportRequest::default(),
            completeness: Completeness::Partial,
            continuity: Continuity::Broken,
            has_missed_first_message: false,
            restored_start: 0,
            polls_elsewhere: false,
            components_request: None,
            offers: PerKind::default(),
            queue: None,
            presence: None,
            duplicate_candidates: DuplicateCandidates::default(),
            announced_requests: None,
            last_reply: LastReply::default(),
            is_known: remembered.is_some(),
            silence_limit: 0,
            heartbeat_interval: None,
        };
        if let Some(remembered) = remembered {
            session.restore(remembered);
        }
        session.with_silence_limit(SILENCE_LIMIT)
    }

    /// Sets how long an agent without a heartbeat interval may be silent (AMB-12).
    #[must_use]
    pub fn with_silence_limit(mut self, limit: Duration) -> Self {
        self.silence_limit = limit.as_millis().try_into().unwrap_or(u32::MAX);
        self
    }

    /// Adds state that was loaded later. What the session already knows takes precedence.
    pub fn restore(&mut self, mut restored: RestoredState) {
        self.is_known = true;
        self.restored_start = restored.started_at.and_then(|time| time.as_second().try_into().ok()).unwrap_or_default();
        self.record.description = self.record.description.take().or(restored.description);
        self.record.available_components = self.record.available_components.take().or(restored.available_components);
        for kind in OfferKind::ALL {
            let (status, history) = (&mut self.record.offers[kind], &mut self.offers[kind]);
            if let Some(failed) = restored.failed[kind].take() {
                status.restore_failure(failed);
            }
            if let Some(hash) = restored.reported[kind].take().filter(|_| status.report.is_none()) {
                history.get_or_insert_default().restored_hash = Some(hash);
            }
            if let Some(hash) = restored.delivered[kind] {
                history.get_or_insert_default().delivered.get_or_insert(hash);
            }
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

    /// Returns whether the record may be out of date, because messages were lost or went to another server.
    #[must_use]
    pub fn may_have_missed_reports(&self) -> bool {
        self.completeness == Completeness::Partial
    }

    /// Returns whether the agent has a configuration that another server may have given it since its last poll here.
    #[must_use]
    pub fn is_configured_elsewhere(&self) -> bool {
        let report = self.record.offers[OfferKind::RemoteConfig].report.as_ref();
        self.polls_elsewhere && report.is_some_and(|report| !report.hash.is_empty())
    }

    /// Records that the agent may have disconnected as early as this time, but not before it connected.
    pub fn backdate_end(&mut self, time: Timestamp) {
        if let Some(presence) = &mut self.presence
            && let Some((end, _)) = &mut presence.end
        {
            *end = time.max(presence.since).min(*end);
        }
    }

    /// Returns the agent's current or last presence. `None` if the agent has sent no message yet, or only a request for
    /// a new instance UID.
    #[must_use]
    pub fn presence(&self) -> Option<&Presence> {
        self.presence.as_ref()
    }

    /// Returns the channel of the agent if it is connected.
    #[must_use]
    pub fn channel(&self) -> Option<Channel> {
        self.presence().filter(|presence| presence.end.is_none()).map(|presence| presence.channel)
    }

    /// Offers again what failed at this agent, because a user requested it. Also repeats the configuration, which an
    /// agent may have lost without knowing it. [`Self::push`] or the next reply contains the offer.
    pub fn reoffer(&mut self) {
        self.repeat_lost_offer(OfferKind::RemoteConfig);
        for (status, history) in self.record.offers.0.iter_mut().zip(&mut self.offers.0) {
            let reports_failure = status.report.as_ref().is_some_and(|report| report.state == OfferState::Failed);
            if status.failed.take().is_some() || reports_failure {
                history.get_or_insert_default().reoffer();
            }
        }
    }

    /// Offers again the parts of `offer` that failed before this time. Returns whether there are any.
    pub fn reoffer_failed_before(&mut self, time: Timestamp, offer: &Offer) -> bool {
        let mut is_due = false;
        for kind in OfferKind::ALL {
            let (Some(offer), failed) = (offer.of(kind), &mut self.record.offers[kind].failed) else { continue };
            if failed.take_if(|failed| failed.at < time && failed.hash == offer.hash.as_bytes()).is_some() {
                self.offers[kind].get_or_insert_default().reoffer();
                is_due = true;
            }
        }
        is_due
    }

    /// Sends the offer of this kind once more, because the caller knows that the agent has lost it.
    pub fn repeat_lost_offer(&mut self, kind: OfferKind) {
        let history = self.offers[kind].get_or_insert_default();
        history.delivered = None;
        history.reoffer();
    }

    /// Returns the last offer of this kind that this session has sent.
    #[must_use]
    pub fn last_sent(&self, kind: OfferKind) -> Option<OfferHash> {
        self.offers[kind].as_ref()?.last_sent()
    }

    /// Returns whether the agent has got an offer of this kind since it last connected or restarted.
    #[must_use]
    pub fn has_sent_since_start(&self, kind: OfferKind) -> bool {
        self.offers[kind].as_ref().is_some_and(|history| history.is_sent_in_this_session())
    }

    /// Returns the offer that an agent without status reports has probably applied: the agent sent another message on
    /// the same channel after it, even if only to disconnect. The caller stores the hash for the next process;
    /// [`Changed`] shows when it is new. Returns `None` for an agent that reports the status.
    #[must_use]
    pub fn delivered(&self, kind: OfferKind) -> Option<OfferHash> {
        self.offers[kind].as_ref()?.delivered.filter(|_| !self.record.capabilities.has(kind.rules().reported_with))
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
        self.channel() == Some(channel) || self.duplicate_candidates.use_channel(channel)
    }

    /// Returns whether the agent is disconnected and no other sender needs a new instance UID. The caller can then drop
    /// the session after it has written the record.
    #[must_use]
    pub fn is_removable(&self, now: Now) -> bool {
        self.channel().is_none() && self.duplicate_candidates.are_expired(now.instant)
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
            effects.dead_socket = self.channel().and_then(Channel::socket);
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
        let presence = self.presence().filter(|presence| presence.end.is_none())?;
        let promises = self.record.capabilities.has(Capability::ReportsHeartbeat);
        let silence_limit = Duration::from_millis(self.silence_limit.into());
        let limit = match self.heartbeat_interval {
            // An agent continues to poll even if heartbeats are disabled.
            None | Some(Duration::ZERO) if self.channel() == Some(Channel::Http) => Some(silence_limit),
            Some(Duration::ZERO) => None,
            Some(interval) => Some(interval.saturating_mul(3)),
            None => presence.longest_interval().filter(|_| promises).map(|pause| silence_limit.max(pause * 3)),
        };
        presence.last_seen.checked_add(limit?)
    }

    /// Prepares for an agent that has newer credentials and reconnects with them: the next sender with its instance UID
    /// is the agent.
    pub fn expect_reconnect(&mut self) {
        if let Some(presence) = self.presence.as_mut().filter(|presence| presence.is_on(Channel::Http)) {
            presence.expected_within_seconds = 0;
        }
    }

    /// Handles the answer to the ping in [`Effects::ping`]. The WebSocket is alive, so every other sender with the same
    /// instance UID is another agent and gets a new one (DUP-02, DUP-03, AMB-14).
    pub fn pong(&mut self, from: ConnectionId) -> Effects {
        let mut effects = Effects::default();
        if self.channel() == Some(Channel::WebSocket(from)) {
            self.reject_candidates(&mut effects);
        }
        effects
    }

    /// Disconnects an agent that has lost access. The session also forgets all other senders with its instance UID.
    pub fn disconnect(&mut self, now: Now) -> Effects {
        let mut effects = Effects::default();
        self.duplicate_candidates = DuplicateCandidates::default();
        self.mark_disconnected(SessionEnd::SocketClosed, now, &mut effects);
        effects
    }

    /// Handles a closed WebSocket, whichever side closed it. The end of a TCP connection has no meaning for HTTP
    /// (CONN-06).
    pub fn socket_closed(&mut self, connection: ConnectionId, now: Now) -> Effects {
        let mut effects = Effects::default();
        let channel = Channel::WebSocket(connection);
        self.duplicate_candidates.forget_channel(channel);
        if self.channel() == Some(channel) {
            self.mark_disconnected(SessionEnd::SocketClosed, now, &mut effects);
        }
        effects
    }
}
