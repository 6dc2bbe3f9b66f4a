//! What a user can tell an agent to do: restart, or use a new instance UID.

use super::{
    Session,
    duplicate_uid::{CandidateStatus, Sender},
    effects::{Effects, ReidentificationReason, Reidentified},
    presence::SessionEnd,
    reply::{Outbound, ServerMessageFields, server_capabilities},
};
use crate::{
    InstanceUid,
    messages::{AgentCapabilities as Capability, ServerToAgent, ServerToAgentCommand, ServerToAgentFlags},
    time::Now,
};

impl Session {
    /// Returns the restart command if the agent accepts it (CMD-03). Agents ignore all other content (CMD-02).
    pub(super) fn restart_command(&self) -> Option<ServerToAgent> {
        let command = ServerToAgent { command: Some(ServerToAgentCommand::default()), ..ServerToAgent::default() };
        self.record.capabilities.has(Capability::AcceptsRestartCommand).then_some(command)
    }

    /// Ends the session, and returns the message with the new instance UID. The message also requests a full report, so
    /// that the agent uses the new instance UID before its next heartbeat.
    pub(super) fn move_to(&mut self, to: InstanceUid, agent: Sender, now: Now, effects: &mut Effects) -> Outbound {
        let capabilities = server_capabilities(self.announced_requests.unwrap_or_default());
        // What waits is for this agent, not for the next sender with its previous instance UID.
        self.queue = None;
        self.duplicate_candidates.add(agent, CandidateStatus::Reidentified { to }, now.instant);
        effects.reidentified.push(Reidentified {
            channel: agent.channel,
            to,
            reason: ReidentificationReason::Requested,
        });
        self.mark_disconnected(SessionEnd::Reidentified, now, effects);
        let flags = ServerToAgentFlags::ReportFullState as u64;
        ServerMessageFields { flags, capabilities, new_uid: Some(to), ..ServerMessageFields::default() }
            .encode(self.uid)
    }
}
