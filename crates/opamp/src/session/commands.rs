//! What a user can tell an agent to do: restart, or use a new instance UID.

use std::mem;

use super::{
    Session,
    duplicate_uid::{CandidateStatus, Sender},
    effects::{Effects, ReidentificationReason, Reidentified},
    presence::SessionEnd,
    reply::{Outbound, ServerMessageFields, restart_command, server_capabilities},
};
use crate::{
    InstanceUid,
    messages::{AgentCapabilities as Capability, ServerToAgentFlags},
    time::Now,
};

impl Session {
    /// Tells the agent to restart, with [`Self::push`] or a reply.
    ///
    /// Unlike the messages in the queue, the command follows all offers (AMB-07), and a retransmission does not get it
    /// again (CMD-04). The first message of the restarted agent can look like a retransmission.
    pub fn restart(&mut self) {
        self.is_restart_due = true;
    }

    /// Returns the restart command if it is due and the agent accepts it (CMD-03).
    pub(super) fn take_restart(&mut self, capabilities: u64) -> Option<Outbound> {
        let is_due =
            mem::take(&mut self.is_restart_due) && self.record.capabilities.has(Capability::AcceptsRestartCommand);
        is_due.then(|| restart_command(self.uid, capabilities))
    }

    /// Ends the session, and returns the message with the new instance UID. The message also requests a full report, so
    /// that the agent uses the new instance UID before its next heartbeat.
    pub(super) fn move_to(&mut self, to: InstanceUid, agent: Sender, now: Now, effects: &mut Effects) -> Outbound {
        let capabilities = server_capabilities(self.announced_requests.unwrap_or_default());
        // What waits is for this agent, not for the next sender with its previous instance UID.
        (self.queue, self.is_restart_due) = (None, false);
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
