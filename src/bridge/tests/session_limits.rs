//! How much memory sessions need, and how long they are kept.

use std::time::Duration;

use fake_api_server::Reaction;
use opamp::messages::{AgentToServer, AgentToServerFlags, server_error_response::Details};
use opamp_operator_api::enrollment::EnrollmentMethod;
use opamp_operator_core::fleets::FleetEntry;
use opamp_server::{Agents as _, now};
use prost::Message as _;

use super::{
    credentials::{self, principal, token, unavailable},
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, asks_for_all, fleet, new_uid},
};
use crate::authentication::principal::Principal;

fn edge() -> Vec<opamp_operator_core::fleets::FleetEntry> {
    vec![fleet("telemetry", "edge").giving("first")]
}

#[tokio::test(start_paused = true)]
async fn agent_above_the_session_limit_is_told_to_retry_later() {
    // THR-01, AMB-44
    let replica = Replica::with_max_sessions(2, edge());
    let (socket, mut one, mut two, mut three) = (replica.open(), Agent::new(), Agent::new(), Agent::new());
    one.join(&socket);
    two.join(&replica.open());
    for _ in 0..3 {
        let error = socket.send_one(&three.report()).error_response.expect("an error");
        assert_eq!(error.r#type, 2);
        let Some(Details::RetryInfo(info)) = error.details else { panic!("no retry delay") };
        assert!(info.retry_after_nanoseconds >= 30_000_000_000);
    }
    let refused = replica.bridge.receive(&socket.connection, three.report().encode_to_vec().into(), now());
    assert_eq!(refused.instance_uid, Some(three.uid), "the server does not wait for the first message any more");
    assert_eq!(socket.send(Vec::new())[0].error_response, None, "the connection still has one agent");
    assert_eq!(socket.send_one(&one.heartbeat()).error_response, None);
    assert_eq!(replica.poll(&three.report()).error_response.map(|error| error.r#type), Some(2), "over HTTP neither");
    socket.send_one(&one.goodbye());
    replica.settled().await;
    advance(Duration::from_secs(31)).await;
    assert_eq!(replica.poll(&three.report()).error_response, None, "a full registry drops ended sessions at once");
}

/// Lets new agents of one client poll `times` times each. Returns how many of them were served.
fn flood(replica: &Replica, client: &Principal, agents: usize, times: usize) -> usize {
    let served = (0..agents).filter(|_| {
        let mut agent = Agent::new();
        (0..times).all(|_| unavailable(&replica.poll_by(client, &agent.report())).is_none())
    });
    served.count()
}

fn two_fleets() -> Vec<FleetEntry> {
    let mut shop = FleetEntry { namespace: "shop".into(), uid: "shop".into(), ..credentials::edge() };
    shop.enrollment.methods = Some(vec![EnrollmentMethod::EnrollmentToken]);
    vec![credentials::edge(), shop]
}

#[tokio::test(start_paused = true)]
async fn one_client_cannot_use_up_all_sessions_or_objects_at_scale() {
    let replica = Replica::with_max_sessions(3_000, two_fleets());
    let (token, other) = (token(), principal("token:shop/edge"));
    assert_eq!(flood(&replica, &token, 4_000, 1), 2_700);
    let mut honest: Vec<_> = (0..100).map(|_| (replica.open_by(&other), Agent::new())).collect();
    for (socket, agent) in &mut honest {
        assert!(agent.join(socket).is_some(), "at once");
    }
    replica.settled().await;
    assert_eq!(replica.server.list().len(), honest.len());
    assert!(unavailable(&replica.poll_by(&token, &Agent::new().report())).is_some(), "its client has had its share");
    advance(Duration::from_secs(91)).await;
    assert_eq!(
        unavailable(&replica.poll_by(&token, &Agent::new().report())),
        None,
        "agents without a second poll were dropped"
    );
    assert!(replica.bridge.metrics.sessions.get() <= 1_101);
}

#[tokio::test(start_paused = true)]
async fn flood_from_one_client_does_not_delay_objects_of_other_clients_at_scale() {
    let replica = Replica::with_max_sessions(10_000, two_fleets());
    assert_eq!(flood(&replica, &token(), 3_000, 2), 3_000);
    advance(Duration::from_secs(10)).await;
    let (socket, mut agent) = (replica.open_by(&principal("token:shop/edge")), Agent::new());
    agent.join(&socket);
    advance(Duration::from_secs(2)).await;
    let objects = replica.server.list();
    assert!(objects.iter().any(|object| object["metadata"]["name"] == agent.uid.to_string()));
    assert!(objects.len() < 3_000, "the agents of the first client still wait: {}", objects.len());
}

#[tokio::test(start_paused = true)]
async fn session_is_kept_for_ten_minutes_after_its_disconnect_is_written() {
    // STS-02
    let replica = Replica::alone(edge());
    let mut agent = Agent::new();
    let socket = replica.open();
    agent.join(&socket);
    socket.close();
    for _ in 0..2 {
        replica.settled().await;
        advance(Duration::from_secs(590)).await;
        let socket = replica.open();
        assert!(!asks_for_all(&socket.send_one(&agent.heartbeat())), "the session still exists");
        socket.close();
    }
    replica.settled().await;
    advance(Duration::from_secs(640)).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 0);
    assert!(asks_for_all(&replica.open().send_one(&agent.heartbeat())));
}

#[tokio::test(start_paused = true)]
async fn session_is_kept_until_its_disconnect_is_written() {
    let replica = Replica::alone(edge());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    let (hour, almost) = (Duration::from_secs(3_600), Duration::from_secs(3_599));
    replica.server.away_until(opamp_server::now().instant + hour);
    socket.close();
    advance(almost).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 1);
    advance(Duration::from_secs(120)).await;
    replica.settled().await;
    assert!(replica.status(agent.uid).conditions.iter().any(|condition| condition.reason == "ConnectionClosed"));
    advance(Duration::from_secs(640)).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn client_that_only_requests_a_uid_leaves_no_session() {
    // A2S-03, AMB-13
    let replica = Replica::alone(edge());
    for number in 0..20 {
        let mut agent = Agent::new();
        let request_message = AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..agent.report() };
        agent.uid = new_uid(&replica.poll(&request_message)).expect("a new uid");
        if number < 10 {
            replica.poll(&agent.report());
        }
    }
    assert_eq!(replica.bridge.metrics.sessions.get(), 30);
    advance(Duration::from_secs(31)).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 20, "a session ends once its new uid is in use");
    advance(Duration::from_secs(640)).await;
    replica.settled().await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 10);
}

#[tokio::test(start_paused = true)]
async fn failed_disconnect_write_is_retried_before_the_session_is_dropped() {
    let replica = Replica::alone(edge());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    replica.server.fail_next(Reaction::LoseResponse);
    socket.close();
    replica.settled().await;
    assert!(replica.status(agent.uid).conditions.iter().any(|condition| condition.reason == "ConnectionClosed"));
}

#[test]
fn agent_state_with_its_session_takes_at_most_880_bytes() {
    let state = size_of::<crate::bridge::agent_state::AgentState>();
    assert!(state <= 880, "{state} bytes");
}
