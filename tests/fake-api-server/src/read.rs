//! Answers the requests that read once: get, list and discovery.

use serde_json::{Value, json};

use crate::{
    Failure, Kind, Request,
    selector::Selector,
    store::{Key, Store},
};

pub(crate) fn get(request: &Request, store: &Store) -> Result<Value, Failure> {
    let object = store.get(&request.key()).ok_or(Failure::NOT_FOUND)?;
    Ok(request.present(&object))
}

/// Returns one page of a list. All pages show the objects at the version of the first page.
pub(crate) fn list(request: &Request, kind: &Kind, store: &Store) -> Result<Value, Failure> {
    let selector = Selector::of(request, kind)?;
    let (version, first) = page_start(request, store)?;
    let limit = request.number("limit").and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX);

    let objects = store.list_at(&kind.resource, version)?;
    let mut selected = objects.range(first..).filter(|(_, object)| selector.selects(object));
    let items: Vec<Value> = selected.by_ref().take(limit).map(|(_, object)| request.present(object)).collect();

    let mut metadata = json!({"resourceVersion": version.to_string()});
    if let Some((next, _)) = selected.next() {
        metadata["continue"] = format!("{version}/{}/{}", next.namespace, next.name).into();
    }
    if request.wants_only_metadata() {
        // The real server sends `null` for an empty list of metadata.
        let items = if items.is_empty() { Value::Null } else { items.into() };
        let kind = "PartialObjectMetadataList";
        return Ok(json!({"apiVersion": "meta.k8s.io/v1", "kind": kind, "metadata": metadata, "items": items}));
    }
    let list_kind = format!("{}List", kind.name);
    Ok(json!({"apiVersion": kind.api_version, "kind": list_kind, "metadata": metadata, "items": items}))
}

/// Returns the version of the list, and the key at which the page starts.
fn page_start(request: &Request, store: &Store) -> Result<(u64, Key), Failure> {
    let token: Vec<&str> = request.parameter("continue").split('/').collect();
    match token[..] {
        [""] => Ok((store.version(), Key::new(&request.resource, "", ""))),
        [version, namespace, name] => {
            let version = version.parse().map_err(|_| Failure::BAD_REQUEST)?;
            Ok((version, Key::new(&request.resource, namespace, name)))
        }
        _ => Err(Failure::BAD_REQUEST),
    }
}

/// Returns the resources of the group and version that the request names.
pub(crate) fn discover(request: &Request, kinds: &[Kind]) -> Result<Value, Failure> {
    let describe = |kind: &Kind| {
        json!({
            "name": kind.resource, "singularName": kind.name.to_lowercase(), "kind": kind.name,
            "namespaced": kind.is_namespaced, "verbs": ["create", "delete", "get", "list", "patch", "update", "watch"],
        })
    };
    let resources: Vec<_> = kinds.iter().filter(|kind| kind.api_version == request.api_version).map(describe).collect();
    if resources.is_empty() {
        return Err(Failure::NOT_FOUND);
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "APIResourceList", "groupVersion": request.api_version, "resources": resources,
    }))
}
