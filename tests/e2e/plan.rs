//! Compares `kubectl opamp plan` with what happens when the files are applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    harness::{
        Kind, Reached, Scenario, fleet, remote_config,
        resources::text,
        swarm::{Swarm, agents},
        wait_for,
    },
    plugin::Plugin,
};

const SOON: Duration = Duration::from_secs(120);
const EDGE: (Kind, &str) = (Kind::Fleet, "edge");

/// Adds an exporter for the agents of one ring.
fn base(ring: &str) -> Value {
    let body = "exporters:\n  debug: {}\n{% if agent.attributes.ring == 'RING' %}  kafka: {}\n{% endif %}";
    let mut config =
        remote_config("base").for_collectors().templated().file("a.yaml", &body.replace("RING", ring)).build();
    config["metadata"]["annotations"] = json!({"opamp.dev/commit": format!("ring-{ring}")});
    config
}

/// Plans `change.json` in a folder, which is also the home directory. Returns the exit code and the output.
async fn plan(folder: &Path, flags: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_opamp-operator")).with_file_name("kubectl-opamp"));
    command.args(["plan", "--agents", "-f", "change.json"]).args(flags).current_dir(folder);
    let output = command.env_clear().env("HOME", folder).output().await.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Writes the kubeconfig `reader` with the role from the docs, and `away` for a cluster that does not answer.
fn write_kubeconfigs(scenario: &Scenario) {
    let page = include_str!("../../docs/tasks/plan-in-a-pull-request.md");
    let role = page.split("```").nth(1).unwrap().trim_start_matches("yaml");
    let (cluster, namespace) = (&scenario.cluster, &scenario.namespace);
    cluster.kubectl(&["-n", namespace, "apply", "-f", "-"], role);
    let mut config: Value =
        cluster.kubectl(&["config", "view", "--minify", "--flatten", "-o", "json"], "").parse().unwrap();
    config["users"][0]["user"] =
        json!({"token": cluster.kubectl(&["-n", namespace, "create", "token", "opamp-plan"], "").trim()});
    config["contexts"][0]["context"]["namespace"] = json!(namespace);
    fs::write(scenario.folder.join("reader"), config.to_string()).unwrap();
    config["clusters"][0]["cluster"]["server"] = json!("https://127.0.0.1:1");
    fs::write(scenario.folder.join("away"), config.to_string()).unwrap();
}

/// Returns the agents in the plan's table that have this word in a column.
fn listed(plan: &str, column: usize, word: &str) -> BTreeSet<String> {
    let rows = plan.split_once("  AGENT ").unwrap().1.lines().take_while(|line| !line.is_empty());
    let rows = rows.map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row.get(column) == Some(&word)).map(|row| row[0].into()).collect()
}

/// Asks each agent what it runs.
async fn running(swarms: &[Swarm]) -> BTreeMap<String, String> {
    let mut running = BTreeMap::new();
    for swarm in swarms {
        for (index, uid) in swarm.uids().await.into_iter().enumerate() {
            running.insert(uid, swarm.running(index).await);
        }
    }
    running
}

async fn changed(swarms: &[Swarm], before: &BTreeMap<String, String>) -> BTreeSet<String> {
    running(swarms).await.into_iter().filter(|(uid, files)| before[uid] != *files).map(|(uid, _)| uid).collect()
}

async fn status(scenario: &Scenario) -> Value {
    scenario.get(EDGE.0, EDGE.1).await.unwrap()["status"].take()
}

fn failed(status: &Value) -> BTreeSet<String> {
    let failures = status["failures"].as_array().into_iter().flatten();
    failures.filter(|it| it["reason"] == "ComponentMissing").map(|it| text(&it["agent"])).collect()
}

