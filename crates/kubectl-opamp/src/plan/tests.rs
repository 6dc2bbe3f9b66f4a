//! Tests plans for a cluster in memory. An end-to-end test compares a plan with the real rollout.

use std::collections::BTreeSet;

use clap::Parser as _;
use fake_api_server::ApiServer;
use opamp_operator_api::crds;
use opamp_operator_core::revisions::{references::SourceKind, revision::Revision};
use serde_json::{Value, from_value, json};

use super::{overlay::StoredNamespace, *};
use crate::{PluginArguments, tests::assert_contains, validate::report::Strictness};

const TIME: &str = "2027-01-01T00:00:00Z";
const OLD: &str = "exporters: {otlp: {endpoint: 'old:4317'}}";
const NEW: &str = "exporters: {otlp: {endpoint: 'new:4317'}}";

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "opamp.dev/v1alpha1", "kind": kind, "metadata": {"name": name, "namespace": "shops"}, "spec": spec})
}

fn with(mut object: Value, path: &str, value: Value) -> Value {
    *path.split(' ').fold(&mut object, |parent, key| &mut parent[key]) = value;
    object
}

fn fleet(name: &str) -> Value {
    let spec = json!({"selector": {}, "enrollment": {"methods": ["Anonymous"]}, "remoteConfigs": [{"name": "base"}]});
    object("AgentFleet", name, &spec)
}

fn base(body: &str) -> Value {
    object("RemoteConfig", "base", &json!({"format": "OpenTelemetryCollector", "files": [{"name": "a", "body": body}]}))
}

fn template(body: &str) -> Value {
    with(base(body), "spec template", json!("Jinja"))
}

fn secret(value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "backend"}, "stringData": {"key": value}})
}

/// Returns a member of `edge`. The first two are in ring 0, and lack the exporter `kafka`.
fn agent(number: usize) -> Value {
    let ring = if number < 2 { "0" } else { "1" };
    let status = json!({
        "fleet": "edge", "capabilities": ["AcceptsRemoteConfig"], "availableComponents": {"hash": "", "namesKey": ring},
        "attributes": {"identifying": {"service.name": "otelcol", "host.name": format!("host-{number}"), "ring": ring}},
        "conditions": [{"type": "Connected", "status": "True", "reason": "", "message": "", "lastTransitionTime": TIME}],
        "connection": {"transport": "WebSocket", "identity": "anonymous", "method": "", "remoteAddress": "",
            "replica": "", "incarnation": "", "epoch": 1, "since": TIME},
    });
    with(object("Agent", &format!("01900000-0000-7000-8000-{number:012}"), &json!({})), "status", status)
}

#[derive(Default)]
struct ClusterInMemory {
    /// The first object is the fleet `edge`.
    objects: Vec<Value>,
    agents: Vec<Value>,
    revisions: Vec<Revision>,
    unreadable: BTreeSet<(SourceKind, String)>,
}

impl ClusterInMemory {
    /// Returns a cluster in which twenty agents run these objects. The user cannot read the stored revision.
    fn running(objects: &[Value]) -> Self {
        let change = Self::default().change(objects).0;
        let mut status = json!(forecast(&change, Timestamp::UNIX_EPOCH)[0].1.status);
        status["currentRevision"] = status["updateRevision"].clone();
        status["rollout"] = json!({"phase": "Completed", "threshold": "All", "epoch": 2});
        status["revisions"][0]["outcome"] = json!("Completed");
        let mut objects = objects.to_vec();
        (objects[0]["status"], objects[0]["metadata"]["creationTimestamp"]) = (status, json!(TIME));
        Self { objects, agents: (0..20).map(agent).collect(), ..Self::default() }
    }

    fn new() -> Self {
        Self::running(&[fleet("edge"), base(OLD)])
    }

