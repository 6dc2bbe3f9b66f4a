//! Tests of status ownership: claims, conflicts and the hand-over to the leader.

use std::time::Duration;

use fake_api_server::Reaction;
use serde_json::json;

use super::{
    agent_objects::AgentObjects,
    bench::{TestWriter, ViewsCall, advance_clock, agent, of_another_replica},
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
    let bench = after_another_replica();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "PATCH telemetry status", "PATCH telemetry"]);
    assert_eq!(bench.epoch("telemetry", agent(1)), 5);
    let observed = bench.calls();
    let ViewsCall::Remembered(status) = &observed[0] else { panic!("{observed:?}") };
    assert_eq!(status.attributes.as_ref().expect("attributes").identifying["service.name"], "from-the-status");
    assert_eq!(observed.len(), 1);
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(bench.epoch("telemetry", agent(1)), 5, "the same session");
}

#[tokio::test(start_paused = true)]
async fn each_session_claims_with_the_next_epoch() {
    let bench = TestWriter::empty();
    for claim_number in 1..=3 {
        bench.change(agent(1), |view| view.claim_number = claim_number);
        bench.wait_until_written().await;
        assert_eq!(bench.epoch("telemetry", agent(1)), i64::try_from(claim_number).expect("small"));
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_conflict_the_object_is_read_and_written_again() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.requests();
    let reoffer = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    bench.server.modify("telemetry", &agent(1).to_string(), &reoffer);
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        ["PATCH telemetry status", "GET telemetry", "PATCH telemetry status"],
        "409, then again with what was read"
    );
    assert_eq!(bench.status("telemetry", agent(1)).observed_generation, 2);
    assert_eq!(bench.epoch("telemetry", agent(1)), 1);
}

#[tokio::test(start_paused = true)]
async fn watched_spec_change_updates_observed_generation() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    let reoffer = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    bench.server.modify("telemetry", &agent(1).to_string(), &reoffer);
    bench.server.requests();
    bench.sync_cache();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["GET telemetry", "PATCH telemetry status"]);
    assert_eq!(bench.status("telemetry", agent(1)).observed_generation, 2);
}

#[tokio::test(start_paused = true)]
async fn superseded_session_writes_nothing_until_a_new_session_claims() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.modify("telemetry", &agent(1).to_string(), &json!({"status": of_another_replica(2)}));
    bench.server.requests();
    bench.calls();
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status", "GET telemetry"]);
    assert_eq!(bench.calls(), [ViewsCall::Superseded { claim_number: 1, by: "opamp-operator-1".into() }]);
    bench.change(agent(1), |view| view.record.health = None);
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), Vec::<String>::new(), "this session writes nothing more");
    bench.change(agent(1), |view| view.claim_number = 2);
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(bench.epoch("telemetry", agent(1)), 3);
}

#[tokio::test(start_paused = true)]
async fn object_is_read_again_after_an_unanswered_write() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.requests();
    bench.server.fail_next(Reaction::LoseResponse);
    bench.change(agent(1), |view| view.claim_number = 2);
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status", "GET telemetry"], "it had been written");
    assert_eq!(bench.epoch("telemetry", agent(1)), 2);
    bench.change(agent(1), |view| view.record.health = Some(Box::default()));
    bench.wait_until_written().await;
    assert_eq!(bench.epoch("telemetry", agent(1)), 2, "the writer recognizes its own claim");
}

#[tokio::test(start_paused = true)]
async fn disconnection_is_written_and_releases_status_ownership() {
    let bench = TestWriter::empty();
    bench.change(agent(1), |_| {});
    bench.wait_until_written().await;
    bench.server.requests();
    bench.calls();
    bench.disconnect(agent(1));
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(bench.calls(), [ViewsCall::Finished { claim_number: 1 }]);
    bench.sync_cache();
    bench.change(agent(1), |view| view.claim_number = 2);
    bench.wait_until_written().await;
    assert_eq!(
        bench.server.requests(),
        ["GET telemetry", "PATCH telemetry status"],
        "the leader may have written meanwhile"
    );
    assert_eq!(bench.epoch("telemetry", agent(1)), 2);
}

#[tokio::test(start_paused = true)]
async fn agent_without_a_view_causes_no_api_requests() {
    let bench = TestWriter::empty();
    bench.writer.mark_changed(agent(1), crate::agents::writer::queue::Urgency::Failure);
    advance_clock(Duration::from_secs(2)).await;
    bench.wait_until_written().await;
    assert_eq!(bench.server.requests(), Vec::<String>::new());
}
