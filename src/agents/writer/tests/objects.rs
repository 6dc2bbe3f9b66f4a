//! Tests of the creation, moves and deletion of objects, and of their limits.

use std::time::Duration;

use fake_api_server::Reaction;
use opamp::offers::{FailedOffer, OfferKind};
use serde_json::json;

use super::{
    agent_objects::AgentObjects,
    bench::{TestWriter, ViewsCall, advance_clock, agent, of_another_replica},
};
use crate::agents::{
    status::view::{AssignmentView, UnmatchedCause, tests::MORNING},
    writer::{WriterLimits, object_limit::ObjectLimits},
};

#[tokio::test(start_paused = true)]
async fn new_agent_object_is_created_with_labels_and_then_claimed() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["POST telemetry", "PATCH telemetry status"]);
    let object = bench.server.object("telemetry", &agent(1).to_string()).expect("the object");
    assert_eq!(object["metadata"]["labels"]["opamp.dev/fleet"], "edge");
    assert_eq!(object["metadata"]["labels"]["opamp.dev/service-version"], "0.140.0");
    assert_eq!(object["spec"], json!({}));
    assert_eq!(bench.epoch("telemetry", agent(1)), 1);
    assert_eq!(bench.calls(), []);
}

#[tokio::test(start_paused = true)]
async fn changed_labels_are_written_in_a_separate_patch() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.modify("telemetry", &agent(1).to_string(), &json!({"metadata": {"labels": {"team": "shop"}}}));
    bench.server.requests();
    bench.change(agent(1), |view| {
        let description = view.record.description.as_mut().expect("described");
        let version = [("service.version".into(), "0.141.0".into())];
        description.identifying = description.identifying.to_map().into_iter().chain(version).collect();
        let others = description.non_identifying.to_map().into_iter();
        description.non_identifying = others.filter(|(key, _)| key != "os.type").collect();
    });
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        ["PATCH telemetry status", "GET telemetry", "PATCH telemetry status", "PATCH telemetry"]
    );
    let labels =
        bench.server.object("telemetry", &agent(1).to_string()).expect("the object")["metadata"]["labels"].clone();
    let expected = json!({"opamp.dev/fleet": "edge", "opamp.dev/service-name": "otelcol",
        "opamp.dev/service-version": "0.141.0", "team": "shop"});
    assert_eq!(labels, expected);
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn an_object_created_by_another_replica_is_adopted() {
    let bench = TestWriter::empty();
    bench.server.put("telemetry", &agent(1).to_string(), &json!({"opamp.dev/fleet": "edge"}), &of_another_replica(1));
    bench.change(agent(1), |view| view.record.description = None);
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["POST telemetry", "GET telemetry", "PATCH telemetry status"]);
    assert_eq!(bench.epoch("telemetry", agent(1)), 2);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_object_is_created_again_while_the_agent_is_connected() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.sync_cache();
    bench.change(agent(1), |view| view.claim_number = 2);
    bench.wait_until_written().await;
    bench.server.requests();
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.sync_cache();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
    assert_eq!(bench.epoch("telemetry", agent(1)), 3, "epochs never go back");
}

#[tokio::test(start_paused = true)]
async fn an_object_deleted_right_after_its_first_write_is_created_again() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(
        bench.server.requests(),
        ["POST telemetry", "PATCH telemetry status"],
        "its own writes cause no request"
    );
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn changes_by_users_to_the_status_or_our_labels_are_reverted() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    let name = agent(1).to_string();
    let before = bench.server.object("telemetry", &name).expect("the object");
    bench.server.modify("telemetry", &name, &json!({"status": {"fleet": "nonsense", "capabilities": null}}));
    bench.server.modify(
        "telemetry",
        &name,
        &json!({"metadata": {"labels": {"opamp.dev/fleet": null, "team": "shop"}}}),
    );
    bench.server.requests();
    bench.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "PATCH telemetry status", "PATCH telemetry"]);
    let after = bench.server.object("telemetry", &name).expect("the object");
    assert_eq!(after["status"], before["status"]);
    assert_eq!(after["metadata"]["labels"]["opamp.dev/fleet"], "edge");
    assert_eq!(after["metadata"]["labels"]["team"], "shop", "other labels stay");
}

#[tokio::test(start_paused = true)]
async fn object_deleted_during_a_write_is_created_again() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.sync_cache();
    bench.server.requests();
    bench.server.fail_next(Reaction::LoseResponse);
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    advance_clock(Duration::from_secs(6)).await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status"], "it is under way");
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.sync_cache();
    advance_clock(Duration::from_secs(20)).await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn object_is_created_again_after_its_patch_returns_not_found() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.requests();
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn deleted_object_of_a_disconnected_agent_is_not_created_again() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.requests();
    bench.calls();
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.disconnect(agent(1));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(bench.calls(), [ViewsCall::Finished { claim_number: 1 }]);
    assert!(bench.server.list().is_empty());
}