    fn change(&self, objects: &[Value]) -> (ClusterChange, PlanReport) {
        let files = BTreeMap::from([("f".into(), json!({"items": objects}).to_string())]);
        let (mut validation, mut namespaces) = parse(&files, "shops").unwrap();
        let components = json!({"shops": {"0": "exporters/otlp\n", "1": "exporters/otlp\nexporters/kafka\n"}});
        let (agents, components) = (from_value(json!(self.agents)).unwrap(), from_value(components).unwrap());
        let mut change =
            ClusterChange { agents, components, revisions: self.revisions.clone(), ..ClusterChange::default() };
        let stored = StoredNamespace { objects: self.objects.clone(), unreadable: self.unreadable.clone() };
        validation.diagnostics = stored.overlay("shops", namespaces.remove("shops").unwrap(), &mut change).unwrap();
        let now = TIME.parse().unwrap();
        let fleets = forecast(&change, now)
            .iter()
            .map(|(edit, result)| view::describe(edit, result, &validation, now))
            .collect();
        (change, PlanReport { validation, notes: Vec::new(), fleets: Some(fleets) })
    }

    fn expect(&self, files: &[Value], code: u8, parts: &[&str]) {
        let report = self.change(files).1;
        let text = report.render(PlanFormat::Text).to_string();
        assert_contains(&text, parts);
        assert!(report.exit_code() == code && !text.to_lowercase().contains("canary"), "{text}");
    }
}

#[test]
fn shows_receivers_steps_and_keys_of_a_fleet_that_is_not_in_the_files() {
    let cluster = ClusterInMemory::new();
    cluster.expect(&[fleet("edge"), base(OLD)], 0, &["0 fleets affected"]);
    let (steps, key) = ("then 2, 10, 20; about 4 min", "~ exporters.otlp.endpoint: old:4317 → new:4317");
    cluster.expect(&[base(NEW)], 0, &["20 agents get a new", "first step: 1 agent (host-", steps, key]);
    let lacking = "2 agents lack exporter kafka (otelcol): host-0, host-1";
    cluster.expect(
        &[base("exporters: {kafka: {}}")],
        1,
        &["18 agents get", lacking, "+ exporters.kafka: {}", "- exporters.otlp"],
    );
    cluster.expect(&[base("{")], 1, &["f:1: error: RemoteConfig base"]);
}

#[test]
fn templates_and_selectors_decide_for_each_agent() {
    let (cluster, ring) = (ClusterInMemory::new(), |ring| json!({"matchAttributes": {"ring": ring}}));
    let in_ring = template(&OLD.replace("old", "{{ 'new' if agent.attributes.ring == '0' else 'old' }}"));
    cluster.expect(
        std::slice::from_ref(&in_ring),
        0,
        &["2 agents get a new configuration, 18 keep", "old:4317 → new:4317"],
    );
    cluster.expect(
        &[template("a: {{ agent.attributes.zone }}")],
        1,
        &["20 agents cannot get it (host-0, host-1, host-2, …)"],
    );
    let selective = with(fleet("edge"), "spec remoteConfigs", json!([{"name": "base", "selector": ring("1")}]));
    cluster.expect(
        &[selective, base(NEW)],
        0,
        &["18 agents get", "+ remoteConfigs.base.selector.matchAttributes.ring: 1"],
    );
    let other_ring = with(fleet("edge"), "spec rollout steps", json!([{"selector": ring("1")}, {"agents": "100%"}]));
    cluster.expect(&[other_ring, in_ring], 1, &["first step matches no connected agent"]);
}

const PIPELINES: &str = "receivers: {otlp: }\nexporters: {otlp: , otlp/2: }\nservice:\n  pipelines:\n    \
    logs: {receivers: [otlp], exporters: [otlp, otlp/2]}\n    traces: {receivers: [otlp], exporters: [otlp]}\n";

