//! Content from a Secret appears only at the agents.

use std::time::Duration;

use serde_json::json;

use super::enrollment::{TOKEN, apply_fleet, renewed};
use crate::harness::{
    Condition, Kind, Operator, Reached, Scenario, changes::events, fleet, forge, remote_config, swarm::agents, wait_for,
};

const SOON: Duration = Duration::from_secs(10);
/// A unique text.
const CANARY: &str = "canary-7d1f0c55e2";

/// All texts that users or monitoring can see.
pub(super) async fn visible_texts(scenario: &Scenario, operator: &Operator) -> Vec<(String, String)> {
    let mut texts = vec![("log".to_owned(), operator.log()), ("metrics".to_owned(), operator.metrics().await)];
    for kind in [Kind::Fleet, Kind::RemoteConfig, Kind::ConnectionSettings, Kind::Agent] {
        for object in scenario.list(kind).await {
            texts.push((format!("{kind:?}"), object.to_string()));
        }
    }
    for namespace in [&scenario.namespace, &scenario.system] {
        texts.extend(events(&scenario.client, namespace).await.into_iter().map(|event| ("event".to_owned(), event)));
        let others = ["-n", namespace, "get", "connectionsettings,configmaps,leases,events", "-o", "json"];
        texts
            .push(("ConnectionSettings, ConfigMaps, Leases, Events".to_owned(), scenario.cluster.kubectl(&others, "")));
    }
    texts
}

async fn assert_canary_is_hidden(scenario: &Scenario, operator: &Operator, case: &str) {
    assert_hidden(scenario, operator, case, &[CANARY]).await;
}

