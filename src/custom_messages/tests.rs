//! Requests to a real HTTPS server, which acts as a sink.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use fake_api_server::ApiServer;
use http::{HeaderMap, Request, Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::Client;
use opamp::{InstanceUid, memory::MemoryBudget, messages::CustomMessage};
use opamp_operator_core::fleets::{FleetEntry, Policy, fleet::Offering};
use opamp_server::{ListenerTls, ServerCertificate, now};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::{
    quota::LocalAgents,
    sinks::{SinkDependencies, Sinks},
};
use crate::{fleet_cache::FleetCache, kubernetes::events::Publisher};

const CAPABILITY: &str = "com.example.echo";

fn certificate() -> (Arc<ServerCertificate>, String) {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (certificate, pem) = (ServerCertificate::default(), issued.cert.pem());
    certificate.replace(pem.as_bytes(), issued.signing_key.serialize_pem().as_bytes(), None, now().wall).unwrap();
    (Arc::new(certificate), pem)
}

/// A server that returns each event, first with the given statuses and then with 200.
struct EchoServer {
    address: SocketAddr,
    pem: String,
    requests: Arc<Mutex<Vec<HeaderMap>>>,
}

impl EchoServer {
    async fn start(statuses: &'static [u16]) -> Self {
        let (listener, (certificate, pem)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), certificate());
        let server = Self { address: listener.local_addr().unwrap(), pem, requests: Arc::default() };
        let (tls, requests) = (ListenerTls::new(certificate, None).unwrap(), server.requests.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let status = statuses.get(requests.lock().len()).unwrap_or(&200);
            requests.lock().push(request.headers().clone());
            let response = Response::builder().status(*status).header("ce-type", &request.headers()["ce-type"]);
            std::future::ready(response.header("location", "/elsewhere").body(request.into_body()))
        });
        tokio::spawn(async move {
            while let Ok((stream, remote)) = listener.accept().await {
                if let Ok(stream) = tls.accept(stream, remote).await {
                    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
                }
            }
        });
        server
    }

    /// Returns a client whose API server has the objects for this server, and the notes of the published events.
    fn api_server(&self) -> (Client, mpsc::Receiver<String>) {
        let server = ApiServer::default();
        let named = |name: &str| json!({"namespace": "shop", "name": name});
        let authorities = json!({"own": self.pem, "other": certificate().1, "large": "#".repeat(300_000)});
        server.put("configmaps", json!({"metadata": named("ca"), "data": authorities}));
        let headers = json!({"header": BASE64_STANDARD.encode("Bearer canary"), "large": "YWFh".repeat(3_000)});
        server.put("secrets", json!({"metadata": named("token"), "data": headers}));

        let (sender, notes) = mpsc::channel(9);
        server.intercept(move |request| {
            if request.resource == "events" {
                sender.try_send(request.body["note"].to_string()).unwrap();
            }
            None
        });
        (server.client(), notes)
    }

    fn sink(&self) -> Value {
        json!({
            "url": format!("https://{}/events", self.address),
            "caFrom": {"configMapKeyRef": {"name": "ca", "key": "own"}},
            "headers": [
                {"name": "Authorization", "valueFrom": {"secretKeyRef": {"name": "token", "key": "header"}}},
                {"name": "Ce-Fleet", "value": "forged"},
            ],
        })
    }

    /// Publishes messages of one agent. Returns the replies and the notes of the events.
    fn publish(
        &self,
        sink: &Value,
        messages: &[CustomMessage],
    ) -> (mpsc::Receiver<CustomMessage>, mpsc::Receiver<String>) {
        let fleet = json!({
            "metadata": {"namespace": "shop", "name": "edge", "uid": "1"},
            "spec": {"selector": {}, "customCapabilities": [{"capability": CAPABILITY, "sink": sink}]},
        });
        let fleet = Arc::new(FleetEntry::new(&serde_json::from_value(fleet).unwrap(), Offering::NoRevision).unwrap());
        let ((client, notes), (sender, replies)) = (self.api_server(), mpsc::channel(9));
        let parts = SinkDependencies {
            publisher: Publisher::new(client.clone(), "a"),
            client,
            fleets: FleetCache::fixed(vec![Arc::clone(&fleet)], Policy::default()),
            hosts: vec!["127.0.0.1".parse().unwrap(), "localhost".parse().unwrap()],
            agents: LocalAgents::new(
                Box::new(move |_, _, reply| {
                    sender.try_send(reply).unwrap();
                    Ok(())
                }),
                MemoryBudget::unlimited(),
            ),
            memory: MemoryBudget::unlimited(),
        };
        let (sinks, uid) = (Sinks::new(parts, &mut Registry::default()), InstanceUid::from_wire(&[0x11; 16]).unwrap());
        messages.iter().for_each(|message| sinks.publish(Some(&fleet), uid, message.clone()));
        (replies, notes)
    }
}

