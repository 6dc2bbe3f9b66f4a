//! The writes that several controllers share.
//!
//! The status of objects that users create does not wait for the write budget, because there are few of them and all
//! agents depend on them.

use kube::{
    Api, Client, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    runtime::controller::Action,
};
use opamp_operator_api::{FIELD_MANAGER, ObjectKey};
use opamp_operator_core::status_update::StatusUpdate;
use serde_json::{Value, json};

use super::{
    context::Context,
    runtime::{RESYNC_INTERVAL, ReconcileError, ReconcileResult, ReconciledObjects},
};
use crate::kubernetes::Watchable;

impl<K: Watchable, R: Send + Sync + 'static> ReconciledObjects<K, R> {
    /// Applies a plan that changes only the status.
    pub async fn apply(&self, object: &K, update: Option<StatusUpdate>, context: &Context) -> ReconcileResult {
        self.check_write_interval(&ObjectKey::of(object))?;
        let Some(update) = update else { return Ok(Action::requeue(RESYNC_INTERVAL)) };
        self.finish_write(object, update_status(object, update, context).await.map(drop))
    }
}

/// Writes the status of an object, then its events. Returns the updated object.
pub async fn update_status<K: Watchable>(
    object: &K,
    update: StatusUpdate,
    context: &Context,
) -> Result<K, ReconcileError> {
    let StatusUpdate { patch, events } = update;
    let written = context.requests.send_after_pause(patch_status(&context.client, object, patch)).await?;
    context.publisher.publish(&object.object_ref(&()), events).await;
    Ok(written)
}

/// Patches the status of an object, unless the object has changed since it was read.
pub async fn patch_status<K: Watchable>(client: &Client, object: &K, status: Value) -> kube::Result<K> {
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
    api.patch_status(&object.name_any(), &PatchParams::apply(FIELD_MANAGER), &Patch::Merge(patch)).await
}

/// Deletes an object, unless it was replaced or has changed. The API server never uses a `resourceVersion` twice.
pub async fn delete<K: Watchable>(client: &Client, object: &ObjectKey, version: &str) -> kube::Result<()> {
    let preconditions = Preconditions { resource_version: Some(version.into()), uid: None };
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace);
    api.delete(&object.name, &DeleteParams::default().preconditions(preconditions)).await?;
    tracing::debug!(kind = %K::kind(&()), %object, "deleted an object that is no longer needed");
    Ok(())
}
