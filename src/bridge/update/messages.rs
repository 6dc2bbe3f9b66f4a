//! Decides about the events of a connection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use opamp::{
    InstanceUid,
    inbound::Inbound,
    messages::{AgentToServer, ComponentHealth},
    reports::{EffectiveConfigSummary, EffectiveConfigText},
    session::{Channel, ConnectionId, Session},
    violation::Violation,
};
use opamp_operator_core::fleets::FleetEntry;

use super::{AgentUpdate, certificate_requests::ParsedRequest};
use crate::{
    agents::{retention::valid_object, writer::queue::Urgency},
    bridge::{
        actions::{AgentAction, ReportedText},
        agent_state::{OfferSuspension, SuspensionCause},
        client::AgentClient,
        connections::Detachment,
        effective_config::{EffectiveConfigState, stores_texts},
        pending_approvals::ApprovalWait,
        redaction::KnownSecrets,
    },
};

/// Maximum time that an agent's heartbeats take the fast path.
const MAX_FAST_PATH: Duration = Duration::from_secs(3600);
/// Maximum time that offers wait for a supervisor to finish its start.
const START_PERIOD: Duration = Duration::from_secs(1);

/// What a message shows about the start of a supervisor.
#[derive(Clone, Copy)]
enum SupervisorPhase {
    /// Its first message has an empty health.
    Starting,
    /// It reports the health of its collector.
    Started,
    Unknown,
}

impl SupervisorPhase {
    fn of(message: &AgentToServer) -> Self {
        match &message.health {
            Some(health) if *health != ComponentHealth::default() => Self::Started,
            Some(_) if message.sequence_num == 0 => Self::Starting,
            Some(_) | None => Self::Unknown,
        }
    }
}

