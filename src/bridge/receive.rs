//! Handles the calls of the server: messages, pongs, pushes and closed connections.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use opamp::{
    InstanceUid,
    heartbeat::Heartbeat,
    inbound::{Inbound, decode},
    offers::Offer,
    session::{self, Channel, Outbound},
    time::Now,
    violation::Violation,
};
use opamp_server::{
    Agents, AuthenticatedClient, Connection, ConnectionAction, ConnectionRefusal, ConnectionTransport, Exchange, Peer,
};

use super::{
    Bridge,
    access::{LocalKnowledge, refuse},
    agent_state::{AgentObjectWait, AgentState},
    authorize::AuthorizationError,
    channel_of,
    connections::AgentRegistration,
    now, retry_after,
    secret_redactor::redact,
};
use crate::{agent_status::queue::Urgency, fleets::Catalog};

/// Maximum time that an agent's heartbeats take the fast path.
const MAX_FAST_PATH: Duration = Duration::from_secs(3600);

impl Agents for Bridge {
    fn authenticate<'a>(
        &'a self,
        request: &'a Parts,
        peer: &'a Peer,
    ) -> BoxFuture<'a, Result<Arc<dyn AuthenticatedClient>, ConnectionRefusal>> {
        Box::pin(async { Ok(self.credentials.authenticate(&request.headers, peer, now()).await? as _) })
    }

    fn heartbeat(&self, connection: &Connection, payload: &[u8], now: Now) -> Option<InstanceUid> {
        let heartbeat = Heartbeat::read(payload)?;
        let is_taken = self.sessions.with_fast_path(heartbeat.uid, |state| {
            let is_taken = state.fast_path_until.is_some_and(|until| now.instant < until)
                && state.session.take_heartbeat(&heartbeat, connection.id, now.instant);
            if is_taken {
                self.deadlines.set(heartbeat.uid, state.deadline(), &mut state.timer);
            }
            is_taken
        });
        (is_taken == Some(true)).then_some(heartbeat.uid)
    }

    fn receive(&self, connection: &Arc<Connection>, payload: Bytes, now: Now) -> Exchange {
        let inbound = match decode(payload) {
            Ok(inbound) => inbound,
            Err(violation) => match (&violation, self.connections.single_agent(connection.id)) {
                (Violation::EmptyMessage, Some(uid)) => Inbound::empty_heartbeat(uid),
                _ => return self.reject_message(connection, &violation, now),
            },
        };
        let uid = inbound.uid;
        let registration = match connection.transport {
            ConnectionTransport::WebSocket => self.connections.add_agent(connection, uid),
            ConnectionTransport::Http => AgentRegistration::Added,
        };
        if registration == AgentRegistration::TooMany {
            return refuse(uid, "this connection already has the maximum number of agents", retry_after());
        }
        self.process(connection, inbound, registration, now).unwrap_or_else(|error| {
            if registration == AgentRegistration::Added {
                self.connections.remove_agent(connection.id, uid);
            }
            self.reject(connection, uid, registration, error, now)
        })
    }

    fn reject_message(&self, connection: &Arc<Connection>, violation: &Violation, _now: Now) -> Exchange {
        let uid = self.connections.single_agent(connection.id);
        let reply = session::refuse(uid, &session::MessageRefusal::BadRequest(violation));
        Exchange { send: vec![reply], violation: Some(violation.clone()), ..Exchange::default() }
    }

    fn pending_messages(&self, connection: &Arc<Connection>, now: Now) -> Exchange {
        let catalog = self.catalog.load();
        let due = self.connections.take_due(connection.id, catalog.generation());
        let mut send = due.outbox;
        for uid in due.agents {
            send.extend(self.push(connection, uid, &catalog, now));
        }
        self.metrics.pushes.inc_by(send.len() as u64);
        Exchange { send, ..Exchange::default() }
    }

    fn pong(&self, connection: &Arc<Connection>, now: Now) -> Exchange {
        let mut send = Vec::new();
        for uid in self.connections.agents(connection.id) {
            let pushed = self.sessions.update(uid, |state| {
                let is_its_own = state.session.liveness().channel() == Some(Channel::WebSocket(connection.id));
                if is_its_own && state.status_claim.confirm_alive() {
                    self.schedule_write(state, Some(Urgency::Connection));
                }
                let effects = state.session.pong(connection.id);
                self.apply_effects(state, effects, Some(connection), now)
            });
            send.extend(pushed.into_iter().flatten());
        }
        Exchange { send, ..Exchange::default() }
    }

    fn connection_closed(&self, connection: &Arc<Connection>, now: Now) {
        for uid in self.connections.remove_connection(connection.id) {
            self.sessions.update(uid, |state| {
                let effects = state.session.socket_closed(connection.id, now);
                self.apply_effects(state, effects, None, now)
            });
        }
    }
}

