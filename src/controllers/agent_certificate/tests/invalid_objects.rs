//! Tests that invalid Secrets and ConfigMaps do not cancel revocations.

use fake_api_server::ApiServer;
use serde_json::{Value, json};

use super::{Eligibility, KeyOrigin, api_server, controller::Bench, member, resources_of, uid};

async fn with_certificate(server: &ApiServer) -> Bench {
    let bench = Bench::start(server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    bench
}

/// Makes one value of an object invalid. Returns the valid object.
fn corrupt(server: &ApiServer, resource: &str, namespace: &str, name: &str, key: &str) -> Value {
    let valid = server.get(resource, namespace, name).unwrap();
    let mut invalid = valid.clone();
    invalid["data"][key] = json!("AAAA");
    server.put(resource, &invalid);
    valid
}

#[tokio::test(start_paused = true)]
async fn revocation_deletes_an_invalid_secret() {
    let server = api_server();
    let bench = with_certificate(&server).await;
    let name = bench.certificates.all()[0].key.name.clone();
    corrupt(&server, "secrets", "telemetry", &name, "tls.crt");
    bench.set(&resources_of([member(1, Eligibility::Revoked, KeyOrigin::Operator)]));
    bench.until("the Secret is deleted", |_| server.get("secrets", "telemetry", &name).is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn finalizer_keeps_a_revoked_agent_until_the_ca_is_repaired() {
    let server = api_server();
    let bench = with_certificate(&server).await;
    let valid = corrupt(&server, "secrets", "opamp-system", "opamp-ca", "tls.crt");
    bench.until("the CA is reported", |bench| bench.faults.borrow().authority.is_some()).await;
    bench.set(&resources_of([member(1, Eligibility::Revoked, KeyOrigin::Operator)]));
    let finalizers = || server.list("agents")[0]["metadata"]["finalizers"].clone();
    bench.until("the finalizer is added", |_| finalizers() == json!(["opamp.dev/revocation"])).await;
    server.put("secrets", &valid);
    bench.until("the finalizer is removed", |_| finalizers().is_null()).await;
    assert_eq!(bench.trust.snapshot().revocations().unwrap().revocations.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn new_leader_keeps_an_invalid_revocation_list_until_an_admin_deletes_it() {
    let server = api_server();
    drop(with_certificate(&server).await);
    corrupt(&server, "configmaps", "opamp-system", "opamp-crl", "revoked.json");
    let bench = Bench::start(&server, &resources_of([]));
    bench.until("the list is reported", |bench| bench.faults.borrow().authority.is_some()).await;
    assert_eq!(server.get("configmaps", "opamp-system", "opamp-crl").unwrap()["data"]["revoked.json"], "AAAA");
    server.delete("configmaps", "opamp-system", "opamp-crl");
    bench.until("a new list exists", |bench| bench.trust.snapshot().revocations().is_some()).await;
}
