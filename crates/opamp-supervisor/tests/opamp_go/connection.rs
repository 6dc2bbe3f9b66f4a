//! The supervisor's reports, identity and credentials, on each transport.

use std::time::{Duration, Instant};

use opamp::{
    InstanceUid,
    capabilities::CapabilitySet,
    messages::{AgentCapabilities as Capability, AgentIdentification, ServerToAgent, ServerToAgentCommand},
};
use rcgen::{CertificateSigningRequestParams, DnType, DnValue, PublicKeyData as _};
use serde_json::json;

use crate::harness::{Authority, Machine, Scheme, Server, assert_contains, free_address, offers, wait_for, wait_until};

over!(an_agent_is_described_configured_restarted_and_says_goodbye, ws: Ws, http: Http, wss: Wss, https: Https);
/// With TLS, the server admits only the client certificate of the file.
fn an_agent_is_described_configured_restarted_and_says_goodbye(scheme: Scheme) {
    let server = Server::start(scheme);
    let mut machine = Machine::new(&server);
    machine.file["agent"]["description"] = json!({"non_identifying_attributes": {"site": "berlin"}});
    if scheme.has_tls() {
        let certificate = server.authority.issue("edge-1");
        machine.file["server"]["tls"]["cert_file"] = json!(machine.write("client.pem", certificate.cert));
        machine.file["server"]["tls"]["key_file"] = json!(machine.write("client.key", certificate.private_key));
        server.require_certificate();
    }
    let supervisor = machine.connect(&server);

    let first = server.first_report();
    let capabilities = CapabilitySet::from_bits(first.capabilities);
    for capability in [Capability::ReportsStatus, Capability::AcceptsRemoteConfig, Capability::ReportsRemoteConfig] {
        assert!(capabilities.has(capability), "{capability:?}");
    }
    assert!(first.agent_description.is_some());
    assert!(!first.health.unwrap().healthy, "an agent without a configuration does not run");
    let uid = InstanceUid::from_wire(&first.instance_uid).unwrap().to_string();
    for (key, text) in
        [("service.name", "shell-agent"), ("service.instance.id", &uid), ("os.type", "linux"), ("site", "berlin")]
    {
        server.await_attribute(key, text);
    }

    server.offer(&offers::config("name=first")).unwrap();
    let configured = machine.await_run("first");
    server.await_healthy();
    server.receive("the effective configuration", |message| {
        message.effective_config?.config_map?.config_map.into_values().find(|file| file.body == "name=first")
    });

    server.send(&ServerToAgent { command: Some(ServerToAgentCommand::default()), ..ServerToAgent::default() });
    wait_until("the end of the first process", || !configured.is_alive());
    let restarted = machine.await_run("first");

    server.forget();
    supervisor.stop();
    server.receive("the goodbye", |message| message.agent_disconnect);
    assert!(!restarted.is_alive());
    assert_eq!(machine.runs().len(), 2);
}

over!(a_restart_keeps_the_assigned_instance_uid_and_the_applied_hash, ws: Ws, http: Http);
fn a_restart_keeps_the_assigned_instance_uid_and_the_applied_hash(scheme: Scheme) {
    let server = Server::start(scheme);
    let machine = Machine::new(&server);
    let supervisor = machine.connect(&server);
    let uid = InstanceUid::generate();
    server.send(&assignment(uid));
    server.receive("the new UID", |message| (*message.instance_uid == *uid.as_bytes()).then_some(()));
    server.await_attribute("service.instance.id", &uid.to_string());
    let config = offers::config("name=first");
    server.offer(&config).unwrap();
    supervisor.stop();

    let _supervisor = machine.reconnect(&server);

    assert_eq!(*server.first_report().instance_uid, *uid.as_bytes());
    wait_for("the stored outcome", || server.outcome(&config)).unwrap();
    machine.await_run("first");
}

over!(a_requested_certificate_replaces_the_token_and_survives_a_restart, wss: Wss, https: Https);
fn a_requested_certificate_replaces_the_token_and_survives_a_restart(scheme: Scheme) {
    let server = Server::start(scheme);
    server.require_token("enrollment");
    server.take_certificate_requests();
    let mut machine = Machine::new(&server);
    machine.file["server"]["token_file"] = json!(machine.write("token", "enrollment\n"));
    let supervisor = machine.connect(&server);
    let uid = server.first_report().instance_uid;
    let request = server.certificate_request();
    assert_eq!(common_name(&request), InstanceUid::from_wire(&uid).unwrap().to_string());

    let certificate = server.authority.sign(&request, Authority::LIFETIME);
    // The server must take both credentials until the agent has changed them.
    server.require_token("");
    server.offer(&offers::connection(&server.endpoint(), Some(certificate.clone()))).unwrap();
    server.receive_with("the certificate", |event| {
        event.has_certificate(&certificate) && event.header("Authorization").is_none()
    });
    supervisor.stop();

    server.require_certificate();
    let _supervisor = machine.reconnect(&server);

    assert_eq!(server.first_report().instance_uid, uid);
    server.receive_with("the stored certificate", |event| event.has_certificate(&certificate));
    server.send(&offers::config("name=first"));
    wait_for("the outcome", || server.outcome(&offers::config("name=first"))).unwrap();
    assert!(server.refusals().is_empty());
    assert!(server.messages().iter().all(|message| message.connection_settings_request.is_none()));
}

