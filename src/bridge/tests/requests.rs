//! Certificate requests of agents.

use std::time::Duration;

use bytes::Bytes;
use jiff::{Timestamp, ToSpan as _};
use k8s_openapi::api::core::v1::Secret;
use kube::{ResourceExt as _, runtime::watcher::Event};
use opamp::messages::{
    AgentToServer, CertificateRequest, ConnectionSettingsRequest, ConnectionSettingsStatuses as State,
    OpAmpConnectionSettingsRequest, ServerToAgent,
};
use opamp_operator_api::{
    ObjectKey,
    enrollment::{Approval, CertificateIssuer, EnrollmentMethod},
};
use opamp_operator_core::{fleets::FleetEntry, revisions::connection_settings::RevisionCertificate};
use rcgen::KeyPair;
use serde_json::json;

use super::{
    certificate_authority::{Leader, csr, holder},
    credentials::principal,
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, Socket, WRITE_DELAY, advance, fleet, new_uid},
    settings::{SERVED, able, about, by_token, certificate_issued, edge, settings, shown},
};
use crate::{
    authentication::{
        principal::{Principal, Proof},
        tests::CapturedLog,
    },
    certificates::{
        certificate_secret::{AgentCertificate, CertificateHolder, CertificateSecretError},
        csr_submission::SubmitRequestError,
    },
};

fn issuing() -> FleetEntry {
    edge(RevisionCertificate::Issued, "Bearer token-canary")
}

fn issuing_after_approval() -> FleetEntry {
    let mut fleet = issuing();
    fleet.enrollment.approval = Approval::Manual;
    fleet
}

/// Adds a certificate request to a message.
pub(super) fn asking(message: AgentToServer, request: impl Into<Bytes>) -> AgentToServer {
    let certificate_request = Some(CertificateRequest { csr: request.into() });
    let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request });
    AgentToServer { connection_settings_request: Some(ConnectionSettingsRequest { opamp }), ..message }
}

/// Returns why the reply refuses a request, if it does.
fn refusal(reply: &ServerToAgent) -> Option<String> {
    let error = reply.error_response.as_ref()?;
    assert_eq!(error.r#type, 1, "BAD_REQUEST");
    Some(error.error_message.clone())
}

fn key() -> KeyPair {
    KeyPair::generate().expect("a key")
}

/// Returns an agent that has joined its fleet and waits for its certificate.
async fn waiting(replica: &Replica) -> (Socket, Agent, KeyPair) {
    let (socket, mut agent, key) = (by_token(replica), able(), key());
    let reply = socket.send_one(&asking(agent.report(), csr(&key, Some(agent.uid))));
    assert_eq!((refusal(&reply), settings(&reply), reply.capabilities & SERVED), (None, None, SERVED));
    advance(WRITE_DELAY).await;
    (socket, agent, key)
}

#[tokio::test(start_paused = true)]
async fn agent_receives_and_uses_its_certificate_and_the_status_shows_it() {
    // CSR-01, CSR-06, CSR-12, CON-13
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, _) = waiting(&replica).await;
    assert_eq!(replica.requests.taken(), 1);
    let asked = replica.requests.last();
    assert_eq!(asked.holder, holder(agent.uid));
    let secret = leader.answer(&asked.holder, &asked.request);
    replica.show_secret(secret.clone());
    advance(WRITE_DELAY).await;
    let (hash, opamp) = socket.pushed().iter().find_map(settings).expect("settings");
    let certificate = opamp.certificate.expect("a certificate");
    assert!(certificate.private_key.is_empty(), "AMB-30");
    assert!(!certificate.cert.is_empty() && !certificate.ca_cert.is_empty());
    socket.send_one(&about(&mut agent, &hash, State::Applied, ""));
    let given = AgentCertificate::read(&secret).expect("a certificate").issued.expect("an answer");
    let own = Principal {
        proof: Proof::Certificate { issuer: [1; 32], serial: given.certificate.serial.as_bytes().into() },
        expires: Some(given.certificate.not_after),
        ..principal(&format!("certificate:telemetry/edge/{}", agent.uid))
    };
    let socket = replica.open_by(&own);
    assert_eq!(settings(&socket.send_one(&about(&mut agent, &hash, State::Applied, ""))), None, "it has them");
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    let status = replica.status(agent.uid);
    let used = status.certificate.clone().expect("a certificate");
    assert_eq!(used.serial, given.certificate.serial.to_string());
    assert_eq!(used.secret_ref.map(|secret| secret.name), Some(secret.name_any()));
    assert!(used.in_use_since.is_some());
    assert_eq!(certificate_issued(&status).map(|(reason, _)| reason).as_deref(), Some("True, CertificateValid"));
    drop(socket);
    assert_token_needs_a_new_ca(replica, &leader, secret, &agent);
}

