//! Publishes the trusted CAs in each namespace with a fleet, because a pod can mount only ConfigMaps of its namespace.
//!
//! A copy stays when the last fleet is deleted, so that pods can start while a user replaces the fleet.

use std::{collections::BTreeSet, mem, time::Duration};

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Resource as _, ResourceExt as _};
use opamp_operator_api::secrets::CA_NAME;
use tokio::sync::broadcast;
use tokio_stream::wrappers::{BroadcastStream, WatchStream};

use crate::{
    certificates::{CA_KEY, config_maps::config_map, pem::write_certificates, post_parameters},
    controllers::{
        context::{Context, LeaderContext},
        inputs::watches::InputKey,
        keyed_controller,
    },
    kubernetes::RequestError,
};

/// Annotation with the namespace of the operator that maintains a copy.
const SOURCE_ANNOTATION: &str = "opamp.dev/copied-from";
/// Retry delay after a failed request. It is short, because pods may wait for the ConfigMap.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Retry delay if an admin must act first.
const ADMIN_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maintains the copies until the future is dropped. `changes` announces changed objects of all kinds.
pub(in crate::controllers) async fn run(context: &LeaderContext, changes: broadcast::Receiver<InputKey>) {
    let mut known = BTreeSet::new();
    let first_fleets = WatchStream::new(context.replica.fleet_cache.generation()).map(move |_| {
        let previous = mem::replace(&mut known, namespaces(context));
        &known - &previous
    });
    let changed_copies = BroadcastStream::new(changes).map(|change| match change {
        Ok((kind, key)) if kind == ConfigMap::kind(&()) && key.name == CA_NAME => [key.namespace].into(),
        Ok(_) => BTreeSet::new(),
        // The receiver has missed changes.
        Err(_) => namespaces(context),
    });
    let new_ca = WatchStream::new(context.replica.certificates.ca.subscribe()).map(|_| namespaces(context));
    let triggers = stream::select_all([first_fleets.boxed(), changed_copies.boxed(), new_ca.boxed()]);
    keyed_controller::run(triggers.flat_map(stream::iter).boxed(), |namespace| reconcile(namespace, context)).await;
}

/// Returns the namespaces that need a copy.
fn namespaces(context: &LeaderContext) -> BTreeSet<String> {
    let needs_copy = |namespace: &String| *namespace != context.replica.namespace && context.scope.contains(namespace);
    context.replica.fleet_cache.load().iter().map(|fleet| fleet.namespace.clone()).filter(needs_copy).collect()
}

/// Updates the copy in one namespace. Returns when to try again.
async fn reconcile(namespace: String, context: &LeaderContext) -> Option<Duration> {
    let ca = context.replica.certificates.ca.borrow().clone()?;
    if !namespaces(context).contains(&namespace) {
        return None;
    }
    let error = publish(&namespace, write_certificates(&ca.trusted.bundle), &context.replica).await.err()?;
    if matches!(error, RequestError::Refused(_)) {
        tracing::warn!(
            namespace,
            %error,
            "cannot publish ConfigMap {CA_NAME}; check the namespace's quota, and the chart values rbac.create and watchNamespaces"
        );
        return Some(ADMIN_RETRY_DELAY);
    }
    tracing::debug!(namespace, %error, "cannot publish ConfigMap {CA_NAME}; retrying");
    Some(RETRY_DELAY)
}

async fn publish(namespace: &str, bundle: String, context: &Context) -> Result<(), RequestError> {
    let api = Api::<ConfigMap>::namespaced(context.client.clone(), namespace);
    let requests = &context.requests;
    let Some(mut found) = requests.send_after_pause(api.get_opt(CA_NAME)).await? else {
        let copy =
            config_map(CA_NAME, namespace, &[(SOURCE_ANNOTATION, context.namespace.clone())], &[(CA_KEY, bundle)]);
        return requests.send_after_pause(api.create(&post_parameters(), &copy)).await.map(drop);
    };
    if found.data.as_ref().and_then(|data| data.get(CA_KEY)) == Some(&bundle) {
        return Ok(());
    }
    if found.annotations().get(SOURCE_ANNOTATION) != Some(&context.namespace) {
        tracing::warn!(namespace, "ConfigMap {CA_NAME} is not from this operator; delete it to get the operator's CA");
        return Ok(());
    }
    found.data.get_or_insert_default().insert(CA_KEY.into(), bundle);
    requests.send_after_pause(api.replace(CA_NAME, &post_parameters(), &found)).await.map(drop)
}
