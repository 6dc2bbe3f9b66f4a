//! What an agent says is checked against what else it reports, so that green means green.

use std::time::Duration;

use opamp::messages::{
    AgentCapabilities as Capability, AgentConfigFile, AgentConfigMap, AgentToServer, ComponentHealth, EffectiveConfig,
    RemoteConfigStatuses::Applied,
};
use opamp_operator_api::{
    condition::ConditionType,
    remote_config::{ConfigFormat, TemplateMode},
};
use opamp_operator_core::{
    fixtures::revision,
    fleets::FleetEntry,
    revisions::revision::{ContentOrigin, Revision},
};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, offered, settled},
};

const OFFERED: &str = "exporters: {debug: {}}\nservice: {pipelines: {}}";

fn edge() -> Vec<FleetEntry> {
    let mut revision = revision(OFFERED, ContentOrigin::Inline, TemplateMode::Disabled);
    revision.entries[0].format = ConfigFormat::OpenTelemetryCollector;
    vec![fleet("telemetry", "edge").giving_revision(revision)]
}

fn running(body: &'static str, message: AgentToServer) -> AgentToServer {
    let config_map = [(String::new(), AgentConfigFile { body: body.into(), ..AgentConfigFile::default() })].into();
    let effective_config = Some(EffectiveConfig { config_map: Some(AgentConfigMap { config_map }) });
    AgentToServer { effective_config, ..message }
}

#[tokio::test(start_paused = true)]
async fn agent_that_has_lost_its_files_is_not_up_to_date_and_gets_them_again() {
    let replica = Replica::alone(edge());
    let mut agent = Agent::new();
    agent.capabilities |= Capability::ReportsEffectiveConfig as u64;
    let socket = replica.open();
    let hash = agent.join(&socket).unwrap();
    socket.close();

    let socket = replica.open();
    let replies = socket
        .send_message(&running("exporters: {nop: {}}\nservice: {pipelines: {}}", agent.report_of(&hash, Applied)));
    assert_eq!(replies.iter().chain(&socket.pushed()).filter_map(offered).collect::<Vec<_>>(), [hash]);
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "False, NotRunning");

    socket.send_one(&running("service: {pipelines: {}}\nexporters: {debug: {verbosity: basic}}", agent.heartbeat()));
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "True, Applied");
}

#[tokio::test(start_paused = true)]
async fn effective_configuration_from_before_the_offer_contradicts_nothing() {
    let replica = Replica::alone(edge());
    let mut agent = Agent::new();
    agent.capabilities |= Capability::ReportsEffectiveConfig as u64;
    let socket = replica.open();
    let hash = offered(&socket.send_one(&running("service: {pipelines: {}}", agent.report()))).unwrap();
    socket.send_one(&agent.about(&hash, Applied, ""));
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "True, Applied");
}

#[tokio::test(start_paused = true)]
async fn agent_that_restarts_without_a_configuration_gets_it_at_once_each_time() {
    let replica = Replica::alone(edge());
    let uid = Agent::new().uid;
    for start in 1..=5 {
        let socket = replica.open();
        let mut agent = Agent::of(uid);
        let hash = offered(&socket.send_one(&AgentToServer { remote_config_status: None, ..agent.report() }));
        socket.send_one(&agent.about(&hash.unwrap_or_else(|| panic!("no offer after start {start}")), Applied, ""));
        advance(Duration::from_secs(5)).await;
        socket.close();
    }
}

#[tokio::test(start_paused = true)]
async fn agent_that_accepts_no_configuration_is_ready_only_if_its_fleet_offers_none() {
    let without_files = fleet("telemetry", "edge").giving_revision(Revision::default());
    for (fleets, expected) in [(edge(), "False, Unsupported"), (vec![without_files], "True, AsDesired")] {
        let replica = Replica::alone(fleets);
        let mut agent = Agent::new();
        agent.capabilities = Capability::ReportsStatus as u64;
        replica.open().send_one(&agent.report());
        replica.settled().await;
        assert_eq!(replica.condition(agent.uid, ConditionType::Ready), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn otel_bridge_is_unhealthy_while_one_of_its_collectors_is() {
    let replica = Replica::alone(edge());
    let mut agent = Agent::new();
    agent.attributes.insert("service.name".into(), "io.opentelemetry.operator-opamp-bridge".into());
    agent.capabilities |= Capability::ReportsHealth as u64;
    let component_health_map = [("shop/gateway".into(), ComponentHealth::default())].into();
    let health = Some(ComponentHealth { healthy: true, component_health_map, ..ComponentHealth::default() });
    replica.open().send_one(&AgentToServer { health, ..agent.report() });
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Healthy), "False, ReportedUnhealthy");
}

#[tokio::test(start_paused = true)]
async fn new_start_time_in_each_health_event_is_no_restart_and_costs_no_write() {
    // opentelemetry-collector-contrib#50197
    let replica = Replica::alone(edge());
    let socket = replica.open();
    let mut agent = Agent::new();
    agent.capabilities |= Capability::ReportsHealth as u64;
    agent.join(&socket);
    for second in (10..100).step_by(10) {
        replica.requests();
        let health =
            ComponentHealth { healthy: true, start_time_unix_nano: second * 1_000_000_000, ..Default::default() };
        socket.send_one(&AgentToServer { health: Some(health), ..agent.heartbeat() });
        advance(Duration::from_secs(40)).await;
        assert_eq!(replica.requests().status > 0, second == 10, "at {second} s");
    }
    assert_eq!(replica.status(agent.uid).revision.unwrap().restarts, 0);
}

#[tokio::test(start_paused = true)]
async fn new_start_time_after_a_reconnect_is_no_restart_if_the_sequence_continues() {
    let first = Replica::first(("replica-0", "run-0"), edge());
    let mut agent = Agent::new();
    agent.capabilities |= Capability::ReportsHealth as u64;
    let health = |second: u64| {
        Some(ComponentHealth { healthy: true, start_time_unix_nano: second * 1_000_000_000, ..Default::default() })
    };
    let socket = first.open();
    let hash = agent.join(&socket).unwrap();
    socket.send_one(&AgentToServer { health: health(10), ..agent.heartbeat() });
    socket.close();
    let second = Replica::with(first.server.clone(), ("replica-1", "run-1"), edge());
    for (replica, start) in [(&first, 100), (&second, 200)] {
        advance(Duration::from_secs(40)).await;
        settled(&[&first, &second]).await;
        let socket = replica.open();
        socket.send_one(&AgentToServer { health: health(start), ..agent.report_of(&hash, Applied) });
        let facts = replica.facts(agent.uid).unwrap();
        assert_eq!(facts.started_at.map(jiff::Timestamp::as_second), Some(10), "{start}");
        socket.close();
    }
}