/// After a restart, the agent can use the token of its fleet again only if the CA was replaced.
fn assert_token_needs_a_new_ca(previous: Replica, leader: &Leader, secret: Secret, agent: &Agent) {
    let replica = Replica::with(previous.server.clone(), ("opamp-operator-0", "second"), vec![issuing()]);
    previous.kill();
    replica.certificates.apply_event(&None, Event::Init);
    replica.certificates.apply_event(&None, Event::InitDone);
    leader.trusted_by(&replica);
    replica.show_secret(secret);
    let accepts_token = || new_uid(&by_token(&replica).send_one(&Agent::of(agent.uid).report())).is_none();
    assert!(!accepts_token(), "AMB-28");
    Leader::new().trusted_by(&replica);
    assert!(accepts_token());
}

#[tokio::test(start_paused = true)]
async fn invalid_certificate_request_is_rejected_at_once_and_not_stored() {
    // CSR-03, CSR-07, CSR-09
    let replica = Replica::alone(vec![issuing()]);
    let (socket, mut agent, other, mut poller) = (by_token(&replica), able(), able(), able());
    by_token(&replica).send_one(&other.clone().report());
    let by_poll = principal("token:telemetry/edge");
    replica.poll_by(&by_poll, &poller.report());
    socket.send_one(&agent.report());
    replica.settled().await;
    for (case, request) in [
        ("no PEM", "please".to_owned()),
        ("the uid of another agent", csr(&key(), Some(other.uid))),
        ("two", csr(&key(), None) + &csr(&key(), None)),
    ] {
        let refusal = refusal(&socket.send_one(&asking(agent.heartbeat(), request.clone()))).expect(case);
        assert!(refusal.starts_with("the certificate request (CSR) was refused: "), "{case}: {refusal}");
        let over_http = replica.poll_by(&by_poll, &asking(poller.heartbeat(), "x"));
        assert!(over_http.error_response.is_some(), "{case}");
    }
    advance(WRITE_DELAY).await;
    assert_eq!((replica.requests.taken(), replica.certificates.all().len()), (0, 0));
    assert_eq!(refusal(&socket.send_one(&agent.heartbeat())), None, "once");
}

#[tokio::test(start_paused = true)]
async fn certificate_request_is_rejected_if_the_fleet_issues_none() {
    let replica = Replica::alone(vec![edge(RevisionCertificate::None, "Bearer token-canary")]);
    let (socket, mut agent) = (by_token(&replica), able());
    let reply = socket.send_one(&asking(agent.report(), csr(&key(), None)));
    let why = "the certificate request (CSR) was refused: fleet edge does not issue certificates";
    assert_eq!(refusal(&reply).as_deref(), Some(why));
    assert_eq!(socket.send_one(&agent.heartbeat()).capabilities & SERVED, 0);
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn certificate_request_is_submitted_after_the_agent_is_approved() {
    // CSR-04, AMB-29
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing_after_approval()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, _) = waiting(&replica).await;
    replica.settled().await;
    assert_eq!(replica.requests.taken(), 0, "it is not approved");
    let approval = json!({"spec": {"access": "Approved"}});
    replica.server.modify("telemetry", &agent.uid.to_string(), &approval);
    replica.settled().await;
    assert_eq!(replica.requests.taken(), 1, "the agent has not asked again");
    assert_eq!(settings(&socket.send_one(&agent.heartbeat())), None);
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
}

