//! Handles the calls of the server: messages, pongs, pushes and closed connections.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use opamp::{
    InstanceUid,
    heartbeat::Heartbeat,
    inbound::{Inbound, decode},
    reports::attributes,
    session,
    time::Now,
    violation::Violation,
};
use opamp_operator_core::revisions::credentials::Credentials;
use opamp_server::{Agents, AuthenticatedClient, Connection, ConnectionAction, ConnectionRefusal, Exchange, Peer, now};

use super::{
    Bridge,
    authorize::AuthorizationError,
    client::AgentClient,
    connections::{AgentRegistration, Detachment},
    disconnect::{RETRY_AFTER_OVERLOAD, unavailable},
    redaction::{KnownSecrets, quoted_token, redact_message, searched_bytes},
    registry::SharedAgent,
    rejection::retry_later,
};

impl Agents for Bridge {
    fn authenticate<'a>(
        &'a self,
        request: &'a Parts,
        peer: &'a Peer,
    ) -> BoxFuture<'a, Result<Arc<dyn AuthenticatedClient>, ConnectionRefusal>> {
        Box::pin(async { Ok(self.parts.credentials.authenticate(&request.headers, peer, now()).await? as _) })
    }

    fn heartbeat(&self, connection: &Connection, payload: &[u8], now: Now) -> Option<InstanceUid> {
        let heartbeat = Heartbeat::read(payload)?;
        let agent = self.agents.find(heartbeat.uid)?;
        let mut state = agent.lock();
        if !state.take_heartbeat(&heartbeat, connection.id, now.instant) {
            return None;
        }
        let earlier_deadline = state.schedule_deadline();
        drop(state);
        if let Some(deadline) = earlier_deadline {
            self.deadlines.add(deadline, heartbeat.uid);
        }
        Some(heartbeat.uid)
    }

    fn receive(&self, connection: &Arc<Connection>, payload: Bytes, now: Now) -> Exchange {
        let inbound = match self.decode_message(connection, payload) {
            Ok(inbound) => inbound,
            Err(violation) => return self.reject_message(connection, &violation, now),
        };
        let uid = inbound.uid;
        let client = AgentClient::of(connection);
        if !self.leader_has_room_for(uid, connection.share) {
            self.settings.memory.count_refusal();
            return self.reject_over_budget(&client, uid);
        }
        let registration = self.connections.add_agent(connection, uid);
        if registration == AgentRegistration::TooMany {
            return retry_later(uid, "this connection already has the maximum number of agents", RETRY_AFTER_OVERLOAD);
        }
        match self.process(&client, inbound, registration, now) {
            Ok(exchange) => exchange,
            Err(error) => {
                // The session has not seen this connection.
                if registration == AgentRegistration::Added {
                    self.connections.detach(connection.id, uid, Detachment::KeepOpen);
                }
                self.reject(&client, uid, registration, error)
            }
        }
    }

    fn reject_message(&self, connection: &Arc<Connection>, violation: &Violation, _now: Now) -> Exchange {
        let uid = self.connections.single_agent(connection.id);
        let reply = session::refuse(uid, &session::MessageRefusal::BadRequest(violation));
        Exchange { send: vec![reply], violation: Some(violation.clone()), ..Exchange::default() }
    }

    fn pending_messages(&self, connection: &Arc<Connection>, _now: Now) -> Exchange {
        let client = AgentClient::of(connection);
        let due = self.connections.take_due(connection.id);
        let mut send = due.outbox;
        for uid in due.agents {
            let Some(agent) = self.agents.find(uid) else { continue };
            let pushed = self.update_agent(&agent, Some(&client), |update| update.push(connection.id));
            send.extend(pushed.replies);
        }
        self.metrics.pushes.inc_by(send.len() as u64);
        Exchange { send, ..Exchange::default() }
    }

    fn pong(&self, connection: &Arc<Connection>, _now: Now) -> Exchange {
        for uid in self.connections.agents(connection.id) {
            self.update(uid, |update| update.pong(connection.id));
        }
        Exchange::default()
    }

    fn connection_closed(&self, connection: &Arc<Connection>, _now: Now) {
        for uid in self.connections.remove_connection(connection.id) {
            self.update(uid, |update| update.socket_closed(connection.id));
        }
    }
}