#[test]
fn lost_exporter_is_a_warning_that_fails_only_a_strict_plan() {
    let cluster = ClusterInMemory::running(&[fleet("edge"), base(PIPELINES)]);
    for (old, new, warning) in [
        ("[otlp, otlp/2]", "[otlp]", Some("warning: the pipeline logs loses the exporter otlp/2")),
        ("traces:", "metrics:", Some("warning: the pipeline traces goes away")),
        ("exporters: [otlp]", "exporters: [otlp, otlp/2]", None),
    ] {
        let files = [base(&PIPELINES.replace(old, new))];
        cluster.expect(&files, 0, warning.as_slice());
        let mut report = cluster.change(&files).1;
        report.validation.strictness = Strictness::WarningsFail;
        assert_eq!(report.exit_code(), u8::from(warning.is_some()), "{new}");
    }
}

#[test]
fn shows_each_warning_once_also_for_a_remote_config_that_is_not_in_the_files() {
    let other = |body| {
        with(with(base(body), "metadata name", json!("other")), "spec files", json!([{"name": "b", "body": body}]))
    };
    let edge = with(fleet("edge"), "spec remoteConfigs", json!([{"name": "base"}, {"name": "other"}]));
    let cluster =
        ClusterInMemory::running(&[edge, base(&PIPELINES.replace(", otlp/2: ", "")), other("exporters: {otlp/2: }")]);
    let text = cluster.change(&[other("exporter: {otlp/2: }")]).1.render(PlanFormat::Text).to_string();
    assert_contains(
        &text,
        &["f:1: warning: RemoteConfig other: ", "  warning: RemoteConfig base, file \"a\": line 5: "],
    );
    assert_eq!(text.matches("warning: ").count(), 2, "{text}");
}

#[test]
fn offline_agents_are_in_no_step_and_unknown_components_are_no_failure() {
    let mut cluster = ClusterInMemory::new();
    cluster.agents[0]["status"]["conditions"][0]["status"] = json!("False");
    cluster.agents[1]["status"]["availableComponents"] = Value::Null;
    cluster.expect(&[base(NEW)], 0, &["1 agent gets the change later", "10, 19;", "of 1 agent are unknown: host-1"]);
    cluster.agents.truncate(1);
    cluster.expect(&[base(NEW)], 0, &["the rollout waits"]);
}

#[test]
fn selectors_and_priorities_move_agents() {
    let mut cluster = ClusterInMemory::new();
    let ring = |name| with(fleet(name), "spec selector matchAttributes ring", json!("0"));
    cluster.expect(&[ring("edge")], 0, &["18 agents leave for no fleet"]);
    cluster.expect(&[ring("core")], 0, &["shops/core   new fleet → ", "1 fleet affected"]);
    let exported = with(ring("core"), "metadata creationTimestamp", json!("2020-01-01T00:00:00Z"));
    cluster.expect(&[exported], 0, &["1 fleet affected"]);
    cluster.expect(&[with(fleet("edge"), "spec enrollment approval", json!("Manual"))], 0, &["approval changes"]);
    let moves =
        ["0 agents get a new configuration, 2 keep", "2 agents join from shops/edge", "2 agents leave for shops/core"];
    cluster.expect(&[with(ring("core"), "spec priority", json!(1))], 0, &moves);
    cluster = ClusterInMemory::running(&[ring("edge"), base(OLD)]);
    cluster.agents[2]["status"]["fleet"] = Value::Null;
    cluster.expect(&[fleet("edge")], 0, &["1 agent joins from no fleet", "1 agent gets an existing revision"]);
}

