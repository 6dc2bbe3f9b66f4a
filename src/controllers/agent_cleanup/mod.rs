//! Cleans up after agents and replicas that are gone: updates or deletes the objects of disconnected agents, and
//! deletes unused Secrets and expired Leases. [`plan`] decides which tasks are due, and this module executes them.

pub mod plan;
mod reconcile;

use std::{collections::BTreeSet, fmt::Debug, sync::Arc};

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{coordination::v1::Lease, core::v1::Secret},
};
use kube::{
    Api, Resource, ResourceExt,
    api::{Patch, PatchParams},
};
use opamp::InstanceUid;
use serde::de::DeserializeOwned;
use serde_json::json;

use self::plan::{CleanupResult, CleanupTask, DueCleanup};
use super::{
    Context,
    apply::{if_unchanged, patch_status},
};
use crate::{
    agent_status::{
        agent_summary::AgentSummary,
        disconnected::{self, AccessDenial},
        encoding::approval_command,
        from_status::record_from_status,
        merge_patch::serialized_difference,
    },
    api::{
        FIELD_MANAGER, FLEET_LABEL,
        agent::{Access, Agent, AgentStatus},
        agent_fleet::EffectiveConfigDetail,
        condition::{ConditionStatus, ConditionType, find},
        enrollment::Approval,
        identity::Identity,
    },
    fleets::{Assignment, AssignmentInput, Catalog, EnrollingClient},
    kubernetes::{
        ObjectKey, RequestError,
        leases::{HolderIdentity, Incarnation},
    },
};

/// Maximum number of concurrent cleanup tasks.
const MAX_CONCURRENT_TASKS: usize = 8;

/// Executes cleanup tasks, within the write budget that this replica's bridge shares. Failed tasks become due again.
pub(super) async fn run_cleanup(context: Arc<Context>, due: DueCleanup) -> CleanupResult {
    let DueCleanup { tasks, gone_replicas } = due;
    let (context, gone) = (&*context, &gone_replicas);
    let results = stream::iter(tasks).map(|task| async move {
        let result = match &task {
            CleanupTask::Delete(agent) => delete::<Agent>(context, &task.object(), &agent.resource_version).await,
            CleanupTask::UpdateStatus(agent) => update_disconnected(context, agent, gone).await,
            CleanupTask::DeleteLease(lease, version) => delete::<Lease>(context, lease, version).await,
            CleanupTask::DeleteEffectiveConfig(it) => delete::<Secret>(context, &it.key, &it.version).await,
        };
        (task, result)
    });
    collect_results(results.buffer_unordered(MAX_CONCURRENT_TASKS).collect().await)
}

/// Sorts the results. A task counts as refused only if the API server has rejected its request, not if the server was
/// overloaded or unreachable.
fn collect_results(results: Vec<(CleanupTask, Result<(), RequestError>)>) -> CleanupResult {
    let mut cleanup = CleanupResult::default();
    let mut first_refusal = None;
    for (task, result) in results {
        match result {
            Ok(()) => cleanup.done.push(task.object()),
            Err(error) if error.is_outdated() => {}
            Err(error @ (RequestError::Refused(_) | RequestError::Uncertain(_))) => {
                cleanup.refused.push(task.object());
                first_refusal.get_or_insert_with(|| (task.object(), error));
            }
            Err(error) => tracing::debug!(object = %task.object(), %error, "cleanup task failed; retrying"),
        }
    }
    if let Some((object, error)) = first_refusal {
        let refused = cleanup.refused.len();
        tracing::warn!(refused, %object, %error, "cannot clean up objects; this line shows the first");
    }
    cleanup
}

/// Deletes an object, unless it has changed since it was seen.
async fn delete<K>(context: &Context, object: &ObjectKey, version: &str) -> Result<(), RequestError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(context.client.clone(), &object.namespace);
    context.requests.write(api.delete(&object.name, &if_unchanged(version.to_owned()))).await?;
    tracing::debug!(kind = %K::kind(&()), %object, "deleted an object that is no longer needed");
    Ok(())
}

