//! Tests the leader with watch events and API server responses that each test controls.

mod remote_configs;
mod settings;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use kube::{Client, client::Body, core::DeserializeGuard, runtime::watcher::Event};
use opamp_server::now;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{
    Context,
    agent_cleanup::{
        plan::{CleanupTask, DueCleanup},
        run_cleanup,
    },
    leader::{Leader, MAX_CONCURRENT_TASKS},
    watches::ControllerEvent,
};
use crate::{
    agent_status::{agent_cache::AgentCache, tests::api_server::ApiServer},
    api::remote_config::RemoteConfig,
    controllers::certificate_context::{CertificateContext, Findings},
    controllers::inputs::InputEvent,
    effective_configs::{EffectiveConfigMetrics, Store},
    fleets::{CatalogHandle, Policy},
    kubernetes::{ApiRequests, RateLimits, Scope, events::Publisher},
};

/// How the API server responds to a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Answer {
    /// With success.
    Take,
    /// With status 429 and a `Retry-After` of 7 s.
    Refuse,
    /// With status 503.
    Unavailable,
}

/// The requests to the API server: method and path.
type Requests = Arc<Mutex<Vec<String>>>;

struct World {
    leader: Leader,
    requests: Requests,
}

impl World {
    /// Creates a leader that has listed these RemoteConfigs and no other objects.
    fn with(remote_configs: impl IntoIterator<Item = RemoteConfig>, answer: Answer) -> Self {
        let requests = Requests::default();
        let client = client(Arc::clone(&requests), answer);
        let publisher = Publisher::new(client.clone(), "replica-0");
        let mut leader = Leader::new(Arc::new(context(client, [])), publisher, watch::channel(Findings::default()).1);
        let remote_config = |event| ControllerEvent::Input(None, InputEvent::RemoteConfig(event));
        leader.handle_event(remote_config(Event::Init));
        remote_configs
            .into_iter()
            .for_each(|object| leader.handle_event(remote_config(Event::InitApply(guarded(object)))));
        leader.handle_event(remote_config(Event::InitDone));
        list_nothing_else(&mut leader);
        Self { leader, requests }
    }

    /// Runs the leader for this time. Returns the highest number of concurrent tasks.
    async fn run_for(&mut self, time: Duration) -> usize {
        let end = now().instant + time;
        let mut most = 0;
        loop {
            self.leader.start_due_work();
            most = most.max(self.leader.tasks.len());
            let next: Instant = self.leader.next_time().map_or(end, |next| next.min(end));
            tokio::select! {
                Some(done) = self.leader.tasks.join_next() => done.expect("no task breaks")(&mut self.leader),
                () = tokio::time::sleep_until(next.into()) => {}
            }
            if now().instant >= end {
                return most;
            }
        }
    }

    /// Returns the objects whose status was patched, each with the number of patches.
    fn patched(&self) -> BTreeMap<String, usize> {
        let mut patched = BTreeMap::new();
        for request in &*self.requests.lock() {
            if let Some(path) = request.strip_prefix("PATCH ").and_then(|path| path.strip_suffix("/status")) {
                *patched.entry(path.rsplit('/').next().unwrap_or_default().to_owned()).or_default() += 1;
            }
        }
        patched
    }
}

/// Returns the context of a replica that knows these Agents and no fleets.
fn context(client: Client, agents: impl IntoIterator<Item = Value>) -> Context {
    let requests = ApiRequests::new(RateLimits::default());
    Context {
        client: client.clone(),
        watch_client: client.clone().into(),
        scope: Scope::All,
        namespace: "opamp-system".into(),
        replica: "replica-0".into(),
        policy: Policy::default(),
        agents: AgentCache::with_agents(agents),
        catalog: CatalogHandle::fixed(Vec::new(), Policy::default()),
        effective_configs: Store::new(Scope::All, requests.clone(), EffectiveConfigMetrics::default()),
        metrics: super::ControllerMetrics::default(),
        certificates: CertificateContext::empty(client),
        max_agents: 10_000,
        unusable_cas: watch::channel(BTreeMap::new()).1,
        requests,
    }
}

/// Completes all lists without any object.
fn list_nothing(leader: &mut Leader) {
    for event in [Event::Init, Event::InitDone] {
        leader.handle_event(ControllerEvent::Input(None, InputEvent::RemoteConfig(event)));
    }
    list_nothing_else(leader);
}

fn list_nothing_else(leader: &mut Leader) {
    for nothing in [
        [ControllerEvent::Fleet(None, Event::Init), ControllerEvent::Fleet(None, Event::InitDone)],
        [Event::Init, Event::InitDone].map(|event| ControllerEvent::Input(None, InputEvent::ConnectionSettings(event))),
        [Event::Init, Event::InitDone].map(|event| ControllerEvent::Input(None, InputEvent::ConfigMap(event))),
        [Event::Init, Event::InitDone].map(|event| ControllerEvent::Input(None, InputEvent::Secret(event))),
        [Event::Init, Event::InitDone].map(ControllerEvent::Lease),
    ] {
        nothing.into_iter().for_each(|event| leader.handle_event(event));
    }
}

