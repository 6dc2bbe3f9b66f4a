//! Two replicas with one API server: which of them owns the status of an agent.

use std::time::Duration;

use opamp::messages::RemoteConfigStatuses as State;
use opamp_operator_api::condition::ConditionType;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, new_uid, offered, patches, settled},
};

fn edge() -> Vec<opamp_operator_core::fleets::FleetEntry> {
    vec![fleet("telemetry", "edge").giving("first")]
}

fn pair() -> (Replica, Replica) {
    let a = Replica::first(("replica-a", "first"), edge());
    let b = Replica::with(a.server.clone(), ("replica-b", "first"), edge());
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn agent_that_changes_replica_is_claimed_once_by_the_new_one() {
    let (a, b) = pair();
    let mut agent = Agent::new();
    let socket = a.open();
    let hash = agent.join(&socket).expect("an offer");
    settled(&[&a, &b]).await;
    assert_eq!(a.holder(agent.uid), ("replica-a".into(), 1));
    socket.close();
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(5)).await;
    let socket = b.open();
    assert_eq!(offered(&socket.send_one(&agent.report_of(&hash, State::Applied))), None);
    settled(&[&a, &b]).await;
    assert_eq!(b.holder(agent.uid), ("replica-b".into(), 2));
    b.requests();
    // From now on, the first replica must not write anything.
    for text in ["second", "third"] {
        a.publish(vec![fleet("telemetry", "edge").giving(text)]);
        settled(&[&a, &b]).await;
        advance(Duration::from_secs(60)).await;
    }
    assert_eq!(b.requests(), patches(0));
    assert_eq!(b.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(new_uid(&socket.send_one(&agent.heartbeat())), None);
    assert_eq!(a.bridge.metrics.sessions.get(), 0, "it uses another replica, so this one drops its session");
}

#[tokio::test(start_paused = true)]
async fn replica_with_a_half_open_websocket_stops_writing_the_status() {
    // AMB-14
    let (a, b) = pair();
    let (old, mut agent) = (a.open(), Agent::new());
    let hash = agent.join(&old).expect("an offer");
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(5)).await;
    let new = b.open();
    new.send_one(&agent.report_of(&hash, State::Applied));
    settled(&[&a, &b]).await;
    assert_eq!(b.holder(agent.uid), ("replica-b".into(), 2));
    assert!(old.is_pinged(), "it is asked whether it is alive");
    // The WebSocket is dead, so the server closes it after a while.
    advance(Duration::from_secs(50)).await;
    old.close();
    settled(&[&a, &b]).await;
    assert_eq!(b.holder(agent.uid), ("replica-b".into(), 2));
    assert_eq!(b.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(new_uid(&new.send_one(&agent.heartbeat())), None);
}

#[tokio::test(start_paused = true)]
async fn clone_at_another_replica_gets_a_new_uid() {
    // DUP-02, DUP-03, AMB-14
    let (a, b) = pair();
    let (first, mut agent) = (a.open(), Agent::new());
    agent.join(&first);
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(5)).await;
    let (second, mut clone) = (b.open(), agent.clone());
    second.send_one(&clone.report());
    settled(&[&a, &b]).await;
    assert!(first.is_pinged());
    assert_eq!(first.pong(), []);
    settled(&[&a, &b]).await;
    assert_eq!(a.holder(agent.uid), ("replica-a".into(), 3));
    let pushed = second.pushed();
    let given = pushed.last().and_then(new_uid).expect("a new uid");
    clone.uid = given;
    assert!(clone.join(&second).is_some());
    settled(&[&a, &b]).await;
    assert_eq!(b.holder(given), ("replica-b".into(), 1));
    a.requests();
    for _ in 0..10 {
        advance(Duration::from_secs(30)).await;
        assert_eq!(new_uid(&first.send_one(&agent.heartbeat())), None);
        assert_eq!(new_uid(&second.send_one(&clone.heartbeat())), None);
        settled(&[&a, &b]).await;
    }
    assert_eq!(a.requests(), patches(0), "it is over");
    assert_eq!(a.holder(agent.uid), ("replica-a".into(), 3));
}