#[tokio::test(start_paused = true)]
async fn latest_valid_certificate_request_is_submitted_after_approval() {
    let replica = Replica::alone(vec![issuing_after_approval()]);
    let (socket, mut agent, _) = waiting(&replica).await;
    assert!(refusal(&socket.send_one(&asking(agent.heartbeat(), "please"))).is_some());
    let latest = csr(&key(), None);
    assert_eq!(refusal(&socket.send_one(&asking(agent.heartbeat(), latest.clone()))), None);
    replica.settled().await;
    replica.server.modify("telemetry", &agent.uid.to_string(), &json!({"spec": {"access": "Approved"}}));
    replica.settled().await;
    assert_eq!(replica.requests.taken(), 1);
    assert_eq!(replica.requests.last().request.pem(), latest.as_bytes());
}

#[tokio::test(start_paused = true)]
async fn replica_offers_a_certificate_requested_at_another_replica() {
    let (leader, first) = (Leader::new(), Replica::alone(vec![issuing()]));
    let (socket, mut agent, _) = waiting(&first).await;
    let asked = first.requests.last();
    first.settled().await;
    socket.close();
    first.settled().await;
    let second = Replica::with(first.server.clone(), ("opamp-operator-1", "first"), vec![issuing()]);
    leader.trusted_by(&second);
    advance(WRITE_DELAY).await;
    second.show_secret(asked.holder.request_secret(&asked.request));
    let socket = by_token(&second);
    assert_eq!(settings(&socket.send_one(&agent.report())), None);
    second.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
    assert_eq!(second.requests.taken(), 0, "there is no new request");
}

