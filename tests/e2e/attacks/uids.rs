//! Clients that use the uid of another agent.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use opamp::messages::AgentToServer;
use serde_json::{Value, json};

use super::{
    super::enrollment::{access, apply_fleet},
    OTHER_TOKEN, SOON, TOKEN, World, keep_alive, report, try_both,
};
use crate::harness::{
    Condition, Kind,
    caller::{BOTH, Outcome, Transport},
    scripted::{attribute, full_report, heartbeat, new_uid, uid_text},
    wait_for,
};

#[tokio::test(flavor = "multi_thread")]
async fn client_with_another_agents_uid_gets_no_offers_and_changes_nothing() {
    let world = World::begin("forged-uid").await;
    let (by_token, (by_certificate, _)) = (new_uid(), world.enrolled().await);
    let (own, stolen) = world.enrolled().await;
    let mut socket = world.caller().bearer(TOKEN).websocket().await.expect("a member of the fleet");
    socket.exchange(&full_report(&by_token, "edge")).await;
    wait_for("the end of the enrollment's connection is written", SOON, async || {
        let shown = Condition::of(&world.agent(&by_certificate).await, "Connected");
        if shown.status == "False" { Ok(()) } else { Err(format!("{shown:?}")) }
    })
    .await;
    let versions = [world.settled(&by_certificate).await, world.settled(&by_token).await];
    let victim = keep_alive(socket, by_token.clone());

    let stranger = world.caller().bearer(OTHER_TOKEN);
    let thief = world.caller().presenting(&stolen);
    let both = world.caller().presenting(&stolen).bearer(TOKEN);
    let mate = world.caller().bearer(TOKEN);
    for (case, caller, uid) in [
        ("the token of another fleet", &stranger, &by_token),
        ("the token of another fleet, a certificate is in use", &stranger, &by_certificate),
        ("the certificate of another agent", &thief, &by_token),
        ("the certificate of another agent, a certificate is in use", &thief, &by_certificate),
        ("a certificate and a token", &both, &by_token),
        ("the token of the same fleet, a certificate is in use", &mate, &by_certificate),
    ] {
        try_both(case, caller, &full_report(uid, "edge"), "renamed").await;
    }
    for transport in BOTH {
        let outcome = mate.says(&full_report(&by_token, "edge"), transport).await;
        let Outcome::Answered(answer) = outcome else { panic!("{outcome:?}") };
        assert!(
            answer.remote_config.is_none(),
            "who shares a token with a living agent is offered nothing in its place"
        );
    }
    let Outcome::Answered(answer) = thief.says(&report(&by_token), BOTH[0]).await else { panic!("no answer") };
    let given = answer.agent_identification.expect("another uid").new_instance_uid;
    assert_eq!(given, own, "a stolen certificate makes its thief the agent that it was issued to, and no other");

    world.operator.settles(SOON).await;
    let now = [&by_certificate, &by_token].map(|uid| world.agent(uid));
    let now = futures::future::join_all(now).await;
    let now: Vec<_> = now.iter().map(|agent| agent["metadata"]["resourceVersion"].clone()).collect();
    assert_eq!(now, versions.map(Value::from), "neither victim's object was written");
    assert!(victim.await.expect("the victim goes on"), "the victim is not disturbed");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_the_uid_of_a_polling_agent_needs_its_own_approval() {
    let world = World::begin("copied-uid").await;
    let certificates = json!({"duration": "1h", "renewBefore": "20m"});
    apply_fleet(&world.scenario, &world.operator.websocket(), "Manual", &certificates);
    world.scenario.fleet_is_ready("edge", SOON).await;
    wait_for("the replica asks for approval", SOON, async || {
        match world.caller().bearer(TOKEN).says(&full_report(&new_uid(), "edge"), Transport::Http).await {
            Outcome::Answered(answer) if answer.remote_config.is_none() => Ok(()),
            other => Err(other.word()),
        }
    })
    .await;
    let (uid, agent, numbers) = (new_uid(), world.caller().bearer(TOKEN), AtomicU64::new(2));
    let poll = async |message: &AgentToServer| match agent.says(message, Transport::Http).await {
        Outcome::Answered(answer) => answer,
        other => panic!("{other:?}"),
    };
    let poll_on = async || poll(&heartbeat(&uid, numbers.fetch_add(1, Ordering::Relaxed))).await;
    poll(&full_report(&uid, "edge")).await;
    let accepted = async |uid: &[u8], status, reason| {
        world.scenario.condition((Kind::Agent, &uid_text(uid)), ("Accepted", status, reason), SOON).await;
    };
    accepted(&uid, "False", "PendingApproval").await;
    access(&world.scenario, &uid_text(&uid), "Approved").await;
    wait_for("the approved agent is offered its configuration", SOON, async || {
        let answer = poll_on().await;
        if answer.remote_config.is_some() { Ok(()) } else { Err(format!("{answer:?}")) }
    })
    .await;

    let mut copy = world.caller().bearer(TOKEN).websocket().await.expect("a member of the fleet");
    let answer = copy.exchange(&full_report(&uid, "edge")).await;
    assert_eq!((answer.remote_config, answer.agent_identification), (None, None), "acknowledged, and nothing else");
    assert!(copy.stays_silent_for(Duration::from_secs(3)).await);
    assert_eq!(poll_on().await.agent_identification, None, "the agent keeps its uid");
    let given = copy.answer().await.agent_identification.expect("another uid").new_instance_uid;
    let answer = copy.exchange(&full_report(&given, "edge")).await;
    assert_eq!(answer.remote_config, None, "it is not approved");
    accepted(&given, "False", "PendingApproval").await;
    accepted(&uid, "True", "Admitted").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_attributes_cannot_grant_access_to_another_fleet() {
    let world = World::begin("self-declared").await;
    let namespace = world.scenario.namespace.clone();
    let mut members = Vec::new();
    for (case, attributes) in [
        ("the selector of another fleet", vec![]),
        ("a namespace", vec![attribute("k8s.namespace.name", &namespace), attribute("service.namespace", &namespace)]),
        ("a fleet", vec![attribute("opamp.dev/fleet", "edge"), attribute("opamp.dev/namespace", &namespace)]),
        ("an identity", vec![attribute("opamp.dev/identity", &format!("token:{namespace}/edge"))]),
        ("access", vec![attribute("spec.access", "Approved"), attribute("tenant", "edge")]),
    ] {
        let (uid, mut message) = (new_uid(), AgentToServer::default());
        message.clone_from(&full_report(&uid, "edge"));
        let description = message.agent_description.as_mut().expect("it has one");
        description.identifying_attributes.extend(attributes.clone());
        description.non_identifying_attributes.extend(attributes);
        for transport in BOTH {
            let outcome = world.caller().bearer(OTHER_TOKEN).says(&message, transport).await;
            let Outcome::Answered(answer) = outcome else { panic!("{case}: {outcome:?}") };
            assert!(answer.remote_config.is_none() && answer.connection_settings.is_none(), "{case}: {answer:?}");
        }
        members.push(uid_text(&uid));
    }
    world.operator.settles(SOON).await;
    let agents = world.scenario.list(Kind::Agent).await;
    let in_edge = |agent: &&Value| members.iter().any(|uid| agent["metadata"]["name"] == uid.as_str());
    let taken: Vec<_> = agents.iter().filter(in_edge).map(|agent| agent["status"]["fleet"].clone()).collect();
    assert!(taken.iter().all(|fleet| *fleet != "edge"), "{taken:?}");
}
