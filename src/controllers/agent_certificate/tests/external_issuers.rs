//! Tests external issuers. The test plays the issuer: it approves, signs or refuses, or is missing.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use fake_api_server::ApiServer;
use jiff::Timestamp;
use opamp_operator_api::ObjectKey;
use rcgen::{CertificateParams, CertificateSigningRequestParams, DnType, KeyPair};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Eligibility, Resources, api_server, certificate_requests,
    certificate_secret::{holder, merge, request},
    controller::Bench,
    member, resources_of, uid,
};
use crate::certificates::{
    ca::CertificateAuthority, certificate_secret::KeyOrigin, csr::CertificateRequest, pem::read_certificates,
};

fn use_issuer(resources: &mut Resources, name: &str) {
    let settings =
        json!({"issuer": "CertManager", "issuerRef": {"name": name, "kind": "ClusterIssuer"}, "duration": "10m"});
    Arc::get_mut(&mut resources.fleets[0]).unwrap().enrollment.certificates = serde_json::from_value(settings).unwrap();
}

/// Agent 1 has generated its own key, and agent 2 needs one from the operator.
fn two_agents() -> Resources {
    let mut resources = resources_of([
        member(1, Eligibility::Admitted, KeyOrigin::Agent),
        member(2, Eligibility::Admitted, KeyOrigin::Operator),
    ]);
    use_issuer(&mut resources, "corp");
    resources
}

/// Signs the CSR in an object as requested.
fn sign(authority: &CertificateAuthority, object: &Value) -> String {
    sign_with(authority, object, |_| ())
}

fn sign_with(authority: &CertificateAuthority, object: &Value, change: impl FnOnce(&mut CertificateParams)) -> String {
    let pem = STANDARD.decode(object["spec"]["request"].as_str().unwrap()).unwrap();
    let mut request = CertificateSigningRequestParams::from_pem(std::str::from_utf8(&pem).unwrap()).unwrap();
    let now = Timestamp::now();
    let day = 86_400;
    let moment = |seconds| time::OffsetDateTime::from_unix_timestamp(now.as_second() + seconds).unwrap();
    (request.params.not_before, request.params.not_after) = (moment(-60), moment(day));
    change(&mut request.params);
    request.signed_by(authority.issuer()).unwrap().pem()
}

/// Returns the status that cert-manager writes after it has signed.
fn ready(authority: &CertificateAuthority, certificate: &str) -> Value {
    json!({"conditions": [{"type": "Ready", "status": "True", "reason": "Issued"}],
        "certificate": STANDARD.encode(certificate), "ca": STANDARD.encode(authority.chain())})
}

fn change(server: &ApiServer, resource: &str, object: &Value, status: &Value) {
    let mut object = object.clone();
    merge(&mut object, &json!({"status": status}));
    server.put(resource, &object);
}

const REQUESTS: &str = "certificaterequests";

