//! A real collector under the OpAMP supervisor, set up with what the docs say.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{
    Condition, Kind, Scenario, Supervisor, fleet, remote_config, resources::text, supervisor::Report, wait_for,
};

/// The supervisor starts its collector twice, and reports a configuration as applied 5 s after the second start.
const REPORTED: Duration = Duration::from_secs(60);
/// How soon the status must show what the supervisor has reported.
const SHOWN: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn collector_set_up_as_in_the_readme_applies_the_sample_configuration() {
    let scenario = Scenario::begin("readme").await;
    let operator = scenario.operator().await;
    scenario.apply_samples();
    scenario.fleet_is_ready("edge", REPORTED).await;
    let supervisor = Supervisor::start(&scenario.folder, operator.listen, None).await;

    let report = supervisor.report_after("", REPORTED).await;
    assert!(report.is_applied(), "{report:?}");
    agent_shows(&scenario, &report).await;
    scenario.fleet_counts("edge", &[("matched", 1), ("upToDate", 1)], SOON).await;
    scenario.condition((Kind::Fleet, "edge"), ("Ready", "True", "Completed"), SOON).await;

    let agent = &scenario.list(Kind::Agent).await[0];
    assert_eq!(agent["status"]["availableComponents"]["count"], 5 + 13, "sections and components of collector/main.go");
    scenario.patch(Kind::Fleet, "edge", json!({"spec": {"rollout": {"failurePolicy": "Pause"}}})).await;
    let files = json!([{"name": "base.yaml", "body": "exporters: {nosuch: {}}"}]);
    scenario.patch(Kind::RemoteConfig, "base", json!({"spec": {"files": files}})).await;
    let missing = ("ConfigApplied", "False", "ComponentMissing");
    let missing = scenario.condition((Kind::Agent, &text(&agent["metadata"]["name"])), missing, SOON).await;
    assert_eq!(missing.message, "exporter nosuch is not built into this collector (otelcol-contrib 0.149.0)");
    scenario.condition((Kind::Fleet, "edge"), ("Stalled", "True", "RolloutHalted"), SOON).await;
    assert_eq!(supervisor.report_after("", SOON).await.hash, report.hash, "the supervisor has received nothing");
}

/// A unique text.
const SECRET: &str = "canary-8d41f7c3aa";
/// A setting of an exporter, and what the collector says about it if it is wrong.
const EDITS: [(&str, Option<&str>); 5] = [
    ("timeout: 5s", None),
    ("endpont: http://127.0.0.1:1", Some("has invalid keys: endpont")),
    ("timeout: 6s", None),
    ("compression: canary-8d41f7c3aa", Some("unsupported compression type")), // it quotes the secret
    ("timeout: 7s", None),
];

fn exporter_with(setting: &str) -> String {
    format!(
        "exporters:\n  otlphttp:\n    endpoint: http://127.0.0.1:1\n    headers: {{x-token: {SECRET}}}\n    {setting}\n"
    )
}

