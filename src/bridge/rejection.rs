//! Answers the messages that do not reach a session.

use std::time::Duration;

use opamp::{
    InstanceUid,
    memory::OverBudget,
    session::{self, Channel},
};
use opamp_server::{CloseReason, ConnectionAction, Exchange, now};

use super::{
    Bridge,
    authorize::{AuthorizationError, UidConflict},
    client::AgentClient,
    connections::AgentRegistration,
    disconnect::{DisconnectReason, RETRY_AFTER_DENIAL, RETRY_AFTER_OVERLOAD, unavailable},
    duplicate_uid::DuplicateUidSender,
};
use crate::authentication::audit::AccessOutcome;

impl Bridge {
    /// Returns the reply to a message that the session does not process.
    pub(super) fn reject(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
        error: AuthorizationError,
    ) -> Exchange {
        match error {
            AuthorizationError::NoAccess(reason) => self.reject_without_access(client, uid, reason),
            AuthorizationError::UidTaken(conflict) => self.reject_taken_uid(client, uid, registration, conflict),
            AuthorizationError::OverBudget => self.reject_over_budget(client, uid),
            AuthorizationError::NoCapacity => {
                self.metrics.sessions_refused.inc();
                retry_later(uid, "the server has reached its limit of agents; try again later", RETRY_AFTER_OVERLOAD)
            }
        }
    }

    pub(super) fn reject_over_budget(&self, client: &AgentClient, uid: InstanceUid) -> Exchange {
        self.metrics.sessions_refused.inc();
        if let Some(count) = self.memory_warning_limiter.record(client.connection.share, &(), now().instant) {
            let identity = &client.principal.identity;
            tracing::warn!(%identity, count, error = %OverBudget, "refused agents of a credential");
        }
        let reason = format!("the credential has too many agents or too large reports: {OverBudget}");
        retry_later(uid, &reason, RETRY_AFTER_OVERLOAD)
    }

    fn reject_without_access(&self, client: &AgentClient, uid: InstanceUid, reason: DisconnectReason) -> Exchange {
        self.metrics.messages_rejected.inc();
        let audit =
            |outcome| self.access_log.refused(&client.decision(uid, outcome, reason.audit_reason()), now().instant);
        if reason != DisconnectReason::CredentialInvalid {
            audit(AccessOutcome::Refused);
            return retry_later(uid, reason.message(), RETRY_AFTER_DENIAL);
        }
        audit(AccessOutcome::Disconnected);
        match client.channel() {
            // The credential belongs to the connection, so all agents on it lose their access.
            Channel::WebSocket(_) => {
                Exchange { then: ConnectionAction::Close(CloseReason::Revoked), ..Exchange::default() }
            }
            // The next poll can have a valid credential.
            Channel::Http => retry_later(uid, reason.message(), RETRY_AFTER_OVERLOAD),
        }
    }

    /// Tells the client to use another instance UID, because this one belongs to another agent.
    fn reject_taken_uid(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
        conflict: UidConflict,
    ) -> Exchange {
        let sender = DuplicateUidSender::of(uid, client);
        let pending = self.renamed_uids.lock().pending_uid(&sender);
        if pending.is_none() {
            // The WebSocket has carried this instance UID and got no new one, so the agent has left it for a newer one.
            if registration == AgentRegistration::AlreadyPresent {
                return self.reject_superseded_socket(client, uid);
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

    fn reject_superseded_socket(&self, client: &AgentClient, uid: InstanceUid) -> Exchange {
        let socket = client.connection.id;
        self.update(uid, |update| update.leave_superseded_socket(socket));
        // The index can list the agent although no session uses the WebSocket.
        self.connections.detach(socket, uid, DisconnectReason::Superseded.detachment(uid));
        Exchange { instance_uid: Some(uid), ..Exchange::default() }
    }
}

/// Returns the reply that tells an agent to retry later. `instance_uid` tells the server that the agent has reported,
/// so that the connection stays open.
pub fn retry_later(uid: InstanceUid, reason: &str, retry_after: Duration) -> Exchange {
    Exchange { send: vec![unavailable(uid, reason, retry_after)], instance_uid: Some(uid), ..Exchange::default() }
}
