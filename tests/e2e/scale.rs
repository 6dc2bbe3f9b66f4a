//! A thousand agents on one operator.

use std::time::{Duration, Instant};

use crate::harness::{
    Kind, Load, Operator, Reached, Scenario, Swarm, changes::everything_but_leases, fleet, remote_config,
    resources::collector_config, swarm::agents, system::processor_seconds,
};

const COUNT: usize = 1_000;
/// Maximum time from the change, or from the new operator's readiness, until all statuses are up to date.
const LIMIT: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(120);

/// A thousand agents that run version one, and everything written.
async fn settled(scenario: &Scenario, operator: &Operator) -> Swarm {
    offer(scenario, "version one");
    let swarm = agents(COUNT, "edge").with("-heartbeat", "5s").attribute("host.name", "host-{index}");
    let swarm = swarm.start(&operator.websocket());
    swarm.all(Reached::running("version one"), TIMEOUT).await;
    scenario.fleet_counts("edge", &[("matched", COUNT), ("upToDate", COUNT)], TIMEOUT).await;
    scenario.fleet_is_ready("edge", TIMEOUT).await;
    scenario.condition((Kind::RemoteConfig, "base"), ("Ready", "True", "Valid"), TIMEOUT).await;
    operator.settles(TIMEOUT).await;
    swarm
}

fn offer(scenario: &Scenario, version: &str) {
    scenario.apply(&[
        remote_config("base").for_collectors().file("collector.yaml", &collector_config(version)).build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
}

/// Waits until every Agent and the fleet's counters say that the swarm's one hash is applied.
async fn wait_until_reported(scenario: &Scenario, swarm: &Swarm, limit: Duration) {
    let applied = swarm.summary().await.applied;
    let (hash, count) = applied.iter().next().expect("a hash");
    assert_eq!((applied.len(), *count), (1, COUNT), "all run the same: {applied:?}");
    scenario.agents_applied(COUNT, &[hash], limit).await;
    scenario.fleet_counts("edge", &[("upToDate", COUNT), ("connected", COUNT), ("failed", 0)], limit).await;
}

/// One test for three promises, because the idle time also refills the write budget that the setup has used.
#[tokio::test(flavor = "multi_thread")]
async fn thousand_agents_cause_no_writes_while_idle_and_apply_changes_in_time() {
    let mut scenario = Scenario::begin_with("thousand", Load::Heavy).await;
    let mut operator = scenario.operator().await;
    let swarm = settled(&scenario, &operator).await;
    assert_no_writes_while_idle(&mut scenario, &mut operator, &swarm).await;

    let began = Instant::now();
    offer(&scenario, "version two");
    swarm.all(Reached::running("version two"), LIMIT).await;
    let applied = began.elapsed();
    wait_until_reported(&scenario, &swarm, LIMIT).await;
    let reported = began.elapsed();
    println!("1,000 agents: applied after {applied:.1?}, all status written after {reported:.1?}");
    assert!(reported < LIMIT, "it took {reported:?}");

    offer(&scenario, "version three");
    swarm.at_least(COUNT / 10, Reached::running("version three"), LIMIT).await;
    let operator = operator.kill_and_restart().await;
    swarm.all(Reached::running("version three"), LIMIT).await;
    wait_until_reported(&scenario, &swarm, LIMIT).await;
    let reported = operator.ready_at.elapsed();
    println!("killed during a change: all status written {reported:.1?} after the next process was ready");
    assert!(reported < LIMIT, "it took {reported:?}");
}

async fn assert_no_writes_while_idle(scenario: &mut Scenario, operator: &mut Operator, swarm: &Swarm) {
    // Events follow the last change of a status.
    operator.runs_for(Duration::from_secs(2)).await;
    let heartbeats = operator.metric("opamp_operator_messages_received_total").await;

    let before = everything_but_leases(scenario).await;
    let (began, used) = (Instant::now(), processor_seconds(operator.pid()));
    scenario.aside(operator.runs_for(Duration::from_secs(120))).await;
    let (idle, used) = (began.elapsed().as_secs_f64(), processor_seconds(operator.pid()) - used);
    let after = everything_but_leases(scenario).await;

    let changed: Vec<_> = after.iter().filter(|(object, version)| before.get(*object) != Some(version)).collect();
    assert!(changed.is_empty(), "{} objects changed, among them {:?}", changed.len(), changed.first());
    let gone: Vec<_> = before.keys().filter(|object| !after.contains_key(*object)).collect();
    assert!(gone.is_empty(), "these objects are gone: {gone:?}");
    let heartbeats = operator.metric("opamp_operator_messages_received_total").await - heartbeats;
    println!("idle: {heartbeats} heartbeats in {idle:.0} s, {:.0} µs of processor time each", used / heartbeats * 1e6);
    assert!(heartbeats >= 20_000.0, "1,000 agents sent a heartbeat every 5 s: {heartbeats}");
    assert_eq!(swarm.summary().await.offers, COUNT);
    assert_every_watch_is_young(operator).await;
}

/// Watches are reopened every 30 s. The age of an unrecognised watch would only grow.
async fn assert_every_watch_is_young(operator: &Operator) {
    let metrics = operator.metrics().await;
    let ages = metrics.lines().filter_map(|line| line.strip_prefix("opamp_operator_watch_age_seconds{resource="));
    let ages: Vec<(&str, f64)> =
        ages.filter_map(|rest| rest.split_once("} ")).map(|(of, age)| (of, age.parse().expect("seconds"))).collect();
    assert!(ages.len() >= 5, "Secrets, ConfigMaps, Leases and the operator's own kinds are watched: {ages:?}");
    assert!(ages.iter().all(|(_, age)| *age < 35.0), "none is older than half a minute: {ages:?}");
}
