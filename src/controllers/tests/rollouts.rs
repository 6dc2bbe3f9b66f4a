//! Tests the parts of rollouts that need an API server.

use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::fixtures::{member, with};

use super::*;
use crate::{
    controllers::{apply::patch_status, runtime::share_key},
    kubernetes::RequestError,
};

async fn edit(world: &World, path: &str, field: &str, value: Value) {
    let mut object = world.object(path);
    object["spec"][field] = value;
    object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().unwrap() + 1);
    world.apply(path, object);
    world.run_for(Duration::from_secs(10)).await;
}

/// Returns a fleet with two revisions, and its state after the first one.
async fn updated() -> (World, Value) {
    let world = World::start();
    world.apply(BASE, remote_config(1, &json!({"name": "a", "body": "first"})));
    world.apply(FLEET, fleet_with_base(None));
    world.run_for(Duration::from_secs(5)).await;
    let first = world.object(FLEET);
    edit(&world, BASE, "files", json!([{"name": "a", "body": "second"}])).await;
    (world, first)
}

#[tokio::test(start_paused = true)]
async fn argo_2117_patch_of_the_previous_leader_conflicts() {
    let (world, first) = updated().await;
    let stale: AgentFleet = serde_json::from_value(first).unwrap();
    let result = patch_status(&world.context.client, &stale, json!({"rollout": {"phase": "Halted"}})).await;
    assert!(RequestError::from(result.unwrap_err()).is_outdated());
    assert_eq!(world.status(FLEET)["rollout"]["phase"], "Completed");
}

