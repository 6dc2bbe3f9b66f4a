//! Watches.

use futures::TryStreamExt as _;
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, DynamicObject, WatchEvent, WatchParams},
};
use serde_json::json;

use super::{Server, version};

on_both_servers!(
    watch_reports_each_change_after_its_version_once,
    watch_without_a_version_starts_with_the_existing_objects,
    object_is_added_and_deleted_when_the_selector_starts_and_stops_to_match,
    watch_from_a_forgotten_version_ends_with_410,
);

/// Returns parameters with which the server ends the watch soon.
fn short_watch() -> WatchParams {
    WatchParams::default().timeout(2).disable_bookmarks()
}

/// Returns all events of a watch, and the version of the last one.
async fn watch(api: &Api<DynamicObject>, parameters: &WatchParams, from: u64) -> (Vec<String>, u64) {
    let events: Vec<_> = api.watch(parameters, &from.to_string()).await.unwrap().try_collect().await.unwrap();
    let mut last_version = from;
    let mut describe = |change: &str, object: DynamicObject| {
        last_version = version(&object);
        format!("{change} {}", object.name_any())
    };
    let events = events.into_iter().map(|event| match event {
        WatchEvent::Added(object) => describe("added", object),
        WatchEvent::Modified(object) => describe("modified", object),
        WatchEvent::Deleted(object) => describe("deleted", object),
        WatchEvent::Bookmark(_) => "bookmark".into(),
        WatchEvent::Error(status) => format!("{} {}", status.code, status.reason),
    });
    (events.collect(), last_version)
}

async fn watch_reports_each_change_after_its_version_once(server: &Server) {
    let first = server.create_secret("a", json!({})).await.unwrap();
    server.create_secret("b", json!({})).await.unwrap();
    server.create_agent(json!({})).await;
    for _ in 0..2 {
        server.patch_secret("a", json!({"data": {"key": "YQ=="}})).await.unwrap();
    }
    server.secrets.delete("b", &DeleteParams::default()).await.unwrap();

    let (events, last_version) = watch(&server.secrets, &short_watch(), version(&first)).await;
    assert_eq!(events, ["added b", "modified a", "deleted b"]);
    assert_eq!(watch(&server.secrets, &short_watch(), last_version).await.0, [""; 0]);
}

async fn watch_without_a_version_starts_with_the_existing_objects(server: &Server) {
    server.create_secret("a", json!({})).await.unwrap();
    let parameters = WatchParams::default().timeout(60).disable_bookmarks();
    let mut events = Box::pin(server.secrets.watch(&parameters, "0").await.unwrap());
    let existing = events.try_next().await.unwrap();
    assert!(matches!(&existing, Some(WatchEvent::Added(secret)) if secret.name_any() == "a"), "{existing:?}");

    let (next, created) = tokio::join!(events.try_next(), server.create_secret("b", json!({})));
    assert!(matches!(next.unwrap(), Some(WatchEvent::Added(secret)) if secret == created.unwrap()));
}

async fn object_is_added_and_deleted_when_the_selector_starts_and_stops_to_match(server: &Server) {
    let secret = server.create_secret("a", json!({})).await.unwrap();
    for team in ["bank", "shop", "bank", "attic"] {
        server.patch_secret("a", json!({"metadata": {"labels": {"team": team}}})).await.unwrap();
    }
    let (events, _) = watch(&server.secrets, &short_watch().labels("team=shop"), version(&secret)).await;
    assert_eq!(events, ["added a", "deleted a"]);
}

async fn watch_from_a_forgotten_version_ends_with_410(server: &Server) {
    server.create_agent(json!({})).await;
    assert_eq!(watch(&server.agents, &short_watch(), 1).await.0, ["410 Expired"]);
}
