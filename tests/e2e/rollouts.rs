//! A bad change reaches only the first step, and the fleet recovers by itself.

use std::time::{Duration, Instant};

use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, select_all},
};
use kube::api::{WatchEvent, WatchParams};
use serde_json::{Value, json};

use crate::{
    collectors::pipeline_to,
    harness::{
        Condition, Kind, Load, Operator, Reached, Scenario, Supervisor, Swarm, fleet, remote_config, resources::text,
        swarm::agents, wait_for,
    },
};

const MINUTE: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(180);

pub fn offer(scenario: &Scenario, body: &str) {
    scenario.apply(&[remote_config("base").file("base.yaml", body).build()]);
}

/// Waits until `Ready` of all fleets has this reason. Returns its message in the first fleet.
pub async fn reason(scenario: &Scenario, reason: &str) -> String {
    wait_for(&format!("all fleets are {reason}"), TIMEOUT, async || {
        let fleets = scenario.list(Kind::Fleet).await;
        let other = fleets.iter().find(|fleet| Condition::of(fleet, "Ready").reason != reason);
        other.map_or_else(|| Ok(Condition::of(&fleets[0], "Ready").message), |other| Err(other["status"].to_string()))
    })
    .await
}

/// Runs the command at the end of a message.
fn run_command(scenario: &Scenario, message: &str) {
    let (_, command) = message.rsplit_once("kubectl ").expect("the message has a command");
    scenario.cluster.kubectl(&command.split(' ').collect::<Vec<_>>(), "");
}

