//! Agents of opamp-go restart and get new instance UIDs.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use crate::harness::{Kind, Reached, Scenario, fleet, resources::name, swarm::agents, wait_for};

const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn documented_command_restarts_each_agent_of_a_fleet_once() {
    let scenario = Scenario::begin("restart").await;
    let operator = scenario.operator().await;
    scenario.apply(&[fleet("edge").build()]);
    scenario.fleet_counts("edge", &[("matched", 0)], SOON).await;
    let start = |count, scheme: &str| {
        let agents = agents(count, "edge").seed(scheme).flag("-restarts").with("-heartbeat", "1s");
        agents.start(&format!("{scheme}://{}/v1/opamp", operator.listen))
    };
    let (sockets, polling) = (start(3, "ws"), start(1, "http"));
    scenario.fleet_counts("edge", &[("connected", 4)], SOON).await;
    wait_for("four Agents have the label of the fleet", SOON, async || {
        let objects = scenario.list(Kind::Agent).await;
        let count = objects.iter().filter(|agent| agent["metadata"]["labels"]["opamp.dev/fleet"] == "edge").count();
        if count == 4 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    sockets.leave(&[0]).await;
    scenario.fleet_counts("edge", &[("connected", 3)], SOON).await;

    let namespace = &scenario.namespace;
    let members =
        scenario.cluster.kubectl(&["-n", namespace, "get", "agents", "-l", "opamp.dev/fleet=edge", "-o", "json"], "");
    let patch = json!({"spec": {"restart": {"requestedAt": Timestamp::now().to_string(), "spreadOver": "3s"}}});
    scenario.cluster.kubectl(&["patch", "-f", "-", "--type=merge", "-p", &patch.to_string()], &members);
    let offline = sockets.identity(0).await.uid;
    scenario.condition((Kind::Agent, &offline), ("CommandSent", "False", "AgentOffline"), SOON).await;
    sockets.come_back(&[0]).await;

    for (swarm, number) in [(&sockets, 0), (&sockets, 1), (&sockets, 2), (&polling, 0)] {
        swarm.all(Reached::switched(1), SOON).await;
        let agent = swarm.identity(number).await;
        assert_eq!((agent.restarts, agent.new_uid.as_str()), (1, ""));
        scenario.condition((Kind::Agent, &agent.uid), ("CommandSent", "True", "CommandGranted"), SOON).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_gets_a_requested_uid() {
    let scenario = Scenario::begin("requested-uid").await;
    let operator = scenario.operator().await;
    let mut edge = fleet("edge").build();
    edge["spec"]["enrollment"]["approval"] = json!("Manual");
    scenario.apply(&[edge]);
    scenario.fleet_counts("edge", &[("matched", 0)], SOON).await;
    let agent = agents(1, "edge").flag("-request-uid").with("-heartbeat", "1s");
    let swarm = agent.start(&format!("ws://{}/v1/opamp", operator.listen));
    let uid = wait_for("the only Agent has the agent's new instance UID", SOON, async || {
        let names: Vec<_> = scenario.list(Kind::Agent).await.iter().map(name).collect();
        let uid = swarm.identity(0).await.new_uid;
        if names == [uid.as_str()] { Ok(uid) } else { Err(format!("{uid}: {names:?}")) }
    })
    .await;
    scenario.condition((Kind::Agent, &uid), ("Accepted", "False", "PendingApproval"), SOON).await;
}
