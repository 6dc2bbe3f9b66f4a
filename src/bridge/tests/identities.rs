//! Which clients can use which instance UIDs.

use std::time::Duration;

use jiff::{Timestamp, ToSpan as _};
use opamp::{
    InstanceUid,
    messages::{AgentToServer, AgentToServerFlags, RemoteConfigStatuses},
};
use opamp_operator_api::condition::ConditionType;
use opamp_server::CloseReason;
use serde_json::json;

use super::{
    credentials::{TOKEN, edge, identity_of, issued_to, next_year, principal, token},
    harness::{Agent, Replica, WRITE_DELAY, advance, new_uid, offered, settled},
};
use crate::agents::writer::tests::agent_objects::AgentObjects;

#[tokio::test(start_paused = true)]
async fn client_with_another_identity_cannot_change_an_existing_agent() {
    // AUTH-04, DUP-03, AMB-13
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut victim) = (replica.open_by(&token()), Agent::new());
    let intruder = replica.open_by(&principal("serviceaccount:telemetry/other"));
    let hash = victim.join(&socket).expect("an offer");
    let mut impostor = Agent::of(victim.uid);
    let given = new_uid(&intruder.send_one(&impostor.report())).expect("before the object is written");
    replica.settled().await;
    let before = replica.status(victim.uid);
    replica.requests();
    assert_eq!(new_uid(&intruder.send_one(&impostor.unhealthy("boom"))), Some(given), "the same again");
    assert_eq!(new_uid(&intruder.send_one(&impostor.goodbye())), Some(given));
    assert!(!socket.is_pinged(), "the victim is not even asked");
    let (poll, again) = (principal("token:telemetry/*"), impostor.heartbeat());
    let by_poll = new_uid(&replica.poll_by(&poll, &again)).expect("a new uid");
    assert_eq!(new_uid(&replica.poll_by(&poll, &again)), Some(by_poll), "the same again");
    assert_ne!(by_poll, given);
    intruder.close();
    replica.settled().await;
    assert_eq!(replica.status(victim.uid), before);
    assert_eq!(replica.requests().status, 0);
    assert_eq!(
        offered(&socket.send_one(&victim.report_of(&hash, RemoteConfigStatuses::Applied))),
        None,
        "in its sequence"
    );
}

#[tokio::test(start_paused = true)]
async fn agent_joins_its_fleet_with_its_new_uid() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut victim) = (replica.open_by(&token()), Agent::new());
    let other = replica.open_by(&principal("serviceaccount:telemetry/other"));
    victim.join(&socket);
    let mut agent = Agent::of(victim.uid);
    agent.uid = new_uid(&other.send_one(&agent.report())).expect("a new uid");
    assert!(agent.join(&other).is_some());
    replica.settled().await;
    assert_eq!(identity_of(&replica, agent.uid), "serviceaccount:telemetry/other");
    assert_eq!(identity_of(&replica, victim.uid), TOKEN);
}

#[tokio::test(start_paused = true)]
async fn recorded_identity_protects_the_uid_after_an_operator_restart() {
    let (server, mut victim) = (AgentObjects::default(), Agent::new());
    let first = Replica::with(server.clone(), ("opamp-operator-0", "first"), vec![edge()]);
    victim.join(&first.open_by(&token()));
    first.settled().await;
    first.kill();
    let second = Replica::with(server, ("opamp-operator-0", "second"), vec![edge()]);
    let intruder = second.open_by(&principal("token:telemetry/*"));
    assert!(new_uid(&intruder.send_one(&Agent::of(victim.uid).report())).is_some());
    assert_eq!(new_uid(&second.open_by(&token()).send_one(&victim.report())), None);
}