/// Reads an Agent object and updates its status, because its last owner can no longer do so. Reading it first ensures
/// that it has no new owner.
async fn update_disconnected(
    context: &Context,
    agent: &AgentSummary,
    gone: &BTreeSet<HolderIdentity>,
) -> Result<(), RequestError> {
    let api: Api<Agent> = Api::namespaced(context.client.clone(), &agent.namespace);
    let found = context.requests.send(api.get(&agent.uid.to_string())).await?;
    let previous = found.status.clone().unwrap_or_default();
    let status = status_of_disconnected(agent.uid, &found, gone, &context.catalog.load(), Timestamp::now());
    let Some(status) = status else { return Ok(()) };
    let found = relabel(context, &api, found, status.fleet.as_deref()).await?;
    let Some(difference) = serialized_difference(&previous, &status) else { return Ok(()) };
    context.requests.write(patch_status(&context.client, &found, difference)).await.map(|_| ())
}

/// Updates the label that names the agent's fleet, or removes it if no fleet selects the agent. This needs a separate
/// patch, because a patch of the status cannot change labels.
async fn relabel(
    context: &Context,
    api: &Api<Agent>,
    mut found: Agent,
    fleet: Option<&str>,
) -> Result<Agent, RequestError> {
    if found.labels().get(FLEET_LABEL).map(String::as_str) == fleet {
        return Ok(found);
    }
    let metadata = json!({"resourceVersion": found.resource_version(), "labels": {FLEET_LABEL: fleet}});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    let parameters = PatchParams::apply(FIELD_MANAGER);
    let response = context.requests.write(api.patch_metadata(&found.name_any(), &parameters, &patch)).await?;
    found.metadata.resource_version = response.metadata.resource_version;
    Ok(found)
}

/// Returns the status that the leader writes for an agent, or `None` while a replica owns the status.
fn status_of_disconnected(
    uid: InstanceUid,
    agent: &Agent,
    gone: &BTreeSet<HolderIdentity>,
    catalog: &Catalog,
    now: Timestamp,
) -> Option<AgentStatus> {
    // The new status describes the spec that was read.
    let observed_generation = agent.metadata.generation.unwrap_or_default();
    let previous = AgentStatus { observed_generation, ..agent.status.clone()? };
    let status = status_without_session(&previous, gone, now)?;
    match agent.spec.access {
        Some(Access::Denied) => return Some(disconnected::access_denied(&status, AccessDenial::Denied, now)),
        Some(Access::Revoked) => return Some(disconnected::access_denied(&status, AccessDenial::Revoked, now)),
        Some(Access::Approved) | None => {}
    }
    let namespace = agent.namespace().unwrap_or_default();
    let status = match_again(uid, &namespace, status, catalog, now);
    let fleet = status.fleet.as_deref().and_then(|fleet| catalog.fleet(&namespace, fleet));
    let waits = agent.spec.access.is_none() && fleet.is_some_and(|fleet| fleet.enrollment.approval == Approval::Manual);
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
    let owner = HolderIdentity {
        replica: connection.replica.clone(),
        incarnation: Incarnation::from_text(connection.incarnation.as_str()),
    };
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
    catalog: &Catalog,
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
        namespace: Some(namespace),
    };
    let is_matched =
        find(&status.conditions, ConditionType::Matched).is_some_and(|it| it.status == ConditionStatus::True.as_str());
    // The Secret with the effective configuration is deleted together with the previous fleet.
    let without_secret = |status| disconnected::with_effective_config_detail(status, EffectiveConfigDetail::Hash);
    match catalog.assign(&subject) {
        // An agent moves to another namespace only when it connects again.
        Assignment::Matched(fleet, _) if fleet.namespace == namespace => {
            let is_same_fleet = is_matched && status.fleet.as_ref() == Some(&fleet.name);
            let status = if is_same_fleet {
                status
            } else {
                without_secret(disconnected::matched(&status, &fleet.name, &fleet.uid, now))
            };
            disconnected::with_effective_config_detail(status, fleet.effective_config)
        }
        Assignment::Matched(..) | Assignment::Unmatched(_) if is_matched => {
            without_secret(disconnected::unmatched(&status, now))
        }
        Assignment::Matched(..) | Assignment::Unmatched(_) => status,
    }
}

#[cfg(test)]
mod tests;
