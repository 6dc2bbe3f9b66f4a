//! Decodes each object of a response on its own. A tenant can store dates and nested fields that we cannot read, and
//! its object must not hide those of others.

use std::{borrow::Cow, collections::BTreeMap, error::Error, fmt};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry};
use kube::{Resource, core::ObjectMeta};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};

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

impl<'de, K: DeserializeOwned + Resource> Deserialize<'de> for Item<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // In a watch event, this needs `type` before `object`. The API server sends them in that order.
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let Header { kind, metadata } = serde_json::from_str(json.get()).map_err(serde::de::Error::custom)?;
        let Identity { namespace, name, resource_version } = metadata;
        let decoded = decode(&json).map_err(|error| Undecodable {
            kind: kind.unwrap_or_default(),
            namespace: namespace.clone().unwrap_or_default(),
            name: name.clone().unwrap_or_default(),
            cause: error.to_string(),
        });
        Ok(Self { identity: ObjectMeta { namespace, name, resource_version, ..ObjectMeta::default() }, decoded })
    }
}

/// The part of an object that can always be decoded.
#[derive(Deserialize)]
struct Header {
    kind: Option<String>,
    metadata: Identity,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    namespace: Option<String>,
    name: Option<String>,
    resource_version: Option<String>,
}

/// The fields of a JSON object. Their values are not parsed, so they may have any depth.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// Never fails because of `managedFields`. The operator does not read them, so it serves such an object.
fn decode<K: DeserializeOwned + Resource>(json: &RawValue) -> serde_json::Result<K> {
    let mut fields: Fields = serde_json::from_str(json.get())?;
    let mut metadata: Fields = serde_json::from_str(fields.get("metadata").map_or("{}", |it| it.get()))?;
    let managed_fields = metadata.remove("managedFields");
    let metadata = to_raw_value(&metadata)?;
    fields.insert("metadata".into(), &metadata);
    // Decode through a `Value`, so that errors have no line and column.
    let value: Value = serde_json::to_value(&fields)?;
    let mut object: K = serde_json::from_value(value)?;
    object.meta_mut().managed_fields = managed_fields.and_then(decode_field_sets);
    Ok(object)
}

/// Keeps of each manager only the fields that it owns, which `plan` needs.
fn decode_field_sets(managed_fields: &RawValue) -> Option<Vec<ManagedFieldsEntry>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Entry {
        fields_v1: Option<FieldsV1>,
    }
    let entries: Vec<&RawValue> = serde_json::from_str(managed_fields.get()).ok()?;
    let readable = entries.iter().filter_map(|entry| serde_json::from_str(entry.get()).ok());
    let complete = |Entry { fields_v1 }| ManagedFieldsEntry { fields_v1, ..ManagedFieldsEntry::default() };
    Some(readable.map(complete).collect())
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
        object["metadata"]["managedFields"] = json!([{"time": LATE, "fieldsV1": {"f:spec": {}}}]);
        server.put(FLEETS, object);

        let api = Api::<AgentFleet>::namespaced(server.client(), "shops");
        let changed = patch(&api, "edge", |_| Ok(json!({"metadata": {"labels": {"a": "b"}}}))).await.unwrap();
        assert_eq!(changed.labels()["a"], "b");
        assert_eq!(changed.managed_fields()[0].fields_v1, Some(FieldsV1(json!({"f:spec": {}}))));
    }

    #[tokio::test]
    async fn deep_managed_fields_fail_no_list_and_no_watch() {
        let (server, api) = server();
        server.put(FLEETS, named("edge"));
        let mut changes = watch(&api, "");
        changes.next().await.unwrap().unwrap();
        // serde_json decodes 128 levels.
        let fields = (0..200).fold(json!({}), |inner, _| json!({"f:a": inner}));
        let mut deep = named("deep");
        deep["metadata"]["managedFields"] = json!([{"fieldsV1": fields}, {"fieldsV1": {"f:spec": {}}}]);
        server.put(FLEETS, deep);

        assert_eq!(names(&changes.next().await.unwrap().unwrap()), ["deep", "edge"]);
        let found = list_with_skipped(&api, "").await.unwrap();
        assert_eq!(names(&found), ["deep", "edge"]);
        assert_eq!(found.objects[0].managed_fields().len(), 1, "the other manager stays");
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
        assert!(run(&server, "freeze edge -n shops --until 2999-01-02").await.is_ok(), "only the named fleet counts");
    }

    #[tokio::test]
    async fn rollout_status_fails_if_a_remote_config_of_the_fleet_is_undecodable() {
        let (server, _) = server();
        server.install(Kind::custom("opamp.dev/v1alpha1", "RemoteConfig", "remoteconfigs"));
        server.put(FLEETS, named("edge"));
        let metadata = json!({"namespace": "shops", "name": "base"});
        server.put("remoteconfigs", json!({"metadata": metadata, "spec": {"files": "not a list"}}));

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
