//! Processes the messages of an agent. [`super::answer`] creates the replies.

use std::time::Instant;

use bytes::Bytes;

use super::{
    Session,
    answer::{LastReply, OfferTriggers, due_capabilities},
    certificate_request::SettingsRequest,
    duplicate_uid::{DuplicateCandidate, DuplicateCandidateStatus, PING_TIMEOUT, Sender},
    effects::{Changed, Effects, ReidentificationReason, Reidentified},
    presence::{LivenessState, SessionEnd},
    reply::ServerMessageFields,
    report::{self, AppliedReport, ReportParts},
    sent_offer::OfferTrigger,
    sequence::{MessageKey, SequenceOrder},
};
use crate::{
    InstanceUid,
    channel::Channel,
    inbound::Inbound,
    messages::{AgentCapabilities as Capability, AgentToServer, AgentToServerFlags},
    offers::CertificateRequests,
    time::Now,
};

/// How many messages may be lost, or go to other replicas, between two messages that arrive here.
const MAX_LOST_MESSAGES: u64 = 16;

/// A processed message that still needs a reply from [`Session::answer`].
#[derive(Debug)]
#[must_use]
pub struct ProcessedMessage {
    pub(super) from: Channel,
    pub(super) kind: SenderKind,
    pub(super) request: SettingsRequest,
    has_new_attributes: bool,
    pub(super) effects: Effects,
}

/// The sender of a message, which determines what the reply may contain.
#[derive(Debug)]
pub(super) enum SenderKind {
    /// The agent of the session. The reply may contain everything.
    Agent { triggers: OfferTriggers, repeated: Option<LastReply> },
    /// The agent of the session, which disconnects. The reply is this acknowledgement.
    Disconnecting(ServerMessageFields),
    /// Another agent, a duplicate candidate, or a late message of the agent. The reply is this acknowledgement, with a
    /// new instance UID for another agent (AMB-14, AMB-23).
    Other(ServerMessageFields),
}

impl ProcessedMessage {
    /// Returns whether the reply depends on the offer. If not, the caller can pass any offer.
    #[must_use]
    pub fn takes_offer(&self) -> bool {
        matches!(self.kind, SenderKind::Agent { .. })
    }

    /// Returns whether the agent of the session sent the message, and not another sender with the same instance UID.
    #[must_use]
    pub fn is_from_agent(&self) -> bool {
        !matches!(self.kind, SenderKind::Other(_))
    }

    /// Returns the certificate request, if the agent of the session sent one. Whether the server accepts it depends on
    /// the offer that [`Session::answer`] gets.
    #[must_use]
    pub fn certificate_request(&self) -> Option<&Bytes> {
        self.request.certificate()
    }

    /// Refuses the certificate request in the reply to this message. `reason` is for users and must not contain secrets
    /// (CSR-07). Does nothing if there is no request.
    pub fn refuse_certificate(&mut self, reason: &str) {
        if self.request.certificate().is_some() {
            self.request = SettingsRequest::Refused(reason.into());
        }
    }

    /// Confirms that the offer for [`Session::answer`] contains the requested certificate. The agent has requested it
    /// again, so the previous offer may be lost. The reply repeats the offer unless the agent has reported its hash
    /// (CSR-08). Does nothing if there is no request.
    pub fn grant_certificate(&mut self) {
        if self.request.certificate().is_some() {
            self.request = SettingsRequest::Granted;
        }
    }

    /// Returns whether the attributes have changed, so that another fleet may select the agent.
    #[must_use]
    pub fn has_new_attributes(&self) -> bool {
        self.has_new_attributes
    }

    /// Returns a message whose content the session ignores.
    fn ignored(from: Channel, reply: ServerMessageFields) -> Self {
        Self {
            from,
            kind: SenderKind::Other(reply),
            request: SettingsRequest::Nothing,
            has_new_attributes: false,
            effects: Effects::default(),
        }
    }

