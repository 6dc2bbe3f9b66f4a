//! The namespace of an agent's object.

use opamp_operator_api::condition::ConditionType;
use serde_json::json;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, OWN, Replica, fleet, namespace_of, text},
};

#[tokio::test(start_paused = true)]
async fn agent_object_moves_only_if_no_fleet_in_its_namespace_matches() {
    let replica = Replica::alone(vec![fleet("one", "edge").giving("of one")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    let higher = opamp_operator_core::fleets::FleetEntry { priority: 100, ..fleet("two", "edge").giving("of two") };
    for (case, fleets, home, pushed) in [
        ("one elsewhere is better", vec![fleet("one", "edge").giving("of one"), higher.clone()], "one", None),
        ("there is none any more", vec![], "one", None),
        ("one elsewhere takes it", vec![higher.clone()], "two", Some("of two")),
        ("its previous namespace again", vec![fleet("one", "edge").giving("of one"), higher], "two", None),
    ] {
        replica.publish(fleets);
        let offers: Vec<_> = socket.due().iter().filter_map(text).collect();
        assert_eq!(offers, Vec::from_iter(pushed.map(ToOwned::to_owned)), "{case}");
        replica.settled().await;
        assert_eq!(namespace_of(&replica.server, agent.uid), home, "{case}");
        assert_eq!(replica.server.list().len(), 1, "{case}");
    }
    assert_eq!(replica.holder(agent.uid).1, 2, "the epochs go on");
}

#[tokio::test(start_paused = true)]
async fn unmatched_agent_object_stays_in_the_operator_namespace() {
    let replica = Replica::alone(vec![fleet("telemetry", "windows").selecting("windows").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    socket.send_one(&agent.report());
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), OWN);
    agent.attributes.insert("os.type".into(), "windows".into());
    socket.send_one(&agent.report());
    replica.settled().await;
    assert_eq!(namespace_of(&replica.server, agent.uid), "telemetry");
    assert_eq!(replica.condition(agent.uid, ConditionType::Matched), "True, FleetSelects");
}

#[tokio::test(start_paused = true)]
async fn agent_object_deleted_by_a_user_is_recreated_while_connected() {
    let replica = Replica::alone(vec![fleet("telemetry", "edge").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    replica.server.delete("telemetry", &agent.uid.to_string());
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Connected), "True, SessionOpen");
    assert!(replica.holder(agent.uid).1 > 1, "the epochs go on");
    assert_eq!(socket.pushed(), []);
}

#[tokio::test(start_paused = true)]
async fn configuration_is_pushed_after_the_agent_object_changes_namespace() {
    // The object appears in another namespace than that of the agent's first fleet.
    let fleets = || vec![fleet("one", "edge").giving("of one"), fleet("two", "edge").giving("of two")];
    let replica = Replica::alone(fleets());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    let name = agent.uid.to_string();
    let status = replica.server.object("one", &name).expect("the object")["status"].clone();
    replica.server.delete("one", &name);
    replica.server.put("two", &name, &json!({"opamp.dev/fleet": "edge"}), &status);
    replica.settled().await;
    assert_eq!(socket.pushed().iter().filter_map(text).collect::<Vec<_>>(), ["of two"]);
    assert_eq!(namespace_of(&replica.server, agent.uid), "two");
}

#[tokio::test(start_paused = true)]
async fn unmatched_agent_ignores_an_object_that_another_tenant_created() {
    let replica = Replica::alone(vec![fleet("telemetry", "windows").selecting("windows").giving("first")]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    let name = agent.uid.to_string();
    replica.server.put("other", &name, &json!({}), &json!({}));
    replica.server.modify("other", &name, &json!({"spec": {"access": "Denied"}}));
    replica.settled().await;
    socket.send_one(&agent.report());
    replica.settled().await;
    assert!(!socket.is_closed());
    assert!(replica.server.object("other", &name).expect("the object")["status"]["connection"].is_null());
    assert!(replica.server.object(OWN, &name).is_some());
}
