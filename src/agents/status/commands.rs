//! Decides about `spec.restart`. This module does no I/O.
//!
//! The owner of the status grants a request by writing it into the status. It sends the command when its watch delivers
//! this write. So a crash can lose a command, but no replica repeats one.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp::{InstanceUid, capabilities::CapabilitySet, messages::AgentCapabilities as Capability};
use opamp_operator_api::{
    agent::{AgentSpec, AgentStatus},
    command::{CommandRequest, GrantedCommand},
    condition::{ConditionType, DesiredCondition, is_true, merge},
    reasons::AgentReason,
};
use opamp_operator_core::agent_summary::due_at;

/// The commands in the spec of one agent, at one time.
#[derive(Clone, Copy, Debug)]
pub struct RequestedCommands<'a> {
    /// The agent's instance UID.
    pub uid: InstanceUid,
    /// The spec of its object.
    pub spec: &'a AgentSpec,
    /// The current time.
    pub now: Timestamp,
}

impl RequestedCommands<'_> {
    /// Records a restart as granted if it was due before the object was created. Such an object was restored without
    /// its status, and the agent has probably had that restart. No replica sends it, because none has this incarnation.
    pub fn skip_restored(&self, status: &mut AgentStatus, created: Timestamp) {
        let Some(request) = &self.spec.restart else { return };
        if due_at(self.uid, Some(request), status.commands.restart.as_ref()).is_some_and(|due| due < created) {
            let requested_at = request.requested_at.clone();
            status.commands.restart = Some(GrantedCommand { requested_at, incarnation: "restored".into() });
        }
    }

    /// Grants a restart that is due, in a status that this replica owns.
    pub fn grant(&self, status: &mut AgentStatus) {
        let Some(request) = &self.spec.restart else { return };
        let Some(due) = due_at(self.uid, Some(request), status.commands.restart.as_ref()) else { return };
        if self.now < due || !is_connected(status) || !accepts_restart(status) {
            return;
        }
        let Some(connection) = &status.connection else { return };
        // The status contains whole seconds.
        let Ok(requested_at) = Timestamp::from_second(request.requested_at.0.as_second()) else { return };
        let incarnation = connection.incarnation.clone();
        status.commands.restart = Some(GrantedCommand { requested_at: Time(requested_at), incarnation });
        if let Some(revision) = &mut status.revision {
            revision.expects_restart = true;
        }
    }

    /// Sets the condition `CommandSent`, or removes it if the spec contains no command.
    pub fn set_condition(&self, status: &mut AgentStatus, previous: &[Condition]) {
        status.conditions.retain(|condition| condition.type_ != ConditionType::CommandSent.as_str());
        let Some(request) = &self.spec.restart else { return };
        let desired = self.restart_condition(request, status);
        let mut conditions = merge(previous, vec![desired], Some(status.observed_generation), self.now);
        status.conditions.append(&mut conditions);
    }

    fn restart_condition(&self, request: &CommandRequest, status: &AgentStatus) -> DesiredCondition {
        let Some(due) = due_at(self.uid, Some(request), status.commands.restart.as_ref()) else {
            return AgentReason::CommandGranted.condition_with("");
        };
        if !accepts_restart(status) {
            let message = "enable the capability AcceptsRestartCommand in the agent";
            return AgentReason::RestartUnsupported.condition_with(message);
        }
        if !is_connected(status) {
            return AgentReason::AgentOffline.condition_with("spec.restart waits until the agent connects");
        }
        AgentReason::CommandScheduled.condition_with(format!("spec.restart is due at {due:.0}"))
    }
}

fn accepts_restart(status: &AgentStatus) -> bool {
    CapabilitySet::from_names(&status.capabilities).has(Capability::AcceptsRestartCommand)
}

fn is_connected(status: &AgentStatus) -> bool {
    is_true(&status.conditions, ConditionType::Connected)
}