#[tokio::test(start_paused = true)]
async fn external_certificate_is_accepted_only_if_its_secret_contains_it() {
    let server = api_server();
    server.put("secrets", holder(1).request_secret(&request(1)));
    let bench = Bench::start(&server, &two_agents());
    bench.until("both requests exist", |_| server.list(REQUESTS).len() == 2).await;
    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    for object in server.list(REQUESTS) {
        assert_eq!(object["spec"]["usages"], json!(["digital signature", "client auth"]));
        change(&server, REQUESTS, &object, &ready(&authority, &sign(&authority, &object)));
    }
    let unstored = sign(&authority, &server.list(REQUESTS)[0]);
    bench.until("both are issued", |bench| bench.issued(&uid(1)) == 1 && bench.issued(&uid(2)) == 1).await;
    for number in [1, 2] {
        let (found, granted) = bench.offered(number).unwrap();
        assert_eq!(found.private_key.is_some(), number == 2);
        let certificate = read_certificates(granted.chain.as_bytes()).unwrap().remove(0);
        let (trust, now) = (bench.trust.snapshot(), Timestamp::now());
        let known = bench.certificates.identify(&trust, &certificate, now).unwrap();
        assert_eq!(known.identity.issued_to(), Some(uid(number)));
        let unstored = read_certificates(unstored.as_bytes()).unwrap().remove(0);
        assert!(bench.certificates.identify(&trust, &unstored, now).is_err(), "it is not in the Secret");
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_external_certificate_with_another_key_or_subject() {
    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    let foreign = json!({"spec": {"request": STANDARD.encode(request(1).pem())}});
    for (case, certificate, expected) in [
        (
            "another key",
            Some(sign(&authority, &foreign)),
            "the issuer returned an unusable certificate: the certificate is for another key",
        ),
        (
            "another name",
            None,
            "the issuer returned an unusable certificate: the certificate contains more than was requested: its subject must be empty, or contain only the agent's instance_uid as common name",
        ),
    ] {
        let server = api_server();
        server.put("secrets", holder(1).request_secret(&request(1)));
        let mut resources = two_agents();
        resources.members.retain(|_, member| member.agent == uid(1));
        let bench = Bench::start(&server, &resources);
        bench.until("the request exists", |_| server.list(REQUESTS).len() == 1).await;
        let object = &server.list(REQUESTS)[0];
        let name = |parameters: &mut CertificateParams| {
            parameters.distinguished_name.push(DnType::OrganizationName, "system:masters");
        };
        let certificate = certificate.unwrap_or_else(|| sign_with(&authority, object, name));
        change(&server, REQUESTS, object, &ready(&authority, &certificate));
        bench.until("it is refused", |bench| bench.certificates.of_agent(&uid(1))[0].refusal.is_some()).await;
        let why = bench.certificates.of_agent(&uid(1))[0].refusal.clone().unwrap().reason;
        assert!(why.ends_with(expected), "{case}: {why}");
        assert_eq!(bench.issued(&uid(1)), 0, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn csr_with_a_foreign_subject_is_not_sent_to_the_external_issuer() {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::OrganizationName, "system:masters");
    let pem = parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    let foreign = CertificateRequest::check(pem.as_bytes(), uid(1), |_| false).unwrap();
    let server = api_server();
    server.put("secrets", holder(1).request_secret(&foreign));
    let mut resources = two_agents();
    resources.members.retain(|_, member| member.agent == uid(1));
    let bench = Bench::start(&server, &resources);
    let refused = |bench: &Bench| bench.certificates.of_agent(&uid(1)).first().and_then(|it| it.refusal.clone());
    bench.until("it is refused", |bench| refused(bench).is_some()).await;
    let why = refused(&bench).unwrap().reason;
    assert!(why.starts_with("the fleet's issuer copies names from the certificate request"), "{why}");
    assert_eq!(server.list(REQUESTS), [json!(null); 0]);
}

/// Returns only agent 1, whose request is waiting.
fn asking(server: &ApiServer) -> Resources {
    server.put("secrets", holder(1).request_secret(&request(1)));
    let mut resources = two_agents();
    resources.members.retain(|_, member| member.agent == uid(1));
    resources
}

#[tokio::test(start_paused = true)]
async fn failed_certificate_request_is_recreated_when_the_agent_requests_again() {
    let server = api_server();
    let bench = Bench::start(&server, &asking(&server));
    bench.until("the request exists", |_| server.list(REQUESTS).len() == 1).await;
    let failed = json!({"conditions": [{"type": "Ready", "status": "False", "reason": "Failed", "message": "away"}]});
    change(&server, REQUESTS, &server.list(REQUESTS)[0], &failed);
    bench.until("it is refused", |bench| bench.certificates.of_agent(&uid(1))[0].refusal.is_some()).await;
    bench.until("the request is deleted", |_| server.list(REQUESTS).is_empty()).await;
    let known = bench.certificates.of_agent(&uid(1)).remove(0);
    let mut secret = server.get("secrets", "telemetry", &known.key.name).unwrap();
    let csr = STANDARD.decode(secret["data"]["csr"].as_str().unwrap()).unwrap();
    merge(&mut secret, &known.renewal_patch("edge", &csr));
    server.put("secrets", &secret);
    bench.until("a new request exists", |_| server.list(REQUESTS).len() == 1).await;
    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    let object = server.list(REQUESTS).remove(0);
    let signed = ready(&authority, &sign(&authority, &object));
    change(&server, REQUESTS, &object, &signed);
    bench.until("it has its certificate", |bench| bench.issued(&uid(1)) == 1).await;
    assert_eq!(bench.certificates.of_agent(&uid(1))[0].attempt, 0);
}

#[tokio::test(start_paused = true)]
async fn changed_fleet_issuer_gets_the_pending_request_immediately() {
    let server = api_server();
    let mut resources = asking(&server);
    let bench = Bench::start(&server, &resources);
    bench.until("the first is asked", |_| server.list(REQUESTS).len() == 1).await;
    resources = resources_of([]);
    use_issuer(&mut resources, "corporate");
    bench.set(&resources);
    bench.until("the other is asked", |_| server.list(REQUESTS).len() == 2).await;
    let asked = server.list(REQUESTS);
    let mut names: Vec<_> = asked.iter().filter_map(|object| object["spec"]["issuerRef"]["name"].as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["corp", "corporate"]);
}

#[tokio::test(start_paused = true)]
async fn missing_cert_manager_is_reported_and_issuance_starts_once_installed() {
    let server = api_server();
    server.uninstall(REQUESTS);
    server.put("secrets", holder(1).request_secret(&request(1)));
    let bench = Bench::start(&server, &two_agents());
    let fleet = ObjectKey::new("telemetry", "edge");
    let reported = |bench: &Bench| bench.faults.borrow().fleets.get(&fleet).cloned();
    bench.until("the fault is reported", |bench| reported(bench).is_some()).await;
    assert!(reported(&bench).unwrap().starts_with("cert-manager is not installed"));
    server.install(certificate_requests());
    bench.until("both requests exist", |_| server.list(REQUESTS).len() == 2).await;
    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    for object in server.list(REQUESTS) {
        let issuer = json!({"name": "corp", "kind": "ClusterIssuer", "group": "cert-manager.io"});
        assert_eq!(object["spec"]["issuerRef"], issuer);
        assert_eq!((&object["spec"]["duration"], &object["spec"]["isCA"]), (&json!("600s"), &json!(false)));
        assert_eq!(object["metadata"]["ownerReferences"][0]["kind"], "Secret");
        let status = ready(&authority, &sign(&authority, &object));
        change(&server, REQUESTS, &object, &status);
    }
    bench.until("both are issued", |bench| bench.issued(&uid(1)) == 1 && bench.issued(&uid(2)) == 1).await;
    let granted = bench.certificates.of_agent(&uid(1))[0].issued.clone().unwrap();
    assert_eq!((&*granted.ca, granted.certificate.issuer), (authority.chain().as_str(), authority.fields().key));
    bench.until("nothing is wrong any more", |bench| reported(bench).is_none()).await;
    bench.until("no answered request is left", |_| server.list(REQUESTS).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_message_contains_the_cmctl_approve_command() {
    let server = api_server();
    let bench = Bench::start(&server, &asking(&server));
    bench.until("the request exists", |_| server.list(REQUESTS).len() == 1).await;
    let name = server.list(REQUESTS)[0]["metadata"]["name"].as_str().unwrap().to_owned();
    let reported = bench.certificates.of_agent(&uid(1))[0]
        .waiting_message(&two_agents().fleets[0].enrollment.certificates)
        .unwrap();
    assert!(reported.ends_with(&format!("cmctl approve {name} --namespace telemetry")), "{reported}");
}

#[tokio::test(start_paused = true)]
async fn missing_cert_manager_is_reported_before_the_first_request() {
    let server = api_server();
    server.uninstall(REQUESTS);
    let mut resources = two_agents();
    resources.members.clear();
    let bench = Bench::start(&server, &resources);
    let reported = |bench: &Bench| bench.faults.borrow().fleets.get(&ObjectKey::new("telemetry", "edge")).cloned();
    for is_missing in [true, false, true] {
        if is_missing {
            server.uninstall(REQUESTS);
        } else {
            server.install(certificate_requests());
        }
        let start = Instant::now();
        bench.until("the fault is reported", |bench| reported(bench).is_some() == is_missing).await;
        assert!(start.elapsed() < Duration::from_secs(6), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn late_approval_issues_the_certificate_within_3_seconds() {
    let server = api_server();
    server.put("secrets", holder(1).request_secret(&request(1)));
    let bench = Bench::start(&server, &two_agents());
    bench.until("both requests exist", |_| server.list(REQUESTS).len() == 2).await;
    tokio::time::sleep(Duration::from_secs(900)).await;
    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    for object in server.list(REQUESTS) {
        change(&server, REQUESTS, &object, &ready(&authority, &sign(&authority, &object)));
    }
    let start = Instant::now();
    bench.until("both are issued", |bench| bench.issued(&uid(1)) == 1 && bench.issued(&uid(2)) == 1).await;
    assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn missing_issuer_is_reported_until_it_signs_a_request() {
    let server = api_server();
    let mut resources = asking(&server);
    let bench = Bench::start(&server, &resources);
    let requests = || server.list(REQUESTS);
    let missing = json!({"conditions": [{"type": "Ready", "status": "False", "reason": "Pending",
        "message": "Referenced issuer not found"}]});
    bench.until("the request exists", |_| requests().len() == 1).await;
    change(&server, REQUESTS, &requests()[0], &missing);
    let is_reported = |bench: &Bench| !bench.faults.borrow().fleets.is_empty();
    bench.until("the fault is reported", is_reported).await;

    let (key, newcomer) = member(2, Eligibility::Admitted, KeyOrigin::Operator);
    resources.members.insert(key, newcomer);
    let mut faults = bench.faults.clone();
    faults.mark_unchanged();
    bench.set(&resources);
    bench.until("another asks", |_| requests().len() == 2).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(is_reported(&bench) && !faults.has_changed().unwrap(), "a new request keeps the fault");

    let (authority, _) = CertificateAuthority::generate("corp", Timestamp::now()).unwrap();
    let first = requests().into_iter().find(|object| !object["status"].is_null()).unwrap();
    let signed = ready(&authority, &sign(&authority, &first));
    change(&server, REQUESTS, &first, &signed);
    bench.until("the issuer is there", |bench| !is_reported(bench)).await;
}

#[tokio::test(start_paused = true)]
async fn cert_manager_errors_are_reported_but_normal_waiting_is_not() {
    for (case, condition, expected) in [
        (
            "no issuer",
            json!({"type": "Ready", "status": "False", "reason": "Pending", "message": "Referenced issuer not found"}),
            Ok("cert-manager has not signed the certificate yet: Referenced issuer not found"),
        ),
        (
            "in progress",
            json!({"type": "Ready", "status": "False", "reason": "Pending",
                "message": "Waiting on certificate issuance from order telemetry/x"}),
            Ok(""),
        ),
        (
            "failed",
            json!({"type": "Ready", "status": "False", "reason": "Failed", "message": "out of luck"}),
            Err("has failed: out of luck"),
        ),
        ("denied", json!({"type": "Denied", "status": "True", "message": "no"}), Err("was denied: no")),
        ("invalid", json!({"type": "InvalidRequest", "status": "True", "message": "so"}), Err("is invalid: so")),
    ] {
        let bench = start_with_request_condition(&condition).await;
        let refused =
            |bench: &Bench| bench.certificates.of_agent(&uid(1))[0].refusal.clone().map(|refused| refused.reason);
        let waits = |bench: &Bench| bench.faults.borrow().fleets.values().next().cloned();
        match expected {
            Ok("") => tokio::time::sleep(Duration::from_secs(30)).await,
            Ok(_) => bench.until(case, |bench| waits(bench).is_some()).await,
            Err(_) => bench.until(case, |bench| refused(bench).is_some()).await,
        }
        match expected {
            Ok("") => assert_eq!((waits(&bench), refused(&bench)), (None, None), "{case}"),
            Ok(waiting) => assert!(waits(&bench).unwrap().ends_with(waiting), "{case}"),
            Err(why) => assert!(refused(&bench).unwrap().ends_with(why), "{case}"),
        }
    }
}

/// Starts the controllers with one request, to which cert-manager adds this condition.
async fn start_with_request_condition(condition: &serde_json::Value) -> Bench {
    let server = api_server();
    server.put("secrets", holder(1).request_secret(&request(1)));
    let mut resources = two_agents();
    resources.members.retain(|_, member| member.agent == uid(1));
    let bench = Bench::start(&server, &resources);
    bench.until("the request exists", |_| server.list(REQUESTS).len() == 1).await;
    let status = json!({"conditions": [condition]});
    change(&server, REQUESTS, &server.list(REQUESTS)[0], &status);
    bench
}
