//! Tests the controllers together, with an API server in memory and paused timers.

mod namespaces;
mod pods;
mod remote_configs;
mod rollouts;
mod runtime;
mod settings;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use fake_api_server::{ApiServer, Failure, Reaction, Request, Rule, Verb};
use kube::Client;
use opamp_operator_api::crds;
use opamp_operator_core::{fleets::Policy, revisions::revision::SecretContent};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Context, certificate_context::CertificateContext, reconcile_resources};
use crate::{
    agents::cache::AgentCache,
    effective_configs::Store,
    fleet_cache::{FleetCache, FleetMetrics, FleetWatcher},
    kubernetes::{ApiRequests, RateLimits, Scope, events::Publisher},
};

const UID: &str = "0c1d2e3f-0000-0000-0000-000000000000";
const FLEET: &str = "/apis/opamp.dev/v1alpha1/namespaces/telemetry/agentfleets/edge";
const SETTINGS: &str = "/apis/opamp.dev/v1alpha1/namespaces/telemetry/connectionsettings/edge";
const TOKEN: &str = "/api/v1/namespaces/telemetry/secrets/edge-token";
const BASE: &str = "/apis/opamp.dev/v1alpha1/namespaces/telemetry/remoteconfigs/base";

/// How long the API server takes for a request about one object.
const LATENCY: Duration = Duration::from_millis(5);

struct World {
    server: ApiServer,
    context: Arc<Context>,
}

impl World {
    /// Starts a leader with an empty API server.
    fn start() -> Self {
        let world = Self::start_follower();
        world.lead();
        world
    }

    /// Starts a replica that is not the leader.
    fn start_follower() -> Self {
        let server = ApiServer::with_kinds(crds::all());
        server.whenever(is_about_one_object, Reaction::Delay(LATENCY));
        let client = server.client();
        let (fleets, fleet_cache) =
            FleetWatcher::new(client.clone().into(), scope(), policy(), FleetMetrics::default());
        let context = Arc::new(context(client, fleet_cache));
        tokio::spawn(fleets.run(CancellationToken::new()));
        tokio::spawn(context.agents.clone().run(context.watch_client.clone(), scope()));
        Self { server, context }
    }

    fn lead(&self) {
        tokio::spawn(reconcile_resources(Arc::clone(&self.context)));
    }

    fn apply(&self, path: &str, object: Value) {
        let [resource, ..] = locate(path);
        self.server.put(resource, object);
    }

    fn delete(&self, path: &str) {
        let [resource, namespace, name] = locate(path);
        self.server.delete(resource, namespace, name);
    }

    /// Returns the object, or `Null` if it does not exist.
    fn object(&self, path: &str) -> Value {
        let [resource, namespace, name] = locate(path);
        self.server.get(resource, namespace, name).unwrap_or_default()
    }

    /// Takes away the permission for this verb, for all paths with this prefix.
    fn forbid(&self, verb: Verb, prefix: &'static str) -> Rule {
        self.server
            .whenever(move |request| request.verb == verb && request.path.starts_with(prefix), Reaction::fail(403))
    }

    /// Fails all requests except lists and watches, with a `Retry-After` of 7 s.
    fn fail(&self, code: u16) -> Rule {
        self.server.whenever(is_about_one_object, Reaction::Fail(Failure::new(code).retry_after_seconds(7)))
    }

    /// Returns how often the operator has read this object.
    fn reads(&self, path: &str) -> usize {
        self.server.requests().iter().filter(|request| request.verb == Verb::Get && request.path == path).count()
    }

    fn writes(&self) -> Vec<Request> {
        self.server.requests().into_iter().filter(Request::is_write).collect()
    }

    fn status(&self, path: &str) -> Value {
        self.object(path)["status"].clone()
    }

    /// Advances the timers. Returns the writes during this time: the method and the end of the path of each.
    async fn run_for(&self, time: Duration) -> Vec<String> {
        let before = self.writes().len();
        tokio::time::sleep(time).await;
        self.writes()[before..].iter().map(short).collect()
    }

