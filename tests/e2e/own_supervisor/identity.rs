//! A machine enrolls once, and stays the same Agent through restarts, wrong settings and renewals.

use std::fs;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde_json::{Value, json};
use x509_parser::pem::parse_x509_pem;

use super::{LIMIT, offer, only_agent, sending_to};
use crate::{
    enrollment::{TOKEN, access, apply_fleet},
    harness::{
        Condition, Kind, Load, Operator, OwnSupervisor, Scenario, WebServer,
        own_supervisor::supervisor_file,
        resources::{name, text},
        wait_for,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_enrolls_once_and_stays_the_same_agent_over_wss() {
    enroll_and_stay("own-identity-wss", Operator::websocket).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_enrolls_once_and_stays_the_same_agent_over_https() {
    enroll_and_stay("own-identity-https", Operator::http).await;
}

async fn enroll_and_stay(title: &str, endpoint: fn(&Operator) -> String) {
    let scenario = Scenario::begin_with(title, Load::Waiting).await;
    let (operator, backend) = (scenario.tls_replica("replica-0", &[]).await, WebServer::start().await);
    let endpoint = endpoint(&operator);
    // The supervisor asks for the next certificate after 80 to 90 s.
    apply_fleet(&scenario, &endpoint, "Manual", &json!({"duration": "2m", "renewBefore": "1m"}));
    offer(&scenario, &sending_to(&backend.url("/metrics")));
    scenario.condition((Kind::RemoteConfig, "base"), ("Ready", "True", "Valid"), LIMIT).await;
    let (folder, token_file) = (scenario.folder.join("machine"), scenario.folder.join("token"));
    fs::write(&token_file, format!("{TOKEN}\n")).unwrap();
    let mut file = supervisor_file(&endpoint);
    file["server"]["token_file"] = json!(token_file);
    file["server"]["tls"] = json!({"ca_file": scenario.ca().await});
    file["capabilities"]["accepts_opamp_connection_settings"] = json!(true);
    file["capabilities"]["accepts_restart_command"] = json!(true);

    let supervisor = OwnSupervisor::start(&folder, &file);
    let is_pending = |agent: &Value| Condition::of(agent, "Accepted").is("False", "PendingApproval");
    let pending = only_agent(&scenario, "waits for approval", is_pending).await;
    access(&scenario, &name(&pending), "Approved").await;
    let enrolled = only_agent(&scenario, "works with a certificate", works_with_certificate).await;
    let first_key = public_key(&scenario, &enrolled).await;

    say_goodbye(&scenario, supervisor).await;
    fs::remove_file(&token_file).unwrap();
    scenario.cluster.kubectl(&["-n", &scenario.namespace, "delete", "secret", "edge-token"], "");
    let supervisor = OwnSupervisor::start(&folder, &file);
    only_agent(&scenario, "has returned", works_with_certificate).await;

    restart_collector(&scenario, &supervisor, &name(&pending)).await;
    let collector = supervisor.collector().await;
    return_from_wrong_endpoint(&scenario, &endpoint, operator.listen.port()).await;

    wait_for("the certificate has a new key", LIMIT, async || {
        let agent = only_agent(&scenario, "works with a certificate", works_with_certificate).await;
        if public_key(&scenario, &agent).await == first_key { Err(agent["status"].to_string()) } else { Ok(()) }
    })
    .await;
    let renewed = only_agent(&scenario, "uses a new certificate", |agent| {
        let serial = |agent: &Value| text(&agent["status"]["certificate"]["serial"]);
        works_with_certificate(agent) && serial(agent) != serial(&enrolled)
    })
    .await;
    assert_eq!(renewed["metadata"]["uid"], pending["metadata"]["uid"], "it is still the object that was approved");
    assert_eq!(supervisor.collector().await, collector, "new settings and certificates do not stop the collector");
    say_goodbye(&scenario, supervisor).await;
}

fn works_with_certificate(agent: &Value) -> bool {
    let status = &agent["status"];
    Condition::of(agent, "Ready").status == "True"
        && Condition::of(agent, "Healthy").status == "True"
        && status["connection"]["method"] == "ClientCertificate"
        && status["certificate"]["inUseSince"].is_string()
}

/// Returns the key in the Agent's certificate, and checks that the operator does not have the private one.
async fn public_key(scenario: &Scenario, agent: &Value) -> Vec<u8> {
    let secrets: Api<Secret> = Api::namespaced(scenario.client.clone(), &scenario.namespace);
    let secret = secrets.get(&text(&agent["status"]["certificate"]["secretRef"]["name"])).await.unwrap();
    let entries = secret.data.unwrap();
    for (key, value) in &entries {
        assert!(!String::from_utf8_lossy(&value.0).contains("PRIVATE KEY"), "{key} has a private key");
    }
    let (_, pem) = parse_x509_pem(&entries["tls.crt"].0).unwrap();
    pem.parse_x509().unwrap().public_key().raw.to_vec()
}

async fn say_goodbye(scenario: &Scenario, supervisor: OwnSupervisor) {
    supervisor.terminate().await;
    let has_left = |agent: &Value| Condition::of(agent, "Connected").is("False", "AgentDisconnected");
    only_agent(scenario, "has said goodbye", has_left).await;
}

async fn restart_collector(scenario: &Scenario, supervisor: &OwnSupervisor, uid: &str) {
    let before = supervisor.collector().await;
    let restart = json!({"requestedAt": Timestamp::now().to_string()});
    scenario.patch(Kind::Agent, uid, json!({"spec": {"restart": restart}})).await;
    wait_for("another collector runs", LIMIT, async || {
        if supervisor.collector().await == before { Err(format!("{before:?}")) } else { Ok(()) }
    })
    .await;
    scenario.condition((Kind::Agent, uid), ("CommandSent", "True", "CommandGranted"), LIMIT).await;
}

async fn return_from_wrong_endpoint(scenario: &Scenario, endpoint: &str, port: u16) {
    let settings = |endpoint: &str| json!({"spec": {"opamp": {"endpoint": endpoint}}});
    let wrong = endpoint.replace(&format!(":{port}/"), ":1/");
    scenario.patch(Kind::ConnectionSettings, "edge", settings(&wrong)).await;
    only_agent(scenario, "has returned, and shows why", |agent| {
        let shown = &agent["status"]["connectionSettings"];
        let has_failed = shown["status"] == "Failed" && text(&shown["failed"]["error"]).contains("Connection refused");
        has_failed && Condition::of(agent, "Connected").status == "True"
    })
    .await;

    scenario.patch(Kind::ConnectionSettings, "edge", settings(endpoint)).await;
    only_agent(scenario, "has applied the corrected settings", |agent| {
        let shown = &agent["status"]["connectionSettings"];
        shown["status"] == "Applied" && shown["lastReported"] == shown["offered"]
    })
    .await;
}