impl AgentUpdate<'_> {
    /// Processes a redacted message from an admitted client, and replies. Returns the rule that the message violates.
    pub fn receive(
        &mut self,
        client: &AgentClient,
        mut inbound: Inbound,
        request: Option<ParsedRequest>,
    ) -> Option<Violation> {
        if self.state.session.presence().is_none() {
            // The object may have changed before the registry had the session.
            self.state.object = valid_object(&self.inputs.objects).cloned();
        }
        self.request_missing_text();
        let phase = SupervisorPhase::of(&inbound.message);
        inbound.remote = Some(client.connection.remote);
        let has_components = inbound.message.available_components.is_some();
        let mut processed = self.state.session.receive(inbound, client.channel(), self.now);
        if has_components {
            self.state.session.share_component_names(|names| self.inputs.component_names.lock().intern(names));
        }
        // This must precede the look-up of the offer, which depends on the client's identity.
        if processed.is_from_agent() {
            self.record_client(Some(client));
            self.wait_for_start(phase);
        } else {
            self.state.candidates.retain(|candidate| candidate.channel() != client.channel());
            self.state.candidates.push(client.clone());
        }
        if processed.has_new_attributes {
            self.state.assignment.invalidate();
        }
        self.refresh();
        if let Some(message) = processed.one_time.take() {
            self.act(AgentAction::Publish(self.state.admitting_fleet().cloned(), message));
        }
        let takes_offer = processed.takes_offer();
        if let Some(request) = request.filter(|_| takes_offer) {
            self.receive_request(request);
        }
        let offer = self.state.offer();
        // A reply that takes the offer contains what is due so far. It can make more due.
        let was_due = std::mem::take(&mut self.needs_push);
        let violation = self.apply(|session, now| session.answer(processed, &offer, now));
        if takes_offer && self.state.session.channel() == Some(client.channel()) {
            self.finish_reply(client.channel());
        } else {
            self.needs_push |= was_due;
        }
        violation
    }

    /// Suspends the offers while a supervisor starts. It connects before it has set up its initial configuration. On a
    /// busy machine, it then loses an offer of the first milliseconds, but still reports it as applied.
    fn wait_for_start(&mut self, phase: SupervisorPhase) {
        let (until, cause) = (self.now.instant + START_PERIOD, SuspensionCause::Starting);
        let previous = self.state.suspension.take();
        self.state.suspension = match phase {
            SupervisorPhase::Starting => previous.or_else(|| Some(Box::new(OfferSuspension { until, cause }))),
            // An agent that polls would otherwise wait for a whole interval.
            SupervisorPhase::Started => previous.filter(|suspension| suspension.cause != cause),
            SupervisorPhase::Unknown => previous,
        };
    }

    /// Updates the status of an agent that stays connected, and decides whether its heartbeats take the fast path.
    fn finish_reply(&mut self, channel: Channel) {
        self.needs_push |= self.state.session.needs_push_after_reply();
        let remote = self.state.remote_session(&self.inputs.settings.owner);
        if channel == Channel::Http && self.state.object.is_some() && self.state.status.reclaim(remote) {
            self.write(Urgency::Connection);
        }
        if self.state.awaits_second_poll || self.has_low_priority() {
            return self.write(Urgency::Other);
        }
        let is_acknowledged = matches!(&*self.actions.replies, [reply] if reply.is_acknowledgement());
        let is_settled = self.state.status.is_ours() && matches!(self.state.approval, ApprovalWait::No);
        if is_acknowledged && is_settled && !self.needs_push && !self.request_missing_text() {
            self.state.fast_path_until = Some(self.next_change().unwrap_or(self.now.instant + MAX_FAST_PATH));
        }
    }

    /// Returns when a heartbeat needs more than an acknowledgement, even if nothing happens before.
    fn next_change(&self) -> Option<Instant> {
        let now = self.now.instant;
        let valid_for = self.state.principal()?.expires.map(|expires| expires.duration_since(self.now.wall));
        let expires = valid_for.and_then(|valid_for| now.checked_add(valid_for.try_into().unwrap_or_default()));
        let text = self.state.effective_config.as_ref().and_then(|text| text.next_request_at());
        [self.state.session.next_retry(now), text, expires].into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Sends what is due to the agent on this WebSocket.
    pub fn push(&mut self, socket: ConnectionId) {
        if self.state.session.channel() == Some(Channel::WebSocket(socket)) {
            self.refresh();
            self.request_missing_text();
            let offer = self.state.offer();
            self.needs_push = false;
            self.apply(|session, now| session.push(&offer, now));
        }
    }

    /// Returns the session if a fleet in this namespace admits the agent. A push sends what the caller queues.
    pub fn session_in(&mut self, namespace: &str) -> Option<&mut Session> {
        self.refresh();
        self.state.admitting_fleet().filter(|fleet| fleet.namespace == namespace)?;
        self.needs_push = true;
        Some(&mut self.state.session)
    }

    /// Handles the proof that a WebSocket is alive.
    pub fn pong(&mut self, socket: ConnectionId) {
        if self.state.session.channel() == Some(Channel::WebSocket(socket)) && self.state.status.reclaim(None) {
            self.write(Urgency::Connection);
        }
        self.apply(|session, _| session.pong(socket));
    }

    pub fn socket_closed(&mut self, socket: ConnectionId) {
        self.apply(|session, now| session.socket_closed(socket, now));
    }

    /// Handles expired deadlines.
    pub fn expire(&mut self) {
        let previous = self.state.session.channel();
        self.apply(Session::expire);
        self.detach_if_unused(previous, Detachment::Silent);
        self.refresh();
    }

    /// Handles the first use of an instance UID that this session has assigned.
    pub fn confirm_new_uid(&mut self, new_uid: InstanceUid) {
        let channel = self.state.session.confirm_new_uid(new_uid);
        self.detach_if_unused(channel, Detachment::KeepOpen);
    }

    fn detach_if_unused(&mut self, channel: Option<Channel>, how: Detachment) {
        let unused = channel.filter(|channel| !self.state.session.uses_channel(*channel)).and_then(Channel::socket);
        self.actions.list.extend(unused.map(|socket| AgentAction::Detach(socket, how)));
    }

    /// Submits an effective configuration that the agent has just reported, if its fleet stores texts.
    pub(super) fn submit_text(&mut self, text: EffectiveConfigText) {
        let Some(principal) = self.state.principal().cloned() else { return };
        let Some((fleet, summary)) = self.wanted_text() else { return };
        if self.state.effective_config.get_or_insert_default().accept(&fleet, &summary, self.now.instant) {
            let secrets = KnownSecrets::new(&principal, self.state.assignment.known_secrets.clone(), self.inputs);
            self.act(AgentAction::StoreText(ReportedText { text, summary, fleet, secrets }));
        }
    }

    /// Requests a full report if the fleet stores texts and the agent's text is missing: the fleet has just started to
    /// store them, or the Secret was deleted. Returns whether it did so.
    fn request_missing_text(&mut self) -> bool {
        let Some((fleet, summary)) = self.wanted_text() else { return false };
        let text = self.state.effective_config.get_or_insert_default();
        let is_due = text.request_text(&fleet, &summary, self.now.instant);
        if is_due {
            self.state.session.request_full_report();
        }
        is_due
    }

    fn wanted_text(&self) -> Option<(Arc<FleetEntry>, EffectiveConfigSummary)> {
        let fleet = self.state.admitting_fleet().filter(|fleet| stores_texts(fleet))?;
        Some((Arc::clone(fleet), self.state.session.record().effective_config.as_deref()?.clone()))
    }

    /// Changes the state of the agent's text. If `change` returns true, updates the status and requests a missing text.
    pub fn update_text(&mut self, change: impl FnOnce(&mut EffectiveConfigState) -> bool) {
        if self.state.effective_config.as_deref_mut().is_some_and(change) {
            self.write(Urgency::Other);
            self.needs_push = true;
        }
    }
}
