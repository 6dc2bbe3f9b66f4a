//! Users' requests to restart an agent and to give it a new instance UID.

use std::time::Duration;

use opamp::InstanceUid;
use opamp_operator_api::condition::ConditionType::{CommandSent, Ready};
use opamp_server::now;
use serde_json::{Value, json};

use super::{
    credentials::{edge, token},
    harness::{Agent, Replica, Socket, advance, started_at},
};

const PAST: &str = "2020-01-01T12:00:00.5Z";
const ACCEPTS_RESTART: u64 = 0x400;

fn join(replica: &Replica, mut agent: Agent, capabilities: u64) -> (Socket, Agent) {
    let socket = replica.open_by(&token());
    agent.capabilities |= capabilities;
    agent.join(&socket);
    (socket, agent)
}

fn patch(replica: &Replica, agent: &Agent, spec: &Value) {
    replica.server.modify("telemetry", &agent.uid.to_string(), &json!({"spec": spec}));
}

async fn request(replica: &Replica, agent: &Agent, command: &str, at: &str) {
    replica.settled().await;
    patch(replica, agent, &json!({command: {"requestedAt": at}}));
    replica.settled().await;
}

fn restarts(socket: &Socket) -> usize {
    socket.pushed().iter().filter(|message| message.command.is_some()).count()
}

#[tokio::test(start_paused = true)]
async fn each_later_request_restarts_the_agent_once() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, agent) = join(&replica, Agent::new(), ACCEPTS_RESTART);
    for (at, expected) in [(PAST, 1), (PAST, 0), ("2020-01-01T11:00:00Z", 0), ("2020-01-01T12:00:01Z", 1)] {
        request(&replica, &agent, "restart", at).await;
        assert_eq!(restarts(&socket), expected, "{at}");
        assert_eq!(replica.condition(agent.uid, CommandSent), "True, CommandGranted");
    }
}

#[tokio::test(start_paused = true)]
async fn replica_with_a_late_watch_does_not_repeat_a_restart() {
    // CMD-04
    let one = Replica::alone(vec![edge()]);
    let (socket, agent) = join(&one, Agent::new(), ACCEPTS_RESTART);
    one.settled().await;
    let two = Replica::with(one.server.clone(), ("opamp-operator-1", "other"), vec![edge()]);
    request(&one, &agent, "restart", PAST).await;
    assert_eq!(restarts(&socket), 1);
    one.kill();
    let (socket, agent) = join(&two, Agent::of(agent.uid), ACCEPTS_RESTART);
    two.settled().await;
    assert_eq!((two.holder(agent.uid).0.as_str(), restarts(&socket)), ("opamp-operator-1", 0));
}

#[tokio::test(start_paused = true)]
async fn condition_shows_that_the_agent_cannot_restart() {
    // CMD-03
    let replica = Replica::alone(vec![edge()]);
    let (socket, agent) = join(&replica, Agent::new(), 0);
    request(&replica, &agent, "restart", PAST).await;
    assert_eq!(replica.condition(agent.uid, CommandSent), "False, RestartUnsupported");
    assert_eq!((restarts(&socket), replica.condition(agent.uid, Ready).as_str()), (0, "True, AsDesired"));
}

#[tokio::test(start_paused = true)]
async fn same_request_restarts_many_agents_evenly_over_the_period_at_scale() {
    let replica = Replica::alone(vec![edge()]);
    let agents = (1..=100).map(|number| Agent::of(InstanceUid::from_wire(&[number; 16]).unwrap()));
    let all: Vec<_> = agents.map(|agent| join(&replica, agent, ACCEPTS_RESTART)).collect();
    replica.settled().await;
    let spec =
        json!({"restart": {"requestedAt": (now().wall + Duration::from_secs(60)).to_string(), "spreadOver": "1h"}});
    for (_, agent) in &all {
        patch(&replica, agent, &spec);
    }
    replica.settled().await;
    assert_eq!(replica.condition(all[0].1.uid, CommandSent), "False, CommandScheduled");
    advance(Duration::from_secs(60)).await;
    let mut quarters = [0_usize; 4];
    for count in &mut quarters {
        advance(Duration::from_secs(900)).await;
        replica.settled().await;
        *count = all.iter().map(|(socket, _)| restarts(socket)).sum();
    }
    // The mean is 25, and three standard deviations are 13.
    assert!(quarters.iter().all(|count| (12..=38).contains(count)), "{quarters:?}");
    assert_eq!(quarters.iter().sum::<usize>(), 100);
}

#[tokio::test(start_paused = true)]
async fn requested_restart_does_not_count_as_a_crash() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = join(&replica, Agent::new(), ACCEPTS_RESTART);
    for (started, minutes_later, is_requested, crashes) in [
        (1, 0, false, 0),
        (2, 0, true, 0),
        (3, 0, false, 1),
        (4, 9, true, 1),
        (5, 9, false, 1),
        (6, 0, true, 1),
        (7, 0, false, 2),
        (8, 11, true, 0),
    ] {
        advance(Duration::from_secs(60 * minutes_later)).await;
        if is_requested {
            request(&replica, &agent, "restart", &format!("2020-01-01T12:00:0{started}Z")).await;
        }
        let mut report = agent.heartbeat();
        report.health = Some(started_at(started));
        socket.send_one(&report);
        replica.settled().await;
        assert_eq!(replica.status(agent.uid).revision.unwrap().restarts, crashes, "start {started}");
    }
}
