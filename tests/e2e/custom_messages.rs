//! Custom messages between a client, two replicas, agents and a sink.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use crate::harness::{Scenario, caller::Caller, fleet, http, swarm::agents, system::free_address, wait_for};

const SOON: Duration = Duration::from_secs(40);
pub(super) const PAUSE: &str = "io.opentelemetry.pause";
pub(super) const AUDIENCE: &str = "opamp.dev/agents/custommessages";

/// Starts a sink that answers `find_services`. Returns the instance UID, the type and the data of each event.
pub(super) async fn start_sink() -> (SocketAddr, mpsc::Receiver<String>) {
    let (listener, (sender, events)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::channel(99));
    let address = listener.local_addr().unwrap();
    let service = service_fn(move |request: Request<Incoming>| {
        let (sender, (head, body)) = (sender.clone(), request.into_parts());
        async move {
            let data = body.collect().await.unwrap().to_bytes();
            let [uid, kind] = ["ce-instanceuid", "ce-type"].map(|name| head.headers[name].to_str().unwrap());
            sender.try_send(format!("{uid} {kind} {}", String::from_utf8_lossy(&data))).unwrap();
            let header = if kind == "find_services" { "ce-type" } else { "unrelated" };
            Response::builder().header(header, "available_services").body(Full::<Bytes>::from("redis"))
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    (address, events)
}

/// Creates the fleet, and the ServiceAccounts `console`, which may send messages, and `stranger`.
pub(super) fn prepare(scenario: &Scenario, sink: SocketAddr) {
    let (mut edge, sink) = (fleet("edge").build(), json!({"url": format!("http://{sink}/")}));
    edge["spec"]["customCapabilities"] =
        json!([{"capability": PAUSE, "sink": sink}, {"capability": "io.opentelemetry.discovery", "sink": sink}]);
    let account = |name| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
    let (rbac, metadata) = ("rbac.authorization.k8s.io/v1", json!({"name": "sender"}));
    let role = json!({
        "apiVersion": rbac, "kind": "Role", "metadata": metadata,
        "rules": [{"apiGroups": ["opamp.dev"], "resources": ["agents/custommessages"], "verbs": ["create"]}],
    });
    let binding = json!({
        "apiVersion": rbac, "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "sender"},
        "subjects": [{"kind": "ServiceAccount", "name": "console", "namespace": scenario.namespace}],
    });
    scenario.apply(&[edge, account("console"), account("stranger"), role, binding]);
}

#[derive(Clone)]
pub(super) struct MessageClient {
    pub caller: Caller,
    pub namespace: String,
    pub token: String,
}

impl MessageClient {
    async fn post(&self, uid: &str, capability: &str, kind: &str) -> u16 {
        let (path, token) = (format!("/v1/agents/{}/{uid}/custom-messages", self.namespace), &self.token);
        let headers =
            [("Authorization", &**token), ("Ce-Subject", capability), ("Ce-Type", kind), ("Content-Length", "4")];
        self.caller.send((http::head("POST", &path, &headers) + "logs").as_bytes()).await.unwrap().status
    }

    pub(super) async fn post_until(&self, uid: &str, expected: u16) {
        wait_for(&format!("the status is {expected}"), SOON, async || {
            let status = self.post(uid, PAUSE, "pause").await;
            if status == expected { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
}

pub(super) fn token(scenario: &Scenario, account: &str, audience: &str) -> String {
    let arguments = ["-n", &scenario.namespace, "create", "token", account, "--audience", audience];
    format!("Bearer {}", scenario.cluster.kubectl(&arguments, "").trim())
}

#[tokio::test(flavor = "multi_thread")]
async fn authorized_client_and_sink_talk_to_agents_of_every_replica() {
    // CUS-06, CUS-07
    let (scenario, (sink, mut events), port) = (Scenario::begin("custom").await, start_sink().await, free_address());
    prepare(&scenario, sink);
    let hosts = "--sink-hosts=127.0.0.1";
    let first = scenario.tls_replica("replica-0", &[hosts, &format!("--messages-listen={port}")]).await;
    let second = scenario.tls_replica("replica-1", &[hosts, "--messages-listen=127.0.0.1:0"]).await;
    let (ca, namespace) = (scenario.ca().await, scenario.namespace.clone());
    let client =
        MessageClient { caller: Caller::new(port, &ca), namespace, token: token(&scenario, "console", AUDIENCE) };
    let agent = |seed| {
        agents(1, "edge").seed(seed).trusting(&ca).with("-custom", "io.opentelemetry.pause,io.opentelemetry.discovery")
    };
    for swarm in [agent("a").start(&second.websocket()), agent("b").with("-heartbeat", "1s").start(&first.http())] {
        let uid = &swarm.uids().await[0];
        let mut expect = async |event: &str| {
            assert_eq!(timeout(SOON, events.recv()).await.unwrap().unwrap(), format!("{uid} {event}"));
        };
        client.post_until(uid, 202).await;
        expect("status logs").await;
        assert_eq!(client.post(uid, PAUSE, "resume").await, 202);
        expect("find_services ").await;
        expect("status redis").await;
        assert_eq!(client.post(uid, "com.example.other", "pause").await, 422);
    }

    let slow = agent("c").with("-heartbeat", "1h").start(&second.http());
    let uid = &slow.uids().await[0];
    client.post_until(uid, 429).await;
    assert_eq!(client.post("01900000-0000-7000-8000-000000000001", PAUSE, "pause").await, 409);
    for (case, token, namespace, expected) in [
        ("no token", String::new(), &scenario.namespace, 401),
        ("wrong signature", format!("{}AAAA", client.token), &scenario.namespace, 401),
        ("token of an agent", token(&scenario, "console", "opamp.dev"), &scenario.namespace, 401),
        ("no role", token(&scenario, "stranger", AUDIENCE), &scenario.namespace, 403),
        ("another namespace", client.token.clone(), &scenario.system, 403),
    ] {
        let client = MessageClient { token, namespace: namespace.clone(), ..client.clone() };
        assert_eq!(client.post(uid, PAUSE, "pause").await, expected, "{case}");
    }
}
