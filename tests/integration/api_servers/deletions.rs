//! Deletions, with preconditions and finalizers.

use kube::api::{DeleteParams, Preconditions};
use serde_json::json;

use super::{AGENT, Server, failure};

on_both_servers!(deletion_checks_its_preconditions, finalizer_keeps_a_deleted_object,);

async fn deletion_checks_its_preconditions(server: &Server) {
    let secret = server.create_secret("a", json!({})).await.unwrap();
    let delete = async |uid, resource_version| {
        let parameters = DeleteParams::default().preconditions(Preconditions { resource_version, uid });
        server.secrets.delete("a", &parameters).await
    };
    assert_eq!(failure(delete(Some("other".into()), None).await), "409 Conflict");
    assert_eq!(failure(delete(None, Some("1".into())).await), "409 Conflict");
    let deleted = delete(secret.metadata.uid.clone(), secret.metadata.resource_version).await.unwrap();
    assert!(deleted.is_right(), "the answer is a Status");
    assert_eq!(failure(delete(None, None).await), "404 NotFound");

    let successor = server.create_secret("a", json!({})).await.unwrap();
    assert_ne!(successor.metadata.uid, secret.metadata.uid);
}

async fn finalizer_keeps_a_deleted_object(server: &Server) {
    server.create_agent(json!({"metadata": {"finalizers": ["example.com/a"]}})).await;
    let delete = async || server.agents.delete(AGENT, &DeleteParams::default()).await.unwrap().unwrap_left();
    let terminating = delete().await;
    assert!(terminating.metadata.deletion_timestamp.is_some());
    assert_eq!(terminating.metadata.generation, Some(2));
    assert_eq!(delete().await, terminating, "a second deletion changes nothing");

    let more = json!({"metadata": {"finalizers": ["example.com/a", "example.com/b"]}});
    assert_eq!(failure(server.patch_agent(more).await), "422 Invalid");
    server.patch_agent(json!({"metadata": {"finalizers": []}})).await.unwrap();
    assert_eq!(failure(server.agents.get(AGENT).await), "404 NotFound");
}
