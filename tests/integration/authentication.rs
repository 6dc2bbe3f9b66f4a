//! Authentication against a real API server: selectors, watches and token reviews.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use kube::{Client, Config};
use opamp_operator::{
    authentication::{Authenticator, principal::Principal},
    certificates::{certificate_cache::CertificateCache, trust_store::TrustStore},
    fleet_cache::FleetCache,
    kubernetes::{Scope, WatchClient, client_without_retry, events::Publisher},
};
use opamp_operator_api::agent_fleet::AgentFleet;
use opamp_operator_core::fleets::{FleetEntry, Policy, fleet::Offering};
use opamp_server::{ConnectionRefusal, Peer};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::harness::{ControlPlane, control_plane::client_config, forge::Forge};

fn fleet(namespace: &str, enrollment: &serde_json::Value) -> Arc<FleetEntry> {
    let spec = json!({"selector": {}, "enrollment": enrollment});
    let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).unwrap());
    (fleet.metadata.namespace, fleet.metadata.uid) = (Some(namespace.into()), Some("uid".into()));
    Arc::new(FleetEntry::new(&fleet, Offering::NoRevision).unwrap())
}

async fn authenticator(config: &Config, fleets: Vec<Arc<FleetEntry>>, stop: &CancellationToken) -> Arc<Authenticator> {
    let client: Client = client_without_retry(config).unwrap();
    let publisher = Publisher::new(client.clone(), "replica");
    let fleet_cache = FleetCache::fixed(fleets, Policy::default());
    let certificates = CertificateCache::new(&Scope::All);
    let trust = TrustStore::new();
    let load_trust = trust
        .clone()
        .run(WatchClient::new(config, opamp::memory::MemoryBudget::unlimited(), "test").unwrap(), "default".into());
    tokio::spawn(stop.clone().run_until_cancelled_owned(load_trust));
    let authenticator = Authenticator::new(client, publisher, fleet_cache, trust, certificates);
    let run = Arc::clone(&authenticator)
        .run(WatchClient::new(config, opamp::memory::MemoryBudget::unlimited(), "test").unwrap(), Scope::All);
    tokio::spawn(stop.clone().run_until_cancelled_owned(run));
    authenticator.synced().wait_for(|synced| *synced).await.unwrap();
    authenticator
}

/// Authenticates a client from its own address.
async fn authenticate(
    authenticator: &Authenticator,
    authorization: Option<&str>,
    certificate: Option<CertificateDer<'static>>,
) -> Result<Arc<Principal>, ConnectionRefusal> {
    let mut headers = HeaderMap::new();
    if let Some(authorization) = authorization {
        headers.insert(AUTHORIZATION, HeaderValue::from_str(authorization).unwrap());
    }
    let peer = Peer {
        address: ([192, 0, 2, rand::random()], 4711).into(),
        certificates: certificate.map(|certificate| Arc::from([certificate])),
    };
    authenticator.authenticate(&headers, &peer, opamp_server::now()).await
}

fn create_secrets(cluster: &ControlPlane, namespace: &str, corporate: &Forge) {
    let secret = |name: &str, kind: &str, labels: serde_json::Value, data: serde_json::Value| {
        json!({"apiVersion": "v1", "kind": "Secret", "type": kind, "stringData": data,
            "metadata": {"name": name, "namespace": namespace, "labels": labels}})
        .to_string()
    };
    cluster.kubectl(
        &["apply", "-f", "-"],
        &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}).to_string(),
    );
    let (bound, basic) = (json!({"opamp.dev/fleet": "edge"}), "kubernetes.io/basic-auth");
    for object in [
        secret("token", "opamp.dev/enrollment-token", bound.clone(), json!({"token": "token-of-the-edge-fleet"})),
        secret("gate", basic, bound, json!({"username": "gate", "password": "sesame"})),
        secret("registry", basic, json!({}), json!({"username": "puller", "password": "sesame"})),
        secret("corporate", "Opaque", json!({}), json!({"ca.crt": corporate.certificate()})),
    ] {
        cluster.kubectl(&["apply", "-f", "-"], &object);
    }
}

