//! Custom capabilities and messages. Only admitted members of a fleet get them.

use opamp::{InstanceUid, data_flow, messages::CustomMessage, session::custom::CustomMessageError};

use super::{Bridge, agent_state::AgentState};

impl AgentState {
    /// Passes the custom capabilities of the fleet to the session. Returns whether they have changed.
    pub fn refresh_custom_capabilities(&mut self) -> bool {
        let fleet = self.admitting_fleet().cloned();
        let declared = fleet.iter().flat_map(|fleet| &fleet.custom_capabilities).map(|declared| &*declared.capability);
        // The other agents would only pay for it with memory and longer replies.
        let built_in = (fleet.is_some() && self.announces_data_flow()).then_some(data_flow::CAPABILITY);
        self.session.set_custom_capabilities(declared.chain(built_in))
    }

    pub fn announces_data_flow(&self) -> bool {
        self.session.record().custom_capabilities.iter().any(|name| name == data_flow::CAPABILITY)
    }
}

impl Bridge {
    /// Queues a message from a sender that has access to `namespace`. The sender learns nothing about other agents.
    pub fn send_custom_message(
        &self,
        namespace: &str,
        uid: InstanceUid,
        message: CustomMessage,
    ) -> Result<(), CustomMessageError> {
        let mut result = Err(CustomMessageError::AgentOffline);
        self.update(uid, |update| {
            if let Some(session) = update.session_in(namespace) {
                result = session.send_custom_message(message);
            }
        });
        result
    }
}
