//! Tests that a tenant gains nothing by naming the client CA of another tenant.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use opamp_operator_api::ObjectKey;
use serde_json::json;
use tokio::time::sleep;

use super::{TestAuthenticator, certificates::Ca, client, fleet, secret};
use crate::{
    authentication::client_ca::{Chain, ClientCas, FleetCa},
    certificates::{
        client_ca_owners::OWNERS_NAME, client_verifier::TrustedIssuer, config_maps::config_map, tests::at,
        trust_store::TrustStore,
    },
};

/// Starts with a Secret in `telemetry` and one in `bank`, which no fleet names yet.
async fn bench(telemetry: &Ca, bank: &Ca) -> TestAuthenticator {
    bench_with(&telemetry.pem, &bank.pem).await
}

async fn bench_with(telemetry: &str, bank: &str) -> TestAuthenticator {
    let secret = |namespace, pem: &str| secret(namespace, "ca", "Opaque", &json!({}), &json!({"ca.crt": pem}));
    TestAuthenticator::new(Vec::new(), vec![secret("telemetry", telemetry), secret("bank", bank)]).await
}

/// Lets the fleets of these namespaces name their Secrets. Then records the owners, as the leader does.
async fn name_cas(bench: &TestAuthenticator, namespaces: &[&str], second: i64) {
    let enrollment = json!({"clientCAs": [{"secretRef": {"name": "ca"}}]});
    bench.fleet_cache.publish(namespaces.iter().map(|namespace| fleet(namespace, namespace, &enrollment)).collect());
    sleep(Duration::from_secs(1)).await;
    let mut owners = bench.trust.snapshot().client_ca_owners.clone();
    owners.record(&bench.authenticator.named_cas().borrow(), at(second));
    bench.trust.apply(&ConfigMap { data: Some(owners.0), ..config_map(OWNERS_NAME, "opamp-system", &[], &[]) });
    sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn second_namespace_that_names_a_ca_neither_blocks_nor_takes_its_agents() {
    let root = Ca::new("root");
    let intermediate = root.below("intermediate");
    let agent = client().with(&[intermediate.client(|_| {}), intermediate.certificate.clone()]);
    for (case, own, copied) in
        [("same CA", &root, &root), ("its intermediate", &root, &intermediate), ("its root", &intermediate, &root)]
    {
        for (first, expected) in [(&["telemetry"][..], "ca:telemetry/"), (&["telemetry", "bank"], "401")] {
            let bench = bench(own, copied).await;
            name_cas(&bench, first, 0).await;
            name_cas(&bench, &["bank", "telemetry"], 1).await;
            let identity = bench.authenticate(&agent).await;
            assert!(identity.starts_with(expected), "{case}, first {first:?}: {identity}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn namespace_keeps_its_ca_while_its_fleet_is_deleted() {
    let ca = Ca::new("corporate");
    let (bench, agent) = (bench(&ca, &ca).await, client().with(&[ca.client(|_| {})]));
    name_cas(&bench, &["telemetry"], 0).await;
    name_cas(&bench, &["bank"], 1).await;
    assert_eq!(bench.authenticate(&agent).await, "401");
    let why = bench.authenticator.unusable_cas().borrow()[&ObjectKey::new("bank", "ca")].clone();
    assert!(why.starts_with("another namespace named CA") && !why.contains("telemetry"), "{why}");
    name_cas(&bench, &["bank", "telemetry"], 2).await;
    assert!(bench.authenticate(&agent).await.starts_with("ca:telemetry/"));
}

#[test]
fn cas_with_the_same_name_cost_a_chain_few_signature_checks() {
    let (now, fleet) = (Timestamp::now(), fleet("telemetry", "edge", &json!({})));
    let named_ca = |_| {
        let issuer = Arc::new(TrustedIssuer::read(&Ca::new("same").certificate).unwrap());
        FleetCa { owned_since: now, fleet: Arc::clone(&fleet), issuer }
    };
    let cas = ClientCas::new((0..128).map(named_ca).collect());
    let stranger = Ca::new("same");
    let mut certificates = vec![stranger.client(|_| {})];
    certificates.extend((0..20).map(|_| stranger.below("same").certificate));
    let chain = Chain::new(&certificates).unwrap();
    assert_eq!(chain.0.len(), 2, "the client's certificate and one intermediate");
    assert_eq!(cas.candidates(&chain, &TrustStore::new().snapshot(), now).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn key_identifier_finds_a_ca_among_many_of_the_same_name() {
    let cas: Vec<_> = (0..10).map(|_| Ca::new("same")).collect();
    let bench = bench_with(&cas.iter().map(|ca| &*ca.pem).collect::<String>(), "").await;
    name_cas(&bench, &["telemetry"], 0).await;
    for ca in &cas {
        let certificate = ca.client(|parameters| parameters.use_authority_key_identifier_extension = true);
        assert!(bench.authenticate(&client().with(&[certificate])).await.starts_with("ca:telemetry/"));
    }
}

#[tokio::test(start_paused = true)]
async fn cas_of_the_same_name_in_another_namespace_displace_none() {
    let own = Ca::new("same");
    let bench = bench_with(&own.pem, &(0..10).map(|_| Ca::new("same").pem).collect::<String>()).await;
    name_cas(&bench, &["bank"], 0).await;
    name_cas(&bench, &["bank", "telemetry"], 1).await;
    assert!(bench.authenticate(&client().with(&[own.client(|_| {})])).await.starts_with("ca:telemetry/"));
}
