//! Checks an object against its custom resource definition, like an API server with strict field validation.

use std::collections::BTreeMap;

use kube::core::{ObjectMeta, cel::Validator};
use opamp_operator_api::{
    crds,
    field_validation::{FieldErrors, field_errors},
};
use serde_json::Value;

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
        errors.extend(field_errors(fields, schema));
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