    /// Returns a message of another sender, whose fleet the session does not know. `announced` is what the server has
    /// already sent to it.
    fn from_candidate(from: Channel, announced: Option<CertificateRequests>, new_uid: Option<InstanceUid>) -> Self {
        let capabilities = due_capabilities(announced, CertificateRequests::NotServed, from);
        Self::ignored(from, ServerMessageFields { capabilities, new_uid, ..ServerMessageFields::default() })
    }
}

/// The properties of a message that matter before the session processes its parts.
struct MessageEnvelope {
    /// A sender without a sequence number has sent a bare poll, which only shows that it is alive (AMB-02).
    sender: Sender,
    disconnects: bool,
    wants_new_uid: bool,
    parts: ReportParts,
}

impl MessageEnvelope {
    fn of(inbound: &Inbound, from: Channel) -> Self {
        let message = &inbound.message;
        let bare = AgentToServer { instance_uid: message.instance_uid.clone(), ..AgentToServer::default() };
        Self {
            sender: Sender {
                channel: from,
                message: (*message != bare)
                    .then_some(MessageKey { number: message.sequence_num, digest: inbound.digest }),
                remote: inbound.remote.into(),
            },
            disconnects: message.agent_disconnect.is_some(),
            wants_new_uid: message.flags & AgentToServerFlags::RequestInstanceUid as u64 != 0,
            parts: ReportParts::of(message),
        }
    }

    fn offer_triggers(&self) -> OfferTriggers {
        let trigger =
            |status| if self.parts.contains(status) { OfferTrigger::ReplyToStatus } else { OfferTrigger::Reply };
        OfferTriggers {
            remote_config: trigger(ReportParts::REMOTE_CONFIG_STATUS),
            connection_settings: trigger(ReportParts::CONNECTION_SETTINGS_STATUS),
        }
    }
}

impl Session {
    /// Processes one message. It does not create the reply, because the offer may depend on the message.
    pub fn receive(&mut self, inbound: Inbound, from: Channel, now: Now) -> ProcessedMessage {
        let envelope = MessageEnvelope::of(&inbound, from);
        let is_own = self.is_sent_by_agent(&envelope);
        let status = if is_own { None } else { self.duplicate_candidates.recognise(envelope.sender, now.instant) };
        match status {
            Some(DuplicateCandidateStatus::Pending { .. }) if envelope.wants_new_uid => {
                self.duplicate_candidates.forget_channel(from);
            }
            Some(DuplicateCandidateStatus::Duplicate) => {
                return self.assign_new_uid(envelope.sender, ReidentificationReason::Duplicate, now);
            }
            Some(status) => return self.receive_from_candidate(status, &envelope, from),
            None => {}
        }
        if self.uid.is_nil() || envelope.wants_new_uid {
            let mut processed = self.assign_new_uid(envelope.sender, ReidentificationReason::Requested, now);
            if is_own {
                // A new record begins under the new instance UID.
                self.mark_disconnected(SessionEnd::Reidentified, now, &mut processed.effects);
            }
            return processed;
        }
        match self.liveness {
            LivenessState::Connected { .. } if !is_own && self.candidate_deadline(now) > now.instant => {
                self.add_candidate(&envelope, now)
            }
            LivenessState::Disconnected { .. } if self.is_late(&envelope, from, now) => {
                ProcessedMessage::ignored(from, self.acknowledgement(from))
            }
            LivenessState::Unheard | LivenessState::Connected { .. } | LivenessState::Disconnected { .. } => {
                self.process(inbound, &envelope, from, now)
            }
        }
    }

    /// Returns whether the message comes from the connected agent of this session.
    ///
    /// All agents that poll share one channel. A message belongs to the agent if it continues the sequence or uses the
    /// same TCP connection. After a few messages from one address, the session does not expect the agent at another
    /// address. The first report of a new process does not belong to the agent until the previous process is silent
    /// (DUP-02).
    fn is_sent_by_agent(&self, envelope: &MessageEnvelope) -> bool {
        let Some(contact) = self.liveness.last_poll().filter(|_| envelope.sender.channel == Channel::Http) else {
            return self.liveness.channel() == Some(envelope.sender.channel);
        };
        let is_same_line = contact.used_connection(envelope.sender.remote);
        let continues_sequence = match (self.sequence.last(), envelope.sender.message) {
            (Some(last), Some(next)) if next != last && next.number <= last.number => {
                let is_repeated = next.number == last.number;
                let is_first = envelope.parts.contains(ReportParts::DESCRIPTION) && !(is_repeated && is_same_line);
                !is_first && (is_repeated || is_same_line)
            }
            (Some(last), Some(next)) => is_same_line || next.number - last.number <= MAX_LOST_MESSAGES,
            (None, _) | (_, None) => true,
        };
        continues_sequence
            && contact.may_come_from(envelope.sender.remote)
            && (is_same_line || !self.duplicate_candidates.have_sent(&envelope.sender))
    }

