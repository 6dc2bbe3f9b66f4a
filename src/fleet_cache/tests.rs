//! Tests the fleet watcher against an API server in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use fake_api_server::{ApiServer, Reaction, Verb};
use kube::CustomResourceExt as _;
use opamp_operator_api::remote_config::TemplateMode;
use opamp_operator_core::{
    fleets::fleet::{AnonymousNamespaces, Offering},
    revisions::{
        connection_settings::SourceReference,
        credentials::{Credential, CredentialKind, Credentials},
        revision::{ContentOrigin, SecretContent},
    },
};
use serde_json::json;

use super::*;

fn api_server() -> ApiServer {
    ApiServer::with_kinds([AgentFleet::crd()])
}

/// Stores a fleet, optionally offering this revision.
fn apply_fleet(server: &ApiServer, name: &str, revision: Option<&Revision>) {
    let status = revision.map(|revision| {
        let hash = revision.hash().short();
        json!({"currentRevision": hash, "updateRevision": hash,
            "rollout": {"phase": "Completed", "internal": {"epoch": 1, "threshold": "All"}}})
    });
    let fleet = json!({
        "metadata": {"name": name, "namespace": "telemetry"},
        "spec": {"selector": {}, "enrollment": {"methods": ["Anonymous"]}}, "status": status,
    });
    server.put("agentfleets", fleet);
}

fn stored_fleet(server: &ApiServer, name: &str) -> AgentFleet {
    serde_json::from_value(server.get("agentfleets", "telemetry", name).unwrap()).unwrap()
}

fn store_revision(server: &ApiServer, fleet: &str, revision: &Revision) {
    server.put("secrets", revision.pack().unwrap().to_secret(&stored_fleet(server, fleet)));
}

/// Stores a value as the credentials of a fleet.
fn store_credentials(server: &ApiServer, fleet: &str, value: &'static str) {
    let owner = stored_fleet(server, fleet);
    let value = Credential { kind: CredentialKind::Value, value: Bytes::from_static(value.as_bytes()) };
    let credentials = Credentials::new(fleet, &BTreeMap::from([(token(), value)]));
    server.put("secrets", credentials.to_secret(&owner, &BTreeSet::from([token()])));
}

fn token() -> SourceReference {
    SourceReference::secret("edge-token", "header")
}

fn revision(body: &'static str) -> Revision {
    opamp_operator_core::fixtures::revision(body, ContentOrigin::Inline, TemplateMode::Disabled)
}

fn load(server: &ApiServer) -> (Arc<FleetCache>, tokio_util::sync::DropGuard) {
    let policy = Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Offered, ..Policy::default() };
    let (fleets, handle) = FleetWatcher::new(server.client().into(), Scope::All, policy, FleetMetrics::default());
    let stop = CancellationToken::new();
    tokio::spawn(fleets.run(stop.clone()));
    (handle, stop.drop_guard())
}

/// Returns the short hash of the fleet's revision, `-` if it has none, or `?` if it is not loaded.
fn offered(handle: &FleetCache, fleet: &str) -> Option<String> {
    handle.load().fleet("telemetry", fleet).map(|fleet| match &fleet.offering {
        Offering::NoRevision => "-".into(),
        Offering::NotLoaded => "?".into(),
        Offering::Revisions(revisions) => revisions.current.as_ref().unwrap().hash().short(),
    })
}

/// Waits for a snapshot in which a fleet offers the expected revision.
async fn until(handle: &FleetCache, fleet: &str, expected: Option<&str>) {
    let mut generation = handle.generation();
    let wait = async {
        while offered(handle, fleet).as_deref() != expected {
            generation.changed().await.unwrap();
        }
    };
    let waited = timeout(Duration::from_secs(20), wait).await;
    assert!(waited.is_ok(), "{fleet} offers {:?} instead of {expected:?}", offered(handle, fleet));
}

async fn synced(handle: &FleetCache) {
    let mut synced = handle.synced();
    timeout(Duration::from_secs(20), synced.wait_for(|synced| *synced)).await.expect("never synced").unwrap();
}

#[tokio::test(start_paused = true)]
async fn snapshot_follows_fleet_changes() {
    let server = api_server();
    let (one, two) = (revision("one"), revision("two"));
    apply_fleet(&server, "edge", Some(&one));
    store_revision(&server, "edge", &one);
    let (handle, _stop) = load(&server);
    synced(&handle).await;
    assert_eq!(offered(&handle, "edge"), Some(one.hash().short()));

    store_revision(&server, "edge", &two);
    apply_fleet(&server, "edge", Some(&two));
    until(&handle, "edge", Some(&two.hash().short())).await;

    apply_fleet(&server, "core", None);
    until(&handle, "core", Some("-")).await;
    let generation = handle.load().generation();
    apply_fleet(&server, "edge", Some(&two));
    server.delete("agentfleets", "telemetry", "core");
    until(&handle, "core", None).await;
    assert_eq!(handle.load().generation(), generation + 1, "a status that changes nothing makes no snapshot");
}

