//! cert-manager as the issuer of a fleet. The operator has the roles of `config/rbac` for that and no others.

use std::time::Duration;

use opamp::messages::{AgentToServer, CertificateRequest, ConnectionSettingsRequest, OpAmpConnectionSettingsRequest};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType,
};
use serde_json::{Value, json};

use super::enrollment::{TOKEN, apply_fleet, ask_again_and_again, renewed};
use crate::harness::{
    CertManager, Condition, Kind, Load, Operator, Reached, Scenario, Swarm,
    forge::Forge,
    roles::Right,
    scripted::{BAD_REQUEST, Socket, error_kind, full_report, heartbeat, new_uid, uid_text},
    swarm::agents,
    wait_for,
};

const SOON: Duration = Duration::from_secs(20);
/// How soon a problem must appear in the status, and disappear after it is fixed.
const TOLD_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn by_cert_manager(lifetime: &str, renew_before: &str) -> Value {
    let issuer = json!({"name": "agents", "kind": "Issuer"});
    json!({"issuer": "CertManager", "issuerRef": issuer, "duration": lifetime, "renewBefore": renew_before})
}

async fn cert_manager(scenario: &Scenario) -> CertManager {
    let mut cert_manager = CertManager::start(&scenario.cluster, &scenario.folder.join("cert-manager.log"));
    cert_manager.issuer(&scenario.cluster, &scenario.namespace, "agents").await;
    cert_manager
}

/// Waits until the operator has loaded the fleet's revision. Before that, it does not answer requests.
async fn fleet_is_served(operator: &Operator) {
    wait_for("the operator has read the fleet's revision", SOON, async || {
        let log = operator.log();
        if log.contains("revision loaded") { Ok(()) } else { Err(log) }
    })
    .await;
}

async fn enrol(scenario: &Scenario, operator: &Operator, seed: &str) -> (Swarm, String) {
    let authorization = format!("Bearer {TOKEN}");
    let swarm = agents(1, "edge").seed(seed).trusting(&scenario.ca().await).header("Authorization", &authorization);
    let swarm = swarm.asking_for_certificates().start(&operator.websocket());
    let uid = swarm.uids().await.remove(0);
    (swarm, uid)
}

/// Objects of a kind that the tests have no type for.
pub(super) fn objects(scenario: &Scenario, kind: &str, selector: &str) -> Vec<Value> {
    let arguments = ["-n", &scenario.namespace, "get", kind, "-l", selector, "-o", "json"];
    let printed = scenario.cluster.kubectl(&arguments, "");
    let list: Value = serde_json::from_str(&printed).expect("kubectl prints JSON");
    list["items"].as_array().cloned().unwrap_or_default()
}

async fn assert_connects_by_certificate(scenario: &Scenario, uid: &str) {
    let agent = scenario.get(Kind::Agent, uid).await.expect("the Agent is there");
    let connection = &agent["status"]["connection"];
    assert_eq!(connection["identity"], json!(format!("certificate:{}/edge/{uid}", scenario.namespace)));
    assert_eq!(connection["method"], "ClientCertificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn cert_manager_issues_and_renews_an_agent_certificate() {
    let scenario = Scenario::begin("issuers").await;
    scenario.grant(Right::CertManager);
    let _cert_manager = cert_manager(&scenario).await;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &by_cert_manager("1m", "40s"));
    let (swarm, uid) = enrol(&scenario, &operator, "edge").await;

    swarm.all(Reached::certified(), SOON).await;
    let serial = renewed(&scenario, &swarm, &uid, "", SOON).await;
    assert_connects_by_certificate(&scenario, &uid).await;
    let selector = format!("opamp.dev/agent={uid}");
    let secrets = objects(&scenario, "secrets", &selector);
    assert_eq!(secrets.len(), 1, "one Secret pins it");
    assert_eq!(secrets[0]["metadata"]["annotations"]["opamp.dev/issuer"], "CertManager");
    nothing_is_left_of_requests(&scenario, &selector).await;
    scenario.condition((Kind::Fleet, "edge"), ("Ready", "True", "Completed"), SOON).await;

    tokio::select! {
        _ = renewed(&scenario, &swarm, &uid, &serial, Duration::from_secs(60)) => {}
        () = ask_again_and_again(&swarm) => unreachable!("it never ends"),
    };
    assert_connects_by_certificate(&scenario, &uid).await;
    assert_eq!(swarm.identity(0).await.new_uid, "", "it kept its uid all the way");
    nothing_is_left_of_requests(&scenario, &selector).await;
}

