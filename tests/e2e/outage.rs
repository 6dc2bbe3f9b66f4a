//! The API server is away for a minute.

use std::time::Duration;

use crate::harness::{
    Condition, Kind, Load, Reached, Scenario,
    control_plane::Component,
    fleet, remote_config,
    resources::{collector_config, name},
    swarm::agents,
    wait_for,
};

const SOON: Duration = Duration::from_secs(10);
/// After an outage: the API server starts, watches are reopened, and the backlog is written.
const AFTERWARDS: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn agents_stay_connected_during_an_api_server_outage_and_status_catches_up() {
    let scenario = Scenario::begin_alone("outage", Load::Waiting).await;
    let mut operator = scenario.operator().await;
    scenario.apply(&[
        remote_config("base").file("collector.yaml", &collector_config("v1")).build(),
        fleet("edge").offering(&["base"]).build(),
    ]);
    let swarm = agents(50, "edge").with("-heartbeat", "2s").start(&operator.websocket());
    swarm.all(Reached::running("v1"), SOON).await;
    scenario.fleet_counts("edge", &[("healthy", 50), ("upToDate", 50)], SOON).await;
    // A replica that is cut off offers only a completed revision to further agents.
    scenario.fleet_is_ready("edge", SOON).await;

    scenario.cluster.stop(Component::ApiServer);
    let (ill, back) = ((0..20).collect::<Vec<_>>(), (0..5).collect::<Vec<_>>());
    swarm.fall_ill(&ill, "disk full").await;
    operator.runs_for(Duration::from_secs(30)).await;
    swarm.recover(&back).await;
    let newcomers = agents(5, "edge").seed("newcomers").start(&operator.websocket());
    newcomers.all(Reached::running("v1"), SOON).await;
    operator.runs_for(Duration::from_secs(30)).await;
    assert!(operator.is_ready().await, "once synced, readiness does not depend on the API server");
    assert_eq!(swarm.summary().await.connections, 50, "no agent had to reconnect");
    scenario.cluster.resume(Component::ApiServer);

    scenario.cluster.wait_until_ready(AFTERWARDS).await;
    let counts = [("matched", 55), ("connected", 55), ("healthy", 40), ("upToDate", 55)];
    scenario.fleet_counts("edge", &counts, AFTERWARDS).await;
    let uids = swarm.uids().await;
    wait_for("each Agent shows its health", AFTERWARDS, async || {
        let objects = scenario.list(Kind::Agent).await;
        for agent in &objects {
            let expected = if uids[5..20].contains(&name(agent)) { "False" } else { "True" };
            if Condition::of(agent, "Healthy").status != expected {
                return Err(agent["status"].to_string());
            }
        }
        if objects.len() == 55 { Ok(()) } else { Err(format!("{} Agents", objects.len())) }
    })
    .await;
    assert_eq!(swarm.summary().await.connections, 50, "no agent has to reconnect afterwards");
}
