//! Tests the fleet watcher against an in-process API server that supports only list, watch and get.

use std::{collections::BTreeMap, convert::Infallible};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{Request, Response, StatusCode, body::Frame, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::Config;
use opamp_operator_api::remote_config::{ConfigFormat, TemplateMode};
use opamp_operator_core::{
    fleets::fleet::{AnonymousNamespaces, Offering},
    revisions::{
        connection_settings::SourceReference,
        credentials::{Credential, CredentialKind, Credentials},
        revision::{ContentOrigin, RevisionEntry, RevisionFile, SecretContent},
    },
};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::broadcast};

use super::*;

struct ApiServer {
    state: Mutex<State>,
    watchers: broadcast::Sender<String>,
    credential_watchers: broadcast::Sender<String>,
}

#[derive(Default)]
struct State {
    version: u64,
    fleets: BTreeMap<String, Value>,
    secrets: BTreeMap<String, Value>,
}

impl ApiServer {
    async fn start() -> (Arc<Self>, WatchClient, CancellationToken) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = Arc::new(Self {
            state: Mutex::default(),
            watchers: broadcast::Sender::new(16),
            credential_watchers: broadcast::Sender::new(16),
        });
        let (serving, shutdown) = (Arc::clone(&server), CancellationToken::new());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let server = Arc::clone(&serving);
                let service = service_fn(move |request| {
                    let response = server.answer(&request);
                    async move { Ok::<_, Infallible>(response) }
                });
                connections.spawn(async move {
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(socket), service)
                        .await;
                });
            }
        }));
        let config = Config::new(address.parse().unwrap());
        (server, WatchClient::new(&config, opamp::memory::MemoryBudget::unlimited(), "replica").unwrap(), shutdown)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Stores a fleet, optionally offering this revision, and notifies the watchers.
    fn apply_fleet(&self, name: &str, revision: Option<&Revision>) {
        let event = {
            let mut state = self.state();
            state.version += 1;
            let status = revision.map(|revision| {
                let hash = revision.hash().short();
                json!({"currentRevision": hash, "updateRevision": hash,
                    "rollout": {"phase": "Completed", "epoch": 1, "threshold": "All"}})
            });
            let fleet = json!({
                "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet",
                "metadata": {"name": name, "namespace": "telemetry", "uid": format!("uid-of-{name}"),
                    "resourceVersion": state.version.to_string()},
                "spec": {"selector": {}, "enrollment": {"methods": ["Anonymous"]}}, "status": status,
            });
            state.fleets.insert(name.into(), fleet.clone());
            json!({"type": "MODIFIED", "object": fleet})
        };
        let _ = self.watchers.send(event.to_string());
    }

    fn delete_fleet(&self, name: &str) {
        let fleet = self.state().fleets.remove(name).unwrap();
        let _ = self.watchers.send(json!({"type": "DELETED", "object": fleet}).to_string());
    }

    fn store(&self, fleet: &str, revision: &Revision) {
        let owner: AgentFleet = serde_json::from_value(self.state().fleets[fleet].clone()).unwrap();
        let secret = revision.pack().unwrap().to_secret(&owner);
        let name = secret.metadata.name.clone().unwrap();
        self.state().secrets.insert(name, serde_json::to_value(secret).unwrap());
    }

    /// Stores a value as the credentials of a fleet, and notifies the watchers.
    fn store_credentials(&self, fleet: &str, value: &'static str) {
        let mut state = self.state();
        state.version += 1;
        let owner: AgentFleet = serde_json::from_value(state.fleets[fleet].clone()).unwrap();
        let references = BTreeSet::from([token()]);
        let value = Credential { kind: CredentialKind::Value, value: Bytes::from_static(value.as_bytes()) };
        let credentials = Credentials::new(owner.metadata.uid.as_deref().unwrap(), &BTreeMap::from([(token(), value)]));
        let mut secret = credentials.to_secret(&owner, &references);
        secret.metadata.resource_version = Some(state.version.to_string());
        let name = secret.metadata.name.clone().unwrap();
        let secret = serde_json::to_value(secret).unwrap();
        let _ = self.credential_watchers.send(json!({"type": "MODIFIED", "object": secret}).to_string());
        state.secrets.insert(name, secret);
    }

    /// Answers a list or watch of credentials Secrets. The request must select them by type.
    fn answer_about_credentials(&self, query: &str) -> Response<BoxBody<Bytes, Infallible>> {
        assert!(query.contains("fieldSelector=type%3Dopamp.dev%2Fcredentials"), "{query}");
        if query.contains("watch=true") {
            return watch(&self.credential_watchers);
        }
        let state = self.state();
        let items: Vec<_> = state.secrets.values().filter(|it| it["type"] == CREDENTIALS_TYPE).collect();
        found(Some(&json!({"apiVersion": "v1", "kind": "SecretList",
            "metadata": {"resourceVersion": state.version.to_string()}, "items": items})))
    }

    fn answer<B>(&self, request: &Request<B>) -> Response<BoxBody<Bytes, Infallible>> {
        let path = request.uri().path();
        if let Some(name) = path.strip_prefix("/api/v1/namespaces/telemetry/secrets/") {
            return found(self.state().secrets.get(name));
        }
        if let Some(name) = path.strip_prefix("/apis/opamp.dev/v1alpha1/namespaces/telemetry/agentfleets/") {
            return found(self.state().fleets.get(name));
        }
        let query = request.uri().query().unwrap_or_default();
        if path == "/api/v1/secrets" {
            return self.answer_about_credentials(query);
        }
        if !query.contains("watch=true") {
            let state = self.state();
            let items: Vec<_> = state.fleets.values().collect();
            return found(Some(&json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleetList",
                "metadata": {"resourceVersion": state.version.to_string()}, "items": items})));
        }
        watch(&self.watchers)
    }
}

