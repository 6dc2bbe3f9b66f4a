//! Lists, selectors, metadata and discovery.

use kube::{
    ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams, ObjectList},
    core::Request,
};
use serde_json::{Value, json};

use super::{Server, failure};

on_both_servers!(
    selectors_filter_a_list,
    all_pages_show_the_objects_at_the_first_page,
    request_for_metadata_gets_no_content,
    discovery_shows_the_installed_kinds,
);

fn names(list: &ObjectList<DynamicObject>) -> String {
    list.iter().map(ResourceExt::name_any).collect()
}

async fn selectors_filter_a_list(server: &Server) {
    let team = |team: &str| json!({"labels": {"example.com/team": team}});
    server.create_secret("c", json!({})).await.unwrap();
    server.create_secret("b", json!({"metadata": team("bank"), "type": "example.com/token"})).await.unwrap();
    server.create_secret("a", json!({"metadata": team("shop")})).await.unwrap();
    for (labels, fields, expected) in [
        ("", "", "abc"),
        ("example.com/team", "", "ab"),
        ("!example.com/team", "", "c"),
        ("example.com/team=shop", "", "a"),
        ("example.com/team==shop", "", "a"),
        ("example.com/team!=shop", "", "bc"),
        ("example.com/team in (shop, bank),example.com/team notin (shop)", "", "b"),
        ("", "metadata.name=c", "c"),
        ("", "type=example.com/token", "b"),
        ("example.com/team", "type!=example.com/token", "a"),
    ] {
        let list = server.secrets.list(&ListParams::default().labels(labels).fields(fields)).await.unwrap();
        assert_eq!(names(&list), expected, "{labels} {fields}");
    }
    assert_eq!(failure(server.secrets.list(&ListParams::default().fields("data.key=a")).await), "400 BadRequest");
}

async fn all_pages_show_the_objects_at_the_first_page(server: &Server) {
    for name in ["a", "b", "c"] {
        server.create_secret(name, json!({})).await.unwrap();
    }
    let first = server.secrets.list(&ListParams::default().limit(2)).await.unwrap();
    server.secrets.delete("c", &DeleteParams::default()).await.unwrap();
    server.create_secret("d", json!({})).await.unwrap();

    let next = ListParams::default().limit(2).continue_token(first.metadata.continue_.as_ref().unwrap());
    let second = server.secrets.list(&next).await.unwrap();
    assert_eq!([names(&first), names(&second)], ["ab", "c"]);
    assert_eq!(second.metadata.resource_version, first.metadata.resource_version);
    assert_eq!(second.metadata.continue_.unwrap_or_default(), "");
}

async fn request_for_metadata_gets_no_content(server: &Server) {
    let list = async || -> Value {
        let request = Request::new(server.secrets.resource_url()).list_metadata(&ListParams::default());
        server.client.request(request.unwrap()).await.unwrap()
    };
    assert_eq!(list().await.get("items"), Some(&Value::Null));

    let secret = server.create_secret("a", json!({"data": {"key": "YQ=="}})).await.unwrap();
    let listed = list().await;
    assert_eq!(listed["kind"], "PartialObjectMetadataList");
    assert_eq!(listed["items"][0]["metadata"]["name"], "a");
    assert_eq!(listed["items"][0].get("data"), None);
    let partial = server.secrets.get_metadata("a").await.unwrap();
    assert_eq!((partial.types.unwrap().kind.as_str(), partial.metadata), ("PartialObjectMetadata", secret.metadata));
}

async fn discovery_shows_the_installed_kinds(server: &Server) {
    let installed = server.client.list_api_group_resources("opamp.dev/v1alpha1").await.unwrap();
    assert!(installed.resources.iter().any(|it| it.name == "agents" && it.kind == "Agent" && it.namespaced));
    assert!(failure(server.client.list_api_group_resources("example.com/v1").await).starts_with("404"));
}