    /// Returns when the session will accept the current sender as the agent, unless the older connection shows that it
    /// is alive: a WebSocket answers a ping, and an agent that polls does so again.
    fn candidate_deadline(&self, now: Now) -> Instant {
        self.liveness.next_poll_by().unwrap_or(now.instant + PING_TIMEOUT)
    }

    /// Handles a sender that uses the instance UID of an agent that may still be connected. The session acknowledges
    /// the message but ignores its content (AMB-14).
    fn add_candidate(&mut self, envelope: &MessageEnvelope, now: Now) -> ProcessedMessage {
        let mut processed = ProcessedMessage::from_candidate(envelope.sender.channel, None, None);
        if !envelope.disconnects {
            self.duplicate_candidates.add_pending(envelope.sender, self.candidate_deadline(now), now.instant);
            processed.effects.ping = self.liveness.channel().and_then(Channel::socket);
        }
        processed
    }

    /// Handles another message of a duplicate candidate. The session ignores its content.
    fn receive_from_candidate(
        &mut self,
        status: DuplicateCandidateStatus,
        envelope: &MessageEnvelope,
        from: Channel,
    ) -> ProcessedMessage {
        if envelope.disconnects {
            self.duplicate_candidates.forget_channel(from);
        }
        let new_uid = if let DuplicateCandidateStatus::Reidentified { to } = status { Some(to) } else { None };
        ProcessedMessage::from_candidate(from, Some(CertificateRequests::NotServed), new_uid)
    }

    /// Assigns a new instance UID to the sender, because it requested one or uses the nil UUID or the instance UID of
    /// another agent (A2S-03, DUP-03, AMB-13, AMB-17).
    fn assign_new_uid(&mut self, sender: Sender, reason: ReidentificationReason, now: Now) -> ProcessedMessage {
        let from = sender.channel;
        let to = self.duplicate_candidates.add_duplicate(sender, now.instant);
        let mut processed = ProcessedMessage::from_candidate(from, None, Some(to));
        processed.effects.reidentified.push(Reidentified { channel: from, to, reason });
        processed
    }

    /// Assigns a new instance UID to the connected agent, because another agent with the same one connected to another
    /// replica first (DUP-03, S2A-04). Over HTTP, the next reply contains the new instance UID.
    pub fn replace_uid(&mut self, now: Now) -> Effects {
        let mut effects = Effects::default();
        let Some(channel) = self.liveness.channel() else { return effects };
        let sender = Sender { channel, message: None, remote: None.into() };
        let new_uid = self.duplicate_candidates.add_duplicate(sender, now.instant);
        self.send_new_uid(channel, new_uid, &mut effects);
        self.mark_disconnected(SessionEnd::Reidentified, now, &mut effects);
        effects
    }

    /// Sends a new instance UID to a duplicate on a WebSocket. Over HTTP, the next reply contains it.
    fn send_new_uid(&self, channel: Channel, to: InstanceUid, effects: &mut Effects) {
        if channel != Channel::Http {
            let fields = ServerMessageFields { new_uid: Some(to), ..ServerMessageFields::default() };
            effects.send.push((channel, fields.encode(self.uid)));
        }
        effects.reidentified.push(Reidentified { channel, to, reason: ReidentificationReason::Duplicate });
    }

