//! Tests when the controllers read and write.

use opamp_operator_core::fixtures::member;

use super::*;
use crate::controllers::runtime::CONCURRENCY;

const AGENTS: &str = "/apis/opamp.dev/v1alpha1/namespaces/telemetry/agents";
const SECOND: Duration = Duration::from_secs(1);

fn inline(generation: i64) -> Value {
    remote_config(generation, &json!({"name": "a", "body": generation.to_string()}))
}

fn from_token(generation: i64, key: &str) -> Value {
    remote_config(generation, &json!({"name": "a", "bodyFrom": {"secretKeyRef": {"name": "edge-token", "key": key}}}))
}

fn with_remote_configs(count: usize, failure: Option<u16>) -> World {
    let world = World::start();
    if let Some(code) = failure {
        world.fail(code);
    }
    for number in 0..count {
        let mut object = inline(1);
        object["metadata"]["name"] = json!(format!("base-{number}"));
        world.apply(&format!("{BASE}-{number}"), object);
    }
    world
}

/// Returns a fleet whose RemoteConfig refers to a Secret, after the leader has processed them.
async fn with_fleet() -> World {
    let world = World::start();
    world.apply(TOKEN, token("first"));
    world.apply(BASE, from_token(1, "header"));
    world.apply(FLEET, fleet_with_base(None));
    world.run_for(3 * SECOND).await;
    world
}

/// Returns the Secret of the revision of a fleet that has only one.
fn only_revision(world: &World) -> Value {
    world.server.list("secrets").into_iter().find(|secret| secret["type"] == "opamp.dev/revision").unwrap()
}

#[tokio::test(start_paused = true)]
async fn leader_limits_concurrent_requests() {
    let world = with_remote_configs(200, None);
    assert_eq!(world.run_for(3 * SECOND).await.len(), 200);
    let arrivals: Vec<_> = world.server.requests().into_iter().filter(is_about_one_object).map(|it| it.time).collect();
    let in_flight_at = |now| arrivals.iter().filter(|&&arrival| arrival <= now && now < arrival + LATENCY).count();
    assert_eq!(arrivals.iter().copied().map(in_flight_at).max(), Some(CONCURRENCY));
}