#[tokio::test(start_paused = true)]
async fn request_with_a_foreign_subject_is_rejected_for_external_issuers() {
    let leader = Leader::new();
    for (issuer, expected) in [(CertificateIssuer::Internal, 1), (CertificateIssuer::CertManager, 0)] {
        let mut fleet = issuing();
        fleet.enrollment.certificates.issuer = issuer;
        let replica = Replica::alone(vec![fleet]);
        leader.trusted_by(&replica);
        let (socket, mut agent) = (by_token(&replica), able());
        socket.send_one(&agent.report());
        advance(WRITE_DELAY).await;
        let mut parameters = rcgen::CertificateParams::default();
        parameters.distinguished_name.push(rcgen::DnType::OrganizationName, "system:masters");
        let request = parameters.serialize_request(&key()).and_then(|request| request.pem()).expect("a request");
        let answers = refusal(&socket.send_one(&asking(agent.heartbeat(), request)));
        advance(WRITE_DELAY).await;
        assert_eq!(replica.requests.taken(), expected, "{issuer:?}");
        assert_eq!(answers.is_some(), expected == 0, "{issuer:?}: {answers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_certificate_refusal_is_sent_once() {
    // CSR-07, AMB-29
    let replica = Replica::alone(vec![issuing()]);
    let (socket, mut agent, _) = waiting(&replica).await;
    let asked = replica.requests.last();
    let elsewhere = CertificateHolder { namespace: "bank".into(), ..holder(agent.uid) };
    replica.show_secret(Leader::refuse(&elsewhere, &asked.request, "there is no request there"));
    let secret = Leader::refuse(&asked.holder, &asked.request, "the issuer refuses it");
    for _ in 0..2 {
        replica.show_secret(secret.clone());
    }
    advance(WRITE_DELAY).await;
    let answers: Vec<_> = socket.pushed().iter().filter_map(refusal).collect();
    assert_eq!(answers, ["the certificate request (CSR) was refused: the issuer refuses it"]);
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    let issued = certificate_issued(&replica.status(agent.uid)).expect("the condition");
    assert_eq!(issued, ("False, CertificateRefused".into(), "the issuer refuses it".into()));
    assert_eq!(refusal(&socket.send_one(&agent.heartbeat())), None);
}

#[tokio::test(start_paused = true)]
async fn failed_request_submission_is_retried_while_the_agent_is_connected() {
    let replica = Replica::alone(vec![issuing()]);
    replica.requests.fail(vec![
        SubmitRequestError::Conflict,
        SubmitRequestError::Conflict,
        SubmitRequestError::Conflict,
    ]);
    let (_socket, _, _) = waiting(&replica).await;
    assert_eq!(replica.requests.taken(), 0);
    advance(Duration::from_secs(10)).await;
    assert_eq!(replica.requests.taken(), 1);
    let key = ObjectKey::new("telemetry", "opamp-cert-x");
    replica.requests.fail(vec![SubmitRequestError::InvalidSecret { key, error: CertificateSecretError::Empty }]);
    let mut second = able();
    let other = by_token(&replica);
    other.send_one(&asking(second.report(), csr(&self::key(), None)));
    advance(WRITE_DELAY).await;
    let answers = other.pushed().iter().find_map(refusal).expect("a refusal");
    assert!(answers.contains("delete it"), "{answers}");
    replica.requests.fail(vec![SubmitRequestError::Conflict]);
    let (gone, mut agent) = (by_token(&replica), able());
    gone.send_one(&asking(agent.report(), csr(&self::key(), None)));
    gone.close();
    advance(Duration::from_secs(60)).await;
    assert_eq!(replica.requests.taken(), 1, "it will ask again when it returns");
}

#[tokio::test(start_paused = true)]
async fn permanent_api_server_rejection_is_sent_to_the_agent_and_logged() {
    // CSR-07
    let (lines, _listening) = CapturedLog::capture();
    let replica = Replica::alone(vec![issuing()]);
    let refused = || SubmitRequestError::Refused("403 Forbidden".into());
    replica.requests.fail(vec![SubmitRequestError::Refused("422 Invalid".into()), refused(), refused()]);
    for _ in 0..3 {
        let (socket, ..) = waiting(&replica).await;
        let answers: Vec<_> = socket.pushed().iter().filter_map(refusal).collect();
        assert!(matches!(&answers[..], [answers] if answers.contains("the API server rejected it")), "{answers:?}");
    }
    advance(Duration::from_secs(60)).await;
    assert_eq!(replica.requests.taken(), 0, "there is no new request");
    let warnings =
        lines.all().into_iter().filter(|line| line["level"] == "WARN" && line["fields"]["reason"].is_string());
    let warned: Vec<_> =
        warnings.map(|line| [line["fields"]["namespace"].clone(), line["fields"]["reason"].clone()]).collect();
    assert_eq!(warned, [["telemetry", "403 Forbidden"], ["telemetry", "422 Invalid"]]);
    let (_socket, ..) = waiting(&replica).await;
    assert_eq!(replica.requests.taken(), 1, "another request is another matter");
}

#[tokio::test(start_paused = true)]
async fn repeated_certificate_request_gets_the_same_offer_again() {
    // CSR-08
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, key) = waiting(&replica).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    let (hash, _) = socket.pushed().iter().find_map(settings).expect("settings");
    let reply = socket.send_one(&asking(agent.heartbeat(), csr(&key, None)));
    assert_eq!(settings(&reply).map(|(hash, _)| hash), Some(hash), "its offer may be lost");
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 1, "it has the answer");
}

#[tokio::test(start_paused = true)]
async fn certificate_capability_does_not_change_while_no_fleet_matches() {
    let replica = Replica::alone(vec![issuing()]);
    let (socket, mut agent, _) = waiting(&replica).await;
    replica.settled().await;
    replica.publish(vec![issuing().selecting("windows")]);
    assert_eq!(socket.due(), []);
    assert_eq!(socket.send_one(&agent.heartbeat()).capabilities, 0, "nothing new");
    replica.publish(vec![issuing()]);
    socket.due();
    assert_eq!(socket.send_one(&agent.heartbeat()).capabilities, 0, "nothing new");
    replica.publish(vec![edge(RevisionCertificate::None, "Bearer token-canary")]);
    let answers: Vec<_> = socket.due().iter().map(|message| message.capabilities & SERVED).collect();
    assert_eq!(answers, [0], "the new settings of the fleet change the capability");
}