    /// Returns whether a message after a disconnect message still belongs to the ended session: it arrives soon on the
    /// same channel and does not continue the sequence (AMB-23). A message with a description is the first one of a new
    /// process, whatever its number.
    fn is_late(&self, envelope: &MessageEnvelope, from: Channel, now: Now) -> bool {
        let continues_sequence = match (envelope.sender.message, self.sequence.last()) {
            (Some(next), Some(last)) => next.number > last.number,
            (None, _) | (Some(_), None) => false,
        };
        let is_new =
            envelope.parts.contains(ReportParts::DESCRIPTION) && envelope.sender.message != self.sequence.last();
        let is_over = !is_new && (!continues_sequence || envelope.disconnects);
        is_over && self.liveness.has_just_disconnected(from, now)
    }

    /// Processes a message from the agent of this session.
    fn process(&mut self, inbound: Inbound, envelope: &MessageEnvelope, from: Channel, now: Now) -> ProcessedMessage {
        let mut effects = Effects::default();
        let request = SettingsRequest::of(&inbound.message);
        if self.liveness.record_message(from, envelope.sender.remote, now) {
            self.begin_channel(&mut effects);
        }
        let order = self.advance_sequence(envelope.sender.message, from, &mut effects);
        let repeated = (order == Some(SequenceOrder::Retransmission)).then_some(self.last_reply);
        let has_new_attributes = match order {
            Some(order) if repeated.is_none() => {
                self.apply_report(inbound.message, envelope.parts, order, now, &mut effects)
            }
            Some(_) | None => false,
        };
        if from == Channel::Http && repeated.is_none() {
            // The agent is alive, so every other sender with its instance UID is another agent.
            self.reject_candidates(&mut effects);
        }
        let kind = if envelope.disconnects {
            let acknowledgement = self.acknowledgement(from);
            self.mark_disconnected(SessionEnd::Goodbye, now, &mut effects);
            SenderKind::Disconnecting(acknowledgement)
        } else {
            SenderKind::Agent { triggers: envelope.offer_triggers(), repeated }
        };
        ProcessedMessage { from, kind, request, has_new_attributes, effects }
    }

    /// Returns the position of the message in the sequence. Over HTTP, a restarted counter begins a new session
    /// (AMB-24). A bare poll of an agent that has not reported to this process triggers a request for its state
    /// (AMB-02).
    fn advance_sequence(
        &mut self,
        numbered: Option<MessageKey>,
        from: Channel,
        effects: &mut Effects,
    ) -> Option<SequenceOrder> {
        let Some(next) = numbered else {
            if self.sequence.last().is_none() {
                self.full_state_request.open();
            }
            return None;
        };
        let order = self.sequence.advance(next);
        if order != SequenceOrder::Retransmission
            && self.connection_settings.as_mut().is_some_and(|offers| offers.confirm_delivery())
        {
            effects.changed = effects.changed.max(Changed::Configuration);
        }
        if from == Channel::Http && order == SequenceOrder::GapBack {
            self.begin_offer_session();
        }
        Some(order)
    }

    fn begin_offer_session(&mut self) {
        self.remote_config.begin_session();
        if let Some(offers) = &mut self.connection_settings {
            offers.history.begin_session();
        }
    }

    /// Begins a new period on a channel. Messages in transit on the previous channel may be lost.
    fn begin_channel(&mut self, effects: &mut Effects) {
        let changed = if self.is_known { Changed::Connection } else { Changed::NewAgent };
        self.is_known = true;
        self.announced_requests = None;
        self.begin_offer_session();
        self.full_state_request.reconnected();
        self.components_request.reconnected();
        effects.changed = effects.changed.max(changed);
    }

