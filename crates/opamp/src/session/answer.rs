//! Creates the messages for an agent: replies and pushes.

use std::time::Duration;

use super::{
    Session,
    certificate_request::{PendingRefusal, REASON_LIMIT, SettingsRequest},
    connection_settings,
    effects::{Changed, Effects},
    presence::DEFAULT_INTERVAL,
    receive::{ProcessedMessage, SenderKind},
    remote_config,
    reply::{MessageRefusal, Outbound, ServerMessageFields, refuse, server_capabilities},
    sent_offer::OfferTrigger,
};
use crate::{
    channel::Channel,
    messages::{AgentCapabilities as Capability, ServerToAgentFlags},
    offers::{CertificateRequests, ConnectionSettingsHash, ConnectionSettingsOffer, Offer},
    reports::{OfferReport, OfferState},
    text::shorten,
    time::Now,
};

/// What the last reply contained. A retransmission of the message gets the same again (AMB-03, RTY-02).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastReply {
    flags: u64,
    capabilities: u64,
    has_remote_config: bool,
    has_connection_settings: bool,
    /// It answered a retransmission, so it may lack an offer that is due in the next reply.
    pub(super) is_repeated: bool,
}

/// The trigger for each kind of offer.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferTriggers {
    pub(super) remote_config: OfferTrigger,
    pub(super) connection_settings: OfferTrigger,
}

impl Session {
    /// Creates the reply to a message. The effects contain exactly one message for its channel, after all other
    /// messages.
    pub fn answer(&mut self, processed: ProcessedMessage, offer: &Offer, now: Now) -> Effects {
        let ProcessedMessage { from, kind, request, mut effects, .. } = processed;
        let reply = match kind {
            SenderKind::Agent { triggers, repeated } => {
                match self.decide_request(request, triggers, repeated, offer, &mut effects) {
                    Ok(triggers) => self.reply(triggers, repeated, offer, now, &mut effects).encode(self.uid),
                    Err(refusal) => {
                        // The next retransmission gets the content of the first reply again, unless it is refused, too.
                        self.last_reply = repeated.unwrap_or_default();
                        refusal
                    }
                }
            }
            SenderKind::Disconnecting(acknowledgement) | SenderKind::Other(acknowledgement) => {
                acknowledgement.encode(self.uid)
            }
        };
        effects.send.push((from, reply));
        effects
    }

    /// Refuses a certificate that the agent requested earlier. An agent on a WebSocket is told at once. An agent that
    /// polls or is disconnected is told once, in its next reply, and the session still processes the message for that
    /// reply (CSR-07, AMB-29). `reason` is for users and must not contain secrets.
    pub fn refuse_certificate(&mut self, reason: &str) -> Effects {
        let mut effects = Effects::default();
        let message = self.refusal(reason);
        self.withdraw_consent();
        match self.liveness.channel() {
            Some(channel @ Channel::WebSocket(_)) => effects.send.push((channel, message)),
            Some(Channel::Http) | None => {
                self.late_refusal = Some(Box::new(PendingRefusal { message, is_sent: false }));
            }
        }
        effects
    }

    /// Decides about the request in a message, as far as the session can. Returns the triggers for the offers in the
    /// reply, or a refusal. An error excludes everything else (S2A-05), so capabilities and report requests wait for
    /// the next reply after a refusal.
    fn decide_request(
        &mut self,
        request: SettingsRequest,
        triggers: OfferTriggers,
        repeated: Option<LastReply>,
        offer: &Offer,
        effects: &mut Effects,
    ) -> Result<OfferTriggers, Outbound> {
        match (request, offer.certificate_requests) {
            (SettingsRequest::Refused(reason), _) => {
                self.withdraw_consent();
                self.late_refusal = None;
                Err(self.refusal(&reason))
            }
            (SettingsRequest::Invalid(violation), CertificateRequests::Served) => {
                let refusal = refuse(Some(self.uid), &MessageRefusal::BadRequest(&violation));
                effects.violation = Some(violation);
                Err(refusal)
            }
            (SettingsRequest::Certificate(request), CertificateRequests::Served) => {
                self.accept_request();
                effects.certificate_request = Some(request);
                Ok(triggers)
            }
            (SettingsRequest::Granted, _) => {
                self.accept_request();
                Ok(OfferTriggers { connection_settings: OfferTrigger::ReplyToRequest, ..triggers })
            }
            // The agent does not know the server's capabilities yet, or it ignores them. Send them again (AMB-32).
            (SettingsRequest::Invalid(_) | SettingsRequest::Certificate(_), CertificateRequests::NotServed) => {
                self.announced_requests = None;
                self.due_refusal(repeated).map_or(Ok(triggers), Err)
            }
            (SettingsRequest::Nothing, _) => self.due_refusal(repeated).map_or(Ok(triggers), Err),
        }
    }