#[tokio::test(start_paused = true)]
async fn client_with_a_copied_uid_at_another_replica_gets_no_configuration() {
    // DUP-03, AMB-14
    for polls in [true, false] {
        let (a, b) = pair();
        let (first, mut agent) = (a.open(), Agent::new());
        let speak = |message| if polls { a.poll(&message) } else { first.send_one(&message) };
        let hash = offered(&speak(agent.report())).expect("an offer");
        speak(agent.about(&hash, State::Applied, ""));
        settled(&[&a, &b]).await;
        advance(Duration::from_secs(5)).await;
        let (second, mut copy) = (b.open(), Agent::of(agent.uid));
        assert_eq!(offered(&second.send_one(&copy.report())), None);
        for _ in 0..3 {
            settled(&[&a, &b]).await;
            if first.is_pinged() {
                first.pong();
            }
        }
        advance(Duration::from_secs(20)).await;
        assert_eq!(new_uid(&speak(agent.heartbeat())), None);
        for _ in 0..3 {
            settled(&[&a, &b]).await;
        }
        let pushed = second.pushed();
        assert!(pushed.iter().all(|message| offered(message).is_none()));
        copy.uid = pushed.iter().find_map(new_uid).expect("another uid");
        assert!(offered(&second.send_one(&copy.report())).is_some(), "as a separate agent");
        settled(&[&a, &b]).await;
        assert_eq!(a.holder(agent.uid).0, "replica-a");
        assert_eq!(a.condition(agent.uid, ConditionType::ConfigApplied), "True, Applied");
    }
}

