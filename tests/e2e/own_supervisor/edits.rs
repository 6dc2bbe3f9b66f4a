//! Good edits reach the collector, and bad ones do not stop its data.

use serde_json::json;

use super::{LIMIT, completed, offer, only_agent, rolled_back, sending_to};
use crate::harness::{
    Kind, Load, Operator, OwnSupervisor, Scenario, WebServer, fleet, own_supervisor::supervisor_file, resources::text,
    wait_for,
};

/// How much of a condition's message a table or a notification shows.
const VISIBLE: usize = 150;

#[tokio::test(flavor = "multi_thread")]
async fn collector_without_the_extension_takes_good_edits_and_survives_bad_ones_over_websocket() {
    edit_and_roll_back("own-edits-ws", Operator::websocket).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collector_without_the_extension_takes_good_edits_and_survives_bad_ones_over_http() {
    edit_and_roll_back("own-edits-http", Operator::http).await;
}

async fn edit_and_roll_back(name: &str, endpoint: fn(&Operator) -> String) {
    let scenario = Scenario::begin_with(name, Load::Waiting).await;
    let (operator, backend) = (scenario.operator().await, WebServer::start().await);
    offer(&scenario, &sending_to(&backend.url("/first")));
    apply_fleet(&scenario, &endpoint(&operator)).await;
    let mut file = supervisor_file(&endpoint(&operator));
    file["capabilities"]["reports_available_components"] = json!(true);
    file["capabilities"]["accepts_opamp_connection_settings"] = json!(true);
    let supervisor = OwnSupervisor::start(&scenario.folder.join("machine"), &file);
    data_arrives(&backend, "/first").await;
    let first = completed(&scenario, &json!(null)).await;
    only_agent(&scenario, "has its components", |agent| agent["status"]["availableComponents"]["count"].is_u64()).await;

    // The operator now knows the components, and the collector lists `otlphttp` under its new name.
    offer(&scenario, &sending_to(&backend.url("/second")));
    completed(&scenario, &first).await;
    data_arrives(&backend, "/second").await;
    let collector = supervisor.collector().await;

    let mut misspelt = sending_to(&backend.url("/bad"));
    misspelt["exporters"]["otlphttp"]["timeuot"] = json!("5s");
    offer(&scenario, &misspelt);
    assert_cause_comes_first(&scenario, "invalid keys: timeuot").await;
    assert_eq!(supervisor.collector().await, collector, "an edit that fails the validation does not stop it");

    // The validation cannot see that a port is taken.
    let mut clashing = sending_to(&backend.url("/clashing"));
    clashing["receivers"]["otlp"] = json!({"protocols": {"http": {"endpoint": backend.address}}});
    clashing["service"]["pipelines"]["metrics"]["receivers"] = json!(["otlp"]);
    offer(&scenario, &clashing);
    assert_cause_comes_first(&scenario, "address already in use").await;
    data_arrives(&backend, "/second").await;

    scenario.patch(Kind::Fleet, "edge", json!({"spec": {"revision": text(&first)[..10]}})).await;
    data_arrives(&backend, "/first").await;
    scenario.fleet_is_ready("edge", LIMIT).await;
}

/// Creates a fleet that rolls back, and whose agents poll often.
async fn apply_fleet(scenario: &Scenario, endpoint: &str) {
    let mut edge = fleet("edge").offering(&["base"]).rolling_out(json!({"steps": [{"agents": "100%"}]})).build();
    edge["spec"]["connectionSettings"] = json!({"name": "edge"});
    let settings = json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "ConnectionSettings", "metadata": {"name": "edge"},
        "spec": {"opamp": {"endpoint": endpoint, "heartbeatInterval": "2s"}},
    });
    scenario.apply(&[settings, edge]);
    scenario.fleet_is_ready("edge", LIMIT).await;
}

async fn data_arrives(backend: &WebServer, path: &str) {
    let before = backend.requests(path);
    wait_for(&format!("data arrives at {path}"), LIMIT, async || {
        if backend.requests(path) > before { Ok(()) } else { Err("nothing new".to_owned()) }
    })
    .await;
}

async fn assert_cause_comes_first(scenario: &Scenario, cause: &str) {
    let message = rolled_back(scenario, cause, 1).await;
    assert!(message.chars().take(VISIBLE).collect::<String>().contains(cause), "{message}");
}