#[tokio::test(start_paused = true)]
async fn pinned_fleet_offers_a_kept_revision_whatever_its_inputs_are() {
    let (world, first) = updated().await;
    edit(&world, FLEET, "revision", json!("0123456789")).await;
    assert_eq!(world.conditions(FLEET), ["Ready=False RevisionNotFound", "Stalled=True RevisionNotFound"]);
    edit(&world, FLEET, "revision", first["status"]["currentRevision"].clone()).await;
    edit(&world, BASE, "files", json!([{"name": "a", "body": "third"}])).await;
    assert_eq!(world.conditions(BASE)[0], "Ready=False RollingOut", "no agent gets these files");
    edit(&world, FLEET, "remoteConfigs", json!([{"name": "missing"}])).await;
    assert_eq!(world.conditions(FLEET), ["Ready=True Untried"]);
    assert_eq!(world.status(FLEET)["currentRevision"], first["status"]["currentRevision"]);
    assert_eq!(world.run_for(Duration::from_secs(60)).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn rollback_does_not_wait_for_the_interval_after_a_write_of_counters() {
    let (world, _) = updated().await;
    world.context.agents.relist([member(1)]);
    world.run_for(Duration::from_secs(5)).await;
    edit(&world, BASE, "files", json!([{"name": "a", "body": "bad"}])).await;
    let (status, mut agent) = (world.status(FLEET), member(1));
    agent["status"]["revision"] =
        json!({"hash": status["updateRevision"], "fleetUID": UID, "epoch": status["rollout"]["internal"]["epoch"]});
    for (version, mut agent) in [("2", agent.clone()), ("3", with(agent, 2, "False", "ConfigFailed"))] {
        agent["metadata"]["resourceVersion"] = json!(version);
        world.context.agents.relist([agent]);
        let writes = world.run_for(Duration::from_millis(300)).await;
        assert!(writes.iter().any(|write| write == "PATCH agentfleets/edge/status"), "{version}: {writes:?}");
    }
    assert_eq!(world.conditions(FLEET)[0], "Ready=False RolledBack");
}

#[tokio::test(start_paused = true)]
async fn connection_settings_are_not_observed_before_their_fleets() {
    let world = World::start();
    let forbidden = world.forbid(Verb::Patch, FLEET);
    world.apply(TOKEN, token("Bearer one"));
    world.apply(SETTINGS, settings());
    world.apply(FLEET, fleet(1, Some("edge")));
    world.run_for(Duration::from_secs(10)).await;
    assert_eq!(world.status(SETTINGS)["observedGeneration"], -1);
    forbidden.remove();
    world.run_for(Duration::from_secs(40)).await;
    assert_eq!(world.conditions(SETTINGS), ["Ready=True Valid"]);
}

/// Returns a fleet whose only member has just been offered an update.
async fn rolling_out() -> World {
    let (world, _) = updated().await;
    world.context.agents.relist([member(1)]);
    world.run_for(Duration::from_secs(5)).await;
    edit(&world, BASE, "files", json!([{"name": "a", "body": "third"}])).await;
    world
}

fn abort(world: &World) {
    let mut aborted = world.object(FLEET);
    let command = format!("abort-{}", aborted["status"]["rollout"]["attempt"].as_str().unwrap());
    aborted["metadata"]["annotations"] = json!({"opamp.dev/rollout": command});
    world.apply(FLEET, aborted);
}

fn refuse_and_exit(world: &World) {
    let status = world.status(FLEET);
    let mut agent = with(with(member(1), 2, "False", "ConfigFailed"), 1, "False", "ConnectionClosed");
    agent["status"]["revision"] =
        json!({"hash": status["updateRevision"], "fleetUID": UID, "epoch": status["rollout"]["internal"]["epoch"]});
    agent["metadata"]["resourceVersion"] = json!("2");
    world.context.agents.relist([agent]);
}

/// What stops a rollout, and the condition that follows.
type Stop = (fn(&World), &'static str);
const STOPS: [Stop; 2] = [(abort, "Ready=False RolloutAborted"), (refuse_and_exit, "Ready=False RolledBack")];

#[tokio::test(start_paused = true)]
async fn rollback_overtakes_the_reconciles_of_other_fleets() {
    for (stop, condition) in STOPS {
        let world = rolling_out().await;
        // Five at a time, these need 40 s.
        world.server.whenever(|request| request.verb == Verb::Create, Reaction::Delay(Duration::from_secs(2)));
        for number in 0..100 {
            let mut other = fleet_with_base(None);
            other["metadata"]["name"] = json!(format!("other-{number}"));
            other["metadata"]["uid"] = json!(format!("{number:08}-0000-0000-0000-000000000000"));
            world.apply(&format!("{FLEET}-{number}"), other);
        }
        world.run_for(Duration::from_secs(8)).await;

        stop(&world);
        world.run_for(Duration::from_millis(600)).await;
        assert_eq!(world.conditions(FLEET)[0], condition);
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_does_not_wait_until_changed_inputs_are_compiled() {
    // The inputs settle for a second, and then wait for their turn.
    for since_edit in [Duration::from_millis(100), Duration::from_secs(3)] {
        for (stop, condition) in STOPS {
            let world = rolling_out().await;
            let share = share_key(&ObjectKey::new("telemetry", "other"));
            let other_compilation = world.context.fleet_cache.heavy_work.turn(share).await;
            world.apply(BASE, remote_config(9, &json!({"name": "a", "body": "fourth"})));
            world.run_for(since_edit).await;

            stop(&world);
            world.run_for(Duration::from_millis(600)).await;
            assert_eq!(world.conditions(FLEET)[0], condition, "{since_edit:?}");

            let stopped = world.status(FLEET)["updateRevision"].clone();
            drop(other_compilation);
            world.run_for(Duration::from_secs(5)).await;
            assert_ne!(world.status(FLEET)["updateRevision"], stopped, "the edit follows");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abort_does_not_wait_for_a_compilation_in_a_step_that_is_older_than_its_deadline() {
    let world = rolling_out().await;
    let steps = json!([{"agents": 1, "soak": "1h"}, {"agents": "100%"}]);
    edit(&world, FLEET, "rollout", json!({"progressDeadline": "10s", "steps": steps})).await;
    let share = share_key(&ObjectKey::new("telemetry", "other"));
    let _other_compilation = world.context.fleet_cache.heavy_work.turn(share).await;
    edit(&world, BASE, "files", json!([{"name": "a", "body": "fourth"}])).await;

    abort(&world);
    world.run_for(Duration::from_millis(600)).await;
    assert_eq!(world.conditions(FLEET)[0], "Ready=False RolloutAborted");
}
