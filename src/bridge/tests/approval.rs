//! Agents that wait for a user's approval.

use std::time::Duration;

use opamp::messages::{RemoteConfigStatuses, ServerToAgent};
use opamp_operator_api::{
    condition::{ConditionType, find},
    enrollment::Approval,
    identity::Audience,
};
use opamp_operator_core::fleets::FleetEntry;
use serde_json::json;

use super::{
    credentials::{decide, manual, principal, token, unavailable},
    harness::{Agent, Replica, Socket, advance, namespace_of, new_uid, offered},
};
use crate::agents::writer::tests::agent_objects::AgentObjects;

#[tokio::test(start_paused = true)]
async fn pending_agent_gets_no_configuration_until_it_is_approved() {
    let replica = Replica::alone(vec![manual()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    let reply = socket.send_one(&agent.report());
    assert_eq!((offered(&reply), unavailable(&reply)), (None, None));
    replica.settled().await;
    let shown = |kind| replica.condition(agent.uid, kind);
    assert_eq!(shown(ConditionType::Accepted), "False, PendingApproval");
    assert_eq!(shown(ConditionType::Ready), "False, PendingApproval");
    assert_eq!(shown(ConditionType::Matched), "True, FleetSelects");
    assert_eq!(shown(ConditionType::ConfigApplied), "Unknown, NotAccepted");
    let status = replica.status(agent.uid);
    let answers = find(&status.conditions, ConditionType::Accepted).expect("the condition").message.clone();
    let command = format!(
        r#"kubectl -n telemetry patch agent {} --type=merge -p '{{"spec":{{"access":"Approved"}}}}'"#,
        agent.uid
    );
    assert_eq!(answers, command);
    assert_eq!((status.fleet.as_deref(), status.revision), (Some("edge"), None));
    assert_eq!(status.remote_config.and_then(|config| config.offered), None);
    let heartbeat = agent.heartbeat();
    assert_eq!((offered(&socket.send_one(&heartbeat)), socket.pushed().len()), (None, 0));
    decide(&replica, agent.uid, "Approved");
    advance(Duration::from_millis(10)).await;
    let pushed = socket.pushed();
    assert!(pushed.len() == 1 && offered(&pushed[0]).is_some(), "at once: {pushed:?}");
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Accepted), "True, Admitted");
}

#[tokio::test(start_paused = true)]
async fn client_with_a_copied_uid_inherits_neither_approval_nor_configuration() {
    // DUP-03, AMB-14
    let replica = Replica::alone(vec![manual()]);
    let (mut agent, socket) = (Agent::new(), replica.open_by(&token()));
    replica.poll_by(&token(), &agent.report());
    replica.settled().await;
    decide(&replica, agent.uid, "Approved");
    replica.settled().await;
    let hash = offered(&replica.poll_by(&token(), &agent.heartbeat())).expect("an offer");
    let mut copy = Agent::of(agent.uid);
    for _ in 0..3 {
        assert_eq!(offered(&socket.send_one(&copy.report())), None);
        advance(Duration::from_secs(9)).await;
        assert_eq!(socket.pushed(), []);
    }
    replica.poll_by(&token(), &agent.about(&hash, RemoteConfigStatuses::Applied, ""));
    copy.uid = new_uid(&socket.pushed()[0]).expect("another uid");
    assert_eq!(offered(&socket.send_one(&copy.report())), None);
    replica.settled().await;
    assert_eq!(replica.condition(copy.uid, ConditionType::Accepted), "False, PendingApproval");
    assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "True, Applied");
    assert_eq!(replica.holder(agent.uid).1, 1, "the agent was never disturbed");
}

#[tokio::test(start_paused = true)]
async fn approval_survives_restarts_but_not_a_move_to_another_namespace() {
    let elsewhere = FleetEntry { priority: -1, ..manual() };
    let elsewhere = FleetEntry { namespace: "shop".into(), uid: "shop-edge".into(), ..elsewhere };
    let server = AgentObjects::default();
    let first = Replica::with(server.clone(), ("opamp-operator-0", "first"), vec![manual(), elsewhere.clone()]);
    // The same ServiceAccount can join fleets in both namespaces.
    let mut both = principal("serviceaccount:telemetry/collector");
    both.audiences.insert(Audience::Namespace("shop".into()));
    let account = |mut fleet: FleetEntry| {
        fleet.enrollment.service_accounts =
            serde_json::from_value(json!([{"namespace": "telemetry", "name": "collector"}])).expect("accounts");
        fleet
    };
    first.publish(vec![account(manual()), account(elsewhere.clone())]);
    let (socket, mut agent) = (first.open_by(&both), Agent::new());
    socket.send_one(&agent.report());
    first.settled().await;
    decide(&first, agent.uid, "Approved");
    first.settled().await;
    first.kill();
    let second =
        Replica::with(server, ("opamp-operator-0", "second"), vec![account(manual()), account(elsewhere.clone())]);
    let socket = second.open_by(&both);
    assert!(agent.join(&socket).is_some());
    second.settled().await;
    second.publish(vec![account(elsewhere)]);
    second.settled().await;
    assert_eq!(namespace_of(&second.server, agent.uid), "shop");
    assert_eq!(second.condition(agent.uid, ConditionType::Accepted), "False, PendingApproval");
}

