//! Real agents get destinations for their own telemetry, and use them.

use std::{convert::Infallible, net::SocketAddr, path::Path, process::Stdio, sync::Arc, time::Duration};

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    process::{Child, Command},
};

use crate::harness::{
    Kind, Reached, Scenario, Supervisor, fleet, guardian, real_clients::provided, remote_config, resources::name,
    swarm::agents, wait_for,
};

const LIMIT: Duration = Duration::from_secs(60);
const TOKEN: &str = "Bearer first-token";
const PIPELINE: &str =
    "{receivers: {nop: {}}, exporters: {nop: {}}, service: {pipelines: {logs: {receivers: [nop], exporters: [nop]}}}}";
const READ_ONLY_UID: &str = "01900000-0000-7000-8000-000000000001";

fn destination(endpoint: &str) -> Value {
    let token = json!({"secretKeyRef": {"name": "otlp", "key": "header"}});
    json!({"endpoint": endpoint, "headers": [{"name": "Authorization", "valueFrom": token}]})
}

async fn offer(scenario: &Scenario, spec: &Value) {
    let mut edge = fleet("edge").selecting("service.name", "otelcol-contrib").offering(&["pipeline"]).build();
    edge["spec"]["connectionSettings"] = json!({"name": "edge"});
    scenario.apply_secret("otlp", "header", TOKEN);
    scenario.apply(&[
        json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "ConnectionSettings", "metadata": {"name": "edge"}, "spec": spec}),
        remote_config("pipeline").file("pipeline.yaml", PIPELINE).build(),
        edge,
    ]);
    scenario.fleet_is_ready("edge", LIMIT).await;
}

/// Waits until the status of an agent has the expected property.
async fn status_shows(scenario: &Scenario, uid: &str, what: &str, is_expected: impl Fn(&Value) -> bool) {
    wait_for(what, LIMIT, async || {
        let status = scenario.get(Kind::Agent, uid).await.ok_or("no Agent")?["status"].take();
        if is_expected(&status) { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_applies_destinations_and_gets_a_changed_token() {
    let scenario = Scenario::begin("destinations").await;
    let operator = scenario.operator().await;
    let kafka = json!({"name": "kafka", "endpoint": "broker:9092", "otherSettings": {"topic": "audit"}});
    offer(&scenario, &json!({"ownMetrics": destination("https://h/v1/metrics"), "otherConnections": [kafka]})).await;
    let swarm = agents(1, "otelcol-contrib").flag("-destinations").start(&format!("ws://{}/v1/opamp", operator.listen));
    for (settings, token) in [(1, TOKEN), (2, "Bearer second-token")] {
        scenario.apply_secret("otlp", "header", token);
        swarm.all(Reached { settings, ..Reached::default() }, LIMIT).await;
        let agent = swarm.identity(0).await;
        for part in ["https://h/v1/metrics", token, "kafka", "broker:9092", "audit"] {
            assert!(agent.destinations.contains(part), "{part} in {}", agent.destinations);
        }
        status_shows(&scenario, &agent.uid, "applied settings", |it| it["connectionSettings"]["status"] == "Applied")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_follows_settings_and_restarts_beside_a_read_only_collector() {
    let scenario = Scenario::begin("own-telemetry").await;
    let (first, second) = (scenario.operator().await, scenario.replica("replica-1", &[]).await);
    let receiver = OtlpReceiver::start().await;
    let to = |signal: &str| destination(&format!("http://{}/v1/{signal}", receiver.address));
    let opamp = json!({"endpoint": format!("ws://{}/v1/opamp", second.listen)});
    offer(&scenario, &json!({"opamp": opamp, "ownLogs": to("logs"), "ownMetrics": to("metrics")})).await;
    let capabilities = ["accepts_opamp_connection_settings", "accepts_restart_command", "reports_own_logs"];
    let _supervisor = Supervisor::start_with(&scenario.folder, first.listen, &capabilities).await;
    scenario.fleet_counts("edge", &[("upToDate", 1)], LIMIT).await;
    let uid = wait_for("the supervisor has an Agent", LIMIT, async || {
        scenario.list(Kind::Agent).await.first().map(name).ok_or_else(|| "no Agent".to_owned())
    })
    .await;
    let _read_only = read_only_collector(first.listen);
    status_shows(&scenario, &uid, "the offered endpoint", |it| it["connection"]["replica"] == "replica-1").await;
    receiver.wait_for(&["/v1/logs", TOKEN, &uid, "Everything is ready"]).await;
    scenario.condition((Kind::Agent, READ_ONLY_UID), ("ConfigApplied", "False", "Unsupported"), LIMIT).await;

    receiver.requests.lock().clear();
    let restart = json!({"spec": {"restart": {"requestedAt": Timestamp::now().to_string()}}});
    for (uid, status, reason) in
        [(uid.as_str(), "True", "CommandGranted"), (READ_ONLY_UID, "False", "RestartUnsupported")]
    {
        scenario.patch(Kind::Agent, uid, restart.clone()).await;
        scenario.condition((Kind::Agent, uid), ("CommandSent", status, reason), LIMIT).await;
    }
    // A collector exports its metrics once a minute, and when it stops.
    receiver.wait_for(&["/v1/metrics", TOKEN, &uid, "otelcol_process_uptime"]).await;
    receiver.wait_for(&["/v1/logs", "Everything is ready"]).await;
    for (uid, status, reason) in [(uid.as_str(), "True", "AsDesired"), (READ_ONLY_UID, "False", "Unsupported")] {
        scenario.condition((Kind::Agent, uid), ("Ready", status, reason), LIMIT).await;
        status_shows(&scenario, uid, "the effective configuration", |it| it["effectiveConfig"].is_object()).await;
    }
}

/// Starts a collector without a supervisor. Its `opampextension` only reports.
fn read_only_collector(operator: SocketAddr) -> Child {
    let server = json!({"ws": {"endpoint": format!("ws://{operator}/v1/opamp"), "tls": {"insecure": true}}});
    let extension = json!({
        "extensions": {"opamp": {"server": server, "instance_uid": READ_ONLY_UID}},
        "service": {"extensions": ["opamp"], "telemetry": {"metrics": {"level": "none"}, "logs": {"level": "error"}}},
    });
    let child = Command::new(Path::new(&provided("OPAMP_TEST_COLLECTOR")).join("otelcol-contrib"))
        .args([format!("--config=yaml:{PIPELINE}"), format!("--config=yaml:{extension}")])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("the collector is built (tests/e2e/clients.sh)");
    guardian::watch_process(child.id().expect("it was just started"));
    child
}

/// Accepts OTLP over HTTP, and keeps the path, the token and the body of each request as text.
struct OtlpReceiver {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl OtlpReceiver {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let receiver = Self { address: listener.local_addr().expect("an address"), requests: Arc::default() };
        let requests = Arc::clone(&receiver.requests);
        let service = service_fn(move |request: Request<Incoming>| {
            let requests = Arc::clone(&requests);
            async move {
                let head = format!("{} {:?}", request.uri(), request.headers().get("authorization"));
                let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
                requests.lock().push(format!("{head} {}", String::from_utf8_lossy(&body)));
                Ok::<_, Infallible>(Response::new(String::new()))
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        receiver
    }

    async fn wait_for(&self, parts: &[&str]) {
        wait_for(&format!("a request with {parts:?}"), LIMIT, async || {
            let requests = self.requests.lock();
            let is_found = requests.iter().any(|request| parts.iter().all(|part| request.contains(part)));
            if is_found { Ok(()) } else { Err(format!("{} other requests", requests.len())) }
        })
        .await;
    }
}