/// The port is a free one, and the collector's own metrics take none.
pub fn pipeline_to(exporter: &str) -> Value {
    let body = format!(
        "receivers:\n  otlp: {{protocols: {{http: {{endpoint: '127.0.0.1:0'}}}}}}\nservice:\n  telemetry: {{metrics: {{level: none}}}}\n  pipelines:\n    traces: {{receivers: [otlp], exporters: [{exporter}]}}\n"
    );
    remote_config("pipeline").for_collectors().file("pipeline.yaml", &body).build()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_collectors_result_within_5_seconds_of_its_report() {
    let scenario = Scenario::begin("edits").await;
    let operator = scenario.operator().await;
    scenario.apply_secret("exporter", "exporter.yaml", &exporter_with("timeout: 4s"));
    scenario.apply(&[
        pipeline_to("otlphttp"),
        remote_config("exporter")
            .for_collectors()
            .file_from_secret("exporter.yaml", "exporter", "exporter.yaml")
            .build(),
        fleet("edge").selecting("service.name", "otelcol-contrib").offering(&["pipeline", "exporter"]).build(),
    ]);
    let local_file = Some("exporters: {debug/local: {}}");
    let supervisor = Supervisor::start(&scenario.folder, operator.listen, local_file).await;
    let mut report = supervisor.report_after("", REPORTED).await;

    for (setting, fault) in EDITS {
        println!("edit: {setting}");
        scenario.apply_secret("exporter", "exporter.yaml", &exporter_with(setting));
        report = supervisor.report_after(&report.hash, REPORTED).await;
        assert_eq!(report.is_applied(), fault.is_none(), "{report:?}");
        agent_shows(&scenario, &report).await;
        match fault {
            None => wait_until_ready(&scenario).await,
            Some(fault) => assert_fault_is_reported(&scenario, fault).await,
        }
    }

    println!("edit: an exporter that only a file on the collector's machine defines");
    scenario.apply(&[pipeline_to("debug/local")]);
    report = supervisor.report_after(&report.hash, REPORTED).await;
    assert!(report.is_applied(), "{report:?}");
    let ready = scenario.condition((Kind::Fleet, "edge"), ("Ready", "True", "Completed"), SOON).await;
    assert!(ready.message.contains("debug/local"), "{ready:?}");
}

/// Waits until the only Agent says what the supervisor has reported.
async fn agent_shows(scenario: &Scenario, report: &Report) {
    let expected = if report.is_applied() { ("True", "Applied") } else { ("False", "ConfigFailed") };
    wait_for(&format!("the Agent shows {report:?}"), SHOWN, async || {
        let agents = scenario.list(Kind::Agent).await;
        let [agent] = &agents[..] else { return Err(format!("{} Agents", agents.len())) };
        let config = Condition::of(agent, "ConfigApplied");
        // A collector that refuses a configuration runs on with the previous one.
        let shown = config.is(expected.0, expected.1) && Condition::of(agent, "Healthy").status == "True";
        if shown { Ok(()) } else { Err(agent["status"].to_string()) }
    })
    .await;
}

async fn wait_until_ready(scenario: &Scenario) {
    scenario.fleet_is_ready("edge", SOON).await;
    scenario.condition((Kind::RemoteConfig, "exporter"), ("Ready", "True", "Valid"), SOON).await;
}

fn warnings(scenario: &Scenario) -> Vec<Value> {
    let arguments = ["-n", &scenario.namespace, "get", "events", "--field-selector=type=Warning", "-o", "json"];
    let list: Value = serde_json::from_str(&scenario.cluster.kubectl(&arguments, "")).expect("kubectl prints JSON");
    list["items"].as_array().expect("a list").clone()
}

async fn assert_fault_is_reported(scenario: &Scenario, fault: &str) {
    let stalled = scenario.condition((Kind::Fleet, "edge"), ("Stalled", "True", "RolloutHalted"), SOON).await;
    for part in ["'exporters'", r#""otlphttp""#, fault] {
        assert!(stalled.message.contains(part), "the message has {part}: {stalled:?}");
    }
    scenario.condition((Kind::Fleet, "edge"), ("Ready", "False", "RolloutHalted"), SOON).await;
    scenario.condition((Kind::RemoteConfig, "exporter"), ("Stalled", "True", "AgentsFailed"), SOON).await;

    let is_of_fault =
        |event: &Value| event["involvedObject"]["kind"] == "AgentFleet" && text(&event["message"]).contains(fault);
    // The operator writes the event after the status.
    let events = wait_for("an event names the fault", SOON, async || {
        let events = warnings(scenario);
        if events.iter().any(is_of_fault) { Ok(events) } else { Err(format!("{events:?}")) }
    })
    .await;
    let of_fault = events.iter().filter(|event| is_of_fault(event));
    assert_eq!(of_fault.map(|event| text(&event["reason"])).collect::<Vec<_>>(), ["RolloutHalted"], "one event");

    let objects = [scenario.list(Kind::Agent).await, scenario.list(Kind::Fleet).await, events].concat();
    assert!(!Value::from(objects).to_string().contains(SECRET), "no object contains the secret");
}
