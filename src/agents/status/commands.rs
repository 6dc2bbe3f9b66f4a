//! Decides about `spec.restart`. This module does no I/O.
//!
//! The owner of the status grants a request by writing it into the status. It sends the command when its watch delivers
//! this write. So a crash can lose a command, but no replica repeats one.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp::InstanceUid;
use opamp_operator_api::{
    agent::{AgentSpec, AgentStatus},
    command::GrantedCommand,
    condition::{ConditionStatus, ConditionType, find, merge},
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
    /// Grants a restart that is due, in a status that this replica owns.
    pub fn grant(&self, status: &mut AgentStatus) {
        let (Some(request), Some(connection)) = (&self.spec.restart, &status.connection) else { return };
        let is_due = due_at(self.uid, Some(request), status.commands.restart.as_ref()).is_some_and(|at| at <= self.now);
        if !is_due || !is_connected(status) || !accepts_restart(status) {
            return;
        }
        let Ok(requested_at) = Timestamp::from_second(request.requested_at.0.as_second()) else { return };
        let incarnation = connection.incarnation.clone();
        status.commands.restart = Some(GrantedCommand { requested_at: Time(requested_at), incarnation });
        if let Some(revision) = &mut status.revision {
            revision.expects_restart = true;
        }
    }

    /// Sets the condition `CommandSent`, or removes it if the spec contains no command.
    pub fn set_condition(&self, status: &mut AgentStatus, previous: &[Condition]) {
        let desired = self.reason(status).map(|(reason, message)| reason.condition_with(message));
        status.conditions.retain(|condition| condition.type_ != ConditionType::CommandSent.as_str());
        status.conditions.extend(merge(previous, Vec::from_iter(desired), Some(status.observed_generation), self.now));
    }

    fn reason(&self, status: &AgentStatus) -> Option<(AgentReason, String)> {
        let request = self.spec.restart.as_ref()?;
        let Some(at) = due_at(self.uid, Some(request), status.commands.restart.as_ref()) else {
            return Some((AgentReason::CommandGranted, String::new()));
        };
        Some(if !accepts_restart(status) {
            (AgentReason::RestartUnsupported, "enable the capability AcceptsRestartCommand in the agent".into())
        } else if !is_connected(status) {
            (AgentReason::AgentOffline, "spec.restart waits until the agent connects".into())
        } else {
            (AgentReason::CommandScheduled, format!("spec.restart is due at {at:.0}"))
        })
    }
}

fn accepts_restart(status: &AgentStatus) -> bool {
    status.capabilities.iter().any(|capability| capability == "AcceptsRestartCommand")
}

fn is_connected(status: &AgentStatus) -> bool {
    find(&status.conditions, ConditionType::Connected).is_some_and(|it| it.status == ConditionStatus::True.as_str())
}