    /// Applies the parts of a message to the record and requests what is missing (CMP-05, CMP-09, CMP-11). Returns
    /// whether the attributes have changed.
    fn apply_report(
        &mut self,
        message: AgentToServer,
        parts: ReportParts,
        order: SequenceOrder,
        now: Now,
        effects: &mut Effects,
    ) -> bool {
        let applied = report::apply(&mut self.record, message, now.wall);
        self.reported.add(parts);
        effects.changed = effects.changed.max(applied.changed);
        if parts.contains(ReportParts::REMOTE_CONFIG_STATUS)
            && let Some(report) = &self.record.remote_config
        {
            self.remote_config.reported(report);
        }
        if parts.contains(ReportParts::CONNECTION_SETTINGS_STATUS)
            && let (Some(report), Some(offers)) = (&self.record.connection_settings, &mut self.connection_settings)
        {
            offers.history.reported(report);
        }
        if applied.has_new_capabilities {
            self.announced_requests = None;
        }
        self.update_full_state_request(parts, order, now);
        self.update_components_request(&applied);
        effects.effective_config = applied.effective_config;
        applied.has_new_attributes
    }

    /// Opens or closes the request for a full report. A complete report closes it. Every gap opens a new one, even if
    /// the message looks complete (AMB-01). After too many gaps in a short time, the request is delayed. No
    /// capability promises the status of connection settings. The session requests it if the agent reported one to an
    /// earlier process.
    fn update_full_state_request(&mut self, parts: ReportParts, order: SequenceOrder, now: Now) {
        let promised = ReportParts::promised_by(self.record.capabilities);
        let restored = self.connection_settings.as_ref().and_then(|offers| offers.history.restored_hash.as_ref());
        if parts.contains(promised) {
            self.full_state_request.close();
        }
        match order {
            SequenceOrder::GapForward | SequenceOrder::GapBack => match self.gaps.record(now.instant) {
                None => self.full_state_request.renew(),
                Some(until) => self.full_state_request.defer(until),
            },
            SequenceOrder::First if !self.reported.contains(promised) || restored.is_some() => {
                self.full_state_request.open();
            }
            SequenceOrder::First | SequenceOrder::Next | SequenceOrder::Retransmission => {}
        }
    }

    /// Requests the components if the server knows only their hash and the agent can report them (CMPN-03, CMPN-06).
    fn update_components_request(&mut self, applied: &AppliedReport) {
        let reports = self.record.capabilities.has(Capability::ReportsAvailableComponents);
        let summary = self.record.available_components.as_ref();
        if !reports || summary.is_none_or(|summary| summary.hash.is_empty() || summary.count.is_some()) {
            self.components_request.close();
        } else if applied.has_new_components {
            self.components_request.renew();
        } else {
            self.components_request.open();
        }
    }

    /// Disconnects the agent from its channel. If there are pending duplicate candidates, one of them is the agent. It
    /// takes over and reports in full, because the session ignored what it sent before (AMB-14).
    pub(super) fn mark_disconnected(&mut self, how: SessionEnd, now: Now, effects: &mut Effects) {
        let previous = self.liveness.remote();
        self.liveness.disconnect(how, now);
        effects.changed = effects.changed.max(Changed::Connection);
        if how != SessionEnd::Reidentified {
            self.duplicate_candidates.forget_polling();
        }
        let Some(DuplicateCandidate { sender: successor, .. }) = self.duplicate_candidates.take_successor(previous)
        else {
            return;
        };
        self.liveness.record_message(successor.channel, successor.remote, now);
        self.duplicate_candidates.set_deadline(self.candidate_deadline(now));
        self.begin_channel(effects);
        // As a duplicate candidate, the agent got the capabilities that apply to every agent.
        self.announced_requests = Some(CertificateRequests::NotServed);
        self.last_reply = LastReply::default();
        if let Some(last) = successor.message {
            self.sequence.advance(last);
        }
        self.full_state_request.renew();
        if successor.channel != Channel::Http {
            let fields = ServerMessageFields { flags: self.due_report_flags(now), ..ServerMessageFields::default() };
            effects.send.push((successor.channel, fields.encode(self.uid)));
        }
        if self.duplicate_candidates.has_pending() {
            effects.ping = successor.channel.socket();
        }
    }

    /// Treats all pending duplicate candidates as other agents. Those on a WebSocket get their new instance UID at
    /// once.
    pub(super) fn reject_candidates(&mut self, effects: &mut Effects) {
        for (channel, new_uid) in self.duplicate_candidates.reject_pending() {
            self.send_new_uid(channel, new_uid, effects);
        }
    }
}
