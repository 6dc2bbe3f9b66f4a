//! The clients behind the channels of a session.
//!
//! The session alone decides which channel is the agent's, and which channels belong to other senders of its instance
//! UID. It knows nothing about credentials. This module adds the client for each of these channels, and decides
//! nothing.

use std::sync::Arc;

use opamp::session::{Channel, Session};
use thin_vec::ThinVec;

use crate::{authentication::principal::Principal, bridge::client::AgentClient};

/// The clients that use one instance UID.
#[derive(Default)]
pub struct Clients {
    /// The client that connects for the agent, or did so last.
    current: Option<AgentClient>,
    /// The other senders, one for each channel; all that poll share one channel. The session may find that one of
    /// them is the agent.
    others: ThinVec<AgentClient>,
}

impl Clients {
    /// Returns the client that connects for the agent, or did so last.
    pub fn current(&self) -> Option<&AgentClient> {
        self.current.as_ref()
    }

    /// Returns the client on a channel. Another sender comes first, because all clients that poll share one channel.
    pub fn on_channel(&self, channel: Channel) -> Option<&AgentClient> {
        if let Some(other) = self.others.iter().find(|other| other.channel() == channel) {
            return Some(other);
        }
        self.current().filter(|current| current.channel() == channel)
    }

    /// Returns whether the current client has the identity of this one.
    pub fn has_identity_of(&self, client: &AgentClient) -> bool {
        self.current().is_some_and(|current| current.principal.identity == client.principal.identity)
    }

    /// Returns whether the same fleets admit the current client and this one.
    pub fn has_rights_of(&self, client: &AgentClient) -> bool {
        let Some(current) = self.current() else { return false };
        self.has_identity_of(client) && current.principal.audiences == client.principal.audiences
    }

    pub fn replace_current(&mut self, client: AgentClient) {
        self.current = Some(client);
    }

    /// Replaces only the credential of the current client. The address of its first poll stays, so that the status does
    /// not change with each TCP connection.
    pub fn renew_credential(&mut self, principal: Arc<Principal>) {
        if let Some(current) = &mut self.current {
            current.principal = principal;
        }
    }

    /// Records a sender that the session does not treat as the agent.
    pub fn record_other(&mut self, client: AgentClient) {
        self.others.retain(|other| other.channel() != client.channel());
        self.others.push(client);
    }

    /// Forgets the other senders that the session has forgotten.
    pub fn retain_known_to(&mut self, session: &Session) {
        self.others.retain(|other| session.uses_channel(other.channel()));
    }
}