    /// Allows one offer of connection settings, which contains the requested certificate.
    fn accept_request(&mut self) {
        self.connection_settings.get_or_insert_default().has_consent = true;
        self.late_refusal = None;
    }

    /// Withdraws the consent to an offer, because the agent does not get the certificate.
    fn withdraw_consent(&mut self) {
        if let Some(offers) = &mut self.connection_settings {
            offers.has_consent = false;
        }
    }

    fn refusal(&self, reason: &str) -> Outbound {
        refuse(Some(self.uid), &MessageRefusal::Certificate { reason: &shorten(reason, REASON_LIMIT) })
    }

    /// Returns the late refusal if it is the reply to this message.
    fn due_refusal(&mut self, repeated: Option<LastReply>) -> Option<Outbound> {
        let late = self.late_refusal.as_mut()?;
        if late.is_sent && repeated.is_none() {
            self.late_refusal = None;
            return None;
        }
        late.is_sent = true;
        Some(late.message.clone())
    }

    /// Sends due offers and report requests to an agent on a WebSocket. An agent that polls gets them in its next reply
    /// instead (WS-06, HTTP-02, CFG-03). Configuration and connection settings go into one message, because clients
    /// handle each part separately.
    pub fn push(&mut self, offer: &Offer, now: Now) -> Effects {
        let mut effects = Effects::default();
        let Some(channel @ Channel::WebSocket(_)) = self.liveness.channel() else { return effects };
        let triggers = OfferTriggers { remote_config: OfferTrigger::Push, connection_settings: OfferTrigger::Push };
        let mut fields = self.due_offers(triggers, offer, now, &mut effects);
        fields.flags = if self.full_state_request.is_due() { self.due_report_flags(now) } else { 0 };
        if fields.remote_config.is_some() || fields.connection_settings.is_some() || fields.flags != 0 {
            if self.announced_requests.is_some() {
                fields.capabilities = self.announce_capabilities(channel, offer.certificate_requests);
            }
            effects.send.push((channel, fields.encode(self.uid)));
        }
        effects
    }

    /// Creates the reply to the agent of the session: report requests, offers and the server's capabilities.
    fn reply(
        &mut self,
        triggers: OfferTriggers,
        repeated: Option<LastReply>,
        offer: &Offer,
        now: Now,
        effects: &mut Effects,
    ) -> ServerMessageFields {
        // A status in a retransmission is not new.
        let repeat = |was_sent: bool, trigger: OfferTrigger| {
            let is_again = was_sent || trigger == OfferTrigger::ReplyToStatus;
            if is_again { OfferTrigger::ReplyToRetransmission } else { trigger }
        };
        let triggers = repeated.map_or(triggers, |previous| OfferTriggers {
            remote_config: repeat(previous.has_remote_config, triggers.remote_config),
            connection_settings: repeat(previous.has_connection_settings, triggers.connection_settings),
        });
        let previous = repeated.unwrap_or_default();
        let mut fields = self.due_offers(triggers, offer, now, effects);
        let channel = self.liveness.channel().unwrap_or(Channel::Http);
        fields.capabilities = previous.capabilities | self.announce_capabilities(channel, offer.certificate_requests);
        fields.flags = previous.flags | self.due_report_flags(now);
        self.last_reply = LastReply {
            flags: fields.flags,
            capabilities: fields.capabilities,
            has_remote_config: fields.remote_config.is_some(),
            has_connection_settings: fields.connection_settings.is_some(),
            is_repeated: repeated.is_some(),
        };
        fields
    }

