//! Processes the messages of an agent. [`super::answer`] creates the replies.

use std::time::Instant;

use super::{
    Session,
    duplicate_uid::{CandidateStatus, PING_TIMEOUT, Sender},
    effects::{Changed, Effects, ReidentificationReason, Reidentified},
    one_time::OneTimeMessage,
    presence::{Presence, SessionEnd},
    reply::{LastReply, Outbound, ServerMessageFields, server_capabilities},
    sequence::{MessageKey, SequenceOrder},
};
use crate::{
    InstanceUid,
    channel::Channel,
    inbound::Inbound,
    messages::{AgentToServer, AgentToServerFlags},
    offers::{CertificateRequests, OfferKind, PerKind},
    reports::Continuity,
    time::Now,
    violation::Violation,
};

/// How many messages may be lost, or go to other replicas, between two messages that arrive here.
const MAX_LOST_MESSAGES: u64 = 16;

/// A processed message that still needs a reply from [`Session::answer`].
#[derive(Debug)]
#[must_use]
pub struct ProcessedMessage {
    pub(super) from: Channel,
    pub(super) kind: SenderKind,
    /// Whether the attributes have changed, so that the agent may need another offer.
    pub has_new_attributes: bool,
    /// The one-time message from the agent of the session. `None` in a retransmission (RTY-03).
    pub one_time: Option<OneTimeMessage>,
    pub(super) effects: Effects,
}

/// The sender of a message, which determines what the reply may contain.
#[derive(Debug)]
pub(super) enum SenderKind {
    /// The agent of the session. The reply may contain everything.
    Agent(AgentMessage),
    /// The agent of the session, which disconnects. The reply is this acknowledgement.
    Disconnecting(Outbound),
    /// Another agent, a duplicate candidate, or a late message of the agent. The reply is this acknowledgement, with a
    /// new instance UID for another agent (AMB-14, AMB-23).
    Other(Outbound),
}

/// The properties of a message from the agent that affect the reply.
#[derive(Debug)]
pub(super) struct AgentMessage {
    pub(super) has_status: PerKind<bool>,
    /// Whether the message is a retransmission.
    pub(super) is_repeated: bool,
    /// Whether the message contains a certificate request, or why the request is invalid.
    pub(super) has_request: Result<bool, Violation>,
}

impl ProcessedMessage {
    /// Returns whether the reply depends on the offer. Only then must the caller decide about a certificate
    /// request in the message.
    #[must_use]
    pub fn takes_offer(&self) -> bool {
        matches!(self.kind, SenderKind::Agent(_))
    }

    /// Returns whether the agent of the session sent the message, and not another sender with the same instance UID.
    #[must_use]
    pub fn is_from_agent(&self) -> bool {
        !matches!(self.kind, SenderKind::Other(_))
    }
}

impl Session {
    /// Processes one message. It does not create the reply, because the offer may depend on the message.
    pub fn receive(&mut self, inbound: Inbound, from: Channel, now: Now) -> ProcessedMessage {
        let (message, mut effects) = (&inbound.message, Effects::default());
        // A bare poll has no sequence number. It only shows that the sender is alive (AMB-02).
        let bare = AgentToServer { instance_uid: message.instance_uid.clone(), ..AgentToServer::default() };
        let key = (*message != bare).then_some(MessageKey { number: message.sequence_num, digest: inbound.digest });
        let sender = Sender { channel: from, message: key, remote: inbound.remote.into() };
        let reply = match self.check_sender(sender, message, now, &mut effects) {
            Some(reply) => reply.encode(self.uid),
            None if self.is_late(sender, message, now) || self.is_foreign_poll(sender) => self.acknowledgement(),
            None => return self.process(inbound, sender, now),
        };
        ProcessedMessage { from, kind: SenderKind::Other(reply), has_new_attributes: false, one_time: None, effects }
    }