#[test]
fn a_certificate_is_renewed_with_a_new_key_after_two_thirds_of_its_life() {
    let server = Server::start(Scheme::Wss);
    server.take_certificate_requests();
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    let first = server.certificate_request();
    let issued_at = Instant::now();
    let short = server.authority.sign(&first, Duration::from_secs(24));
    server.offer(&offers::connection(&server.endpoint(), Some(short))).unwrap();

    let second = server.receive("a request with a new key", |message| {
        let request = message.connection_settings_request?.opamp?.certificate_request?.csr;
        (public_key(&request) != public_key(&first)).then_some(request)
    });
    // Certificates have whole seconds, so the 16 s can be rounded down.
    let age = issued_at.elapsed().as_secs();
    assert!((14..24).contains(&age), "the certificate was {age} s old");
    let renewed = server.authority.sign(&second, Authority::LIFETIME);
    server.offer(&offers::connection(&server.endpoint(), Some(renewed.clone()))).unwrap();

    server.receive_with("the new certificate", |event| event.has_certificate(&renewed));
}

#[test]
fn a_new_instance_uid_gets_a_new_certificate_request() {
    let server = Server::start(Scheme::Wss);
    server.take_certificate_requests();
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    let first = server.certificate_request();
    server
        .offer(&offers::connection(&server.endpoint(), Some(server.authority.sign(&first, Authority::LIFETIME))))
        .unwrap();

    let uid = InstanceUid::generate();
    server.forget();
    server.send(&assignment(uid));

    let second = server.certificate_request();
    assert_eq!(common_name(&second), uid.to_string());
    assert_ne!(public_key(&second), public_key(&first));
}

over!(a_wrong_endpoint_fails_and_the_agent_returns, ws: Ws, http: Http);
fn a_wrong_endpoint_fails_and_the_agent_returns(scheme: Scheme) {
    let server = Server::start(scheme);
    let machine = Machine::new(&server);
    let supervisor = machine.connect(&server);

    let reason = server.offer(&offers::connection(&scheme.endpoint(free_address()), None)).unwrap_err();

    assert_contains(&reason.to_lowercase(), "connection refused");
    supervisor.stop();
    let _supervisor = machine.reconnect(&server);
    server.offer(&offers::config("name=first")).unwrap();
}

over!(an_agent_moves_to_the_offered_server_and_stays_there, ws: Ws, http: Http);
fn an_agent_moves_to_the_offered_server_and_stays_there(scheme: Scheme) {
    let old = Server::start(Scheme::Ws);
    let new = Server::start(scheme);
    let machine = Machine::new(&old);
    let supervisor = machine.connect(&old);

    let offer = offers::connection(&new.endpoint(), None);
    old.send(&offer);

    wait_for("the outcome at the new server", || new.outcome(&offer)).unwrap();
    old.receive("the goodbye", |message| message.agent_disconnect);
    supervisor.stop();
    let _supervisor = machine.reconnect(&new);
}

#[test]
fn an_agent_returns_to_the_endpoint_of_the_file_when_the_offered_one_is_gone() {
    let old = Server::start(Scheme::Ws);
    let mut new = Server::start(Scheme::Ws);
    let machine = Machine::new(&old);
    let _supervisor = machine.connect(&old);
    let offer = offers::connection(&new.endpoint(), None);
    old.send(&offer);
    wait_for("the outcome at the new server", || new.outcome(&offer)).unwrap();
    old.receive("the goodbye", |message| message.agent_disconnect);

    old.forget();
    new.stop();

    old.receive("the agent", |message| message.agent_description);
}

