//! Handles the calls of the server: messages, pongs, pushes and closed connections.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use opamp::{
    InstanceUid,
    heartbeat::Heartbeat,
    inbound::{Inbound, decode},
    memory::OverBudget,
    reports::attributes,
    session::{self, Channel, ReidentificationReason},
    time::Now,
    violation::Violation,
};
use opamp_operator_core::fleets::FleetSnapshot;
use opamp_server::{
    Agents, AuthenticatedClient, CloseReason, Connection, ConnectionAction, ConnectionRefusal, Exchange, Peer, now,
};

use super::{
    Bridge,
    agent_state::{AgentState, PreviousUid, SESSION_BYTES},
    authorize::{AuthorizationError, UidConflict, access_denial},
    client::AgentClient,
    connections::{AgentRegistration, Detachment},
    disconnect::{DisconnectReason, RETRY_AFTER_DENIAL, RETRY_AFTER_OVERLOAD, unavailable},
    duplicate_uid::{DuplicateUidSender, Renaming},
    pending_approvals::ApprovalWait,
    redaction::{KnownSecrets, quoted_token, redact_message, searched_bytes},
    registry::AgentSlot,
    update::AgentUpdate,
};
use crate::authentication::audit::AccessOutcome;

/// A message of this size adds almost nothing to a session, so the bridge accepts it even from a client that has used up
/// its memory. A heartbeat, a goodbye and the status of an offer fit.
const SHORT_MESSAGE_BYTES: usize = 128;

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
        let earlier_deadline = self.sessions.inspect(heartbeat.uid, |state| {
            let is_taken = state.fast_path_until.is_some_and(|until| now.instant < until)
                && state.session.take_heartbeat(&heartbeat, connection.id, now.instant);
            is_taken.then(|| state.schedule_deadline())
        });
        if let Some(deadline) = earlier_deadline.flatten()? {
            self.deadlines.add(deadline, heartbeat.uid);
        }
        Some(heartbeat.uid)
    }

    fn receive(&self, connection: &Arc<Connection>, payload: Bytes, now: Now) -> Exchange {
        let payload_bytes = payload.len();
        let inbound = match decode(payload) {
            Ok(inbound) => inbound,
            Err(violation) => match (&violation, self.connections.single_agent(connection.id)) {
                (Violation::EmptyMessage, Some(uid)) => Inbound::empty_heartbeat(uid),
                _ => return self.reject_message(connection, &violation, now),
            },
        };
        let (uid, client) = (inbound.uid, AgentClient::of(connection));
        if payload_bytes > SHORT_MESSAGE_BYTES && !self.settings.memory.account(connection.share).has_room_in_transit()
        {
            return self.reject(&client, uid, AgentRegistration::AlreadyPresent, AuthorizationError::OverBudget);
        }
        let registration = self.connections.add_agent(connection, uid);
        if registration == AgentRegistration::TooMany {
            return retry_later(uid, "this connection already has the maximum number of agents", RETRY_AFTER_OVERLOAD);
        }
        self.process(&client, inbound, registration, now).unwrap_or_else(|error| {
            if registration == AgentRegistration::Added {
                self.connections.detach(connection.id, uid, Detachment::KeepOpen);
            }
            self.reject(&client, uid, registration, error)
        })
    }

    fn reject_message(&self, connection: &Arc<Connection>, violation: &Violation, _now: Now) -> Exchange {
        let uid = self.connections.single_agent(connection.id);
        let reply = session::refuse(uid, &session::MessageRefusal::BadRequest(violation));
        Exchange { send: vec![reply], violation: Some(violation.clone()), ..Exchange::default() }
    }

    fn pending_messages(&self, connection: &Arc<Connection>, _now: Now) -> Exchange {
        let due = self.connections.take_due(connection.id, self.parts.fleet_cache.load().generation());
        let (mut send, client) = (due.outbox, AgentClient::of(connection));
        for slot in due.agents.into_iter().filter_map(|uid| self.sessions.find(uid)) {
            send.extend(self.update_slot(&slot, Some(&client), |update| update.push(connection.id)).1);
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
    /// Processes a message and creates the reply, if the client may connect for the agent.
    fn process(
        &self,
        client: &AgentClient,
        mut inbound: Inbound,
        registration: AgentRegistration,
        now: Now,
    ) -> Result<Exchange, AuthorizationError> {
        let uid = inbound.uid;
        // The reference keeps the registry from dropping the session.
        let slot = self.sessions.find(uid).map_or_else(|| self.create_session(client, uid, registration), Ok)?;
        let request = self.parse_request(&inbound);
        self.redact(&slot, client, &mut inbound);
        let rendered = self.render(&slot, client, inbound.message.agent_description.as_ref().map(attributes));
        let (result, send) = self.update_slot(&slot, Some(client), |update| {
            update.rendered = rendered;
            update.admit(client, registration).map(|()| update.receive(client, inbound, request))
        });
        let (violation, state) = (result?, slot.lock());
        let (approval, uses_channel) = (state.approval.clone(), state.session.uses_channel(client.channel()));
        drop(state);
        drop(slot);
        if matches!(approval, ApprovalWait::LimitReached) {
            // Keep nothing about an agent that cannot even wait for approval.
            self.sessions
                .drop_if(uid, |state| matches!(state.approval, ApprovalWait::LimitReached) && state.object.is_none());
        }
        if uses_channel && self.sessions.find(uid).is_some() {
            // The action of an earlier decision may have detached the agent in the meantime.
            self.connections.add_agent(&client.connection, uid);
        } else {
            self.connections.detach(client.connection.id, uid, Detachment::KeepOpen);
        }
        let mut exchange = Exchange { send, instance_uid: Some(uid), violation, then: ConnectionAction::Continue };
        if let Some(reason) = approval.refusal(now.instant) {
            self.metrics.pending_refused.inc();
            exchange.send = vec![unavailable(uid, reason, RETRY_AFTER_OVERLOAD)];
        }
        Ok(exchange)
    }

    /// Removes secrets from the texts of a message, while the agent is not locked.
    fn redact(&self, slot: &AgentSlot, client: &AgentClient, inbound: &mut Inbound) {
        if searched_bytes(&mut inbound.message) == 0 {
            return;
        }
        let last_fleet = {
            let state = slot.lock();
            let is_same_client = state.principal().is_some_and(|it| it.identity == client.principal.identity);
            if is_same_client { state.assignment.known_secrets.clone() } else { None }
        };
        let inputs = self.read_inputs(inbound.uid, client.connection.share, Vec::new());
        let secrets = KnownSecrets::new(&client.principal, last_fleet, &inputs);
        let token = quoted_token(&mut inbound.message, &client.principal);
        let mut redactors = secrets.redactors();
        if !token.is_empty() {
            redactors.push(&token);
        }
        redact_message(&mut inbound.message, &redactors);
    }

    /// Creates the session of an agent, if the client may connect for it.
    fn create_session(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
    ) -> Result<AgentSlot, AuthorizationError> {
        let share_key = client.connection.share;
        let memory = self
            .settings
            .memory
            .account(share_key)
            .reserve(SESSION_BYTES)
            .map_err(|OverBudget| AuthorizationError::OverBudget)?;
        let inputs = self.read_inputs(uid, share_key, vec![Arc::clone(&client.principal)]);
        let mut state = AgentState::new(uid, memory, &inputs.objects, self.settings.http_silence);
        // The writer may still know a claim number of a dropped session. This session must not repeat it.
        state.status.claim_number = rand::random_range(0..u64::MAX / 2);
        let renaming = self.renamed_uids.lock().renaming(uid);
        if let Some(Renaming { previous, reason: ReidentificationReason::Requested }) = renaming
            && state.object.is_none()
        {
            state.predecessor = self.check_requester(previous, client, &inputs.fleets)?;
        }
        let previous = renaming.map(|renaming| renaming.previous);
        state.previous_uid = previous.map(|uid| Box::new(PreviousUid { uid, until: None }));
        AgentUpdate::begin(&mut state, &inputs, None).admit(client, registration)?;
        let slot = self.sessions.insert(state).ok_or(AuthorizationError::NoCapacity)?;
        if let Some(previous) = previous {
            self.renamed_uids.lock().confirm_use(uid);
            self.update(previous, |update| update.confirm_new_uid(uid));
        }
        Ok(slot)
    }

    /// Checks the agent that has requested a new instance UID, at the first use of that. Returns it as the predecessor,
    /// unless it has no object: an agent without an instance UID sends its request with a temporary one (A2S-03).
    fn check_requester(
        &self,
        requester: InstanceUid,
        client: &AgentClient,
        fleets: &FleetSnapshot,
    ) -> Result<Option<InstanceUid>, AuthorizationError> {
        let objects = self.parts.agent_cache.get(&requester);
        match access_denial(client.principal.as_ref().into(), &objects, &self.settings.own_namespace, fleets) {
            Some(denial) => Err(AuthorizationError::NoAccess(DisconnectReason::AccessDenied(denial))),
            None => Ok((!objects.is_empty()).then_some(requester)),
        }
    }

    /// Returns the reply to a message that the session does not process.
    fn reject(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
        error: AuthorizationError,
    ) -> Exchange {
        let reason = match error {
            AuthorizationError::NoAccess(reason) => reason,
            AuthorizationError::UidTaken(conflict) => return self.assign_new_uid(client, uid, registration, conflict),
            AuthorizationError::OverBudget => {
                self.metrics.sessions_refused.inc();
                if let Some(count) = self.memory_warning_limiter.record(client.connection.share, &(), now().instant) {
                    tracing::warn!(identity = %client.principal.identity, count, error = %OverBudget, "refused agents of a credential");
                }
                return retry_later(
                    uid,
                    &format!("the credential has too many agents or too large reports: {OverBudget}"),
                    RETRY_AFTER_OVERLOAD,
                );
            }
            AuthorizationError::NoCapacity => {
                self.metrics.sessions_refused.inc();
                return retry_later(
                    uid,
                    "the server has reached its limit of agents; try again later",
                    RETRY_AFTER_OVERLOAD,
                );
            }
        };
        self.metrics.messages_rejected.inc();
        let ((word, text), is_invalid) = (reason.texts(), reason == DisconnectReason::CredentialInvalid);
        let outcome = if is_invalid { AccessOutcome::Disconnected } else { AccessOutcome::Refused };
        self.access_log.refused(&client.decision(uid, outcome, word), now().instant);
        if is_invalid && client.channel() != Channel::Http {
            return Exchange { then: ConnectionAction::Close(CloseReason::Revoked), ..Exchange::default() };
        }
        retry_later(uid, text, if is_invalid { RETRY_AFTER_OVERLOAD } else { RETRY_AFTER_DENIAL })
    }

    /// Tells the client to use another instance UID, because this one belongs to another agent. If the connection
    /// already carried this instance UID and was not given a new one, it is an older connection that the agent has left.
    fn assign_new_uid(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
        conflict: UidConflict,
    ) -> Exchange {
        let sender = DuplicateUidSender::of(uid, client);
        let pending = self.renamed_uids.lock().pending_uid(&sender);
        if pending.is_none() {
            if registration == AgentRegistration::AlreadyPresent {
                self.update(uid, |update| {
                    if update.state.session.channel() == Some(client.channel()) {
                        update.disconnect(DisconnectReason::Superseded);
                    }
                });
                self.connections.detach(client.connection.id, uid, DisconnectReason::Superseded.detachment(uid));
                return Exchange { instance_uid: Some(uid), ..Exchange::default() };
            }
            self.audit_new_uid(uid, client, conflict.audit_reason());
        }
        let new_uid = match conflict {
            UidConflict::IssuedTo(owner) => owner,
            UidConflict::CertificateInUse | UidConflict::OtherIdentity => {
                pending.unwrap_or_else(|| self.renamed_uids.lock().assign(sender, now().instant))
            }
        };
        Exchange { send: vec![session::assign_new_uid(uid, new_uid)], instance_uid: Some(uid), ..Exchange::default() }
    }
}

/// Returns the reply that tells an agent to retry later. `instance_uid` tells the server that the agent has reported,
/// so that the connection stays open.
fn retry_later(uid: InstanceUid, reason: &str, retry_after: Duration) -> Exchange {
    Exchange { send: vec![unavailable(uid, reason, retry_after)], instance_uid: Some(uid), ..Exchange::default() }
}
