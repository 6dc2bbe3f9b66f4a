//! Acts on `spec.reoffer` and `spec.restart`.

use opamp::session::OneTimeMessage;
use opamp_operator_api::command::GrantedCommand;
use opamp_operator_core::agent_summary::RequestsSummary;

use super::AgentUpdate;
use crate::agents::writer::queue::Urgency;

impl AgentUpdate<'_> {
    /// Sends what this process has granted since the previous state of the object. The status shows a grant first, so
    /// that no replica grants the request again after a crash.
    pub(super) fn send_granted(&mut self, requests: &RequestsSummary, previous: &RequestsSummary) {
        // A late watch can deliver the grant of another replica together with a write of this one.
        let is_ours = |granted: &GrantedCommand| granted.incarnation == self.inputs.settings.owner.incarnation;
        if previous.reoffer_granted < requests.reoffer_granted {
            self.state.session.reoffer();
        }
        if requests.restart != previous.restart && requests.restart.as_ref().is_some_and(is_ours) {
            self.state.session.enqueue(OneTimeMessage::Restart);
        }
        self.needs_push |= requests != previous;
    }

    /// Writes the status when a scheduled command is due, so that the writer grants it. Until then, sets a deadline.
    pub(super) fn schedule_commands(&mut self) {
        let (was_scheduled, now) = (self.state.next_command_at.take().is_some(), self.now);
        let Some(due) = self.state.requests().and_then(|requests| requests.restart_due) else { return };
        if now.wall < due {
            let delay = due.duration_since(now.wall).unsigned_abs();
            self.state.next_command_at = now.instant.checked_add(delay).map(Box::new);
        } else if was_scheduled {
            self.write(Urgency::Configuration);
        }
    }
}
