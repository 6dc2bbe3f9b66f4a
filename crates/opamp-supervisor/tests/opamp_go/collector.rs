//! A real collector without `opampextension`. The path at which its data reaches the backend shows what it runs.

use std::{
    cell::Cell,
    fs,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    process::Command,
};

use opamp::messages::{
    ConnectionSettingsOffers, OtherConnectionSettings, ServerToAgent, ServerToAgentFlags, TelemetryConnectionSettings,
    TlsConnectionSettings,
};
use serde_json::{Value, json};

use crate::harness::{
    Machine, Scheme, Server, assert_contains, free_address, http, offers, provided, wait_for, wait_until,
};

/// YAML and the collector's expansion of variables would each change this value.
const AWKWARD: &str = r#"say "hi", pay $5 or $$6 to ${env:HOME} \ #1: 'ok'"#;

#[test]
fn a_collector_goes_through_a_good_edit_bad_edits_and_a_rollback() {
    edit_and_roll_back(&Site::new());
}

#[test]
fn a_collector_that_reloads_goes_through_a_good_edit_bad_edits_and_a_rollback() {
    let mut site = Site::new();
    site.machine.file["agent"]["reload"] = json!("SIGHUP");
    edit_and_roll_back(&site);
}

fn edit_and_roll_back(site: &Site) {
    let _supervisor = site.machine.connect(&site.server);
    site.server.await_attribute("service.name", "otelcol-contrib");
    site.server.await_attribute("service.version", "0.149.0");
    site.apply(&site.config("first")).unwrap();
    assert_eq!(site.route(), "first");

    site.apply(&site.config("second")).unwrap();
    assert_eq!(site.route(), "second");

    let process = site.machine.agent_process();
    let mut invalid = site.config("invalid");
    invalid["exporters"]["otlp_http"]["no_such_key"] = json!(1);
    assert_contains(&site.apply(&invalid).unwrap_err(), "no_such_key");
    assert_eq!(site.route(), "second");
    assert_eq!(site.machine.agent_process(), process, "what `validate` refuses does not disturb the collector");

    let taken = TcpListener::bind(free_address()).unwrap();
    let mut unable_to_start = site.config("unable");
    unable_to_start["receivers"]["otlp"]["protocols"]["grpc"] = json!({"endpoint": taken.local_addr().unwrap()});
    assert_contains(&site.apply(&unable_to_start).unwrap_err(), "address already in use");
    site.await_route("second");

    site.apply(&site.config("first")).unwrap();
    assert_eq!(site.route(), "first");
}

#[test]
fn a_slow_start_is_applied_when_the_collector_is_ready() {
    let mut site = Site::new();
    // Longer than the five seconds after which the official supervisor decides.
    let slow = format!("#!/bin/sh\ncase $1 in --config*) sleep 7;; esac\nexec '{}' \"$@\"\n", build("bare").display());
    site.machine.file["agent"]["executable"] = json!(site.machine.install("slow", &slow));
    let _supervisor = site.machine.connect(&site.server);

    site.apply(&site.config("first")).unwrap();

    assert_eq!(site.route(), "first");
}

#[test]
fn a_collector_with_a_quiet_log_is_applied_and_stays_quiet() {
    let site = Site::new();
    let _supervisor = site.machine.connect(&site.server);
    let mut config = site.config("quiet");
    config["service"]["telemetry"]["logs"] = json!({"level": "error"});

    site.apply(&config).unwrap();

    assert_eq!(site.route(), "quiet");
    assert!(!site.machine.log().contains("Everything is ready"));
}

#[test]
fn the_components_of_a_collector_are_reported_on_request() {
    let mut site = Site::new();
    site.machine.file["capabilities"]["reports_available_components"] = json!(true);
    let _supervisor = site.machine.connect(&site.server);
    site.server.receive("the hash", |message| message.available_components);

    let flags = ServerToAgentFlags::ReportAvailableComponents as u64;
    site.server.send(&ServerToAgent { flags, ..ServerToAgent::default() });

    let receivers =
        site.server.receive("the components", |message| message.available_components?.components.remove("receivers"));
    assert_eq!(receivers.sub_component_map.keys().collect::<Vec<_>>(), ["hostmetrics", "nop", "otlp"]);
}