impl Bridge {
    /// Processes a message and creates the reply, if the client may connect for the agent.
    fn process(
        &self,
        connection: &Arc<Connection>,
        inbound: Inbound,
        registration: AgentRegistration,
        now: Now,
    ) -> Result<Exchange, AuthorizationError> {
        let uid = inbound.uid;
        if self.sessions.with_fast_path(uid, |_| ()).is_none() {
            // Do not create a session for a client that is not admitted.
            let local = LocalKnowledge { principal: None, previous_uid: self.renamed_uids.lock().previous_uid(uid) };
            self.authorize(connection, uid, registration, local, now)?;
        }
        self.confirm_new_uid(uid);
        let result = self.sessions.update_or_create(
            uid,
            crate::bridge::principal_of(connection).share_key(connection.remote.ip()),
            || AgentState::new(uid, &self.agent_cache.get(&uid), self.settings.http_silence),
            |state| -> Result<_, AuthorizationError> {
                if state.previous_uid_until.take_if(|until| *until <= now.instant).is_some() {
                    state.previous_uid = None;
                }
                state.previous_uid = self.renamed_uids.lock().previous_uid(uid).or(state.previous_uid);
                // Decide while the session is locked, so that a change of the cache at the same time finds the admitted
                // client.
                self.authorize(connection, uid, registration, state.local_knowledge(), now)?;
                self.restore_previous_uid(state, &crate::bridge::principal_of(connection).identity, now);
                state.set_denial(None);
                self.replace_older_connection(state, connection, now);
                let reply = self.answer_admitted(state, connection, inbound, now);
                Ok((reply, state.has_no_place()))
            },
        );
        let (reply, has_no_place) = result.unwrap_or(Err(AuthorizationError::NoCapacity))?;
        if has_no_place {
            // Keep nothing about an agent that cannot even wait for approval.
            self.sessions.drop_if(uid, AgentState::has_no_place);
        }
        Ok(reply)
    }

    /// Processes a message from an admitted client.
    fn answer_admitted(
        &self,
        state: &mut AgentState,
        connection: &Arc<Connection>,
        mut inbound: Inbound,
        now: Now,
    ) -> Exchange {
        let (catalog, channel) = (self.catalog.load(), channel_of(connection));
        Self::request_missing_text(state, now);
        redact(&mut inbound.message, &state.assignment.quotable(&catalog), || self.private_key_redactor(inbound.uid));
        inbound.remote = Some(connection.remote);
        let mut receipt = state.session.receive(inbound, channel, now);
        let is_from_agent = receipt.is_from_agent();
        // This must precede the look-up of the offer, which depends on the client's identity.
        self.record_connection(state, Some(connection).filter(|_| is_from_agent));
        if receipt.has_new_attributes() {
            state.assignment.invalidate();
        }
        if state.was_seen() {
            self.refresh(state, &catalog, now);
        }
        let request = self.check_certificate_request(state, &mut receipt, now);
        let offer = if receipt.takes_offer() { state.offer() } else { Offer::default() };
        let mut effects = state.session.answer(receipt, &offer, now);
        let violation = effects.violation.take();
        if let Some(request) = request.filter(|_| effects.certificate_request.take().is_some()) {
            self.queue_request(state, request, now);
        }
        let replies = self.apply_effects(state, effects, Some(connection), now);
        if is_from_agent && state.session.liveness().channel() == Some(channel) {
            let comes_back = state.reclaim_status(&self.settings.owner);
            let is_due = (state.awaits_second_poll || self.has_low_priority(state)).then_some(Urgency::Other);
            self.schedule_write(state, comes_back.or(is_due));
        }
        let is_involved = state.session.uses_channel(channel) && state.object_wait != AgentObjectWait::LimitReached;
        if !is_involved {
            self.connections.remove_agent(connection.id, state.session.uid());
        }
        let send = self.missing_object_refusal(state, now).map_or(replies, |refusal| vec![refusal]);
        let is_acknowledged = matches!(&*send, [reply] if reply.is_acknowledgement());
        if is_acknowledged && is_from_agent && violation.is_none() && is_involved {
            state.fast_path_until = self.compute_fast_path_until(state, now);
        }
        Exchange { send, instance_uid: Some(state.session.uid()), violation, then: ConnectionAction::Continue }
    }

    /// Returns until when the agent's heartbeats need only an acknowledgement, unless something else changes the
    /// agent's state before. `None` if the next heartbeat may already need more.
    fn compute_fast_path_until(&self, state: &AgentState, now: Now) -> Option<Instant> {
        let needs_object =
            state.object_wait != AgentObjectWait::No || state.awaits_second_poll || self.has_low_priority(state);
        let (fleet, reported) = (state.admitting_fleet(), state.session.record().effective_config.as_ref());
        let needs_text = state.effective_config.is_request_due(fleet.map(AsRef::as_ref), reported, now.instant);
        if needs_object || needs_text || !state.status_claim.is_ours() {
            return None;
        }
        let valid_for = state.principal()?.expires.map(|expires| expires.duration_since(now.wall));
        let expires = valid_for.and_then(|valid_for| now.instant.checked_add(valid_for.try_into().unwrap_or_default()));
        let changes = [state.session.next_retry(now.instant), state.effective_config.next_request_at(), expires];
        let next = changes.into_iter().flatten().filter(|at| *at > now.instant).min();
        Some(next.unwrap_or(now.instant + MAX_FAST_PATH))
    }

    /// Returns the messages to push to an agent on this connection.
    fn push(&self, connection: &Arc<Connection>, uid: InstanceUid, catalog: &Catalog, now: Now) -> Vec<Outbound> {
        let pushed = self.sessions.update(uid, |state| {
            if state.session.liveness().channel() != Some(Channel::WebSocket(connection.id)) {
                return Vec::new();
            }
            self.refresh(state, catalog, now);
            Self::request_missing_text(state, now);
            let offer = state.offer();
            let effects = state.session.push(&offer, now);
            self.apply_effects(state, effects, Some(connection), now)
        });
        pushed.unwrap_or_default()
    }
}
