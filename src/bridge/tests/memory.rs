//! What one credential can make a replica keep.

use std::time::Duration;

use opamp::{
    memory::Reservation,
    messages::{
        AgentToServer, AnyValue, AvailableComponents, ComponentDetails, ComponentHealth, KeyValue, any_value::Value,
    },
    shares::ShareKey,
};
use opamp_operator_core::{agent_facts::Delivery, fixtures::fleet, fleets::FleetEntry};
use opamp_server::AuthenticatedClient as _;

use super::{
    credentials::{principal, token},
    fleets::FleetBuilder as _,
    harness::{Agent, MEMORY, Replica, advance, offered, text},
};
use crate::agent_table::{batch::FullShares, reporter::LocalFacts as _};

/// Returns a fleet that admits the token of its namespace.
fn of_tokens(fleet: FleetEntry) -> FleetEntry {
    FleetEntry { enrollment: super::credentials::edge().enrollment, ..fleet }
}

/// Returns a first report in which each part is as large as a session keeps it, and differs from all others.
fn large_report(agent: &mut Agent) -> AgentToServer {
    let uid = agent.uid;
    let long = |number: usize| format!("{number}{}", uid.to_string().repeat(7));
    let value = |number| Some(AnyValue { value: Some(Value::StringValue(long(number))) });
    let attributes = |count| (0..count).map(|number| KeyValue { key: long(number), value: value(number) }).collect();
    let failing =
        |number| ComponentHealth { last_error: long(number), attributes: attributes(8), ..ComponentHealth::default() };
    let component_health_map = (0..10).map(|number| (long(number), failing(number))).collect();
    let sub_component_map = (0..60).map(|number| (long(number), ComponentDetails::default())).collect();
    let components = [("receivers".into(), ComponentDetails { sub_component_map, metadata: Vec::new() })].into();
    let mut report = agent.report();
    report.agent_description.as_mut().unwrap().non_identifying_attributes = attributes(60);
    report.health = Some(ComponentHealth { component_health_map, ..failing(0) });
    report.available_components = Some(AvailableComponents { components, hash: long(0).into() });
    report
}

#[tokio::test(start_paused = true)]
async fn large_reports_of_one_token_are_refused_with_a_reason_while_others_are_served() {
    let replica =
        Replica::alone(["telemetry", "bank"].map(|name| of_tokens(fleet(name, "edge").giving("a: 1"))).into());
    let (early_socket, mut early) = (replica.open_by(&token()), Agent::new());
    early.join(&early_socket).expect("an offer");
    let socket = replica.open_by(&token());
    let fill = || (0..900).find_map(|_| socket.send_one(&large_report(&mut Agent::new())).error_response);
    let (refusal, kept) = input_cost::kept_memory(fill);
    assert!(refusal.expect("a refusal").error_message.contains("share of the operator's memory"));
    let paid = replica.bridge.settings.memory.used();
    assert!(kept <= paid && paid < MEMORY * 85 / 100, "keeps {kept} bytes, pays for {paid}");
    assert_eq!(early_socket.send_one(&early.heartbeat()).error_response, None, "its other agents stay connected");
    assert!(Agent::new().join(&replica.open_by(&principal("token:bank/edge"))).is_some());
}

#[tokio::test(start_paused = true)]
async fn small_session_pays_for_the_memory_that_it_keeps() {
    let replica = Replica::alone(vec![of_tokens(fleet("telemetry", "edge").giving("a: 1"))]);
    let socket = replica.open_by(&token());
    let ((), kept) = input_cost::kept_memory(|| (0..500).for_each(|_| drop(Agent::new().join(&socket))));
    let paid = replica.bridge.settings.memory.used();
    assert!((kept..3 * kept).contains(&paid), "keeps {kept} bytes, pays for {paid}");
}

#[tokio::test(start_paused = true)]
async fn offer_that_does_not_fit_is_named_in_the_status_and_sent_once_there_is_room() {
    let template = format!("# {{{{ agent.uid }}}} {}", "x".repeat(500_000));
    let replica = Replica::alone(vec![of_tokens(fleet("telemetry", "edge").rendering(&template))]);
    let key: ShareKey = token().share_key([127, 0, 0, 1].into());
    let account = replica.bridge.settings.memory.account(key);
    let other_agents = account.reserve(account.room() - 100_000).unwrap();
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    assert_eq!(agent.join(&socket), None);
    replica.settled().await;
    let status = serde_json::to_string(&replica.status(agent.uid)).unwrap();
    assert!(status.contains("share of the operator's memory"), "{status}");
    assert!(status.contains("OfferOverBudget"), "{status}");
    let delivery = replica.facts(agent.uid).unwrap().revision.as_ref().unwrap().delivery;
    assert_eq!(delivery, Delivery::Awaited, "its deadline begins with the offer");
    drop(other_agents);
    advance(Duration::from_secs(31)).await;
    assert!(socket.due().iter().find_map(offered).is_some());
}

/// Takes the share of the token beyond the whole budget.
fn overdraw(replica: &Replica) -> Reservation {
    let mut objects = replica.bridge.settings.memory.account(token().share_key([127, 0, 0, 1].into())).empty();
    objects.record(MEMORY);
    objects
}

#[tokio::test(start_paused = true)]
async fn agent_in_an_overdrawn_share_reports_its_failure_without_details_and_gets_the_rollback() {
    let edge = |body| vec![of_tokens(fleet("telemetry", "edge").giving(body))];
    let replica = Replica::alone(edge("bad"));
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket).expect("an offer");
    let _objects = overdraw(&replica);
    let before = replica.bridge.settings.memory.used();
    let health = large_report(&mut Agent::new()).health;
    assert_eq!(socket.send_one(&AgentToServer { health, ..agent.heartbeat() }).error_response, None);
    assert!(replica.facts(agent.uid).unwrap().is_unhealthy());
    assert!(replica.bridge.settings.memory.used() < before + 1_000);

    replica.publish(edge("good"));
    replica.settled().await;
    assert_eq!(socket.due().iter().filter_map(text).collect::<Vec<_>>(), ["good"]);
}

