//! Which agents can send and receive custom messages.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use opamp::{
    data_flow,
    messages::{AgentToServer, CustomCapabilities, CustomMessage},
    session::custom::CustomMessageError,
};
use opamp_operator_api::{
    agent_fleet::{AgentCounts, AgentFleet},
    custom_capability::CustomCapability,
    reasons::AgentReason,
};
use opamp_operator_core::fleets::FleetEntry;

use super::{
    credentials::manual,
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet},
};
use crate::agent_table::reporter::LocalFacts as _;

const PAUSE: &str = "io.opentelemetry.pause";

fn pausing() -> FleetEntry {
    let custom_capabilities = vec![CustomCapability { capability: PAUSE.into(), sink: None }];
    FleetEntry { custom_capabilities, ..fleet("telemetry", "edge").giving("first") }
}

fn message() -> CustomMessage {
    CustomMessage { capability: PAUSE.into(), ..CustomMessage::default() }
}

fn report(agent: &mut Agent) -> AgentToServer {
    let custom_capabilities = Some(CustomCapabilities { capabilities: vec![PAUSE.into()] });
    AgentToServer { custom_capabilities, custom_message: Some(message()), ..agent.report() }
}

/// Returns for each published message whether it has a fleet.
fn subscribe(replica: &Replica) -> mpsc::Receiver<bool> {
    let (sender, receiver) = mpsc::channel();
    replica.bridge.subscribe(Box::new(move |fleet, _, _| sender.send(fleet.is_some()).unwrap()));
    receiver
}

#[tokio::test(start_paused = true)]
async fn retransmissions_and_duplicate_uids_publish_no_custom_message() {
    // RTY-03, AMB-14
    let replica = Replica::alone(vec![pausing()]);
    let (published, socket, mut agent) = (subscribe(&replica), replica.open(), Agent::new());
    let first = report(&mut agent);
    assert_eq!(socket.send_one(&first).custom_capabilities, first.custom_capabilities);
    socket.send_one(&first);
    replica.open().send_one(&report(&mut agent));
    assert_eq!(published.try_iter().collect::<Vec<_>>(), [true]);
}

#[tokio::test(start_paused = true)]
async fn custom_message_reaches_only_an_agent_of_the_senders_namespace() {
    let replica = Replica::alone(vec![pausing()]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    socket.send_one(&report(&mut agent));
    let send = |namespace| replica.bridge.send_custom_message(namespace, agent.uid, message());
    assert_eq!([send("shop"), send("telemetry")], [Err(CustomMessageError::AgentOffline), Ok(())]);
    assert_eq!(socket.pushed().into_iter().map(|it| it.custom_message).collect::<Vec<_>>(), [Some(message())]);
    replica.publish(vec![fleet("telemetry", "edge").giving("first")]);
    assert_eq!(send("telemetry"), Err(CustomMessageError::UnknownToServer));
    assert_eq!(socket.pushed()[0].custom_capabilities, Some(CustomCapabilities::default()));
}

#[tokio::test(start_paused = true)]
async fn agent_that_waits_for_approval_exchanges_no_custom_messages() {
    let mut fleet = pausing();
    fleet.enrollment.approval = manual().enrollment.approval;
    let replica = Replica::alone(vec![fleet]);
    let (published, mut agent) = (subscribe(&replica), Agent::new());
    assert_eq!(replica.open().send_one(&report(&mut agent)).custom_capabilities, None);
    assert_eq!(published.try_iter().collect::<Vec<_>>(), [false]);
    let sent = replica.bridge.send_custom_message("telemetry", agent.uid, message());
    assert_eq!(sent, Err(CustomMessageError::AgentOffline));
}

#[tokio::test(start_paused = true)]
async fn only_an_agent_that_reports_its_data_learns_that_the_operator_takes_such_reports() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (published, socket, mut agent) = (subscribe(&replica), replica.open(), Agent::new());
    assert_eq!(socket.send_one(&agent.report()).custom_capabilities, None);

    let custom_capabilities = Some(CustomCapabilities { capabilities: vec![data_flow::CAPABILITY.into()] });
    let custom_message = Some(data_flow::Report::default().encode());
    let report = AgentToServer { custom_capabilities, custom_message, ..agent.report() };
    assert_eq!(socket.send_one(&report).custom_capabilities, report.custom_capabilities);

    let flow = replica.bridge.facts(agent.uid).unwrap().flow.clone().unwrap();
    assert_eq!((flow.reason, published.try_iter().count()), (Some(AgentReason::NoCounters), 0));
}

#[tokio::test(start_paused = true)]
async fn leader_hears_of_steady_counters_with_each_report_only_up_to_a_thousand_members() {
    for (members, expected) in [(1_000, 2), (1_001, 1)] {
        let edge = fleet("telemetry", "edge").giving("first");
        let mut object = AgentFleet::new("edge", serde_json::from_str(r#"{"selector": {}}"#).unwrap());
        object.metadata.uid = Some(edge.uid.clone());
        object.status.get_or_insert_default().agents = Some(AgentCounts { matched: members, ..<_>::default() });
        let replica = Replica::alone(vec![edge]);
        replica.fleet_cache.publish_objects(vec![Arc::new(object)]);
        let (socket, mut agent) = (replica.open(), Agent::new());
        let custom_capabilities = Some(CustomCapabilities { capabilities: vec![data_flow::CAPABILITY.into()] });
        socket.send_one(&AgentToServer { custom_capabilities, ..agent.report() });

        for number in 1..=2 {
            advance(Duration::from_secs(30)).await;
            let current = data_flow::Period { age_seconds: 30 * number, ..<_>::default() };
            let report = data_flow::Report { current: Some(current), before: None };
            socket.send_one(&AgentToServer { custom_message: Some(report.encode()), ..agent.heartbeat() });
        }
        let flow = replica.bridge.facts(agent.uid).unwrap().flow.clone().unwrap();
        assert_eq!(flow.period.as_ref().map(|period| period.age_seconds), Some(30 * expected), "{members} members");
    }
}
