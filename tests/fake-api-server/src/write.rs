//! Answers the requests that write: create, update, patch and delete.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    Failure, Kind, Request,
    store::{Key, Store},
};

/// The metadata that a client cannot set.
const SERVER_FIELDS: [&str; 5] = ["uid", "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp"];

pub(crate) fn create(request: &Request, kind: &Kind, store: &mut Store) -> Result<Value, Failure> {
    let mut object = request.body.clone();
    let name = object["metadata"]["name"].as_str().ok_or(Failure::INVALID)?;
    let key = Key::new(&kind.resource, &request.namespace, name);
    if store.get(&key).is_some() {
        return Err(Failure::ALREADY_EXISTS);
    }
    copy_server_fields(&mut object, &Value::Null);
    if kind.has_status_subresource {
        set(&mut object, "status", &Value::Null);
    }
    complete(&mut object, &key, kind, store);
    Ok(request.present(&store.insert(key, object)))
}

pub(crate) fn update(request: &Request, kind: &Kind, store: &mut Store) -> Result<Value, Failure> {
    let stored = store.get(&request.key()).ok_or(Failure::NOT_FOUND)?;
    let metadata = &request.body["metadata"];
    check_precondition(metadata, &stored, "uid")?;
    if kind.is_custom && metadata["resourceVersion"].is_null() {
        return Err(Failure::INVALID);
    }
    replace(&stored, request.body.clone(), request, kind, store)
}

pub(crate) fn patch(request: &Request, kind: &Kind, store: &mut Store) -> Result<Value, Failure> {
    if !request.is_merge_patch() {
        return Err(Failure::UNSUPPORTED_MEDIA_TYPE);
    }
    let stored = store.get(&request.key()).ok_or(Failure::NOT_FOUND)?;
    let mut wanted = Value::clone(&stored);
    json_patch::merge(&mut wanted, &request.body);
    replace(&stored, wanted, request, kind, store)
}

/// Deletes an object. If it has finalizers, only marks it as deleted.
pub(crate) fn delete(request: &Request, kind: &Kind, store: &mut Store) -> Result<Value, Failure> {
    let stored = store.get(&request.key()).ok_or(Failure::NOT_FOUND)?;
    check_precondition(&request.body["preconditions"], &stored, "uid")?;
    check_precondition(&request.body["preconditions"], &stored, "resourceVersion")?;
    if finalizers(&stored).is_empty() {
        store.remove(request.key());
        return Ok(json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Success"}));
    }
    if is_terminating(&stored) {
        return Ok(request.present(&stored));
    }
    let mut object = Value::clone(&stored);
    object["metadata"]["deletionTimestamp"] = now(store);
    if kind.is_custom {
        object["metadata"]["generation"] = (generation(&stored) + 1).into();
    }
    Ok(request.present(&store.insert(request.key(), object)))
}

/// Replaces the stored object with those parts of the wanted one that the request may write.
fn replace(stored: &Value, wanted: Value, request: &Request, kind: &Kind, store: &mut Store) -> Result<Value, Failure> {
    check_precondition(&wanted["metadata"], stored, "resourceVersion")?;
    let mut object;
    if request.subresource == "status" {
        object = stored.clone();
        set(&mut object, "status", &wanted["status"]);
    } else {
        check_change(stored, &wanted)?;
        object = wanted;
        copy_server_fields(&mut object, stored);
        if kind.has_status_subresource {
            set(&mut object, "status", &stored["status"]);
        }
    }
    complete(&mut object, &request.key(), kind, store);

    if object == *stored {
        return Ok(request.present(stored));
    }
    if is_terminating(&object) && finalizers(&object).is_empty() {
        store.remove(request.key());
        return Ok(request.present(&object));
    }
    Ok(request.present(&store.insert(request.key(), object)))
}

/// Fails if the client expects a value in this field of the metadata, and the object has another.
fn check_precondition(expected: &Value, stored: &Value, field: &str) -> Result<(), Failure> {
    if expected[field].is_null() || expected[field] == stored["metadata"][field] {
        return Ok(());
    }
    Err(Failure::CONFLICT)
}

/// Fails if the client changes something that must stay.
fn check_change(stored: &Value, wanted: &Value) -> Result<(), Failure> {
    check_precondition(&wanted["metadata"], stored, "uid").map_err(|_| Failure::INVALID)?;
    let changes_content = ["data", "binaryData", "immutable"].iter().any(|field| stored[field] != wanted[field]);
    if stored["immutable"] == true && changes_content {
        return Err(Failure::INVALID);
    }
    if stored["kind"] == "Secret" && secret_type(stored) != secret_type(wanted) {
        return Err(Failure::INVALID);
    }
    let adds_finalizer = finalizers(wanted).iter().any(|finalizer| !finalizers(stored).contains(finalizer));
    if is_terminating(stored) && adds_finalizer {
        return Err(Failure::INVALID);
    }
    Ok(())
}

/// Prepares an object for the store: adds what it lacks, and raises the generation if the content has changed.
pub(crate) fn complete(object: &mut Value, key: &Key, kind: &Kind, store: &Store) {
    let stored = store.get(key).unwrap_or_default();
    object["apiVersion"] = kind.api_version.as_str().into();
    object["kind"] = kind.name.as_str().into();
    if kind.name == "Secret" {
        object["type"] = secret_type(object).into();
    }
    if object["status"].is_null() {
        set(object, "status", &kind.default_status);
    }
    if kind.is_custom {
        let is_changed = stored.is_null() || stored["spec"] != object["spec"];
        let next_generation = generation(&stored) + u64::from(is_changed);
        object["metadata"]["generation"] = next_generation.max(generation(object)).into();
    }

    let metadata = &mut object["metadata"];
    if kind.is_namespaced {
        metadata["namespace"] = key.namespace.as_str().into();
    }
    // The first digits differ, because the operator shortens a uid to them.
    let new_uid = format!("{:08x}-0000-4000-8000-000000000000", store.version());
    for (field, new_value) in [("uid", new_uid.into()), ("creationTimestamp", now(store))] {
        if metadata[field].is_null() {
            metadata[field] = stored["metadata"].get(field).cloned().unwrap_or(new_value);
        }
    }
    metadata.as_object_mut().expect("metadata is a map").retain(|_, value| !is_empty(value));
}

fn copy_server_fields(object: &mut Value, stored: &Value) {
    for field in SERVER_FIELDS {
        set(&mut object["metadata"], field, &stored["metadata"][field]);
    }
}

/// Sets a field. `Null` removes it.
fn set(object: &mut Value, field: &str, value: &Value) {
    let fields = object.as_object_mut().expect("an object is a map");
    if value.is_null() {
        fields.remove(field);
    } else {
        fields.insert(field.into(), value.clone());
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

fn finalizers(object: &Value) -> &[Value] {
    object["metadata"]["finalizers"].as_array().map_or(&[], Vec::as_slice)
}

fn generation(object: &Value) -> u64 {
    object["metadata"]["generation"].as_u64().unwrap_or_default()
}

fn secret_type(secret: &Value) -> &str {
    secret["type"].as_str().unwrap_or("Opaque")
}

/// Returns the time in whole seconds, as Kubernetes stores it.
fn now(store: &Store) -> Value {
    format!("{:.0}", store.time.unwrap_or_else(Timestamp::now)).into()
}
