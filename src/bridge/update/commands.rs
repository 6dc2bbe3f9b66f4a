//! Acts on `spec.reoffer` and `spec.restart`.

use opamp::session::OneTimeMessage;
use opamp_operator_api::command::GrantedCommand;
use opamp_operator_core::agent_summary::AgentSummary;

use super::AgentUpdate;
use crate::agents::writer::queue::Urgency;

impl AgentUpdate<'_> {
    /// Sends what this process has granted since the previous state of the object. The status shows a grant first, so
    /// that no replica grants the request again after a crash.
    pub(super) fn send_granted(&mut self, previous: Option<&AgentSummary>, object: &AgentSummary) {
        let Some(previous) = previous else { return };
        let Some(requests) = object.requests.as_deref() else { return };
        let before = previous.requests.as_deref().cloned().unwrap_or_default();
        // A request in an object without a status comes from a backup, and was granted before it.
        if before.reoffer_granted < requests.reoffer_granted && previous.is_claimed() {
            self.state.session.reoffer();
        }
        // A late watch can deliver the grant of another replica together with a write of this one.
        let is_ours = |granted: &GrantedCommand| granted.incarnation == self.inputs.settings.owner.incarnation;
        if requests.restart != before.restart && requests.restart.as_ref().is_some_and(is_ours) {
            self.state.session.enqueue(OneTimeMessage::Restart);
            self.expect_restart();
        }
        self.needs_push |= *requests != before;
    }

    /// Writes the status when a scheduled command is due, so that the writer grants it. Until then, sets a deadline.
    pub(super) fn schedule_commands(&mut self) {
        let was_scheduled = self.state.next_command_at.is_some();
        self.state.next_command_at = None;
        let Some(due) = self.state.requests().and_then(|requests| requests.restart_due) else { return };
        if self.now.wall < due {
            let delay = due.duration_since(self.now.wall).unsigned_abs();
            self.state.next_command_at = self.now.instant.checked_add(delay);
        } else if was_scheduled {
            self.write(Urgency::Configuration);
        }
    }
}
