//! Reads what a plan needs from the cluster. Only a missing permission leaves a gap, which the plan then reports.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Resource as _, ResourceExt as _,
    api::{ApiResource, DynamicObject},
};
use opamp_operator_api::{
    ObjectKey,
    agent::{Agent, COMPONENTS_CONFIG_MAP},
    agent_fleet::AgentFleet,
    crds,
};
use opamp_operator_core::{
    fleets::fleet::RevisionReferences,
    forecast::{ClusterChange, FleetEdit},
    revisions::references::SourceKind,
};
use serde_json::{Value, json};

use super::overlay::{StoredNamespace, is_source};
use crate::{
    cluster::{Cluster, get_opt, list, list_with_skipped},
    diff::load,
    status::omitted_members,
    table::{lacks_objects, members_without_object},
    validate::manifest::Manifest,
};

/// Reads the resources of a namespace, and what they and the files refer to. Returns `None` if it does not matter.
pub(super) async fn namespace(
    name: &str,
    manifests: &[Manifest<'_>],
    cluster: &Cluster<'_>,
    notes: &mut Vec<String>,
) -> Result<Option<StoredNamespace>> {
    let objects = if manifests.iter().any(Manifest::is_opamp_resource) {
        resources(name, cluster).await?
    } else if !manifests.iter().any(is_source) {
        return Ok(None);
    } else if let Some(objects) = permitted(resources(name, cluster).await)? {
        objects
    } else {
        notes.push(format!("You may not list the resources of opamp.dev in {name}. The plan omits this namespace."));
        return Ok(None);
    };
    let mut stored = StoredNamespace { objects, unreadable: BTreeSet::new() };
    for (kind, source) in stored.referenced_sources(manifests) {
        let resource = match kind {
            SourceKind::ConfigMap => ApiResource::erase::<ConfigMap>(&()),
            SourceKind::Secret => ApiResource::erase::<Secret>(&()),
        };
        let api = Api::<DynamicObject>::namespaced_with(cluster.client.clone(), name, &resource);
        match permitted(get_opt(&api, &source).await)? {
            Some(found) => stored.objects.extend(found.map(|object| json!(object))),
            None => stored.unreadable.extend([(kind, source)]),
        }
    }
    Ok(Some(stored))
}

/// Lists the objects of all kinds that users write.
async fn resources(namespace: &str, cluster: &Cluster<'_>) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for names in crds::all().into_iter().map(|it| it.spec.names).filter(|names| names.kind != Agent::kind(&())) {
        let resource = ApiResource { kind: names.kind, plural: names.plural, ..ApiResource::erase::<AgentFleet>(&()) };
        let api = Api::<DynamicObject>::namespaced_with(cluster.client.clone(), namespace, &resource);
        let listed = list_with_skipped(&api, "").await.with_context(|| format!("cannot list {}", resource.plural))?;
        // Without it, the plan would take the object in the files for a new one.
        if let Some(object) = listed.skipped.into_iter().next() {
            bail!(object);
        }
        objects.extend(listed.objects.iter().map(|object| json!(object)));
    }
    Ok(objects)
}

/// Adds the agents and their components. If agents may move, adds the agents and fleets of all namespaces.
pub(super) async fn agents(change: &mut ClusterChange, cluster: &Cluster<'_>, notes: &mut Vec<String>) -> Result<()> {
    let mut apis: Vec<Api<Agent>> =
        change.inputs.keys().map(|it| Api::namespaced(cluster.client.clone(), it)).collect();
    if change.fleets.iter().any(FleetEdit::may_move_agents) {
        if let Some((agents, fleets)) = cluster.everywhere().await?.zip(cluster.everywhere::<AgentFleet>().await?) {
            let mut fleets = list(&fleets, "").await?;
            fleets.retain(|fleet| !change.inputs.contains_key(&fleet.namespace().unwrap_or_default()));
            change.fleets.extend(fleets.into_iter().map(|after| FleetEdit { before: Some(after.clone()), after }));
            apis = vec![agents];
        } else {
            notes.push(
                "You may not list agents and fleets in all namespaces. The plan omits agents that have never had a \
                 fleet, and moves between namespaces."
                    .into(),
            );
        }
    }

    for api in apis {
        change.agents.extend(list(&api, "").await?);
    }
    add_members_without_object(change, cluster, notes).await;
    for namespace in change.agents.iter().filter_map(Agent::namespace).collect::<BTreeSet<_>>() {
        let api = Api::<ConfigMap>::namespaced(cluster.client.clone(), &namespace);
        let found = permitted(get_opt(&api, COMPONENTS_CONFIG_MAP).await)?.flatten();
        change.components.insert(namespace, found.and_then(|object| object.data).unwrap_or_default());
    }
    Ok(())
}

async fn add_members_without_object(change: &mut ClusterChange, cluster: &Cluster<'_>, notes: &mut Vec<String>) {
    let existing = change.fleets.iter().filter_map(|edit| edit.before.as_ref());
    let incomplete: Vec<_> = existing.filter(|fleet| lacks_objects(fleet)).collect();
    if incomplete.is_empty() {
        return;
    }
    match members_without_object(&incomplete, cluster).await {
        Ok(excerpt) => {
            if let Some(gap) = excerpt.gap() {
                notes.push(format!("The plan may omit agents without an object, because {gap}."));
            }
            let mut agents = excerpt.agents;
            // An agent may have got its object in between.
            let listed: BTreeSet<_> = change.agents.iter().map(ObjectKey::of).collect();
            agents.retain(|agent| !listed.contains(&ObjectKey::of(agent)));
            if change.fleets.iter().any(FleetEdit::may_move_agents) {
                notes
                    .push(format!("The plan assumes that {} agents without an object keep their fleet.", agents.len()));
            }
            change.agents.extend(agents);
        }
        Err(error) => {
            notes.extend(incomplete.into_iter().filter_map(omitted_members));
            notes.push(format!("The leader knows them, but: {error:#}"));
        }
    }
}

/// Adds the offered and the pinned revisions. The forecast makes an assumption about those that are missing.
pub(super) async fn revisions(change: &mut ClusterChange, cluster: &Cluster<'_>) -> Result<()> {
    for FleetEdit { after: fleet, .. } in &change.fleets {
        for hash in RevisionReferences::of(fleet).distinct().chain(&fleet.spec.revision) {
            match permitted(load(hash, fleet, cluster).await) {
                Err(error) if error.is::<kube::Error>() => return Err(error),
                loaded => change.revisions.extend(loaded.unwrap_or_default()),
            }
        }
    }
    Ok(())
}

/// Returns `None` if the user lacks the permission.
fn permitted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 403) => Ok(None),
        result => result.map(Some),
    }
}
