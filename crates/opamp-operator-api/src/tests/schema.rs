//! Checks the API conventions of this project for every field of every definition.

use std::sync::LazyLock;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;
use serde_json::Value;

use crate::{
    agent::Agent, agent_fleet::AgentFleet, agent_package::AgentPackage, connection_settings::ConnectionSettings, crds,
    remote_config::RemoteConfig,
};

/// Fields that can never need a third value, by the end of their path, with the reason.
const BOOLEANS: &[(&str, &str)] = &[
    ("Agent.status.health.collectors[].healthy", "OpAMP's ComponentHealth.healthy"),
    ("Agent.status.health.healthy", "OpAMP's ComponentHealth.healthy; not reported means no health at all"),
    ("Agent.status.revision.expectsRestart", "the next restart either counts or does not"),
    ("AgentFleet.spec.rollout.paused", "the field of this name in a Deployment"),
    (".tls.insecureSkipVerify", "OpAMP's field of this name"),
];

/// The maximum width of a description. `kubectl explain` breaks longer lines.
const WIDEST_LINE: usize = 76;

/// Returns the schema of a kind as the API server gets it.
pub(super) fn schema_of(kind: &str) -> Value {
    static DEFINITIONS: LazyLock<Vec<CustomResourceDefinition>> = LazyLock::new(crds::all);
    let definition = DEFINITIONS.iter().find(|definition| definition.spec.names.kind == kind).unwrap();
    serde_json::to_value(&definition.spec.versions[0].schema).unwrap()["openAPIV3Schema"].clone()
}

/// A part of a schema.
struct SchemaPart<'a> {
    path: String,
    schema: &'a Value,
    /// Whether users read the description. True for fields, false for the items of a list or map.
    is_field: bool,
}

fn places<'a>(path: &str, schema: &'a Value, found: &mut Vec<SchemaPart<'a>>) {
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        found.push(SchemaPart { path: path.clone(), schema: property, is_field: true });
        places(&path, property, found);
    }
    for (key, mark) in [("items", "[]"), ("additionalProperties", "{}")] {
        if schema[key].is_object() {
            let path = format!("{path}{mark}");
            found.push(SchemaPart { path: path.clone(), schema: &schema[key], is_field: false });
            places(&path, &schema[key], found);
        }
    }
}

