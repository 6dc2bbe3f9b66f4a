//! Two connections with one instance UID at the same replica.

use std::time::Duration;

use opamp::messages::RemoteConfigStatuses as State;
use opamp_operator_api::condition::ConditionType;

use super::{
    credentials::{edge, issued_to, next_year, token},
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, WRITE_DELAY, advance, asks_for_all, fleet, new_uid, offered},
};

fn replica() -> Replica {
    Replica::alone(vec![fleet("telemetry", "edge").giving("first")])
}

#[tokio::test(start_paused = true)]
async fn new_connection_takes_over_from_a_dead_websocket() {
    // AMB-14, AMB-15
    let replica = replica();
    let (old, new, mut agent) = (replica.open(), replica.open(), Agent::new());
    let hash = agent.join(&old).expect("an offer");
    replica.settled().await;
    let reply = new.send_one(&agent.report_of(&hash, State::Applied));
    assert_eq!((offered(&reply), new_uid(&reply)), (None, None), "acknowledged only");
    assert!(old.is_pinged());
    advance(Duration::from_secs(2)).await;
    assert!(!old.is_closed());
    advance(2 * WRITE_DELAY).await;
    assert!(old.is_closed());
    let pushed = new.pushed();
    assert!(
        pushed.len() == 1 && asks_for_all(&pushed[0]),
        "the session ignored the reports of the candidate: {pushed:?}"
    );
    assert_eq!(offered(&new.send_one(&agent.report_of(&hash, State::Applied))), None);
    old.close();
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(replica.holder(agent.uid).1, 2, "another session, another epoch");
}

#[tokio::test(start_paused = true)]
async fn dead_websocket_stays_open_while_other_agents_use_it() {
    // AMB-15
    let replica = replica();
    let (old, new, mut agent, mut other) = (replica.open(), replica.open(), Agent::new(), Agent::new());
    agent.join(&old);
    other.join(&old);
    new.send_one(&agent.report());
    advance(Duration::from_secs(4)).await;
    assert!(!old.is_closed());
    assert!(asks_for_all(&new.pushed()[0]));
    new.send_one(&other.report());
    advance(Duration::from_secs(4)).await;
    assert!(old.is_closed(), "it carries no agent");
}

#[tokio::test(start_paused = true)]
async fn second_agent_with_a_uid_in_use_gets_a_new_uid() {
    // DUP-02, DUP-03, AMB-13, AMB-14
    let replica = replica();
    let (old, new, mut agent) = (replica.open(), replica.open(), Agent::new());
    agent.join(&old);
    replica.settled().await;
    let mut clone = agent.clone();
    new.send_one(&clone.report());
    assert!(old.is_pinged());
    assert_eq!(old.pong(), []);
    let given = new_uid(&new.pushed()[0]).expect("a new uid");
    assert_eq!(new_uid(&new.send_one(&clone.heartbeat())), Some(given), "the same again");
    clone.uid = given;
    assert!(clone.join(&new).is_some());
    replica.settled().await;
    assert_eq!(replica.server.list().len(), 2, "a second record");
    for uid in [agent.uid, given] {
        assert_eq!(replica.condition(uid, ConditionType::Connected), "True, SessionOpen");
    }
    assert_eq!(replica.holder(agent.uid).1, 1, "the first was never disturbed");
    new.close();
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(replica.condition(given, ConditionType::Connected), "False, ConnectionClosed");
}

#[tokio::test(start_paused = true)]
async fn pong_after_the_deadline_does_not_keep_the_uid() {
    // AMB-14
    let replica = replica();
    let (old, new, mut agent) = (replica.open(), replica.open(), Agent::new());
    agent.join(&old);
    new.send_one(&agent.report());
    advance(Duration::from_secs(4)).await;
    assert_eq!(old.pong(), []);
    assert!(asks_for_all(&new.pushed()[0]), "it has taken over");
    assert_eq!(new_uid(&new.send_one(&agent.report())), None);
}

#[tokio::test(start_paused = true)]
async fn status_shows_http_after_an_agent_leaves_a_dead_websocket() {
    // AMB-14
    let replica = replica();
    let (old, mut agent) = (replica.open(), Agent::new());
    let hash = agent.join(&old).expect("an offer");
    replica.poll(&agent.report_of(&hash, State::Applied));
    advance(Duration::from_secs(4)).await;
    assert!(old.is_closed());
    old.close();
    for _ in 0..2 {
        replica.settled().await;
        let connection = replica.status(agent.uid).connection.expect("a connection");
        assert_eq!(
            (connection.transport, connection.epoch),
            (opamp_operator_api::agent::AgentTransport::Http, 2),
            "at once"
        );
        replica.poll(&agent.report_of(&hash, State::Applied));
    }
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
}

#[tokio::test(start_paused = true)]
async fn polling_agent_is_disconnected_after_five_minutes_of_silence() {
    // AMB-12
    let replica = replica();
    let mut agent = Agent::new();
    replica.poll(&agent.report());
    for _ in 0..4 {
        advance(Duration::from_secs(299)).await;
        replica.poll(&agent.heartbeat());
    }
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    advance(Duration::from_secs(301)).await;
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "False, HeartbeatMissing");
}

#[tokio::test(start_paused = true)]
async fn superseded_sender_does_not_take_over_on_its_closed_websocket() {
    // AMB-14, AMB-28
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let [first, waiting, third] = [(); 3].map(|()| replica.open_by(&token()));
    for socket in [&first, &waiting, &third] {
        socket.send_one(&agent.report());
    }
    // The certificate replaces `first`, and then `third`, which has taken over.
    let own = replica.open_by(&issued_to(agent.uid, 1, next_year()));
    own.send_message(&agent.report());
    own.send_message(&agent.report());
    waiting.send_message(&agent.report());
    assert!(waiting.is_closed());
    for socket in [first, waiting, third, own] {
        socket.close();
    }
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "False, ConnectionClosed");
}