#[tokio::test(start_paused = true)]
async fn move_creates_and_claims_the_new_object_before_deleting_the_old_one() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |view| {
        view.assignment = AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
        view.namespace = "opamp-system".into();
        view.record.offers[OfferKind::RemoteConfig].failed =
            Some(Box::new(FailedOffer { hash: vec![7; 32], error: "bad".into(), at: MORNING }));
    });
    bench.wait_until_written().await;
    bench.sync_cache();
    bench.server.requests();
    bench.change(agent(1), |view| {
        view.assignment = crate::agents::status::view::tests::view().assignment;
        view.namespace = "telemetry".into();
        view.record.offers[OfferKind::RemoteConfig].failed = None;
    });
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        ["POST telemetry", "PATCH telemetry status", "GET opamp-system", "DELETE opamp-system"]
    );
    assert_eq!(bench.epoch("telemetry", agent(1)), 2, "one more than the old one's");
    let failed = bench.status("telemetry", agent(1)).remote_config.and_then(|config| config.failed);
    assert_eq!(failed.map(|failed| failed.error).as_deref(), Some("bad"), "the new object keeps the status");
    assert_eq!(bench.server.list().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn restarted_operator_moves_object_from_another_namespace() {
    let server = AgentObjects::default();
    server.put("opamp-system", &agent(1).to_string(), &json!({}), &of_another_replica(6));
    let bench = TestWriter::start(server, WriterLimits::default());
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        ["GET opamp-system", "POST telemetry", "PATCH telemetry status", "GET opamp-system", "DELETE opamp-system"]
    );
    assert_eq!(bench.epoch("telemetry", agent(1)), 7);
}

#[tokio::test(start_paused = true)]
async fn interrupted_move_is_completed_after_a_restart() {
    let server = AgentObjects::default();
    server.put("opamp-system", &agent(1).to_string(), &json!({}), &of_another_replica(6));
    server.put("telemetry", &agent(1).to_string(), &json!({"opamp.dev/fleet": "edge"}), &json!({}));
    let bench = TestWriter::start(server, WriterLimits::default());
    bench.change(agent(1), |view| view.record.description = None);
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        [
            "GET opamp-system",
            "POST telemetry",
            "GET telemetry",
            "PATCH telemetry status",
            "GET opamp-system",
            "DELETE opamp-system"
        ]
    );
    assert_eq!(bench.epoch("telemetry", agent(1)), 7, "the leader deletes the object of the lower epoch");
    let attributes = bench.status("telemetry", agent(1)).attributes.expect("attributes");
    assert_eq!(attributes.identifying["service.name"], "from-the-status");
}

#[tokio::test(start_paused = true)]
async fn agents_beyond_the_limit_get_their_object_when_another_is_deleted() {
    let objects = ObjectLimits { agents: 1, unmatched: 1 };
    let bench = TestWriter::start(AgentObjects::default(), WriterLimits { objects, ..WriterLimits::default() });
    for number in 1..=2 {
        bench.change(agent(number), |_| {});
        bench.wait_until_written().await;
    }
    bench.sync_cache();
    advance_clock(Duration::from_secs(61)).await;
    assert_eq!(bench.server.requests(), ["POST telemetry", "PATCH telemetry status"]);
    bench.disconnect(agent(1));
    bench.wait_until_written().await;
    bench.server.delete("telemetry", &agent(1).to_string());
    bench.sync_cache();
    advance_clock(Duration::from_secs(61)).await;
    assert!(bench.server.object("telemetry", &agent(2).to_string()).is_some());
}

#[tokio::test(start_paused = true)]
async fn rejected_object_is_retried_only_while_the_agent_is_connected() {
    let bench = TestWriter::empty();
    for _ in 0..10 {
        bench.server.fail_next(Reaction::fail(403));
    }
    bench.change(agent(1), |_| {});
    advance_clock(Duration::from_secs(2)).await;
    assert_eq!(bench.server.requests(), ["POST telemetry"; 2]);
    bench.disconnect(agent(1));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["POST telemetry"]);
    assert_eq!(bench.calls(), [ViewsCall::Finished { claim_number: 1 }]);
}

#[tokio::test(start_paused = true)]
async fn move_keeps_the_old_object_if_a_user_has_just_excluded_the_agent() {
    for (access, is_kept) in [("Denied", true), ("Revoked", true), ("Approved", false)] {
        let (bench, name) = (TestWriter::empty(), agent(1).to_string());
        bench.change(agent(1), |_| {});
        bench.wait_until_written().await;
        bench.server.modify("telemetry", &name, &json!({"spec": {"access": access}}));
        bench.change(agent(1), |view| view.namespace = "shop".into());
        bench.wait_until_written().await;
        assert_eq!(bench.server.object("telemetry", &name).is_some(), is_kept, "{access}");
    }
}