#[tokio::test(start_paused = true)]
async fn first_identity_written_to_the_api_server_keeps_the_uid() {
    // AUTH-04: when the second client connects, its replica's watch has not delivered the object yet. In the second
    // case, the first client has already disconnected.
    for leaves in [false, true] {
        let server = AgentObjects::default();
        let one = Replica::with(server.clone(), ("opamp-operator-0", "first"), vec![edge()]);
        let two = Replica::with(server, ("opamp-operator-1", "first"), vec![edge()]);
        let (socket, mut victim) = (one.open_by(&token()), Agent::new());
        victim.join(&socket);
        if leaves {
            socket.close();
        }
        while one.touched() > 0 {
            advance(WRITE_DELAY).await;
        }
        let intruder = two.open_by(&principal("serviceaccount:telemetry/other"));
        let mut agent = Agent::of(victim.uid);
        assert_eq!(new_uid(&intruder.send_one(&agent.report())), None, "the conflict is still unknown");
        while two.touched() > 0 {
            advance(WRITE_DELAY).await;
        }
        assert_eq!(identity_of(&one, victim.uid), TOKEN, "leaves: {leaves}");
        let given = intruder.pushed().iter().find_map(new_uid).expect("a new uid");
        assert_eq!(new_uid(&intruder.send_one(&agent.heartbeat())), Some(given), "the same again");
        settled(&[&one, &two]).await;
        assert_eq!(new_uid(&intruder.send_one(&agent.heartbeat())), Some(given), "the same again");
        assert_eq!(identity_of(&one, victim.uid), TOKEN);
        agent.uid = given;
        agent.join(&intruder);
        settled(&[&one, &two]).await;
        assert_eq!(identity_of(&two, given), "serviceaccount:telemetry/other");
    }
}

#[tokio::test(start_paused = true)]
async fn client_with_a_stolen_certificate_gets_the_uid_of_that_certificate() {
    // CSR-10
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut victim, owner) = (replica.open_by(&token()), Agent::new(), InstanceUid::generate());
    victim.join(&socket);
    let thief = replica.open_by(&issued_to(owner, 1, next_year()));
    assert_eq!(new_uid(&thief.send_one(&Agent::of(victim.uid).report())), Some(owner));
    let mut own = Agent::of(owner);
    assert!(own.join(&thief).is_some());
}

#[tokio::test(start_paused = true)]
async fn clone_keeps_using_the_certificate_with_a_new_uid() {
    // CSR-11, DUP-03
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let certificate = issued_to(agent.uid, 0x0a, next_year());
    let (first, second) = (replica.open_by(&certificate), replica.open_by(&certificate));
    agent.join(&first);
    let mut clone = agent.clone();
    second.send_one(&clone.report());
    assert!(first.is_pinged());
    assert_eq!(first.pong(), []);
    clone.uid = second.pushed().iter().find_map(new_uid).expect("a new uid");
    assert!(clone.join(&second).is_some());
    replica.settled().await;
    assert_eq!(replica.condition(clone.uid, ConditionType::Connected), "True, SessionOpen");
    assert_eq!(replica.status(clone.uid).certificate, None, "it is not its own");
    let back = replica.open_by(&certificate);
    second.close();
    assert_eq!(new_uid(&back.send_one(&clone.report())), None, "also on another connection");
    advance(Duration::from_secs(3_600)).await;
    replica.settled().await;
    assert_eq!(new_uid(&back.send_one(&clone.heartbeat())), None, "as long as it has no certificate for its uid");
}

#[tokio::test(start_paused = true)]
async fn agent_keeps_its_new_uid_at_another_replica() {
    // CSR-11
    let first = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let certificate = issued_to(agent.uid, 0x0a, next_year());
    let request_message = AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..agent.report() };
    let socket = first.open_by(&certificate);
    agent.uid = new_uid(&socket.send_one(&request_message)).expect("a new uid");
    assert!(agent.join(&socket).is_some());
    first.settled().await;
    let created = json!({"metadata": {"creationTimestamp": Timestamp::now().to_string()}});
    first.server.modify("telemetry", &agent.uid.to_string(), &created);
    let server = first.server.clone();
    first.kill();
    let second = Replica::with(server, ("opamp-operator-1", "first"), vec![edge()]);
    let socket = second.open_by(&certificate);
    for _ in 0..2 {
        assert_eq!(new_uid(&socket.send_one(&agent.report())), None);
        second.settled().await;
        assert_eq!(second.holder(agent.uid).0, "opamp-operator-1");
        assert!(!socket.is_closed());
    }
}