#[test]
fn pause_freeze_and_pin_stay_unless_the_files_had_set_them() {
    let current = ClusterInMemory::new().objects[0]["status"]["currentRevision"].clone();
    for (path, value, code, expected) in [
        ("spec rollout paused", json!(true), 0, "waits: the rollout is paused\n  20 agents get"),
        ("metadata annotations opamp.dev/freeze-until", json!("2027-01-02"), 0, "waits: new rollouts are frozen"),
        ("spec revision", current, 0, "unpin edge -n shops\n  0 agents get"),
        ("spec revision", json!("0000000000"), 1, "does not keep"),
    ] {
        let (mut cluster, files) = (ClusterInMemory::new(), [fleet("edge"), base(NEW)]);
        cluster.objects[0] = with(cluster.objects[0].clone(), path, value);
        cluster.expect(&files, code, &[expected]);
        let fields = with(json!({"f:spec": {"f:selector": {}}}), &format!("f:{}", path.replace(' ', " f:")), json!({}));
        cluster.objects[0]["metadata"]["managedFields"] = json!([{"fieldsV1": fields}]);
        cluster.expect(&files, 0, &["NotObserved\n  20 agents get"]);
    }
}

#[test]
fn considers_a_running_or_stopped_rollout() {
    let mut cluster = ClusterInMemory::new();
    let change = cluster.change(&[base(NEW)]).0;
    let started = forecast(&change, Timestamp::UNIX_EPOCH).remove(0).1;
    (cluster.objects[0]["status"], cluster.objects[1]) = (json!(started.status), base(NEW));
    cluster.objects[0]["status"]["rollout"]["phase"] = json!("RolledBack");
    cluster.expect(&[with(fleet("edge"), "spec priority", json!(1))], 0, &["stays stopped", "  0 agents get"]);
    cluster.expect(&[base(OLD)], 0, &["  0 agents get"]);
    cluster.expect(&[base("a: 1")], 0, &["is a Secret that you cannot read; the plan assumes", "20 agents get a new"]);
    cluster.revisions = started.revisions.unwrap().into();
    cluster.objects[0]["status"]["rollout"] =
        json!({"phase": "Progressing", "internal": {"threshold": "All", "epoch": 7}});
    cluster.expect(&[base("a: 1")], 0, &["20 agents get an existing revision", "first step: 1 agent"]);
}

#[test]
fn hides_secrets_and_says_when_it_cannot_read_them() {
    let values = json!([{"name": "key", "valueFrom": {"secretKeyRef": {"name": "backend", "key": "key"}}}]);
    let config =
        |rest| with(template(&format!("a: '{{{{ values.key | upper }}}}'\n{rest}")), "spec values", values.clone());
    let mut cluster = ClusterInMemory::running(&[fleet("edge"), config("password: canary-1"), secret("canary-2")]);
    cluster.expect(&[secret("canary-3")], 0, &["20 agents get", "values.key: [redacted] → [redacted]"]);
    cluster.expect(
        &[config("password: canary-4\nb: http://u:canary@host")],
        0,
        &["~ password: [redacted] → [redacted]"],
    );
    cluster.expect(&[with(secret("x"), "sops", json!({}))], 0, &["it is encrypted", "0 fleets affected"]);
    cluster.objects.pop();
    cluster.expect(
        &[config(""), with(fleet("edge"), "spec priority", json!(1))],
        1,
        &["Secret backend does not exist"],
    );
    cluster.unreadable.insert((SourceKind::Secret, "backend".into()));
    cluster.expect(&[config("")], 0, &["→ a new revision", "20 agents get a new configuration", "- password"]);
    cluster.expect(&[config("password: canary-1")], 0, &["0 fleets affected"]);
}

#[test]
fn notices_a_reference_to_another_secret_or_key_without_reading_it() {
    let config = |name: &str, key: &str| {
        let values = json!([{"name": "key", "valueFrom": {"secretKeyRef": {"name": name, "key": key}}}]);
        with(template("a: '{{ values.key }}'"), "spec values", values)
    };
    let mut cluster = ClusterInMemory::running(&[fleet("edge"), config("backend", "key"), secret("canary")]);
    cluster.objects.pop();
    cluster.unreadable.extend(["backend", "other"].map(|name| (SourceKind::Secret, name.into())));
    cluster.expect(&[config("backend", "key")], 0, &["0 fleets affected"]);
    cluster.expect(&[config("other", "key")], 0, &["20 agents get a new configuration"]);
    cluster.expect(&[config("backend", "other")], 0, &["20 agents get a new configuration"]);
}