#[tokio::test(start_paused = true)]
async fn leader_is_told_of_a_refused_report_until_the_agent_has_repeated_it() {
    let replica =
        Replica::alone(["telemetry", "bank"].map(|name| of_tokens(fleet(name, "edge").giving("a: 1"))).into());
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket).expect("an offer");
    let uid = agent.uid;
    let is_refused = || replica.facts(uid).unwrap().is_report_refused;
    let objects = overdraw(&replica);
    replica.open_by(&principal("token:bank/edge")).send_one(&large_report(&mut Agent::of(uid)));
    assert!(!is_refused(), "the report of a stranger");

    assert!(socket.send_one(&large_report(&mut agent)).error_response.is_some());
    assert!(is_refused());
    drop(objects);
    socket.send_one(&agent.heartbeat());
    assert!(is_refused(), "a heartbeat does not repeat it");
    socket.send_one(&large_report(&mut agent));
    assert!(!is_refused());
}

#[tokio::test(start_paused = true)]
async fn missing_poll_counts_as_refused_only_while_the_share_is_full_at_some_replica() {
    for is_full in [false, true] {
        let replica = Replica::alone(vec![of_tokens(fleet("telemetry", "edge").giving("a: 1"))]);
        let mut agent = Agent::new();
        replica.poll_by(&token(), &agent.report());
        let at_any_replica = is_full.then_some(replica.facts(agent.uid).unwrap().share.client).into_iter().collect();
        replica.bridge.set_full_shares(FullShares { at_any_replica, ..FullShares::default() });
        let _sent_elsewhere = agent.unhealthy("the pipeline is down");
        replica.poll_by(&token(), &agent.heartbeat());
        assert_eq!(replica.facts(agent.uid).unwrap().is_report_refused, is_full);
        replica.poll_by(&token(), &agent.report());
        assert!(!replica.facts(agent.uid).unwrap().is_report_refused);
    }
}

#[tokio::test(start_paused = true)]
async fn share_that_is_full_at_the_leader_gets_no_further_agents_here() {
    let replica =
        Replica::alone(["telemetry", "bank"].map(|name| of_tokens(fleet(name, "edge").giving("a: 1"))).into());
    let socket = replica.open_by(&token());
    let (mut known, mut undescribed) = (Agent::new(), Agent::new());
    known.join(&socket).expect("an offer");
    assert_eq!(socket.send_one(&undescribed.heartbeat()).error_response, None);
    let at_leader = [replica.facts(known.uid).unwrap().share.client].into();
    replica.bridge.set_full_shares(FullShares { at_leader, ..FullShares::default() });

    for mut agent in [Agent::new(), undescribed] {
        let refusal = socket.send_one(&agent.report()).error_response.expect("a refusal");
        assert!(refusal.error_message.contains("share of the operator's memory"));
    }
    assert_eq!(socket.send_one(&known.report()).error_response, None);
    assert!(Agent::new().join(&replica.open_by(&principal("token:bank/edge"))).is_some());
    replica.bridge.set_full_shares(FullShares::default());
    assert!(Agent::new().join(&socket).is_some());
}

#[tokio::test(start_paused = true)]
async fn agent_is_served_without_an_object_while_its_share_is_full_at_any_replica() {
    let replica = Replica::alone(vec![of_tokens(fleet("telemetry", "edge").giving("a: 1"))]);
    let at_any_replica = [token().share_key([127, 0, 0, 1].into()).client].into();
    replica.bridge.set_full_shares(FullShares { at_any_replica, ..FullShares::default() });
    let socket = replica.open_by(&token());
    Agent::new().join(&socket).expect("an offer");
    replica.settled().await;
    assert_eq!(replica.requests().created, 0);

    replica.bridge.set_full_shares(FullShares::default());
    advance(Duration::from_secs(61)).await;
    replica.settled().await;
    assert_eq!(replica.requests().created, 1);
}

#[tokio::test(start_paused = true)]
async fn agents_that_have_left_make_room_in_a_full_share() {
    let replica = Replica::alone(vec![of_tokens(fleet("telemetry", "edge").giving("a: 1"))]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket).expect("an offer");
    socket.close();
    replica.settled().await;
    advance(Duration::from_secs(60)).await;
    let account = replica.bridge.settings.memory.account(replica.facts(agent.uid).expect("it is kept").share);
    let _other_agents = account.reserve(account.room()).unwrap();
    advance(Duration::from_secs(31)).await;
    assert_eq!(replica.facts(agent.uid), None);
}

#[tokio::test(start_paused = true)]
async fn templates_reach_a_polling_agent_at_once_and_a_connected_one_after_each_edit() {
    let edge = |template| vec![fleet("telemetry", "edge").rendering(template)];
    let replica = Replica::alone(edge("a: {{ agent.uid }}"));
    let (socket, mut connected, mut polling) = (replica.open(), Agent::new(), Agent::new());
    assert_eq!(text(&replica.poll(&polling.report())), Some(format!("a: {}", polling.uid)));
    connected.join(&socket).expect("an offer");
    replica.settled().await;
    replica.publish(edge("b: {{ agent.uid }}"));
    replica.settled().await;
    assert_eq!(socket.due().iter().filter_map(text).collect::<Vec<_>>(), [format!("b: {}", connected.uid)]);
    assert_eq!(text(&replica.poll(&polling.heartbeat())), Some(format!("b: {}", polling.uid)));
}