/// Runs a check on every part of every kind's schema and reports all errors.
fn assert_everywhere(check: impl Fn(&SchemaPart) -> Option<String>) {
    let mut faults = Vec::new();
    for definition in crds::all() {
        let kind = definition.spec.names.kind;
        let schema = schema_of(&kind);
        let mut found = vec![SchemaPart { path: kind.clone(), schema: &schema, is_field: true }];
        places(&kind, &schema, &mut found);
        faults.extend(found.iter().filter_map(|place| check(place).map(|fault| format!("{}: {fault}", place.path))));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_field_has_a_description_that_fits_the_terminal() {
    assert_everywhere(|place| {
        let Some(description) = place.schema["description"].as_str() else {
            return place.is_field.then(|| "has no description".to_owned());
        };
        (!description.ends_with('.')).then(|| "the description does not end in a full stop".to_owned()).or_else(|| {
            let wide = description.lines().find(|line| line.chars().count() > WIDEST_LINE)?;
            Some(format!("a line of more than {WIDEST_LINE} characters: {wide}"))
        })
    });
}

#[test]
fn descriptions_state_the_defaults() {
    let mut faults = Vec::new();
    for definition in
        [AgentFleet::crd(), RemoteConfig::crd(), ConnectionSettings::crd(), AgentPackage::crd(), Agent::crd()]
    {
        let schema = serde_json::to_value(&definition.spec.versions[0].schema).unwrap();
        let mut found = Vec::new();
        places("spec", &schema["openAPIV3Schema"]["properties"]["spec"], &mut found);
        faults.extend(found.into_iter().filter(|place| !describes_default(place.schema)).map(|place| place.path));
    }
    assert!(faults.is_empty(), "{faults:?}");
}

fn describes_default(schema: &Value) -> bool {
    let default = match &schema["default"] {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        // Descriptions do not state empty defaults, and objects describe the defaults of their own fields.
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => return true,
    };
    schema["description"].as_str().is_some_and(|text| text.contains(&format!("Default: `{default}`.")))
}

#[test]
fn every_string_list_and_map_has_a_maximum() {
    assert_everywhere(|place| {
        let schema = place.schema;
        let bounded = match schema["type"].as_str() {
            Some("string") => {
                schema["maxLength"].is_u64() || schema["enum"].is_array() || schema["format"] == "date-time"
            }
            Some("array") => schema["maxItems"].is_u64(),
            Some("object") => schema["properties"].is_object() || schema["maxProperties"].is_u64(),
            _ => true,
        };
        (!bounded && place.path.contains('.')).then(|| "has no maximum".to_owned())
    });
}

#[test]
fn every_list_and_map_has_a_merge_type() {
    assert_everywhere(|place| {
        let is_declared = match place.schema["type"].as_str() {
            Some("array") => place.schema["x-kubernetes-list-type"].is_string(),
            Some("object") if place.schema["additionalProperties"].is_object() => {
                place.schema["x-kubernetes-map-type"].is_string()
            }
            _ => true,
        };
        (!is_declared).then(|| "has no list or map type".to_owned())
    });
}

#[test]
fn numbers_are_int32_or_int64_with_a_minimum() {
    assert_everywhere(|place| {
        let schema = place.schema;
        let known = match (schema["type"].as_str(), schema["format"].as_str()) {
            (Some("integer"), Some("int32" | "int64")) => schema["minimum"].is_number(),
            (Some("integer" | "number"), _) => false,
            (_, format) => matches!(format, None | Some("date-time")),
        };
        (!known).then(|| "must be int32 or int64 with a minimum".to_owned())
    });
}

#[test]
fn no_field_accepts_null() {
    assert_everywhere(|place| {
        let lists_null = place.schema["enum"].as_array().is_some_and(|values| values.contains(&Value::Null));
        (place.schema["nullable"] == true || lists_null).then(|| "accepts null".to_owned())
    });
}

#[test]
fn only_observed_generation_has_a_schema_default() {
    assert_everywhere(|place| {
        let default = &place.schema["default"];
        let allowed = default.is_null()
            || place.path.ends_with(".status.observedGeneration") && *default == -1
            || place.path.ends_with(".status") && *default == serde_json::json!({"observedGeneration": -1});
        (!allowed).then(|| "would be written into stored objects".to_owned())
    });
}

#[test]
fn only_listed_fields_are_booleans() {
    assert_everywhere(|place| {
        let listed = BOOLEANS.iter().any(|(path, _)| place.path.ends_with(path));
        (place.schema["type"] == "boolean" && !listed)
            .then(|| "is a boolean; use an enum, or list it in BOOLEANS with a reason".to_owned())
    });
}

#[test]
fn every_kind_has_a_category_and_standard_printer_columns() {
    for definition in crds::all() {
        let names = &definition.spec.names;
        assert_eq!(names.categories.as_deref(), Some(&["opamp".to_owned()][..]), "{}", names.kind);
        let version = &definition.spec.versions[0];
        assert!(version.subresources.as_ref().is_some_and(|subresources| subresources.status.is_some()));
        let columns = version.additional_printer_columns.iter().flatten();
        let (wide, always): (Vec<_>, Vec<_>) = columns.partition(|column| column.priority == Some(1));
        assert_eq!(always.last().map(|column| column.name.as_str()), Some("Age"), "{}", names.kind);
        assert_eq!(wide.last().map(|column| column.name.as_str()), Some("Reason"), "{}", names.kind);
    }
}

#[test]
fn kubectl_get_agents_output_fits_into_120_characters() {
    let row = [
        ("Fleet", "edge"),
        ("Host", "ip-10-0-12-34"),
        ("Connected", "True"),
        ("Healthy", "False"),
        ("Config", "ConfigFailed"),
        ("Version", "0.140.0"),
        ("Age", "3d4h"),
    ];
    let columns = Agent::crd().spec.versions[0].additional_printer_columns.clone().unwrap_or_default();
    let shown: Vec<_> = columns.iter().filter(|column| column.priority.is_none_or(|priority| priority == 0)).collect();
    assert_eq!(shown.iter().map(|column| &*column.name).collect::<Vec<_>>(), row.map(|(name, _)| name));
    let uid = "01900000-0000-7000-8000-000000000001";
    let width: usize = row.iter().map(|(name, value)| "   ".len() + name.len().max(value.len())).sum();
    assert!(uid.len() + width <= 120, "{} characters", uid.len() + width);
}
