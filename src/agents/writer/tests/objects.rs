//! Tests of the creation, moves and deletion of objects, and of their limits.

use std::time::Duration;

use fake_api_server::Reaction;
use opamp::offers::{FailedOffer, OfferKind};
use serde_json::json;

use super::{
    agent_objects::AgentObjects,
    harness::{TestWriter, ViewsCall, advance_clock, agent, of_another_replica},
};
use crate::agents::{
    status::view::{AssignmentView, UnmatchedCause, tests::MORNING},
    writer::{WriterLimits, object_limit::ObjectLimits},
};

#[tokio::test(start_paused = true)]
async fn new_agent_object_is_created_with_labels_and_then_claimed() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["POST telemetry", "PATCH telemetry status"]);
    let object = harness.server.object("telemetry", &agent(1).to_string()).expect("the object");
    assert_eq!(object["metadata"]["labels"]["opamp.dev/fleet"], "edge");
    assert_eq!(object["metadata"]["labels"]["opamp.dev/service-version"], "0.140.0");
    assert_eq!(object["spec"], json!({}));
    assert_eq!(harness.epoch("telemetry", agent(1)), 1);
    assert_eq!(harness.calls(), []);
}

#[tokio::test(start_paused = true)]
async fn changed_labels_are_written_in_a_separate_patch() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.modify("telemetry", &agent(1).to_string(), &json!({"metadata": {"labels": {"team": "shop"}}}));
    harness.server.requests();
    harness.change(agent(1), |view| {
        let description = view.record.description.as_mut().expect("described");
        let version = [("service.version".into(), "0.141.0".into())];
        description.identifying = description.identifying.to_map().into_iter().chain(version).collect();
        let others = description.non_identifying.to_map().into_iter();
        description.non_identifying = others.filter(|(key, _)| key != "os.type").collect();
    });
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        ["PATCH telemetry status", "GET telemetry", "PATCH telemetry status", "PATCH telemetry"]
    );
    let labels =
        harness.server.object("telemetry", &agent(1).to_string()).expect("the object")["metadata"]["labels"].clone();
    let expected = json!({"opamp.dev/fleet": "edge", "opamp.dev/service-name": "otelcol",
        "opamp.dev/service-version": "0.141.0", "team": "shop"});
    assert_eq!(labels, expected);
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn an_object_created_by_another_replica_is_adopted() {
    let harness = TestWriter::empty();
    harness.server.put("telemetry", &agent(1).to_string(), &json!({"opamp.dev/fleet": "edge"}), &of_another_replica(1));
    harness.change(agent(1), |view| view.record.description = None);
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["POST telemetry", "GET telemetry", "PATCH telemetry status"]);
    assert_eq!(harness.epoch("telemetry", agent(1)), 2);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_object_is_created_again_while_the_agent_is_connected() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.sync_cache();
    harness.change(agent(1), |view| view.claim_number = 2);
    harness.wait_until_written().await;
    harness.server.requests();
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.sync_cache();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
    assert_eq!(harness.epoch("telemetry", agent(1)), 3, "epochs never go back");
}

#[tokio::test(start_paused = true)]
async fn an_object_deleted_right_after_its_first_write_is_created_again() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(
        harness.server.requests(),
        ["POST telemetry", "PATCH telemetry status"],
        "its own writes cause no request"
    );
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn changes_by_users_to_the_status_or_our_labels_are_reverted() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    let name = agent(1).to_string();
    let before = harness.server.object("telemetry", &name).expect("the object");
    harness.server.modify("telemetry", &name, &json!({"status": {"fleet": "nonsense", "capabilities": null}}));
    harness.server.modify(
        "telemetry",
        &name,
        &json!({"metadata": {"labels": {"opamp.dev/fleet": null, "team": "shop"}}}),
    );
    harness.server.requests();
    harness.sync_cache();
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "PATCH telemetry status", "PATCH telemetry"]);
    let after = harness.server.object("telemetry", &name).expect("the object");
    assert_eq!(after["status"], before["status"]);
    assert_eq!(after["metadata"]["labels"]["opamp.dev/fleet"], "edge");
    assert_eq!(after["metadata"]["labels"]["team"], "shop", "other labels stay");
}

