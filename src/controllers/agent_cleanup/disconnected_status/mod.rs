//! Plans the status of an agent that no replica serves. This module does no I/O.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kube::ResourceExt as _;
use opamp::InstanceUid;
use opamp_operator_api::{
    agent::{Access, Agent, AgentStatus},
    agent_fleet::EffectiveConfigDetail,
    condition::{ConditionType, is_true},
    enrollment::Approval,
    identity::Identity,
};
use opamp_operator_core::{
    agent_summary::AccessDenial,
    fleets::{AssignmentInput, EnrollingClient, FleetSnapshot, Received},
};

use crate::{
    agents::status::{
        commands::RequestedCommands, disconnected, encoding::approval_command, from_status::record_from_status,
    },
    kubernetes::leases::HolderIdentity,
};

/// Returns the status that the leader writes for an agent, or `None` while a replica owns the status.
pub fn status_of_disconnected(
    uid: InstanceUid,
    agent: &Agent,
    gone: &BTreeSet<HolderIdentity>,
    fleets: &FleetSnapshot,
    now: Timestamp,
) -> Option<AgentStatus> {
    // The new status describes the spec that was read.
    let observed_generation = agent.metadata.generation.unwrap_or_default();
    let previous = AgentStatus { observed_generation, ..agent.status.clone()? };
    let mut status = status_without_session(&previous, gone, now)?;
    RequestedCommands { uid, spec: &agent.spec, now }.set_condition(&mut status, &previous.conditions);
    match agent.spec.access {
        Some(Access::Denied) => return Some(disconnected::access_denied(&status, AccessDenial::Denied, now)),
        Some(Access::Revoked) => return Some(disconnected::access_denied(&status, AccessDenial::Revoked, now)),
        Some(Access::Approved) | None => {}
    }
    let namespace = agent.namespace().unwrap_or_default();
    let status = match_again(uid, &namespace, status, fleets, now);
    let fleet = status.fleet.as_deref().and_then(|fleet| fleets.fleet(&namespace, fleet));
    let is_approved = agent.spec.access.is_some();
    let waits = !is_approved && fleet.is_some_and(|fleet| fleet.enrollment.approval == Approval::Manual);
    Some(if waits {
        disconnected::pending(&status, &approval_command(&namespace, &uid), now)
    } else {
        disconnected::admitted(&status, fleet.map(|fleet| fleet.uid.as_str()), now)
    })
}

/// Returns the status of an agent without a session, or `None` while a replica owns the status.
fn status_without_session(
    previous: &AgentStatus,
    gone: &BTreeSet<HolderIdentity>,
    now: Timestamp,
) -> Option<AgentStatus> {
    let connection = previous.connection.as_ref()?;
    let owner = HolderIdentity::new(&connection.replica, &connection.incarnation);
    if disconnected::is_handed_over(previous) {
        Some(previous.clone())
    } else {
        gone.contains(&owner).then(|| disconnected::replica_gone(previous, now))
    }
}

/// Matches the agent again with the fleets in its namespace, and returns the resulting status.
fn match_again(
    uid: InstanceUid,
    namespace: &str,
    status: AgentStatus,
    fleets: &FleetSnapshot,
    now: Timestamp,
) -> AgentStatus {
    // This version cannot tell which fleets an identity from a newer version can join, so the status stays as it is.
    let recorded = status.connection.as_ref().and_then(|connection| Identity::parse(&connection.identity));
    let Some(identity) = recorded else { return status };
    let attributes = record_from_status(&status).description;
    let subject = AssignmentInput {
        uid,
        client: EnrollingClient::recorded(&identity),
        attributes: attributes.as_ref(),
        former_attributes: None,
        namespace: Some(namespace),
        received: Received::Nothing,
        known_configs: &[],
    };
    let is_matched = is_true(&status.conditions, ConditionType::Matched);
    // The Secret with the effective configuration is deleted together with the previous fleet.
    let without_secret = |status| disconnected::with_effective_config_detail(status, EffectiveConfigDetail::Hash);
    match fleets.select(&subject) {
        // An agent moves to another namespace only when it connects again.
        Ok((fleet, _)) if fleet.namespace == namespace => {
            let is_same_fleet = is_matched && status.fleet.as_ref() == Some(&fleet.name);
            let status = if is_same_fleet {
                status
            } else {
                without_secret(disconnected::matched(&status, &fleet.name, &fleet.uid, now))
            };
            disconnected::with_effective_config_detail(status, fleet.effective_config)
        }
        Ok(_) | Err(_) if is_matched => without_secret(disconnected::unmatched(&status, now)),
        Ok(_) | Err(_) => status,
    }
}

#[cfg(test)]
mod tests;
