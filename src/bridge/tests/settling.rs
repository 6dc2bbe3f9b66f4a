//! The status does not show states that will probably change soon.

use std::time::Duration;

use opamp::messages::{AgentToServer, RemoteConfigStatuses as State};
use opamp_operator_api::condition::ConditionType;
use opamp_operator_core::fleets::fleet::Offering;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, OWN, Replica, WRITE_DELAY, advance, fleet, namespace_of, patches, text},
};

/// Returns the first report of an agent that sends its description later.
fn without_description(agent: &mut Agent) -> AgentToServer {
    AgentToServer { agent_description: None, ..agent.report() }
}

#[tokio::test(start_paused = true)]
async fn description_within_ten_seconds_avoids_an_unmatched_status() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    socket.send_one(&without_description(&mut agent));
    advance(Duration::from_secs(9)).await;
    assert!(replica.server.list().is_empty(), "its state is still unknown");
    assert_eq!(text(&socket.send_one(&agent.report())).as_deref(), Some("first"));
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry", "it did not begin elsewhere");
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "True, FleetSelects");
}

#[tokio::test(start_paused = true)]
async fn an_agent_without_a_description_is_unmatched_after_ten_seconds() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    assert_eq!(text(&socket.send_one(&without_description(&mut agent))), None);
    advance(Duration::from_secs(10) + WRITE_DELAY).await;
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), OWN);
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "False, DescriptionMissing");
    assert_eq!(text(&socket.send_one(&agent.report())).as_deref(), Some("first"));
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry");
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "True, FleetSelects");
}

#[tokio::test(start_paused = true)]
async fn agent_that_disconnects_in_its_first_message_is_recorded_and_dropped() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let mut agent = Agent::new();
    let disconnect_message = AgentToServer { agent_description: agent.report().agent_description, ..agent.goodbye() };
    replica.open().send_one(&disconnect_message);
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "False, AgentDisconnected");
    advance(Duration::from_secs(660)).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_and_recreated_fleet_causes_two_writes_per_agent_and_no_offer() {
    let edge = || fleet("telemetry", "edge").giving("first");
    let replica = Replica::alone(vec![edge(), fleet("others", "windows").selecting("windows")]);
    let socket = replica.open();
    let mut agents: Vec<_> = (0..5).map(|_| Agent::new()).collect();
    let offers: Vec<_> = agents.iter_mut().map(|agent| agent.join(&socket).expect("an offer")).collect();
    let hash = &offers[0];
    replica.settled().await;
    replica.requests();

    replica.publish(vec![fleet("others", "windows").selecting("windows")]);
    assert_eq!(socket.due(), [], "nothing is withdrawn");
    replica.settled().await;
    assert_eq!(replica.requests(), patches(5));
    for agent in &mut agents {
        assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "False, NoFleetSelects");
        assert_eq!(socket.send_one(&agent.about(hash, State::Applied, "")).remote_config, None, "acknowledged only");
    }
    // The new fleet has another uid. It first has no revision, then one that is not loaded, and then the same content.
    let successor = || opamp_operator_core::fleets::FleetEntry { uid: "another".into(), ..edge() };
    for offering in [Offering::NoRevision, Offering::NotLoaded, successor().offering] {
        replica.publish(vec![opamp_operator_core::fleets::FleetEntry { offering, ..successor() }]);
        assert_eq!(socket.due(), []);
        advance(Duration::from_secs(2)).await;
    }
    replica.settled().await;
    advance(Duration::from_secs(60)).await;
    assert_eq!(replica.requests(), patches(5));
    for agent in &agents {
        assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "True, FleetSelects");
        assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry");
    }
}

#[tokio::test(start_paused = true)]
async fn new_fleet_match_is_shown_within_ten_seconds() {
    let replica = Replica::alone(vec![fleet("telemetry", "windows").selecting("windows")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "False, NoFleetSelects");
    let unread =
        opamp_operator_core::fleets::FleetEntry { offering: Offering::NotLoaded, ..fleet("telemetry", "edge") };
    replica.publish(vec![unread]);
    for _ in 0..9 {
        advance(WRITE_DELAY).await;
        assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "False, NoFleetSelects");
    }
    advance(2 * WRITE_DELAY).await;
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "True, FleetSelects");
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "Unknown, NoRevision");
    replica.publish(vec![fleet("telemetry", "edge").giving("first")]);
    assert_eq!(text(&socket.due()[0]).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn agent_is_assigned_at_once_to_a_fleet_without_a_revision() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge")]);
    let mut agent = Agent::new();
    replica.open().send_one(&agent.report());
    advance(WRITE_DELAY).await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry");
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "Unknown, NoRevision");
}

#[tokio::test(start_paused = true)]
async fn replica_with_an_old_revision_does_not_roll_an_agent_back() {
    let old = || fleet("telemetry", "edge").giving("old");
    let ahead = Replica::alone(vec![old().giving("new")]);
    let mut agent = Agent::new();
    let new = agent.join(&ahead.open()).expect("an offer");
    ahead.settled().await;
    let behind = Replica::with(ahead.server.clone(), ("opamp-operator-1", "first"), vec![old()]);
    let socket = behind.open();
    assert_eq!(text(&socket.send_one(&agent.report_of(&new, State::Applied))), None);
    advance(Duration::from_secs(3)).await;
    assert_eq!(socket.pushed(), []);
    behind.publish(vec![old().giving("new")]);
    assert_eq!(socket.due(), [], "it has caught up, and the agent has it already");
    behind.settled().await;
    assert_eq!(behind.status(agent.uid).revision.map(|revision| revision.epoch), Some(2));
}

#[tokio::test(start_paused = true)]
async fn restored_older_revision_is_offered_after_ten_seconds() {
    let old = || fleet("telemetry", "edge").giving("old");
    let ahead = Replica::alone(vec![old().giving("new")]);
    let mut agent = Agent::new();
    let new = agent.join(&ahead.open()).expect("an offer");
    ahead.settled().await;
    let restored = Replica::with(ahead.server.clone(), ("opamp-operator-1", "first"), vec![old()]);
    let socket = restored.open();
    socket.send_one(&agent.report_of(&new, State::Applied));
    advance(Duration::from_secs(10) + WRITE_DELAY).await;
    assert_eq!(socket.pushed().iter().map(text).collect::<Vec<_>>(), [Some("old".into())]);
}
