//! The commands of `kubectl opamp`.

use std::{path::Path, process::Stdio, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

use crate::harness::{Kind, Load, Reached, Scenario, fleet, remote_config, resources::text, swarm::agents, wait_for};

const SOON: Duration = Duration::from_secs(60);

fn program(arguments: &str) -> Command {
    let path = Path::new(env!("CARGO_BIN_EXE_opamp-operator")).with_file_name("kubectl-opamp");
    assert!(path.exists(), "{} is missing; run: make plugin", path.display());
    let mut command = Command::new(path);
    command.args(arguments.split(' ')).current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    command
}

/// The plugin in a namespace of a test.
pub struct Plugin<'a>(pub &'a Scenario, pub &'a str);

impl Plugin<'_> {
    fn command(&self, arguments: &str) -> Command {
        let mut command = program(arguments);
        command.args(["-n", self.1, "--kubeconfig"]).arg(&self.0.cluster.kubeconfig);
        command
    }

    /// Repeats a command until it exits with this code and prints this text. Returns its standard output.
    pub async fn prints(&self, arguments: &str, code: i32, expected: &str) -> String {
        wait_for(&format!("`{arguments}` prints {expected:?} and exits with {code}"), SOON, async || {
            let output = self.command(arguments).output().await.unwrap();
            let all = String::from_utf8([&*output.stdout, &*output.stderr].concat()).unwrap();
            assert!(!all.contains('\x1b'), "{all:?}");
            if output.status.code() != Some(code) || !all.contains(expected) {
                return Err(format!("{}: {all}", output.status));
            }
            Ok(String::from_utf8(output.stdout).unwrap())
        })
        .await
    }

    /// Waits until `status --watch` shows a change that happens after its first output.
    async fn watches(&self, change: impl FnOnce(), expected: &str) {
        let mut watch = self.command("status -w").stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
        let mut next = async || timeout(SOON, lines.next_line()).await.unwrap().unwrap().unwrap();
        next().await;
        change();
        while !next().await.contains(expected) {}
    }
}

fn base(level: &str) -> Value {
    remote_config("base").file("a.yaml", &format!("level: {level}\n")).build()
}