#[tokio::test(start_paused = true)]
async fn idle_agent_learns_at_once_that_its_fleet_now_issues_certificates() {
    let replica = Replica::alone(vec![edge(RevisionCertificate::None, "Bearer token-canary")]);
    let (socket, mut agent) = (by_token(&replica), able());
    assert_eq!(socket.send_one(&agent.report()).capabilities & SERVED, 0);
    replica.settled().await;

    replica.publish(vec![issuing()]);
    let announced: Vec<_> = socket.due().iter().map(|message| message.capabilities & SERVED).collect();
    assert_eq!(announced, [SERVED]);
}

#[tokio::test(start_paused = true)]
async fn idle_agent_is_woken_when_its_object_moves_to_a_fleet_that_issues_certificates() {
    // Both fleets offer the same configuration, so only the capability changes.
    let mut other = issuing();
    other.enrollment.methods = Some(vec![EnrollmentMethod::Anonymous]);
    let replica = Replica::alone(vec![fleet("first", "edge").giving("first"), other]);
    let (socket, mut agent) = (replica.open(), able());
    agent.join(&socket);
    replica.settled().await;
    socket.pushed();

    let name = agent.uid.to_string();
    let status = replica.server.object("first", &name).expect("the object")["status"].clone();
    replica.server.put("telemetry", &name, &json!({"opamp.dev/fleet": "edge"}), &status);
    replica.server.delete("first", &name);
    replica.settled().await;
    let announced: Vec<_> = socket.pushed().iter().map(|message| message.capabilities & SERVED).collect();
    assert_eq!(announced, [SERVED]);
}

#[tokio::test(start_paused = true)]
async fn server_accepts_certificate_requests_immediately_after_a_restart() {
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, key) = waiting(&replica).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    let server = replica.server.clone();
    replica.kill();
    let second = Replica::with(server, ("opamp-operator-0", "second"), vec![issuing()]);
    let socket = by_token(&second);
    let reply = socket.send_one(&asking(agent.heartbeat(), csr(&key, None)));
    assert_eq!((refusal(&reply), reply.capabilities & SERVED), (None, SERVED));
    second.settled().await;
    assert_eq!(second.requests.taken(), 1, "and what it asks for is taken up");
}

#[tokio::test(start_paused = true)]
async fn certificate_request_waits_until_the_fleet_matches_again() {
    let replica = Replica::alone(vec![issuing()]);
    let (socket, mut agent) = (by_token(&replica), able());
    socket.send_one(&agent.report());
    replica.settled().await;
    replica.publish(vec![issuing().selecting("windows")]);
    socket.due();
    assert_eq!(refusal(&socket.send_one(&asking(agent.heartbeat(), csr(&key(), None)))), None);
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 0);
    replica.publish(vec![issuing()]);
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 1);
}

