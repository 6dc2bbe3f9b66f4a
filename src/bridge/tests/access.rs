//! Agents that lose their access, and clients that are rejected.

use std::time::Duration;

use kube::runtime::watcher::Event;
use opamp::{InstanceUid, messages::RemoteConfigStatuses};
use opamp_operator_api::{
    condition::ConditionType,
    enrollment::{EnrollmentMethod, Gateway},
};
use opamp_server::CloseReason;
use serde_json::json;

use super::{
    certificate_authority::{Leader, holder},
    credentials::{decide, edge, issued_to, next_year, principal, token, unavailable},
    fleets::FleetBuilder as _,
    harness::{Agent, OWN, Replica, Socket, WRITE_DELAY, advance, fleet, namespace_of, new_uid, offered, settled},
};
use crate::agents::writer::tests::agent_objects::AgentObjects;

#[tokio::test(start_paused = true)]
async fn denied_or_revoked_agent_is_disconnected_and_cannot_rejoin() {
    // CON-14, AMB-43
    for (access, reason) in [("Denied", "Denied"), ("Revoked", "Revoked")] {
        let replica = Replica::alone(vec![edge()]);
        let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
        let (bystander, mut other) = (replica.open_by(&token()), Agent::new());
        agent.join(&socket);
        other.join(&bystander);
        replica.settled().await;
        decide(&replica, agent.uid, access);
        advance(Duration::from_millis(10)).await;
        assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
        socket.close();
        replica.settled().await;
        let shown = [ConditionType::Connected, ConditionType::Accepted, ConditionType::Ready, ConditionType::Matched]
            .map(|kind| replica.condition(agent.uid, kind));
        let answers = format!("False, {reason}");
        assert_eq!(shown, ["False, ConnectionClosed", &answers, &answers, "False, NoFleetSelects"]);
        let before = replica.status(agent.uid);
        let again = replica.open_by(&token());
        for _ in 0..3 {
            let reply = again.send_one(&agent.report());
            assert!(unavailable(&reply).is_some_and(|seconds| (300..=330).contains(&seconds)), "{reply:?}");
            assert!(unavailable(&replica.poll_by(&token(), &agent.heartbeat())).is_some());
        }
        let by_certificate = replica.open_by(&issued_to(agent.uid, 1, next_year()));
        assert!(unavailable(&by_certificate.send_one(&agent.report())).is_some());
        assert!(!again.is_closed(), "it would come back without delay");
        replica.settled().await;
        assert_eq!(replica.status(agent.uid), before);
        assert!(!bystander.is_closed() && unavailable(&bystander.send_one(&other.heartbeat())).is_none());
        decide(&replica, agent.uid, "Approved");
        assert!(agent.join(&again).is_some(), "it may return");
        replica.settled().await;
        assert_eq!(replica.condition(agent.uid, ConditionType::Accepted), "True, Admitted");
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_takes_effect_during_a_refresh_of_all_agents() {
    let replica = Replica::with_max_sessions(4_000, vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    for _ in 0..2_000 {
        replica.poll_by(&token(), &Agent::new().report());
    }
    replica.publish(vec![edge().giving("second")]);
    tokio::task::yield_now().await;
    decide(&replica, agent.uid, "Revoked");
    for _ in 0..3 {
        tokio::task::yield_now().await;
    }
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked), "a refresh of 2,000 agents takes 8 turns");
}

#[tokio::test(start_paused = true)]
async fn denied_polling_agent_is_shown_as_disconnected_at_once() {
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    replica.poll_by(&token(), &agent.report());
    replica.settled().await;
    decide(&replica, agent.uid, "Denied");
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "False, ConnectionClosed");
    assert_eq!(replica.condition(agent.uid, ConditionType::Accepted), "False, Denied");
}

#[tokio::test(start_paused = true)]
async fn denial_in_the_operator_namespace_applies_on_every_replica() {
    let server = AgentObjects::default();
    let one = Replica::with(server.clone(), ("opamp-operator-0", "first"), vec![edge()]);
    let two = Replica::with(server.clone(), ("opamp-operator-1", "first"), vec![edge()]);
    let (socket, mut agent) = (one.open_by(&token()), Agent::new());
    agent.join(&socket);
    settled(&[&one, &two]).await;
    let name = agent.uid.to_string();
    server.put(OWN, &name, &json!({}), &json!({}));
    server.modify(OWN, &name, &json!({"spec": {"access": "Denied"}}));
    one.show();
    two.show();
    advance(Duration::from_millis(10)).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
    assert!(unavailable(&two.open_by(&token()).send_one(&agent.report())).is_some());
}