    /// Returns the reply to a sender that needs a new instance UID, or that may be another agent. The session ignores
    /// the content of its message (AMB-14). Returns `None` for the agent of this session.
    fn check_sender(
        &mut self,
        sender: Sender,
        message: &AgentToServer,
        now: Now,
        effects: &mut Effects,
    ) -> Option<ServerMessageFields> {
        let is_own = self.is_sent_by_agent(sender, message);
        let status = if is_own { None } else { self.duplicate_candidates.recognise(sender, now.instant) };
        let wants_new_uid = self.uid.is_nil() || message.flags & AgentToServerFlags::RequestInstanceUid as u64 != 0;
        let new_uid = match status {
            Some(CandidateStatus::Reidentified { to }) => Some(to),
            Some(CandidateStatus::Duplicate) => {
                Some(self.reidentify(sender, ReidentificationReason::Duplicate, now, effects))
            }
            _ if wants_new_uid => Some(self.reidentify(sender, ReidentificationReason::Requested, now, effects)),
            Some(CandidateStatus::Pending { .. }) => None,
            None if is_own || self.channel().is_none() || self.candidate_deadline(now) <= now.instant => return None,
            None if message.agent_disconnect.is_some() => None,
            None => {
                let pending = CandidateStatus::Pending { until: self.candidate_deadline(now) };
                self.duplicate_candidates.add(sender, pending, now.instant);
                effects.ping = self.channel().and_then(Channel::socket);
                None
            }
        };
        if is_own {
            // A new record begins under the new instance UID.
            self.mark_disconnected(SessionEnd::Reidentified, now, effects);
        } else if status.is_some() && message.agent_disconnect.is_some() {
            self.duplicate_candidates.forget_channel(sender.channel);
        }
        let has_capabilities = status.is_some() && sender.channel != Channel::Http;
        let capabilities = if has_capabilities { 0 } else { server_capabilities(CertificateRequests::NotServed) };
        Some(ServerMessageFields { capabilities, new_uid, ..ServerMessageFields::default() })
    }

    /// Returns whether the message comes from the connected agent of this session.
    ///
    /// All agents that poll share one channel. A message belongs to the agent if it continues the sequence, or uses the
    /// TCP connection of the last numbered message. Clones of
    /// a running machine continue the same sequence, so after a few messages from one address, the session does not
    /// expect the agent at another. The first report of a new process does not belong to the agent until the previous
    /// process is silent (DUP-02). These are guesses that tell clones apart. They do not stop a client that has the
    /// agent's credential.
    fn is_sent_by_agent(&self, sender: Sender, message: &AgentToServer) -> bool {
        let Some(presence) = self.presence.filter(|it| it.is_on(Channel::Http) && sender.channel == Channel::Http)
        else {
            return self.channel() == Some(sender.channel);
        };
        let is_same_socket = presence.remote == sender.remote;
        let continues_sequence = match (self.last_message, sender.message) {
            (Some(last), Some(next)) if next != last && next.number <= last.number => {
                let is_repeated = next.number == last.number;
                let is_first = message.agent_description.is_some() && !(is_repeated && is_same_socket);
                !is_first && (is_repeated || is_same_socket)
            }
            (Some(last), Some(next)) => is_same_socket || next.number - last.number <= MAX_LOST_MESSAGES,
            (None, _) | (_, None) => true,
        };
        continues_sequence
            && presence.may_come_from(sender.remote)
            && (is_same_socket || !self.duplicate_candidates.have_sent(&sender))
    }

    /// Returns when the session will accept the current sender as the agent, unless the older connection shows that it
    /// is alive: a WebSocket answers a ping, and an agent that polls does so again.
    fn candidate_deadline(&self, now: Now) -> Instant {
        self.presence.and_then(|presence| presence.next_poll_by()).unwrap_or(now.instant + PING_TIMEOUT)
    }

