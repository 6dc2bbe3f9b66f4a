//! Decides about custom messages. Only admitted members of a fleet can send and receive them.

use opamp::{messages::CustomMessage, session::CustomMessageError};

use super::AgentUpdate;
use crate::bridge::actions::AgentAction;

impl AgentUpdate<'_> {
    pub(super) fn refresh_custom_capabilities(&mut self) {
        let fleet = self.state.admitting_fleet().cloned();
        let names = fleet.iter().flat_map(|fleet| &fleet.custom_capabilities).map(|declared| &declared.capability);
        self.needs_push |= self.state.session.set_custom_capabilities(names);
    }

    pub(super) fn receive_custom_message(&mut self, message: CustomMessage) {
        self.act(AgentAction::PublishCustomMessage(self.state.admitting_fleet().cloned(), message));
    }

    /// Queues a message from a sender that has access to `namespace`. The sender learns nothing about other agents.
    pub fn send_custom_message(&mut self, namespace: &str, message: CustomMessage) -> Result<(), CustomMessageError> {
        self.refresh();
        if self.state.admitting_fleet().is_none_or(|fleet| fleet.namespace != namespace) {
            return Err(CustomMessageError::AgentOffline);
        }
        self.needs_push = true;
        self.state.session.send_custom_message(message)
    }
}
