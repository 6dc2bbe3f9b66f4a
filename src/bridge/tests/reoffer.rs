//! Users' requests to offer again what failed.

use std::time::Duration;

use bytes::Bytes;
use opamp::messages::RemoteConfigStatuses as State;
use serde_json::json;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, Socket, WRITE_DELAY, advance, fleet, offered, settled},
};

fn edge() -> Vec<opamp_operator_core::fleets::FleetEntry> {
    vec![fleet("telemetry", "edge").giving("bad")]
}

/// Returns an agent whose configuration has failed.
async fn failed(replica: &Replica) -> (Socket, Agent, Bytes) {
    let (socket, mut agent) = (replica.open(), Agent::new());
    let hash = offered(&socket.send_one(&agent.report())).expect("an offer");
    socket.send_one(&agent.about(&hash, State::Failed, "no such exporter"));
    replica.settled().await;
    (socket, agent, hash)
}

fn request_message(replica: &Replica, agent: &Agent, at: &str) {
    let spec = json!({"spec": {"reoffer": {"requestedAt": at}}});
    replica.server.modify("telemetry", &agent.uid.to_string(), &spec);
    replica.show();
}

fn granted(replica: &Replica, agent: &Agent) -> Option<String> {
    replica.status(agent.uid).reoffer.map(|reoffer| reoffer.requested_at.0.to_string())
}

#[tokio::test(start_paused = true)]
async fn reoffer_request_is_served_once_after_it_is_written_to_the_status() {
    // AMB-24
    let replica = Replica::alone(edge());
    let (socket, mut agent, hash) = failed(&replica).await;
    for at in ["2026-11-29T12:00:00Z", "2026-11-29T12:00:01.5Z"] {
        // The writer limits how often it writes the status of one agent.
        advance(Duration::from_secs(400)).await;
        replica.server.away_until(opamp_server::now().instant + Duration::from_secs(60));
        request_message(&replica, &agent, at);
        advance(Duration::from_secs(50)).await;
        assert_eq!(socket.pushed(), [], "it is not written yet");
        assert_eq!(offered(&socket.send_one(&agent.heartbeat())), None);
        advance(Duration::from_secs(60)).await;
        replica.settled().await;
        assert_eq!(granted(&replica, &agent), Some(format!("{}Z", &at[..19])));
        assert_eq!(socket.pushed().iter().map(offered).collect::<Vec<_>>(), [Some(hash.clone())]);
        assert_eq!(offered(&socket.send_one(&agent.about(&hash, State::Failed, "still not"))), None);
        for _ in 0..5 {
            replica.settled().await;
            advance(Duration::from_secs(30)).await;
            assert_eq!((socket.pushed(), offered(&socket.send_one(&agent.heartbeat()))), (vec![], None), "once");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn polling_agent_gets_the_reoffer_with_its_next_reply() {
    let replica = Replica::alone(edge());
    let mut agent = Agent::new();
    let hash = offered(&replica.poll(&agent.report())).expect("an offer");
    replica.poll(&agent.about(&hash, State::Failed, "no such exporter"));
    replica.settled().await;
    request_message(&replica, &agent, "2026-11-29T12:00:00Z");
    replica.settled().await;
    let offers: Vec<_> = (0..5).map(|_| offered(&replica.poll(&agent.heartbeat()))).collect();
    assert_eq!(offers, [Some(hash), None, None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn reoffer_request_survives_a_restart_and_is_served_only_once() {
    let replica = Replica::alone(edge());
    let (socket, mut agent, hash) = failed(&replica).await;
    let server = replica.server.clone();
    replica.kill();
    drop(socket);
    let mut offers = Vec::new();
    for (run, at) in [("second", Some("2026-11-29T12:00:00Z")), ("third", None), ("fourth", None)] {
        if let Some(at) = at {
            let spec = json!({"spec": {"reoffer": {"requestedAt": at}}});
            server.modify("telemetry", &agent.uid.to_string(), &spec);
        }
        let replica = Replica::with(server.clone(), ("opamp-operator-0", run), edge());
        let socket = replica.open();
        assert_eq!(offered(&socket.send_one(&agent.report_of(&hash, State::Failed))), None, "not before it is written");
        advance(WRITE_DELAY).await;
        replica.settled().await;
        offers.extend(socket.pushed().iter().map(offered));
        replica.kill();
    }
    assert_eq!(offers, [Some(hash)]);
}

#[tokio::test(start_paused = true)]
async fn only_one_replica_serves_a_reoffer_request() {
    let one = Replica::alone(edge());
    let two = Replica::with(one.server.clone(), ("opamp-operator-1", "first"), edge());
    let mut agent = Agent::new();
    let hash = offered(&one.poll(&agent.report())).expect("an offer");
    one.poll(&agent.about(&hash, State::Failed, "no such exporter"));
    settled(&[&one, &two]).await;
    // From now on, the agent polls the other replica. Both replicas have a session when the user requests the offer.
    advance(Duration::from_secs(2)).await;
    two.poll(&agent.report_of(&hash, State::Failed));
    settled(&[&one, &two]).await;
    assert_eq!(two.holder(agent.uid).0, "opamp-operator-1");
    // If there were two agents, one of them would have polled the first replica again by now.
    advance(Duration::from_secs(40)).await;
    request_message(&two, &agent, "2026-11-29T12:00:00Z");
    settled(&[&one, &two]).await;
    assert_eq!(offered(&two.poll(&agent.heartbeat())), Some(hash));
    // The agent polls the first replica again.
    advance(Duration::from_secs(2)).await;
    let replies: Vec<_> = (0..3).map(|_| offered(&one.poll(&agent.heartbeat()))).collect();
    settled(&[&one, &two]).await;
    assert_eq!((replies, offered(&one.poll(&agent.heartbeat()))), (vec![None; 3], None));
}
