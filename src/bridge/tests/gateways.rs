//! Many agents on one connection.

use std::{collections::BTreeSet, time::Duration};

use opamp::messages::{
    AgentToServer, AgentToServerFlags, ConnectionSettingsStatuses as State, RetryInfo, ServerToAgent,
    server_error_response::Details,
};
use opamp_operator_api::condition::ConditionType;
use prost::Message as _;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, new_uid, text},
    settings::{able, about, by_token, plain, settings},
};

const BAD_REQUEST: i32 = 1;
const UNAVAILABLE: i32 = 2;

fn error(reply: &ServerToAgent) -> Option<i32> {
    reply.error_response.as_ref().map(|error| error.r#type)
}

fn many_agents(number: usize) -> Vec<Agent> {
    (0..number).map(|_| Agent::new()).collect()
}

#[tokio::test(start_paused = true)]
async fn agent_1001_on_a_connection_is_told_to_retry_later() {
    // AMB-15, AMB-44
    let replica = Replica::with_max_sessions(5_000, vec![fleet("telemetry", "edge").giving("first")]);
    let (gateway, mut agents, mut late) = (replica.open(), many_agents(1_000), Agent::new());
    for agent in &mut agents {
        assert!(gateway.send_one(&agent.report()).remote_config.is_some());
    }
    let refused = gateway.send_one(&late.report());
    assert_eq!(error(&refused), Some(UNAVAILABLE));
    let details = refused.error_response.and_then(|error| error.details);
    let Some(Details::RetryInfo(RetryInfo { retry_after_nanoseconds })) = details else { panic!("{details:?}") };
    assert!(retry_after_nanoseconds >= 30_000_000_000);
    assert_eq!(error(&gateway.send_one(&agents[7].heartbeat())), None);
    gateway.send_one(&agents[0].goodbye());
    assert_eq!(error(&gateway.send_one(&late.report())), None, "a slot is free");
    assert_eq!(error(&replica.open().send_one(&Agent::new().report())), None, "another namespace has free slots");
}

#[tokio::test(start_paused = true)]
async fn empty_message_is_a_heartbeat_if_the_connection_has_one_agent() {
    // AMB-17
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut one, mut two) = (replica.open(), Agent::new(), Agent::new());
    let bad = socket.send(Vec::new());
    assert_eq!((error(&bad[0]), bad[0].instance_uid.len()), (Some(BAD_REQUEST), 0), "no agent is known");
    one.join(&socket);
    let beat = socket.send(Vec::new());
    assert_eq!((error(&beat[0]), &beat[0].instance_uid[..]), (None, &one.uid.as_bytes()[..]));
    two.join(&socket);
    let bad = socket.send(Vec::new());
    assert_eq!((error(&bad[0]), bad[0].instance_uid.len()), (Some(BAD_REQUEST), 0), "it could be either");
    socket.send_one(&two.goodbye());
    assert_eq!(error(&socket.send(Vec::new())[0]), None, "alone again");
}

#[tokio::test(start_paused = true)]
async fn requested_uid_replaces_the_temporary_one_on_the_connection() {
    // AMB-13, AMB-17
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    let request_message = AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..agent.report() };
    let given = new_uid(&socket.send_one(&request_message)).expect("a new uid");
    assert_eq!(new_uid(&socket.send_one(&request_message)), Some(given), "the same again until it is used");
    agent.uid = given;
    assert!(socket.send_one(&agent.report()).remote_config.is_some());
    assert_eq!(socket.send(Vec::new())[0].instance_uid, given.as_bytes()[..]);
    replica.settled().await;
    assert_eq!(replica.server.list().len(), 1, "the temporary uid was never an agent");
}

