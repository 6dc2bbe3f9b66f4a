//! What users request in the spec of an Agent, and what the operator has granted.

use jiff::Timestamp;
use opamp::{InstanceUid, offers::OfferHash};
use opamp_operator_api::{
    agent::{Access, AgentStatus, Reoffer},
    command::{CommandRequest, GrantedCommand},
    condition::{ConditionType, find},
    duration,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The state of `spec.reoffer` and `spec.restart`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestsSummary {
    /// The user's last request to offer a failed configuration again.
    pub reoffer_requested: Option<Timestamp>,
    /// The last such request that was granted.
    pub reoffer_granted: Option<Timestamp>,
    /// The last granted restart.
    pub restart: Option<GrantedCommand>,
    /// When a restart that is not granted yet is due.
    pub restart_due: Option<Timestamp>,
    /// Whether the condition `CommandSent` does not describe the current spec.
    pub is_condition_outdated: bool,
}

/// The spec as the watch reads it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct ObservedSpec {
    #[serde(default)]
    pub(super) access: Value,
    pub(super) reoffer: Option<Reoffer>,
    pub(super) restart: Option<CommandRequest>,
}

impl ObservedSpec {
    pub(super) fn access(&self) -> Option<Access> {
        if self.access.is_null() {
            return None;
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
        let condition = find(&status.conditions, ConditionType::CommandSent);
        let described_generation = condition.and_then(|condition| condition.observed_generation);
        // Without a command in the spec, the condition must be absent.
        let wanted_generation = if self.restart.is_some() { generation } else { None };
        let summary = RequestsSummary {
            reoffer_requested: self.reoffer.as_ref().map(|request| request.requested_at.0),
            reoffer_granted: status.reoffer.as_ref().map(|request| request.requested_at.0),
            restart: granted.restart.clone(),
            restart_due: due_at(uid, self.restart.as_ref(), granted.restart.as_ref()),
            is_condition_outdated: described_generation != wanted_generation,
        };
        (summary != RequestsSummary::default()).then(|| Box::new(summary))
    }
}

/// Returns when a request is due. `None` if there is no request, or if it is not later than the last granted one.
#[must_use]
pub fn due_at(uid: InstanceUid, request: Option<&CommandRequest>, last: Option<&GrantedCommand>) -> Option<Timestamp> {
    let request = request?;
    // The status contains whole seconds.
    if last.is_some_and(|last| last.requested_at.0.as_second() >= request.requested_at.0.as_second()) {
        return None;
    }
    let period = request.spread_over.as_deref().and_then(duration::parse).unwrap_or_default();
    // Instance UIDs may be consecutive numbers. Their hashes are evenly distributed.
    let [high, low, ..] = *OfferHash::of(uid.as_bytes()).as_bytes();
    let delay = period / (1 << 16) * u32::from(u16::from_be_bytes([high, low]));
    Some(request.requested_at.0.checked_add(delay).unwrap_or(Timestamp::MAX))
}
