//! Tests how credentials get from their source to the fleet's Secret, including the order and number of all writes.

use super::*;

const CREDENTIALS: &str = "/api/v1/namespaces/telemetry/secrets/opamp-credentials-edge";

impl World {
    /// Creates a fleet with settings whose header comes from a Secret, and runs the leader until it has processed them.
    async fn settled() -> Self {
        let world = Self::start();
        world.apply(TOKEN, token("Bearer first-canary"));
        world.apply(SETTINGS, settings());
        world.apply(FLEET, fleet(1, Some("edge")));
        world.run_for(Duration::from_secs(5)).await;
        world
    }

    /// Returns the only value in the fleet's Secret.
    fn value(&self) -> Option<String> {
        let data = self.object(CREDENTIALS)["data"].clone();
        let value = data.as_object()?.iter().find(|(key, _)| key.starts_with("value-"))?.1.as_str()?.to_owned();
        Some(String::from_utf8(STANDARD.decode(value).ok()?).expect("text"))
    }
}

#[tokio::test(start_paused = true)]
async fn writes_credentials_then_revision_then_fleet_status() {
    let world = World::settled().await;
    let writes: Vec<_> = world.writes().iter().map(short).collect();
    let of_fleet: Vec<&str> =
        writes.iter().map(String::as_str).filter(|it| !it.contains("connectionsettings")).collect();
    let order = [
        "POST secrets opamp-credentials-edge",
        "POST secrets opamp-revision-",
        "PATCH agentfleets/edge/status",
        "event",
        "POST secrets opamp-history-edge",
    ];
    assert_eq!(of_fleet, order);
    assert_eq!(world.value().as_deref(), Some("Bearer first-canary"));
    assert_eq!(world.conditions(SETTINGS), ["Ready=True Valid"]);
    assert_eq!(world.conditions(FLEET), ["Ready=True Untried"]);
    assert_eq!(world.object(SETTINGS)["status"]["fleets"], json!(["edge"]));
}

#[tokio::test(start_paused = true)]
async fn credential_rotation_updates_only_the_credentials_secret() {
    let world = World::settled().await;
    world.apply(TOKEN, token("Bearer second-canary"));
    assert_eq!(world.run_for(Duration::from_secs(2)).await, ["PUT secrets/opamp-credentials-edge"]);
    assert_eq!(world.value().as_deref(), Some("Bearer second-canary"));
    assert_eq!(world.run_for(Duration::from_secs(60)).await, [""; 0], "no further writes");
}

