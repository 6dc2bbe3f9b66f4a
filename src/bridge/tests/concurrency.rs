//! Many events at once: changes that arrive faster than they are processed, and threads that run concurrently.

use std::{sync::Arc, thread, time::Duration};

use opamp::{
    InstanceUid,
    messages::RemoteConfigStatuses as State,
    session::{Channel, ConnectionId},
};
use opamp_operator_api::condition::ConditionType;
use opamp_server::{Agents as _, Connection, ConnectionTransport, now};
use prost::Message as _;
use serde_json::json;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, namespace_of},
};
use crate::{
    agents::writer::{AgentViews as _, queue::Urgency},
    authentication::principal::Principal,
    bridge::Bridge,
};

#[tokio::test(start_paused = true)]
async fn agent_object_deleted_during_a_flood_of_changes_is_recreated() {
    let edge = || vec![fleet("telemetry", "edge").giving("first")];
    let replica = Replica::alone(edge());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    for _ in 0..1_100 {
        replica.server.put("others", &InstanceUid::generate().to_string(), &json!({}), &json!({}));
    }
    replica.server.delete("telemetry", &agent.uid.to_string());
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry", "it was written again");
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
}

#[tokio::test(start_paused = true)]
async fn simultaneous_timeouts_mark_every_agent_as_disconnected_at_scale() {
    let replica = Replica::with_max_sessions(1_000, vec![fleet("telemetry", "edge").giving("first")]);
    let mut agents: Vec<_> = (0..300).map(|_| Agent::new()).collect();
    for agent in &mut agents {
        replica.poll(&agent.report());
    }
    replica.settled().await;
    advance(Duration::from_secs(301)).await;
    replica.settled().await;
    let silent = replica.server.list().iter().filter(|object| object.to_string().contains("HeartbeatMissing")).count();
    assert_eq!(silent, agents.len());
    advance(Duration::from_secs(700)).await;
    assert_eq!(replica.bridge.metrics.sessions.get(), 0);
}

/// Lets a few agents connect, disconnect and appear as duplicates. Several threads run this concurrently.
fn disturb(bridge: &Bridge, uids: &[InstanceUid], number: u64) {
    for round in 0..60 {
        let id = ConnectionId::new(1_000_000 + number * 1_000 + round);
        let transport = if round % 3 == 0 { ConnectionTransport::Http } else { ConnectionTransport::WebSocket };
        let remote = ([10, 0, 0, 7], 40_000).into();
        let connection = Arc::new(Connection::new(id, transport, Arc::new(Principal::anonymous()), remote));
        for uid in uids {
            let mut agent = Agent::of(*uid);
            for message in [agent.report(), agent.about(b"x", State::Failed, "no"), agent.heartbeat()] {
                assert_eq!(bridge.receive(&connection, message.encode_to_vec().into(), now()).send.len(), 1);
            }
            let _ = (bridge.pending_messages(&connection, now()), bridge.pong(&connection, now()));
            let _ = bridge.view(uid);
            bridge.status_finished(uid, round);
            bridge.parts.writer.mark_changed(*uid, Urgency::Other);
            bridge.agents.drop_if(*uid, |state| state.may_be_dropped(Duration::ZERO, &bridge.settings.owner, now()));
        }
        bridge.connection_closed(&connection, now());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_messages_and_changes_lose_no_session_and_never_deadlock() {
    let edge = |text: &str| vec![fleet("telemetry", "edge").giving(text)];
    let replica = Replica::alone(edge("first"));
    let uids: Vec<_> = (0..4).map(|_| InstanceUid::generate()).collect();
    thread::scope(|scope| {
        for number in 0..3 {
            let (bridge, uids) = (&replica.bridge, &uids);
            scope.spawn(move || disturb(bridge, uids, number));
        }
        for text in ["second", "third", "fourth"] {
            replica.publish(edge(text));
            replica.show();
            thread::sleep(Duration::from_millis(5));
        }
    });
    let left = i64::try_from(replica.bridge.agents.uids().len()).expect("few");
    assert_eq!(replica.bridge.metrics.sessions.get(), left);
    let (socket, mut agent) = (replica.open(), Agent::new());
    assert!(agent.join(&socket).is_some(), "the bridge still works");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_lists_an_agent_that_returns_while_it_is_being_disconnected() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    let (bridge, uid, id) = (&replica.bridge, agent.uid, socket.connection.id);
    let check_index = || {
        bridge.agents.inspect(uid, |state| {
            if state.session.uses_channel(Channel::WebSocket(id)) {
                assert_eq!(bridge.connections.agents(id), [uid]);
            }
        })
    };
    thread::scope(|scope| {
        let returning = scope.spawn(|| {
            for _ in 0..2_000 {
                socket.send_message(&agent.report());
                check_index();
            }
        });
        while !returning.is_finished() {
            bridge.update(uid, |update| update.leave_superseded_socket(id));
            check_index();
        }
    });
}
