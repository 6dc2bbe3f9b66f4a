//! Fleets whose agents run in pods.

use std::time::Duration;

use fake_api_server::Verb;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{FLEET, SETTINGS, World, fleet, settings};

const UID: &str = "01900000-0000-7000-8000-000000000001";
const POD: &str = "/api/v1/namespaces/telemetry/pods/collector-0";
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a leader with an agent of the pod `first`, whose condition `Connected` has had this status for some minutes.
fn with_agent(connected: &str, minutes: i64, retention: &str) -> World {
    let (world, mut fleet) = (World::start(), fleet(1, None));
    fleet["spec"]["retention"] = json!({"disconnectedFor": retention});
    world.apply(FLEET, fleet);
    let since = (Timestamp::now() - SignedDuration::from_mins(minutes)).to_string();
    let connection = json!({"transport": "WebSocket", "method": "ServiceAccount", "remoteAddress": "10.0.0.9:1",
        "identity": "serviceaccount:telemetry/collector", "replica": "replica-0", "incarnation": "1", "epoch": 1,
        "since": since, "pod": {"namespace": "telemetry", "name": "collector-0", "uid": "first"}});
    let connected =
        json!({"type": "Connected", "status": connected, "reason": "Any", "message": "", "lastTransitionTime": since});
    let agent = json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "Agent", "spec": {},
        "metadata": {"name": UID, "namespace": "telemetry"},
        "status": {"fleet": "edge", "connection": connection, "conditions": [connected]}});
    world.apply(&format!("/apis/opamp.dev/v1alpha1/namespaces/telemetry/agents/{UID}"), agent);
    world
}

fn pod(uid: &str) -> Value {
    json!({"metadata": {"namespace": "telemetry", "name": "collector-0", "uid": uid}})
}

async fn deletes_agent(world: &World, within: Duration) -> bool {
    world.run_for(within).await.contains(&format!("DELETE agents/{UID}"))
}

#[tokio::test(start_paused = true)]
async fn agent_without_its_pod_is_deleted_two_minutes_after_it_disconnects() {
    for (case, connected, minutes, retention, expected) in [
        ("disconnected", "False", 2, "24h", true),
        ("just disconnected", "False", 0, "24h", false),
        ("connected from another pod", "True", 2, "24h", false),
        ("the fleet keeps all agents", "False", 2, "Never", false),
    ] {
        assert_eq!(deletes_agent(&with_agent(connected, minutes, retention), MINUTE / 2).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn agent_stays_while_its_pod_exists_or_is_unreadable() {
    let world = with_agent("False", 2, "24h");
    world.apply(POD, pod("first"));
    assert!(!deletes_agent(&world, 3 * MINUTE).await);
    assert_eq!(world.reads(POD), 2);
    world.apply(POD, pod("second"));
    let forbidden = world.forbid(Verb::Get, POD);
    assert!(!deletes_agent(&world, 3 * MINUTE).await);
    forbidden.remove();
    assert!(deletes_agent(&world, 3 * MINUTE).await, "another pod has the name");
}

#[tokio::test(start_paused = true)]
async fn fleet_warns_if_its_agents_have_only_service_account_tokens() {
    for (methods, connection_settings, expected) in [
        (&["ServiceAccount"][..], None, true),
        (&["ServiceAccount", "ClientCertificate"], None, true),
        (&["ServiceAccount", "ClientCertificate"], Some("edge"), false),
        (&["ServiceAccount", "EnrollmentToken"], None, false),
        (&["ClientCertificate"], None, false),
    ] {
        let (world, mut fleet, mut issuing) = (World::start(), fleet(1, connection_settings), settings());
        fleet["spec"]["enrollment"]["methods"] = json!(methods);
        issuing["spec"]["opamp"] = json!({"endpoint": "wss://a", "certificate": {"source": "Issued"}});
        world.apply(SETTINGS, issuing);
        world.apply(FLEET, fleet);
        world.run_for(MINUTE).await;
        let status = world.status(FLEET);
        assert!(status["updateRevision"].is_string(), "{status}");
        assert_eq!(status["warnings"].to_string().contains("source: Issued"), expected, "{methods:?}");
    }
}
