//! The supervisor, the OpAMP bridge of the OpenTelemetry operator, and the fields of OpAMP 0.19.

use std::time::Duration;

use opamp::messages::{
    AgentConfigFile, AgentConfigMap, AgentToServer, AnyValue, ArrayValue, ComponentHealth, EffectiveConfig, KeyValue,
    RemoteConfigStatuses, any_value::Value,
};
use opamp_operator_api::condition::{ConditionType, find};
use opamp_operator_core::{fleets::FleetEntry, revisions::revision::ContentOrigin};
use serde_json::json;

use super::{
    fleets::{FleetBuilder as _, with_file},
    harness::{Agent, Replica, advance, asks_for_all, fleet, offered, text},
};

const MANAGED: &str = "metadata:\n  labels:\n    opentelemetry.io/opamp-managed: \"true\"\n";
const REPORTING: &str = "metadata:\n  labels:\n    opentelemetry.io/opamp-reporting: \"true\"\n";

/// Returns a fleet that offers only the collector `shop/gateway`.
fn fleets() -> Vec<FleetEntry> {
    let mut revision = with_file(MANAGED, ContentOrigin::Inline);
    revision.entries[0].files[0].name = "shop/gateway".into();
    vec![fleet("telemetry", "edge").giving_revision(revision)]
}

fn bridge() -> Agent {
    let mut agent = Agent::new();
    agent.attributes.insert("service.name".into(), "io.opentelemetry.operator-opamp-bridge".into());
    agent.capabilities = 0x1807;
    agent
}

fn health(collectors: &[(&str, &str)]) -> ComponentHealth {
    let healthy = ComponentHealth { healthy: true, status: "1/1".into(), ..ComponentHealth::default() };
    let component_health_map = collectors.iter().map(|(name, _)| ((*name).into(), healthy.clone())).collect();
    ComponentHealth { component_health_map, ..healthy }
}

fn report(agent: &mut Agent, collectors: &[(&str, &'static str)]) -> AgentToServer {
    let file =
        |body: &'static str| AgentConfigFile { body: body.into(), content_type: "yaml".into(), role: "main".into() };
    let config_map = collectors.iter().map(|(name, body)| ((*name).into(), file(body))).collect();
    let effective_config = Some(EffectiveConfig { config_map: Some(AgentConfigMap { config_map }) });
    AgentToServer { effective_config, health: Some(health(collectors)), ..agent.report() }
}

#[tokio::test(start_paused = true)]
async fn starting_supervisor_gets_its_offer_when_it_reports_health_or_after_one_second() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut silent, mut poller) = (replica.open(), Agent::new(), Agent::new());
    let first = |agent: &mut Agent| AgentToServer {
        health: Some(ComponentHealth::default()),
        sequence_num: 0,
        ..agent.report()
    };
    assert_eq!(text(&socket.send_one(&first(&mut silent))), None);
    assert_eq!(text(&replica.poll(&first(&mut poller))), None);
    assert!(text(&replica.poll(&AgentToServer { health: Some(health(&[])), ..poller.heartbeat() })).is_some());
    advance(Duration::from_secs(1)).await;
    assert_eq!(socket.due().iter().map(text).collect::<Vec<_>>(), [Some("first".into())]);
}

#[tokio::test(start_paused = true)]
async fn bridge_gets_no_configuration_that_lacks_a_managed_collector() {
    let replica = Replica::alone(fleets());
    let (socket, mut agent) = (replica.open(), bridge());
    let collectors = [("bank/logs", MANAGED), ("bank/traces", REPORTING), ("shop/gateway", MANAGED)];
    assert_eq!(text(&socket.send_one(&report(&mut agent, &collectors))), None);
    replica.settled().await;
    assert_eq!(socket.due(), []);
    let status = replica.status(agent.uid);
    let applied = find(&status.conditions, ConditionType::ConfigApplied).unwrap();
    assert!(
        applied.reason == "ConfigFailed" && applied.message.contains("delete the collector bank/logs"),
        "{applied:?}"
    );
    let expected = collectors.map(|(name, _)| json!({"name": name, "healthy": true, "status": "1/1"}));
    assert_eq!(json!(status.health)["collectors"], json!(expected));

    let after_deletion =
        socket.send_one(&AgentToServer { health: Some(health(&collectors[1..])), ..agent.heartbeat() });
    assert!(asks_for_all(&after_deletion) && text(&after_deletion).is_none());
    assert_eq!(text(&socket.send_one(&report(&mut agent, &collectors[1..]))).as_deref(), Some(MANAGED));
}

