//! A connection together with its authenticated principal.

use std::sync::Arc;

use opamp::{InstanceUid, session::Channel};
use opamp_server::{Connection, ConnectionTransport};

use crate::authentication::{
    audit::{AccessDecision, AccessOutcome},
    principal::Principal,
};

/// The sender of a message. It is an agent, or a gateway that connects for many agents.
#[derive(Clone, Debug)]
pub struct AgentClient {
    pub connection: Arc<Connection>,
    pub principal: Arc<Principal>,
}

impl AgentClient {
    #[expect(clippy::expect_used, reason = "`Bridge::authenticate` returns only this type")]
    pub fn of(connection: &Arc<Connection>) -> Self {
        Self { connection: Arc::clone(connection), principal: connection.client().expect("a principal") }
    }

    /// Returns the channel of the connection. All HTTP requests share one channel.
    pub fn channel(&self) -> Channel {
        match self.connection.transport {
            ConnectionTransport::WebSocket => Channel::WebSocket(self.connection.id),
            ConnectionTransport::Http => Channel::Http,
        }
    }

    /// Returns the audit line of a decision about this client. `reason` is one fixed word.
    pub fn decision(&self, uid: InstanceUid, outcome: AccessOutcome, reason: &'static str) -> AccessDecision {
        AccessDecision {
            outcome,
            method: self.principal.identity.method(),
            identity: Some(self.principal.identity.clone()),
            fleet: None,
            uid: Some(uid),
            remote: self.connection.remote,
            reason,
        }
    }
}
