//! The connection settings that agents are offered, and what the status shows of them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use jiff::{Timestamp, ToSpan as _};
use opamp::messages::{
    AgentCapabilities as Capability, AgentToServer, ConnectionSettingsStatus as Report,
    ConnectionSettingsStatuses as State, OpAmpConnectionSettings, RemoteConfigStatuses, ServerToAgent,
};
use opamp_operator_api::{
    agent::{AgentConnectionSettings, AgentStatus},
    condition::{ConditionType, find},
    enrollment::{CertificateIssuer, EnrollmentMethod, IssuerReference},
};
use opamp_operator_core::{
    fleets::FleetEntry,
    revisions::{
        connection_settings::{
            HeaderValue, RevisionCertificate, RevisionConnection, RevisionConnectionSettings, RevisionHeader,
            SourceReference,
        },
        credentials::{Credential, CredentialKind, Credentials},
    },
};
use rcgen::KeyPair;
use serde_json::json;

use super::{
    certificate_authority::{Leader, csr, holder},
    credentials::principal,
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, Socket, WRITE_DELAY, advance, fleet, offered},
};
use crate::certificates::csr::CertificateRequest;

/// The bit `AcceptsConnectionSettingsRequest`.
pub(super) const SERVED: u64 = 0x40;

/// Returns the fleet `edge` in `telemetry`, whose agents send this token and another header.
pub(super) fn edge(certificate: RevisionCertificate, token: &str) -> FleetEntry {
    let reference = |name: &str| SourceReference::secret(name, "header");
    let header = |name: &str, secret| RevisionHeader {
        name: name.into(),
        value: HeaderValue::Reference(reference(secret)),
        copy: None,
    };
    let settings = RevisionConnectionSettings {
        name: "edge".into(),
        opamp: Some(RevisionConnection {
            endpoint: "wss://opamp.example.com/v1/opamp".into(),
            headers: vec![header("Authorization", "token"), header("X-Key", "key")],
            certificate,
            tls: None,
            proxy: None,
        }),
        heartbeat_seconds: 15,
        ..RevisionConnectionSettings::default()
    };
    let credential = |kind, value: &str| Credential { kind, value: Bytes::copy_from_slice(value.as_bytes()) };
    let values = BTreeMap::from([
        (reference("token"), credential(CredentialKind::EnrollmentToken, token)),
        (reference("key"), credential(CredentialKind::Value, "key-canary")),
    ]);
    let mut fleet = fleet("telemetry", "edge").connecting("first", settings);
    fleet.credentials = Some(Arc::new(Credentials::new(&fleet.uid, &values)));
    fleet.enrollment.methods = Some(vec![EnrollmentMethod::ClientCertificate, EnrollmentMethod::EnrollmentToken]);
    fleet
}

/// Returns the same fleet without a certificate.
pub(super) fn plain(token: &str) -> Vec<FleetEntry> {
    vec![edge(RevisionCertificate::None, token)]
}

/// Returns an agent that accepts connection settings and reports their status.
pub(super) fn able() -> Agent {
    let mut agent = Agent::new();
    let bits = [
        Capability::AcceptsOpAmpConnectionSettings,
        Capability::ReportsConnectionSettingsStatus,
        Capability::ReportsHeartbeat,
    ];
    agent.capabilities |= bits.iter().fold(0, |all, bit| all | *bit as u64);
    agent
}

/// Returns an agent that accepts connection settings but does not report their status.
pub(super) fn silent() -> Agent {
    let mut agent = able();
    agent.capabilities &= !(Capability::ReportsConnectionSettingsStatus as u64);
    agent
}

pub(super) fn by_token(replica: &Replica) -> Socket {
    replica.open_by(&principal("token:telemetry/edge"))
}

/// Returns the connection settings in a message, with their hash.
pub(super) fn settings(message: &ServerToAgent) -> Option<(Bytes, OpAmpConnectionSettings)> {
    let settings = message.connection_settings.as_ref()?;
    Some((settings.hash.clone(), settings.opamp.clone().expect("they are complete")))
}

fn headers(settings: &OpAmpConnectionSettings) -> Vec<(&str, &str)> {
    let headers = settings.headers.iter().flat_map(|headers| &headers.headers);
    headers.map(|header| (header.key.as_str(), header.value.as_str())).collect()
}

/// Returns a message with the status of the connection settings with this hash.
pub(super) fn about(agent: &mut Agent, hash: &Bytes, state: State, error: &str) -> AgentToServer {
    let report =
        Report { last_connection_settings_hash: hash.clone(), status: state.into(), error_message: error.into() };
    AgentToServer { connection_settings_status: Some(report), ..agent.heartbeat() }
}

