//! What a user can tell an agent to do: restart.

use super::Session;
use crate::messages::{AgentCapabilities as Capability, ServerToAgent, ServerToAgentCommand};

impl Session {
    /// Returns the restart command if the agent accepts it (CMD-03). Agents ignore all other content (CMD-02).
    pub(super) fn restart_command(&self) -> Option<ServerToAgent> {
        let command = ServerToAgent { command: Some(ServerToAgentCommand::default()), ..ServerToAgent::default() };
        self.record.capabilities.has(Capability::AcceptsRestartCommand).then_some(command)
    }
}
