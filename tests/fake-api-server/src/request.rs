//! A request, in the terms of Kubernetes.

use std::collections::BTreeMap;

use http::{
    HeaderMap, HeaderName, Method,
    header::{ACCEPT, CONTENT_TYPE},
    request::Parts,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::store::Key;

/// What a request does. The names are those of RBAC rules.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verb {
    /// Reads one object, or a path that is not a resource.
    Get,
    /// Reads many objects.
    List,
    /// Follows the changes of many objects.
    Watch,
    /// Creates an object.
    Create,
    /// Replaces an object.
    Update,
    /// Changes some fields of an object.
    Patch,
    /// Deletes an object.
    Delete,
}

/// A request that the server has received. A part that the path does not have is empty.
#[derive(Clone, Debug)]
pub struct Request {
    /// When the request arrived, on tokio's clock.
    pub time: Instant,
    /// The HTTP method.
    pub method: Method,
    /// The path, without the query.
    pub path: String,
    /// What the request does.
    pub verb: Verb,
    /// The group and the version, such as `opamp.dev/v1alpha1`.
    pub api_version: String,
    /// The namespace.
    pub namespace: String,
    /// The plural name of the kind, such as `secrets`.
    pub resource: String,
    /// The name of the object. A request that creates an object has the name only in its body.
    pub name: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// The decoded parameters of the query.
    pub query: BTreeMap<String, String>,
    /// The body, or `Null` if it is not JSON.
    pub body: Value,
    headers: HeaderMap,
}

impl Request {
    pub(crate) fn parse(head: Parts, body: &[u8]) -> Self {
        let segments: Vec<&str> = head.uri.path().trim_matches('/').split('/').collect();
        let (api_version, rest) = match segments.as_slice() {
            ["api", version, rest @ ..] => ((*version).to_owned(), rest),
            ["apis", group, version, rest @ ..] => (format!("{group}/{version}"), rest),
            _ => (String::new(), [].as_slice()),
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            _ => ("", rest),
        };
        let [resource, name, subresource] = [0, 1, 2].map(|index| rest.get(index).copied().unwrap_or_default());
        let query = head.uri.query().unwrap_or_default();
        let query: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let verb = match head.method {
            Method::POST => Verb::Create,
            Method::PUT => Verb::Update,
            Method::PATCH => Verb::Patch,
            Method::DELETE => Verb::Delete,
            _ if query.get("watch").is_some_and(|watch| watch == "true") => Verb::Watch,
            _ if !resource.is_empty() && name.is_empty() => Verb::List,
            _ => Verb::Get,
        };
        Self {
            time: Instant::now(),
            method: head.method,
            path: head.uri.path().into(),
            verb,
            api_version,
            namespace: namespace.into(),
            resource: resource.into(),
            name: name.into(),
            subresource: subresource.into(),
            query,
            body: serde_json::from_slice(body).unwrap_or_default(),
            headers: head.headers,
        }
    }

    /// Returns whether the request creates, changes or deletes an object.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self.verb, Verb::Create | Verb::Update | Verb::Patch | Verb::Delete)
    }

    /// Returns the key of the object that the path names.
    pub(crate) fn key(&self) -> Key {
        Key::new(&self.resource, &self.namespace, &self.name)
    }

    /// Returns a parameter of the query. It is empty if the query does not have it.
    pub(crate) fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// Returns a numeric parameter of the query. For Kubernetes, 0 means the same as no parameter.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.parameter(name).parse().ok().filter(|number| *number > 0)
    }

    pub(crate) fn is_merge_patch(&self) -> bool {
        self.header(&CONTENT_TYPE) == "application/merge-patch+json"
    }

    pub(crate) fn wants_only_metadata(&self) -> bool {
        self.header(&ACCEPT).contains("as=PartialObjectMetadata")
    }

    /// Returns the object in the form that the client has asked for.
    pub(crate) fn present(&self, object: &Value) -> Value {
        if self.wants_only_metadata() {
            json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": object["metadata"]})
        } else {
            object.clone()
        }
    }

    fn header(&self, name: &HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}