    /// Assigns a new instance UID to the sender, because it requested one or uses the nil UUID or the instance UID of
    /// another agent (A2S-03, DUP-03, AMB-13, AMB-17).
    pub(super) fn reidentify(
        &mut self,
        sender: Sender,
        reason: ReidentificationReason,
        now: Now,
        effects: &mut Effects,
    ) -> InstanceUid {
        let to = InstanceUid::generate();
        self.duplicate_candidates.add(sender, CandidateStatus::Reidentified { to }, now.instant);
        effects.reidentified.push(Reidentified { channel: sender.channel, to, reason });
        to
    }

    /// Returns whether a message after a disconnect message still belongs to the ended session: it arrives soon on the
    /// same channel and does not continue the sequence (AMB-23). A message with a description is the first one of a new
    /// process, whatever its number.
    fn is_late(&self, sender: Sender, message: &AgentToServer, now: Now) -> bool {
        let continues_sequence =
            sender.message.zip(self.last_message).is_some_and(|(next, last)| next.number > last.number);
        let is_new = message.agent_description.is_some() && sender.message != self.last_message;
        let is_over = !is_new && (!continues_sequence || message.agent_disconnect.is_some());
        is_over && self.presence.is_some_and(|presence| presence.has_just_disconnected(sender.channel, now.instant))
    }

    /// Returns whether a bare poll cannot be from the agent, because the agent's polls have sequence numbers.
    fn is_foreign_poll(&self, sender: Sender) -> bool {
        let Some(presence) = self.presence.filter(|presence| presence.is_on(Channel::Http)) else { return false };
        sender.message.is_none() && presence.numbers_its_polls && presence.remote != sender.remote
    }

    /// Processes a message from the agent of this session.
    fn process(&mut self, mut inbound: Inbound, sender: Sender, now: Now) -> ProcessedMessage {
        let (from, mut effects) = (sender.channel, Effects::default());
        match self.presence.as_mut().filter(|presence| presence.is_on(from)) {
            // Anybody can send a bare poll, so it does not show where the agent is.
            Some(presence) if sender.message.is_none() => presence.record(presence.remote, now.instant),
            Some(presence) => presence.record(sender.remote, now.instant),
            None => self.begin_channel(sender, now, &mut effects),
        }
        if let Some(presence) = &mut self.presence
            && sender.message.is_some()
            && is_heartbeat(&inbound.message)
        {
            presence.numbers_its_polls = true;
        }
        let order = sender.message.map(|next| SequenceOrder::advance(&mut self.last_message, next));
        if self.last_message.is_none() {
            // The agent has sent only bare polls to this process (AMB-02).
            self.full_state_request.open();
        }
        let is_repeated = order == Some(SequenceOrder::Retransmission);
        let has_status = PerKind::from_fn(|kind| (kind.rules().status)(&mut inbound.message).is_some());
        let has_request = inbound.certificate_request().map(|request| request.is_some());
        let disconnects = inbound.message.agent_disconnect.is_some();
        let one_time = OneTimeMessage::take_from(&mut inbound.message).filter(|_| !is_repeated || disconnects);
        let mut has_new_attributes = false;
        if let Some(order) = order.filter(|_| !is_repeated) {
            self.confirm_offers(order, from, &mut effects);
            has_new_attributes = self.apply_report(inbound.message, order, now, &mut effects);
        }
        if from == Channel::Http && !is_repeated {
            // The agent is alive, so every other sender with its instance UID is another agent.
            self.reject_candidates(&mut effects);
        }
        let kind = if disconnects {
            let acknowledgement = self.acknowledgement();
            self.mark_disconnected(SessionEnd::Goodbye, now, &mut effects);
            SenderKind::Disconnecting(acknowledgement)
        } else {
            SenderKind::Agent(AgentMessage { has_status, is_repeated, has_request })
        };
        ProcessedMessage { from, kind, has_new_attributes, one_time, effects }
    }