#[test]
fn settings_reach_the_agents_that_accept_them() {
    let headers = json!([{"name": "A", "valueFrom": {"secretKeyRef": {"name": "backend", "key": "key"}}}]);
    let settings =
        |url| object("ConnectionSettings", "own", &json!({"ownLogs": {"endpoint": url, "headers": headers}}));
    let edge = with(fleet("edge"), "spec connectionSettings name", json!("own"));
    let mut cluster = ClusterInMemory::running(&[edge, base(OLD), settings("https://a/v1/logs"), secret("canary-1")]);
    cluster.agents[0]["status"]["capabilities"] = json!(["ReportsOwnLogs"]);
    cluster.expect(&[secret("canary-2")], 0, &["1 agent gets only new settings", "only step: 1 agent"]);
    cluster.expect(&[secret("canary\n")], 1, &["error: ConnectionSettings own: header A"]);
    cluster.objects.pop();
    cluster.unreadable.insert((SourceKind::Secret, "backend".into()));
    cluster.expect(&[settings("https://b/v1/logs")], 0, &["1 agent gets only new settings", "logs → https://b"]);
    cluster.expect(&[secret("canary-1")], 0, &["Secret backend: you may not get it", "  0 agents get"]);
}

#[test]
fn finds_agents_without_an_artifact() {
    let mut cluster = ClusterInMemory::new();
    cluster.agents[..3].iter_mut().for_each(|agent| agent["status"]["capabilities"] = json!(["AcceptsPackages"]));
    let artifact =
        json!({"selector": {"matchAttributes": {"ring": "0"}}, "url": "https://a/b", "sha256": "0".repeat(64)});
    let package = object("AgentPackage", "tool", &json!({"type": "Addon", "version": "2", "artifacts": [artifact]}));
    let files = [with(fleet("edge"), "spec packages", json!([{"name": "tool"}])), package];
    cluster.expect(
        &files,
        1,
        &["2 agents get only", "(host-2): AgentPackage tool has no artifact", "+ packages[0].version: 2"],
    );
}

#[test]
fn agents_cannot_inject_markup_or_commands() {
    let mut cluster = ClusterInMemory::new();
    cluster.agents[0]["status"]["attributes"]["identifying"]["host.name"] = json!("\n```\n::stop::%0A##[x]\x1b");
    let report = cluster.change(&[base("exporters: {kafka: {}}")]).1;
    let [github, markdown] = [PlanFormat::Github, PlanFormat::Markdown].map(|it| report.render(it).to_string());
    assert_contains(&github, &["\n::error title=opamp plan::shops/edge", r"\n```\n::stop::%250A##\[x]\u{1b}"]);
    assert_eq!(
        markdown.lines().filter(|line| line.trim().starts_with(['`', ':'])).collect::<Vec<_>>(),
        ["```text", "```"]
    );
    assert!(markdown.starts_with("### Plan: 1 fleet affected, 1 would fail\n"), "{markdown}");
}

#[tokio::test]
async fn plan_fails_and_names_a_stored_fleet_that_it_cannot_decode() {
    let late = json!("9999-12-31T23:59:59Z");
    let files =
        BTreeMap::from([("edge.json".into(), fleet("edge").to_string()), ("base.json".into(), base(OLD).to_string())]);
    let arguments = PluginArguments::parse_from(["kubectl-opamp", "status"]);
    for (path, value) in [("metadata deletionTimestamp", late), ("spec remoteConfigs", json!("not a list"))] {
        let server = ApiServer::with_kinds(crds::all());
        let held = with(fleet("edge"), "metadata finalizers", json!(["example.com/hold"]));
        server.put("agentfleets", with(held, path, value));

        let error = plan(&files, &Cluster::new(server.client(), &arguments.cluster)).await.err().expect(path);
        assert_contains(&error, &["AgentFleet edge -n shops cannot be decoded"]);
    }
}