#[tokio::test(start_paused = true)]
async fn retries_a_missing_revision_without_blocking_the_sync() {
    let server = api_server();
    let one = revision("one");
    apply_fleet(&server, "edge", Some(&one));
    let (handle, _stop) = load(&server);
    synced(&handle).await;
    assert_eq!(offered(&handle, "edge").as_deref(), Some("?"));
    store_revision(&server, "edge", &one);
    until(&handle, "edge", Some(&one.hash().short())).await;
}

#[tokio::test(start_paused = true)]
async fn refreshes_a_fleet_on_request_and_serves_it_without_the_api_server() {
    let server = api_server();
    // The watches open so late that only the refresh can find the change.
    server.whenever(|request| request.verb == Verb::Watch, Reaction::Delay(Duration::from_secs(60)));
    let (one, two) = (revision("one"), revision("two"));
    apply_fleet(&server, "edge", Some(&one));
    store_revision(&server, "edge", &one);
    let (handle, _stop) = load(&server);
    synced(&handle).await;

    store_revision(&server, "edge", &two);
    let hash = two.hash().short();
    apply_fleet(&server, "edge", Some(&two));
    handle.request_refresh("telemetry", "edge");
    until(&handle, "edge", Some(&hash)).await;

    server.whenever(|_| true, Reaction::RefuseConnection);
    let mut generation = handle.generation();
    generation.mark_unchanged();
    assert!(timeout(Duration::from_secs(120), generation.changed()).await.is_err(), "nothing is known to have changed");
    assert_eq!(offered(&handle, "edge"), Some(hash));
    assert!(*handle.synced().borrow(), "what is served does not depend on the API server");
}

#[test]
fn retry_delay_grows_while_a_revision_is_missing() {
    let waits: Vec<Duration> = (1..=30).map(retry_delay).collect();
    assert!(waits[..20].iter().all(|wait| *wait <= Duration::from_secs(1)), "{waits:?}");
    assert!(waits[20..].iter().all(|wait| *wait >= Duration::from_secs(7)), "{waits:?}");
}

/// Returns the token that a fleet offers to its agents.
fn token_of(handle: &FleetCache, fleet: &str) -> Option<Bytes> {
    handle.load().fleet("telemetry", fleet)?.credentials.as_ref()?.get(&token()).cloned()
}

#[tokio::test(start_paused = true)]
async fn loads_credentials_at_start_and_follows_their_rotation() {
    let server = api_server();
    let one = revision("one");
    apply_fleet(&server, "edge", Some(&one));
    store_revision(&server, "edge", &one);
    store_credentials(&server, "edge", "first-canary");
    let (handle, _stop) = load(&server);
    synced(&handle).await;
    assert_eq!(token_of(&handle, "edge").as_deref(), Some(&b"first-canary"[..]));
    let epoch = |handle: &FleetCache| match &handle.load().fleet("telemetry", "edge").unwrap().offering {
        Offering::Revisions(revisions) => revisions.rollout_epoch,
        Offering::NoRevision | Offering::NotLoaded => panic!("it has a revision"),
    };
    let before = epoch(&handle);

    let mut generation = handle.generation();
    generation.mark_unchanged();
    store_credentials(&server, "edge", "second-canary");
    timeout(Duration::from_secs(20), generation.changed()).await.expect("no new snapshot").unwrap();
    assert_eq!(token_of(&handle, "edge").as_deref(), Some(&b"second-canary"[..]));
    assert_eq!(epoch(&handle), before, "a rotated value is no decision about revisions");

    for request in server.requests().iter().filter(|request| request.path == "/api/v1/secrets") {
        assert_eq!(request.query["fieldSelector"], "type=opamp.dev/credentials", "it watches no other Secrets");
    }
}

#[tokio::test(start_paused = true)]
async fn refresh_requests_wait_for_the_previous_read() {
    let server = api_server();
    server.whenever(|_| true, Reaction::LoseRequest);
    let (handle, _stop) = load(&server);
    for _ in 0..100 {
        handle.request_refresh("telemetry", "edge");
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    assert_eq!(server.requests().iter().filter(|request| request.name == "edge").count(), 1);
}