    /// Records that the previous reply has arrived. Over HTTP, a restarted counter begins a new session (AMB-24).
    fn confirm_offers(&mut self, order: SequenceOrder, from: Channel, effects: &mut Effects) {
        if from == Channel::Http && order == SequenceOrder::GapForward {
            self.polls_elsewhere = true;
            // If the agent reports another configuration now, it need not have refused this server's.
            if let Some(history) = &mut self.offers[OfferKind::RemoteConfig] {
                history.forget_result();
            }
        }
        for kind in OfferKind::ALL {
            let Some(history) = &mut self.offers[kind] else { continue };
            if history.confirm_delivery(kind.rules()) {
                effects.mark(Changed::Configuration);
            }
            if from == Channel::Http && order == SequenceOrder::GapBack {
                history.begin_session(kind.rules());
            }
        }
    }

    /// Begins a new period on a channel. Messages in transit on the previous channel may be lost.
    fn begin_channel(&mut self, sender: Sender, now: Now, effects: &mut Effects) {
        effects.mark(if self.is_known { Changed::Connection } else { Changed::NewAgent });
        self.presence = Some(Presence::new(sender.channel, sender.remote, now));
        // A new instance UID was for the sender on the previous channel.
        self.cancel(|message| *message == OneTimeMessage::NewUid);
        self.is_known = true;
        // The first messages of a new process may have gone to another server.
        if sender.channel == Channel::Http {
            self.continuity = Continuity::Broken;
        }
        self.announced_requests = None;
        for kind in OfferKind::ALL {
            if let Some(history) = &mut self.offers[kind] {
                history.begin_session(kind.rules());
            }
        }
        self.full_state_request.reconnected();
        if let Some(request) = &mut self.components_request {
            request.reconnected();
        }
    }

    /// Disconnects the agent from its channel. If there are pending duplicate candidates, one of them is the agent. It
    /// takes over and reports in full, because the session ignored what it sent before (AMB-14).
    pub(super) fn mark_disconnected(&mut self, how: SessionEnd, now: Now, effects: &mut Effects) {
        let Some(presence) = self.presence.as_mut().filter(|presence| presence.end.is_none()) else { return };
        presence.end = Some((now.wall, how));
        let remote = presence.remote;
        self.cancel_for_connection();
        effects.mark(Changed::Connection);
        if how != SessionEnd::Reidentified {
            self.duplicate_candidates.forget_polling();
        }
        let Some(successor) = self.duplicate_candidates.take_successor(remote) else {
            return;
        };
        self.begin_channel(successor, now, effects);
        self.continuity = Continuity::Broken;
        self.duplicate_candidates.set_deadline(self.candidate_deadline(now));
        // As a duplicate candidate, the agent got the capabilities that apply to every agent.
        self.announced_requests = Some(CertificateRequests::NotServed);
        self.last_reply = LastReply::default();
        self.last_message = successor.message.or(self.last_message);
        self.full_state_request.renew();
        if successor.channel != Channel::Http {
            let fields = ServerMessageFields { flags: self.due_report_flags(now), ..ServerMessageFields::default() };
            effects.send.push((successor.channel, fields.encode(self.uid)));
        }
        if self.duplicate_candidates.deadline().is_some() {
            effects.ping = successor.channel.socket();
        }
    }

    /// Treats all pending duplicate candidates as other agents. Those on a WebSocket get their new instance UID at
    /// once.
    pub(super) fn reject_candidates(&mut self, effects: &mut Effects) {
        for (channel, to) in self.duplicate_candidates.reject_pending() {
            let fields = ServerMessageFields { new_uid: Some(to), ..ServerMessageFields::default() };
            effects.send.push((channel, fields.encode(self.uid)));
            effects.reidentified.push(Reidentified { channel, to, reason: ReidentificationReason::Duplicate });
        }
    }
}

/// Returns whether a message reports nothing.
fn is_heartbeat(message: &AgentToServer) -> bool {
    let AgentToServer { instance_uid, sequence_num, capabilities, .. } = message;
    *message
        == AgentToServer {
            instance_uid: instance_uid.clone(),
            sequence_num: *sequence_num,
            capabilities: *capabilities,
            ..AgentToServer::default()
        }
}