#[tokio::test(start_paused = true)]
async fn agent_disconnect_affects_one_agent_and_a_closed_connection_all() {
    // AMB-15
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (gateway, mut agents) = (replica.open(), many_agents(3));
    for agent in &mut agents {
        agent.join(&gateway);
    }
    gateway.send_one(&agents[0].goodbye());
    replica.settled().await;
    let connected = |agent: &Agent| replica.condition(agent.uid, ConditionType::Connected);
    assert_eq!(
        agents.iter().map(connected).collect::<Vec<_>>(),
        ["False, AgentDisconnected", "True, SessionOpen", "True, SessionOpen"]
    );
    gateway.close();
    replica.settled().await;
    assert_eq!(
        agents.iter().map(connected).collect::<Vec<_>>(),
        ["False, AgentDisconnected", "False, ConnectionClosed", "False, ConnectionClosed"]
    );
}

#[tokio::test(start_paused = true)]
async fn silent_agent_behind_a_gateway_is_disconnected_and_frees_its_place_at_scale() {
    // AMB-12, AMB-15, HB-04
    let replica = Replica::with_max_sessions(5_000, plain("Bearer token-canary"));
    let gateway = by_token(&replica);
    let mut agents: Vec<_> = (0..1_000).map(|_| able()).collect();
    for agent in &mut agents {
        let (hash, opamp) = settings(&gateway.send_one(&agent.report())).expect("settings");
        assert_eq!(opamp.heartbeat_interval_seconds, 15);
        gateway.send_one(&about(agent, &hash, State::Applied, ""));
    }
    assert_eq!(error(&gateway.send_one(&able().report())), Some(UNAVAILABLE), "a thousand are there");
    for _ in 0..4 {
        advance(Duration::from_secs(15)).await;
        agents[..10].iter_mut().for_each(|agent| assert_eq!(error(&gateway.send_one(&agent.heartbeat())), None));
    }
    assert_eq!(error(&gateway.send_one(&able().report())), None, "there are places");
    replica.settled().await;
    let connected = |agent: &Agent| replica.condition(agent.uid, ConditionType::Connected);
    assert_eq!(
        (connected(&agents[0]), connected(&agents[10])),
        ("True, SessionOpen".into(), "False, HeartbeatMissing".into())
    );
    assert_eq!(error(&gateway.send_one(&agents[10].heartbeat())), None, "it may come back");
    replica.settled().await;
    assert_eq!(replica.condition(agents[10].uid, ConditionType::Connected), "True, SessionOpen");
}

#[tokio::test(start_paused = true)]
async fn gateway_receives_one_configuration_message_per_agent() {
    // S2A-03, WS-06
    let edge = |text| vec![fleet("telemetry", "edge").giving(text)];
    let replica = Replica::alone(edge("first"));
    let (gateway, mut agents) = (replica.open(), many_agents(20));
    for agent in &mut agents {
        agent.join(&gateway);
    }
    replica.publish(edge("second"));
    let turns = [gateway.due(), gateway.due(), gateway.due()];
    assert_eq!(turns.each_ref().map(Vec::len), [8, 8, 4]);
    let pushed = turns.concat();
    let addressees: BTreeSet<_> = pushed.iter().map(|message| message.instance_uid.to_vec()).collect();
    assert_eq!(addressees, agents.iter().map(|agent| agent.uid.as_bytes().to_vec()).collect());
    assert!(pushed.iter().all(|message| text(message).as_deref() == Some("second")));
    assert_eq!(gateway.due(), []);
}

#[tokio::test(start_paused = true)]
async fn invalid_message_gets_bad_request_and_the_connection_stays_open() {
    // AMB-17, AMB-19
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    let short = AgentToServer { instance_uid: vec![7; 15].into(), ..agent.heartbeat() };
    for garbage in [vec![0xff; 40], short.encode_to_vec()] {
        let bad = socket.send(garbage);
        assert_eq!((error(&bad[0]), &bad[0].instance_uid[..]), (Some(BAD_REQUEST), &agent.uid.as_bytes()[..]));
    }
    assert_eq!(error(&socket.send_one(&agent.heartbeat())), None);
}