#[tokio::test]
async fn credentials_of_a_deleted_secret_stop_working_within_5_seconds() {
    let cluster = ControlPlane::shared();
    let config = client_config(&cluster.kubeconfig).await;
    let corporate = Forge::foreign("corporate CA");
    let namespace = "authentication-secrets";
    create_secrets(&cluster, namespace, &corporate);
    let enrollment = json!({"methods": ["ClientCertificate", "EnrollmentToken", "Basic"],
        "clientCAs": [{"secretRef": {"name": "corporate"}}]});
    let stop = CancellationToken::new();
    let authenticator = authenticator(&config, vec![fleet(namespace, &enrollment)], &stop).await;
    let client = corporate.client("urn:agent", |parameters| parameters.subject_alt_names.clear());
    let certificate = CertificateDer::from_pem_slice(client.chain.as_bytes()).unwrap();
    let (token, gate) = (Some("Bearer token-of-the-edge-fleet"), Some("Basic Z2F0ZTpzZXNhbWU="));
    let puller = Some("Basic cHVsbGVyOnNlc2FtZQ==");
    assert!(authenticate(&authenticator, puller, None).await.is_err(), "a password for something else");
    for (name, authorization, certificate) in
        [("token", token, None), ("gate", gate, None), ("corporate", None, Some(certificate))]
    {
        let principal = authenticate(&authenticator, authorization, certificate.clone()).await.unwrap();
        let mut changed = authenticator.changed();
        cluster.kubectl(&["delete", "secret", "-n", namespace, name], "");
        tokio::time::timeout(Duration::from_secs(5), changed.changed()).await.expect(name).unwrap();
        assert!(!authenticator.is_valid(&principal, jiff::Timestamp::now()), "{name}");
        assert!(authenticate(&authenticator, authorization, certificate).await.is_err(), "{name}");
    }
    stop.cancel();
}

#[tokio::test]
async fn accepts_service_account_tokens_only_for_the_right_audience() {
    let cluster = ControlPlane::shared();
    let config = client_config(&cluster.kubeconfig).await;
    let (home, foreign) = ("authentication-home", "authentication-shop");
    for namespace in [home, foreign] {
        cluster.kubectl(
            &["apply", "-f", "-"],
            &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}).to_string(),
        );
        cluster.kubectl(&["create", "serviceaccount", "collector", "-n", namespace], "");
    }
    let token = |namespace: &str, audience: &str| {
        let audience = format!("--audience={audience}");
        let token =
            cluster.kubectl(&["create", "token", "collector", "-n", namespace, &audience, "--duration=10m"], "");
        format!("Bearer {}", token.trim())
    };
    let enrollment = json!({"serviceAccounts": [{"namespace": foreign, "name": "collector"}, {"namespace": home, "name": "collector"}]});
    let stop = CancellationToken::new();
    let authenticator = authenticator(&config, vec![fleet(home, &enrollment)], &stop).await;
    let for_home = format!("opamp.dev/{home}");
    let good = token(home, "opamp.dev");
    let (payload, forged) =
        good.rsplit_once('.').map(|(signed, _)| (signed, format!("{signed}.c2lnbmF0dXJl"))).unwrap();
    for (case, authorization, expected) in [
        ("of the namespace", good.clone(), Some(format!("serviceaccount:{home}/collector"))),
        ("of another, for this one", token(foreign, &for_home), Some(format!("serviceaccount:{foreign}/collector"))),
        ("of another, for its own", token(foreign, "opamp.dev"), None),
        ("for another audience", token(home, "vault"), None),
        ("with another signature", forged, None),
        ("without signature", format!("{payload}."), None),
    ] {
        let found = authenticate(&authenticator, Some(&authorization), None).await;
        let identity = found.as_ref().ok().map(|principal| principal.identity.to_string());
        assert_eq!(identity, expected, "{case}: {found:?}");
        assert!(found.is_err() || found.is_ok_and(|principal| principal.expires.is_some()), "{case}");
    }
    stop.cancel();
}
