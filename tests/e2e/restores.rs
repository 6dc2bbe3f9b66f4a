//! The page "Back up and restore", as it is written, with a real garbage collector.

use std::{process::Command, time::Duration};

use serde_json::{Value, json};

use crate::{
    harness::{Kind, Operator, Reached, Scenario, Swarm, fleet, resources::text, swarm::agents, system, wait_for},
    rollouts::{offer, reason},
};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs the commands in a section of the page, with the namespaces of the test.
fn follow(scenario: &Scenario, section: &str, block: usize) {
    let page = include_str!("../../docs/tasks/back-up-and-restore.md");
    let (_, text) = page.split_once(&format!("\n## {section}\n")).expect("the page has this section");
    let script =
        text.split("```sh\n").nth(block + 1).and_then(|rest| rest.split("```").next()).expect("and this block");
    let script = script.replace(" opamp-system ", &format!(" {} ", scenario.system));
    let script = script.replace(" telemetry ", &format!(" {} ", scenario.namespace));
    let kubectl = format!("kubectl() {{ '{}' \"$@\"; }}", scenario.cluster.kubectl.display());
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", &format!("{kubectl}\n{script}")]);
    command.current_dir(&scenario.folder).env("KUBECONFIG", &scenario.cluster.kubeconfig);
    system::run(command, "").unwrap_or_else(|error| panic!("{script}: {error}"));
}

fn manifest() -> Value {
    let steps = json!({"steps": [{"agents": 1}, {"agents": "100%"}]});
    fleet("old").selecting("service.name", "edge").offering(&["base"]).rolling_out(steps).build()
}

/// Returns five agents whose fleet has rolled a bad edit back twice. The command `retry` is still in its annotation.
async fn rolled_back(scenario: &Scenario, operator: &Operator) -> Swarm {
    offer(scenario, "version: good");
    scenario.apply(&[manifest()]);
    let swarm = agents(5, "edge").with("-refuse", "bad").start(&operator.websocket());
    reason(scenario, "Completed").await;
    scenario.fleet_counts("old", &[("upToDate", 5)], LIMIT).await;
    offer(scenario, "version: bad");
    reason(scenario, "RolledBack").await;
    // A replica that sees the rollback only together with the retry would not offer the return.
    swarm.at_least(1, Reached { offers: 3, ..Reached::default() }, LIMIT).await;
    scenario.fleet_counts("old", &[("upToDate", 5)], LIMIT).await;
    let retry = format!("retry-{}", attempt(scenario).await);
    scenario.patch(Kind::Fleet, "old", json!({"metadata": {"annotations": {"opamp.dev/rollout": retry}}})).await;
    swarm.at_least(1, Reached { offers: 5, ..Reached::default() }, LIMIT).await;
    history_is_written(scenario).await;
    swarm
}

async fn attempt(scenario: &Scenario) -> String {
    text(&scenario.get(Kind::Fleet, "old").await.expect("the fleet exists")["status"]["rollout"]["attempt"])
}

async fn history_is_written(scenario: &Scenario) {
    wait_for("the history has the rollback", LIMIT, async || {
        let template = r#"go-template={{index .data "history.json" | base64decode}}"#;
        let history = kubectl(scenario, &["get", "secret", "opamp-history-old", "-o", template]);
        let status: Value = serde_json::from_str(&history).expect("the history is JSON");
        let is_latest = history.contains(&attempt(scenario).await);
        if is_latest && status["rollout"]["phase"] == "RolledBack" { Ok(()) } else { Err(history) }
    })
    .await;
}

fn kubectl(scenario: &Scenario, arguments: &[&str]) -> String {
    scenario.cluster.kubectl(&[&["-n", &scenario.namespace], arguments].concat(), "")
}

/// Checks that the fleet is where it was, that it offers the good revision to a new agent, and nothing to the others.
async fn assert_nothing_is_lost(scenario: &Scenario, operator: &Operator, swarm: &Swarm, last_attempt: &str) {
    reason(scenario, "RolledBack").await;
    let newcomer = agents(1, "edge").seed("new").start(&operator.websocket());
    newcomer.all(Reached::running("good"), LIMIT).await;
    scenario.fleet_counts("old", &[("upToDate", 6)], LIMIT).await;
    assert_eq!(attempt(scenario).await, last_attempt);
    // The good revision for each, and twice the bad one and the return.
    assert_eq!(swarm.summary().await.offers, 5 + 2 * 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_without_status_keeps_a_rollback_and_repeats_no_command() {
    let scenario = Scenario::begin("restore").await;
    let mut operator = scenario.operator().await;
    let swarm = rolled_back(&scenario, &operator).await;
    let last_attempt = attempt(&scenario).await;
    follow(&scenario, "Back up", 0);

    operator.kill().await;
    kubectl(&scenario, &["delete", "agentfleets,remoteconfigs,agents,secrets", "--all"]);
    scenario.cluster.kubectl(&["-n", &scenario.system, "delete", "secrets,leases", "--all"], "");
    follow(&scenario, "Restore", 0);
    let operator = operator.revive().await;
    follow(&scenario, "Restore", 1);

    assert_nothing_is_lost(&scenario, &operator, &swarm, &last_attempt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fleet_that_is_created_again_continues_with_its_history() {
    let scenario = Scenario::begin("recreate").await;
    let operator = scenario.operator().await;
    let swarm = rolled_back(&scenario, &operator).await;
    let last_attempt = attempt(&scenario).await;

    // In the foreground, the deletion ends only after the garbage collector has done its work.
    kubectl(&scenario, &["delete", "agentfleet", "old", "--cascade=foreground"]);
    scenario.apply(&[manifest()]);
    assert_nothing_is_lost(&scenario, &operator, &swarm, &last_attempt).await;

    kubectl(&scenario, &["delete", "agentfleet", "old"]);
    follow(&scenario, "A deleted fleet", 0);
    assert!(!kubectl(&scenario, &["get", "secrets", "-o", "name"]).contains("-old"));
}