impl Bridge {
    /// Decodes a message. An empty one is a heartbeat if the connection carries exactly one agent (AMB-17).
    fn decode_message(&self, connection: &Connection, payload: Bytes) -> Result<Inbound, Violation> {
        let decoded = decode(payload);
        if matches!(decoded, Err(Violation::EmptyMessage))
            && let Some(uid) = self.connections.single_agent(connection.id)
        {
            return Ok(Inbound::empty_heartbeat(uid));
        }
        decoded
    }

    /// Processes a message and creates the reply, if the client may connect for the agent.
    fn process(
        &self,
        client: &AgentClient,
        mut inbound: Inbound,
        registration: AgentRegistration,
        now: Now,
    ) -> Result<Exchange, AuthorizationError> {
        let uid = inbound.uid;
        // This reference keeps the registry from dropping the agent.
        let agent = match self.agents.find(uid) {
            Some(agent) => agent,
            None => self.create_agent(client, uid, registration)?,
        };
        // The slow steps come first, while the agent is not locked.
        let request = self.parse_request(&inbound);
        self.redact(&agent, client, &mut inbound);
        self.fit_report(&agent, client, &mut inbound, now)?;
        let files = self.render(&agent, client, inbound.message.agent_description.as_ref().map(attributes));

        let decided = self.update_agent(&agent, Some(client), |update| {
            update.use_files(files);
            update.check_access(client, registration)?;
            Ok(update.receive(client, inbound, request))
        });
        let violation = decided.result?;
        let mut send = decided.replies;
        // An agent that polls may have sent the missing message to another replica, which has refused it.
        if self.is_full_at_any_replica(client.connection.share) && agent.lock().session.may_have_missed_reports() {
            self.update_agent(&agent, None, |update| update.record_refused_report(client));
        }

        // The actions of the decision have issued or refused the ticket of an agent that needs approval.
        let reason_to_retry = agent.lock().admission.reason_to_retry(now.instant);
        drop(agent);
        if let Some(reason) = reason_to_retry {
            self.drop_if_ticket_refused(client, uid);
            self.metrics.pending_refused.inc();
            send = vec![unavailable(uid, reason, RETRY_AFTER_OVERLOAD)];
        }
        Ok(Exchange { send, instance_uid: Some(uid), violation, then: ConnectionAction::Continue })
    }

    /// Keeps a message from making a session grow whose share is overdrawn.
    fn fit_report(
        &self,
        agent: &SharedAgent,
        client: &AgentClient,
        inbound: &mut Inbound,
        now: Now,
    ) -> Result<(), AuthorizationError> {
        let state = agent.lock();
        if !state.memory.account().is_overdrawn() || state.session.fit_report(&mut inbound.message, now).is_ok() {
            return Ok(());
        }
        drop(state);
        self.settings.memory.count_refusal();
        self.update_agent(agent, None, |update| update.record_refused_report(client));
        Err(AuthorizationError::OverBudget)
    }

    /// Keeps nothing about an agent that cannot even wait for approval.
    fn drop_if_ticket_refused(&self, client: &AgentClient, uid: InstanceUid) {
        self.drop_agent_if(uid, |state| state.admission.is_ticket_refused() && state.object.is_none());
        if self.agents.find(uid).is_none() {
            self.connections.detach(client.connection.id, uid, Detachment::KeepOpen);
        }
    }

    /// Removes secrets from the strings of a message.
    fn redact(&self, agent: &SharedAgent, client: &AgentClient, inbound: &mut Inbound) {
        if searched_bytes(&mut inbound.message) == 0 {
            return;
        }
        let last_fleet = secrets_of_last_fleet(agent, client);
        let inputs = self.read_inputs(inbound.uid, client.connection.share, Vec::new());
        let secrets = KnownSecrets::new(&client.principal, last_fleet, &inputs);
        let token = quoted_token(&mut inbound.message, &client.principal);
        let mut redactors = secrets.redactors();
        if !token.is_empty() {
            redactors.push(&token);
        }
        redact_message(&mut inbound.message, &redactors);
    }
}

/// Returns the secrets of the agent's last fleet. Another identity must not be able to test its guesses at them.
fn secrets_of_last_fleet(agent: &SharedAgent, client: &AgentClient) -> Option<Arc<Credentials>> {
    let state = agent.lock();
    if state.clients.has_identity_of(client) { state.assignment.known_secrets() } else { None }
}
