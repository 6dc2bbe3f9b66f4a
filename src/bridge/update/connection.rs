//! Follows the session, which decides on which connection the agent is. Only this file changes the agent's current
//! client, and the index of WebSockets during a decision.

use std::sync::Arc;

use jiff::Timestamp;
use opamp::{
    offers::OfferKind,
    session::{Channel, ConnectionId, Session},
};
use opamp_operator_api::agent::AgentTransport;

use super::AgentUpdate;
use crate::{
    agents::writer::queue::Urgency,
    bridge::{
        agent_state::suspension::OfferSuspension,
        client::AgentClient,
        connections::{Detachment, IndexChange},
    },
};

/// The time in which an agent uses one channel. An agent that returns over HTTP has the same channel, but a new period.
#[derive(Clone, Copy, Eq, PartialEq)]
pub struct ConnectionPeriod {
    channel: Channel,
    since: Timestamp,
}

impl ConnectionPeriod {
    /// Returns the agent's current or last period.
    pub fn of(session: &Session) -> Option<Self> {
        session.presence().map(|presence| Self { channel: presence.channel, since: presence.since })
    }
}

impl AgentUpdate<'_> {
    /// Updates the agent's client after a call of the session. `checked` has just passed the access check and sent a
    /// message of the agent.
    pub(super) fn follow_connection(&mut self, checked: Option<&AgentClient>) {
        let Some(period) = ConnectionPeriod::of(&self.state.session) else { return };
        // After a goodbye, another sender may already have taken over.
        let checked = checked.filter(|client| client.channel() == period.channel);
        if self.period != Some(period) {
            self.period = Some(period);
            self.begin_period(period.channel, checked);
        } else if let Some(client) = checked {
            self.continue_period(client);
        }
    }

    fn begin_period(&mut self, channel: Channel, checked: Option<&AgentClient>) {
        // The claim changes whose identity counts, so this comes first.
        let had_certificate = self.last_used_own_certificate();
        self.state.status.claim();
        self.wait_for_other_replica(channel);

        let Some(client) = checked.or_else(|| self.state.clients.on_channel(channel)).cloned() else { return };
        if checked.is_some() {
            self.state.admission.pass_access_check();
        } else {
            // Another sender takes over. The cluster may have changed since its last message.
            self.state.admission.require_access_check();
        }
        // An agent that returns with the token of its pod has lost its certificate.
        if had_certificate && client.principal.pod().is_some() {
            self.state.session.repeat_lost_offer(OfferKind::ConnectionSettings);
        }
        self.review_assignment_for(&client);
        self.replace_client(client);
    }

    /// Handles a further message in the same period. Each poll can have another credential.
    fn continue_period(&mut self, checked: &AgentClient) {
        self.state.admission.pass_access_check();
        self.review_assignment_for(checked);
        if self.state.clients.has_identity_of(checked) {
            self.state.clients.renew_credential(Arc::clone(&checked.principal));
        } else {
            self.replace_client(checked.clone());
        }
    }

    fn review_assignment_for(&mut self, next: &AgentClient) {
        if !self.state.clients.has_rights_of(next) {
            self.state.assignment.invalidate();
        }
    }

    fn replace_client(&mut self, client: AgentClient) {
        self.state.clients.replace_current(client);
        self.state.admission.forget_audit();
        self.write(Urgency::Connection);
    }

    /// Suspends the offers to a new client if another replica shows the agent as connected (AMB-14).
    fn wait_for_other_replica(&mut self, channel: Channel) {
        let Some(object) = &self.state.object else { return };
        if !object.is_connected() {
            return;
        }
        self.state.suspension = match &object.connection {
            // The polls of one agent reach all replicas in turn, so waiting would reveal no second agent.
            Some(connection) if channel == Channel::Http && connection.transport == AgentTransport::Http => {
                OfferSuspension::None
            }
            Some(connection) if *connection.replica != *self.inputs.settings.owner.replica => {
                OfferSuspension::for_other_replica(connection.transport, self.now.instant)
            }
            Some(_) | None => OfferSuspension::None,
        };
    }

    /// Lists the agent for the WebSocket on which a message has arrived, if and only if the session now uses it.
    pub(super) fn index_sender(&mut self, sender: &AgentClient) {
        let Channel::WebSocket(socket) = sender.channel() else { return };
        if self.state.session.uses_channel(sender.channel()) {
            self.actions.index_changes.push(IndexChange::Attach(Arc::clone(&sender.connection)));
        } else {
            self.detach(socket, Detachment::KeepOpen);
        }
    }

    /// Removes the agent from a WebSocket that the session has stopped using.
    pub(super) fn detach(&mut self, socket: ConnectionId, how: Detachment) {
        debug_assert!(!self.state.session.uses_channel(Channel::WebSocket(socket)), "the session must leave first");
        self.actions.index_changes.push(IndexChange::Detach { socket, how });
    }

    pub(super) fn detach_if_unused(&mut self, channel: Channel, how: Detachment) {
        if let Channel::WebSocket(socket) = channel
            && !self.state.session.uses_channel(channel)
        {
            self.detach(socket, how);
        }
    }
}