#[tokio::test(start_paused = true)]
async fn object_deleted_during_a_write_is_created_again() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.sync_cache();
    harness.server.requests();
    harness.server.fail_next(Reaction::LoseResponse);
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    advance_clock(Duration::from_secs(6)).await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"], "it is under way");
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.sync_cache();
    advance_clock(Duration::from_secs(20)).await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn object_is_created_again_after_its_patch_returns_not_found() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status", "POST telemetry", "PATCH telemetry status"]);
}

#[tokio::test(start_paused = true)]
async fn deleted_object_of_a_disconnected_agent_is_not_created_again() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    harness.calls();
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.disconnect(agent(1));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(harness.calls(), [ViewsCall::Finished { claim_number: 1 }]);
    assert!(harness.server.list().is_empty());
}

#[tokio::test(start_paused = true)]
async fn move_creates_and_claims_the_new_object_before_deleting_the_old_one() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |view| {
        view.assignment = AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
        view.namespace = "opamp-system".into();
        view.record.offers[OfferKind::RemoteConfig].failed =
            Some(Box::new(FailedOffer { hash: vec![7; 32], error: "bad".into(), at: MORNING }));
    });
    harness.wait_until_written().await;
    harness.sync_cache();
    harness.server.requests();
    harness.change(agent(1), |view| {
        view.assignment = crate::agents::status::view::tests::view().assignment;
        view.namespace = "telemetry".into();
        view.record.offers[OfferKind::RemoteConfig].failed = None;
    });
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        ["POST telemetry", "PATCH telemetry status", "GET opamp-system", "DELETE opamp-system"]
    );
    assert_eq!(harness.epoch("telemetry", agent(1)), 2, "one more than the old one's");
    let failed = harness.status("telemetry", agent(1)).remote_config.and_then(|config| config.failed);
    assert_eq!(failed.map(|failed| failed.error).as_deref(), Some("bad"), "the new object keeps the status");
    assert_eq!(harness.server.list().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn restarted_operator_moves_object_from_another_namespace() {
    let server = AgentObjects::default();
    server.put("opamp-system", &agent(1).to_string(), &json!({}), &of_another_replica(6));
    let harness = TestWriter::start(server, WriterLimits::default());
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        ["GET opamp-system", "POST telemetry", "PATCH telemetry status", "GET opamp-system", "DELETE opamp-system"]
    );
    assert_eq!(harness.epoch("telemetry", agent(1)), 7);
}

#[tokio::test(start_paused = true)]
async fn interrupted_move_is_completed_after_a_restart() {
    let server = AgentObjects::default();
    server.put("opamp-system", &agent(1).to_string(), &json!({}), &of_another_replica(6));
    server.put("telemetry", &agent(1).to_string(), &json!({"opamp.dev/fleet": "edge"}), &json!({}));
    let harness = TestWriter::start(server, WriterLimits::default());
    harness.change(agent(1), |view| view.record.description = None);
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        [
            "GET opamp-system",
            "POST telemetry",
            "GET telemetry",
            "PATCH telemetry status",
            "GET opamp-system",
            "DELETE opamp-system"
        ]
    );
    assert_eq!(harness.epoch("telemetry", agent(1)), 7, "the leader deletes the object of the lower epoch");
    let attributes = harness.status("telemetry", agent(1)).attributes.expect("attributes");
    assert_eq!(attributes.identifying["service.name"], "from-the-status");
}

#[tokio::test(start_paused = true)]
async fn agents_beyond_the_limit_get_their_object_when_another_is_deleted() {
    let objects = ObjectLimits { agents: 1, unmatched: 1 };
    let harness = TestWriter::start(AgentObjects::default(), WriterLimits { objects, ..WriterLimits::default() });
    for number in 1..=2 {
        harness.change(agent(number), |_| {});
        harness.wait_until_written().await;
    }
    harness.sync_cache();
    advance_clock(Duration::from_secs(61)).await;
    assert_eq!(harness.server.requests(), ["POST telemetry", "PATCH telemetry status"]);
    harness.disconnect(agent(1));
    harness.wait_until_written().await;
    harness.server.delete("telemetry", &agent(1).to_string());
    harness.sync_cache();
    advance_clock(Duration::from_secs(61)).await;
    assert!(harness.server.object("telemetry", &agent(2).to_string()).is_some());
}