#[tokio::test(start_paused = true)]
async fn agent_cannot_use_its_token_after_it_switches_to_a_certificate() {
    // AMB-28
    let replica = Replica::alone(vec![edge()]);
    let (old, mut agent) = (replica.open_by(&token()), Agent::new());
    let hash = agent.join(&old).expect("an offer");
    replica.settled().await;
    let certificate = issued_to(agent.uid, 0x0a, next_year());
    let new = replica.open_by(&certificate);
    let reply = new.send_one(&agent.report_of(&hash, RemoteConfigStatuses::Applied));
    assert_eq!((new_uid(&reply), offered(&reply)), (None, None));
    assert_eq!(old.closes_for(), Some(CloseReason::Superseded), "although it is alive");
    old.close();
    let by_token = replica.open_by(&token());
    assert!(new_uid(&by_token.send_one(&Agent::of(agent.uid).report())).is_some(), "not even before it is written");
    replica.settled().await;
    assert_eq!(identity_of(&replica, agent.uid), format!("certificate:telemetry/edge/{}", agent.uid));
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    let shown = replica.status(agent.uid).certificate.expect("a certificate");
    assert_eq!((&*shown.serial, shown.in_use_since.is_some()), ("0a", true));
    assert!(new_uid(&replica.open_by(&token()).send_one(&Agent::of(agent.uid).report())).is_some());
}

#[tokio::test(start_paused = true)]
async fn only_a_newer_certificate_replaces_a_live_connection() {
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let by = |serial, hours: i64| replica.open_by(&issued_to(agent.uid, serial, Timestamp::now() + hours.hours()));
    let (first, second, stale) = (by(1, 1), by(2, 2), by(3, 1));
    agent.join(&first);
    second.send_one(&agent.report());
    assert!(first.is_closed() && !second.is_pinged());
    first.close();
    replica.settled().await;
    assert_eq!(replica.status(agent.uid).certificate.expect("a certificate").serial, "02");
    stale.send_one(&agent.report());
    assert!(second.is_pinged() && !second.is_closed(), "the connected agent proves that it is alive");
}

#[tokio::test(start_paused = true)]
async fn agent_that_switches_to_a_certificate_at_another_replica_keeps_its_uid() {
    // AMB-28
    let server = AgentObjects::default();
    let one = Replica::with(server.clone(), ("opamp-operator-0", "first"), vec![edge()]);
    let two = Replica::with(server, ("opamp-operator-1", "first"), vec![edge()]);
    let (old, mut agent) = (one.open_by(&token()), Agent::new());
    agent.join(&old);
    settled(&[&one, &two]).await;
    let new = two.open_by(&issued_to(agent.uid, 0x0a, next_year()));
    agent.join(&new);
    settled(&[&one, &two]).await;
    assert_eq!(old.closes_for(), Some(CloseReason::Superseded));
    old.close();
    settled(&[&one, &two]).await;
    assert_eq!(new.pushed().iter().filter_map(new_uid).count(), 0);
    assert_eq!(two.holder(agent.uid).0, "opamp-operator-1");
    assert_eq!(two.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
}

#[tokio::test(start_paused = true)]
async fn agent_with_an_expired_certificate_can_enroll_again() {
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let socket = replica.open_by(&issued_to(agent.uid, 0x0a, next_year()));
    agent.join(&socket);
    socket.close();
    replica.settled().await;
    assert!(new_uid(&replica.open_by(&token()).send_one(&Agent::of(agent.uid).report())).is_some(), "not yet");
    // A year passes.
    let ended = json!({"status": {"certificate": {"notAfter": "2020-01-01T00:00:00Z"}}});
    replica.server.modify("telemetry", &agent.uid.to_string(), &ended);
    replica.settled().await;
    assert_eq!(new_uid(&replica.open_by(&token()).send_one(&agent.report())), None);
    replica.settled().await;
    assert_eq!(identity_of(&replica, agent.uid), TOKEN);
    assert_eq!(*replica.credentials.returned.lock(), [agent.uid], "its fleet gets one event");
}