#[tokio::test(start_paused = true)]
async fn certificate_request_waits_for_the_agent_description() {
    // A previous replica announced to the agent that it can request certificates, but ended before it wrote anything about the
    // agent.
    for (case, selected, expected) in [("a member", "linux", 1), ("an unknown client", "windows", 0)] {
        let replica = Replica::alone(vec![issuing().selecting(selected)]);
        let (socket, mut agent) = (by_token(&replica), able());
        let reply = socket.send_one(&asking(agent.heartbeat(), csr(&key(), None)));
        assert_eq!((refusal(&reply), settings(&reply), reply.flags & 1), (None, None, 1), "{case}: asked for the rest");
        advance(WRITE_DELAY).await;
        assert_eq!(replica.requests.taken(), 0, "{case}");
        socket.send_one(&agent.report());
        advance(WRITE_DELAY).await;
        assert_eq!(replica.requests.taken(), expected, "{case}");
        replica.publish(vec![issuing()]);
        socket.due();
        advance(WRITE_DELAY).await;
        assert_eq!(replica.requests.taken(), expected, "{case}: an ignored request is not stored");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_certificate_is_shown_in_the_status() {
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, _) = waiting(&replica).await;
    let asked = replica.requests.last();
    let now = Timestamp::now();
    replica.show_secret(leader.answer_from(&asked.holder, &asked.request, now - 2.hours(), 1));
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    assert_eq!(settings(&socket.send_one(&agent.heartbeat())), None);
    let issued = certificate_issued(&replica.status(agent.uid)).expect("the condition");
    assert_eq!(issued.0, "False, CertificateExpired");
    assert_eq!(shown(&replica, &agent).withheld, "the certificate is being issued");
    // The CA backdates certificates by 5 minutes, so this one is valid in a minute.
    replica.show_secret(leader.answer_from(&asked.holder, &asked.request, now + 6.minutes(), 10));
    advance(Duration::from_secs(61)).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
}

#[tokio::test(start_paused = true)]
async fn certificate_request_of_an_unmatched_agent_is_not_stored() {
    // AMB-32
    let replica = Replica::alone(vec![issuing().selecting("windows")]);
    let (socket, mut agent) = (by_token(&replica), able());
    let reply = socket.send_one(&asking(agent.report(), csr(&key(), None)));
    assert_eq!((refusal(&reply), reply.capabilities & SERVED), (None, 0));
    replica.publish(vec![issuing(), fleet("telemetry", "other")]);
    socket.due();
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn expiring_certificate_is_renewed_for_the_same_key_and_pushed() {
    // CSR-08
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent, key) = waiting(&replica).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer_from(&asked.holder, &asked.request, Timestamp::now() - 8.hours(), 10));
    advance(WRITE_DELAY).await;
    let (first, _) = socket.pushed().iter().find_map(settings).expect("settings");
    socket.send_one(&about(&mut agent, &first, State::Applied, ""));
    let reply = socket.send_one(&asking(agent.heartbeat(), csr(&key, None)));
    assert_eq!((settings(&reply), refusal(&reply)), (None, None));
    advance(WRITE_DELAY).await;
    assert_eq!(replica.requests.taken(), 2);
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    let (second, _) = socket.pushed().iter().find_map(settings).expect("settings");
    assert_ne!(second, first);
}

#[tokio::test(start_paused = true)]
async fn polling_agent_receives_its_certificate_in_a_reply() {
    // HTTP-02
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (by_poll, mut agent) = (principal("token:telemetry/edge"), able());
    let reply = replica.poll_by(&by_poll, &asking(agent.report(), csr(&key(), None)));
    assert_eq!((settings(&reply), reply.capabilities & SERVED), (None, SERVED));
    advance(WRITE_DELAY).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    let (_, opamp) = settings(&replica.poll_by(&by_poll, &agent.heartbeat())).expect("settings");
    assert!(opamp.certificate.is_some());
}

#[tokio::test(start_paused = true)]
async fn certificate_request_is_answered_regardless_of_capabilities() {
    // AMB-32
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    leader.trusted_by(&replica);
    let (socket, mut agent) = (by_token(&replica), Agent::new());
    socket.send_one(&asking(agent.report(), csr(&key(), None)));
    advance(WRITE_DELAY).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
    assert_eq!(settings(&socket.send_one(&agent.heartbeat())), None, "for one offer");
}

#[tokio::test(start_paused = true)]
async fn certificate_of_an_untrusted_ca_is_not_offered() {
    let (leader, replica) = (Leader::new(), Replica::alone(vec![issuing()]));
    let (socket, agent, _) = waiting(&replica).await;
    let asked = replica.requests.last();
    replica.show_secret(leader.answer(&asked.holder, &asked.request));
    advance(WRITE_DELAY).await;
    assert_eq!(socket.pushed().iter().find_map(settings), None);
    leader.trusted_by(&replica);
    advance(WRITE_DELAY).await;
    assert!(socket.pushed().iter().find_map(settings).is_some());
    Leader::new().trusted_by(&replica);
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    assert_eq!(shown(&replica, &agent).withheld, "the certificate is being issued");
}
