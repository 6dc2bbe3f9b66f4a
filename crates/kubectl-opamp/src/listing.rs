//! Decodes the objects of a list or a watch one by one. A tenant can store dates that we cannot read, and its object
//! must not hide those of others.

use std::{borrow::Cow, error::Error, fmt};

use kube::{Resource, core::ObjectMeta};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// The objects of a list, or the current objects of a watch.
pub(crate) struct Listing<K> {
    pub objects: Vec<K>,
    pub skipped: Vec<Undecodable>,
}

/// An object that cannot be decoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Undecodable {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub cause: String,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, namespace, name, cause } = self;
        write!(formatter, "{kind} {name} -n {namespace} cannot be decoded; repair or delete it: {cause}")
    }
}

impl Error for Undecodable {}

impl<K> FromIterator<Item<K>> for Listing<K> {
    fn from_iter<I: IntoIterator<Item = Item<K>>>(items: I) -> Self {
        let mut listing = Self { objects: Vec::new(), skipped: Vec::new() };
        for item in items {
            match item.decoded {
                Ok(object) => listing.objects.push(object),
                Err(object) => listing.skipped.push(object),
            }
        }
        listing
    }
}

/// An object of the kind `K`, or why it cannot be decoded. kube's `DeserializeGuard` would fail for a date in the
/// metadata.
#[derive(Clone, Debug)]
pub(crate) struct Item<K> {
    /// The fields that a watch needs.
    identity: ObjectMeta,
    pub decoded: Result<K, Undecodable>,
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Item<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        let text = |path| object.pointer(path).and_then(Value::as_str).map(str::to_owned);
        let identity = ObjectMeta {
            namespace: text("/metadata/namespace"),
            name: text("/metadata/name"),
            resource_version: text("/metadata/resourceVersion"),
            ..ObjectMeta::default()
        };
        let kind = text("/kind").unwrap_or_default();
        let decoded = decode(&mut object).map_err(|error| Undecodable {
            kind,
            namespace: identity.namespace.clone().unwrap_or_default(),
            name: identity.name.clone().unwrap_or_default(),
            cause: error.to_string(),
        });
        Ok(Self { identity, decoded })
    }
}

fn decode<K: DeserializeOwned>(object: &mut Value) -> serde_json::Result<K> {
    if let Ok(decoded) = K::deserialize(&*object) {
        return Ok(decoded);
    }
    // The operator never reads this field, so it still serves the object.
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    K::deserialize(&*object)
}

impl<K: Resource> Resource for Item<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(kind)
    }

    fn group(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::group(kind)
    }

    fn version(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::version(kind)
    }

    fn plural(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(kind)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.identity
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}

#[cfg(test)]
mod tests {
    use std::process::ExitCode;

    use clap::Parser as _;
    use fake_api_server::{ApiServer, Kind};
    use futures::StreamExt as _;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::{Api, ResourceExt as _};
    use opamp_operator_api::{agent_fleet::AgentFleet, freeze::FREEZE_ANNOTATION};
    use serde_json::json;

    use super::*;
    use crate::{
        PluginArguments, PluginCommand,
        cluster::{Cluster, get_opt, list_with_skipped, patch, watch},
        freeze, rollout,
        tests::{assert_contains, fleet},
    };

    const FLEETS: &str = "agentfleets";
    const LATE: &str = "9999-12-31T23:59:59Z";

    fn named(name: &str) -> Value {
        let mut object = json!(fleet("Completed"));
        object["metadata"]["name"] = name.into();
        object
    }

    fn undecodable(name: &str) -> Value {
        let mut object = named(name);
        object["status"]["conditions"][0]["lastTransitionTime"] = LATE.into();
        object
    }

    fn names(listing: &Listing<AgentFleet>) -> Vec<String> {
        listing.objects.iter().map(AgentFleet::name_any).collect()
    }

    fn server() -> (ApiServer, Api<AgentFleet>) {
        let server = ApiServer::with_kinds([Kind::custom("opamp.dev/v1alpha1", "AgentFleet", FLEETS)]);
        let api = Api::all(server.client());
        (server, api)
    }

    /// Runs `freeze` or `rollout` against the server.
    async fn run(server: &ApiServer, line: &str) -> anyhow::Result<ExitCode> {
        let arguments = PluginArguments::parse_from(format!("kubectl-opamp {line}").split(' '));
        let cluster = Cluster::new(server.client(), &arguments.cluster);
        match &arguments.command {
            PluginCommand::Freeze(it) => freeze::run(&it.fleets, Some(it.until), &cluster).await,
            PluginCommand::Rollout(command) => Box::pin(rollout::run(command, &cluster)).await,
            _ => panic!("another command: {line}"),
        }
    }