#[tokio::test(start_paused = true)]
async fn revocation_rejects_only_the_revoked_agent_of_a_gateway() {
    // AMB-15
    let replica = Replica::alone(vec![edge()]);
    let gateway = replica.open_by(&token());
    let mut agents: Vec<Agent> = (0..3).map(|_| Agent::new()).collect();
    for agent in &mut agents {
        agent.join(&gateway);
    }
    replica.settled().await;
    decide(&replica, agents[1].uid, "Revoked");
    advance(Duration::from_millis(10)).await;
    assert!(!gateway.is_closed());
    let answers = gateway.pushed();
    assert_eq!(answers.len(), 1);
    assert_eq!(answers[0].instance_uid, agents[1].uid.as_bytes()[..]);
    assert!(unavailable(&answers[0]).is_some());
    assert!(unavailable(&gateway.send_one(&agents[1].heartbeat())).is_some());
    assert!(unavailable(&gateway.send_one(&agents[0].heartbeat())).is_none());
    replica.settled().await;
    assert_eq!(replica.condition(agents[1].uid, ConditionType::Connected), "False, ConnectionClosed");
    assert_eq!(replica.condition(agents[2].uid, ConditionType::Connected), "True, SessionOpen");
    for index in [0, 2] {
        decide(&replica, agents[index].uid, "Revoked");
        advance(Duration::from_millis(10)).await;
    }
    assert_eq!(gateway.closes_for(), Some(CloseReason::Revoked), "it was the last");
}

#[tokio::test(start_paused = true)]
async fn gateway_is_disconnected_when_its_fleet_no_longer_lists_it() {
    let gateway = issued_to(InstanceUid::generate(), 1, next_year());
    let mut listing = edge();
    listing.enrollment.gateways = vec![Gateway { identity: gateway.identity.to_string() }];
    let replica = Replica::alone(vec![listing.clone()]);
    let socket = replica.open_by(&gateway);
    let mut agents: Vec<Agent> = (0..3).map(|_| Agent::new()).collect();
    for agent in &mut agents {
        assert!(agent.join(&socket).is_some());
    }
    replica.settled().await;
    replica.publish(vec![listing.giving("second")]);
    advance(WRITE_DELAY).await;
    assert_eq!(socket.due().len(), 3);
    replica.publish(vec![edge()]);
    advance(WRITE_DELAY).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
}

#[tokio::test(start_paused = true)]
async fn unlisted_gateway_cannot_reconnect_for_its_agents() {
    let owner = InstanceUid::generate();
    let gateway = issued_to(owner, 1, next_year());
    let mut listing = edge();
    listing.enrollment.gateways = vec![Gateway { identity: gateway.identity.to_string() }];
    let replica = Replica::alone(vec![listing]);
    let (socket, mut by_socket, mut by_poll) = (replica.open_by(&gateway), Agent::new(), Agent::new());
    assert!(by_socket.join(&socket).is_some());
    assert_eq!(new_uid(&replica.poll_by(&gateway, &by_poll.report())), None);
    replica.settled().await;
    replica.publish(vec![edge()]);
    advance(WRITE_DELAY).await;
    socket.close();
    let again = replica.open_by(&gateway);
    assert_eq!(new_uid(&again.send_one(&by_socket.report())), Some(owner), "at once, before anything of it is written");
    assert_eq!(new_uid(&replica.poll_by(&gateway, &by_poll.heartbeat())), Some(owner));
    replica.settled().await;
    assert_eq!(new_uid(&again.send_one(&by_socket.heartbeat())), Some(owner));
    assert_eq!(new_uid(&replica.poll_by(&gateway, &by_poll.heartbeat())), Some(owner));
    for agent in [&by_socket, &by_poll] {
        assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "False, ConnectionClosed");
    }
}

#[tokio::test(start_paused = true)]
async fn removed_credential_disconnects_its_agents_on_every_transport() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    let (other, mut bystander) = (replica.open_by(&principal("token:telemetry/*")), Agent::new());
    let mut polling = Agent::new();
    agent.join(&socket);
    bystander.join(&other);
    replica.poll_by(&token(), &polling.report());
    replica.settled().await;
    replica.credentials.revoke(&token().identity);
    advance(Duration::from_millis(10)).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
    assert!(!other.is_closed());
    replica.settled().await;
    for uid in [agent.uid, polling.uid] {
        assert_eq!(replica.condition(uid, ConditionType::Connected), "False, ConnectionClosed");
        assert_eq!(replica.condition(uid, ConditionType::Accepted), "True, Admitted", "it is the credential that went");
    }
    let late = replica.open_by(&token());
    assert_eq!(late.send_message(&Agent::new().report()), [], "it was opened before, and had sent nothing");
}

#[tokio::test(start_paused = true)]
async fn invalid_credential_is_reported_before_revoked_access() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    decide(&replica, agent.uid, "Revoked");
    replica.credentials.revoke_silently(&token().identity);
    assert_eq!(replica.open_by(&token()).send_message(&agent.report()), [], "the server closes the connection");
}

#[tokio::test(start_paused = true)]
async fn deleted_certificate_secret_disconnects_the_agent_at_once() {
    let replica = Replica::alone(vec![edge()]);
    let (mut agent, leader) = (Agent::new(), Leader::new());
    let certificate = issued_to(agent.uid, 1, next_year());
    let socket = replica.open_by(&certificate);
    agent.join(&socket);
    let (secret, _) = leader.make(&holder(agent.uid));
    replica.show_secret(secret.clone());
    advance(WRITE_DELAY).await;
    assert!(!socket.is_closed());
    replica.credentials.revoke_silently(&certificate.identity);
    replica.certificates.apply_event(&None, Event::Delete(secret));
    advance(WRITE_DELAY).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
}