fn client(requests: Requests, answer: Answer) -> Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let requests = Arc::clone(&requests);
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            requests.lock().push(format!("{} {}", parts.method, parts.uri.path()));
            // A healthy API server also takes some time.
            tokio::time::sleep(Duration::from_millis(20)).await;
            let (code, reply) = match answer {
                Answer::Take => (200, taken(parts.uri.path(), &body)),
                Answer::Refuse => (
                    429,
                    json!({"kind": "Status", "status": "Failure", "message": "busy",
                    "reason": "TooManyRequests", "code": 429, "details": {"retryAfterSeconds": 7}}),
                ),
                Answer::Unavailable => (
                    503,
                    json!({"kind": "Status", "status": "Failure", "message": "", "reason": "ServiceUnavailable",
                    "code": 503}),
                ),
            };
            Response::builder().status(code).body(Full::new(Bytes::from(reply.to_string())))
        }
    });
    Client::new(service, "default")
}

/// Returns the object at this path after its empty status was patched.
fn taken(path: &str, body: &Value) -> Value {
    let name = path.trim_end_matches("/status").rsplit('/').next().unwrap_or_default();
    let mut object = json!(remote_config(name, 2));
    object["status"] = body["status"].clone();
    object
}

fn remote_config(name: &str, version: u32) -> RemoteConfig {
    serde_json::from_value(json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "RemoteConfig",
        "metadata": {"name": name, "namespace": "telemetry", "generation": 1, "resourceVersion": version.to_string()},
        "spec": {"files": [{"name": "a", "body": "b"}]},
    }))
    .expect("a RemoteConfig")
}

fn guarded(object: RemoteConfig) -> DeserializeGuard<RemoteConfig> {
    DeserializeGuard(Ok(object))
}

fn crowd(size: usize) -> impl Iterator<Item = RemoteConfig> {
    (0..size).map(|number| remote_config(&format!("config-{number}"), 1))
}

#[tokio::test(start_paused = true)]
async fn leader_limits_concurrent_tasks() {
    let mut world = World::with(crowd(200), Answer::Take);
    let most = world.run_for(Duration::from_secs(3)).await;
    assert_eq!(most, MAX_CONCURRENT_TASKS);
    assert_eq!(world.patched().len(), 200, "none is forgotten");
}

#[tokio::test(start_paused = true)]
async fn leader_starts_no_tasks_during_retry_after() {
    let mut world = World::with(crowd(200), Answer::Refuse);
    world.run_for(Duration::from_secs(7)).await;
    let asked = world.patched().values().sum::<usize>();
    assert!(asked <= MAX_CONCURRENT_TASKS, "{asked} requests, and none after the first refusals");
    world.run_for(Duration::from_secs(3)).await;
    assert!(world.patched().values().sum::<usize>() > asked, "it goes on afterwards");
}

#[tokio::test(start_paused = true)]
async fn leader_503_response_slows_down_all_writes_of_the_replica() {
    for (answer, expected) in [(Answer::Take, false), (Answer::Unavailable, true)] {
        let mut world = World::with(crowd(1), answer);
        world.run_for(Duration::from_secs(3)).await;
        assert_eq!(world.leader.context.requests.is_probing(), expected, "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_removes_deleted_fleet_label_from_disconnected_agents() {
    let (server, name) = (ApiServer::default(), "01900000-0000-7000-8000-000000000001");
    let condition = |kind, status, reason| json!({"type": kind, "status": status, "reason": reason, "message": "", "lastTransitionTime": "2026-11-29T12:00:00Z"});
    let status = json!({
        "fleet": "edge",
        "connection": {"transport": "HTTP", "replica": "replica-1", "incarnation": "1111111111", "epoch": 1,
            "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous", "remoteAddress": "::1"},
        "conditions": [condition("Matched", "True", "FleetSelects"), condition("Connected", "False", "ConnectionClosed")],
    });
    server.put("telemetry", name, &json!({"opamp.dev/fleet": "edge", "team": "shop"}), &status);
    let context = Arc::new(context(server.client(), server.list()));
    let tasks = context.agents.all().into_iter().map(CleanupTask::UpdateStatus).collect();
    let result = run_cleanup(context, DueCleanup { tasks, ..DueCleanup::default() }).await;
    assert_eq!(result.done.len(), 1);
    let agent = server.object("telemetry", name).expect("the object");
    assert_eq!(agent["metadata"]["labels"], json!({"team": "shop"}));
    assert_eq!((&agent["status"]["fleet"], &agent["status"]["lastFleet"]), (&Value::Null, &json!("edge")));
}

#[tokio::test(start_paused = true)]
async fn restores_altered_remote_config_status() {
    let mut world = World::with(crowd(1), Answer::Take);
    world.run_for(Duration::from_secs(3)).await;
    assert_eq!(world.patched(), BTreeMap::from([("config-0".into(), 1)]));
    let mut altered = remote_config("config-0", 9);
    altered.status = serde_json::from_value(json!({"observedGeneration": 99})).expect("a status");
    world.leader.handle_event(ControllerEvent::Input(None, InputEvent::RemoteConfig(Event::Apply(guarded(altered)))));
    world.run_for(Duration::from_secs(3)).await;
    assert_eq!(world.patched(), BTreeMap::from([("config-0".into(), 2)]));
}