#[tokio::test(start_paused = true)]
async fn bridge_gets_no_configuration_while_its_collectors_are_unknown() {
    let (replica, mut agent) = (Replica::alone(fleets()), bridge());
    replica.open().send_one(&report(&mut agent, &[("bank/logs", MANAGED)]));
    replica.settled().await;
    let server = replica.server.clone();
    replica.kill();
    let replica = Replica::with(server, ("opamp-operator-0", "second"), fleets());
    let socket = replica.open();
    assert!(asks_for_all(&socket.send_one(&agent.heartbeat())));
    replica.settled().await;
    assert_eq!(socket.due().iter().find_map(text), None, "only the description is restored");
    assert!(text(&socket.send_one(&report(&mut agent, &[]))).is_some());

    let mut silent = bridge();
    silent.capabilities = 0x1003;
    assert_eq!(text(&replica.poll(&silent.report())), None, "it never reports its collectors");
}

#[tokio::test(start_paused = true)]
async fn status_shows_roles_of_files_and_redacted_health_attributes() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving_secret("token: canary-canary")]);
    let mut agent = Agent::new();
    let any = |value| AnyValue { value: Some(value) };
    let list = any(Value::ArrayValue(ArrayValue { values: vec![any(Value::StringValue("canary-canary".into()))] }));
    let attributes = (0..9).map(|key| KeyValue { key: key.to_string(), value: Some(list.clone()) }).collect();
    let mut health = ComponentHealth { attributes, ..ComponentHealth::default() };
    health.component_health_map.insert("exporter".into(), health.clone());
    replica.poll(&AgentToServer { health: Some(health), ..report(&mut agent, &[("a.yaml", "")]) });
    replica.settled().await;
    let status = json!(replica.status(agent.uid));
    assert_eq!(status["effectiveConfig"]["roles"], json!({"a.yaml": "main"}));
    for shown in [&status["health"]["attributes"], &status["health"]["unhealthyComponents"][0]["attributes"]] {
        assert_eq!((&shown["7"], &shown["8"]), (&json!(r#"["[redacted]"]"#), &json!(null)));
    }
    assert_eq!(status["health"]["collectors"], json!(null));
}

#[tokio::test(start_paused = true)]
async fn bridge_must_report_its_labels_again_before_it_gets_a_configuration() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge")]);
    let (socket, mut agent, later) = (replica.open(), bridge(), Duration::from_secs(121));
    socket.send_one(&report(&mut agent, &[("bank/logs", REPORTING)]));
    advance(Duration::from_secs(6)).await;
    replica.publish(fleets());
    let request = socket.due().remove(0);
    assert!(asks_for_all(&request) && text(&request).is_none());
    assert_eq!(text(&socket.send_one(&report(&mut agent, &[("bank/logs", MANAGED)]))), None);

    advance(later).await;
    assert!(asks_for_all(
        &socket.send_one(&AgentToServer { health: Some(health(&[("bank/logs", "")])), ..agent.heartbeat() })
    ));
    let hash = offered(&socket.send_one(&report(&mut agent, &[("bank/logs", REPORTING)]))).expect("an offer");
    advance(later).await;
    assert!(!asks_for_all(&socket.send_one(&agent.about(&hash, RemoteConfigStatuses::Applied, ""))));
}
