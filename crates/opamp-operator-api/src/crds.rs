//! The custom resource definitions, as users apply them to an API server.
//!
//! They are generated from the types in this folder, without two things that the derive macro adds:
//!
//! * `nullable`: the API server would store an explicit `null`, although it means "absent".
//! * Defaults in the spec: the API server would write them into stored objects. A later change of a default would then
//!   not affect these objects, and the objects would show changes that no user made. The operator applies the defaults
//!   when it reads an object. The status keeps one default, `observedGeneration: -1`, so that a new object never looks
//!   like a reconciled one.

use std::sync::LazyLock;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use kube::CustomResourceExt;
use serde_json::{Number, Value};

use crate::{
    agent::Agent, agent_fleet::AgentFleet, agent_package::AgentPackage, connection_settings::ConnectionSettings,
    remote_config::RemoteConfig,
};

/// Returns the definitions of all kinds. Those that users write come first.
#[must_use]
pub fn all() -> Vec<CustomResourceDefinition> {
    // Deriving the schemas takes much longer than copying them.
    static DEFINITIONS: LazyLock<[CustomResourceDefinition; 5]> = LazyLock::new(|| {
        [AgentFleet::crd(), RemoteConfig::crd(), ConnectionSettings::crd(), AgentPackage::crd(), Agent::crd()]
            .map(without_harmful_additions)
    });
    DEFINITIONS.to_vec()
}

/// Returns all definitions as one YAML stream for `kubectl apply -f -`.
#[must_use]
pub fn yaml() -> String {
    all().iter().map(document).collect::<Vec<_>>().concat()
}

/// Returns one definition as a YAML document with its separator.
pub(super) fn document(definition: &CustomResourceDefinition) -> String {
    #[expect(clippy::expect_used, reason = "a definition is plain data, tested to be written")]
    let text = serde_json::to_value(definition)
        .map(whole_numbers)
        .map_err(|error| error.to_string())
        .and_then(|value| serde_saphyr::to_string(&value).map_err(|error| error.to_string()))
        .expect("a definition is written as YAML");
    format!("---\n{}\n", text.trim_end())
}

/// Converts limits to integers. In the API they are floating-point numbers, and `24.0` would differ from what the API
/// server returns.
fn whole_numbers(value: Value) -> Value {
    match value {
        Value::Number(number) => {
            let whole = number.as_f64().and_then(|limit| limit.to_string().parse::<i64>().ok());
            Value::Number(whole.map_or(number, Number::from))
        }
        Value::Array(items) => items.into_iter().map(whole_numbers).collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, field)| (name, whole_numbers(field))).collect(),
        Value::Null | Value::Bool(_) | Value::String(_) => value,
    }
}

fn without_harmful_additions(mut definition: CustomResourceDefinition) -> CustomResourceDefinition {
    for version in &mut definition.spec.versions {
        let Some(root) = version.schema.as_mut().and_then(|schema| schema.open_api_v3_schema.as_mut()) else {
            continue;
        };
        for_each_schema(root, &mut forbid_null);
        if let Some(spec) = root.properties.as_mut().and_then(|properties| properties.get_mut("spec")) {
            for_each_schema(spec, &mut |schema| schema.default = None);
        }
    }
    definition
}

/// Removes `nullable`, so that the API server treats `null` as absent and removes the field.
fn forbid_null(schema: &mut JSONSchemaProps) {
    schema.nullable = None;
    if let Some(values) = &mut schema.enum_ {
        values.retain(|value| !value.0.is_null());
    }
}

fn for_each_schema(schema: &mut JSONSchemaProps, change: &mut impl FnMut(&mut JSONSchemaProps)) {
    change(schema);
    for property in schema.properties.iter_mut().flat_map(|properties| properties.values_mut()) {
        for_each_schema(property, change);
    }
    match &mut schema.items {
        Some(JSONSchemaPropsOrArray::Schema(item)) => for_each_schema(item, change),
        Some(JSONSchemaPropsOrArray::Schemas(items)) => {
            for item in items {
                for_each_schema(item, change);
            }
        }
        None => {}
    }
    if let Some(JSONSchemaPropsOrBool::Schema(values)) = &mut schema.additional_properties {
        for_each_schema(values, change);
    }
}
