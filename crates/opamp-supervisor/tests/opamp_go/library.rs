//! `opamp_client::Client` itself, with what the supervisor does not use.

use std::time::Duration;

use opamp::messages::{
    AgentCapabilities as Capability, AvailableComponents, ComponentDetails, ComponentHealth, CustomMessage, KeyValue,
    PackageStatus, PackageStatuses, ServerToAgent, ServerToAgentFlags,
};
use opamp_client::{AgentStatus, Client, Event, InstanceUid, Outcome, ServerSettings};
use tokio::runtime::Runtime;

use crate::harness::{PATIENCE, Scheme, Server, offers, wait_for};

/// The custom capability of the relay.
const ECHO: &str = "dev.example.echo";

over!(only_changes_are_sent_until_the_server_asks_for_the_full_state, ws: Ws, http: Http);
fn only_changes_are_sent_until_the_server_asks_for_the_full_state(scheme: Scheme) {
    let server = Server::start(scheme);
    let agent = Agent::connect(&server);
    let description = server.first_report().agent_description.unwrap();

    let health = ComponentHealth { last_error: "the queue is full".into(), ..ComponentHealth::default() };
    agent.client.update(|status| status.health = Some(health.clone()));
    let change = server.receive("the change", |message| (message.health.as_ref() == Some(&health)).then_some(message));
    assert_eq!(change.agent_description, None);
    server.receive("a heartbeat", |message| (message.sequence_num > change.sequence_num).then_some(()));
    let numbers: Vec<_> = server.messages().iter().map(|message| message.sequence_num).collect();
    assert!(numbers.iter().copied().eq(0..numbers.len() as u64), "{numbers:?}");

    server.forget();
    server.send(&request(ServerToAgentFlags::ReportFullState));
    let full = server.receive("the full state", |message| message.agent_description.is_some().then_some(message));
    assert_eq!(full.agent_description, Some(description));
    assert_eq!(full.health, Some(health));

    agent.runtime.block_on(agent.client.disconnect());
    server.receive("the goodbye", |message| message.agent_disconnect);
}

over!(components_are_sent_on_request, ws: Ws, http: Http);
fn components_are_sent_on_request(scheme: Scheme) {
    let server = Server::start(scheme);
    let _agent = Agent::connect(&server);
    let only_the_hash = AvailableComponents { hash: components().hash, ..AvailableComponents::default() };
    assert_eq!(server.first_report().available_components, Some(only_the_hash));

    server.send(&request(ServerToAgentFlags::ReportAvailableComponents));

    server.receive("the components", |message| message.available_components.filter(|all| *all == components()));
}

over!(custom_messages_travel_both_ways, ws: Ws, http: Http);
fn custom_messages_travel_both_ways(scheme: Scheme) {
    let server = Server::start(scheme);
    let agent = Agent::connect(&server);
    assert_eq!(server.first_report().custom_capabilities.unwrap().capabilities, [ECHO]);
    let question = CustomMessage { capability: ECHO.into(), r#type: "question".into(), data: "ping".into() };
    // Large enough for gzip, and for several frames.
    let answer = CustomMessage { capability: ECHO.into(), r#type: "answer".into(), data: "pong".repeat(50_000).into() };

    server.send(&ServerToAgent { custom_message: Some(question.clone()), ..ServerToAgent::default() });
    assert_eq!(agent.next_event(), Event::CustomMessage(question));
    agent.client.send_custom_message(answer.clone()).unwrap();

    assert!(server.receive("the answer", |message| message.custom_message) == answer);
}

over!(offers_reach_the_agent_and_outcomes_reach_the_server, ws: Ws, http: Http, wss: Wss, https: Https);
fn offers_reach_the_agent_and_outcomes_reach_the_server(scheme: Scheme) {
    let server = Server::start(scheme);
    let agent = Agent::connect(&server);

    let config = offers::config("answer: 42");
    server.send(&config);
    assert_eq!(agent.next_event(), Event::RemoteConfig(config.remote_config.clone().unwrap()));
    agent.client.report_remote_config(&offers::hash("answer: 42"), &Outcome::Failed("wrong question".into()));
    assert_eq!(wait_for("the outcome", || server.outcome(&config)), Err("wrong question".into()));

    let file = server.publish("plugin", b"a plugin");
    let package = offers::package("2.0.0", file.clone());
    let available = package.packages_available.clone().unwrap();
    server.send(&package);
    assert_eq!(agent.next_event(), Event::Packages(available.clone()));
    assert_eq!(agent.download(&file.download_url), "a plugin");
    agent.client.report_packages(PackageStatuses {
        packages: [(offers::PACKAGE.into(), PackageStatus::default())].into(),
        server_provided_all_packages_hash: available.all_packages_hash,
        ..PackageStatuses::default()
    });
    wait_for("the status of the package", || server.outcome(&package)).unwrap();
}

over!(a_restarted_server_gets_the_full_state, ws: Ws, http: Http);
fn a_restarted_server_gets_the_full_state(scheme: Scheme) {
    let mut server = Server::start(scheme);
    let agent = Agent::connect(&server);

    server.stop();
    assert!(matches!(agent.next_event(), Event::ConnectionFailed { .. }));
    server.restart();

    server.await_attribute("service.name", "library");
    server.await_healthy();
}

/// A client on its own threads, so that the test can block.
struct Agent {
    client: Client,
    runtime: Runtime,
}

impl Agent {
    /// With TLS, the server requires a client certificate.
    fn connect(server: &Server) -> Self {
        let mut settings = ServerSettings::new(server.endpoint());
        settings.heartbeat_interval = Duration::from_millis(200);
        if server.scheme().has_tls() {
            server.require_certificate();
            settings.tls.ca_pem_contents = server.authority.pem();
            settings.certificate = Some(server.authority.issue("library"));
        }
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(async { Client::start(InstanceUid::generate(), status(), settings) });
        let agent = Self { client, runtime };
        assert_eq!(agent.next_event(), Event::Connected);
        agent
    }

    fn next_event(&self) -> Event {
        self.runtime.block_on(async { tokio::time::timeout(PATIENCE, self.client.next_event()).await.unwrap() })
    }

    fn download(&self, url: &str) -> String {
        let client = opamp_client::http_client(&self.client.settings()).unwrap().timeout(PATIENCE).build().unwrap();
        self.runtime.block_on(async { client.get(url).send().await.unwrap().text().await.unwrap() })
    }
}

fn status() -> AgentStatus {
    let capabilities = [
        Capability::AcceptsPackages,
        Capability::AcceptsRemoteConfig,
        Capability::ReportsAvailableComponents,
        Capability::ReportsHealth,
        Capability::ReportsHeartbeat,
        Capability::ReportsPackageStatuses,
        Capability::ReportsRemoteConfig,
    ];
    let mut status = AgentStatus {
        capabilities: capabilities.into_iter().collect(),
        health: Some(ComponentHealth { healthy: true, ..ComponentHealth::default() }),
        available_components: Some(components()),
        custom_capabilities: vec![ECHO.into()],
        ..AgentStatus::default()
    };
    status.description.identifying_attributes.push(KeyValue::text("service.name", "library"));
    status
}

fn components() -> AvailableComponents {
    AvailableComponents { components: [("parser".into(), ComponentDetails::default())].into(), hash: "parser-1".into() }
}

fn request(flag: ServerToAgentFlags) -> ServerToAgent {
    ServerToAgent { flags: flag as u64, ..ServerToAgent::default() }
}