pub(super) fn shown(replica: &Replica, agent: &Agent) -> AgentConnectionSettings {
    replica.status(agent.uid).connection_settings.expect("settings")
}

/// Returns the status, reason and message of `CertificateIssued`.
pub(super) fn certificate_issued(status: &AgentStatus) -> Option<(String, String)> {
    find(&status.conditions, ConditionType::CertificateIssued)
        .map(|condition| (format!("{}, {}", condition.status, condition.reason), condition.message.clone()))
}

#[tokio::test(start_paused = true)]
async fn first_reply_contains_all_settings_and_the_status_shows_the_result() {
    // CON-01, CON-06, CON-07, CON-18, HB-02
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (socket, mut agent) = (by_token(&replica), able());
    let reply = socket.send_one(&agent.report());
    let (hash, opamp) = settings(&reply).expect("settings");
    assert!(offered(&reply).is_some(), "with the configuration");
    assert_eq!(
        (opamp.destination_endpoint.as_str(), opamp.heartbeat_interval_seconds),
        ("wss://opamp.example.com/v1/opamp", 15)
    );
    assert_eq!(headers(&opamp), [("Authorization", "Bearer token-canary"), ("X-Key", "key-canary")]);
    assert_eq!((opamp.certificate, reply.capabilities & SERVED), (None, 0));
    for (state, word) in [(State::Applying, "Applying"), (State::Applied, "Applied")] {
        assert_eq!(settings(&socket.send_one(&about(&mut agent, &hash, state, ""))), None);
        replica.settled().await;
        let shown = shown(&replica, &agent);
        assert_eq!((shown.status.as_deref(), shown.withheld.as_str()), (Some(word), ""));
        assert_eq!((shown.offered, shown.last_reported), (Some(hex::encode(&hash)), Some(hex::encode(&hash))));
    }
    assert_eq!(certificate_issued(&replica.status(agent.uid)), None, "none is asked for");
}

#[tokio::test(start_paused = true)]
async fn agent_without_the_capability_is_not_offered_settings() {
    // CON-02, CON-04
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (socket, mut agent) = (by_token(&replica), Agent::new());
    assert_eq!(settings(&socket.send_one(&agent.report())), None);
    replica.settled().await;
    assert_eq!(replica.status(agent.uid).connection_settings, None);
}

#[tokio::test(start_paused = true)]
async fn applied_settings_are_not_offered_again_after_a_restart() {
    // CMP-07, CON-06
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (mut agent, mut mute, mut away) = (able(), silent(), able());
    for agent in [&mut agent, &mut mute, &mut away] {
        let socket = by_token(&replica);
        let (hash, _) = settings(&socket.send_one(&agent.report())).expect("settings");
        let next = if agent.capabilities & Capability::ReportsConnectionSettingsStatus as u64 == 0 {
            agent.heartbeat()
        } else {
            about(agent, &hash, State::Applied, "")
        };
        socket.send_one(&next);
    }
    replica.settled().await;
    let offer = |agent: &Agent| replica.bridge.agents.inspect(agent.uid, |state| state.offer().connection_settings);
    let (one, other) = (offer(&agent).flatten().expect("an offer"), offer(&away).flatten().expect("an offer"));
    assert!(Arc::ptr_eq(&one, &other), "it is kept once");
    assert!(shown(&replica, &mute).offered.is_some_and(|hash| hash.len() == 64), "it is presumed to have them");
    let server = replica.server.clone();
    replica.kill();
    let replica = Replica::with(server, ("opamp-operator-0", "second"), plain("Bearer token-canary"));
    let (socket, mute_socket) = (by_token(&replica), by_token(&replica));
    // The writer has not read the status again yet, but the cache contains it.
    assert_eq!(settings(&socket.send_one(&agent.heartbeat())), None);
    assert_eq!(settings(&mute_socket.send_one(&mute.heartbeat())), None);
    replica.settled().await;
    assert_eq!(
        (socket.pushed().iter().find_map(settings), mute_socket.pushed().iter().find_map(settings)),
        (None, None)
    );
    assert_eq!(settings(&mute_socket.send_one(&mute.heartbeat())), None);
    assert!(shown(&replica, &mute).offered.is_some(), "and that is not forgotten");
    replica.publish(plain("Bearer another-canary"));
    for socket in [&socket, &mute_socket] {
        assert!(socket.due().iter().find_map(settings).is_some(), "but what changes is offered");
    }
}