#[test]
fn an_agent_whose_certificate_is_refused_enrols_again_with_its_token() {
    let server = Server::start(Scheme::Wss);
    server.take_certificate_requests();
    let mut machine = Machine::new(&server);
    machine.file["server"]["token_file"] = json!(machine.write("token", "enrollment"));
    let _supervisor = machine.connect(&server);
    let certificate = server.authority.sign(&server.certificate_request(), Authority::LIFETIME);
    server.offer(&offers::connection(&server.endpoint(), Some(certificate))).unwrap();

    server.forget();
    server.require_token("enrollment");
    server.close_websocket();

    server.receive_with("the token", |event| event.header("Authorization") == Some("Bearer enrollment"));
    server.certificate_request();
}

#[test]
fn a_certificate_that_comes_with_a_wrong_endpoint_is_used_at_the_working_one() {
    let server = Server::start(Scheme::Wss);
    server.take_certificate_requests();
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    let certificate = server.authority.sign(&server.certificate_request(), Authority::LIFETIME);
    let offer = offers::connection("wss://127.0.0.1:1/v1/opamp", Some(certificate.clone()));

    server.offer(&offer).unwrap_err();

    server.receive_with("the certificate", |event| event.has_certificate(&certificate));
    // After this exchange, the trial of the certificate has ended.
    server.send(&offers::config("name=first"));
    wait_for("the outcome", || server.outcome(&offers::config("name=first"))).unwrap();
    assert!(server.outcome(&offer).is_some_and(|outcome| outcome.is_err()));
}

#[test]
fn an_offer_cannot_turn_off_tls() {
    let server = Server::start(Scheme::Wss);
    let plain = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);

    let reason = server.offer(&offers::connection(&plain.endpoint(), None)).unwrap_err();

    assert_contains(&reason, "TLS");
    assert!(plain.messages().is_empty());
}

over!(the_token_file_is_read_again, ws: Ws, http: Http);
fn the_token_file_is_read_again(scheme: Scheme) {
    let server = Server::start(scheme);
    server.require_token("first-secret");
    let mut machine = Machine::new(&server);
    machine.file["server"]["token_file"] = json!(machine.write("token", "first-secret\n"));
    machine.file["telemetry"] = json!({"logs": {"level": "debug"}});
    let supervisor = machine.connect(&server);

    server.require_token("second-secret");
    server.close_websocket();
    wait_until("the refusal of the old token", || !server.refusals().is_empty());
    machine.write("token", "second-secret\n");

    server.receive_with("the new token", |event| event.header("Authorization") == Some("Bearer second-secret"));
    supervisor.stop();
    assert!(!machine.log().contains("-secret"));
}

#[test]
fn the_server_can_do_nothing_without_an_opt_in() {
    let server = Server::start(Scheme::Ws);
    let other = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    machine.file["capabilities"] = json!({});
    machine.file["policy"] = json!({});
    machine.file["agent"]["config_files"] = json!([machine.write("local", "name=local")]);
    let supervisor = machine.connect(&server);
    server.await_healthy();
    let announced = CapabilitySet::from_bits(server.first_report().capabilities).names();
    assert!(!announced.iter().any(|name| name.starts_with("Accepts")), "{announced:?}");

    server.send(&offers::config("name=remote"));
    server.send(&offers::connection(&other.endpoint(), None));
    server.send(&ServerToAgent { command: Some(ServerToAgentCommand::default()), ..ServerToAgent::default() });
    // The supervisor handles this after the messages above.
    let uid = InstanceUid::generate();
    server.send(&assignment(uid));
    server.await_attribute("service.instance.id", &uid.to_string());

    assert!(machine.runs()[0].is_alive());
    supervisor.stop();
    assert_eq!(machine.runs().len(), 1);
    assert!(other.messages().is_empty());
}

fn assignment(uid: InstanceUid) -> ServerToAgent {
    let identification = AgentIdentification { new_instance_uid: uid.as_bytes().to_vec().into() };
    ServerToAgent { agent_identification: Some(identification), ..ServerToAgent::default() }
}

fn parse(request: &[u8]) -> CertificateSigningRequestParams {
    CertificateSigningRequestParams::from_pem(str::from_utf8(request).unwrap()).unwrap()
}

fn public_key(request: &[u8]) -> Vec<u8> {
    parse(request).public_key.der_bytes().to_vec()
}

fn common_name(request: &[u8]) -> String {
    match parse(request).params.distinguished_name.get(&DnType::CommonName) {
        Some(DnValue::Utf8String(name)) => name.clone(),
        other => panic!("the common name is {other:?}"),
    }
}

#[test]
fn settings_of_more_than_one_mebibyte_are_refused() {
    let server = Server::start(Scheme::Wss);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    let endpoint = format!("{}?{}", server.endpoint(), "a".repeat(1 << 20));

    let error = server.offer(&offers::connection(&endpoint, None)).unwrap_err();

    assert_contains(&error, "more than 1048576 bytes");
}