    fn conditions(&self, path: &str) -> Vec<String> {
        let object = self.object(path);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions
            .iter()
            .map(|it| format!("{}={} {}", text(&it["type"]), text(&it["status"]), text(&it["reason"])))
            .collect()
    }
}

fn scope() -> Scope {
    Scope::new(["telemetry".to_owned()], "opamp-system")
}

fn policy() -> Policy {
    Policy { secrets: SecretContent::Offered, ..Policy::default() }
}

/// Returns the context of a replica.
fn context(client: Client, fleet_cache: Arc<FleetCache>) -> Context {
    let requests = ApiRequests::new(RateLimits::default());
    let agents = AgentCache::new(&scope(), "opamp-system");
    let replicas = crate::kubernetes::leases::SharedLiveness::default();
    let budget = opamp::memory::MemoryBudget::unlimited();
    Context {
        prometheus: None,
        client: client.clone(),
        publisher: Publisher::new(client.clone(), "replica-0"),
        watch_client: client.clone().into(),
        scope: scope(),
        namespace: "opamp-system".into(),
        policy: policy(),
        table: crate::agent_table::AgentTable::new(
            agents.clone(),
            Arc::clone(&fleet_cache),
            Arc::clone(&replicas),
            budget,
        ),
        replicas,
        agents,
        fleet_cache,
        effective_configs: Store::new(Scope::All, requests.clone()),
        metrics: super::ControllerMetrics::default(),
        certificates: CertificateContext::empty(client),
        max_agents: 10_000,
        unusable_cas: watch::channel(BTreeMap::new()).1,
        requests,
    }
}

fn is_about_one_object(request: &Request) -> bool {
    !matches!(request.verb, Verb::List | Verb::Watch)
}

/// Returns the resource, the namespace and the name in the path of an object.
fn locate(path: &str) -> [&str; 3] {
    let segments: Vec<_> = path.split('/').collect();
    let [.., namespace, resource, name] = segments[..] else { panic!("{path} names no object") };
    [resource, namespace, name]
}

fn short(Request { method, path, verb, body, .. }: &Request) -> String {
    let path = path.rsplit("/telemetry/").next().unwrap_or_default();
    let created = if *verb == Verb::Create { body["metadata"]["name"].as_str().unwrap_or_default() } else { "" };
    let created = if created.starts_with("opamp-revision-") { "opamp-revision-" } else { created };
    if path.contains("events") { "event".into() } else { format!("{method} {path} {created}").trim().to_owned() }
}

fn token(value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "type": "Opaque", "data": {"header": STANDARD.encode(value)},
        "metadata": {"name": "edge-token", "namespace": "telemetry"}})
}

fn settings() -> Value {
    let header =
        json!({"name": "Authorization", "valueFrom": {"secretKeyRef": {"name": "edge-token", "key": "header"}}});
    json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "ConnectionSettings",
        "metadata": {"name": "edge", "namespace": "telemetry", "uid": "of-settings", "generation": 1},
        "spec": {"opamp": {"endpoint": "wss://a", "headers": [header]}}, "status": {"observedGeneration": -1}})
}

/// Returns a fleet whose members joined it a long time ago.
fn fleet(generation: i64, settings: Option<&str>) -> Value {
    let previous = json!({"phase": "Completed", "internal": {"epoch": 1, "threshold": "All"}});
    json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet",
        "metadata": {"name": "edge", "namespace": "telemetry", "uid": UID, "generation": generation,
            "creationTimestamp": "2020-01-01T00:00:00Z"},
        "spec": {"selector": {}, "connectionSettings": settings.map(|name| json!({"name": name})),
            "enrollment": {"methods": []}},
        "status": {"observedGeneration": -1, "rollout": previous}})
}

fn remote_config(generation: i64, file: &Value) -> Value {
    json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "RemoteConfig",
        "metadata": {"name": "base", "namespace": "telemetry", "uid": "of-base", "generation": generation},
        "spec": {"files": [file]}, "status": {"observedGeneration": -1}})
}

fn fleet_with_base(connection_settings: Option<&str>) -> Value {
    let mut fleet = fleet(1, connection_settings);
    fleet["spec"]["remoteConfigs"] = json!([{"name": "base"}]);
    fleet
}
