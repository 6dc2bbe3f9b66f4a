//! Tests RemoteConfigs together with the fleets that name them.

use super::*;

const SECRETS: &str = "/api/v1/namespaces/telemetry/secrets";

#[tokio::test(start_paused = true)]
async fn remote_config_status_is_updated_after_its_fleets() {
    let world = World::start();
    world.apply(BASE, remote_config(1, &json!({"name": "a", "body": "first"})));
    world.apply(FLEET, fleet_with_base(None));
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.conditions(BASE), ["Ready=True Valid"]);

    let mut edited = remote_config(2, &json!({"name": "a", "body": "second"}));
    edited["status"] = world.object(BASE)["status"].clone();
    world.apply(BASE, edited);
    let order = [
        "POST secrets opamp-revision-",
        "PATCH agentfleets/edge/status",
        "event",
        "PUT secrets/opamp-history-edge",
        "PATCH remoteconfigs/base/status",
    ];
    assert_eq!(world.run_for(Duration::from_secs(60)).await, order);
    assert_eq!(world.object(BASE)["status"]["observedGeneration"], 2);
}

#[tokio::test(start_paused = true)]
async fn unreadable_secret_is_reported_with_the_missing_permission() {
    let world = World::start();
    let forbidden = world.forbid(Verb::Get, TOKEN);
    world.apply(TOKEN, token("Bearer canary"));
    let file = json!({"name": "a", "bodyFrom": {"secretKeyRef": {"name": "edge-token", "key": "header"}}});
    world.apply(BASE, remote_config(1, &file));
    world.apply(SETTINGS, settings());
    world.apply(FLEET, fleet_with_base(Some("edge")));
    world.run_for(Duration::from_secs(5)).await;
    for (path, reason) in
        [(BASE, "ReferenceNotReadable"), (SETTINGS, "ReferenceNotReadable"), (FLEET, "RemoteConfigNotReady")]
    {
        assert_eq!(world.conditions(path)[0], format!("Ready=False {reason}"));
        let ready = world.object(path)["status"]["conditions"][0]["message"].to_string();
        let expected = "Secret edge-token could not be read: 403 Forbidden; the operator needs permission to get \
                        secrets in namespace telemetry";
        assert!(ready.contains(expected), "{path}: {ready}");
    }
    forbidden.remove();
    world.run_for(Duration::from_secs(12)).await;
    assert_eq!(world.conditions(BASE), ["Ready=True Valid"], "it is read again without any event");
}

#[tokio::test(start_paused = true)]
async fn content_is_fetched_again_when_the_api_server_does_not_answer() {
    let world = World::start();
    let outage = world.fail(503);
    world.apply(TOKEN, token("Bearer canary"));
    let file = json!({"name": "a", "bodyFrom": {"secretKeyRef": {"name": "edge-token", "key": "header"}}});
    world.apply(BASE, remote_config(1, &file));
    world.run_for(Duration::from_secs(6)).await;
    assert_eq!(world.conditions(BASE), [""; 0], "its content is unknown");
    outage.remove();
    world.run_for(Duration::from_secs(12)).await;
    assert_eq!(world.conditions(BASE), ["Ready=True Valid"]);
}

#[tokio::test(start_paused = true)]
async fn reports_and_retries_failed_revision_writes() {
    let world = World::start();
    let forbidden = world.forbid(Verb::Create, SECRETS);
    world.apply(BASE, remote_config(1, &json!({"name": "a", "body": "first"})));
    world.apply(FLEET, fleet_with_base(None));
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.conditions(FLEET), ["Ready=False StorageFailed", "Reconciling=True StorageFailed"]);
    assert_eq!(world.object(FLEET)["status"]["currentRevision"], Value::Null);
    assert_eq!(world.conditions(BASE), ["Ready=False RollingOut", "Reconciling=True RollingOut"]);
    forbidden.remove();
    world.run_for(Duration::from_secs(35)).await;
    assert_eq!(world.conditions(FLEET), ["Ready=True Untried"]);
    assert_eq!(world.conditions(BASE), ["Ready=True Valid"]);
}

#[tokio::test(start_paused = true)]
async fn failed_secret_deletion_does_not_block_status_updates() {
    let world = World::start();
    world.forbid(Verb::Delete, SECRETS);
    world.apply(BASE, remote_config(1, &json!({"name": "a", "body": "first"})));
    let mut fleet = fleet_with_base(None);
    fleet["spec"]["revisionHistoryLimit"] = json!(0);
    world.apply(FLEET, fleet);
    world.run_for(Duration::from_secs(5)).await;
    let mut edited = remote_config(2, &json!({"name": "a", "body": "second"}));
    edited["status"] = world.object(BASE)["status"].clone();
    world.apply(BASE, edited);
    let writes = world.run_for(Duration::from_secs(10)).await;
    assert!(writes.iter().any(|write| write.starts_with("DELETE")), "{writes:?}");
    assert_eq!(world.object(BASE)["status"]["observedGeneration"], 2);
}