fn message(kind: &str) -> CustomMessage {
    CustomMessage { capability: CAPABILITY.into(), r#type: kind.into(), data: Bytes::from_static(b"\0\xff") }
}

async fn next<T>(receiver: &mut mpsc::Receiver<T>) -> T {
    timeout(Duration::from_secs(60), receiver.recv()).await.unwrap().unwrap()
}

#[tokio::test]
async fn sink_gets_a_cloud_event_and_its_reply_goes_to_the_agent() {
    // CUS-05, CUS-06
    let server = EchoServer::start(&[]).await;
    let unknown = CustomMessage { capability: "com.example.other".into(), ..message("ignored") };
    let (mut replies, _notes) = server.publish(&server.sink(), &[unknown, message("5 €\r\n")]);
    assert_eq!(next(&mut replies).await, message("5 €\r\n"));
    let uid = "11111111-1111-1111-1111-111111111111";
    for (name, expected) in [
        ("ce-specversion", "1.0"),
        ("ce-type", "5%20%E2%82%AC%0D%0A"),
        ("ce-subject", CAPABILITY),
        ("ce-source", &format!("/apis/opamp.dev/v1alpha1/namespaces/shop/agents/{uid}")),
        ("ce-fleet", "edge"),
        ("ce-instanceuid", uid),
        ("authorization", "Bearer canary"),
    ] {
        assert_eq!(server.requests.lock()[0][name], expected, "{name}");
    }
}

#[tokio::test]
async fn only_temporary_failures_are_retried_with_the_same_id_and_in_order() {
    let server = EchoServer::start(&[503, 200, 307]).await;
    let (mut replies, mut notes) = server.publish(&server.sink(), &["retried", "redirected", "last"].map(message));
    assert_eq!([next(&mut replies).await, next(&mut replies).await], ["retried", "last"].map(message));
    assert!(next(&mut notes).await.contains("the sink answers 307"));
    let ids: Vec<_> = server.requests.lock().iter().map(|headers| headers["ce-id"].clone()).collect();
    assert!(ids.len() == 4 && ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
}

#[tokio::test]
async fn forbidden_or_untrusted_sink_gets_no_request_and_an_event_names_the_cause() {
    let server = EchoServer::start(&[]).await;
    let cases = [
        ("/url", "http://169.254.169.254/", "--sink-hosts does not allow the host 169.254.169.254"),
        ("/url", &format!("https://localhost:{}/", server.address.port()), "loopback or link-local"),
        ("/headers/1/name", "Host", "the header Host is not allowed"),
        ("/headers/0/valueFrom/secretKeyRef/key", "typo", "no Secret token with the key typo"),
        ("/headers/0/valueFrom/secretKeyRef/key", "large", "the header Authorization is longer than 8 KiB"),
        ("/caFrom/configMapKeyRef/key", "large", "caFrom is larger than 256 KiB"),
        ("/caFrom/configMapKeyRef/key", "other", "invalid peer certificate"),
    ];
    let running = cases.map(|(field, value, expected)| {
        let mut sink = server.sink();
        *sink.pointer_mut(field).unwrap() = value.into();
        (server.publish(&sink, &[message("a")]).1, expected)
    });
    for (mut notes, expected) in running {
        let note = next(&mut notes).await;
        assert!(note.contains(expected) && !note.contains("canary"), "{note}");
    }
    assert!(server.requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn sinks_in_use_are_paid_for_until_their_fleet_is_gone() {
    let (client, mut notes) = EchoServer::start(&[]).await.api_server();
    let capabilities = ["a", "b"].map(|name| json!({"capability": name, "sink": {"url": "http://127.0.0.1:1/"}}));
    let fleet = json!({
        "metadata": {"namespace": "shop", "name": "edge", "uid": "1"},
        "spec": {"selector": {}, "customCapabilities": capabilities},
    });
    let fleet = Arc::new(FleetEntry::new(&serde_json::from_value(fleet).unwrap(), Offering::NoRevision).unwrap());
    // The share of a namespace has room for one sink.
    let memory = MemoryBudget::new(3 << 19);
    let parts = SinkDependencies {
        publisher: Publisher::new(client.clone(), "a"),
        client,
        fleets: FleetCache::fixed(Vec::new(), Policy::default()),
        hosts: Vec::new(),
        agents: LocalAgents::new(Box::new(|_, _, _| Ok(())), memory.clone()),
        memory: memory.clone(),
    };
    let sinks = Sinks::new(parts, &mut Registry::default());
    for capability in ["a", "b"] {
        let message = CustomMessage { capability: capability.into(), ..message("a") };
        sinks.publish(Some(&fleet), InstanceUid::generate(), message);
    }
    let both = next(&mut notes).await + &next(&mut notes).await;
    assert!(both.contains("capability b: the namespace uses too many sinks"), "{both}");
    assert!(memory.used() > 0);
    let _ = timeout(Duration::from_secs(31), sinks.remove_undeclared_regularly()).await;
    assert_eq!(memory.used(), 0);
}