    #[tokio::test]
    async fn list_names_an_undecodable_object_and_has_the_others() {
        let (server, api) = server();
        let mut late_manager = named("managed");
        late_manager["metadata"]["managedFields"] = json!([{"time": LATE}]);
        for object in [undecodable("broken"), named("edge"), late_manager] {
            server.put(FLEETS, object);
        }

        let found = list_with_skipped(&api, "").await.unwrap();
        assert_eq!(names(&found), ["edge", "managed"]);
        assert_contains(&found.skipped[0], &["AgentFleet broken -n shops cannot be decoded"]);
    }

    #[tokio::test]
    async fn object_with_a_late_date_in_its_managed_fields_can_be_changed() {
        let (server, _) = server();
        let mut object = named("edge");
        object["metadata"]["managedFields"] = json!([{"time": LATE}]);
        server.put(FLEETS, object);

        let api = Api::<AgentFleet>::namespaced(server.client(), "shops");
        let changed = patch(&api, "edge", |_| Ok(json!({"metadata": {"labels": {"a": "b"}}}))).await.unwrap();
        assert_eq!(changed.labels()["a"], "b");
    }

    #[tokio::test]
    async fn config_map_with_a_late_date_in_its_managed_fields_can_be_read() {
        let server = ApiServer::default();
        let metadata = json!({"namespace": "shops", "name": "late", "managedFields": [{"time": LATE}]});
        server.put("configmaps", json!({"metadata": metadata, "data": {"a": "b"}}));

        let api = Api::<ConfigMap>::namespaced(server.client(), "shops");
        assert_eq!(get_opt(&api, "late").await.unwrap().unwrap().data.unwrap()["a"], "b");
        assert_eq!(get_opt(&api, "missing").await.unwrap(), None);
    }

    #[tokio::test]
    async fn late_date_in_the_first_fleet_of_the_cluster_hides_no_other_fleet() {
        let (server, _) = server();
        let mut first = named("a");
        first["metadata"]["managedFields"] = json!([{"time": LATE}]);
        server.put(FLEETS, first);
        server.put(FLEETS, named("edge"));

        let arguments = PluginArguments::parse_from(["kubectl-opamp", "status"]);
        let found = Cluster::new(server.client(), &arguments.cluster).find_fleet("edge").await.unwrap();
        assert_eq!(found.name_any(), "edge");
    }

    #[tokio::test]
    async fn freeze_of_all_fleets_fails_for_an_undecodable_one_but_freezes_the_others() {
        let (server, _) = server();
        server.put(FLEETS, undecodable("broken"));
        server.put(FLEETS, named("edge"));

        let error = run(&server, "freeze -A --until 2999-01-01").await.unwrap_err();
        assert_contains(&error, &["could not change 1 fleet"]);
        let edge = server.get(FLEETS, "shops", "edge").unwrap();
        assert_eq!(edge["metadata"]["annotations"][FREEZE_ANNOTATION], "2999-01-01T00:00:00Z");
        assert!(run(&server, "freeze edge -n shops --until 2999-01-02").await.is_ok(), "it does not name the other");
    }

    #[tokio::test]
    async fn rollout_status_fails_if_a_remote_config_of_the_fleet_is_undecodable() {
        let (server, _) = server();
        server.install(Kind::custom("opamp.dev/v1alpha1", "RemoteConfig", "remoteconfigs"));
        server.put(FLEETS, named("edge"));
        let metadata = json!({"namespace": "shops", "name": "base"});
        let status = json!({"conditions": [{"lastTransitionTime": LATE}]});
        server.put("remoteconfigs", json!({"metadata": metadata, "spec": {}, "status": status}));

        let error = run(&server, "rollout status edge -n shops").await.unwrap_err();
        assert_contains(&error, &["RemoteConfig base -n shops cannot be decoded"]);
    }

    #[tokio::test]
    async fn watch_continues_after_an_undecodable_object() {
        let (server, api) = server();
        server.put(FLEETS, named("edge"));
        server.put(FLEETS, named("other"));
        let mut changes = watch(&api, "");
        assert_eq!(names(&changes.next().await.unwrap().unwrap()), ["edge", "other"]);

        server.put(FLEETS, undecodable("edge"));
        let found = changes.next().await.unwrap().unwrap();
        assert_eq!(names(&found), ["other"]);
        assert_contains(&found.skipped[0], &["AgentFleet edge -n shops cannot be decoded"]);

        server.delete(FLEETS, "shops", "edge");
        assert!(changes.next().await.unwrap().unwrap().skipped.is_empty());
    }
}