fn watch(watchers: &broadcast::Sender<String>) -> Response<BoxBody<Bytes, Infallible>> {
    let events = stream::unfold(watchers.subscribe(), async |mut events| {
        let line = events.recv().await.ok()? + "\n";
        Some((Ok(Frame::data(line.into())), events))
    });
    Response::new(BodyExt::boxed(StreamBody::new(events)))
}

fn token() -> SourceReference {
    SourceReference::secret("edge-token", "header")
}

fn found(object: Option<&Value>) -> Response<BoxBody<Bytes, Infallible>> {
    let missing = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404, "message": ""});
    let body = Full::from(object.unwrap_or(&missing).to_string()).boxed();
    let mut response = Response::new(body);
    if object.is_none() {
        *response.status_mut() = StatusCode::NOT_FOUND;
    }
    response
}

fn revision(body: &'static str) -> Revision {
    let file = RevisionFile {
        name: "a".into(),
        content_type: String::new(),
        role: String::new(),
        origin: ContentOrigin::Inline,
        body: Bytes::from_static(body.as_bytes()),
    };
    Revision {
        entries: vec![RevisionEntry {
            name: "base".into(),
            selector: None,
            template: TemplateMode::Disabled,
            format: ConfigFormat::Opaque,
            files: vec![file],
            ..RevisionEntry::default()
        }],
        ..Revision::default()
    }
}

fn load(watches: WatchClient) -> (Arc<FleetCache>, tokio_util::sync::DropGuard) {
    let policy = Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Offered, ..Policy::default() };
    let (fleets, handle) = FleetWatcher::new(watches, Scope::All, policy, FleetMetrics::default());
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