#[tokio::test(start_paused = true)]
async fn object_that_the_watch_has_just_shown_counts_once_towards_the_limit() {
    let objects = ObjectLimits { agents: 2, unmatched: 2 };
    let harness = TestWriter::start(AgentObjects::default(), WriterLimits { objects, ..WriterLimits::default() });
    // Each write waits 500 ms for further changes.
    for number in 1..=2 {
        harness.change(agent(number), |_| {});
        advance_clock(Duration::from_millis(300)).await;
    }
    harness.sync_cache();
    harness.wait_until_written().await;
    assert_eq!(harness.server.list().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn rejected_object_is_retried_only_while_the_agent_is_connected() {
    let harness = TestWriter::empty();
    for _ in 0..10 {
        harness.server.fail_next(Reaction::fail(403));
    }
    harness.change(agent(1), |_| {});
    advance_clock(Duration::from_secs(2)).await;
    assert_eq!(harness.server.requests(), ["POST telemetry"; 2]);
    harness.disconnect(agent(1));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["POST telemetry"]);
    assert_eq!(harness.calls(), [ViewsCall::Finished { claim_number: 1 }]);
}

#[tokio::test(start_paused = true)]
async fn move_keeps_the_old_object_if_a_user_has_just_excluded_the_agent() {
    for (access, is_kept) in [("Denied", true), ("Revoked", true), ("Approved", false)] {
        let (harness, name) = (TestWriter::empty(), agent(1).to_string());
        harness.change(agent(1), |_| {});
        harness.wait_until_written().await;
        harness.server.modify("telemetry", &name, &json!({"spec": {"access": access}}));
        harness.change(agent(1), |view| view.namespace = "shop".into());
        harness.wait_until_written().await;
        assert_eq!(harness.server.object("telemetry", &name).is_some(), is_kept, "{access}");
    }
}

#[tokio::test(start_paused = true)]
async fn beyond_the_limit_each_namespace_has_100_objects_for_agents_with_a_problem() {
    let objects = ObjectLimits { agents: 0, unmatched: 0 };
    let harness = TestWriter::start(AgentObjects::default(), WriterLimits { objects, ..WriterLimits::default() });
    harness.change(agent(0), |_| {});
    for number in 1..=120 {
        harness.change(agent(number), |view| view.has_problem = true);
    }
    harness.wait_until_written().await;
    harness.sync_cache();
    advance_clock(Duration::from_secs(61)).await;
    assert_eq!(harness.cache.counts("telemetry").from_reserve, 100);
    assert_eq!((harness.server.list().len(), harness.server.object("telemetry", &agent(0).to_string())), (100, None));

    harness.change(agent(121), |view| {
        view.has_problem = true;
        view.namespace = "bank".into();
    });
    harness.wait_until_written().await;
    assert!(harness.server.object("bank", &agent(121).to_string()).is_some());
}

#[tokio::test(start_paused = true)]
async fn objects_say_that_they_may_be_late_once_the_budget_cannot_write_all_of_them() {
    let budget = crate::kubernetes::RateLimits { per_second: 1, burst: 10 };
    let harness = TestWriter::start(AgentObjects::default(), WriterLimits { budget, ..WriterLimits::default() });
    harness.change(agent(0), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.status("telemetry", agent(0)).max_delay, None);

    // Ten of these are within the burst, and the others need 90 s.
    (1..100).for_each(|number| harness.change(agent(number), |_| {}));
    harness.wait_until_written().await;
    assert_eq!(harness.status("telemetry", agent(99)).max_delay.as_deref(), Some("2m"));
    assert_eq!(harness.status("telemetry", agent(0)).max_delay.as_deref(), Some("2m"));

    // 190 s.
    (100..200).for_each(|number| harness.change(agent(number), |_| {}));
    harness.wait_until_written().await;
    assert_eq!(harness.status("telemetry", agent(0)).max_delay.as_deref(), Some("4m"));
}
