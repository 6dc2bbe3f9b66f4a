//! Applies plans. This is the only module that writes fleets, RemoteConfigs, ConnectionSettings, revisions and
//! credentials.
//!
//! Every change of an existing object includes the `resourceVersion` that the plan was based on. If a leader was paused
//! and does not know yet that another replica leads, its writes fail instead of overwriting those of the new leader.
//!
//! These writes do not wait for the write budget, because there are few of them and all agents depend on them.

use k8s_openapi::{NamespaceResourceScope, api::core::v1::Secret};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    Context,
    agent_fleet::{credentials::CredentialsSecretChange, plan::AgentFleetPlan},
    inputs::StoredSecret,
    reconcile::Reconciled,
};
use crate::{
    api::{FIELD_MANAGER, agent_fleet::AgentFleet},
    controllers::status_update::StatusUpdate,
    kubernetes::{ApiRequests, RequestError, events::Publisher},
    revisions::revision::Revision,
};

/// Why a plan was not applied completely. The leader plans again, based on the new state.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A request has failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A Secret with a revision or with credentials cannot be stored until a user removes the cause. Contains the name
    /// of the Secret and the cause.
    #[error("cannot store Secret {0}: {1}")]
    NotStored(String, String),
}

impl ApplyError {
    /// Returns the error of a request to store a Secret. An error that may disappear on its own stays as it is.
    fn of_secret(name: String, error: RequestError) -> Self {
        match error {
            RequestError::Refused(_) | RequestError::Uncertain(_) => Self::NotStored(name, error.to_string()),
            error => Self::Request(error),
        }
    }

    /// Returns whether the plan was based on an outdated state.
    pub(super) fn is_outdated(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_outdated())
    }

    fn name_taken(name: String) -> Self {
        Self::NotStored(name, "it exists, but its content is not from the operator; delete it".into())
    }
}

/// Applies the plan for a fleet. Returns the updated fleet, if its status was written.
pub async fn apply_fleet(
    context: &Context,
    publisher: &Publisher,
    fleet: &AgentFleet,
    plan: AgentFleetPlan,
) -> Result<Option<AgentFleet>, ApplyError> {
    let AgentFleetPlan { credentials, create, status, mut obsolete, events } = plan;
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &fleet.namespace().unwrap_or_default());
    // The credentials that a revision refers to must exist before the revision is offered. If only the value of a
    // credential has changed, this is the only write.
    match credentials {
        CredentialsSecretChange::Nothing => {}
        CredentialsSecretChange::Write(secret) => write_credentials(&context.requests, &secrets, &secret).await?,
        CredentialsSecretChange::Delete(secret) => obsolete.push(secret),
        CredentialsSecretChange::Blocked(name) => return Err(ApplyError::name_taken(name)),
    }
    // The revision must exist before the status names it, because replicas read it as soon as they see the name.
    if let Some(secret) = create {
        create_revision(&context.requests, &secrets, &secret).await?;
    }
    let written = apply_status(context, publisher, fleet, StatusUpdate { status, events }).await?;
    // The deletions come last, because the previous status may have named these Secrets.
    match delete_secrets(context, fleet, written.as_ref(), obsolete).await {
        Err(error) if written.is_none() => Err(error.into()),
        // A failed deletion must not hide that the status was written. The next plan contains only the deletions, and
        // reports the error.
        Ok(()) | Err(_) => Ok(written),
    }
}

/// Writes the planned status and events of an object. Returns the updated object, if its status was written.
pub(super) async fn apply_status<K: Reconciled>(
    context: &Context,
    publisher: &Publisher,
    object: &K,
    update: StatusUpdate,
) -> Result<Option<K>, ApplyError> {
    let StatusUpdate { status, events } = update;
    let written = match status {
        Some(status) => Some(context.requests.send(patch_status(&context.client, object, status)).await?),
        None => None,
    };
    publisher.publish(&object.object_ref(&()), events).await;
    Ok(written)
}

/// Patches the status of an object, unless the object has changed since it was read.
pub(super) async fn patch_status<K>(client: &Client, object: &K, status: Value) -> Result<K, kube::Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
    api.patch_status(&object.name_any(), &PatchParams::apply(FIELD_MANAGER), &Patch::Merge(patch)).await
}

async fn create_revision(requests: &ApiRequests, secrets: &Api<Secret>, secret: &Secret) -> Result<(), ApplyError> {
    let name = secret.name_any();
    match requests.send(secrets.create(&post_params(), secret)).await {
        Ok(_) => Ok(()),
        // The name is derived from the content. An earlier attempt or another leader has probably created the Secret.
        Err(RequestError::AlreadyExists) => {
            let found = requests.send(secrets.get(&name)).await?;
            let hash = |secret| Revision::from_secret(secret).ok().map(|(hash, _)| hash);
            if hash(&found) == hash(secret) { Ok(()) } else { Err(ApplyError::name_taken(name)) }
        }
        Err(error) => Err(ApplyError::of_secret(name, error)),
    }
}

/// Writes the Secret with credentials. If it has a `resourceVersion`, it replaces the existing one.
async fn write_credentials(requests: &ApiRequests, secrets: &Api<Secret>, secret: &Secret) -> Result<(), ApplyError> {
    let name = secret.name_any();
    let result = if secret.metadata.resource_version.is_some() {
        requests.send(secrets.replace(&name, &post_params(), secret)).await
    } else {
        // If the Secret exists by now, the watch will show it.
        requests.send(secrets.create(&post_params(), secret)).await
    };
    result.map(|_| ()).map_err(|error| ApplyError::of_secret(name, error))
}

/// Deletes Secrets of a fleet. `written` is the fleet, if its status was just written.
async fn delete_secrets(
    context: &Context,
    fleet: &AgentFleet,
    written: Option<&AgentFleet>,
    obsolete: Vec<StoredSecret>,
) -> Result<(), RequestError> {
    let namespace = fleet.namespace().unwrap_or_default();
    // The preconditions do not cover the fleet, so check that the fleet is unchanged.
    if written.is_none() && !obsolete.is_empty() {
        let api: Api<AgentFleet> = Api::namespaced(context.client.clone(), &namespace);
        let found = context.requests.send(api.get(&fleet.name_any())).await?;
        if found.resource_version() != fleet.resource_version() {
            return Err(RequestError::Conflict);
        }
    }
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &namespace);
    for StoredSecret { name, version } in obsolete {
        match context.requests.send(secrets.delete(&name, &if_unchanged(version))).await {
            Err(error) if !error.is_outdated() => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the options of a deletion that fails if the object was replaced or has changed. The API server never uses a
/// `resourceVersion` twice.
pub(super) fn if_unchanged(version: String) -> DeleteParams {
    let preconditions = Preconditions { resource_version: Some(version), uid: None };
    DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() }
}

fn post_params() -> PostParams {
    PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() }
}
