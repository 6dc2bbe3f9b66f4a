//! What users request in the spec of an Agent, and what the operator has granted.

use jiff::Timestamp;
use opamp::InstanceUid;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    agent_status::commands::due_at,
    api::{
        agent::{Access, AgentStatus, Reoffer},
        command::{CommandRequest, GrantedCommand},
        condition::{ConditionType, find},
    },
};

/// The state of `spec.reoffer`, `spec.restart` and `spec.reidentify`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestsSummary {
    /// The user's last request to offer a failed configuration again.
    pub reoffer_requested: Option<Timestamp>,
    /// The last such request that was granted.
    pub reoffer_granted: Option<Timestamp>,
    /// The last granted restart.
    pub restart: Option<GrantedCommand>,
    /// The last granted request for a new instance UID.
    pub reidentify: Option<GrantedCommand>,
    /// The new instance UID.
    pub new_uid: Option<InstanceUid>,
    /// When the commands that are not granted yet are due.
    pub due: Vec<Timestamp>,
    /// Whether the condition `CommandSent` does not describe the current spec.
    pub is_condition_outdated: bool,
}

/// The spec as the watch reads it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct ObservedSpec {
    #[serde(default)]
    pub(super) access: Value,
    reoffer: Option<Reoffer>,
    restart: Option<CommandRequest>,
    reidentify: Option<CommandRequest>,
}

impl ObservedSpec {
    pub(super) fn access(&self, status: &AgentStatus) -> Option<Access> {
        if self.access.is_null() {
            return status.commands.approved_as.is_some().then_some(Access::Approved);
        }
        // An unknown value denies the agent, because a newer version may use it to restrict access.
        Some(Access::deserialize(&self.access).unwrap_or(Access::Denied))
    }

    pub(super) fn requests(
        &self,
        uid: InstanceUid,
        generation: Option<i64>,
        status: &AgentStatus,
    ) -> Option<Box<RequestsSummary>> {
        let granted = &status.commands;
        let commands = [(&self.restart, &granted.restart), (&self.reidentify, &granted.reidentify)];
        let described = find(&status.conditions, ConditionType::CommandSent).and_then(|it| it.observed_generation);
        let summary = RequestsSummary {
            reoffer_requested: self.reoffer.as_ref().map(|request| request.requested_at.0),
            reoffer_granted: status.reoffer.as_ref().map(|request| request.requested_at.0),
            restart: granted.restart.clone(),
            reidentify: granted.reidentify.clone(),
            new_uid: granted.new_instance_uid.as_deref().and_then(InstanceUid::from_name),
            due: commands.iter().filter_map(|(request, last)| due_at(uid, request.as_ref(), last.as_ref())).collect(),
            is_condition_outdated: described != generation.filter(|_| commands.iter().any(|(it, _)| it.is_some())),
        };
        (summary != RequestsSummary::default()).then(|| Box::new(summary))
    }
}