#[tokio::test]
async fn snapshot_follows_fleet_changes() {
    let (server, watches, _shutdown) = ApiServer::start().await;
    let (one, two) = (revision("one"), revision("two"));
    server.apply_fleet("edge", Some(&one));
    server.store("edge", &one);
    let (handle, _stop) = load(watches);
    synced(&handle).await;
    assert_eq!(offered(&handle, "edge"), Some(one.hash().short()));

    server.store("edge", &two);
    server.apply_fleet("edge", Some(&two));
    until(&handle, "edge", Some(&two.hash().short())).await;

    server.apply_fleet("core", None);
    until(&handle, "core", Some("-")).await;
    let generation = handle.load().generation();
    server.apply_fleet("edge", Some(&two));
    server.delete_fleet("core");
    until(&handle, "core", None).await;
    assert_eq!(handle.load().generation(), generation + 1, "a status that changes nothing makes no snapshot");
}

#[tokio::test]
async fn retries_a_missing_revision_without_blocking_the_sync() {
    let (server, watches, _shutdown) = ApiServer::start().await;
    let one = revision("one");
    server.apply_fleet("edge", Some(&one));
    let (handle, _stop) = load(watches);
    synced(&handle).await;
    assert_eq!(offered(&handle, "edge").as_deref(), Some("?"));
    server.store("edge", &one);
    until(&handle, "edge", Some(&one.hash().short())).await;
}

#[tokio::test]
async fn refreshes_a_fleet_on_request_and_serves_it_without_the_api_server() {
    let (server, watches, shutdown) = ApiServer::start().await;
    let (one, two) = (revision("one"), revision("two"));
    server.apply_fleet("edge", Some(&one));
    server.store("edge", &one);
    let (handle, _stop) = load(watches);
    synced(&handle).await;

    server.store("edge", &two);
    let hash = two.hash().short();
    {
        let mut state = server.state();
        let fleet = state.fleets.get_mut("edge").unwrap();
        fleet["status"]["currentRevision"] = json!(hash);
        fleet["status"]["updateRevision"] = json!(hash);
        fleet["metadata"]["resourceVersion"] = json!("9");
    }
    handle.request_refresh("telemetry", "edge");
    until(&handle, "edge", Some(&hash)).await;

    shutdown.cancel();
    let mut generation = handle.generation();
    generation.mark_unchanged();
    assert!(
        timeout(Duration::from_millis(300), generation.changed()).await.is_err(),
        "nothing is known to have changed"
    );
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

#[tokio::test]
async fn loads_credentials_at_start_and_follows_their_rotation() {
    let (server, watches, _shutdown) = ApiServer::start().await;
    let one = revision("one");
    server.apply_fleet("edge", Some(&one));
    server.store("edge", &one);
    server.store_credentials("edge", "first-canary");
    let (handle, _stop) = load(watches);
    synced(&handle).await;
    assert_eq!(token_of(&handle, "edge").as_deref(), Some(&b"first-canary"[..]));
    let epoch = |handle: &FleetCache| match &handle.load().fleet("telemetry", "edge").unwrap().offering {
        Offering::Revisions(revisions) => revisions.rollout_epoch,
        Offering::NoRevision | Offering::NotLoaded => panic!("it has a revision"),
    };
    let before = epoch(&handle);

    let mut generation = handle.generation();
    generation.mark_unchanged();
    server.store_credentials("edge", "second-canary");
    timeout(Duration::from_secs(20), generation.changed()).await.expect("no new snapshot").unwrap();
    assert_eq!(token_of(&handle, "edge").as_deref(), Some(&b"second-canary"[..]));
    assert_eq!(epoch(&handle), before, "a rotated value is no decision about revisions");
}

#[tokio::test(start_paused = true)]
async fn refresh_requests_wait_for_the_previous_read() {
    let paths = Arc::new(Mutex::new(Vec::new()));
    let recorder = Arc::clone(&paths);
    let silent = tower::service_fn(move |request: Request<kube::client::Body>| {
        recorder.lock().push(request.uri().path().to_owned());
        std::future::pending::<Result<Response<kube::client::Body>, Infallible>>()
    });
    let (handle, _stop) = load(kube::Client::new(silent, "").into());
    for _ in 0..100 {
        handle.request_refresh("telemetry", "edge");
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    assert_eq!(paths.lock().iter().filter(|path| path.ends_with("/edge")).count(), 1);
}
