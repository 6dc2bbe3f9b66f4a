//! Checks an object against its custom resource definition, like an API server with strict field validation.
//!
//! A JSON Schema library would miss what Kubernetes adds: unknown fields, removal of `null`, and the keys of lists.

use std::collections::{BTreeMap, HashSet};

use kube::core::{ObjectMeta, cel::Validator};
use opamp_operator_api::crds;
use serde_json::{Map, Value};

/// The paths of fields, each with a message.
type FieldErrors = Vec<(String, String)>;

/// The schemas by `apiVersion` and `kind`.
pub(super) struct Schemas(BTreeMap<[String; 2], Value>);

impl Schemas {
    pub fn new() -> serde_json::Result<Self> {
        let mut schemas = BTreeMap::new();
        for spec in crds::all().into_iter().map(|definition| definition.spec) {
            for version in spec.versions {
                let schema = serde_json::to_value(version.schema.and_then(|it| it.open_api_v3_schema))?;
                schemas.insert([format!("{}/{}", spec.group, version.name), spec.names.kind.clone()], schema);
            }
        }
        Ok(Self(schemas))
    }

    /// Returns the errors of an object. Removes the status and `null` values, which the API server ignores.
    pub fn check(&self, object: &mut Value) -> FieldErrors {
        let key = ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default().to_owned());
        let (Some(schema), Some(fields)) = (self.0.get(&key), object.as_object_mut()) else {
            return vec![("kind".into(), format!("{} has no such kind", key[0]))];
        };
        fields.remove("status");
        let mut errors = check_metadata(fields.entry("metadata").or_insert(Value::Null));
        check_fields(fields, schema, "", &mut errors);
        // The rules rely on the types.
        if errors.is_empty()
            && let Err(broken) = Validator::new().validate(schema, object, None)
        {
            errors.extend(broken.into_vec().into_iter().map(|error| (error.field_path, error.message)));
        }
        errors
    }
}

fn check_metadata(metadata: &Value) -> FieldErrors {
    let known = match serde_json::from_value::<ObjectMeta>(metadata.clone()).and_then(serde_json::to_value) {
        Ok(known) => known,
        Err(error) => return vec![("metadata".into(), error.to_string())],
    };
    let unknown = metadata
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| !value.is_null() && known.get(name).is_none());
    let mut errors: FieldErrors =
        unknown.map(|(name, _)| (format!("metadata.{name}"), "unknown field".into())).collect();
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.chars().all(|it| matches!(it, 'a'..='z' | '0'..='9' | '-'))
    };
    if !known["name"].as_str().is_some_and(|name| name.len() <= 253 && name.split('.').all(is_label)) {
        errors.push(("metadata.name".into(), "must be a DNS name of lower case letters, digits, '-' and '.'".into()));
    }
    errors
}

fn check_value(value: &mut Value, schema: &Value, path: &str, errors: &mut FieldErrors) {
    if let Some(message) = type_error(value, schema).or_else(|| limit_error(value, schema)) {
        errors.push((path.into(), message));
    } else if let Value::Object(fields) = value {
        check_fields(fields, schema, &format!("{path}."), errors);
    } else if let Value::Array(items) = value {
        let mut keys = HashSet::new();
        for (index, item) in items.iter_mut().enumerate() {
            let path = format!("{path}[{index}]");
            check_value(item, &schema["items"], &path, errors);
            if list_key(item, schema).is_some_and(|key| !keys.insert(key)) {
                errors.push((path, "duplicate entry".into()));
            }
        }
    }
}

fn check_fields(fields: &mut Map<String, Value>, schema: &Value, prefix: &str, errors: &mut FieldErrors) {
    let schema_of = |name: &str| schema["properties"].get(name).or_else(|| schema.get("additionalProperties"));
    fields.retain(|name, value| !value.is_null() || schema_of(name).is_none());
    for name in strings(&schema["required"]).filter(|name| !fields.contains_key(*name)) {
        errors.push((format!("{prefix}{name}"), "required field is missing".into()));
    }
    for (name, value) in fields {
        let path = format!("{prefix}{name}");
        match schema_of(name) {
            _ if matches!(&*path, "apiVersion" | "kind" | "metadata") => {}
            Some(schema) => check_value(value, schema, &path, errors),
            None => {
                let known: Vec<_> =
                    schema["properties"].as_object().into_iter().flatten().map(|(name, _)| &**name).collect();
                errors.push((path, format!("unknown field; known fields: {}", known.join(", "))));
            }
        }
    }
}

fn type_error(value: &Value, schema: &Value) -> Option<String> {
    let (is_valid, expected) = match schema["type"].as_str() {
        Some("object") => (value.is_object(), "a map"),
        Some("array") => (value.is_array(), "a list"),
        Some("integer") => (value.is_i64(), "an integer"),
        Some("boolean") => (value.is_boolean(), "true or false"),
        Some("string") if schema["format"] == "date-time" => (
            value.as_str().is_some_and(|it| it.parse::<jiff::Timestamp>().is_ok()),
            "a time such as 2027-01-31T12:00:00Z",
        ),
        Some("string") => (value.is_string(), "a string"),
        None if schema["x-kubernetes-int-or-string"] == true => {
            (value.is_i64() || value.is_string(), "an integer or a string")
        }
        Some(_) | None => return None,
    };
    if !is_valid {
        return Some(format!("must be {expected}"));
    }
    if let (Some(pattern), Some(text)) = (schema["pattern"].as_str(), value.as_str())
        && regex::Regex::new(pattern).is_ok_and(|pattern| !pattern.is_match(text))
    {
        return Some(format!("must match {pattern}"));
    }
    let is_listed = schema["enum"].as_array()?.contains(value);
    (!is_listed).then(|| format!("must be one of: {}", strings(&schema["enum"]).collect::<Vec<_>>().join(", ")))
}

fn limit_error(value: &Value, schema: &Value) -> Option<String> {
    let length = |length: usize| u32::try_from(length).map_or(f64::MAX, f64::from);
    let (subject, found, minimum, maximum) = match value {
        Value::Number(number) => ("value", number.as_f64()?, "minimum", "maximum"),
        Value::String(text) => ("length", length(text.chars().count()), "minLength", "maxLength"),
        Value::Array(items) => ("number of entries", length(items.len()), "minItems", "maxItems"),
        Value::Object(fields) => ("number of keys", length(fields.len()), "minProperties", "maxProperties"),
        Value::Null | Value::Bool(_) => return None,
    };
    match (schema[minimum].as_f64(), schema[maximum].as_f64()) {
        (Some(limit), _) if found < limit => Some(format!("the {subject} must be at least {limit}")),
        (_, Some(limit)) if found > limit => Some(format!("the {subject} must be at most {limit}")),
        _ => None,
    }
}

/// Returns the part of an item that must be unique in its list.
fn list_key(item: &Value, list: &Value) -> Option<Value> {
    match list["x-kubernetes-list-type"].as_str()? {
        "set" => Some(item.clone()),
        "map" => Some(strings(&list["x-kubernetes-list-map-keys"]).map(|key| item[key].clone()).collect()),
        _ => None,
    }
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}
