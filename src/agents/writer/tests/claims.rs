//! Tests of status ownership: claims, conflicts and the hand-over to the leader.

use std::time::Duration;

use fake_api_server::Reaction;
use serde_json::json;

use super::{
    agent_objects::AgentObjects,
    harness::{TestWriter, ViewsCall, advance_clock, agent, of_another_replica},
};
use crate::agents::writer::WriterLimits;

/// Starts a writer with an object that another replica has claimed with epoch 4.
fn after_another_replica() -> TestWriter {
    let server = AgentObjects::default();
    server.put("telemetry", &agent(1).to_string(), &json!({"opamp.dev/fleet": "edge"}), &of_another_replica(4));
    TestWriter::start(server, WriterLimits::default())
}

#[tokio::test(start_paused = true)]
async fn existing_object_is_read_once_and_claimed_in_the_first_patch() {
    let harness = after_another_replica();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "PATCH telemetry status", "PATCH telemetry"]);
    assert_eq!(harness.epoch("telemetry", agent(1)), 5);
    let observed = harness.calls();
    let ViewsCall::Remembered(status) = &observed[0] else { panic!("{observed:?}") };
    assert_eq!(status.attributes.as_ref().expect("attributes").identifying["service.name"], "from-the-status");
    assert_eq!(observed.len(), 1);
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(harness.epoch("telemetry", agent(1)), 5, "the same session");
}

#[tokio::test(start_paused = true)]
async fn each_session_claims_with_the_next_epoch() {
    let harness = TestWriter::empty();
    for claim_number in 1..=3 {
        harness.change(agent(1), |view| view.claim_number = claim_number);
        harness.wait_until_written().await;
        assert_eq!(harness.epoch("telemetry", agent(1)), i64::try_from(claim_number).expect("small"));
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_conflict_the_object_is_read_and_written_again() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    let reoffer = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    harness.server.modify("telemetry", &agent(1).to_string(), &reoffer);
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        ["PATCH telemetry status", "GET telemetry", "PATCH telemetry status"],
        "409, then again with what was read"
    );
    assert_eq!(harness.status("telemetry", agent(1)).observed_generation, 2);
    assert_eq!(harness.epoch("telemetry", agent(1)), 1);
}

#[tokio::test(start_paused = true)]
async fn watched_spec_change_updates_observed_generation() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    let reoffer = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    harness.server.modify("telemetry", &agent(1).to_string(), &reoffer);
    harness.server.requests();
    harness.sync_cache();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["GET telemetry", "PATCH telemetry status"]);
    assert_eq!(harness.status("telemetry", agent(1)).observed_generation, 2);
}

#[tokio::test(start_paused = true)]
async fn superseded_session_writes_nothing_until_a_new_session_claims() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.modify("telemetry", &agent(1).to_string(), &json!({"status": of_another_replica(2)}));
    harness.server.requests();
    harness.calls();
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status", "GET telemetry"]);
    assert_eq!(harness.calls(), [ViewsCall::Superseded { claim_number: 1, by: "opamp-operator-1".into() }]);
    harness.change(agent(1), |view| view.record.health = None);
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), Vec::<String>::new(), "this session writes nothing more");
    harness.change(agent(1), |view| view.claim_number = 2);
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(harness.epoch("telemetry", agent(1)), 3);
}

#[tokio::test(start_paused = true)]
async fn object_is_read_again_after_an_unanswered_write() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    harness.server.fail_next(Reaction::LoseResponse);
    harness.change(agent(1), |view| view.claim_number = 2);
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status", "GET telemetry"], "it had been written");
    assert_eq!(harness.epoch("telemetry", agent(1)), 2);
    harness.change(agent(1), |view| view.record.health = Some(Box::default()));
    harness.wait_until_written().await;
    assert_eq!(harness.epoch("telemetry", agent(1)), 2, "the writer recognizes its own claim");
}

#[tokio::test(start_paused = true)]
async fn disconnection_is_written_and_releases_status_ownership() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    harness.calls();
    harness.disconnect(agent(1));
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(harness.calls(), [ViewsCall::Finished { claim_number: 1 }]);
    harness.sync_cache();
    harness.change(agent(1), |view| view.claim_number = 2);
    harness.wait_until_written().await;
    assert_eq!(
        harness.server.requests(),
        ["GET telemetry", "PATCH telemetry status"],
        "the leader may have written meanwhile"
    );
    assert_eq!(harness.epoch("telemetry", agent(1)), 2);
}

#[tokio::test(start_paused = true)]
async fn agent_without_a_view_causes_no_api_requests() {
    let harness = TestWriter::empty();
    harness.writer.mark_changed(agent(1), crate::agents::writer::queue::Urgency::Failure);
    advance_clock(Duration::from_secs(2)).await;
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), Vec::<String>::new());
}