#[tokio::test(start_paused = true)]
async fn removed_enrollment_method_ends_sessions_but_fleet_deletion_does_not() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    let hash = agent.join(&socket).expect("an offer");
    replica.settled().await;
    replica.publish(vec![]);
    replica.settled().await;
    assert!(!socket.is_closed(), "it may be replaced");
    assert_eq!(unavailable(&socket.send_one(&agent.heartbeat())), None);
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "False, NoFleetSelects");
    replica.publish(vec![edge()]);
    replica.settled().await;
    assert_eq!(offered(&socket.send_one(&agent.report_of(&hash, RemoteConfigStatuses::Applied))), None);
    let label = json!({"metadata": {"labels": {"opamp.dev/fleet": "gone"}}});
    replica.server.modify("telemetry", &agent.uid.to_string(), &label);
    replica.show();
    advance(WRITE_DELAY).await;
    let mut closed = edge();
    closed.enrollment.methods = Some(vec![EnrollmentMethod::ServiceAccount]);
    replica.publish(vec![closed]);
    advance(WRITE_DELAY).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
}

#[tokio::test(start_paused = true)]
async fn denied_agent_object_stays_in_its_namespace() {
    let server = AgentObjects::default();
    let replica =
        Replica::with(server, ("opamp-operator-0", "first"), vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    replica.server.modify("telemetry", &agent.uid.to_string(), &json!({"spec": {"access": "Denied"}}));
    replica.publish(vec![fleet("shop", "edge").giving("other")]);
    replica.settled().await;
    assert!(socket.is_closed());
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry");
    assert!(unavailable(&replica.open().send_one(&agent.report())).is_some());
}

#[tokio::test(start_paused = true)]
async fn agent_object_in_another_namespace_does_not_affect_access() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut victim) = (replica.open_by(&token()), Agent::new());
    let name = victim.uid.to_string();
    replica.server.put("shop", &name, &json!({}), &json!({}));
    replica.server.modify("shop", &name, &json!({"spec": {"access": "Denied"}}));
    replica.show();
    assert!(victim.join(&socket).is_some(), "it is not theirs to deny");
    replica.settled().await;
    assert!(!socket.is_closed());
    assert!(replica.server.object("shop", &name).is_some(), "what people have written stays");
    assert!(replica.server.object("telemetry", &name).is_some());
    let intruder = replica.open_by(&principal("serviceaccount:telemetry/other"));
    assert!(new_uid(&intruder.send_one(&Agent::of(victim.uid).report())).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_denial_takes_effect_when_a_fleet_of_its_namespace_accepts_the_agent() {
    let edge = || fleet("telemetry", "edge").giving("first");
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    let name = agent.uid.to_string();
    replica.server.put("shop", &name, &json!({}), &json!({}));
    replica.server.modify("shop", &name, &json!({"spec": {"access": "Denied"}}));
    replica.settled().await;
    assert!(!socket.is_closed());
    replica.publish(vec![edge(), fleet("shop", "edge").selecting("windows")]);
    advance(WRITE_DELAY).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
}

#[tokio::test(start_paused = true)]
async fn removed_credential_closes_10000_connections_within_5_seconds_at_scale() {
    let replica = Replica::with_max_sessions(20_000, vec![edge()]);
    let join = |_| {
        let socket = replica.open_by(&token());
        socket.send_one(&Agent::new().report());
        socket
    };
    let sockets: Vec<_> = (0..10_000).map(join).collect();
    replica.credentials.revoke(&token().identity);
    let begun = std::time::Instant::now();
    replica.bridge.check_credentials().await;
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    assert!(sockets.iter().all(Socket::is_closed));
}

#[tokio::test(start_paused = true)]
async fn websocket_is_checked_at_its_first_message_and_after_changes_only() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    let mut is_checked = || {
        *replica.credentials.checks.lock() = 0;
        socket.send_one(&agent.report());
        *replica.credentials.checks.lock() > 0
    };
    assert_eq!([is_checked(), is_checked()], [true, false]);
    replica.settled().await;
    assert_eq!([is_checked(), is_checked()], [true, false], "the cache has delivered the object");
}

#[tokio::test(start_paused = true)]
async fn message_cannot_undo_a_revocation_that_happens_while_its_inputs_are_read() {
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    replica.poll_by(&token(), &agent.report());
    let (bridge, credentials, uid) = (replica.bridge.clone(), replica.credentials.clone(), agent.uid);
    let after_sender = move || {
        credentials.revoke_silently(&token().identity);
        bridge.reconcile(uid);
    };
    // The bridge checks the current client first, then the sender.
    let credentials = replica.credentials.clone();
    *replica.credentials.after_check.lock() =
        Some(Box::new(move || *credentials.after_check.lock() = Some(Box::new(after_sender))));
    assert!(unavailable(&replica.poll_by(&token(), &agent.report())).is_some());
}
