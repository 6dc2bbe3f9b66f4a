//! Tenants and agents that reach for what is not theirs.

use std::time::Duration;

use opamp::messages::{AgentToServer, AgentToServerFlags, ComponentHealth};
use serde_json::json;

use super::{super::enrollment::access, OUT_WITHIN, SOON, TOKEN, World, report, try_both};
use crate::harness::{
    Kind, Scenario,
    caller::{BOTH, Caller, Outcome},
    fleet, remote_config,
    scripted::{full_report, new_uid, uid_text},
    wait_for,
};

/// Waits until the operator answers a new report of this agent as expected.
async fn becomes(caller: &Caller, message: &AgentToServer, expected: &str, limit: Duration) {
    wait_for(&format!("the agent is {expected}"), limit, async || {
        let word = caller.says(message, BOTH[0]).await.word();
        if word == expected { Ok(()) } else { Err(word) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn author_of_a_configuration_cannot_read_the_key_of_the_ca() {
    let scenario = Scenario::begin("ca-key").await;
    let mut open = fleet("key").offering(&["key"]).build();
    open["spec"]["enrollment"] = json!({"methods": ["EnrollmentToken"]});
    for object in [remote_config("key").file_from_secret("a", "opamp-ca", "tls.key").build(), open] {
        scenario.cluster.kubectl(&["-n", &scenario.system, "create", "-f", "-"], &object.to_string());
    }
    for (flags, expected) in [
        (&[][..], "serves nothing in its own namespace"),
        (&["--serve-own-namespace"], "Secret opamp-ca belongs to the operator"),
    ] {
        let mut operator = scenario.operator_with(flags).await;
        wait_for("the fleet says why it has no revision", SOON, async || {
            let status = ["-n", &scenario.system, "get", "agentfleet", "key", "-o", "jsonpath={.status}"];
            let status = scenario.cluster.kubectl(&status, "");
            assert!(!status.contains("updateRevision"), "{status}");
            if status.contains(expected) { Ok(()) } else { Err(status) }
        })
        .await;
        operator.terminate().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_account_cannot_claim_a_fleet_that_lists_another() {
    let world = World::begin("listed-accounts").await;
    for name in ["pods", "gateways"] {
        world.apply_account_fleet(name);
        world.scenario.fleet_is_ready(name, SOON).await;
        world.offers_configuration(&world.account_token(name), name).await;
    }
    let pod = world.caller().bearer(&world.account_token("pods"));
    for (claimed, expected) in [("pods", true), ("gateways", false)] {
        let Outcome::Answered(answer) = pod.says(&full_report(&new_uid(), claimed), BOTH[0]).await else { panic!() };
        assert_eq!(answer.remote_config.is_some(), expected, "{claimed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_covers_the_certificate_of_a_spare_uid_after_a_restart() {
    let mut world = World::begin("spare-uid").await;
    let (uid, identity) = world.enrolled().await;
    let thief = world.caller().presenting(&identity);
    let request = AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..report(&uid) };
    let Outcome::Answered(answer) = thief.says(&request, BOTH[0]).await else { panic!("no answer") };
    let spare = answer.agent_identification.expect("a new uid").new_instance_uid;
    let spare_identity = world.enroll(&thief, &spare).await;
    world.operator = world.operator.kill_and_restart().await;

    let returning = world.caller().presenting(&spare_identity);
    becomes(&returning, &report(&spare), "served", SOON).await;
    access(&world.scenario, &uid_text(&uid), "Revoked").await;
    becomes(&returning, &report(&spare), "401", SOON).await;
    world.scenario.condition((Kind::Agent, &uid_text(&spare)), ("Accepted", "False", "Revoked"), SOON).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_gateway_carries_no_agents() {
    let world = World::begin("denied-gateway").await;
    let (uid, identity) = world.enrolled().await;
    let gateways = json!([{"identity": format!("certificate:{}/edge/{}", world.scenario.namespace, uid_text(&uid))}]);
    world.scenario.patch(Kind::Fleet, "edge", json!({"spec": {"enrollment": {"gateways": gateways}}})).await;
    let (gateway, carried) = (world.caller().presenting(&identity), full_report(&new_uid(), "edge"));
    becomes(&gateway, &carried, "served", SOON).await;
    access(&world.scenario, &uid_text(&uid), "Denied").await;
    becomes(&gateway, &carried, "error 2", OUT_WITHIN).await;
    try_both("a new agent", &gateway, &full_report(&new_uid(), "edge"), "error 2").await;
    access(&world.scenario, &uid_text(&uid), "Approved").await;
    becomes(&gateway, &carried, "served", OUT_WITHIN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_allow_no_sink_and_no_cluster_issuer_and_name_no_fleet() {
    let world = World::begin("defaults").await;
    let url = format!("http://out.{}.svc:8200/v1/sys/seal", world.scenario.namespace);
    let sinks = json!({"spec": {"customCapabilities": [{"capability": "com.example.a", "sink": {"url": url}}]}});
    world.scenario.patch(Kind::Fleet, "edge", sinks).await;
    wait_for("an Event says that the host is not allowed", SOON, async || {
        let custom = opamp::messages::CustomMessage { capability: "com.example.a".into(), ..Default::default() };
        let message = AgentToServer { custom_message: Some(custom), ..full_report(&new_uid(), "edge") };
        world.caller().bearer(TOKEN).says(&message, BOTH[0]).await;
        let events = world.scenario.cluster.kubectl(&["-n", &world.scenario.namespace, "get", "events"], "");
        if events.contains("--sink-hosts does not allow") { Ok(()) } else { Err(events) }
    })
    .await;

    let certificates = json!({"issuer": "CertManager", "issuerRef": {"kind": "ClusterIssuer", "name": "company"}});
    world.scenario.patch(Kind::Fleet, "edge", json!({"spec": {"enrollment": {"certificates": certificates}}})).await;
    world.scenario.condition((Kind::Fleet, "edge"), ("Stalled", "True", "IssuerNotAllowed"), SOON).await;

    assert!(!world.operator.metrics().await.contains(&world.scenario.namespace));
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_of_an_earlier_revision_stays_redacted_after_a_restart() {
    let mut world = World::begin("rotated-secret").await;
    let config = remote_config("base").file("a", "password: {{ values.it }}").value_from_secret("it", "login", "value");
    world.scenario.apply(&[config.templated().build()]);
    for value in ["canary-one-123", "canary-two-456"] {
        world.scenario.apply_secret("login", "value", value);
        wait_for("agents get the value", SOON, async || {
            let outcome = world.caller().bearer(TOKEN).says(&full_report(&new_uid(), "edge"), BOTH[0]).await;
            if format!("{outcome:?}").contains(value) { Ok(()) } else { Err(outcome.word()) }
        })
        .await;
    }
    world.operator = world.operator.kill_and_restart().await;
    world.served("after the restart").await;
    let (uid, last_error) = (new_uid(), "cannot log in with canary-one-123".into());
    let health = Some(ComponentHealth { last_error, ..ComponentHealth::default() });
    world.caller().bearer(TOKEN).says(&AgentToServer { health, ..full_report(&uid, "edge") }, BOTH[0]).await;
    world.settled(&uid).await;
    assert_eq!(world.agent(&uid).await["status"]["health"]["lastError"], "cannot log in with [redacted]");
}