#[tokio::test(start_paused = true)]
async fn rotated_credential_is_offered_at_once_without_other_changes() {
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (socket, mut agent, mut poller) = (by_token(&replica), able(), able());
    let by_poll = principal("token:telemetry/edge");
    let (first, _) = settings(&socket.send_one(&agent.report())).expect("settings");
    socket.send_one(&about(&mut agent, &first, State::Applied, ""));
    let (same, _) = settings(&replica.poll_by(&by_poll, &poller.report())).expect("settings");
    assert_eq!(same, first, "the same for all");
    replica.poll_by(&by_poll, &about(&mut poller, &same, State::Applied, ""));
    replica.settled().await;
    let before = replica.status(agent.uid);
    replica.publish(plain("Bearer rotated-canary"));
    let pushed = socket.due();
    let (second, opamp) = pushed.iter().find_map(settings).expect("settings");
    assert_eq!((pushed.len(), offered(&pushed[0])), (1, None), "not the configuration");
    assert_ne!(second, first);
    assert_eq!(headers(&opamp)[0], ("Authorization", "Bearer rotated-canary"));
    // HTTP-02
    assert_eq!(settings(&replica.poll_by(&by_poll, &poller.heartbeat())).map(|(hash, _)| hash), Some(second.clone()));
    socket.send_one(&about(&mut agent, &second, State::Applied, ""));
    replica.settled().await;
    let after = replica.status(agent.uid);
    assert_eq!(after.connection_settings.and_then(|settings| settings.last_reported), Some(hex::encode(&second)));
    assert_eq!((after.revision, after.remote_config), (before.revision, before.remote_config));
    assert_eq!(socket.due(), [], "once");
    let answers: String = replica.server.list().iter().map(ToString::to_string).collect();
    assert!(!answers.contains("canary"), "{answers}");
}

#[tokio::test(start_paused = true)]
async fn failed_settings_are_offered_again_only_on_a_users_request() {
    // CON-07, CON-11
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (socket, mut agent) = (by_token(&replica), able());
    let (hash, _) = settings(&socket.send_one(&agent.report())).expect("settings");
    let error_text = "401: Bearer token-canary is not welcome";
    assert_eq!(settings(&socket.send_one(&about(&mut agent, &hash, State::Failed, error_text))), None);
    replica.settled().await;
    let failed = shown(&replica, &agent);
    assert_eq!(failed.status.as_deref(), Some("Failed"));
    let failure = failed.failed.as_ref().expect("a failure");
    assert_eq!((&failure.hash, &*failure.error), (&hex::encode(&hash), "401: [redacted] is not welcome"));
    for _ in 0..10 {
        advance(Duration::from_secs(60)).await;
        assert_eq!(settings(&socket.send_one(&about(&mut agent, &hash, State::Failed, error_text))), None);
    }
    let server = replica.server.clone();
    replica.kill();
    let replica = Replica::with(server, ("opamp-operator-0", "second"), plain("Bearer token-canary"));
    let socket = by_token(&replica);
    assert_eq!(settings(&socket.send_one(&agent.heartbeat())), None, "nor after a restart");
    replica.settled().await;
    advance(Duration::from_secs(400)).await;
    let request_message = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    replica.server.modify("telemetry", &agent.uid.to_string(), &request_message);
    replica.settled().await;
    let again = socket.pushed().iter().find_map(settings).map(|(hash, _)| hash);
    assert_eq!(again, Some(hash.clone()));
    socket.send_one(&about(&mut agent, &hash, State::Applied, ""));
    replica.settled().await;
    advance(Duration::from_secs(400)).await;
    replica.settled().await;
    let corrected = shown(&replica, &agent);
    assert_eq!((corrected.status.as_deref(), corrected.failed), (Some("Applied"), None));
}

#[tokio::test(start_paused = true)]
async fn missing_secret_value_withholds_the_settings_with_a_reason() {
    let incomplete = || {
        let mut fleet = edge(RevisionCertificate::None, "Bearer token-canary");
        fleet.credentials = None;
        vec![fleet]
    };
    let replica = Replica::alone(incomplete());
    let (socket, mut agent) = (by_token(&replica), able());
    assert_eq!(settings(&socket.send_one(&agent.report())), None);
    replica.settled().await;
    let why = "ConnectionSettings edge: key header of Secret token is missing or invalid";
    assert_eq!(shown(&replica, &agent).withheld, why);
    advance(Duration::from_secs(5)).await;
    let since = || replica.status(agent.uid).revision.unwrap().since;
    let withheld_since = since();
    replica.publish(plain("Bearer token-canary"));
    assert!(socket.due().iter().find_map(settings).is_some());
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    assert_eq!(shown(&replica, &agent).withheld, "");
    assert!(since() > withheld_since, "the soak starts again");
}

