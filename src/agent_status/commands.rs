//! Decides about `spec.restart` and `spec.reidentify`. This module does no I/O.
//!
//! The owner of the status grants a request by writing it into the status. It sends the command when its watch delivers
//! this write. So a crash can lose a command, but no replica repeats one.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp::{InstanceUid, offers::OfferHash};

use crate::api::{
    agent::{AgentSpec, AgentStatus},
    command::{CommandRequest, GrantedCommand},
    condition::{ConditionStatus, ConditionType, find, merge},
    duration,
    reasons::AgentReason,
};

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
    /// Grants the requests that are due, in a status that this replica owns. Returns the new instance UID if it has
    /// granted one. A repeated write chooses the same one, and agents cannot predict it without `object_uid`.
    pub(super) fn grant(&self, status: &mut AgentStatus, object_uid: &str) -> Option<InstanceUid> {
        let incarnation = status.connection.as_ref().filter(|_| is_connected(status))?.incarnation.clone();
        let grant = |request: Option<&CommandRequest>, last: Option<&GrantedCommand>| {
            due_at(self.uid, request, last).filter(|at| *at <= self.now)?;
            let requested_at = Time(Timestamp::from_second(request?.requested_at.0.as_second()).ok()?);
            Some(GrantedCommand { requested_at, incarnation: incarnation.clone() })
        };
        let restart = self.spec.restart.as_ref().filter(|_| accepts_restart(status));
        let commands = &mut status.commands;
        // A new instance UID ends the session, so a restart in the same write would never be sent.
        let Some(granted) = grant(self.spec.reidentify.as_ref(), commands.reidentify.as_ref()) else {
            if let Some(granted) = grant(restart, commands.restart.as_ref()) {
                commands.restart = Some(granted);
                if let Some(revision) = &mut status.revision {
                    revision.expects_restart = true;
                }
            }
            return None;
        };
        let new_uid = InstanceUid::derive(granted.requested_at.0, object_uid);
        (commands.reidentify, commands.new_instance_uid) = (Some(granted), Some(new_uid.to_string()));
        Some(new_uid)
    }

    /// Sets the condition `CommandSent`, or removes it if the spec contains no command.
    pub fn set_condition(&self, status: &mut AgentStatus, previous: &[Condition]) {
        let desired = self.reason(status).map(|(reason, message)| reason.condition_with(message));
        status.conditions.retain(|condition| condition.type_ != ConditionType::CommandSent.as_str());
        status.conditions.extend(merge(previous, Vec::from_iter(desired), Some(status.observed_generation), self.now));
    }

    fn reason(&self, status: &AgentStatus) -> Option<(AgentReason, String)> {
        let (restart, reidentify) = (self.spec.restart.as_ref(), self.spec.reidentify.as_ref());
        restart.or(reidentify)?;
        let restart = due_at(self.uid, restart, status.commands.restart.as_ref()).map(|at| ("restart", at));
        let reidentify = due_at(self.uid, reidentify, status.commands.reidentify.as_ref()).map(|at| ("reidentify", at));
        let Some((field, at)) = restart.or(reidentify) else {
            return Some((AgentReason::CommandGranted, String::new()));
        };
        Some(if restart.is_some() && !accepts_restart(status) {
            (AgentReason::RestartUnsupported, "enable the capability AcceptsRestartCommand in the agent".into())
        } else if !is_connected(status) {
            (AgentReason::AgentOffline, format!("spec.{field} waits until the agent connects"))
        } else {
            (AgentReason::CommandScheduled, format!("spec.{field} is due at {at:.0}"))
        })
    }
}

/// Returns when a request is due. `None` if there is no request, or if it is not later than the last granted one.
pub(super) fn due_at(
    uid: InstanceUid,
    request: Option<&CommandRequest>,
    last: Option<&GrantedCommand>,
) -> Option<Timestamp> {
    // The status contains whole seconds.
    let last = last.map(|last| last.requested_at.0.as_second());
    let request = request.filter(|request| last < Some(request.requested_at.0.as_second()))?;
    let period = request.spread_over.as_deref().and_then(duration::parse).unwrap_or_default();
    // Instance UIDs may be consecutive numbers. Their hashes are evenly distributed.
    let [high, low, ..] = *OfferHash::of(uid.as_bytes()).as_bytes();
    let delay = period / (1 << 16) * u32::from(u16::from_be_bytes([high, low]));
    Some(request.requested_at.0.checked_add(delay).unwrap_or(Timestamp::MAX))
}

fn accepts_restart(status: &AgentStatus) -> bool {
    status.capabilities.iter().any(|capability| capability == "AcceptsRestartCommand")
}

fn is_connected(status: &AgentStatus) -> bool {
    find(&status.conditions, ConditionType::Connected).is_some_and(|it| it.status == ConditionStatus::True.as_str())
}
