//! An agent on `opamp-client`, in the process of the test.

use std::{fs, time::Duration};

use opamp_client::{
    AgentStatus, Client, Event, InstanceUid, Outcome, ServerSettings,
    messages::{AgentCapabilities as Capability, AgentRemoteConfig, ComponentHealth, CustomMessage, KeyValue},
};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    custom_messages::{AUDIENCE, MessageClient, PAUSE, prepare, start_sink, token},
    harness::{Kind, Operator, Scenario, caller::Caller, remote_config, system::free_address},
};

const SOON: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn library_exchanges_configurations_health_and_custom_messages_over_wss() {
    live_through_a_session("library-wss", Operator::websocket).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn library_exchanges_configurations_health_and_custom_messages_over_https() {
    live_through_a_session("library-https", Operator::http).await;
}

async fn live_through_a_session(name: &str, endpoint: fn(&Operator) -> String) {
    let (scenario, (sink, mut events), port) = (Scenario::begin(name).await, start_sink().await, free_address());
    prepare(&scenario, sink);
    let offer = |body| scenario.apply(&[remote_config("base").file("base.yaml", body).build()]);
    offer("version: 1");
    scenario.patch(Kind::Fleet, "edge", json!({"spec": {"remoteConfigs": [{"name": "base"}]}})).await;
    let flags = ["--sink-hosts=127.0.0.1", &format!("--messages-listen={port}")];
    let (operator, ca) = (scenario.tls_replica("replica-0", &flags).await, scenario.ca().await);
    let mut settings = ServerSettings::new(endpoint(&operator));
    settings.tls.ca_pem_contents = fs::read_to_string(&ca).unwrap();
    settings.heartbeat_interval = Duration::from_secs(1);

    let client = Client::start(InstanceUid::generate(), status(), settings);
    let hash = next_config(&client, "version: 1").await.config_hash;
    let uid = client.instance_uid().to_string();
    let shows = async |condition| scenario.condition((Kind::Agent, &uid), condition, SOON).await;
    client.report_remote_config(&hash, &Outcome::Applied);
    shows(("Ready", "True", "AsDesired")).await;

    let token = token(&scenario, "console", AUDIENCE);
    let console = MessageClient { caller: Caller::new(port, &ca), namespace: scenario.namespace.clone(), token };
    console.post_until(&uid, 202).await;
    let message =
        next(&client, |event| if let Event::CustomMessage(message) = event { Some(message) } else { None }).await;
    assert_eq!((&*message.capability, &*message.r#type, &*message.data), (PAUSE, "pause", &b"logs"[..]));
    client.send_custom_message(CustomMessage { r#type: "status".into(), data: "paused".into(), ..message }).unwrap();
    assert_eq!(timeout(SOON, events.recv()).await.unwrap().unwrap(), format!("{uid} status paused"));

    // The new process knows nothing of the session.
    let _operator = operator.kill_and_restart().await;
    offer("version: 2");
    let hash = next_config(&client, "version: 2").await.config_hash;
    client.report_remote_config(&hash, &Outcome::Failed("version 2 is too new".into()));
    client.update(|status| status.health = Some(ComponentHealth { last_error: "disk full".into(), ..<_>::default() }));
    assert!(shows(("ConfigApplied", "False", "ConfigFailed")).await.message.contains("version 2 is too new"));
    assert!(shows(("Healthy", "False", "ReportedUnhealthy")).await.message.contains("disk full"));

    client.disconnect().await;
    shows(("Connected", "False", "AgentDisconnected")).await;
    assert_eq!(scenario.list(Kind::Agent).await.len(), 1, "it was the same Agent all the time");
}

fn status() -> AgentStatus {
    let capabilities = [
        Capability::AcceptsRemoteConfig,
        Capability::ReportsRemoteConfig,
        Capability::ReportsHealth,
        Capability::ReportsHeartbeat,
    ];
    let mut status = AgentStatus {
        capabilities: capabilities.into_iter().collect(),
        health: Some(ComponentHealth { healthy: true, ..ComponentHealth::default() }),
        custom_capabilities: vec![PAUSE.into()],
        ..AgentStatus::default()
    };
    status.description.identifying_attributes.push(KeyValue::text("service.name", "edge"));
    status
}

/// Waits for the next configuration, and checks its only file.
async fn next_config(client: &Client, expected: &str) -> AgentRemoteConfig {
    let offer = next(client, |event| if let Event::RemoteConfig(offer) = event { Some(offer) } else { None }).await;
    assert_eq!(offer.config.as_ref().unwrap().config_map["base.yaml"].body, expected);
    offer
}

/// Skips events until `select` takes one.
async fn next<T>(client: &Client, select: fn(Event) -> Option<T>) -> T {
    let selected = async {
        loop {
            let event = client.next_event().await;
            assert!(!matches!(event, Event::ServerError(_)), "the operator accepts each message: {event:?}");
            if let Some(value) = select(event) {
                return value;
            }
        }
    };
    timeout(SOON, selected).await.expect("the event arrives")
}