#[tokio::test(start_paused = true)]
async fn agent_without_a_fleet_is_offered_no_new_settings() {
    let elsewhere = |token| vec![edge(RevisionCertificate::None, token).selecting("windows")];
    let replica = Replica::alone(plain("Bearer token-canary"));
    let (socket, mut agent) = (by_token(&replica), able());
    let (hash, _) = settings(&socket.send_one(&agent.report())).expect("settings");
    socket.send_one(&about(&mut agent, &hash, State::Applied, ""));
    replica.settled().await;
    replica.publish(elsewhere("Bearer rotated-canary"));
    assert_eq!(socket.due(), []);
    advance(Duration::from_secs(400)).await;
    replica.settled().await;
    assert_eq!(shown(&replica, &agent).offered, Some(hex::encode(&hash)), "it still has them");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_cannot_be_disabled_over_http() {
    // HB-03, AMB-10
    let replica = Replica::alone({
        let mut fleet = edge(RevisionCertificate::None, "Bearer token-canary");
        let quiet = RevisionConnectionSettings {
            heartbeat_seconds: 0,
            ..RevisionConnectionSettings::clone(
                fleet.revisions().next().and_then(|revision| revision.settings()).expect("settings"),
            )
        };
        let credentials = fleet.credentials.clone();
        fleet = fleet.connecting("first", quiet);
        fleet.credentials = credentials;
        vec![fleet]
    });
    let (mut agent, mut poller) = (able(), able());
    let interval = |message: &ServerToAgent| settings(message).expect("settings").1.heartbeat_interval_seconds;
    assert_eq!(interval(&by_token(&replica).send_one(&agent.report())), 0);
    assert_eq!(interval(&replica.poll_by(&principal("token:telemetry/edge"), &poller.report())), 30);
}

#[tokio::test(start_paused = true)]
async fn operator_generated_key_is_offered_to_its_agent_and_kept_secret() {
    // AMB-30, CON-24
    let (leader, replica) =
        (Leader::new(), Replica::alone(vec![edge(RevisionCertificate::Issued, "Bearer token-canary")]));
    leader.trusted_by(&replica);
    let (socket, mut agent) = (by_token(&replica), able());
    assert_eq!(settings(&socket.send_one(&agent.report())), None);
    replica.settled().await;
    assert_eq!(shown(&replica, &agent).withheld, "the certificate is being issued");
    let (reason, message) = certificate_issued(&replica.status(agent.uid)).expect("the condition");
    assert_eq!((reason.as_str(), message.as_str()), ("False, CertificatePending", "the certificate is being issued"));
    let (secret, key) = leader.make(&holder(agent.uid));
    replica.show_secret(secret.clone());
    advance(WRITE_DELAY).await;
    let (hash, opamp) = socket.pushed().iter().find_map(settings).expect("settings");
    let certificate = opamp.certificate.clone().expect("a certificate");
    assert_eq!(certificate.private_key, key.as_bytes());
    assert!(certificate.ca_cert.starts_with(b"-----BEGIN CERTIFICATE-----"));
    // The agent has enrolled with the token and does not need it any more.
    assert_eq!(headers(&opamp), [("X-Key", "key-canary")]);
    let line = key.lines().nth(1).expect("a line of the key");
    socket.send_one(&about(&mut agent, &hash, State::Failed, &format!("bad key {line}")));
    advance(Duration::from_secs(5)).await;
    replica.settled().await;
    let status = replica.status(agent.uid);
    let failed = status.connection_settings.as_ref().and_then(|settings| settings.failed.as_ref());
    assert_eq!(failed.map(|failed| failed.error.as_str()), Some("bad key [redacted]"));
    assert_eq!(certificate_issued(&status).map(|(reason, _)| reason).as_deref(), Some("True, CertificateValid"));
    let certificate = status.certificate.expect("a certificate");
    assert_eq!(certificate.secret_ref.map(|secret| secret.name), secret.metadata.name);
    assert_eq!(certificate.in_use_since, None);
    assert!(certificate.not_after.0 > Timestamp::now() + 100.hours());
}

#[tokio::test(start_paused = true)]
async fn settings_contain_the_ca_if_they_point_to_this_operator() {
    // CON-22
    for (host, agent, is_own) in [
        ("opamp.example.com", able(), true),
        ("opamp.example.com", silent(), true),
        ("opamp-operator.opamp-system", able(), false),
    ] {
        let (leader, replica, mut agent) = (Leader::new(), Replica::alone(plain("Bearer token-canary")), agent);
        leader.trusted_by(&replica);
        leader.certifies(&replica, host);
        let (_, opamp) = settings(&by_token(&replica).send_one(&agent.report())).expect("settings");
        let bundle = replica.requests.trust.snapshot().bundle().expect("a CA").to_string();
        let tls = opamp.tls.expect("TLS settings");
        assert_eq!((tls.include_system_ca_certs_pool, tls.insecure_skip_verify), (true, false), "{host}");
        assert_eq!(tls.ca_pem_contents, if is_own { bundle.as_str() } else { "" }, "{host}");
        let answers = opamp.certificate.map(|certificate| certificate.ca_cert);
        assert_eq!(
            answers,
            (agent.capabilities == silent().capabilities).then(|| bundle.into()),
            "the supervisor's way"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn new_server_ca_is_pushed_to_agents_without_certificates() {
    // CON-22
    let (replica, mut agent) = (Replica::alone(plain("Bearer token-canary")), able());
    let (leader, successor) = (Leader::new(), Leader::new());
    leader.trusted_by(&replica);
    leader.certifies(&replica, "opamp.example.com");
    let socket = by_token(&replica);
    let reply = socket.send_one(&agent.report());
    let (hash, config) = (settings(&reply).expect("settings").0, offered(&reply).expect("a configuration"));
    socket.send_one(&about(&mut agent, &hash, State::Applied, ""));
    socket.send_one(&agent.about(&config, RemoteConfigStatuses::Applied, ""));
    replica.settled().await;
    advance(Duration::from_secs(31)).await;
    // From now on, heartbeats take the fast path.
    socket.send_one(&agent.heartbeat());
    let certificates = |message: &ServerToAgent| {
        settings(message).and_then(|(_, opamp)| opamp.tls).map(|tls| tls.ca_pem_contents.matches("BEGIN").count())
    };
    Leader::publish(&[&leader, &successor], &replica);
    advance(WRITE_DELAY).await;
    assert_eq!(socket.pushed().iter().find_map(certificates), Some(2), "the operator replaces its CA");
    // This certificate expires at the same time as the previous one.
    Leader::new().certifies(&replica, "opamp.example.com");
    advance(WRITE_DELAY).await;
    assert_eq!(socket.pushed().iter().find_map(certificates), Some(1), "a user has replaced the certificate");
}

#[tokio::test(start_paused = true)]
async fn pending_certificate_condition_contains_the_cmctl_approve_command() {
    let mut fleet = edge(RevisionCertificate::Issued, "Bearer token-canary");
    fleet.enrollment.certificates.issuer = CertificateIssuer::CertManager;
    let [name, kind, group] = ["agents", "Issuer", "cert-manager.io"].map(str::to_owned);
    fleet.enrollment.certificates.issuer_ref = Some(IssuerReference { name, kind, group });
    let replica = Replica::alone(vec![fleet]);
    let (socket, mut agent) = (by_token(&replica), able());
    socket.send_one(&agent.report());
    replica.settled().await;
    let pem = csr(&KeyPair::generate().expect("a key"), None);
    let request = CertificateRequest::check(pem.as_bytes(), agent.uid, |_| false).expect("good");
    replica.show_secret(holder(agent.uid).request_secret(&request));
    advance(WRITE_DELAY).await;
    replica.settled().await;
    let (reason, message) = certificate_issued(&replica.status(agent.uid)).expect("the condition");
    assert_eq!(reason, "False, CertificatePending");
    assert!(message.contains("cmctl approve opamp-cert-") && message.ends_with(" --namespace telemetry"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn unchanged_settings_offer_is_created_once() {
    let (leader, replica) =
        (Leader::new(), Replica::alone(vec![edge(RevisionCertificate::Issued, "Bearer token-canary")]));
    leader.trusted_by(&replica);
    let (socket, mut agent) = (by_token(&replica), able());
    replica.show_secret(leader.make(&holder(agent.uid)).0);
    let (hash, _) = settings(&socket.send_one(&agent.report())).expect("settings");
    socket.send_one(&about(&mut agent, &hash, State::Applied, ""));
    replica.settled().await;
    let offer = || replica.bridge.agents.inspect(agent.uid, |state| state.offer().connection_settings).flatten();
    let first = offer().expect("an offer");
    replica.requests();
    let mut again = agent.clone();
    for _ in 0..20 {
        assert_eq!(settings(&socket.send_one(&again.heartbeat())), None);
        advance(Duration::from_secs(30)).await;
        assert_eq!((replica.touched(), socket.pushed()), (0, vec![]));
        assert!(Arc::ptr_eq(&first, &offer().expect("an offer")));
    }
    assert_eq!(replica.requests().status, 0);
}
