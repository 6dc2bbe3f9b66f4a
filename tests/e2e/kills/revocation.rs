//! A user revokes an agent, and deletes its object afterwards, in the meantime, or at once.

use std::{process::Command, time::Duration};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams};
use serde_json::json;
use tokio::net::TcpStream;

use super::environment::{KillEnvironment, TIMEOUT};
use crate::{
    enrollment::{TOKEN, access, agent, apply_fleet, renewed},
    harness::{
        Kind, Reached, Scenario,
        swarm::{AgentIdentity, agents},
        wait_for,
    },
};

/// From when the API server acknowledged it.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

/// Checks that the published list contains this serial number. The error is the list.
async fn is_listed(scenario: &Scenario, serial: &str) -> Result<(), String> {
    let config_maps: Api<ConfigMap> = Api::namespaced(scenario.client.clone(), &scenario.system);
    let found = config_maps.get("opamp-crl").await.map_err(|error| error.to_string())?;
    let file = scenario.folder.join("crl");
    std::fs::write(&file, found.data.unwrap_or_default().remove("ca.crl").unwrap_or_default()).expect("a file");
    let printed = Command::new("openssl").args(["crl", "-noout", "-text", "-in"]).arg(&file).output();
    let printed = String::from_utf8_lossy(&printed.expect("openssl runs").stdout).to_lowercase();
    if printed.contains(&format!("serial number: {serial}")) { Ok(()) } else { Err(printed) }
}

/// Whether the Agent has a finalizer.
async fn has_finalizer(environment: &KillEnvironment, uid: &str) -> bool {
    agent(&environment.scenario, uid).await["metadata"]["finalizers"].is_array()
}

/// Waits until the certificate is in the list, and its Secret and the finalizer are gone.
async fn wait_until_revoked(environment: &KillEnvironment, revoked: &AgentIdentity) {
    wait_for("the certificate is revoked", TIMEOUT, async || {
        is_listed(&environment.scenario, &revoked.serial).await?;
        let (secrets, has_finalizer) =
            (environment.certificates().await.len(), has_finalizer(environment, &revoked.uid).await);
        if secrets == 0 && !has_finalizer {
            Ok(())
        } else {
            Err(format!("{secrets} Secrets, finalizer: {has_finalizer}"))
        }
    })
    .await;
    environment.assert_no_orphan().await;
}

/// Checks that the certificate is refused under any uid.
async fn assert_refused(scenario: &Scenario, endpoint: &str, revoked: &AgentIdentity) {
    let ca = scenario.try_ca().expect("the CA is published");
    // A port that is closed after a kill would also refuse it.
    let address = endpoint.split('/').nth(2).expect("a URL with a host");
    wait_for("the operator listens", TIMEOUT, async || {
        TcpStream::connect(address).await.map_err(|error| error.to_string())
    })
    .await;
    for seed in ["edge", "another"] {
        let thief = agents(1, "edge").seed(seed).trusting(&ca).presenting(revoked, &scenario.folder).start(endpoint);
        thief.all(Reached { failures: 2, ..Reached::default() }, TIMEOUT).await;
        assert_eq!(thief.summary().await.connections, 0, "a revoked certificate is refused");
    }
}

/// Checks that the fleet's token does not help the revoked agent.
async fn assert_token_does_not_help(environment: &KillEnvironment, endpoint: &str) {
    let ca = environment.scenario.try_ca().expect("the CA is published");
    let bearer = format!("Bearer {TOKEN}");
    let swarm = agents(1, "edge").trusting(&ca).header("Authorization", &bearer).start(endpoint);
    swarm.all(Reached::refused(1), TIMEOUT).await;
    assert_eq!(swarm.identity(0).await.new_uid, "", "no new uid either");
    assert_eq!(swarm.summary().await.offers, 0, "it is offered nothing");
}

async fn delete(environment: &KillEnvironment, uid: &str) {
    let agents = environment.scenario.api(Kind::Agent);
    agents.delete(uid, &DeleteParams::default()).await.expect("an administrator may delete it");
}

async fn is_gone(environment: &KillEnvironment, uid: &str) {
    wait_for("the Agent is gone", TIMEOUT, async || match environment.scenario.get(Kind::Agent, uid).await {
        None => Ok(()),
        Some(found) => Err(found["metadata"].to_string()),
    })
    .await;
}

/// An agent is revoked, and its object is deleted when that is done.
pub(super) async fn revoked_then_deleted(environment: &KillEnvironment, endpoint: &str, revoked: &AgentIdentity) {
    access(&environment.scenario, &revoked.uid, "Revoked").await;
    wait_until_revoked(environment, revoked).await;
    environment.scenario.condition((Kind::Agent, &revoked.uid), ("Accepted", "False", "Revoked"), TIMEOUT).await;
    assert_refused(&environment.scenario, endpoint, revoked).await;
    assert_token_does_not_help(environment, endpoint).await;
    assert_eq!(environment.scenario.list(Kind::Agent).await.len(), 1, "there is only one Agent");

    delete(environment, &revoked.uid).await;
    is_gone(environment, &revoked.uid).await;
    assert_stays_out(environment, endpoint, revoked).await;
}

/// An agent is revoked, and its object is deleted before that is done.
pub(super) async fn deleted_during_revocation(environment: &KillEnvironment, endpoint: &str, revoked: &AgentIdentity) {
    access(&environment.scenario, &revoked.uid, "Revoked").await;
    wait_for("the Agent has a finalizer", TIMEOUT, async || {
        let is_late = is_listed(&environment.scenario, &revoked.serial).await.is_ok();
        if is_late || has_finalizer(environment, &revoked.uid).await {
            Ok(())
        } else {
            Err("no finalizer, not listed".to_owned())
        }
    })
    .await;
    delete(environment, &revoked.uid).await;
    is_gone(environment, &revoked.uid).await;
    wait_until_revoked(environment, revoked).await;
    assert_stays_out(environment, endpoint, revoked).await;
}

async fn assert_stays_out(environment: &KillEnvironment, endpoint: &str, revoked: &AgentIdentity) {
    assert_refused(&environment.scenario, endpoint, revoked).await;
    assert_eq!(is_listed(&environment.scenario, &revoked.serial).await, Ok(()), "the list keeps it");
    assert_eq!(environment.scenario.list(Kind::Agent).await.len(), 0, "no Agent was recreated");
}

/// The object is gone before it can get a finalizer. Only the operator's memory has the revocation, so no kill here.
#[tokio::test(flavor = "multi_thread")]
async fn agent_revoked_and_deleted_at_once_loses_access() {
    let scenario = Scenario::begin("deleted-at-once").await;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &json!({}));
    let swarm = agents(1, "edge").trusting(&scenario.ca().await).header("Authorization", &format!("Bearer {TOKEN}"));
    let swarm = swarm.asking_for_certificates().start(&operator.websocket());
    let uid = swarm.uids().await.remove(0);
    let serial = renewed(&scenario, &swarm, &uid, "", TIMEOUT).await;
    let refused = Reached { failures: swarm.summary().await.connect_failures + 1, ..Reached::default() };

    access(&scenario, &uid, "Revoked").await;
    scenario.api(Kind::Agent).delete(&uid, &DeleteParams::default()).await.expect("an administrator may delete it");
    swarm.all(refused, REVOKED_WITHIN).await;
    wait_for("the list has the certificate", TIMEOUT, async || is_listed(&scenario, &serial).await).await;
    assert_refused(&scenario, &operator.websocket(), &swarm.identity(0).await).await;
}