#[tokio::test(start_paused = true)]
async fn agent_that_moves_to_another_replica_gets_new_configuration_soon() {
    for (polls, seconds) in [(true, 41), (false, 6)] {
        let (a, b) = pair();
        let (first, mut agent) = (a.open(), Agent::new());
        let hash =
            offered(&if polls { a.poll(&agent.report()) } else { first.send_one(&agent.report()) }).expect("an offer");
        settled(&[&a, &b]).await;
        b.publish(vec![fleet("telemetry", "edge").giving("second")]);
        let second = b.open();
        assert_eq!(offered(&second.send_one(&agent.report_of(&hash, State::Applied))), None);
        advance(Duration::from_secs(seconds)).await;
        let pushed = second.pushed();
        assert_eq!(pushed.iter().filter_map(offered).count(), 1, "{pushed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_simultaneous_clones_gets_a_new_uid() {
    // DUP-02
    let (a, b) = pair();
    let (one, two, mut agent) = (a.open(), b.open(), Agent::new());
    let mut clone = agent.clone();
    one.send_one(&agent.report());
    two.send_one(&clone.report());
    let mut given = Vec::new();
    for _ in 0..20 {
        settled(&[&a, &b]).await;
        for socket in [&one, &two] {
            if socket.is_pinged() {
                socket.pong();
            }
            given.extend(socket.pushed().iter().filter_map(new_uid));
        }
    }
    assert_eq!(given.len(), 1, "one keeps the uid");
    a.requests();
    advance(Duration::from_secs(60)).await;
    settled(&[&a, &b]).await;
    assert_eq!(a.requests(), patches(0), "and there is peace");
    let _ = (agent.heartbeat(), clone.heartbeat());
}

#[tokio::test(start_paused = true)]
async fn late_write_of_an_ended_session_does_not_replace_the_new_owner() {
    let (a, b) = pair();
    let (old, mut agent) = (a.open(), Agent::new());
    // The first replica reaches the API server late, for example because its write budget is used up.
    a.server.away_until(opamp_server::now().instant + Duration::from_secs(20));
    old.send_one(&agent.report());
    advance(Duration::from_secs(5)).await;
    old.close();
    let new = b.open();
    new.send_one(&agent.report());
    advance(Duration::from_secs(30)).await;
    settled(&[&a, &b]).await;
    for _ in 0..3 {
        advance(Duration::from_secs(10)).await;
        settled(&[&a, &b]).await;
        if new.is_pinged() {
            new.pong();
        }
    }
    assert_eq!(b.holder(agent.uid).0, "replica-b");
    assert_eq!(b.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(new_uid(&new.send_one(&agent.heartbeat())), None);
    assert_eq!(new.pushed().iter().filter_map(new_uid).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn polls_that_alternate_between_replicas_cause_no_writes() {
    // AMB-14
    let (a, b) = pair();
    let mut agent = Agent::new();
    let hash = offered(&a.poll(&agent.report())).expect("an offer");
    a.poll(&agent.about(&hash, State::Applied, ""));
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(2)).await;
    b.poll(&agent.report_of(&hash, State::Applied));
    settled(&[&a, &b]).await;
    a.requests();
    for round in 0..20 {
        advance(Duration::from_secs(30)).await;
        let replica = [&a, &b][round % 2];
        let reply = replica.poll(&agent.report_of(&hash, State::Applied));
        assert_eq!((new_uid(&reply), offered(&reply)), (None, None));
        settled(&[&a, &b]).await;
    }
    assert_eq!(a.requests(), patches(0));
    assert_eq!(b.holder(agent.uid), ("replica-b".into(), 2));
}

#[tokio::test(start_paused = true)]
async fn polling_agent_is_claimed_again_by_its_previous_replica() {
    let (a, b) = pair();
    let mut agent = Agent::new();
    a.poll(&agent.report());
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(2)).await;
    b.poll(&agent.report());
    settled(&[&a, &b]).await;
    assert_eq!(a.holder(agent.uid), ("replica-b".into(), 2));
    advance(Duration::from_secs(30)).await;
    b.poll(&agent.goodbye());
    settled(&[&a, &b]).await;
    assert_eq!(a.condition(agent.uid, ConditionType::Connected), "False, AgentDisconnected");
    advance(Duration::from_secs(30)).await;
    a.poll(&agent.report());
    settled(&[&a, &b]).await;
    assert_eq!(a.holder(agent.uid), ("replica-a".into(), 3));
    assert_eq!(a.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
}

#[tokio::test(start_paused = true)]
async fn configuration_that_failed_at_one_replica_is_not_offered_by_another() {
    // AMB-24
    let (a, b) = pair();
    let (socket, mut agent) = (a.open(), Agent::new());
    let good = agent.join(&socket).expect("an offer");
    settled(&[&a, &b]).await;
    socket.close();
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(2)).await;
    let socket = b.open();
    socket.send_one(&agent.report_of(&good, State::Applied));
    for replica in [&a, &b] {
        replica.publish(vec![fleet("telemetry", "edge").giving("bad")]);
    }
    let bad = offered(&socket.due()[0]).expect("an offer");
    socket.send_one(&agent.about(&bad, State::Failed, "no such exporter"));
    socket.send_one(&agent.about(&good, State::Applied, ""));
    settled(&[&a, &b]).await;
    socket.close();
    settled(&[&a, &b]).await;
    let socket = a.open();
    assert_eq!(offered(&socket.send_one(&agent.report_of(&good, State::Applied))), None);
    settled(&[&a, &b]).await;
    assert_eq!(socket.pushed(), []);
}

#[tokio::test(start_paused = true)]
async fn polling_duplicate_of_a_websocket_at_another_replica_gets_a_new_uid() {
    // DUP-02, DUP-03
    let (a, b) = pair();
    let (socket, mut agent) = (a.open(), Agent::new());
    agent.join(&socket);
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(2)).await;
    let mut duplicate = Agent::of(agent.uid);
    b.poll(&duplicate.report());
    settled(&[&a, &b]).await;
    assert!(socket.is_pinged());
    socket.pong();
    settled(&[&a, &b]).await;
    assert!(new_uid(&b.poll(&duplicate.heartbeat())).is_some());
    settled(&[&a, &b]).await;
    assert_eq!(a.holder(agent.uid).0, "replica-a");
}

#[tokio::test(start_paused = true)]
async fn agent_that_returns_before_its_disconnect_is_written_keeps_its_uid() {
    let (a, b) = pair();
    let (socket, mut agent) = (b.open(), Agent::new());
    agent.join(&socket);
    settled(&[&a, &b]).await;
    advance(Duration::from_secs(2)).await;
    a.poll(&agent.report());
    settled(&[&a]).await;
    socket.close();
    b.show();
    advance(Duration::from_millis(1)).await;
    assert_eq!(b.bridge.metrics.sessions.get(), 0, "only the writer still knows the first session");
    let socket = b.open();
    agent.join(&socket);
    settled(&[&a, &b]).await;
    assert_eq!(socket.pushed().iter().find_map(new_uid), None);
    assert_eq!(b.holder(agent.uid), ("replica-b".into(), 3));
}
