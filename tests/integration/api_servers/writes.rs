//! Creates, updates and patches.

use kube::api::PostParams;
use serde_json::json;

use super::{AGENT, Server, failure, version};

on_both_servers!(
    creation_sets_the_metadata_and_needs_a_free_name,
    write_with_an_old_version_conflicts,
    write_with_another_uid_fails,
    only_a_custom_resource_needs_a_version_in_an_update,
    write_that_changes_nothing_keeps_the_version,
    merge_patch_merges_maps_and_replaces_lists,
    only_the_subresource_writes_the_status,
    generation_counts_only_changes_of_the_spec,
    immutable_secret_accepts_only_new_metadata,
);

async fn creation_sets_the_metadata_and_needs_a_free_name(server: &Server) {
    let secret = server.create_secret("a", json!({"metadata": {"uid": "forged", "labels": {}}})).await.unwrap();
    assert_eq!(secret.metadata.uid.as_ref().unwrap().len(), 36);
    assert_eq!(secret.metadata.creation_timestamp.as_ref().unwrap().0.subsec_nanosecond(), 0);
    assert_eq!((secret.metadata.generation, &secret.metadata.labels), (None, &None));
    assert_eq!(secret.data["type"], "Opaque");
    assert_eq!(server.secrets.get("a").await.unwrap(), secret);
    assert_eq!(failure(server.create_secret("a", json!({})).await), "409 AlreadyExists");

    let agent = server.create_agent(json!({})).await;
    assert_eq!(agent.metadata.generation, Some(1));
    assert_ne!(agent.metadata.uid, secret.metadata.uid);
    assert!(version(&agent) > version(&secret), "all kinds share one sequence");
}

async fn write_with_an_old_version_conflicts(server: &Server) {
    let old = server.create_agent(json!({})).await;
    let new = server.patch_agent(json!({"spec": {"access": "Denied"}})).await.unwrap();
    assert!(version(&new) > version(&old));

    let patch = json!({"metadata": {"resourceVersion": old.metadata.resource_version}});
    assert_eq!(failure(server.patch_agent(patch.clone()).await), "409 Conflict");
    assert_eq!(failure(server.patch_agent_status(patch).await), "409 Conflict");
    assert_eq!(failure(server.agents.replace(AGENT, &PostParams::default(), &old).await), "409 Conflict");
}

async fn write_with_another_uid_fails(server: &Server) {
    let mut secret = server.create_secret("a", json!({})).await.unwrap();
    secret.metadata.uid = Some("other".into());
    assert_eq!(failure(server.secrets.replace("a", &PostParams::default(), &secret).await), "409 Conflict");
    assert_eq!(failure(server.patch_secret("a", json!({"metadata": {"uid": "other"}})).await), "422 Invalid");
}

async fn only_a_custom_resource_needs_a_version_in_an_update(server: &Server) {
    let mut secret = server.create_secret("a", json!({})).await.unwrap();
    secret.metadata.resource_version = None;
    secret.data["data"] = json!({"key": "YQ=="});
    let replaced = server.secrets.replace("a", &PostParams::default(), &secret).await.unwrap();
    assert_eq!(replaced.data["data"], json!({"key": "YQ=="}));

    let mut agent = server.create_agent(json!({})).await;
    agent.metadata.resource_version = None;
    assert_eq!(failure(server.agents.replace(AGENT, &PostParams::default(), &agent).await), "422 Invalid");
}

async fn write_that_changes_nothing_keeps_the_version(server: &Server) {
    let secret = server.create_secret("a", json!({"data": {"key": "YQ=="}})).await.unwrap();
    assert_eq!(server.secrets.replace("a", &PostParams::default(), &secret).await.unwrap(), secret);
    assert_eq!(server.patch_secret("a", json!({"data": {"key": "YQ==", "missing": null}})).await.unwrap(), secret);
}

async fn merge_patch_merges_maps_and_replaces_lists(server: &Server) {
    let fields = json!({"metadata": {"finalizers": ["example.com/a"]}, "data": {"kept": "YQ==", "removed": "Yg=="}});
    server.create_secret("a", fields).await.unwrap();
    let patch = json!({"metadata": {"finalizers": []}, "data": {"removed": null, "added": "Yw=="}});
    let patched = server.patch_secret("a", patch.clone()).await.unwrap();
    assert_eq!(patched.data["data"], json!({"kept": "YQ==", "added": "Yw=="}));
    assert_eq!(patched.metadata.finalizers, None);
    assert_eq!(failure(server.patch_secret("missing", patch).await), "404 NotFound");
}

async fn only_the_subresource_writes_the_status(server: &Server) {
    let unwritten = json!({"observedGeneration": -1});
    let created = server.create_agent(json!({"status": {"observedGeneration": 7}})).await;
    assert_eq!(created.data["status"], unwritten);

    let patch = |access: &str| {
        json!({"metadata": {"labels": {"access": access}}, "spec": {"access": access},
            "status": {"observedGeneration": 7}})
    };
    let edited = server.patch_agent(patch("Denied")).await.unwrap();
    assert_eq!((&edited.data["spec"]["access"], &edited.data["status"]), (&json!("Denied"), &unwritten));

    let observed = server.patch_agent_status(patch("Approved")).await.unwrap();
    assert_eq!(observed.data["status"], json!({"observedGeneration": 7}));
    assert_eq!((&observed.data["spec"], observed.metadata.labels), (&edited.data["spec"], edited.metadata.labels));
}

async fn generation_counts_only_changes_of_the_spec(server: &Server) {
    server.create_agent(json!({})).await;
    server.patch_agent(json!({"metadata": {"labels": {"team": "shop"}}})).await.unwrap();
    let observed = server.patch_agent_status(json!({"status": {"observedGeneration": 1}})).await.unwrap();
    assert_eq!(observed.metadata.generation, Some(1));
    let edited = server.patch_agent(json!({"spec": {"access": "Denied"}})).await.unwrap();
    assert_eq!(edited.metadata.generation, Some(2));
}

async fn immutable_secret_accepts_only_new_metadata(server: &Server) {
    server.create_secret("a", json!({"immutable": true, "data": {"key": "YQ=="}})).await.unwrap();
    for patch in [json!({"data": {"key": "Yg=="}}), json!({"immutable": false}), json!({"type": "example.com/b"})] {
        assert_eq!(failure(server.patch_secret("a", patch.clone()).await), "422 Invalid", "{patch}");
    }
    server.patch_secret("a", json!({"metadata": {"labels": {"team": "shop"}}})).await.unwrap();
}