#[tokio::test]
async fn plan_with_an_empty_kubeconfig_variable_checks_only_the_files() {
    let mut plan = program("plan -f config/quickstart.yaml");
    plan.env_clear().env("KUBECONFIG", "").env("HOME", "/nonexistent");

    let output = plan.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("No cluster is configured"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn freezes_all_namespaces_but_shortens_only_the_freeze_of_a_named_fleet() {
    // In the shared cluster, this would freeze the fleets of other tests.
    let scenario = Scenario::begin_alone("freeze", Load::Light).await;
    let plugin = Plugin(&scenario, &scenario.namespace);
    let namespaces = [&scenario.namespace, &scenario.system];
    for namespace in namespaces {
        scenario.cluster.kubectl(&["-n", namespace, "create", "-f", "-"], &fleet("edge").build().to_string());
    }
    for (command, code, output, years) in [
        ("freeze edge -A --until 2999-01-01", 2, "use -n instead of -A", ["", ""]),
        ("freeze --until 2999-01-01", 0, "frozen", ["2999", ""]),
        ("freeze -A --until 2998-01-01", 0, "stays frozen", ["2999", "2998"]),
        ("freeze edge --until 2997-01-01", 0, "frozen", ["2997", "2998"]),
        ("unfreeze -A", 0, "unfrozen", ["", ""]),
    ] {
        plugin.prints(command, code, output).await;
        let path = r"-o=jsonpath={.metadata.annotations.opamp\.dev/freeze-until}";
        let ends = namespaces.map(|it| scenario.cluster.kubectl(&["-n", it, "get", "agentfleet/edge", path], ""));
        assert_eq!(ends.map(|end| end.replace("-01-01T00:00:00Z", "")), years, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn enrolls_and_approves_an_agent_and_explains_its_failure() {
    let scenario = Scenario::begin("plugin").await;
    let (operator, plugin) = (scenario.tls_replica("replica-0", &[]).await, Plugin(&scenario, &scenario.namespace));
    plugin.prints("validate -f config/quickstart.yaml", 0, "0 errors").await;
    let mut edge = fleet("edge").offering(&["base"]).build();
    edge["spec"]["enrollment"] = json!({"approval": "Manual"});
    plugin.watches(|| scenario.apply(&[base("info"), edge]), "Ready").await;

    let ca = scenario.folder.join("enrolled-ca.crt");
    let enroll = format!("enroll edge --endpoint {}", operator.websocket());
    let manifests = plugin.prints(&format!("{enroll} -o daemonset"), 0, "DaemonSet").await;
    scenario.cluster.kubectl(&["apply", "--dry-run=server", "-f", "-"], &manifests);
    let config = plugin.prints(&format!("{enroll} --expires-in 1h"), 0, "kubectl delete secret edge-token-").await;
    let server = &serde_saphyr::from_str::<Value>(&config).unwrap()["server"];
    std::fs::write(&ca, text(&server["tls"]["ca_pem"])).unwrap();
    let enrolled =
        |service| agents(1, service).trusting(&ca).header("Authorization", &text(&server["headers"]["Authorization"]));
    let swarm =
        enrolled("edge").attribute("host.name", "host-7").with("-refuse", "wrong").start(&text(&server["endpoint"]));
    let _unmatched = enrolled("\x1b[2J").seed("other").attribute("host.name", "host-8").start(&operator.websocket());

    let uid = &swarm.uids().await[0];
    plugin.prints("approve", 0, uid).await;
    plugin.prints(&format!("approve {uid}"), 0, "approved").await;
    swarm.all(Reached::running("level: info"), SOON).await;
    scenario.condition((Kind::Agent, uid), ("ConfigApplied", "True", "Applied"), SOON).await;
    let system = Plugin(&scenario, &scenario.system);
    system.prints("status", 0, "1 agent without a fleet").await;
    system.prints("explain agent host-8", 0, r"needs service.name=edge, the agent reports \u{1b}[2J").await;
    plugin.prints("explain agent host-9", 2, "Agent host-9 not found").await;

    scenario.apply(&[base("wrong")]);
    plugin.prints("status", 1, &format!("Failed: {uid} on host-7")).await;
    plugin.prints(&format!("explain agent {uid}"), 0, "Config      base").await;
    plugin.prints("diff agent host-7", 1, "-level: info\n+level: wrong").await;
    plugin.prints("diff fleet edge", 1, "-level: info\n+level: wrong").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controls_a_rollout() {
    let scenario = Scenario::begin("plugin-rollout").await;
    let (operator, plugin) = (scenario.operator().await, Plugin(&scenario, &scenario.namespace));
    let mut edge = fleet("edge").offering(&["base"]).build();
    edge["spec"]["rollout"] =
        json!({"steps": [{"agents": 1, "soak": "Manual"}, {"agents": 2, "soak": "Manual"}, {"agents": "100%"}]});
    scenario.apply(&[base("info"), edge]);
    plugin.prints("rollout status edge --timeout 1m", 0, "Untried").await;
    let swarm = agents(3, "edge").start(&operator.websocket());
    scenario.fleet_counts("edge", &[("upToDate", 3)], SOON).await;

    scenario.apply(&[base("debug")]);
    let early = plugin.command("rollout status edge --timeout 2s").output().await.unwrap();
    assert_eq!(early.status.code(), Some(1), "the previous rollout must not count: {early:?}");
    for (verb, flag, code, expected) in [
        ("history", "--watch=false", 0, "AwaitingContinue"),
        ("pause", "--watch=false", 0, "Paused"),
        ("resume", "--watch=false", 0, "AwaitingContinue"),
        ("abort", "--timeout=1m", 1, "RolloutAborted"),
        ("retry", "--watch=false", 0, "▶ 1"),
        ("continue", "--watch=false", 0, "▶ 2"),
        ("promote", "--timeout=1m", 0, "3 succeeded"),
        ("undo", "--timeout=1m", 0, "Pinned to"),
    ] {
        plugin.prints(&format!("rollout {verb} edge"), 0, "").await;
        plugin.prints(&format!("rollout status edge {flag}"), code, expected).await;
    }
    swarm.all(Reached::running("level: info"), SOON).await;
    plugin.prints("rollout history edge", 0, "current,pinned").await;
    plugin.prints("rollout unpin edge", 0, "unpinned").await;
    swarm.at_least(1, Reached::running("level: debug"), SOON).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_the_members_of_a_fleet_that_accept_it() {
    let scenario = Scenario::begin("plugin-restart").await;
    let (operator, plugin) = (scenario.operator().await, Plugin(&scenario, &scenario.namespace));
    scenario.apply(&[fleet("edge").build()]);
    scenario.fleet_counts("edge", &[("matched", 0)], SOON).await;
    let able = agents(2, "edge").flag("-restarts").start(&operator.websocket());
    let unable = agents(1, "edge").seed("unable").start(&operator.websocket());
    scenario.fleet_counts("edge", &[("connected", 3)], SOON).await;
    plugin.prints(&format!("restart {}", unable.uids().await[0]), 2, "lacks the capability").await;
    plugin.prints("restart --fleet edge --spread-over 2s", 0, "restarts 2 agents within 2s").await;
    able.all(Reached::switched(1), SOON).await;
}
