//! Checks fields against the schema of a custom resource definition, like an API server with strict field validation.
//!
//! A JSON Schema library would miss what Kubernetes adds: unknown fields, removal of `null`, and the keys of lists.

use std::collections::HashSet;

use serde_json::{Map, Value};

/// The paths of fields, each with a message.
pub type FieldErrors = Vec<(String, String)>;

/// Returns the errors in the fields of an object, whose `openAPIV3Schema` is `schema`. Removes `null` values, which the
/// API server ignores. Checks neither the metadata nor the CEL rules.
#[must_use]
pub fn field_errors(fields: &mut Map<String, Value>, schema: &Value) -> FieldErrors {
    let mut errors = Vec::new();
    check_fields(fields, schema, "", &mut errors);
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
