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
    use std::{
        convert::Infallible,
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering},
        },
    };

    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Full;
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// Returns the Leases of four operators: this one, one that was killed, one that gave up the lead, and one that
    /// leads.
    fn leases(own: &'static str) -> Api<Lease> {
        let lists = Arc::new(AtomicU32::new(1));
        let lease = |namespace: &str, version: u32, holder: Option<&str>| -> Value {
            let metadata =
                json!({"name": "opamp-operator", "namespace": namespace, "resourceVersion": version.to_string()});
            json!({"metadata": metadata, "spec": {"holderIdentity": holder}})
        };
        let service = tower::service_fn(move |request: Request<Body>| {
            assert_eq!(request.uri().path(), "/apis/coordination.k8s.io/v1/leases");
            assert!(request.uri().query().is_some_and(|query| query.contains("metadata.name%3Dopamp-operator")));
            let version = lists.fetch_add(1, Ordering::Relaxed);
            let items = [
                lease(own, version, Some("a")),
                lease("killed", 1, Some("b")),
                lease("ended", version, None),
                lease("default", version, Some("c")),
            ];
            let list = json!({"metadata": {}, "items": items}).to_string();
            async move { Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(list)))) }
        });
        Api::all(Client::new(service, own))
    }

    #[tokio::test(start_paused = true)]
    async fn finds_active_operators_in_other_namespaces() {
        assert_eq!(other_leaders(&leases("opamp-system"), "opamp-system").await.expect("a list"), ["default"]);
    }
}
