//! Removed credentials and denied agents end sessions on every replica.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::enrollment::{TOKEN, access, apply_fleet, enrollment_token};
use crate::harness::{
    Kind, Operator, Reached, Scenario,
    caller::Caller,
    swarm::{Swarm, agents},
    wait_for,
};

const SOON: Duration = Duration::from_secs(20);
/// From when the API server acknowledged it.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);
const EACH: usize = 5;

/// Two replicas, each with a fleet that takes a token and gives out certificates.
async fn replicas(name: &str) -> (Scenario, [Operator; 2]) {
    let scenario = Scenario::begin(name).await;
    let first = scenario.tls_replica("replica-0", &[]).await;
    let second = scenario.tls_replica("replica-1", &[]).await;
    let certificates = json!({"duration": "1h", "renewBefore": "20m"});
    apply_fleet(&scenario, &first.websocket(), "Automatic", &certificates);
    for operator in [&first, &second] {
        scenario.apply(&fleet_of(operator));
    }
    (scenario, [first, second])
}

/// A fleet whose members stay with one replica.
fn fleet_of(operator: &Operator) -> [Value; 2] {
    let name = name_of(operator);
    let settings = json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "ConnectionSettings", "metadata": {"name": name},
        "spec": {"opamp": {
            "endpoint": operator.websocket(), "certificate": {"source": "Issued"}, "heartbeatInterval": "5s",
        }},
    });
    let fleet = json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": {"name": name},
        "spec": {
            "selector": {"matchAttributes": {"service.name": name}},
            "rollout": crate::harness::resources::all_at_once(),
            "remoteConfigs": [{"name": "base"}], "connectionSettings": {"name": name},
            "enrollment": {"methods": ["ClientCertificate", "EnrollmentToken"]},
        },
    });
    [settings, fleet]
}

fn name_of(operator: &Operator) -> String {
    format!("at-{}", operator.listen.port())
}

/// Waits until all agents of both replicas have lost their sessions and found that they do not get others.
async fn all_are_out(swarms: &[Swarm], before: &[usize], agents: usize, since: Instant, case: &str) {
    for (swarm, before) in swarms.iter().zip(before) {
        swarm.at_least(agents, Reached { failures: before + 1, ..Reached::default() }, REVOKED_WITHIN).await;
    }
    let took = since.elapsed();
    println!("{case}: out on both replicas after {took:.1?}");
    assert!(took < REVOKED_WITHIN, "{case}: {took:?}");
}

async fn failures(swarms: &[Swarm]) -> Vec<usize> {
    let mut failures = Vec::new();
    for swarm in swarms {
        failures.push(swarm.summary().await.connect_failures);
    }
    failures
}

/// Waits until both replicas accept the token, so that no agent is refused at its start.
async fn apply_token(scenario: &Scenario, operators: &[Operator; 2], ca: &std::path::Path, token: &str) {
    scenario.apply(&[enrollment_token("any-token", token, None)]);
    for operator in operators {
        wait_for("the replica knows the token", SOON, async || {
            Caller::new(operator.listen, ca).bearer(token).websocket().await.map(drop).map_err(|it| format!("{it:?}"))
        })
        .await;
    }
}

async fn with_token(scenario: &Scenario, operators: &[Operator; 2], ca: &std::path::Path) -> Vec<Swarm> {
    apply_token(scenario, operators, ca, "a-token-for-any-fleet-0123456789").await;
    let start = |operator: &Operator| {
        let swarm = agents(EACH, &name_of(operator)).trusting(ca);
        swarm.header("Authorization", "Bearer a-token-for-any-fleet-0123456789").start(&operator.websocket())
    };
    operators.iter().map(start).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_agents_and_deleted_tokens_lose_access_on_all_replicas() {
    let (scenario, operators) = replicas("tokens").await;
    let ca = scenario.ca().await;
    let swarms = with_token(&scenario, &operators, &ca).await;
    for swarm in &swarms {
        swarm.all(Reached::running("v1"), SOON).await;
    }

    let first_of_each = [swarms[0].uids().await.remove(0), swarms[1].uids().await.remove(0)];
    let mut acknowledged = Instant::now();
    for uid in &first_of_each {
        scenario.condition((Kind::Agent, uid), ("Accepted", "True", "Admitted"), SOON).await;
    }
    for uid in &first_of_each {
        access(&scenario, uid, "Denied").await;
        acknowledged = acknowledged.max(Instant::now());
    }
    // The token is shared, so the denial applies to the first message: it gets an error response.
    for swarm in &swarms {
        swarm.at_least(1, Reached { errors: 1, ..Reached::default() }, REVOKED_WITHIN).await;
    }
    println!("denied: out on both replicas after {:.1?}", acknowledged.elapsed());
    for uid in &first_of_each {
        scenario.condition((Kind::Agent, uid), ("Accepted", "False", "Denied"), SOON).await;
    }

    let before = failures(&swarms).await;
    scenario.cluster.kubectl(&["-n", &scenario.namespace, "delete", "secret", "any-token"], "");
    all_are_out(&swarms, &before, EACH, Instant::now(), "token deleted").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_reject_certificates_of_a_removed_ca() {
    let (scenario, operators) = replicas("authority").await;
    let ca = scenario.ca().await;
    let start = |operator: &Operator| {
        let swarm =
            agents(EACH, &name_of(operator)).trusting(&ca).header("Authorization", &format!("Bearer {TOKEN}-any"));
        swarm.asking_for_certificates().start(&operator.websocket())
    };
    apply_token(&scenario, &operators, &ca, &format!("{TOKEN}-any")).await;
    let swarms: Vec<Swarm> = operators.iter().map(start).collect();
    for swarm in &swarms {
        swarm.all(Reached::certified(), SOON).await;
    }
    let before = failures(&swarms).await;
    replace_authority(&scenario).await;
    let acknowledged = Instant::now();
    all_are_out(&swarms, &before, EACH, acknowledged, "the previous CA taken out of the bundle").await;
    for swarm in &swarms {
        assert_eq!(swarm.summary().await.new_uids, 0, "no agent got a new uid");
    }
}

/// Replaces a CA that is no longer trusted: requests a new one, and then removes the previous one from the bundle.
async fn replace_authority(scenario: &Scenario) {
    let secret = |path: &str| {
        let arguments = ["-n", &scenario.system, "get", "secret", "opamp-ca", "-o", &format!("jsonpath={path}")];
        scenario.cluster.kubectl(&arguments, "")
    };
    let patch = |change: Value| {
        let change = json!({"data": change}).to_string();
        scenario
            .cluster
            .kubectl(&["-n", &scenario.system, "patch", "secret", "opamp-ca", "--type=merge", "-p", &change], "")
    };
    let previous = secret(r"{.data.tls\.crt}");
    patch(json!({"tls.crt": ""}));
    let active = wait_for("there is another CA", SOON, async || {
        let active = secret(r"{.data.tls\.crt}");
        if active.is_empty() || active == previous { Err(active) } else { Ok(active) }
    })
    .await;
    // This must be a separate step, because a change of the CA keeps trust in the previous one.
    wait_for("both CAs are published", SOON, async || {
        let arguments = ["-n", &scenario.system, "get", "configmap", "opamp-ca", "-o", r"jsonpath={.data.ca\.crt}"];
        let bundle = scenario.cluster.kubectl(&arguments, "");
        if bundle.matches("BEGIN CERTIFICATE").count() == 2 { Ok(()) } else { Err(bundle) }
    })
    .await;
    patch(json!({"ca.crt": active}));
}
