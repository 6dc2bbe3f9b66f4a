//! Creates the messages for an agent: replies and pushes.

use std::time::Duration;

use bytes::Bytes;

use super::{
    Session,
    effects::{Changed, Effects},
    one_time::{CertificateAnswer, OneTimeMessage},
    presence::DEFAULT_INTERVAL,
    receive::{AgentMessage, ProcessedMessage, SenderKind},
    reply::{LastReply, MessageRefusal, Outbound, ServerMessageFields, refuse, server_capabilities},
};
use crate::{
    channel::Channel,
    messages::ServerToAgentFlags,
    offers::{
        CertificateRequests, EncodedOffer, Offer, OfferKind, PerKind,
        history::{OfferDelivery, OfferRequest, OfferTarget, OfferTrigger},
    },
    text::shorten,
    time::Now,
};

/// Maximum length of a refusal reason in bytes.
const REASON_LIMIT: usize = 512;

impl Session {
    /// Creates the reply to a message. The effects contain exactly one message for its channel, after all other
    /// messages.
    pub fn answer(&mut self, processed: ProcessedMessage, offer: &Offer, now: Now) -> Effects {
        let ProcessedMessage { from, kind, mut effects, .. } = processed;
        let reply = match kind {
            SenderKind::Agent(message) => self.reply(message, offer, now, &mut effects),
            SenderKind::Disconnecting(reply) | SenderKind::Other(reply) => reply,
        };
        effects.send.push((from, reply));
        effects
    }

    /// Sends one-time messages, due offers and report requests to an agent on a WebSocket. An agent that polls gets them
    /// in its next replies instead (WS-06, HTTP-02, CFG-03). All offers go into one message, because clients handle each
    /// part separately. If the server now accepts certificate requests, it says so, also without an offer (CSR-12).
    pub fn push(&mut self, offer: &Offer, now: Now) -> Effects {
        let mut effects = Effects::default();
        let Some(channel @ Channel::WebSocket(_)) = self.channel() else { return effects };
        while let Some(message) = self.dequeue_urgent(OfferTrigger::Push, now, &mut effects) {
            effects.send.push((channel, message));
            if self.channel() != Some(channel) {
                return effects;
            }
        }
        let offers = self.due_offers(PerKind::from_fn(|_| OfferTrigger::Push), offer, now, &mut effects);
        let flags = if self.full_state_request.is_due() { self.due_report_flags(now) } else { 0 };
        // An agent may wait for this capability before it sends a request, and no offer is due until it does.
        let begins_to_serve_requests = self.announced_requests == Some(CertificateRequests::NotServed)
            && offer.certificate_requests == CertificateRequests::Served;
        if offers.0.iter().any(Option::is_some) || flags != 0 || begins_to_serve_requests {
            let capabilities = match self.announced_requests {
                Some(_) => self.due_capabilities(offer.certificate_requests),
                None if self.last_reply.is_exclusive => server_capabilities(offer.certificate_requests),
                None => 0,
            };
            let fields = ServerMessageFields { offers, flags, capabilities, ..ServerMessageFields::default() };
            effects.send.push((channel, fields.encode(self.uid)));
        }
        while let one_time @ Some(_) = self.dequeue_for(&ServerMessageFields::default(), OfferTrigger::Push) {
            effects.send.push((channel, ServerMessageFields { one_time, ..Default::default() }.encode(self.uid)));
        }
        effects
    }

    /// Creates the reply to the agent of the session. An error or an urgent message excludes everything else (S2A-05),
    /// so offers, capabilities and report requests then wait for a push or the next reply.
    fn reply(&mut self, message: AgentMessage, offer: &Offer, now: Now, effects: &mut Effects) -> Outbound {
        let AgentMessage { has_status, is_repeated, has_request } = message;
        if !is_repeated {
            self.last_reply = LastReply::default();
        }
        match (has_request, offer.certificate_requests) {
            (Ok(false), _) | (Ok(true), CertificateRequests::Served) => {}
            // The agent does not know the server's capabilities yet, or it ignores them. Send them again (AMB-32).
            (_, CertificateRequests::NotServed) => self.announced_requests = None,
            (Err(violation), CertificateRequests::Served) => {
                self.last_reply.is_exclusive = true;
                return refuse(Some(self.uid), &MessageRefusal::BadRequest(effects.violation.insert(violation)));
            }
        }
        let trigger = if is_repeated { OfferTrigger::ReplyToRetransmission } else { OfferTrigger::Reply };
        if let Some(message) = self.dequeue_urgent(trigger, now, effects) {
            self.last_reply.is_exclusive = true;
            return message;
        }
        let previous = self.last_reply;
        let triggers = PerKind::from_fn(|kind| match (has_status[kind] || previous.has_offer[kind], is_repeated) {
            (true, true) => OfferTrigger::ReplyToRetransmission,
            (true, false) => OfferTrigger::ReplyToStatus,
            (false, _) => OfferTrigger::Reply,
        });
        let offers = self.due_offers(triggers, offer, now, effects);
        let capabilities = u64::from(previous.capabilities) | self.due_capabilities(offer.certificate_requests);
        let flags = u64::from(previous.flags) | self.due_report_flags(now);
        let has_offer = PerKind::from_fn(|kind| offers[kind].is_some());
        self.last_reply = LastReply { has_offer, is_repeated, ..LastReply::default() };
        [self.last_reply.flags, self.last_reply.capabilities] = [flags, capabilities].map(|bits| bits.to_le_bytes()[0]);
        let fields = ServerMessageFields { offers, flags, capabilities, ..ServerMessageFields::default() };
        let one_time = self.dequeue_for(&fields, trigger);
        ServerMessageFields { one_time, ..fields }.encode(self.uid)
    }

