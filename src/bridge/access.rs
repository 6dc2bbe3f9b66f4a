//! Access control: rejects messages of clients that may not connect for an agent, and disconnects agents that lose
//! their access.

use std::{sync::Arc, time::Duration};

use opamp::{
    InstanceUid,
    session::{self, Channel, Outbound},
    time::Now,
};
use opamp_server::{CloseReason, Connection, ConnectionAction, ConnectionTransport, Exchange};

use super::{
    Bridge,
    agent_state::AgentState,
    authorize::{
        AgentAccessDenial, AuthorizationError, AuthorizationRequest, PREVIOUS_CERTIFICATE_GRACE, UidConflict,
        access_denial, is_gateway, is_renamed_elsewhere,
    },
    connections::AgentRegistration,
    duplicate_uid::{DuplicateUidSender, SenderOrigin},
};
use crate::{
    agent_status::{agent_summary::AgentSummary, queue::Urgency},
    api::identity::Identity,
    authentication::{audit::AccessOutcome, principal::Principal},
    certificates::{certificate_secret::Signer, serial::Serial},
    fleets::{Catalog, EnrollingClient},
};

/// Retry delay for an agent without access. Its connection stays open, because the agent would otherwise reconnect at
/// once.
const RETRY_AFTER_DENIAL: Duration = Duration::from_secs(300);
/// Maximum random extra delay, so that not all agents retry at the same time (AMB-44).
const MAX_RETRY_JITTER: Duration = Duration::from_secs(30);

/// Why an agent is disconnected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DisconnectReason {
    /// A user has denied or revoked the agent.
    AccessDenied(AgentAccessDenial),
    /// The credential of the connection is no longer valid.
    CredentialInvalid,
    /// No fleet accepts the agent's identity any more.
    NotAdmitted,
    /// The client is no longer a gateway and must not connect on behalf of the agent.
    NotAGateway,
    /// The agent uses newer credentials on another connection.
    Superseded,
}

impl DisconnectReason {
    /// Returns the reason as one fixed word for the audit line, and as a text for the agent.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::AccessDenied(AgentAccessDenial::Denied) => ("Denied", "this agent has been denied"),
            Self::AccessDenied(AgentAccessDenial::Revoked) => ("Revoked", "this agent has been revoked"),
            Self::CredentialInvalid => ("CredentialInvalid", "the credential is no longer valid"),
            Self::NotAdmitted => ("NotAdmitted", "no fleet admits this identity"),
            Self::NotAGateway => {
                ("NotAGateway", "this identity is no longer a gateway and cannot connect on behalf of other agents")
            }
            Self::Superseded => ("Superseded", "the agent uses newer credentials on another connection"),
        }
    }
}

/// What this replica knows about an instance UID in addition to the Agent objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalKnowledge<'a> {
    /// The principal that currently connects for the agent.
    pub(super) principal: Option<&'a Principal>,
    /// The previous instance UID of the agent, if the operator has assigned this one.
    pub(super) previous_uid: Option<InstanceUid>,
}

impl Bridge {
    /// Decides whether the client may send messages for this instance UID.
    pub(super) fn authorize(
        &self,
        connection: &Connection,
        uid: InstanceUid,
        registration: AgentRegistration,
        local: LocalKnowledge<'_>,
        now: Now,
    ) -> Result<(), AuthorizationError> {
        match self.evaluate(&self.agent_cache.get(&uid), &crate::bridge::principal_of(connection), uid, local, now) {
            // The fleet may be in the middle of a replacement. If the agent has lost its access, `enforce_admission`
            // disconnects it when the catalog changes.
            Err(AuthorizationError::NoAccess(DisconnectReason::NotAdmitted))
                if registration == AgentRegistration::AlreadyPresent =>
            {
                Ok(())
            }
            decision => decision,
        }
    }