fn wait_for_approval(replica: &Replica, number: usize) -> Vec<(Socket, Agent, ServerToAgent)> {
    let join = |_| {
        let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
        let reply = socket.send_one(&agent.report());
        (socket, agent, reply)
    };
    (0..number).map(join).collect()
}

#[tokio::test(start_paused = true)]
async fn agents_above_the_pending_approval_limit_are_rejected_at_scale() {
    // AMB-44
    let replica = Replica::alone(vec![manual()]);
    let mut all = wait_for_approval(&replica, 600);
    let refused = all.iter().filter(|(_, _, reply)| unavailable(reply).is_some()).count();
    assert_eq!(refused, 150, "before a single object is written; a tenth of 500 places is for other clients");
    replica.settled().await;
    assert_eq!(replica.server.list().len(), 450);
    assert_eq!(replica.bridge.metrics.pending_refused.get(), 150);
    assert_eq!(replica.bridge.agents.uids().len(), 450, "nothing is kept of the others");
    let (socket, agent, _) = &mut all[599];
    assert!(unavailable(&socket.send_one(&agent.report())).is_some_and(|seconds| seconds >= 30));
    let (socket, agent, _) = &mut all[0];
    assert_eq!(unavailable(&socket.send_one(&agent.heartbeat())), None);
    decide(&replica, agent.uid, "Approved");
    replica.settled().await;
    let (socket, agent, _) = &mut all[599];
    assert_eq!(unavailable(&socket.send_one(&agent.report())), None, "a slot is free");
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Accepted), "False, PendingApproval");
}

#[tokio::test(start_paused = true)]
async fn pending_agent_is_rejected_while_its_object_cannot_be_written() {
    let replica = Replica::alone(vec![manual()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    replica.server.away_until(opamp_server::now().instant + Duration::from_secs(60));
    assert_eq!(unavailable(&socket.send_one(&agent.report())), None);
    advance(Duration::from_secs(11)).await;
    assert!(unavailable(&socket.send_one(&agent.heartbeat())).is_some(), "no user can approve it");
    advance(Duration::from_secs(60)).await;
    replica.settled().await;
    assert_eq!(unavailable(&socket.send_one(&agent.heartbeat())), None);
}

#[tokio::test(start_paused = true)]
async fn sessions_above_the_approval_limit_are_dropped_after_a_disconnect_at_scale() {
    let mut automatic = manual();
    automatic.enrollment.approval = Approval::Automatic;
    let replica = Replica::alone(vec![automatic]);
    let all = wait_for_approval(&replica, 451);
    replica.publish(vec![manual()]);
    for (socket, ..) in all {
        socket.due();
        socket.close();
    }
    advance(Duration::from_secs(900)).await;
    assert_eq!((replica.server.list().len(), replica.bridge.agents.uids().len()), (450, 0));
}

#[tokio::test(start_paused = true)]
async fn approval_that_is_restored_without_status_applies_only_to_its_identity() {
    let before = Replica::alone(vec![manual()]);
    let uid = Agent::new().uid;
    before.open_by(&token()).send_one(&Agent::of(uid).report());
    before.settled().await;
    let labels = before.server.object("telemetry", &uid.to_string()).unwrap()["metadata"]["labels"].take();

    for (client, expected) in [(token(), true), (principal("token:telemetry/other"), false)] {
        let replica = Replica::alone(vec![manual()]);
        replica.server.put("telemetry", &uid.to_string(), &labels, &json!(null));
        decide(&replica, uid, "Approved");
        replica.settled().await;
        let reply = replica.open_by(&client).send_one(&Agent::of(uid).report());
        assert_eq!(offered(&reply).is_some(), expected, "{:?}", client.identity);
    }
}