async fn assert_hidden(scenario: &Scenario, operator: &Operator, case: &str, canaries: &[&str]) {
    for (place, text) in visible_texts(scenario, operator).await {
        for (number, canary) in canaries.iter().enumerate() {
            if let Some(at) = text.find(canary) {
                let before: String = text[..at].chars().rev().take(200).collect();
                panic!("{case}: canary {number} appears in {place}: …{}…", before.chars().rev().collect::<String>());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_content_appears_in_no_log_event_status_or_metric() {
    let scenario = Scenario::begin("canary").await;
    let operator = scenario.operator_with(&["--log-level", "trace"]).await;
    let good = format!("exporters:\n  otlp:\n    headers: {{authorization: \"{CANARY}\"}}\n");
    scenario.apply_secret("backend", "backend.yaml", &good);
    scenario.apply(&[
        remote_config("base").for_collectors().file_from_secret("backend.yaml", "backend", "backend.yaml").build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
    let honest = agents(2, "edge").seed("honest").start(&operator.websocket());
    // First, because a failure halts the rollout.
    honest.all(Reached::running(CANARY), SOON).await;
    // It quotes what it does not like, as careless agents do.
    let careless = agents(2, "edge").seed("careless").with("-refuse", CANARY).start(&operator.websocket());
    careless.all(Reached::failed(), SOON).await;
    scenario.fleet_counts("edge", &[("upToDate", 2), ("failed", 2)], SOON).await;
    assert_canary_is_hidden(&scenario, &operator, "applied and refused").await;

    for (case, body, reason) in [
        ("YAML that does not parse", format!("exporters:\n  otlp: {{ {CANARY}\n - ]{CANARY}"), "InvalidYaml"),
        ("a duplicate key", format!("{CANARY}: 1\n{CANARY}: 2\n"), "InvalidYaml"),
    ] {
        // Otherwise the condition of the previous case would end the wait.
        scenario.apply_secret("backend", "backend.yaml", &good);
        wait_for("the YAML is valid", SOON, async || {
            let base = scenario.get(Kind::RemoteConfig, "base").await.ok_or("no such RemoteConfig")?;
            if Condition::of(&base, "Stalled").reason == reason { Err(base["status"].to_string()) } else { Ok(()) }
        })
        .await;
        scenario.apply_secret("backend", "backend.yaml", &body);
        scenario.condition((Kind::RemoteConfig, "base"), ("Stalled", "True", reason), SOON).await;
        assert_canary_is_hidden(&scenario, &operator, case).await;
    }
    let template = format!("{{{{ agent.attributes[\"{CANARY}\"] }}}} {CANARY}");
    scenario.apply_secret("backend", "backend.yaml", &template);
    let templated = remote_config("base").templated().file_from_secret("backend.yaml", "backend", "backend.yaml");
    scenario.apply(&[templated.build()]);
    let uid = &honest.uids().await[0];
    scenario.condition((Kind::Agent, uid), ("ConfigApplied", "False", "TemplateFailed"), SOON).await;
    assert_canary_is_hidden(&scenario, &operator, "a template that fails").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn template_value_reaches_agents_but_is_redacted_in_errors() {
    let scenario = Scenario::begin("values").await;
    let operator = scenario.operator_with(&["--log-level", "trace"]).await;
    let body = "exporters:\n  otlphttp: {headers: {Authorization: \"Bearer {{ values.token }}\"}}\n";
    let config = remote_config("base").for_collectors().templated().file("backend.yaml", body);
    scenario.apply_secret("backend", "token", CANARY);
    scenario.apply(&[
        config.value_from_secret("token", "backend", "token").build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
    let honest = agents(1, "edge").seed("honest").start(&operator.websocket());
    let quoted = format!("otlphttp: {{headers: {{Authorization: \"Bearer {CANARY}\"}}}}");
    // First, because a failure halts the rollout.
    honest.all(Reached::running(&quoted), SOON).await;
    let careless = agents(1, "edge").seed("careless").with("-refuse", &quoted).start(&operator.websocket());
    let uid = &careless.uids().await[0];
    let failed = scenario.condition((Kind::Agent, uid), ("ConfigApplied", "False", "ConfigFailed"), SOON).await;
    let expected = r#""otlphttp: {headers: {Authorization: \"Bearer [redacted]\"}}""#;
    assert!(failed.message.contains(expected), "{failed:?}");

    scenario.apply_secret("backend", "token", &format!("{CANARY}-rotated"));
    honest.all(Reached::running(&format!("{CANARY}-rotated")), SOON).await;
    assert_canary_is_hidden(&scenario, &operator, "a value").await;
}

/// The second line of a key in PEM, which is the first with secret bits.
fn first_secret_line(key: &str) -> &str {
    key.lines().nth(1).expect("a key has lines")
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_appear_in_no_log_event_status_or_metric() {
    let scenario = Scenario::begin("credentials").await;
    let operator = scenario.tls_replica("replica-0", &["--log-level", "trace"]).await;
    apply_fleet(&scenario, &operator.websocket(), "Automatic", &json!({"duration": "1h", "renewBefore": "20m"}));
    scenario.apply_secret("header", "value", CANARY);
    scenario.apply(&[json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "ConnectionSettings", "metadata": {"name": "edge"},
        "spec": {"opamp": {
            "endpoint": operator.websocket(), "certificate": {"source": "Issued"}, "heartbeatInterval": "5s",
            "headers": [{"name": "X-Canary", "valueFrom": {"secretKeyRef": {"name": "header", "key": "value"}}}],
        }},
    })]);
    let (ca, bearer) = (scenario.ca().await, format!("Bearer {TOKEN}"));
    let guess = "Bearer a-guess-that-is-not-a-token-0123456789";
    let guesser = agents(1, "edge").seed("guesser").trusting(&ca).header("Authorization", guess);
    let guesser = guesser.start(&operator.websocket());
    guesser.all(Reached { failures: 1, ..Reached::default() }, SOON).await;
    let swarm = agents(1, "edge").trusting(&ca).header("Authorization", &bearer).asking_for_certificates();
    let swarm = swarm.start(&operator.websocket());
    swarm.all(Reached::certified(), SOON * 2).await;
    let uid = swarm.uids().await.remove(0);
    renewed(&scenario, &swarm, &uid, "", SOON).await;

    let [authority] = forge::secret(&scenario, "opamp-ca", ["tls.key"]);
    let [server] = forge::secret(&scenario, "opamp-server-tls", ["tls.key"]);
    let agent = swarm.identity(0).await.key;
    let canaries = [
        CANARY,
        TOKEN,
        "a-guess-that-is-not",
        first_secret_line(&authority),
        first_secret_line(&server),
        first_secret_line(&agent),
    ];
    assert_hidden(&scenario, &operator, "enrolled, certified and guessed at", &canaries).await;
}
