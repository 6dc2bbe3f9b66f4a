//! Runs the cleanup rounds.

use std::{
    collections::{BTreeSet, HashSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Pod, Secret},
};
use kube::{
    Api, ResourceExt as _,
    api::{Patch, PatchParams},
    runtime::reflector::ObjectRef,
};
use opamp_operator_api::{
    FIELD_MANAGER, FLEET_LABEL, ObjectKey,
    agent::Agent,
    agent_fleet::{AgentFleet, Retention},
};
use opamp_operator_core::{agent_summary::AgentSummary, merge_patch::serialized_difference};
use opamp_server::now;
use serde_json::json;
use tokio::time::timeout;

use super::{
    disconnected_status::status_of_disconnected,
    plan::{CleanupPlanner, CleanupTask, DueCleanup, owner, returns_to_reserve},
};
use crate::{
    agents::{
        retention::{RetentionPeriod, shortened_near_limit},
        writer::object_limit::RESERVE_PER_NAMESPACE,
    },
    controllers::{
        apply::{delete, patch_status},
        context::{Context, LeaderContext},
    },
    kubernetes::{RequestError, leases::HolderIdentity},
};

/// Delay after a round without tasks.
const IDLE_DELAY: Duration = Duration::from_secs(5);
/// Delay after a round with tasks. By then, the watch has normally shown their results.
const BUSY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of tasks in one round. Rounds are short, so that the next one can consider recent changes.
const MAX_TASKS_PER_ROUND: usize = 200;
/// Maximum number of concurrent tasks.
const MAX_CONCURRENT_TASKS: usize = 8;

/// Runs the controller until the future is dropped. A change of a fleet starts the next round at once.
pub async fn run(context: &LeaderContext) {
    let replica = &context.replica;
    let mut planner = CleanupPlanner::default();
    let mut fleets = replica.fleet_cache.generation();
    loop {
        let due = plan_round(&mut planner, context);
        let delay = if due.tasks.is_empty() { IDLE_DELAY } else { BUSY_DELAY };
        apply(due, &mut planner, replica).await;
        let _ = timeout(delay, fleets.changed()).await;
    }
}

fn plan_round(planner: &mut CleanupPlanner, context: &LeaderContext) -> DueCleanup {
    let now = now().instant;
    let agents = context.replica.agents.all();
    let mut liveness = context.replica.replicas.lock();
    if !liveness.is_listed() {
        liveness.record_outage(now);
    }
    planner.update_matching_rules(&context.replica.fleet_cache.load(), &agents);
    let retention = |agent: &AgentSummary| retention_period(agent, agents.len(), context);
    let mut due = planner.due_tasks(&agents, &mut liveness, retention, (now, opamp_server::now().wall));
    drop(liveness);
    // In a large fleet, an object may not show yet that its agent is back. Its new replica will write it.
    let table = &context.replica.table;
    due.tasks.retain(|task| !matches!(task, CleanupTask::UpdateStatus(agent) if table.is_connected(agent.uid)));
    let abandoned = agents.iter().filter(|agent| table.is_abandoned(agent) && !table.is_connected(agent.uid));
    due.tasks.extend(abandoned.cloned().map(CleanupTask::Disconnect));
    let is_reserve_full =
        |namespace: &str| context.replica.agents.counts(namespace).from_reserve >= RESERVE_PER_NAMESPACE;
    due.tasks.extend(returns_to_reserve(
        &agents,
        is_reserve_full,
        &context.replica.fleet_cache.load(),
        opamp_server::now().wall,
    ));
    // Until all Secrets are listed, it is unknown which of them are unused.
    if let Some(stored) = context.replica.effective_configs.stored() {
        let named: HashSet<(&str, &str)> =
            agents.iter().filter_map(|agent| Some((&*agent.namespace, agent.effective_config.as_deref()?))).collect();
        let is_named = |key: &ObjectKey| named.contains(&(key.namespace.as_str(), key.name.as_str()));
        let unused = planner.unused_effective_configs.due(stored, is_named, now);
        due.tasks.extend(unused.into_iter().map(CleanupTask::DeleteEffectiveConfig));
    }
    planner.skip_refused(&mut due.tasks, now);
    due.tasks.truncate(MAX_TASKS_PER_ROUND);
    planner.record_start(&due.tasks, now);
    due
}

/// Returns how long the last fleet of an agent keeps its object. If the fleet no longer exists, the default applies.
fn retention_period(agent: &AgentSummary, objects: usize, context: &LeaderContext) -> RetentionPeriod {
    if !context.scope.contains(&agent.namespace) {
        // The leader cannot read the fleet.
        return RetentionPeriod::Always;
    }
    let is_back = context.replica.table.is_connected(agent.uid);
    if is_back || context.replica.fleet_cache.load().rollout_needs(&agent.facts) {
        return RetentionPeriod::Always;
    }
    let name = agent.facts.fleet.as_ref().or(agent.last_fleet.as_ref());
    let fleet = name.and_then(|name| context.fleets.store.get(&ObjectRef::new(name).within(&agent.namespace)));
    // An update may have disconnected the agent. The rollout and the user who investigates it need the object.
    let has_update = fleet.as_ref().is_some_and(|fleet| has_unfinished_update(agent, fleet));
    let configured = fleet.map_or_else(|| Retention::default().period(), |fleet| fleet.spec.retention.period());
    let period = if has_update && !agent.facts.said_goodbye() {
        RetentionPeriod::Always
    } else {
        configured.map_or(RetentionPeriod::Always, RetentionPeriod::For)
    };
    if is_near_limit(objects, context.replica.max_agents) { shortened_near_limit(agent, period) } else { period }
}