    fn evaluate(
        &self,
        objects: &[Arc<AgentSummary>],
        principal: &Principal,
        uid: InstanceUid,
        local: LocalKnowledge<'_>,
        now: Now,
    ) -> Result<(), AuthorizationError> {
        if !self.credentials.is_valid(principal, now.wall) {
            return Err(AuthorizationError::NoAccess(DisconnectReason::CredentialInvalid));
        }
        let has_own_certificate = |principal: &&Principal| principal.identity.issued_to() == Some(uid);
        // The agent's own certificate matters only if the client uses another credential.
        let is_certificate_valid = has_own_certificate(&principal)
            || match local.principal.filter(has_own_certificate) {
                Some(current) => self.credentials.is_valid(current, now.wall),
                None => !objects.iter().any(|object| object.epoch() > 0 && self.is_certificate_revoked(object)),
            };
        let request = AuthorizationRequest {
            uid,
            principal,
            objects,
            current_principal: local.principal,
            is_certificate_valid,
            previous_uid: local.previous_uid,
            owner: &self.settings.owner,
            own_namespace: &self.settings.own_namespace,
            catalog: &self.catalog.load(),
            now: now.wall,
        };
        request.decide()
    }

    /// Returns whether the certificate that the agent used is revoked, or its CA is no longer trusted. Returns false
    /// while this replica does not know the CAs and certificates yet.
    fn is_certificate_revoked(&self, object: &AgentSummary) -> bool {
        let trust = self.trust.snapshot();
        let used = object.certificate.as_ref().filter(|certificate| certificate.in_use_since.is_some());
        let Some(serial) = used.and_then(|used| Serial::parse(&used.serial)) else { return false };
        let certificates = self.certificates.of_agent_in(&object.namespace, &object.uid);
        if trust.cluster().is_none() || !self.certificates.is_synced() || certificates.is_empty() {
            return false;
        }
        // If no Secret contains the certificate any more, it was replaced because its CA is no longer trusted.
        !certificates.iter().any(|it| {
            let is_others = it.issued.as_ref().is_some_and(|given| given.signer == Signer::External);
            it.certificates().any(|held| {
                held.serial == serial
                    && (is_others || trust.trusts(&held.issuer))
                    && !trust.is_revoked(&held.issuer, &held.serial)
            })
        })
    }

    /// Returns the reply to a message that the session does not process.
    pub(super) fn reject(
        &self,
        connection: &Connection,
        uid: InstanceUid,
        registration: AgentRegistration,
        error: AuthorizationError,
        now: Now,
    ) -> Exchange {
        match error {
            AuthorizationError::NoAccess(reason) => self.reject_access(connection, uid, reason, now),
            AuthorizationError::UidTaken(conflict) => self.assign_new_uid(connection, uid, registration, conflict, now),
            AuthorizationError::NoCapacity => {
                self.metrics.sessions_refused.inc();
                refuse(uid, "the server has reached its limit of agents; try again later", super::retry_after())
            }
        }
    }

    fn reject_access(&self, connection: &Connection, uid: InstanceUid, reason: DisconnectReason, now: Now) -> Exchange {
        self.metrics.messages_rejected.inc();
        let (word, message) = reason.texts();
        let (outcome, retry_after) = if reason == DisconnectReason::CredentialInvalid {
            (AccessOutcome::Disconnected, super::retry_after())
        } else {
            (AccessOutcome::Refused, RETRY_AFTER_DENIAL + rand::random_range(Duration::ZERO..MAX_RETRY_JITTER))
        };
        self.audit_client(connection, uid, outcome, word, now);
        if outcome == AccessOutcome::Disconnected && connection.transport == ConnectionTransport::WebSocket {
            return Exchange { then: ConnectionAction::Close(CloseReason::Revoked), ..Exchange::default() };
        }
        refuse(uid, message, retry_after)
    }

    /// Tells the client to use another instance UID, because this one belongs to another agent. If the connection
    /// already carried this instance UID, it is an older connection that the agent has left, and the agent is removed
    /// from it. This does not apply if the client was already told to use another instance UID.
    fn assign_new_uid(
        &self,
        connection: &Connection,
        uid: InstanceUid,
        registration: AgentRegistration,
        conflict: UidConflict,
        now: Now,
    ) -> Exchange {
        let sender = DuplicateUidSender { uid, origin: origin(connection) };
        let pending_uid = self.renamed_uids.lock().pending_uid(&sender);
        if registration == AgentRegistration::AlreadyPresent && pending_uid.is_none() {
            let channel = Some(Channel::WebSocket(connection.id));
            self.sessions.update(uid, |state| {
                if state.session.liveness().channel() == channel {
                    self.disconnect(state, DisconnectReason::Superseded, now);
                }
            });
            let message = unavailable(uid, DisconnectReason::Superseded.texts().1, RETRY_AFTER_DENIAL);
            self.connections.expel(connection.id, uid, CloseReason::Superseded, Some(message));
            return Exchange { instance_uid: Some(uid), ..Exchange::default() };
        }
        if pending_uid.is_none() {
            self.metrics.agents_reidentified.inc();
            self.audit_client(connection, uid, AccessOutcome::Reidentified, conflict.audit_reason(), now);
        }
        let new_uid = match conflict {
            UidConflict::IssuedTo(owner) => owner,
            UidConflict::CertificateInUse | UidConflict::OtherIdentity => {
                pending_uid.unwrap_or_else(|| self.renamed_uids.lock().assign(sender, now.instant))
            }
        };
        Exchange { send: vec![session::assign_new_uid(uid, new_uid)], instance_uid: Some(uid), ..Exchange::default() }
    }

