//! Several replicas, one of which leads.

use std::{net::SocketAddr, time::Duration};

use serde_json::json;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::harness::{
    Kind, Load, Reached, Scenario, fleet, remote_config, resources::collector_config, swarm::agents,
    system::free_address, wait_for,
};

const SOON: Duration = Duration::from_secs(20);
/// A Lease expires after 10 s; then the next leader lists everything.
const TAKEOVER: Duration = Duration::from_secs(40);
/// A replica counts as gone 60 s after its Lease was seen to expire.
const GRACE: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn failed_replica_disconnects_only_its_own_agents() {
    let scenario = Scenario::begin_with("replicas", Load::Waiting).await;
    let mut first = scenario.replica("replica-0", &[]).await;
    let second = scenario.replica("replica-1", &[]).await;
    scenario.apply(&[
        remote_config("base").file("collector.yaml", &collector_config("v1")).build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
    let here = agents(10, "edge").seed("here").start(&first.websocket());
    let there = agents(10, "edge").seed("there").start(&second.websocket());
    for swarm in [&here, &there] {
        swarm.all(Reached::running("v1"), SOON).await;
    }
    scenario.fleet_counts("edge", &[("connected", 20), ("upToDate", 20)], SOON).await;
    // A replica writes the objects of its agents, and may do so after the fleet has counted them.
    scenario.agents_applied(20, &[&here.applied_hashes().await[0]], SOON).await;

    first.kill().await;
    scenario.apply(&[remote_config("base").file("collector.yaml", &collector_config("v2")).build()]);
    there.all(Reached::running("v2"), TAKEOVER).await;
    scenario.fleet_counts("edge", &[("connected", 10), ("upToDate", 10), ("matched", 20)], GRACE).await;
    wait_for("the objects say that their replica is gone", GRACE, async || {
        let agents = scenario.list(Kind::Agent).await;
        let own = agents.iter().filter(|agent| agent["status"]["connection"]["replica"] == "replica-0");
        match own.filter(|agent| agent["status"]["conditions"].to_string().contains("ReplicaGone")).count() {
            10 => Ok(()),
            other => Err(other.to_string()),
        }
    })
    .await;

    let _first = first.revive().await;
    here.all(Reached::running("v2"), GRACE).await;
    scenario.fleet_counts("edge", &[("connected", 20), ("upToDate", 20)], SOON).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_replica_takes_over_the_status_of_a_moved_agent() {
    let scenario = Scenario::begin("move").await;
    let first = scenario.replica("replica-0", &[]).await;
    let second = scenario.replica("replica-1", &[]).await;
    scenario.apply(&[fleet("edge").build()]);
    let swarm = agents(1, "edge").start(&first.websocket());
    let before = claimed_by(&scenario, "replica-0").await;
    drop(swarm);
    let _swarm = agents(1, "edge").start(&second.websocket());
    let after = claimed_by(&scenario, "replica-1").await;
    assert!(after > before, "{after:?} after {before:?}");
    scenario.fleet_counts("edge", &[("matched", 1), ("connected", 1)], SOON).await;
}

/// Waits until the only Agent belongs to a replica; the epoch of its claim.
async fn claimed_by(scenario: &Scenario, replica: &str) -> Option<i64> {
    wait_for(&format!("the agent is claimed by {replica}"), SOON, async || {
        let agents = scenario.list(Kind::Agent).await;
        let connection = &agents.first().ok_or("no Agent")?["status"]["connection"];
        if connection["replica"] == replica { Ok(connection["epoch"].as_i64()) } else { Err(connection.to_string()) }
    })
    .await
}

fn offer(scenario: &Scenario, version: &str) {
    scenario.apply(&[remote_config("base").file("collector.yaml", &collector_config(version)).build()]);
}

/// The network to a replica. It works until the result is dropped.
async fn network(outer: SocketAddr, inner: SocketAddr) -> JoinSet<()> {
    let listener = TcpListener::bind(outer).await.unwrap();
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            connections
                .spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(inner).await?).await });
        }
    });
    task
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_between_replicas_makes_agents_unknown_and_stops_the_rollout_until_it_ends() {
    let scenario = Scenario::begin_with("partition", Load::Waiting).await;
    let (outer, inner) = (free_address(), free_address());
    let connected = network(outer, inner).await;
    let flags = [format!("--replica-listen={inner}"), format!("--replica-address={outer}")];
    let _leader = scenario.replica("replica-0", &flags.each_ref().map(String::as_str)).await;
    offer(&scenario, "v1");
    let steps = json!({"steps": [{"agents": "100%", "soak": "20s"}]});
    scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(steps).build()]);
    scenario.fleet_is_ready("edge", SOON).await;
    let mut follower = scenario.replica("replica-1", &[]).await;
    let swarm = agents(10, "edge").start(&follower.websocket());
    scenario.fleet_counts("edge", &[("upToDate", 10)], SOON).await;
    swarm.leave(&[0]).await;
    scenario.fleet_counts("edge", &[("connected", 9)], SOON).await;

    offer(&scenario, "v2");
    swarm.at_least(9, Reached::running("v2"), SOON).await;
    drop(connected);
    let ready = scenario.condition((Kind::Fleet, "edge"), ("Ready", "Unknown", "AgentsUnknown"), SOON).await;
    assert!(ready.message.contains("replica-1"), "{}", ready.message);
    scenario.fleet_counts("edge", &[("matched", 10), ("unknown", 9), ("upToDate", 0)], SOON).await;

    // Longer than the soak, and than the 15 s after which a replica is cut off.
    follower.runs_for(Duration::from_secs(20)).await;
    swarm.come_back(&[0]).await;
    follower.runs_for(Duration::from_secs(2)).await;
    assert!(swarm.running(0).await.contains("v1"), "a replica that is cut off offers the update to no further agent");
    let status = &scenario.get(Kind::Fleet, "edge").await.unwrap()["status"];
    assert_eq!(status["rollout"]["phase"], "Progressing", "{status}");

    let _connected = network(outer, inner).await;
    swarm.all(Reached::running("v2"), SOON).await;
    scenario.condition((Kind::Fleet, "edge"), ("Ready", "True", "Completed"), TAKEOVER).await;
    scenario.fleet_counts("edge", &[("matched", 10), ("upToDate", 10)], SOON).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_without_an_object_take_part_in_a_rollout_and_get_one_when_they_have_a_problem() {
    let scenario = Scenario::begin("objectless").await;
    let _leader = scenario.replica("replica-0", &["--max-agents=2"]).await;
    offer(&scenario, "v1");
    let steps = json!({"steps": [{"agents": "50%", "soak": "Manual"}, {"agents": "100%"}]});
    scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(steps).build()]);
    scenario.fleet_is_ready("edge", SOON).await;
    let follower = scenario.replica("replica-1", &["--max-agents=2"]).await;
    let swarm = agents(20, "edge").start(&follower.websocket());
    scenario.fleet_counts("edge", &[("matched", 20), ("upToDate", 20), ("withoutObject", 18)], SOON).await;

    offer(&scenario, "v2");
    let ready = scenario.condition((Kind::Fleet, "edge"), ("Ready", "False", "AwaitingContinue"), SOON).await;
    assert!(ready.message.contains("10 of 20 agents have it"), "{}", ready.message);

    swarm.fall_ill(&(0..20).collect::<Vec<_>>(), "disk full").await;
    wait_for("each agent has an object", SOON, async || match scenario.list(Kind::Agent).await.len() {
        20 => Ok(()),
        other => Err(other.to_string()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_stops_during_a_rollout_tells_the_next_one_of_its_agents() {
    let scenario = Scenario::begin("handover").await;
    let mut leader = scenario.replica("replica-0", &["--max-agents=1"]).await;
    offer(&scenario, "v1");
    // Only the canary gets an object from the reserve when it disconnects.
    let steps = json!({"steps": [{"agents": 1, "soak": "1h"}, {"agents": "100%"}]});
    scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(steps).build()]);
    scenario.fleet_is_ready("edge", SOON).await;
    let _follower = scenario.replica("replica-1", &["--max-agents=1"]).await;
    let swarm = agents(10, "edge").start(&leader.websocket());
    scenario.fleet_counts("edge", &[("upToDate", 10), ("withoutObject", 9)], SOON).await;
    offer(&scenario, "v2");
    swarm.at_least(1, Reached::running("v2"), SOON).await;

    assert!(leader.terminate().await.success());
    scenario.fleet_counts("edge", &[("matched", 10), ("connected", 0)], TAKEOVER).await;
}
