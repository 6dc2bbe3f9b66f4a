//! The effects of a message, a deadline or a changed offer.

use super::reply::Outbound;
use crate::{
    InstanceUid,
    channel::{Channel, ConnectionId},
    reports::EffectiveConfigText,
    violation::Violation,
};

/// What the caller must do, in this order.
#[derive(Debug, Default)]
#[must_use]
pub struct Effects {
    /// Messages to send. Each received message gets exactly one reply on its channel. Other channels may get pushed
    /// messages. [`Channel::Http`] only gets the reply to the current request.
    pub send: Vec<(Channel, Outbound)>,
    /// Whether one of these messages contains an offer.
    pub has_offer: bool,
    /// The WebSocket that the caller must ping, to find out whether it is alive. Pass the answer to
    /// [`super::Session::pong`] (AMB-14).
    pub ping: Option<ConnectionId>,
    /// This WebSocket is dead and no longer belongs to the agent. Close it if no other agent uses it (AMB-15).
    pub dead_socket: Option<ConnectionId>,
    /// What has changed in the record or the connection.
    pub changed: Changed,
    /// The effective configuration, if the agent has just reported it.
    pub effective_config: Option<EffectiveConfigText>,
    /// The new instance UIDs that the session has assigned (AMB-13).
    pub reidentified: Vec<Reidentified>,
    /// The message violates a rule, and the reply says so. The session has processed the rest of the message.
    pub violation: Option<Violation>,
}

impl Effects {
    /// Records a change. The most urgent one counts.
    pub(super) fn mark(&mut self, changed: Changed) {
        self.changed = self.changed.max(changed);
    }
}

/// A new instance UID that the session has assigned to an agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reidentified {
    /// The channel of the agent.
    pub channel: Channel,
    /// The new instance UID.
    pub to: InstanceUid,
    /// Why the agent needs a new instance UID.
    pub reason: ReidentificationReason,
}

/// Why an agent gets a new instance UID.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReidentificationReason {
    /// The agent or a user requested one, or the agent uses the nil UUID.
    Requested,
    /// Another agent uses the same instance UID (DUP-03).
    Duplicate,
}

/// The kind of a change, in ascending order of urgency.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Changed {
    /// Nothing relevant has changed, as after a heartbeat.
    #[default]
    Nothing,
    /// Attributes, capabilities, health or components have changed.
    Details,
    /// The agent connected, disconnected, recovered or changed its channel.
    Connection,
    /// The status of the configuration or connection settings has changed, or the effective configuration.
    Configuration,
    /// The server sees the agent for the first time.
    NewAgent,
    /// The agent became unhealthy, or a configuration or connection settings failed.
    Failure,
}