#[test]
fn own_metrics_reach_a_backend_with_tls_beside_the_readers_of_the_user() {
    let site = Site::new();
    let _supervisor = site.machine.connect(&site.server);
    let mut config = site.config("first");
    let reader = json!({"host": site.metrics.ip(), "port": site.metrics.port()});
    config["service"]["telemetry"]["metrics"] = json!({"readers": [{"pull": {"exporter": {"prometheus": reader}}}]});
    site.apply(&config).unwrap();
    let backend = Server::start(Scheme::Https);
    let certificate = backend.authority.issue("collector");
    let own_metrics = Some(TelemetryConnectionSettings {
        destination_endpoint: backend.url("/own/v1/metrics"),
        headers: Some(offers::header("X-Key", AWKWARD)),
        certificate: Some(certificate.clone()),
        tls: Some(TlsConnectionSettings { ca_pem_contents: backend.authority.pem(), ..Default::default() }),
        proxy: None,
    });

    site.server.offer(&offers::settings(ConnectionSettingsOffers { own_metrics, ..Default::default() })).unwrap();

    assert_eq!(site.route(), "first");
    assert_contains(&http(site.metrics, "GET /metrics", "").unwrap(), "otelcol_process_uptime");
    // A collector that stops sends its metrics, so the test need not wait for the interval.
    config["exporters"]["otlp_http"]["timeout"] = json!("20s");
    site.apply(&config).unwrap();
    let request = wait_for("own metrics", || backend.requests().pop());
    assert_eq!(request.path, "/own/v1/metrics");
    assert_eq!(request.header("X-Key"), Some(AWKWARD));
    assert!(request.has_certificate(&certificate));
}

#[test]
fn own_metrics_do_not_take_the_default_port_from_another_process() {
    // If this fails, another process has the port, which serves as well.
    let _taken = TcpListener::bind("127.0.0.1:8888");
    let mut site = Site::new();
    let moved = "--config=yaml:service::telemetry::metrics::readers: [{pull: {exporter: {prometheus: {host: 127.0.0.1, port: 0}}}}]";
    site.machine.file["agent"]["args"] = json!([moved, "--config={config}"]);
    let _supervisor = site.machine.connect(&site.server);
    let mut config = site.config("first");
    config["service"]["telemetry"] = json!({});
    site.apply(&config).unwrap();
    let destination_endpoint = site.backend.url("/own/v1/metrics");
    let own_metrics = Some(TelemetryConnectionSettings { destination_endpoint, ..Default::default() });

    site.server.offer(&offers::settings(ConnectionSettingsOffers { own_metrics, ..Default::default() })).unwrap();

    assert_eq!(site.route(), "first");
}

#[test]
fn a_collector_that_refuses_the_reader_for_its_counters_runs_without_it() {
    let mut site = Site::new();
    site.machine.file["agent"]["validate"] = json!(["sh", "-c", "! grep -q OPAMP_COUNTERS_PORT {config}"]);
    let _supervisor = site.machine.connect(&site.server);

    site.apply(&site.config("first")).unwrap();

    assert_eq!(site.route(), "first");
}

#[test]
fn an_update_that_refuses_the_reader_for_the_counters_does_not_turn_them_off_for_good() {
    let mut site = Site::new();
    let refuses_reader = "! (grep -q OPAMP_COUNTERS_PORT {config} && grep -q blind {config})";
    site.machine.file["agent"]["validate"] = json!(["sh", "-c", refuses_reader]);
    let _supervisor = site.machine.connect(&site.server);

    for (route, has_reader) in [("first", true), ("blind", false), ("first", true)] {
        site.apply(&site.config(route)).unwrap();
        let command = fs::read_to_string(site.machine.agent_process().join("cmdline")).unwrap();
        let config = fs::read_to_string(command.split('\0').rfind(|it| !it.is_empty()).unwrap()).unwrap();
        assert_eq!(config.contains("OPAMP_COUNTERS_PORT"), has_reader, "{route}");
        let mut announced = site.server.messages().into_iter().filter_map(|message| message.custom_capabilities);
        assert!(announced.all(|it| !it.capabilities.is_empty()), "{route}: the capability is withdrawn");
    }
}

#[test]
fn a_local_file_that_cannot_run_alone_does_not_fail_the_offers_before_the_configuration() {
    let mut site = Site::new();
    let part = site.machine.write("local.yaml", "processors: {batch: {}}");
    site.machine.file["agent"]["config_files"] = json!([part]);
    let _supervisor = site.machine.connect(&site.server);
    let file = site.server.publish("otelcol", &fs::read(build("upgrade")).unwrap());

    site.server.offer(&offers::package("0.150.0", file)).unwrap();
    site.apply(&site.config("first")).unwrap();

    assert_eq!(site.route(), "first");
    assert!(site.runs_build("upgrade"));
}

