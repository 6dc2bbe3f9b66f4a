//! Configurations that need components which an agent may lack.

use std::{sync::Arc, time::Duration};

use opamp::messages::{
    AgentCapabilities as Capability, AgentToServer, AvailableComponents, ComponentDetails,
    RemoteConfigStatuses as State,
};
use opamp_operator_api::{
    condition::{ConditionType, find},
    remote_config::{ConfigFormat, TemplateMode},
};
use opamp_operator_core::{
    fleets::{
        FleetEntry,
        fleet::{Offering, RolloutAttempt},
    },
    revisions::revision::ContentOrigin,
};

use super::{
    fleets::{FleetBuilder as _, with_file},
    harness::{Agent, Replica, Socket, advance, fleet, offered},
};

fn offering(text: &str, template: TemplateMode) -> Replica {
    Replica::alone(vec![collector_fleet(text, template)])
}

fn collector_fleet(text: &str, template: TemplateMode) -> FleetEntry {
    let mut revision = with_file(text, ContentOrigin::Inline);
    (revision.entries[0].format, revision.entries[0].template) = (ConfigFormat::OpenTelemetryCollector, template);
    fleet("telemetry", "edge").giving_revision(revision)
}

/// Connects an agent that reports only the hash of its components.
fn connect(replica: &Replica) -> (Socket, Agent) {
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.capabilities |= Capability::ReportsAvailableComponents as u64;
    agent.attributes.insert("service.version".into(), "0.149.0".into());
    let available_components = Some(AvailableComponents { hash: "same".into(), ..Default::default() });
    let reply = socket.send_one(&AgentToServer { available_components, ..agent.report() });
    assert_eq!((reply.flags, offered(&reply)), (2, None), "the configuration waits for the components");
    (socket, agent)
}

fn with_exporter(agent: &mut Agent, name: &str) -> AgentToServer {
    let sub_component_map = [(name.into(), ComponentDetails::default())].into();
    let components = [("exporters".into(), ComponentDetails { sub_component_map, metadata: vec![] })].into();
    let available_components = Some(AvailableComponents { components, hash: "same".into() });
    AgentToServer { available_components, ..agent.heartbeat() }
}

#[tokio::test(start_paused = true)]
async fn configuration_is_withheld_until_the_agent_has_its_components() {
    for (text, template) in
        [("exporters: {nosuch: {}}", TemplateMode::Disabled), ("exporters:\n  no{{ 'such' }}: {}", TemplateMode::Jinja)]
    {
        let replica = offering(text, template);
        let (socket, mut agent) = connect(&replica);
        assert_eq!(offered(&socket.send_one(&with_exporter(&mut agent, "debug"))), None);
        replica.settled().await;
        assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "False, ComponentMissing");
        assert_eq!(
            find(&replica.status(agent.uid).conditions, ConditionType::ConfigApplied).unwrap().message,
            "exporter nosuch is not built into this collector (otelcol 0.149.0)"
        );
        assert!(offered(&socket.send_one(&with_exporter(&mut agent, "nosuch"))).is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn agents_share_equal_names_but_cannot_change_those_of_others() {
    // CMPN-04, AMB-37
    let replica = offering("exporters: {debug: {}}", TemplateMode::Disabled);
    let [_, first, second] = ["forged", "debug", "debug"].map(|name| {
        let (socket, mut agent) = connect(&replica);
        assert_eq!(offered(&socket.send_one(&with_exporter(&mut agent, name))).is_some(), name == "debug");
        let record = replica.bridge.agents.inspect(agent.uid, |state| state.session.record().clone());
        record.unwrap().available_components.unwrap().names.unwrap()
    });
    assert!(Arc::ptr_eq(&first, &second));
}

#[tokio::test(start_paused = true)]
async fn agent_that_never_reports_its_components_gets_the_configuration_within_7_minutes() {
    let replica = offering("exporters: {debug: {}}", TemplateMode::Disabled);
    let (socket, mut agent) = connect(&replica);
    let mut offers = Vec::new();
    for _ in 0..14 {
        advance(Duration::from_secs(30)).await;
        offers.extend(offered(&socket.send_one(&agent.heartbeat())));
    }
    assert!(!offers.is_empty());
}

#[tokio::test(start_paused = true)]
async fn components_are_checked_for_an_agent_whose_first_message_went_to_another_instance_uid() {
    let replica = offering("exporters: {nosuch: {}}", TemplateMode::Disabled);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.capabilities |= Capability::ReportsAvailableComponents as u64;
    agent.heartbeat();
    let reply = socket.send_one(&agent.report());
    assert_eq!((reply.flags & 2, offered(&reply)), (2, None), "the configuration waits for the components");
}

#[tokio::test(start_paused = true)]
async fn agent_that_lacks_a_component_of_the_update_stays_failed_in_a_halted_rollout() {
    let working = collector_fleet("exporters: {debug: {}}", TemplateMode::Disabled);
    let with_update = |is_stopped| {
        let mut edge = collector_fleet("exporters: {nosuch: {}}", TemplateMode::Disabled);
        let Offering::Revisions(revisions) = &mut edge.offering else { panic!("revisions") };
        revisions.current = working.revisions().next().cloned();
        revisions.attempt = Some(Arc::new(RolloutAttempt { is_stopped, ..RolloutAttempt::default() }));
        vec![edge]
    };
    let replica = Replica::alone(vec![working.clone()]);
    let (socket, mut agent) = connect(&replica);
    let files = offered(&socket.send_one(&with_exporter(&mut agent, "debug"))).unwrap();
    socket.send_one(&agent.about(&files, State::Applied, ""));

    for is_stopped in [false, true] {
        replica.publish(with_update(is_stopped));
        replica.settled().await;
        let condition = replica.condition(agent.uid, ConditionType::ConfigApplied);
        assert_eq!(condition, "False, ComponentMissing", "stopped: {is_stopped}");
    }
}