#[tokio::test(start_paused = true)]
async fn invalid_credential_is_reported_and_the_last_valid_value_is_served() {
    let world = World::settled().await;
    world.apply(TOKEN, token("Bearer\ncanary"));
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.value().as_deref(), Some("Bearer first-canary"));
    assert_eq!(world.conditions(SETTINGS), ["Ready=False InvalidReference", "Reconciling=True InvalidReference"]);
    let expected = ["Ready=False ConnectionSettingsNotReady", "Reconciling=True ConnectionSettingsNotReady"];
    assert_eq!(world.conditions(FLEET), expected);
    world.apply(TOKEN, token("Bearer third-canary"));
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.value().as_deref(), Some("Bearer third-canary"));
    assert_eq!((world.conditions(SETTINGS).len(), world.conditions(FLEET).len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn deleting_the_source_secret_removes_the_stored_credential() {
    let world = World::settled().await;
    world.delete(TOKEN);
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.value(), None);
    assert_eq!(world.conditions(SETTINGS), ["Ready=False ReferenceNotFound", "Reconciling=True ReferenceNotFound"]);
}

#[tokio::test(start_paused = true)]
async fn credential_rotation_works_after_connection_settings_are_deleted() {
    let world = World::settled().await;
    world.delete(SETTINGS);
    world.run_for(Duration::from_secs(5)).await;
    let expected = ["Ready=False ConnectionSettingsNotFound", "Reconciling=True ConnectionSettingsNotFound"];
    assert_eq!(world.conditions(FLEET), expected);
    world.apply(TOKEN, token("Bearer second-canary"));
    assert_eq!(world.run_for(Duration::from_secs(3)).await, ["PUT secrets/opamp-credentials-edge"]);
    assert_eq!(world.value().as_deref(), Some("Bearer second-canary"));
}

#[tokio::test(start_paused = true)]
async fn removes_a_credential_when_no_revision_references_it() {
    let world = World::settled().await;
    let status = world.object(FLEET)["status"].clone();
    let mut without = fleet(2, None);
    without["status"] = status;
    world.apply(FLEET, without);
    let writes = world.run_for(Duration::from_secs(6)).await;
    let of_fleet: Vec<&str> =
        writes.iter().map(String::as_str).filter(|it| !it.contains("connectionsettings")).collect();
    let revision =
        ["POST secrets opamp-revision-", "PATCH agentfleets/edge/status", "event", "PUT secrets/opamp-history-edge"];
    assert_eq!(of_fleet, [&revision[..], &["PUT secrets/opamp-credentials-edge"]].concat());
    assert_eq!(world.value(), None);
}

#[tokio::test(start_paused = true)]
async fn restores_altered_credentials_secret() {
    let world = World::settled().await;
    let mut altered = world.object(CREDENTIALS);
    altered["data"] = json!({});
    world.apply(CREDENTIALS, altered);
    world.run_for(Duration::from_secs(3)).await;
    assert_eq!(world.value().as_deref(), Some("Bearer first-canary"));
    world.delete(CREDENTIALS);
    world.run_for(Duration::from_secs(3)).await;
    assert_eq!(world.value().as_deref(), Some("Bearer first-canary"));
}

#[tokio::test(start_paused = true)]
async fn writes_credentials_only_to_the_credentials_secret() {
    let world = World::settled().await;
    for value in ["Bearer second-canary", "Bearer\ncanary", ""] {
        world.apply(TOKEN, token(value));
        world.run_for(Duration::from_secs(5)).await;
    }
    let writes = world.writes();
    let own = |path: &str, body: &Value| path == CREDENTIALS || body["type"] == "opamp.dev/credentials";
    for Request { path, body, .. } in writes.iter().filter(|write| !own(&write.path, &write.body)) {
        let text = body.to_string();
        let hidden = STANDARD.encode("Bearer second-canary");
        assert!(!text.contains("canary") && !text.contains(&hidden), "{path}: {text}");
    }
    assert!(writes.iter().any(|write| write.resource == "events"), "the writes include events");
}

#[tokio::test(start_paused = true)]
async fn fleet_is_not_ready_while_its_credentials_secret_is_unreadable() {
    let world = World::settled().await;
    let forbidden = world.forbid(Verb::Get, CREDENTIALS);
    world.apply(TOKEN, token("Bearer second-canary"));
    world.run_for(Duration::from_secs(5)).await;
    assert_eq!(world.conditions(FLEET)[0], "Ready=False ConnectionSettingsNotReady");
    forbidden.remove();
    world.run_for(Duration::from_secs(6)).await;
    assert_eq!(world.conditions(FLEET), ["Ready=True Untried"]);
}

#[tokio::test(start_paused = true)]
async fn rotation_of_a_header_of_own_metrics_makes_the_revision_that_an_edit_would() {
    let seconds = Duration::from_secs;
    let mut own_metrics = settings();
    let headers = own_metrics["spec"]["opamp"]["headers"].take();
    own_metrics["spec"] = json!({"ownMetrics": {"endpoint": "https://a/v1/metrics", "headers": headers}});
    let world = World::start();
    world.apply(TOKEN, token("first"));
    world.apply(SETTINGS, own_metrics);
    world.apply(FLEET, fleet(1, Some("edge")));
    world.run_for(seconds(5)).await;
    let first = world.status(FLEET)["currentRevision"].clone();

    let mut pinned = world.object(FLEET);
    pinned["spec"]["revision"] = first.clone();
    world.apply(FLEET, pinned);
    world.apply(TOKEN, token("second"));
    world.run_for(seconds(5)).await;
    assert_eq!(world.status(FLEET)["updateRevision"], first);
    assert_eq!(world.status(FLEET)["waitingSecrets"], json!(["edge-token"]));

    let mut commanded = world.object(FLEET);
    let command = format!("rotate-{}", commanded["status"]["rollout"]["attempt"].as_str().unwrap());
    commanded["metadata"]["annotations"] = json!({"opamp.dev/rollout": command});
    world.apply(FLEET, commanded);
    world.run_for(seconds(5)).await;
    let rotated = world.status(FLEET)["updateRevision"].clone();
    assert_ne!(rotated, first);

    let mut unpinned = world.object(FLEET);
    unpinned["spec"]["revision"] = Value::Null;
    world.apply(FLEET, unpinned);
    world.run_for(seconds(5)).await;
    assert_eq!(world.status(FLEET)["updateRevision"], rotated);
    assert_eq!(world.conditions(FLEET), ["Ready=True Untried"]);
}

#[tokio::test(start_paused = true)]
async fn secrets_of_a_deleted_fleet_stay_until_their_time_unless_it_returns() {
    let search = Duration::from_secs(610);
    let world = World::settled().await;
    let delete_after = || world.object(CREDENTIALS)["metadata"]["annotations"]["opamp.dev/delete-after"].clone();
    world.delete(FLEET);
    world.run_for(2 * search).await;
    assert!(delete_after().is_string());

    world.apply(FLEET, fleet(1, Some("edge")));
    world.run_for(search).await;
    assert_eq!((delete_after(), world.value().is_some()), (Value::Null, true));

    world.delete(FLEET);
    let mut expired = world.object(CREDENTIALS);
    expired["metadata"]["annotations"] = json!({"opamp.dev/delete-after": "2020-01-01T00:00:00Z"});
    world.apply(CREDENTIALS, expired);
    world.run_for(search).await;
    assert_eq!(world.object(CREDENTIALS), Value::Null);
}
