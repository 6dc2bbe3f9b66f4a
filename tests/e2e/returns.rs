//! Agents whose certificate has expired, and agents that never generate a key.

use std::time::{Duration, Instant};

use serde_json::json;

use super::enrollment::{TOKEN, access, agent, apply_fleet, renewed};
use crate::harness::{Kind, Load, Reached, Scenario, changes::events, swarm::agents, wait_for};

const SOON: Duration = Duration::from_secs(20);
/// Longer than a certificate of one minute is valid.
const CERTIFICATE: Duration = Duration::from_secs(90);
/// How long the operator waits for a request before it generates a key itself.
const NO_REQUEST: Duration = Duration::from_secs(30);

async fn assert_reenrollment_is_reported(scenario: &Scenario, log: &str, uid: &str) {
    let told = log.lines().filter(|line| line.contains("opamp_operator::audit") && line.contains(uid));
    let told: Vec<&str> = told.filter(|line| line.contains("CertificateExpired")).collect();
    assert_eq!(told.len(), 1, "one audit line tells of it: {told:#?}");
    wait_for("an event tells of it", SOON, async || {
        let told = events(&scenario.client, &scenario.namespace).await;
        let is_told = told.iter().any(|note| note.contains(uid) && note.contains("enrolled again"));
        if is_told { Ok(()) } else { Err(format!("{told:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_enrolling_after_certificate_expiry_keeps_its_uid_and_approval() {
    let scenario = Scenario::begin_with("return", Load::Waiting).await;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Manual", &json!({"duration": "1m", "renewBefore": "20s"}));
    let ca = scenario.ca().await;
    let bearer = format!("Bearer {TOKEN}");
    let enrolling = || agents(1, "edge").trusting(&ca).header("Authorization", &bearer).asking_for_certificates();
    let swarm = enrolling().start(&operator.websocket());
    let uid = swarm.uids().await.remove(0);
    scenario.condition((Kind::Agent, &uid), ("Accepted", "False", "PendingApproval"), SOON).await;
    access(&scenario, &uid, "Approved").await;
    let previous = renewed(&scenario, &swarm, &uid, "", SOON).await;
    let held = swarm.identity(0).await;
    swarm.leave(&[0]).await;
    drop(swarm);

    // Another agent with the token cannot use its uid while its certificate is valid.
    let thief = enrolling().start(&operator.websocket());
    wait_for("an agent with only the token gets another uid", SOON, async || {
        let given = thief.identity(0).await.new_uid;
        if given.is_empty() { Err("none".to_owned()) } else { Ok(()) }
    })
    .await;
    drop(thief);

    let end: jiff::Timestamp = held.not_after.parse().expect("a time");
    wait_for("the certificate has ended", CERTIFICATE, async || {
        let left = end - jiff::Timestamp::now();
        if left.is_negative() { Ok(()) } else { Err(format!("it counts for {left}")) }
    })
    .await;
    let late = agents(1, "edge").trusting(&ca).presenting(&held, &scenario.folder).start(&operator.websocket());
    late.all(Reached { failures: 2, ..Reached::default() }, SOON).await;
    assert_eq!(late.summary().await.connections, 0, "an expired certificate is refused");
    drop(late);

    let back = enrolling().start(&operator.websocket());
    let serial = renewed(&scenario, &back, &uid, &previous, SOON).await;
    assert_eq!(back.identity(0).await.new_uid, "", "it kept its uid");
    assert_eq!(agent(&scenario, &uid).await["spec"]["access"], "Approved", "and its approval");
    assert_ne!(serial, previous);
    assert_reenrollment_is_reported(&scenario, &operator.log(), &uid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_issues_and_renews_key_and_certificate_for_agents_without_a_csr() {
    let scenario = Scenario::begin_with("born", Load::Waiting).await;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &json!({"duration": "1m", "renewBefore": "30s"}));
    let ca = scenario.ca().await;
    let bearer = format!("Bearer {TOKEN}");
    let began = Instant::now();
    let swarm = agents(1, "edge").trusting(&ca).header("Authorization", &bearer).taking_settings();
    let swarm = swarm.start(&operator.websocket());
    let uid = swarm.uids().await.remove(0);
    swarm.all(Reached::certified(), NO_REQUEST + SOON).await;
    let took = began.elapsed();
    println!("key and certificate by the operator after {took:.1?}");
    // The API has whole seconds.
    assert!(took + Duration::from_secs(1) >= NO_REQUEST, "it waits for a request first: {took:?}");
    let first = renewed(&scenario, &swarm, &uid, "", SOON).await;
    let key = swarm.identity(0).await.key;
    renewed(&scenario, &swarm, &uid, &first, Duration::from_secs(60)).await;
    let identity = swarm.identity(0).await;
    assert_ne!(identity.key, key, "each certificate has a new key");
    assert_eq!(identity.new_uid, "", "the agent kept its uid");
    let gap = swarm.summary().await.longest_gap;
    println!("longest time without a connection: {gap:.1} s");
    assert!(gap < 15.0, "{gap}");
}
