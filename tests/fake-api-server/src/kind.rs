//! The kinds of objects that the server knows, and how they differ.

use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{ConfigMap, Namespace, Pod, Secret},
        events::v1::Event,
    },
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use serde_json::Value;

/// A kind of objects.
#[derive(Clone, Debug)]
pub struct Kind {
    /// The group and the version, such as `opamp.dev/v1alpha1`.
    pub(crate) api_version: String,
    /// The name in objects, such as `Secret`.
    pub(crate) name: String,
    /// The name in paths, such as `secrets`. No two kinds of a server have the same.
    pub(crate) resource: String,
    pub(crate) is_namespaced: bool,
    /// Only custom resources have a generation, and require a `resourceVersion` in each update.
    pub(crate) is_custom: bool,
    pub(crate) has_status_subresource: bool,
    /// The status of an object whose status nobody has written.
    pub(crate) default_status: Value,
    /// The fields that a selector may name, in addition to the name and the namespace.
    selectable_fields: Vec<String>,
}

impl Kind {
    /// Returns a namespaced custom resource with a status subresource. Use it if you do not have the definition.
    #[must_use]
    pub fn custom(api_version: &str, name: &str, resource: &str) -> Self {
        Self { is_custom: true, has_status_subresource: true, ..Self::plain(api_version, name, resource) }
    }

    /// Returns the kinds that every server has.
    pub(crate) fn built_in() -> Vec<Self> {
        vec![
            Self::of::<ConfigMap>(),
            Self::of::<Event>(),
            Self::of::<Lease>(),
            Self { is_namespaced: false, ..Self::of::<Namespace>() },
            Self { has_status_subresource: true, ..Self::of::<Pod>() },
            Self { selectable_fields: vec!["type".into()], ..Self::of::<Secret>() },
        ]
    }

    /// Returns whether a field selector may name this field.
    pub(crate) fn is_selectable_by(&self, field: &str) -> bool {
        matches!(field, "metadata.name" | "metadata.namespace") || self.selectable_fields.iter().any(|it| it == field)
    }

    fn of<K: k8s_openapi::Resource>() -> Self {
        Self::plain(K::API_VERSION, K::KIND, K::URL_PATH_SEGMENT)
    }

    fn plain(api_version: &str, name: &str, resource: &str) -> Self {
        Self {
            api_version: api_version.into(),
            name: name.into(),
            resource: resource.into(),
            is_namespaced: true,
            is_custom: false,
            has_status_subresource: false,
            default_status: Value::Null,
            selectable_fields: Vec::new(),
        }
    }
}

impl From<CustomResourceDefinition> for Kind {
    /// Returns the kind in the first version of the definition.
    fn from(CustomResourceDefinition { spec, .. }: CustomResourceDefinition) -> Self {
        let version = spec.versions.into_iter().next().expect("a definition has a version");
        let schema = version.schema.and_then(|schema| schema.open_api_v3_schema);
        let status_schema = schema.and_then(|schema| schema.properties?.remove("status"));
        let fields = version.selectable_fields.unwrap_or_default();
        Self {
            api_version: format!("{}/{}", spec.group, version.name),
            name: spec.names.kind,
            resource: spec.names.plural,
            is_namespaced: spec.scope == "Namespaced",
            is_custom: true,
            has_status_subresource: version.subresources.is_some_and(|subresources| subresources.status.is_some()),
            default_status: status_schema.and_then(|schema| schema.default).unwrap_or_default().0,
            selectable_fields: fields.iter().map(|field| field.json_path.trim_start_matches('.').into()).collect(),
        }
    }
}