#[tokio::test(start_paused = true)]
async fn leader_sends_no_requests_during_retry_after() {
    let world = with_remote_configs(200, Some(429));
    assert_eq!(world.run_for(2 * SECOND).await.len(), CONCURRENCY);
    world.apply(SETTINGS, settings());
    assert_eq!(world.run_for(5 * SECOND).await, [""; 0], "the other kinds also wait");
    assert_ne!(world.run_for(3 * SECOND).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn leader_503_response_slows_down_all_writes_of_the_replica() {
    for (failure, expected) in [(None, false), (Some(503), true)] {
        let world = with_remote_configs(1, failure);
        world.run_for(3 * SECOND).await;
        assert_eq!(world.context.requests.is_probing(), expected, "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_delay_doubles_up_to_30_seconds() {
    let world = with_remote_configs(1, Some(403));
    let mut attempts = Vec::new();
    for second in 0..100 {
        attempts.extend(world.run_for(SECOND).await.iter().map(|_| second));
    }
    assert_eq!(attempts, [1, 2, 4, 8, 16, 32, 62, 92]);
}

#[tokio::test(start_paused = true)]
async fn restores_altered_remote_config_status() {
    let world = with_fleet().await;
    let mut altered = from_token(1, "header");
    altered["status"] = json!({"observedGeneration": 99});
    world.apply(BASE, altered);
    assert_eq!(world.run_for(SECOND).await, ["PATCH remoteconfigs/base/status"]);
    assert_eq!(world.status(BASE)["observedGeneration"], 1);
}

#[tokio::test(start_paused = true)]
async fn restores_a_deleted_revision_at_once() {
    let world = with_fleet().await;
    let revision = only_revision(&world);
    world.server.delete("secrets", "telemetry", revision["metadata"]["name"].as_str().unwrap());
    assert_eq!(world.run_for(SECOND).await, ["POST secrets opamp-revision-"]);
}

#[tokio::test(start_paused = true)]
async fn continuous_changes_create_a_revision_after_four_seconds() {
    let world = with_fleet().await;
    for step in 0..8 {
        world.apply(TOKEN, token(&step.to_string()));
        assert_eq!(world.run_for(Duration::from_millis(490)).await, [""; 0], "{step}");
    }
    assert_eq!(world.run_for(SECOND / 4).await[0], "POST secrets opamp-revision-");
}

#[tokio::test(start_paused = true)]
async fn fleet_status_is_written_at_most_once_per_second() {
    let world = with_fleet().await;
    let mut writes = 0;
    for _ in 0..50 {
        let mut altered = world.object(FLEET);
        altered["status"]["observedGeneration"] = json!(99);
        world.apply(FLEET, altered);
        writes += world.run_for(SECOND / 10).await.len();
    }
    assert_eq!(writes, 5);
}

#[tokio::test(start_paused = true)]
async fn fleet_counts_new_and_deleted_members() {
    let world = with_fleet().await;
    let path = format!("{AGENTS}/01900000-0000-7000-8000-000000000001");
    world.apply(&path, member(1));
    world.run_for(SECOND / 2).await;
    assert_eq!(world.status(FLEET)["agents"]["matched"], 1);
    world.delete(&path);
    world.run_for(SECOND).await;
    assert_eq!(world.status(FLEET)["agents"]["matched"], 0);
}

#[tokio::test(start_paused = true)]
async fn fetches_content_once_per_version_and_drops_it_when_unused() {
    let world = with_fleet().await;
    let fetches = async || {
        world.run_for(10 * SECOND).await;
        world.reads(TOKEN)
    };
    world.server.compact();
    assert_eq!(fetches().await, 1, "the fleet and the RemoteConfig share the content");
    world.apply(TOKEN, token("second"));
    assert_eq!(fetches().await, 2);
    world.delete(BASE);
    assert_eq!(fetches().await, 2);
    world.apply(BASE, from_token(1, "missing"));
    assert_eq!(fetches().await, 3, "the content was dropped");
    assert_eq!(world.status(BASE)["conditions"][0]["message"], "file \"a\": Secret edge-token has no key missing");
    world.apply(BASE, inline(2));
    world.apply(TOKEN, token("third"));
    assert_eq!(fetches().await, 3, "nothing refers to the Secret");
}

#[tokio::test(start_paused = true)]
async fn undecodable_object_keeps_its_last_valid_version_and_the_watch_continues() {
    let world = with_fleet().await;
    world.apply(BASE, remote_config(2, &json!(7)));
    world.server.compact();
    assert_eq!(world.run_for(10 * SECOND).await, [""; 0]);
    world.apply(BASE, inline(3));
    world.run_for(2 * SECOND).await;
    assert_eq!(world.status(BASE)["observedGeneration"], 3);
}

#[tokio::test(start_paused = true)]
async fn remote_config_follows_deleted_and_new_fleets() {
    let world = with_fleet().await;
    world.delete(FLEET);
    world.run_for(2 * SECOND).await;
    assert_eq!(world.status(BASE)["fleets"], Value::Null);
    world.apply(FLEET, fleet_with_base(None));
    world.run_for(2 * SECOND).await;
    assert_eq!(world.status(BASE)["fleets"], json!(["edge"]));
}

#[tokio::test(start_paused = true)]
async fn cleanup_removes_deleted_fleet_label_from_disconnected_agents() {
    let (world, name) = (World::start(), "01900000-0000-7000-8000-000000000001");
    let condition = |kind, status, reason| json!({"type": kind, "status": status, "reason": reason, "message": "", "lastTransitionTime": jiff::Timestamp::now().to_string()});
    let status = json!({
        "fleet": "edge",
        "connection": {"transport": "HTTP", "replica": "replica-1", "incarnation": "1111111111", "epoch": 1,
            "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous", "remoteAddress": "::1"},
        "conditions": [condition("Matched", "True", "FleetSelects"), condition("Connected", "False", "ConnectionClosed")],
    });
    let metadata =
        json!({"name": name, "namespace": "telemetry", "labels": {"opamp.dev/fleet": "edge", "team": "shop"}});
    let path = format!("{AGENTS}/{name}");
    world.apply(&path, json!({"metadata": metadata, "spec": {}, "status": status}));
    world.run_for(SECOND).await;
    let agent = world.object(&path);
    assert_eq!(agent["metadata"]["labels"], json!({"team": "shop"}));
    assert_eq!((&agent["status"]["fleet"], &agent["status"]["lastFleet"]), (&Value::Null, &json!("edge")));
}

#[tokio::test(start_paused = true)]
async fn new_object_is_reconciled_during_a_flood_of_other_changes_at_scale() {
    let world = World::start();
    world.run_for(SECOND).await;
    world.apply(BASE, inline(1));
    (0..10_000).for_each(|_| world.apply(TOKEN, token("flood")));
    assert_eq!(world.run_for(2 * SECOND).await, ["PATCH remoteconfigs/base/status"]);
}

#[tokio::test(start_paused = true)]
async fn remote_config_follows_a_fleet_whose_status_stays_the_same() {
    let world = with_fleet().await;
    world.apply(SETTINGS, settings());
    world.apply(FLEET, fleet_with_base(Some("edge")));
    world.run_for(3 * SECOND).await;
    world.apply(BASE, from_token(2, "header"));
    world.run_for(SECOND / 2).await;
    // This edit delays only the fleet.
    let mut edited = settings();
    edited["metadata"]["generation"] = json!(2);
    world.apply(SETTINGS, edited);
    assert_eq!(world.run_for(SECOND * 9 / 10).await, [""; 0]);
    world.run_for(SECOND / 7).await;
    assert_eq!(world.status(BASE)["observedGeneration"], 2);
}

#[tokio::test(start_paused = true)]
async fn rollback_checks_the_content_of_the_stored_revision() {
    for (is_forged, expected) in [(false, "Ready=True Untried"), (true, "Ready=False StorageFailed")] {
        let world = with_fleet().await;
        let first = world.status(FLEET)["currentRevision"].clone();
        let mut secret = only_revision(&world);
        world.apply(TOKEN, token("second"));
        world.run_for(3 * SECOND).await;
        if is_forged {
            secret["data"] = json!({});
            world.server.put("secrets", secret);
        }
        world.forbid(Verb::Create, "/api/v1");
        world.apply(TOKEN, token("first"));
        world.run_for(100 * SECOND).await;
        assert_eq!(world.conditions(FLEET)[0], expected);
        assert_eq!(world.status(FLEET)["currentRevision"] != first, is_forged);
    }
}