async fn changes(swarms: &[Swarm]) -> usize {
    join_all(swarms.iter().map(Swarm::summary)).await.iter().map(|summary| summary.changes).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_change_reaches_one_of_five_collectors_and_is_rolled_back() {
    let scenario = Scenario::begin_with("five", Load::Long).await;
    let operator = scenario.operator().await;
    let steps = json!({"steps": [{"agents": 1, "soak": "10s"}, {"agents": "100%"}]});
    let edge = fleet("edge").selecting("service.name", "otelcol-contrib").offering(&["pipeline", "base"]);
    offer(&scenario, "exporters: {debug: {verbosity: basic}}");
    scenario.apply(&[pipeline_to("debug"), edge.rolling_out(steps).build()]);
    reason(&scenario, "Untried").await;
    let mut supervisors = vec![Supervisor::start(&scenario.folder, operator.listen, None).await];
    let first = supervisors[0].report_after("", MINUTE).await;
    for number in 1..5 {
        supervisors.push(supervisors[0].beside(&number.to_string(), operator.listen).await);
        supervisors[number].report_after("", MINUTE).await;
    }
    scenario.fleet_counts("edge", &[("upToDate", 5), ("healthy", 5)], MINUTE).await;

    let began = Instant::now();
    offer(&scenario, "exporters: {debug: {verbosty: normal}}");
    let message = reason(&scenario, "RolledBack").await;
    assert!(message.contains("1 of 1 that got it") && message[..150].contains("verbosty"), "{message}");
    scenario.fleet_counts("edge", &[("upToDate", 5), ("healthy", 5), ("failed", 1)], MINUTE).await;
    println!("five collectors: rolled back after {:.1?}: {message}", began.elapsed());
    assert!(began.elapsed() < MINUTE);
    wait_for("exactly one Agent shows the failure", MINUTE, async || {
        let objects = scenario.list(Kind::Agent).await;
        let count = objects.iter().filter(|agent| agent["status"]["remoteConfig"]["failed"].is_object()).count();
        if count == 1 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;

    offer(&scenario, "exporters: {debug: {verbosity: normal}}");
    reason(&scenario, "Completed").await;
    for supervisor in &supervisors {
        assert!(supervisor.report_after(&first.hash, MINUTE).await.is_applied());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_fails_on_half_of_2000_agents_reaches_only_the_first_step() {
    let scenario = Scenario::begin_with("half", Load::Measuring).await;
    // A larger write budget only shortens the setup.
    let flags = ["--write-burst", "5000"];
    let replicas = [scenario.replica("replica-0", &flags).await, scenario.replica("replica-1", &flags).await];
    let steps = json!({"steps": [{"agents": "4%", "soak": "30s"}, {"agents": "100%"}]});
    offer(&scenario, "version: good");
    scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(steps).build()]);
    reason(&scenario, "Untried").await;
    let swarms = [("bad", 0), ("bad", 1), ("nothing", 0), ("nothing", 1)].map(|(refused, replica)| {
        let swarm = agents(500, "edge").seed(&format!("{refused}-{replica}")).with("-refuse", refused);
        swarm.with("-start-rate", "100").start(&replicas[replica].websocket())
    });
    scenario.fleet_counts("edge", &[("upToDate", 2_000)], TIMEOUT).await;
    join_all(replicas.iter().map(|replica| replica.settles(TIMEOUT))).await;
    let before = scenario.get(Kind::Fleet, "edge").await.expect("the fleet exists");

    offer(&scenario, "version: bad");
    select_all(swarms[..2].iter().map(|swarm| Box::pin(swarm.at_least(1, Reached::failed(), MINUTE)))).await;
    let reported = Instant::now();
    // A replica has stopped when it offers the previous revision again.
    join_all(swarms[..2].iter().map(|swarm| swarm.at_least(1, Reached { offers: 3, ..Reached::default() }, MINUTE)))
        .await;
    let stopped = reported.elapsed();
    // An agent that has refused the change runs the previous revision even before it is offered again.
    wait_for("all agents of the step are offered the previous revision", MINUTE, async || {
        let count = changes(&swarms).await;
        if count >= 2_000 + 2 * 80 { Ok(()) } else { Err(format!("{count} changes")) }
    })
    .await;
    join_all(swarms.iter().map(|swarm| swarm.all(Reached::running("good"), MINUTE))).await;
    scenario.fleet_counts("edge", &[("upToDate", 2_000)], MINUTE).await;
    let (restored, writes) = (reported.elapsed(), decisions_until_rollback(&scenario, &before).await);
    println!("2,000 agents: stopped after {stopped:.2?}, restored after {restored:.1?}, {writes} writes of the fleet");
    assert_eq!(changes(&swarms).await, 2_000 + 2 * 80, "80 agents got the change, and then the previous revision");
    assert!(stopped < Duration::from_secs(2) && restored < MINUTE && writes <= 3);
}

/// Counts the writes since this version of the fleet that changed more than counters.
async fn decisions_until_rollback(scenario: &Scenario, since: &Value) -> usize {
    let (api, version) = (scenario.api(Kind::Fleet), text(&since["metadata"]["resourceVersion"]));
    let mut events = api.watch(&WatchParams::default(), &version).await.expect("the API server watches").boxed();
    let mut states: Vec<Value> = Vec::new();
    while states.last().is_none_or(|state| state["phase"] != "RolledBack") {
        if let WatchEvent::Modified(mut fleet) = events.try_next().await.expect("an event").expect("a rollback") {
            fleet.data["status"]["rollout"]["agents"] = Value::Null;
            states.push(fleet.data["status"]["rollout"].take());
        }
    }
    states.dedup();
    states.iter().filter(|state| state["phase"] != "Completed").count()
}

/// Twenty fleets of 100 agents run side by side. The leader reconciles five at a time, so each kill finds them in
/// different states.
#[tokio::test(flavor = "multi_thread")]
async fn twenty_rollouts_have_the_same_result_although_the_leader_is_killed_at_each_step() {
    let scenario = Scenario::begin_with("killed", Load::Heavy).await;
    let flags = ["--write-burst", "20000"];
    let mut replicas = vec![scenario.replica("replica-0", &flags).await];
    let names: Vec<_> = (0..20).map(|number| format!("run-{number}")).collect();
    let steps = ["60%", "80%", "100%"].map(|agents| json!({"agents": agents, "soak": "10s"}));
    let run = |name: &String| {
        fleet(name).selecting("run", name).offering(&[name]).rolling_out(json!({"steps": steps})).build()
    };
    // Of fleets that share a RemoteConfig, only five would begin.
    let offer = |scenario: &Scenario, body| {
        scenario
            .apply(&names.iter().map(|name| remote_config(name).file("base.yaml", body).build()).collect::<Vec<_>>());
    };
    offer(&scenario, "version: first");
    scenario.apply(&names.iter().map(run).collect::<Vec<_>>());
    reason(&scenario, "Untried").await;
    replicas.push(scenario.replica("replica-1", &flags).await);
    let swarms = ["bad", "nothing"].map(|refused| {
        let swarm = agents(1_000, "edge").seed(refused).with("-refuse", refused).attribute("run", &names.join("|"));
        swarm.with("-start-rate", "200").start(&replicas[1].websocket())
    });
    join_all(names.iter().map(|name| scenario.fleet_counts(name, &[("upToDate", 100)], TIMEOUT))).await;

    offer(&scenario, "version: bad");
    kill_leader_at(1, &scenario, &mut replicas).await;
    reason(&scenario, "RolledBack").await;
    join_all(swarms.iter().map(|swarm| swarm.all(Reached::running("first"), TIMEOUT))).await;
    join_all(names.iter().map(|name| scenario.fleet_counts(name, &[("upToDate", 100)], TIMEOUT))).await;
    // An agent of the step gets the update, and then the previous revision. A quick rollback spares some of them.
    let before_second = changes(&swarms).await;
    assert!((20 * (100 + 2)..=20 * (100 + 2 * 60)).contains(&before_second), "{before_second} changes");

    offer(&scenario, "version: second");
    reason(&scenario, "RollingOut").await;
    for step in 1..=3 {
        kill_leader_at(step, &scenario, &mut replicas).await;
    }
    reason(&scenario, "Completed").await;
    join_all(swarms.iter().map(|swarm| swarm.all(Reached::running("second"), MINUTE))).await;
    assert_eq!(changes(&swarms).await, before_second + 20 * 100);
}

/// Kills the leader as soon as a fleet is at this step, and starts the replica again.
async fn kill_leader_at(step: usize, scenario: &Scenario, replicas: &mut Vec<Operator>) {
    wait_for(&format!("a fleet is at step {step}"), TIMEOUT, async || {
        let fleets = scenario.list(Kind::Fleet).await;
        let is_reached = fleets.iter().any(|fleet| fleet["status"]["rollout"]["step"] == step);
        if is_reached { Ok(()) } else { Err(fleets[0]["status"].to_string()) }
    })
    .await;
    let leader = usize::from(replicas[1].metric("opamp_operator_leading").await > 0.0);
    let restarted = replicas.remove(leader).kill_and_restart().await;
    replicas.insert(leader, restarted);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_waits_if_all_agents_are_offline_and_completes_if_30_percent_are() {
    let scenario = Scenario::begin("offline").await;
    let operator = scenario.operator_with(&["--fleet-metrics"]).await;
    let steps = json!({"steps": [{"agents": 1, "soak": "Manual"}, {"agents": "50%"}, {"agents": "100%"}]});
    offer(&scenario, "version: first");
    scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(steps).build()]);
    reason(&scenario, "Untried").await;
    let (swarm, all) =
        (agents(10, "edge").with("-refuse", "bad").start(&operator.websocket()), (0..10).collect::<Vec<_>>());
    scenario.fleet_counts("edge", &[("upToDate", 10)], MINUTE).await;
    swarm.leave(&all).await;
    scenario.fleet_counts("edge", &[("connected", 0)], MINUTE).await;

    offer(&scenario, "version: second");
    reason(&scenario, "WaitingForAgents").await;
    swarm.come_back(&all[..7]).await;
    run_command(&scenario, &reason(&scenario, "AwaitingContinue").await);
    reason(&scenario, "Completed").await;
    scenario.fleet_counts("edge", &[("matched", 10), ("connected", 7), ("upToDate", 7)], MINUTE).await;
    for sample in [r#"fleet="edge",reason="Completed"} 1"#, r#"fleet="edge",state="UpToDate"} 7"#] {
        wait_for(sample, MINUTE, async || {
            let metrics = operator.metrics().await;
            if metrics.contains(sample) { Ok(()) } else { Err(metrics) }
        })
        .await;
    }
    swarm.come_back(&all[7..]).await;
    scenario.fleet_counts("edge", &[("upToDate", 10)], MINUTE).await;

    offer(&scenario, "version: bad");
    let message = reason(&scenario, "RolledBack").await;
    // A replica that sees the rollback only together with the retry would not offer the return.
    swarm.at_least(1, Reached { offers: 4, ..Reached::default() }, MINUTE).await;
    scenario.fleet_counts("edge", &[("upToDate", 10)], MINUTE).await;
    run_command(&scenario, &message);
    // Two good revisions, and then twice the bad one and the return.
    swarm.at_least(1, Reached { offers: 6, ..Reached::default() }, MINUTE).await;
    assert_ne!(reason(&scenario, "RolledBack").await, message, "it names the second attempt");
}