/// Returns whether the agent was offered an update that has not become the current revision of its fleet.
fn has_unfinished_update(agent: &AgentSummary, fleet: &AgentFleet) -> bool {
    let Some(status) = &fleet.status else { return false };
    let Some(revision) = &agent.facts.revision else { return false };
    status.update_revision != status.current_revision && status.update_revision.as_deref() == Some(&*revision.hash)
}

/// Returns whether at least 90 % of the permitted Agent objects exist.
fn is_near_limit(agents: usize, max_agents: usize) -> bool {
    agents >= max_agents - max_agents / 10
}

/// Executes tasks, within the write budget that this replica's bridge shares. Failed tasks become due again.
async fn apply(DueCleanup { tasks, gone_replicas }: DueCleanup, planner: &mut CleanupPlanner, context: &Context) {
    let Context { client, requests, .. } = context;
    let gone = &gone_replicas;
    let results = stream::iter(tasks).map(|task| async move {
        let key = task.object();
        let result = match &task {
            CleanupTask::Delete(agent) => requests.write(delete::<Agent>(client, &key, &agent.resource_version)).await,
            CleanupTask::DeleteIfPodIsGone(agent) => delete_if_pod_is_gone(context, agent, &key).await,
            CleanupTask::UpdateStatus(agent) => update_disconnected(context, agent, gone).await,
            CleanupTask::Disconnect(agent) => {
                update_disconnected(context, agent, &owner(agent).into_iter().collect()).await
            }
            CleanupTask::DeleteLease(_, version) => requests.write(delete::<Lease>(client, &key, version)).await,
            CleanupTask::DeleteEffectiveConfig(secret) => {
                requests.write(delete::<Secret>(client, &key, &secret.version)).await
            }
        };
        (key, result)
    });
    let mut refused = Vec::new();
    for (object, result) in results.buffer_unordered(MAX_CONCURRENT_TASKS).collect::<Vec<_>>().await {
        match result {
            Ok(()) => planner.record_success(&object),
            Err(error @ (RequestError::Refused(_) | RequestError::Uncertain(_))) => refused.push((object, error)),
            Err(error) => tracing::debug!(%object, %error, "cleanup task failed; retrying"),
        }
    }
    if let Some((object, error)) = refused.first() {
        tracing::warn!(refused = refused.len(), %object, %error, "cannot clean up objects; this line shows the first");
    }
    refused.into_iter().for_each(|(object, _)| planner.record_refusal(object, now().instant));
}

/// Deletes an Agent object if its pod was deleted or replaced. Keeps it if the pod's namespace is not served, because the
/// operator cannot read pods there.
async fn delete_if_pod_is_gone(context: &Context, agent: &AgentSummary, key: &ObjectKey) -> Result<(), RequestError> {
    let Some(pod) = agent.pod().filter(|pod| context.scope.contains(&pod.namespace)) else { return Ok(()) };
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &pod.namespace);
    let found = context.requests.send_after_pause(pods.get_metadata_opt(&pod.name)).await?;
    if found.is_some_and(|found| found.metadata.uid.as_ref() == Some(&pod.uid)) {
        return Ok(());
    }
    context.requests.write(delete::<Agent>(&context.client, key, &agent.resource_version)).await
}

/// Reads an Agent object and updates its status, because its last owner can no longer do so. Reading it first ensures
/// that it has no new owner.
async fn update_disconnected(
    context: &Context,
    agent: &AgentSummary,
    gone: &BTreeSet<HolderIdentity>,
) -> Result<(), RequestError> {
    let api: Api<Agent> = Api::namespaced(context.client.clone(), &agent.namespace);
    let mut found = context.requests.send(api.get(&agent.uid.to_string())).await?;
    if agent.inherits_revocation() {
        found.spec.access = agent.access;
    }
    let previous = found.status.clone().unwrap_or_default();
    let status = status_of_disconnected(agent.uid, &found, gone, &context.fleet_cache.load(), opamp_server::now().wall);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_shortened_only_near_the_limit() {
        for (agents, max_agents, expected) in [
            (0, 5, false),
            (4, 5, false),
            (5, 5, true),
            (8, 10, false),
            (9, 10, true),
            (89, 100, false),
            (90, 100, true),
        ] {
            assert_eq!(is_near_limit(agents, max_agents), expected, "{agents} of {max_agents}");
        }
    }
}