    /// Returns the offers that are due.
    fn due_offers(
        &mut self,
        triggers: OfferTriggers,
        offer: &Offer,
        now: Now,
        effects: &mut Effects,
    ) -> ServerMessageFields {
        let arrived = self.delivered_settings();
        let config = remote_config::decide(&mut self.remote_config, &self.record, offer, triggers.remote_config, now);
        let (offers, trigger) = (&mut self.connection_settings, triggers.connection_settings);
        let settings = connection_settings::decide(offers, &self.record, offer, trigger, now);
        if self.delivered_settings() != arrived {
            effects.changed = effects.changed.max(Changed::Configuration);
        }
        let config = config.unwrap_or_else(|refused| {
            self.record.failed_config = Some(refused);
            effects.changed = Changed::Failure;
            None
        });
        let settings = settings.unwrap_or_else(|refused| {
            self.record.failed_connection_settings = Some(refused.into());
            effects.changed = Changed::Failure;
            None
        });
        if settings.is_some() && self.duplicate_candidates.are_expired(now.instant) {
            // Clients reconnect to apply connection settings, so do not wait for another poll.
            self.liveness.expect_no_poll();
        }
        self.heartbeat_interval =
            offer.connection_settings.as_deref().and_then(|settings| self.applied_interval(settings));
        ServerMessageFields {
            remote_config: config.map(|due| due.encoded.clone()),
            connection_settings: settings.map(|due| due.encoded.clone()),
            ..ServerMessageFields::default()
        }
    }

    /// Returns the heartbeat interval of these settings if the agent has applied them. An agent that reports no status
    /// may have lost them since then and use its default interval again.
    fn applied_interval(&self, settings: &ConnectionSettingsOffer) -> Option<Duration> {
        let has_applied =
            |report: &OfferReport| report.state == OfferState::Applied && report.hash == settings.hash.as_bytes();
        if self.record.connection_settings.as_deref().is_some_and(has_applied) {
            return Some(settings.heartbeat);
        }
        let is_silent = !self.record.capabilities.has(Capability::ReportsConnectionSettingsStatus);
        let has_arrived = is_silent && self.delivered_settings() == Some(settings.hash);
        has_arrived.then(|| {
            if settings.heartbeat.is_zero() { Duration::ZERO } else { settings.heartbeat.max(DEFAULT_INTERVAL) }
        })
    }

    /// Returns the connection settings that have arrived at the agent, as far as the server can tell without a report.
    pub(super) fn delivered_settings(&self) -> Option<ConnectionSettingsHash> {
        self.connection_settings.as_ref()?.delivered
    }

    /// Returns the flags for the next message. After a full report, the server sends its capabilities again (AMB-05).
    pub(super) fn due_report_flags(&mut self, now: Now) -> u64 {
        let mut flags = 0;
        if self.full_state_request.take_due(now.instant) {
            flags |= ServerToAgentFlags::ReportFullState as u64;
            self.announced_requests = None;
        }
        if self.components_request.take_due(now.instant) {
            flags |= ServerToAgentFlags::ReportAvailableComponents as u64;
        }
        flags
    }

    /// Returns the capabilities for a message, and records that the agent gets them.
    fn announce_capabilities(&mut self, channel: Channel, served: CertificateRequests) -> u64 {
        due_capabilities(self.announced_requests.replace(served), served, channel)
    }

    /// Returns an acknowledgement for the agent of this session. It does not depend on the offer.
    pub(super) fn acknowledgement(&mut self, channel: Channel) -> ServerMessageFields {
        let served = self.announced_requests.unwrap_or_default();
        let capabilities = self.announce_capabilities(channel, served);
        ServerMessageFields { capabilities, ..ServerMessageFields::default() }
    }
}

/// Returns the server's capabilities, or 0 if the message does not need them. HTTP replies always contain them. On a
/// WebSocket, the server sends them when they are due or have changed (AMB-05). `announced` is what it sent last.
pub(super) fn due_capabilities(
    announced: Option<CertificateRequests>,
    served: CertificateRequests,
    channel: Channel,
) -> u64 {
    if channel != Channel::Http && announced == Some(served) { 0 } else { server_capabilities(served) }
}