    /// Stores the previous instance UID of an agent that another replica has renamed, and that still uses the
    /// certificate for the previous one (CSR-11). The agent's object proves this only until this replica writes the
    /// status.
    pub(super) fn restore_previous_uid(&self, state: &mut AgentState, identity: &Identity, now: Now) {
        let uid = state.session.uid();
        if let Some(owner) = identity.issued_to().filter(|owner| *owner != uid)
            && !is_gateway(identity, &self.catalog.load())
            && is_renamed_elsewhere(identity, &self.agent_cache.get(&uid), &self.settings.owner, now.wall)
        {
            state.previous_uid = Some(owner);
            state.previous_uid_until = Some(now.instant + PREVIOUS_CERTIFICATE_GRACE);
        }
    }

    /// Disconnects the agent from its older WebSocket, even if that is alive, when the agent connects with newer
    /// credentials. If the agent polled before, the session does not wait for another poll.
    pub(super) fn replace_older_connection(&self, state: &mut AgentState, connection: &Connection, now: Now) {
        let Some(channel) = state.session.liveness().channel() else { return };
        if channel == Channel::WebSocket(connection.id)
            || !state.is_replaced_by(&crate::bridge::principal_of(connection))
        {
            return;
        }
        let Channel::WebSocket(older) = channel else { return state.session.expect_reconnect() };
        let effects = state.session.socket_closed(older, now);
        self.apply_effects(state, effects, None, now);
        self.connections.expel(older, state.session.uid(), CloseReason::Superseded, None);
    }

    /// Disconnects an agent. Closes its WebSocket if that carries no other agent. On a shared WebSocket, only tells the
    /// agent (AMB-15). Over HTTP, the agent's next request is refused.
    pub(super) fn disconnect(&self, state: &mut AgentState, reason: DisconnectReason, now: Now) {
        let Some(channel) = state.session.liveness().channel() else { return };
        let (uid, (word, message)) = (state.session.uid(), reason.texts());
        state.audit(AccessOutcome::Disconnected, word);
        self.metrics.agents_disconnected.inc();
        state.fast_path_until = None;
        let effects = state.session.disconnect(now);
        self.apply_effects(state, effects, None, now);
        if let Channel::WebSocket(connection) = channel {
            let is_superseded = reason == DisconnectReason::Superseded;
            let close_reason = if is_superseded { CloseReason::Superseded } else { CloseReason::Revoked };
            let message = unavailable(uid, message, RETRY_AFTER_DENIAL);
            self.connections.expel(connection, uid, close_reason, Some(message));
        }
    }

    /// Checks an object that the writer has read before its first write, and that the watch has not delivered yet. If
    /// another identity owns the object because it connected to another replica first, the client of this session gets
    /// a new instance UID. Returns whether this was the case.
    pub(super) fn yield_to_owner(&self, state: &mut AgentState, read: &Arc<AgentSummary>) -> bool {
        let principal = state.current_principal().filter(|_| state.is_newer_than_cache(read, &self.settings.owner));
        let (Some(principal), Some(recorded)) = (principal.cloned(), &read.identity) else { return false };
        if **recorded == *principal.identity.to_string() {
            return false;
        }
        let (uid, now) = (state.session.uid(), super::now());
        let local = LocalKnowledge { principal: None, previous_uid: state.previous_uid };
        let decision = self.evaluate(std::slice::from_ref(read), &principal, uid, local, now);
        let Err(AuthorizationError::UidTaken(conflict)) = decision else { return false };
        state.status_claim.finish(now.instant);
        self.replace_uid(state, conflict.audit_reason(), now);
        state.free_memory_if_finished();
        true
    }

