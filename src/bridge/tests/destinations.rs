//! Settings for own telemetry and other destinations.

use std::collections::BTreeSet;

use opamp::messages::{
    AgentToServer, ConnectionSettingsOffers, ConnectionSettingsStatus, ConnectionSettingsStatuses, Headers,
    OtherConnectionSettings,
};
use opamp_operator_core::{fleets::FleetEntry, revisions::connection_settings::to_revision_settings};
use serde_json::{Value, json};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, fleet},
};

/// The capabilities for own traces, own metrics, own logs, OpAMP and other destinations.
const ALL_SECTIONS: u64 = 0x3e0;
const REPORTS_STATUS: u64 = 0x8000;

fn spec() -> Value {
    json!({
        "opamp": {"endpoint": "ws://opamp"},
        "ownMetrics": {"endpoint": "https://h/v1/metrics"},
        "ownTraces": {"endpoint": "https://h/v1/traces"},
        "ownLogs": {"endpoint": "https://h/v1/logs"},
        "otherConnections": [{"name": "kafka", "endpoint": "h:9092"}],
    })
}

fn edge(spec: Value) -> Vec<FleetEntry> {
    let settings = to_revision_settings("edge", &serde_json::from_value(spec).unwrap()).unwrap();
    assert_eq!(serde_json::from_value(json!(settings)).ok().as_ref(), Some(&settings), "a revision can store them");
    vec![fleet("telemetry", "edge").connecting("first", settings)]
}

fn agent(capabilities: u64) -> Agent {
    let mut agent = Agent::new();
    agent.capabilities = 1 | capabilities;
    agent
}

fn first_offer(spec: Value, capabilities: u64) -> Option<ConnectionSettingsOffers> {
    Replica::alone(edge(spec)).poll(&agent(capabilities).report()).connection_settings
}

#[tokio::test(start_paused = true)]
async fn first_reply_contains_exactly_the_sections_that_the_agent_accepts() {
    // CON-01, CON-03, CON-04, TEL-01
    assert_eq!(first_offer(spec(), 0), None);
    for capabilities in (0x20..=ALL_SECTIONS).step_by(0x20) {
        let mut offer = first_offer(spec(), capabilities).expect("an offer");
        for (bit, endpoint, expected) in [
            (0x20, offer.own_traces.map(|it| it.destination_endpoint), "https://h/v1/traces"),
            (0x40, offer.own_metrics.map(|it| it.destination_endpoint), "https://h/v1/metrics"),
            (0x80, offer.own_logs.map(|it| it.destination_endpoint), "https://h/v1/logs"),
            (0x100, offer.opamp.map(|it| it.destination_endpoint), "ws://opamp"),
            (0x200, offer.other_connections.remove("kafka").map(|it| it.destination_endpoint), "h:9092"),
        ] {
            assert_eq!(endpoint.as_deref(), (capabilities & bit != 0).then_some(expected), "{capabilities:#x}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn hash_covers_each_field_of_each_destination() {
    // CON-05
    let mut hashes = BTreeSet::from([first_offer(spec(), ALL_SECTIONS).unwrap().hash]);
    for section in ["/ownMetrics", "/ownTraces", "/ownLogs", "/otherConnections/0"] {
        for (field, value) in [
            ("endpoint", json!("https://other/v1")),
            ("headers", json!([{"name": "X-Team", "value": "shop"}])),
            ("tls", json!({"minVersion": "1.3"})),
            ("proxy", json!({"url": "proxy:3128"})),
        ] {
            let mut spec = spec();
            spec.pointer_mut(section).unwrap()[field] = value;
            assert!(hashes.insert(first_offer(spec, ALL_SECTIONS).unwrap().hash), "{section}/{field}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_destination_contains_only_its_headers_and_the_configured_fields() {
    // CON-21, AMB-27
    let spec = json!({"otherConnections": [{"name": "kafka", "otherSettings": {"topic": "logs"}}]});
    let expected = OtherConnectionSettings {
        other_settings: [("topic".into(), "logs".into())].into(),
        headers: Some(Headers::default()),
        ..OtherConnectionSettings::default()
    };
    let offer = first_offer(spec, ALL_SECTIONS).unwrap();
    assert_eq!((offer.opamp, &offer.other_connections["kafka"]), (None, &expected));
}

#[tokio::test(start_paused = true)]
async fn missing_secret_withholds_the_offer_only_from_agents_that_need_it() {
    let mut spec = spec();
    spec["ownLogs"]["headers"] = json!([{"name": "A", "valueFrom": {"secretKeyRef": {"name": "otlp", "key": "a"}}}]);
    assert!(first_offer(spec.clone(), ALL_SECTIONS & !0x80).is_some());
    let (replica, mut agent) = (Replica::alone(edge(spec)), agent(ALL_SECTIONS));
    assert_eq!(replica.poll(&agent.report()).connection_settings, None);
    replica.settled().await;
    let withheld = replica.status(agent.uid).connection_settings.unwrap().withheld;
    assert_eq!(withheld, "ConnectionSettings edge: key a of Secret otlp is missing or invalid");
}

#[tokio::test(start_paused = true)]
async fn destinations_are_offered_again_only_after_a_change() {
    // TEL-02, AMB-39, AMB-45
    let (replica, mut agent) = (Replica::alone(edge(spec())), agent(0xc0 | REPORTS_STATUS));
    let socket = replica.open();
    let connection_settings_status = Some(ConnectionSettingsStatus {
        last_connection_settings_hash: socket.send_one(&agent.report()).connection_settings.unwrap().hash,
        status: ConnectionSettingsStatuses::Applied.into(),
        error_message: String::new(),
    });
    socket.close();
    let socket = replica.open();
    for message in [AgentToServer { connection_settings_status, ..agent.report() }, agent.heartbeat()] {
        assert_eq!(socket.send_one(&message).connection_settings, None);
    }
    replica.publish(edge(json!({"ownMetrics": {"endpoint": "https://other/v1/metrics"}})));
    let offer = socket.due().remove(0).connection_settings.unwrap();
    assert_eq!(offer.own_metrics.unwrap().destination_endpoint, "https://other/v1/metrics");
    assert_eq!(offer.own_logs, None, "a removed destination is omitted, not sent empty");
    assert_eq!(socket.send_one(&agent.heartbeat()).connection_settings, None);
}
