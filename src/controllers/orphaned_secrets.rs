//! Deletes the revisions, the history and the credentials of a fleet a week after the fleet.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
    core::PartialObjectMeta,
};
use opamp_operator_api::{FLEET_LABEL, ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::fleets::orphans::{DELETE_AFTER_ANNOTATION, KEPT_TYPES, OrphanAction, Owner, plan};
use opamp_server::now;
use serde_json::json;
use tokio::time::sleep;

use super::{apply::delete, context::LeaderContext, inputs::watches::object_ref};
use crate::kubernetes::RequestError;

/// The time between two searches. It hardly matters beside a week.
const INTERVAL: Duration = Duration::from_secs(600);

/// How many Secrets one request lists. The client lowers this if their metadata is large.
const PAGE_SIZE: u32 = 500;

/// Runs until the future is dropped.
pub async fn run(context: &LeaderContext) {
    loop {
        sleep(INTERVAL).await;
        for namespace in context.scope.parts() {
            for secret_type in KEPT_TYPES {
                if let Err(error) = sweep(namespace.as_deref(), secret_type, context).await {
                    tracing::warn!(%error, "cannot look for the Secrets of deleted fleets; retrying in 10 minutes");
                }
            }
        }
    }
}

/// Handles the Secrets of one type in a namespace, or in all.
async fn sweep(namespace: Option<&str>, secret_type: &str, context: &LeaderContext) -> Result<(), RequestError> {
    let client = context.replica.client.clone();
    let secrets: Api<Secret> = match namespace {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    };
    let mut page = ListParams::default().fields(&format!("type={secret_type}")).labels(FLEET_LABEL).limit(PAGE_SIZE);
    loop {
        let list = context.replica.requests.send_after_pause(secrets.list_metadata(&page)).await?;
        for secret in &list.items {
            // A policy in one namespace must not keep the Secrets of all others.
            if let Err(error) = follow(secret, context).await {
                tracing::warn!(secret = %ObjectKey::of(secret), %error, "cannot update the Secret of a deleted fleet");
            }
        }
        page.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok(());
        }
    }
}

async fn follow(secret: &PartialObjectMeta<Secret>, context: &LeaderContext) -> Result<(), RequestError> {
    let replica = &context.replica;
    let key = ObjectKey::of(secret);
    let Some(fleet) = secret.labels().get(FLEET_LABEL).filter(|name| !name.is_empty()) else { return Ok(()) };
    let is_known = context.fleets.store.get(&object_ref(&ObjectKey::new(&key.namespace, fleet))).is_some();
    let owner = if is_known { Owner::Exists } else { Owner::Gone };
    let annotation = secret.annotations().get(DELETE_AFTER_ANNOTATION).map(String::as_str);
    let version = secret.resource_version().unwrap_or_default();
    match plan(owner, annotation, now().wall) {
        None => Ok(()),
        Some(OrphanAction::Annotate(time)) => {
            let annotations = BTreeMap::from([(DELETE_AFTER_ANNOTATION, time.map(|time| format!("{time:.0}")))]);
            let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version, "annotations": annotations}}));
            let secrets: Api<Secret> = Api::namespaced(replica.client.clone(), &key.namespace);
            let parameters = PatchParams::default();
            replica.requests.send_after_pause(secrets.patch_metadata(&key.name, &parameters, &patch)).await.map(drop)
        }
        Some(OrphanAction::Delete) => {
            // The store lacks a fleet that was just created, or that this version cannot read.
            let fleets: Api<AgentFleet> = Api::namespaced(replica.client.clone(), &key.namespace);
            if replica.requests.send_after_pause(fleets.get_metadata_opt(fleet)).await?.is_some() {
                return Ok(());
            }
            replica.requests.send_after_pause(delete::<Secret>(&replica.client, &key, &version)).await
        }
    }
}