async fn nothing_is_left_of_requests(scenario: &Scenario, selector: &str) {
    wait_for("each answered CertificateRequest is deleted", SOON, async || {
        let left = objects(scenario, "certificaterequests.cert-manager.io", selector);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fleet_is_not_ready_until_cert_manager_is_installed() {
    let scenario = Scenario::begin_alone("absent", Load::Light).await;
    scenario.grant(Right::CertManager);
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &by_cert_manager("1h", "20m"));
    let fleet = (Kind::Fleet, "edge");
    let told = scenario.condition(fleet, ("Ready", "False", "IssuerNotUsable"), TOLD_WITHIN).await;
    assert!(told.message.contains("cert-manager is not installed"), "{}", told.message);
    scenario.condition(fleet, ("Reconciling", "True", "IssuerNotUsable"), TOLD_WITHIN).await;
    let (swarm, _) = enrol(&scenario, &operator, "edge").await;
    swarm.all(Reached::running("v1"), SOON).await;

    let _cert_manager = cert_manager(&scenario).await;
    swarm.all(Reached::certified(), TOLD_WITHIN + SOON).await;
    scenario.fleet_is_ready(fleet.1, TOLD_WITHIN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fleet_is_not_ready_until_its_client_ca_secret_is_valid() {
    let scenario = Scenario::begin("client-ca").await;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &json!({"duration": "1h", "renewBefore": "20m"}));
    let fleet = (Kind::Fleet, "edge");
    scenario.fleet_is_ready(fleet.1, SOON).await;
    let named = json!({"spec": {"enrollment": {"clientCAs": [{"secretRef": {"name": "corporate"}}]}}});
    scenario.patch(Kind::Fleet, "edge", named).await;
    let ready = ("Ready", "False", "ClientCaNotUsable");
    let told = scenario.condition(fleet, ready, TOLD_WITHIN).await;
    assert!(told.message.ends_with("it does not exist"), "{}", told.message);
    let (swarm, _) = enrol(&scenario, &operator, "edge").await;
    swarm.all(Reached::running("v1"), SOON).await;

    scenario.apply_secret("corporate", "ca.crt", "canary");
    wait_for("the reason is another one", TOLD_WITHIN, async || {
        let object = scenario.get(Kind::Fleet, "edge").await.ok_or("no such fleet")?;
        let Condition { message, .. } = Condition::of(&object, "Ready");
        if message.contains("ca.crt") && !message.contains("canary") { Ok(()) } else { Err(message) }
    })
    .await;
    scenario.apply_secret("corporate", "ca.crt", Forge::foreign("corporate CA").certificate());
    scenario.fleet_is_ready(fleet.1, TOLD_WITHIN).await;
}

/// The message of an agent that asks for a certificate.
fn asking(message: AgentToServer, parameters: &CertificateParams) -> AgentToServer {
    let key = KeyPair::generate().expect("a key");
    let csr = parameters.serialize_request(&key).and_then(|request| request.pem()).expect("a request");
    let request = CertificateRequest { csr: csr.into_bytes().into() };
    let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request: Some(request) });
    AgentToServer { connection_settings_request: Some(ConnectionSettingsRequest { opamp }), ..message }
}

/// Certificate requests that must be refused.
fn foreign() -> Vec<(&'static str, CertificateParams)> {
    let changed = |change: &dyn Fn(&mut CertificateParams)| {
        let mut parameters = plain();
        change(&mut parameters);
        parameters
    };
    let dns = || SanType::DnsName("api.example.com".try_into().expect("a name"));
    vec![
        ("an organisation", changed(&|it| it.distinguished_name.push(DnType::OrganizationName, "system:masters"))),
        ("a name of its choice", changed(&|it| it.distinguished_name.push(DnType::CommonName, "admin"))),
        ("a DNS name", changed(&|it| it.subject_alt_names = vec![dns()])),
        ("a CA", changed(&|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))),
        ("a server", changed(&|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth])),
    ]
}

fn plain() -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters
}

/// Waits for the next error. The server may push an offer at any time, so that need not be its next message.
async fn assert_refused(case: &str, socket: &mut Socket) {
    let mut answer = socket.answer().await;
    while answer.error_response.is_none() && answer.remote_config.is_some() {
        answer = socket.answer().await;
    }
    assert_eq!(error_kind(&answer), Some(BAD_REQUEST), "{case}: {answer:?}");
    let message = answer.error_response.as_ref().map(|error| error.error_message.as_str()).unwrap_or_default();
    assert!(message.contains("the fleet's issuer copies names from the certificate request: "), "{case}: {message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_csrs_with_foreign_names_before_asking_cert_manager() {
    let scenario = Scenario::begin("foreign").await;
    scenario.grant(Right::CertManager);
    let _cert_manager = cert_manager(&scenario).await;
    let operator = scenario.replica("replica-0", &[]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &by_cert_manager("1h", "20m"));
    let open = json!({"spec": {"enrollment": {"methods": ["Anonymous"]}}});
    scenario.patch(Kind::Fleet, "edge", open).await;
    fleet_is_served(&operator).await;
    scenario.fleet_is_ready("edge", SOON).await;

    let uid = new_uid();
    let mut socket = wait_for("the replica accepts anonymous agents", SOON, async || {
        Socket::connect(operator.listen).await.map_err(|refused| format!("{refused:?}"))
    })
    .await;
    let _ = socket.exchange(&full_report(&uid, "edge")).await;
    scenario.fleet_counts("edge", &[("matched", 1)], SOON).await;
    let mut number = 1;
    for (case, parameters) in foreign() {
        number += 1;
        socket.send(&asking(heartbeat(&uid, number), &parameters)).await.expect("the server takes the message");
        assert_refused(case, &mut socket).await;
    }
    let selector = format!("opamp.dev/agent={}", uid_text(&uid));
    let kind = "certificaterequests.cert-manager.io";
    assert_eq!(objects(&scenario, "secrets", &selector), [json!(null); 0], "nothing is stored");
    assert_eq!(objects(&scenario, kind, ""), [json!(null); 0], "no issuer is asked");

    let mut own = plain();
    own.distinguished_name.push(DnType::CommonName, uid_text(&uid));
    let answer = socket.exchange(&asking(heartbeat(&uid, number + 1), &own)).await;
    assert_eq!(error_kind(&answer), None, "its own name may stand there: {answer:?}");
    wait_for("it is signed", SOON, async || {
        let secrets = objects(&scenario, "secrets", &selector);
        if secrets.iter().any(|secret| secret["data"]["tls.crt"].is_string()) { Ok(()) } else { Err("not yet".into()) }
    })
    .await;
}
