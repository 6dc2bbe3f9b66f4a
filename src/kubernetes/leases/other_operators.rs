//! Warns about a second operator that also serves all namespaces. Each has its own CA, and both lead.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client, ResourceExt as _, api::ListParams};
use tokio::time::sleep;

use super::{decide::LEASE_DURATION, leader_election::LEADER_LEASE};
use crate::kubernetes::describe;

/// How often the operator looks for others.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3600);

/// The `resourceVersion` of each leader's Lease, by namespace.
type Versions = BTreeMap<String, Option<String>>;

/// Looks for other operators at the start and then once an hour, forever. `own` is the operator's own namespace. There
/// is no warning if the operator may not list Leases in other namespaces.
pub async fn warn_of_others(client: Client, own: String) {
    let leases: Api<Lease> = Api::all(client);
    loop {
        match other_leaders(&leases, &own).await {
            Ok(others) => others.iter().for_each(|other| {
                tracing::warn!(
                    namespace = other,
                    "another operator runs in another namespace. Both serve all namespaces, each with its own CA. Stop one of them, or run both with the same --namespace"
                );
            }),
            Err(error) => tracing::debug!(error = describe(&error), "cannot search for other operators"),
        }
        sleep(SEARCH_INTERVAL).await;
    }
}

/// Returns the namespaces in which other operators lead.
async fn other_leaders(leases: &Api<Lease>, own: &str) -> Result<Vec<String>, kube::Error> {
    let before = foreign_leases(leases, own).await?;
    if before.is_empty() {
        return Ok(Vec::new());
    }
    sleep(LEASE_DURATION).await;
    let mut after = foreign_leases(leases, own).await?;
    // The Lease of a killed operator still exists but is not renewed.
    after.retain(|namespace, version| before.get(namespace) != Some(version));
    Ok(after.into_keys().collect())
}

async fn foreign_leases(leases: &Api<Lease>, own: &str) -> Result<Versions, kube::Error> {
    let parameters = ListParams::default().fields(&format!("metadata.name={LEADER_LEASE}"));
    let is_held = |lease: &Lease| lease.spec.as_ref().is_some_and(|spec| spec.holder_identity.is_some());
    let held = leases.list(&parameters).await?.into_iter().filter(is_held);
    let versions = held.filter_map(|lease| Some((lease.namespace()?, lease.resource_version())));
    Ok(versions.filter(|(namespace, _)| namespace != own).collect())
}

#[cfg(test)]
mod tests {
    use fake_api_server::ApiServer;
    use serde_json::{Value, json};

    use super::*;

    fn lease(namespace: &str, name: &str, holder: Option<&str>) -> Value {
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"holderIdentity": holder}})
    }

    #[tokio::test(start_paused = true)]
    async fn finds_active_operators_in_other_namespaces() {
        let server = ApiServer::default();
        server.put("leases", lease("killed", LEADER_LEASE, Some("b")));
        let renew = || {
            server.put("leases", lease("opamp-system", LEADER_LEASE, Some("a")));
            server.put("leases", lease("ended", LEADER_LEASE, None));
            server.put("leases", lease("default", LEADER_LEASE, Some("c")));
            server.put("leases", lease("kube-system", "kube-scheduler", Some("d")));
        };
        renew();
        let leases = Api::all(server.client());
        let (others, ()) = tokio::join!(other_leaders(&leases, "opamp-system"), async {
            sleep(LEASE_DURATION / 2).await;
            renew();
        });
        assert_eq!(others.expect("a list"), ["default"]);
    }
}