    /// Returns whether the last reply had to omit what may be due. Call [`Self::push`] in that case.
    #[must_use]
    pub fn needs_push_after_reply(&self) -> bool {
        self.last_reply.is_exclusive || self.queue.as_ref().is_some_and(|queue| !queue.waiting.is_empty())
    }

    /// Records the decision about the agent's last certificate request. It replaces earlier decisions.
    pub fn answer_certificate_request(&mut self, answer: CertificateAnswer) {
        self.cancel(|message| matches!(message, OneTimeMessage::CertificateRefusal(_)));
        self.offers[OfferKind::ConnectionSettings].get_or_insert_default().request = match answer {
            CertificateAnswer::Pending => Some(OfferRequest::Next),
            CertificateAnswer::Offered => Some(OfferRequest::Current),
            CertificateAnswer::Refused(reason) => {
                self.enqueue(OneTimeMessage::CertificateRefusal(shorten(&reason, REASON_LIMIT)));
                None
            }
        };
    }

    /// Returns the offers that are due, and records them as sent.
    fn due_offers(
        &mut self,
        triggers: PerKind<OfferTrigger>,
        offer: &Offer,
        now: Now,
        effects: &mut Effects,
    ) -> PerKind<Option<Bytes>> {
        let is_status_in_doubt = self.may_have_missed_reports();
        let due = PerKind::from_fn(|kind| {
            let (offer, rules) = (offer.of(kind)?, kind.rules());
            if kind == OfferKind::RemoteConfig && self.may_delete_collectors(offer, triggers[kind], now, effects) {
                return None;
            }
            let (history, status) = (self.offers[kind].get_or_insert_default(), &mut self.record.offers[kind]);
            let delivered = history.delivered;
            let capabilities = self.record.capabilities;
            let target = OfferTarget { rules, hash: offer.hash, capabilities, status, is_status_in_doubt };
            let is_due = history.take_due(&target, triggers[kind], now).unwrap_or_else(|failed| {
                status.failed = Some(Box::new(failed));
                effects.mark(Changed::Failure);
                false
            });
            if history.delivered != delivered {
                effects.mark(Changed::Configuration);
            }
            if is_due && rules.delivery == OfferDelivery::Once && self.duplicate_candidates.are_expired(now.instant) {
                self.expect_reconnect();
            }
            effects.has_offer |= is_due;
            is_due.then(|| offer.encoded.clone())
        });
        self.heartbeat_interval =
            OfferKind::ALL.into_iter().find_map(|kind| self.applied_interval(kind, offer.of(kind)?));
        due
    }

    /// Returns the heartbeat interval of an offer if the agent has applied it. An agent that reports no status may have
    /// lost the offer since then and use its default interval again.
    fn applied_interval(&self, kind: OfferKind, offer: &EncodedOffer) -> Option<Duration> {
        let interval = offer.heartbeat?;
        if self.record.offers[kind].is_applied(offer.hash.as_bytes()) {
            return Some(interval);
        }
        let assumed = if interval.is_zero() { interval } else { interval.max(DEFAULT_INTERVAL) };
        (self.delivered(kind) == Some(offer.hash)).then_some(assumed)
    }

    /// Returns the flags for the next message. After a full report, the server sends its capabilities again (AMB-05).
    pub(super) fn due_report_flags(&mut self, now: Now) -> u64 {
        let mut flags = 0;
        if self.full_state_request.take_due(now.instant) {
            flags |= ServerToAgentFlags::ReportFullState as u64;
            self.announced_requests = None;
        }
        if self.components_request.as_mut().is_some_and(|request| request.take_due(now.instant)) {
            flags |= ServerToAgentFlags::ReportAvailableComponents as u64;
        }
        flags
    }

    /// Returns the server's capabilities, or 0 if the next message does not need them. HTTP replies always contain them.
    /// On a WebSocket, the server sends them when they are due or have changed (AMB-05).
    fn due_capabilities(&mut self, served: CertificateRequests) -> u64 {
        let is_known = self.announced_requests.replace(served) == Some(served);
        let polls = self.presence.is_some_and(|presence| presence.channel == Channel::Http);
        if is_known && !polls { 0 } else { server_capabilities(served) }
    }

    /// Returns an acknowledgement for the agent of this session. It does not depend on the offer.
    pub(super) fn acknowledgement(&mut self) -> Outbound {
        let capabilities = self.due_capabilities(self.announced_requests.unwrap_or_default());
        ServerMessageFields { capabilities, ..ServerMessageFields::default() }.encode(self.uid)
    }
}
