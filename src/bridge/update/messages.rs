//! Decides about the events of a connection.

use std::time::{Duration, Instant};

use opamp::{
    InstanceUid,
    inbound::Inbound,
    session::{Channel, ConnectionId, ProcessedMessage, Session},
    violation::Violation,
};

use super::{AgentUpdate, certificate_requests::ParsedRequest, facts::Heard};
use crate::{
    agents::{retention::valid_object, writer::queue::Urgency},
    bridge::{
        actions::AgentAction, agent_state::suspension::SupervisorPhase, client::AgentClient, connections::Detachment,
        deadlines::earliest, effective_config::EffectiveConfigState,
    },
};

/// How long an agent's heartbeats take the fast path if no change is scheduled.
const DEFAULT_FAST_PATH: Duration = Duration::from_secs(3600);

impl AgentUpdate<'_> {
    /// Processes a redacted message from an admitted client, and replies. Returns the rule that the message violates.
    pub fn receive(
        &mut self,
        client: &AgentClient,
        inbound: Inbound,
        request: Option<ParsedRequest>,
    ) -> Option<Violation> {
        if self.state.session.presence().is_none() {
            // The object may have changed before the registry had the agent.
            self.state.object = valid_object(&self.inputs.objects).cloned();
        }
        self.request_missing_effective_config();
        // This must precede the look-up of the offer, which depends on the client's identity and on the attributes.
        let mut processed = self.pass_to_session(client, inbound);
        self.refresh();
        if let Some(message) = processed.one_time.take().and_then(|message| self.take_report(message)) {
            let fleet = self.state.admitting_fleet().cloned();
            self.act(AgentAction::Publish { fleet, message });
        }
        if processed.takes_offer()
            && let Some(request) = request
        {
            self.receive_request(request);
        }
        let violation = self.reply(client.channel(), processed);
        self.index_sender(client);
        violation
    }

    /// Lets the session process a message, and records the client as the agent's or as another sender.
    fn pass_to_session(&mut self, client: &AgentClient, mut inbound: Inbound) -> ProcessedMessage {
        let phase = SupervisorPhase::of(&inbound.message);
        let has_components = inbound.message.available_components.is_some();
        let has_config_status = inbound.message.remote_config_status.is_some();
        let is_full = inbound.message.agent_description.is_some();
        inbound.remote = Some(client.connection.remote);
        let processed = self.state.session.receive(inbound, client.channel(), self.now);
        if has_components {
            self.state.session.share_component_names(|names| self.inputs.shared_texts.lock().intern(names));
        }
        if processed.is_from_agent() {
            self.heard = if is_full { Heard::FullReport } else { Heard::Message };
            self.follow_connection(Some(client));
            self.state.suspension.follow_supervisor(phase, self.now.instant);
        } else {
            self.state.clients.record_other(client.clone());
        }
        let may_have_other_revision = has_config_status && self.state.session.is_configured_elsewhere();
        if may_have_other_revision {
            self.state.assignment.reconsider();
        }
        if processed.has_new_attributes {
            self.state.assignment.invalidate();
        }
        if self.state.may_get_more_of_update() {
            self.state.assignment.treat_as_new_member();
        }
        processed
    }

    fn reply(&mut self, channel: Channel, processed: ProcessedMessage) -> Option<Violation> {
        let takes_offer = processed.takes_offer();
        let offer = self.state.offer();
        // A reply that takes the offer contains what is due so far. It can make more due.
        let was_push_due = self.needs_push;
        self.needs_push = false;
        let violation = self.apply(|session, now| session.answer(processed, &offer, now));
        if takes_offer && self.state.session.channel() == Some(channel) {
            self.finish_reply(channel);
        } else {
            self.needs_push |= was_push_due;
        }
        violation
    }

    /// Updates the status of an agent that stays connected, and decides whether its heartbeats take the fast path.
    fn finish_reply(&mut self, channel: Channel) {
        self.needs_push |= self.state.session.needs_push_after_reply();
        if channel == Channel::Http {
            self.reclaim_after_poll();
        }
        // The writer may have skipped the agent, and must look at it again.
        if self.state.awaits_second_poll() || self.state.has_low_priority(self.inputs.client_size) {
            self.write(Urgency::Other);
            return;
        }
        if !self.is_idle() {
            return;
        }
        // The next reply must carry this request.
        let is_report_requested = self.request_missing_effective_config();
        if is_report_requested {
            return;
        }
        let until = self.next_change().unwrap_or(self.now.instant + DEFAULT_FAST_PATH);
        self.state.open_fast_path(until);
    }

    fn reclaim_after_poll(&mut self) {
        if self.state.object.is_none() {
            return;
        }
        let remote = self.state.remote_claim(&self.inputs.settings.owner);
        if self.state.status.reclaim_after_poll(remote.as_ref()) {
            self.write(Urgency::Connection);
        }
    }

    /// Returns whether the reply is a plain acknowledgement, and the agent waits for nothing.
    fn is_idle(&self) -> bool {
        let [reply] = self.actions.replies.as_slice() else { return false };
        reply.is_acknowledgement()
            && !self.needs_push
            && self.state.status.is_ours()
            && !self.state.admission.awaits_pending_object()
            // No timer ends the stay in a former fleet, so heartbeats must check it.
            && self.state.assignment.former_attributes().is_none()
    }

    /// Returns when a heartbeat needs more than an acknowledgement, even if nothing happens before.
    fn next_change(&self) -> Option<Instant> {
        let now = self.now.instant;
        let next_request = self.state.effective_config.as_deref().and_then(EffectiveConfigState::next_request_at);
        let changes = [self.state.session.next_retry(now), next_request, self.credential_expires_at()];
        earliest(changes.map(|change| change.filter(|at| *at > now)))
    }

    fn credential_expires_at(&self) -> Option<Instant> {
        let expires = self.state.principal()?.expires?;
        let valid_for = Duration::try_from(expires.duration_since(self.now.wall)).ok()?;
        self.now.instant.checked_add(valid_for)
    }

    /// Sends what is due to the agent on this WebSocket.
    pub fn push(&mut self, socket: ConnectionId) {
        if !self.state.is_on_socket(socket) {
            return;
        }
        self.refresh();
        self.request_missing_effective_config();
        let offer = self.state.offer();
        self.needs_push = false;
        self.apply(|session, now| session.push(&offer, now));
    }

    /// Returns the session if a fleet in this namespace admits the agent. A push sends what the caller queues.
    pub fn session_in(&mut self, namespace: &str) -> Option<&mut Session> {
        self.refresh();
        if self.state.admitting_fleet()?.namespace != namespace {
            return None;
        }
        self.needs_push = true;
        Some(&mut self.state.session)
    }

    /// Handles the proof that a WebSocket is alive.
    pub fn pong(&mut self, socket: ConnectionId) {
        if self.state.is_on_socket(socket) {
            let is_reclaimed = self.state.status.reclaim();
            if is_reclaimed {
                self.write(Urgency::Connection);
            }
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
        if let Some(channel) = previous {
            self.detach_if_unused(channel, Detachment::Silent);
        }
        self.refresh();
    }

    /// Handles the first use of an instance UID that the session has assigned.
    pub fn confirm_new_uid(&mut self, new_uid: InstanceUid) {
        if let Some(channel) = self.state.session.confirm_new_uid(new_uid) {
            self.detach_if_unused(channel, Detachment::KeepOpen);
        }
    }
}
