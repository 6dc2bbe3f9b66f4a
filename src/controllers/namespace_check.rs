//! Finds the namespaces of `--namespaces` that the operator may not read, so that they do not stop it for all others.
//!
//! The operator skips such a namespace until its next start. If it took a rejected list for an empty one instead, the
//! kinds would appear one after the other when the permission returns: a fleet could admit a denied agent whose object
//! is not listed yet.
//!
//! A new leader repeats the check if it cannot list its inputs, because a namespace can be deleted at any time.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, ListParams},
};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use tokio::time::timeout;

/// The time limit of the check. The operator answers no probes before it ends.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the namespaces in which the API server forbids a list that the operator needs to become ready. Returns none
/// if the server is unavailable, or if it also rejects the operator's own namespace, as it does while it starts.
pub async fn forbidden_namespaces(client: &Client, named: &[String], own: &str) -> BTreeSet<String> {
    let is_forbidden = async |namespace: &String| {
        let result = list(client, namespace).await;
        matches!(result, Err(kube::Error::Api(status)) if status.code == 403).then(|| namespace.clone())
    };
    let check = async {
        if named.is_empty() || list(client, own).await.is_err() {
            return BTreeSet::new();
        }
        join_all(named.iter().map(&is_forbidden)).await.into_iter().flatten().collect()
    };
    timeout(TIMEOUT, check).await.unwrap_or_default()
}

async fn list(client: &Client, namespace: &str) -> kube::Result<()> {
    for kind in [ApiResource::erase::<AgentFleet>, ApiResource::erase::<Agent>, ApiResource::erase::<Secret>] {
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind(&()));
        api.list_metadata(&ListParams::default().limit(1)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fake_api_server::{ApiServer, Reaction};
    use opamp_operator_api::crds;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn namespace_is_skipped_only_if_a_working_api_server_forbids_it() {
        for (case, path, code, expected) in [
            ("no RoleBinding", "/bank/", 403, &["bank"][..]),
            ("one permission is missing", "/bank/agents", 403, &["bank"]),
            ("another error", "/bank/", 503, &[]),
            ("the server forbids everything", "/", 403, &[]),
        ] {
            let server = ApiServer::with_kinds(crds::all());
            server.whenever(move |request| request.path.contains(path), Reaction::fail(code));
            let client = server.client();
            let forbidden = forbidden_namespaces(&client, &["shop".into(), "bank".into()], "opamp-system").await;
            assert_eq!(Vec::from_iter(forbidden), expected, "{case}");
        }
    }
}