/// Returns the plan of a user who can write nothing and read no Secret. An admin must get the same one.
async fn predict(scenario: &Scenario) -> String {
    let (folder, namespace) = (&scenario.folder, &scenario.namespace);
    write_kubeconfigs(scenario);
    fs::write(folder.join("change.json"), base("0").to_string()).unwrap();
    let prediction = wait_for("the components of all agents are known", SOON, async || {
        let (code, text) = plan(folder, &["--kubeconfig", "reader"]).await;
        if code == Some(1) && !text.contains("unknown") { Ok(text) } else { Err(text) }
    })
    .await;
    // The history is written after the status, and must not count as a write of the plan.
    wait_for("the history says that agents have run the revision", SOON, async || {
        let template = r#"go-template={{index .data "history.json" | base64decode}}"#;
        let arguments = ["-n", namespace, "get", "secret", "opamp-history-edge", "-o", template];
        let history = scenario.cluster.try_kubectl(&arguments, "")?;
        if history.contains(r#""outcome":"Completed""#) { Ok(()) } else { Err(history) }
    })
    .await;
    let columns = "-o=custom-columns=:.metadata.uid,:.metadata.generation,:.metadata.annotations,:.data";
    let objects =
        || scenario.cluster.kubectl(&["-n", namespace, "get", "agentfleets,remoteconfigs,agents,secrets", columns], "");
    let (before, admin) = (objects(), scenario.cluster.kubeconfig.to_str().unwrap());
    assert_eq!(plan(folder, &["--kubeconfig", admin, "-n", namespace]).await, (Some(1), prediction.clone()));
    assert_eq!(objects(), before, "a plan writes nothing");
    assert_eq!(plan(folder, &["--kubeconfig", "away"]).await.0, Some(2));
    assert!(matches!(plan(folder, &[]).await, (Some(0), text) if text.contains("No cluster is configured")));
    println!("{prediction}");
    prediction
}

#[tokio::test(flavor = "multi_thread")]
async fn predicts_the_revision_its_receivers_and_its_first_step() {
    let scenario = Scenario::begin("plan").await;
    let (operator, plugin) = (scenario.operator().await, Plugin(&scenario, &scenario.namespace));
    let strategy = json!({"maxFailures": "100%", "steps": [{"agents": 3, "soak": "Manual"}, {"agents": "100%"}]});
    scenario.apply(&[base("none"), fleet("edge").offering(&["base"]).rolling_out(strategy).build()]);
    scenario.fleet_is_ready(EDGE.1, SOON).await;
    let swarms = [(7, "0", "debug,kafka"), (2, "0", "debug"), (4, "1", "debug")].map(|(count, ring, exporters)| {
        let agents = agents(count, "edge").seed(&count.to_string()).attribute("ring", ring);
        agents.with("-exporters", exporters).start(&operator.websocket())
    });
    scenario.fleet_counts("edge", &[("upToDate", 13)], SOON).await;
    // A plan reads the Agents, which are written independently of the counters.
    scenario.agents_applied(13, &[&swarms[0].applied_hashes().await[0]], SOON).await;
    let (before, prediction) = (running(&swarms).await, predict(&scenario).await);

    plugin.prints("freeze --until 2999-01-01", 0, "edge frozen").await;
    plugin.prints("status", 0, "frozen until 2999").await;
    scenario.apply(&[base("0")]);
    scenario.condition((Kind::RemoteConfig, "base"), ("Ready", "False", "Frozen"), SOON).await;
    assert_eq!(running(&swarms).await, before);
    plugin.prints("unfreeze edge", 0, "edge unfrozen").await;

    scenario.condition(EDGE, ("Ready", "False", "AwaitingContinue"), SOON).await;
    wait_for("the first step has the predicted agents", SOON, async || {
        let reached = &changed(&swarms, &before).await | &failed(&status(&scenario).await);
        if reached.len() == 3 && reached == listed(&prediction, 1, "1") { Ok(()) } else { Err(format!("{reached:?}")) }
    })
    .await;
    plugin.prints("rollout continue edge", 0, "continued").await;
    swarms[0].all(Reached::running("kafka"), SOON).await;
    scenario.condition(EDGE, ("Ready", "True", "Completed"), SOON).await;
    scenario.fleet_counts("edge", &[("upToDate", 11), ("failed", 2)], SOON).await;
    let status = status(&scenario).await;
    assert!(prediction.contains(&format!(" → {}\n", text(&status["currentRevision"]))), "{status}");
    assert_eq!(changed(&swarms, &before).await, listed(&prediction, 3, "receives"));
    assert_eq!(failed(&status), listed(&prediction, 3, "lacks"));
    plugin.prints("rollout history edge", 0, "ring-0").await;
}