#[test]
fn a_policy_that_forbids_the_stored_configuration_is_found_by_the_check_and_can_be_undone() {
    let mut site = Site::new();
    let supervisor = site.machine.connect(&site.server);
    let offer = offers::config(&site.config("first").to_string());
    site.server.offer(&offer).unwrap();
    supervisor.stop();

    site.machine.file["policy"]["components"] = json!({});
    let supervisor = site.machine.reconnect(&site.server);
    assert_contains(&wait_for("the refusal", || site.server.outcome(&offer)?.err()), "policy.components");
    assert_eq!(site.try_route(), None);
    let mut check = Command::new(env!("CARGO_BIN_EXE_opamp-supervisor"));
    let checked = check.arg("--check").arg("--config").arg(site.machine.path("supervisor.yaml")).output().unwrap();
    assert_eq!(checked.status.code(), Some(2));
    assert_contains(&String::from_utf8_lossy(&checked.stderr), "policy.components");
    supervisor.stop();

    site.server.stop();
    site.machine.file["policy"] = json!({});
    let _supervisor = site.machine.start();
    site.await_route("first");
}

#[test]
fn own_logs_reach_a_backend_also_if_they_are_offered_before_the_configuration() {
    let mut site = Site::new();
    site.machine.file["capabilities"]["reports_own_logs"] = json!(true);
    let _supervisor = site.machine.connect(&site.server);
    let destination_endpoint = site.backend.url("/own/v1/logs");
    let own_logs = Some(TelemetryConnectionSettings { destination_endpoint, ..Default::default() });
    site.server.offer(&offers::settings(ConnectionSettingsOffers { own_logs, ..Default::default() })).unwrap();

    site.apply(&site.config("first")).unwrap();

    assert_eq!(wait_for("own logs", || site.backend.requests().pop()).path, "/own/v1/logs");
}

#[test]
fn an_other_connection_changes_an_exporter_also_after_a_restart() {
    let mut site = Site::new();
    site.machine.file["capabilities"]["accepts_other_connection_settings"] = json!(true);
    let supervisor = site.machine.connect(&site.server);
    site.apply(&site.config("first")).unwrap();
    site.backend = Server::start(Scheme::Https);
    let certificate = site.backend.authority.issue("collector");
    let connection = OtherConnectionSettings {
        destination_endpoint: site.backend.url("/offered"),
        headers: Some(offers::header("X-Key", AWKWARD)),
        certificate: Some(certificate.clone()),
        tls: Some(TlsConnectionSettings { ca_pem_contents: site.backend.authority.pem(), ..Default::default() }),
        ..OtherConnectionSettings::default()
    };
    let other_connections = [("otlp_http".to_owned(), connection)].into();

    site.server.offer(&offers::settings(ConnectionSettingsOffers { other_connections, ..Default::default() })).unwrap();

    assert_eq!(site.route(), "offered");
    supervisor.stop();
    site.server.stop();
    site.backend.forget();
    let _supervisor = site.machine.start();
    site.await_route("offered");
    let request = site.backend.requests().pop().unwrap();
    assert_eq!(request.header("X-Key"), Some(AWKWARD));
    assert!(request.has_certificate(&certificate));
}

#[test]
fn a_violation_of_the_policy_fails_and_the_collector_keeps_running() {
    let mut site = Site::new();
    let allowed = site.machine.path("allowed");
    fs::create_dir(&allowed).unwrap();
    let public = site.machine.write("allowed/public", "public").display().to_string();
    let secret = site.machine.write("secret", "the-secret").display().to_string();
    site.machine.file["agent"]["env"] = json!({"REGION": "north", "PASSWORD": "the-secret"});
    site.machine.file["policy"] = json!({
        "components": {"receivers": ["otlp"], "exporters": ["otlp_http"]},
        "directories": [allowed],
        "environment": ["REGION"],
    });
    let _supervisor = site.machine.connect(&site.server);
    site.apply(&site.config(&format!("${{file:{public}}}-${{env:REGION}}"))).unwrap();
    assert_eq!(site.route(), "public-north");
    let process = site.machine.agent_process();

    let mut with_receiver = site.config("receiver");
    with_receiver["receivers"]["hostmetrics/all"] = json!({"scrapers": {"load": {}}});
    let mut with_processor = site.config("processor");
    with_processor["processors"] = json!({"batch": {}});
    let mut with_path = site.config("path");
    with_path["service"]["telemetry"]["logs"] = json!({"output_paths": [secret]});
    for (config, culprit) in [
        (with_receiver, "hostmetrics"),
        (with_processor, "batch"),
        (with_path, &secret),
        (site.config(&format!("${{file:{secret}}}")), &secret),
        (site.config(&format!("${{file:{}/../secret}}", allowed.display())), "secret"),
        (site.config("${file:secret}"), "secret"),
        (site.config("${env:PASSWORD}"), "PASSWORD"),
        (site.config("${PASSWORD}"), "PASSWORD"),
    ] {
        let Err(reason) = site.apply(&config) else { panic!("applied: {config}") };
        assert_contains(&reason, culprit);
        assert_contains(&reason, "policy");
        assert!(!reason.contains("the-secret"), "{reason}");
    }

    assert_eq!(site.route(), "public-north");
    assert_eq!(site.machine.agent_process(), process);
}