    /// Gives the client of this session a new instance UID, because the current one belongs to another agent.
    pub(super) fn replace_uid(&self, state: &mut AgentState, reason: &'static str, now: Now) {
        let mut effects = state.session.replace_uid(now);
        for client in std::mem::take(&mut effects.reidentified) {
            state.audit(AccessOutcome::Reidentified, reason);
            self.record_new_uid(state.session.uid(), &client, now);
        }
        self.apply_effects(state, effects, None, now);
    }

    /// Updates whether a user has denied or revoked the agent, and disconnects it in this case. Also disconnects an
    /// agent that uses newer credentials at another replica.
    pub(super) fn enforce_denial(&self, state: &mut AgentState, now: Now) {
        let Some(principal) = state.principal().cloned() else { return };
        let owner = &self.settings.owner;
        let objects = self.agent_cache.get(&state.session.uid());
        let client = EnrollingClient::from(&*principal);
        let denial = access_denial(client, &objects, &self.settings.own_namespace, &self.catalog.load());
        if state.set_denial(denial) {
            self.schedule_write(state, Some(Urgency::Configuration));
        }
        if let Some(denial) = denial {
            self.disconnect(state, DisconnectReason::AccessDenied(denial), now);
        } else if state.object.as_deref().is_some_and(|object| state.is_replaced_elsewhere(object, owner)) {
            self.disconnect(state, DisconnectReason::Superseded, now);
        }
    }

    /// Disconnects the agent if no fleet accepts its identity any more, or if the client is no longer a gateway.
    pub(super) fn enforce_admission(&self, state: &mut AgentState, catalog: &Catalog, now: Now) {
        if state.has_lost_admission(catalog) {
            self.disconnect(state, DisconnectReason::NotAdmitted, now);
            return;
        }
        let uid = state.session.uid();
        let is_for_other = |it: &&Arc<Principal>| it.identity.issued_to().is_some_and(|owner| owner != uid);
        let Some(principal) = state.principal().filter(is_for_other).cloned() else { return };
        let decision = self.evaluate(&self.agent_cache.get(&uid), &principal, uid, state.local_knowledge(), now);
        if matches!(decision, Err(AuthorizationError::UidTaken(UidConflict::IssuedTo(_)))) {
            self.disconnect(state, DisconnectReason::NotAGateway, now);
        }
    }

    /// Closes all connections whose credentials are no longer valid. Agents that poll are refused at their next
    /// request, but their status changes at once.
    pub(super) async fn check_credentials(&self) {
        let open = self.connections.all();
        super::background::in_batches(open, |connection| {
            if !self.credentials.is_valid(&crate::bridge::principal_of(&connection), super::now().wall) {
                connection.close(CloseReason::Revoked);
            }
        })
        .await;
        self.for_each_session(|uid| {
            self.sessions.with_fast_path(uid, |state| self.check_credential(state, super::now()));
        })
        .await;
    }

    /// Disconnects the agent if the credential of its connection is no longer valid.
    pub(super) fn check_credential(&self, state: &mut AgentState, now: Now) {
        if state.principal().is_some_and(|principal| !self.credentials.is_valid(principal, now.wall)) {
            self.disconnect(state, DisconnectReason::CredentialInvalid, now);
        }
    }
}

/// Returns the reply that tells an agent to retry later. `instance_uid` tells the server that the agent has reported,
/// so that the connection stays open.
pub(super) fn refuse(uid: InstanceUid, reason: &str, retry_after: Duration) -> Exchange {
    Exchange { send: vec![unavailable(uid, reason, retry_after)], instance_uid: Some(uid), ..Exchange::default() }
}

/// Returns the message that tells an agent to retry later.
pub(super) fn unavailable(uid: InstanceUid, reason: &str, retry_after: Duration) -> Outbound {
    session::refuse(Some(uid), &session::MessageRefusal::Unavailable { reason, retry_after: Some(retry_after) })
}

fn origin(connection: &Connection) -> SenderOrigin {
    match connection.transport {
        ConnectionTransport::WebSocket => SenderOrigin::WebSocket(connection.id),
        ConnectionTransport::Http => {
            SenderOrigin::Http(crate::bridge::principal_of(connection).identity.clone(), connection.remote.ip())
        }
    }
}
