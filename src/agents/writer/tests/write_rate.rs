//! Tests of the write rate: bursts, delays, 429 responses, outages and the shutdown.

use std::time::{Duration, Instant};

use fake_api_server::{Failure, Reaction};
use opamp::reports::Health;
use opamp_operator_api::condition::{ConditionType, find};
use opamp_server::now;

use super::{
    agent_objects::AgentObjects,
    harness::{TestWriter, advance_clock, agent},
};
use crate::{
    agents::writer::{
        WriterLimits,
        queue::{NextWrite, StatusWriteResult, Urgency, WriteQueue},
    },
    kubernetes::RateLimits,
};

fn unhealthy(last_error: &str) -> Health {
    Health { last_error: last_error.into(), ..Health::default() }
}

#[tokio::test(start_paused = true)]
async fn burst_of_changes_causes_one_patch_with_the_latest_state() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    advance_clock(Duration::from_secs(60)).await;
    for number in 0..10 {
        harness.change(agent(1), |view| view.record.health = Some(Box::new(unhealthy(&number.to_string()))));
        advance_clock(Duration::from_millis(40)).await;
    }
    harness.wait_until_written().await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"]);
    assert_eq!(harness.status("telemetry", agent(1)).health.expect("health").last_error, "9");
}

/// A hundred agents keep changing between failure and recovery, and the budget permits ten writes per second.
#[test]
fn constantly_changing_agents_do_not_delay_other_agents_at_scale() {
    let (mut queue, quiet, start) = (WriteQueue::default(), agent(200), Instant::now());
    for tick in 0..3_000 {
        let now = start + Duration::from_millis(100) * tick;
        (0..100).for_each(|flapping| queue.touch(agent(flapping), Urgency::Failure, now));
        let has_changed = tick > 1_200 && tick % 600 == 0;
        if has_changed {
            queue.touch(quiet, Urgency::Connection, start + Duration::from_millis(100) * (tick - 10));
        }
        let NextWrite::Now(uid, _) = queue.pop(now) else { continue };
        assert_eq!(uid == quiet, has_changed, "a second after the change, at {tick}");
        queue.finish(uid, StatusWriteResult::Written, now);
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_agent_causes_no_api_requests() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    harness.server.requests();
    for _ in 0..20 {
        harness.change(agent(1), |_| {});
        harness.wait_until_written().await;
    }
    assert_eq!(harness.server.requests(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn changed_condition_is_written_within_2_seconds() {
    let harness = TestWriter::empty();
    for number in 0..200 {
        let healthy = number % 2 == 0;
        harness.change(agent(1), |view| view.record.health = Some(Box::new(Health { healthy, ..Health::default() })));
        advance_clock(Duration::from_secs(2)).await;
        let conditions = harness.status("telemetry", agent(1)).conditions;
        let shown = find(&conditions, ConditionType::Healthy).expect("the condition").status.clone();
        assert_eq!(shown, if healthy { "True" } else { "False" }, "change {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn changing_texts_are_written_every_30_seconds_or_with_a_condition() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |view| view.record.health = Some(Box::new(unhealthy("0"))));
    harness.wait_until_written().await;
    harness.server.requests();
    for number in 1..=59 {
        harness.change(agent(1), |view| view.record.health = Some(Box::new(unhealthy(&number.to_string()))));
        advance_clock(Duration::from_secs(1)).await;
    }
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"], "after 30 s");
    harness.change(agent(1), |view| view.record.health = Some(Box::new(Health { healthy: true, ..unhealthy("60") })));
    advance_clock(Duration::from_secs(2)).await;
    assert_eq!(harness.status("telemetry", agent(1)).health.expect("health").last_error, "60");
    advance_clock(Duration::from_secs(60)).await;
    assert_eq!(harness.server.requests(), ["PATCH telemetry status"], "nothing is left to write");
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured_and_nothing_is_lost() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    advance_clock(Duration::from_secs(10)).await;
    harness.server.times();
    harness.server.fail_next(Reaction::Fail(Failure::new(429).retry_after_seconds(7)));
    harness.change(agent(1), |view| view.record.health = Some(Box::new(unhealthy("x"))));
    harness.wait_until_written().await;
    let times = harness.server.times();
    assert_eq!(times.len(), 2, "no look-up: a 429 has no effect");
    assert!(times[1] - times[0] >= Duration::from_secs(7));
    assert_eq!(harness.epoch("telemetry", agent(1)), 1);
}

#[tokio::test(start_paused = true)]
async fn rejected_status_write_is_retried_with_growing_delay() {
    let harness = TestWriter::empty();
    for _ in 0..4 {
        harness.server.fail_next(Reaction::fail(403));
    }
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    let times = harness.server.times();
    let gaps: Vec<u64> = times.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert_eq!(gaps[..4], [1, 2, 4, 8]);
    assert!(harness.server.object("telemetry", &agent(1).to_string()).is_some());
}

#[tokio::test(start_paused = true)]
async fn latest_status_is_written_immediately_after_an_outage() {
    let harness = TestWriter::empty();
    for number in 0..50 {
        harness.change(agent(number), |_| {});
    }
    harness.wait_until_written().await;
    let end = now().instant + Duration::from_secs(60);
    harness.server.away_until(end);
    harness.server.requests();
    for round in 0..3 {
        for number in 0..50 {
            harness.change(agent(number), |view| view.record.health = Some(Box::new(unhealthy(&round.to_string()))));
        }
        advance_clock(Duration::from_secs(15)).await;
    }
    let during = harness.server.requests().len();
    assert!(during < 100, "one request at a time during the outage: {during}");
    harness.wait_until_written().await;
    assert!(now().instant < end + Duration::from_secs(4));
    for number in 0..50 {
        assert_eq!(harness.status("telemetry", agent(number)).health.expect("health").last_error, "2");
    }
}

#[tokio::test(start_paused = true)]
async fn status_writes_of_all_agents_share_one_rate_limit() {
    let budget = RateLimits { per_second: 10, burst: 20 };
    let harness = TestWriter::start(AgentObjects::default(), WriterLimits { budget, ..WriterLimits::default() });
    let start = Instant::now();
    let began = now().instant;
    for number in 0..40 {
        harness.change(agent(number), |_| {});
    }
    harness.wait_until_written().await;
    let took = now().instant - began;
    assert!((6..8).contains(&took.as_secs()), "80 writes, 20 at once and 10 a second: {took:?}");
    assert!(start.elapsed() < Duration::from_secs(5), "the clock is moved by hand");
}

#[tokio::test(start_paused = true)]
async fn shutdown_writes_pending_status_changes_without_delay() {
    let harness = TestWriter::empty();
    harness.change(agent(1), |_| {});
    harness.wait_until_written().await;
    let began = now().instant;
    harness.change(agent(1), |view| view.record.custom_capabilities = ["last.words".into()].into());
    harness.change(agent(2), |_| {});
    assert_eq!(harness.writer.flush(began + Duration::from_secs(5)).await, 0);
    assert!(now().instant - began < Duration::from_millis(100));
    assert_eq!(harness.server.list().len(), 2);
    assert_eq!(harness.status("telemetry", agent(1)).custom_capabilities, ["last.words"]);
    harness.server.away_until(now().instant + Duration::from_secs(60));
    harness.change(agent(3), |_| {});
    let deadline = now().instant + Duration::from_secs(5);
    assert_eq!(harness.writer.flush(deadline).await, 1, "the flush ends at the deadline");
    assert!(now().instant >= deadline && now().instant < deadline + Duration::from_secs(1));
}