#[test]
fn a_collector_is_upgraded_and_returns_from_a_build_that_crashes() {
    let mut site = Site::new();
    let supervisor = site.machine.connect(&site.server);
    site.apply(&site.config("first")).unwrap();
    let package = |version, name| offers::package(version, site.server.publish(name, &fs::read(build(name)).unwrap()));

    site.server.offer(&package("0.150.0", "upgrade")).unwrap();
    site.server.await_attribute("service.version", "0.150.0");
    assert_eq!(site.route(), "first");
    assert!(site.runs_build("upgrade"));

    let reason = site.server.offer(&package("0.151.0", "crashing")).unwrap_err();
    assert_contains(&reason, "panic: this build of the collector is broken");
    site.await_route("first");
    assert!(site.runs_build("upgrade"));

    supervisor.stop();
    site.server.stop();
    let _supervisor = site.machine.start();
    site.await_route("first");
    assert!(site.runs_build("upgrade"));
}

/// A machine with a collector, its server, and its backend.
struct Site {
    machine: Machine,
    server: Server,
    backend: Server,
    receiver: SocketAddr,
    metrics: SocketAddr,
    records_sent: Cell<u32>,
}

impl Site {
    fn new() -> Self {
        let server = Server::start(Scheme::Ws);
        let mut machine = Machine::new(&server);
        machine.file["agent"] = json!({"executable": build("bare"), "settle_time": "500ms"});
        let backend = Server::start(Scheme::Http);
        Self { machine, server, backend, receiver: free_address(), metrics: free_address(), records_sent: Cell::new(0) }
    }

    /// Returns a configuration that sends logs to this route of the backend, and leaves port 8888 alone.
    fn config(&self, route: &str) -> Value {
        json!({
            "receivers": {"otlp": {"protocols": {"http": {"endpoint": self.receiver}}}},
            "exporters": {"otlp_http": {"endpoint": self.backend.url(&format!("/{route}")), "compression": "none"}},
            "service": {
                "pipelines": {"logs": {"receivers": ["otlp"], "exporters": ["otlp_http"]}},
                "telemetry": {"metrics": {"level": "none"}},
            },
        })
    }

    #[track_caller]
    fn apply(&self, config: &Value) -> Result<(), String> {
        self.server.offer(&offers::config(&format!("{config:#}")))
    }

    /// Returns the route at which a new record arrives. The collector must take it at the first attempt.
    #[track_caller]
    fn route(&self) -> String {
        let Some(route) = self.try_route() else { panic!("the collector takes no data") };
        route
    }

    #[track_caller]
    fn await_route(&self, route: &str) {
        wait_until(&format!("data at the route {route}"), || self.try_route().is_some_and(|seen| seen == route));
    }

    fn try_route(&self) -> Option<String> {
        self.records_sent.set(self.records_sent.get() + 1);
        let text = format!("record {}.", self.records_sent.get());
        let logs = json!({"resourceLogs": [{"scopeLogs": [{"logRecords": [{"body": {"stringValue": text}}]}]}]});
        http(self.receiver, "POST /v1/logs", &logs.to_string())?;
        let request = wait_for("the record at the backend", || {
            self.backend.requests().into_iter().find(|request| String::from_utf8_lossy(&request.body).contains(&text))
        });
        Some(request.path.trim_end_matches("/v1/logs").trim_start_matches('/').to_owned())
    }

    fn runs_build(&self, name: &str) -> bool {
        fs::read(self.machine.agent_process().join("exe")).unwrap() == fs::read(build(name)).unwrap()
    }
}

/// Returns one of the collectors that tests/e2e/clients.sh builds.
fn build(name: &str) -> PathBuf {
    provided("OPAMP_TEST_COLLECTOR").join(name).join("otelcol-contrib")
}
