//! A fleet that goes, or no longer selects its agents, and comes back: no storm of writes.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;

use crate::harness::{
    Condition, Kind, Operator, Reached, Scenario, Swarm, changes::AgentWrites, fleet, remote_config,
    resources::collector_config, swarm::agents, wait_for,
};

const COUNT: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(120);

async fn settled(scenario: &Scenario, operator: &Operator) -> Swarm {
    scenario.apply(&[
        remote_config("base").file("collector.yaml", &collector_config("v1")).build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
    let swarm = agents(COUNT, "edge").start(&operator.websocket());
    swarm.all(Reached::running("v1"), TIMEOUT).await;
    scenario.fleet_counts("edge", &[("matched", COUNT), ("upToDate", COUNT)], TIMEOUT).await;
    scenario.agents_applied(COUNT, &[&swarm.applied_hashes().await[0]], TIMEOUT).await;
    operator.settles(TIMEOUT).await;
    swarm
}

/// Waits until `Matched` of every Agent has this status, then until nothing is left to be written.
async fn matched_everywhere(scenario: &Scenario, operator: &Operator, status: &str) {
    wait_for(&format!("every Agent has Matched={status}"), TIMEOUT, || async {
        let objects = scenario.list(Kind::Agent).await;
        let there = objects.iter().filter(|agent| Condition::of(agent, "Matched").status == status).count();
        if there == COUNT { Ok(()) } else { Err(format!("{there} of {}", objects.len())) }
    })
    .await;
    operator.settles(TIMEOUT).await;
}

/// What was written since the last look: the status and the labels of each Agent, none made or deleted.
async fn each_was_written_twice(writes: &AgentWrites, swarm: &Swarm, case: &str) {
    let twice: BTreeMap<String, usize> = swarm.uids().await.into_iter().map(|uid| (uid, 2)).collect();
    wait_for("the watch has seen all writes", TIMEOUT, async || {
        let done = writes.so_far().changed.values().filter(|count| **count >= 2).count();
        if done == COUNT { Ok(()) } else { Err(done.to_string()) }
    })
    .await;
    let seen = writes.so_far();
    writes.forget();
    assert_eq!(seen.created, BTreeMap::new(), "{case}: no Agent is created");
    assert_eq!(seen.deleted, BTreeMap::new(), "{case}: no Agent is deleted");
    let more: Vec<_> = seen.changed.iter().filter(|(uid, count)| twice.get(*uid) != Some(count)).take(3).collect();
    assert_eq!(seen.changed.len(), COUNT, "{case}: every Agent is written");
    assert!(more.is_empty(), "{case}: each twice, but {more:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_and_restoring_a_fleet_writes_each_agent_twice_per_change() {
    let scenario = Scenario::begin("deleted").await;
    let operator = scenario.operator().await;
    let swarm = settled(&scenario, &operator).await;
    let writes = AgentWrites::from_now_on(&scenario).await;

    scenario.cluster.kubectl(&["-n", &scenario.namespace, "delete", "agentfleet", "edge"], "");
    matched_everywhere(&scenario, &operator, "False").await;
    each_was_written_twice(&writes, &swarm, "deleted").await;
    scenario.apply(&[fleet("edge").offering(&["base"]).build()]);
    scenario.fleet_counts("edge", &[("matched", COUNT), ("upToDate", COUNT)], TIMEOUT).await;
    matched_everywhere(&scenario, &operator, "True").await;
    each_was_written_twice(&writes, &swarm, "put back").await;
    stayed_connected(&swarm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_and_restoring_a_selector_writes_each_agent_twice_per_change() {
    let scenario = Scenario::begin("mistyped").await;
    let operator = scenario.operator().await;
    let swarm = settled(&scenario, &operator).await;
    let writes = AgentWrites::from_now_on(&scenario).await;

    for (value, status) in [("egde", "False"), ("edge", "True")] {
        let selector = json!({"spec": {"selector": {"matchAttributes": {"service.name": value}}}});
        scenario.patch(Kind::Fleet, "edge", selector).await;
        matched_everywhere(&scenario, &operator, status).await;
        each_was_written_twice(&writes, &swarm, value).await;
    }
    scenario.fleet_counts("edge", &[("matched", COUNT), ("upToDate", COUNT)], TIMEOUT).await;
    stayed_connected(&swarm).await;
}

async fn stayed_connected(swarm: &Swarm) {
    let summary = swarm.summary().await;
    assert_eq!((summary.connections, summary.offers), (COUNT, COUNT), "one connection, one offer each: {summary:?}");
}
