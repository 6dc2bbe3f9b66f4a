//! An API server in memory, with lists and watches.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, channel::mpsc};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use kube::{Client, client::Body};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Stores objects by path, and records every request apart from lists and watches.
#[derive(Default)]
pub struct ResourceServer {
    pub objects: BTreeMap<String, Value>,
    /// The method that the operator has no permission for, and the beginning of the paths.
    pub forbidden: Option<(Method, &'static str)>,
    /// The namespace in which the operator may not list or watch.
    pub forbidden_namespace: Option<&'static str>,
    /// The status code with which all requests fail, with a `Retry-After` of 7 s.
    pub failure: Option<u16>,
    /// The method, path and body of each write, in order.
    pub writes: Vec<(Method, String, Value)>,
    pub reads: Vec<String>,
    pub max_in_flight: u16,
    in_flight: u16,
    /// All changes with their paths. The `resourceVersion` is the number of changes.
    events: Vec<(String, Value)>,
    watches: Vec<(Uri, mpsc::UnboundedSender<Value>)>,
}

impl ResourceServer {
    pub fn put(&mut self, path: &str, object: Value) -> Value {
        let object = self.publish("MODIFIED", path, object);
        self.objects.insert(path.into(), object.clone());
        object
    }

    pub fn delete(&mut self, path: &str) -> Option<Value> {
        let object = self.objects.remove(path)?;
        Some(self.publish("DELETED", path, object))
    }

    /// Ends all watches, so that their clients list again.
    pub fn expire_watches(&mut self) {
        for (_, watch) in self.watches.drain(..) {
            let _ = watch.unbounded_send(json!({"type": "ERROR", "object": failure(410, "Expired").1}));
        }
    }

    fn publish(&mut self, kind: &str, path: &str, mut object: Value) -> Value {
        object["metadata"]["resourceVersion"] = json!((self.events.len() + 1).to_string());
        let event = json!({"type": kind, "object": object});
        for (_, watch) in self.watches.iter().filter(|(uri, _)| selects(uri, path, &object)) {
            let _ = watch.unbounded_send(event.clone());
        }
        self.events.push((path.into(), event));
        object
    }

    fn list_or_watch(&mut self, uri: Uri, response: mpsc::UnboundedSender<Value>) {
        if parameter(&uri, "watch").is_some() {
            let since: usize = parameter(&uri, "resourceVersion").unwrap().parse().unwrap();
            let missed = self.events[since..].iter().filter(|(path, event)| selects(&uri, path, &event["object"]));
            missed.for_each(|(_, event)| response.unbounded_send(event.clone()).unwrap());
            self.watches.push((uri, response));
        } else {
            let selected = self.objects.iter().filter(|(path, object)| selects(&uri, path, object));
            let items: Vec<_> = selected.map(|(_, object)| object).collect();
            let metadata = json!({"resourceVersion": self.events.len().to_string()});
            response.unbounded_send(json!({"metadata": metadata, "items": items})).unwrap();
        }
    }

    fn answer(&mut self, method: &Method, path: &str, body: Value) -> (u16, Value) {
        if *method == Method::GET {
            self.reads.push(path.into());
        } else {
            self.writes.push((method.clone(), path.into(), body.clone()));
        }
        if let Some(code) = self.failure {
            let (_, mut status) = failure(code, "Failure");
            status["details"] = json!({"retryAfterSeconds": 7});
            return (code, status);
        }
        if path.contains("/events") {
            return (201, body);
        }
        if self.forbidden.as_ref().is_some_and(|(forbidden, start)| forbidden == method && path.starts_with(start)) {
            return failure(403, "Forbidden");
        }
        self.execute(method, path.trim_end_matches("/status"), body)
    }

    fn execute(&mut self, method: &Method, path: &str, body: Value) -> (u16, Value) {
        match *method {
            Method::GET => {
                self.objects.get(path).cloned().map_or_else(|| failure(404, "NotFound"), |object| (200, object))
            }
            Method::POST => {
                let path = format!("{path}/{}", body["metadata"]["name"].as_str().expect("a name"));
                if self.objects.contains_key(&path) {
                    failure(409, "AlreadyExists")
                } else {
                    (201, self.put(&path, body))
                }
            }
            Method::PUT => {
                let seen = &body["metadata"]["resourceVersion"];
                let is_as_seen =
                    self.objects.get(path).is_some_and(|found| found["metadata"]["resourceVersion"] == *seen);
                if is_as_seen { (200, self.put(path, body)) } else { failure(409, "Conflict") }
            }
            Method::PATCH => {
                let mut object = self.objects[path].clone();
                if object["metadata"]["resourceVersion"] != body["metadata"]["resourceVersion"] {
                    return failure(409, "Conflict");
                }
                merge(&mut object, &body);
                (200, self.put(path, object))
            }
            _ => self.delete(path).map_or_else(|| failure(404, "NotFound"), |object| (200, object)),
        }
    }
}

fn parameter(uri: &Uri, name: &str) -> Option<String> {
    form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into())
}

fn selects(uri: &Uri, path: &str, object: &Value) -> bool {
    let of_type = format!("type={}", object["type"].as_str().unwrap_or_default());
    path.starts_with(uri.path()) && parameter(uri, "fieldSelector").is_none_or(|selector| selector == of_type)
}

/// Applies a merge patch (RFC 7386 section 2).
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().expect("an object").remove(key);
        } else {
            merge(&mut target[key], value);
        }
    }
}

fn failure(code: u16, reason: &str) -> (u16, Value) {
    (code, json!({"kind": "Status", "status": "Failure", "message": "", "reason": reason, "code": code}))
}

pub fn client(server: Arc<Mutex<ResourceServer>>) -> Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let server = Arc::clone(&server);
        async move {
            let (sender, lines) = mpsc::unbounded();
            let code = respond(&server, request, sender).await;
            let frames = lines.map(|line| Ok::<_, Infallible>(Frame::data(Bytes::from(format!("{line}\n")))));
            Response::builder().status(code).body(StreamBody::new(frames))
        }
    });
    Client::new(service, "default")
}

async fn respond(
    server: &Mutex<ResourceServer>,
    request: Request<Body>,
    response: mpsc::UnboundedSender<Value>,
) -> u16 {
    let (parts, body) = request.into_parts();
    if parts.method == Method::GET && parts.uri.path().rsplit('/').nth(2) == Some("namespaces") {
        if parts.uri.path().rsplit('/').nth(1) == server.lock().forbidden_namespace {
            response.unbounded_send(failure(403, "Forbidden").1).unwrap();
            return 403;
        }
        server.lock().list_or_watch(parts.uri, response);
        return 200;
    }
    let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
    server.lock().in_flight += 1;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let mut server = server.lock();
    server.max_in_flight = server.max_in_flight.max(server.in_flight);
    server.in_flight -= 1;
    let (code, reply) = server.answer(&parts.method, parts.uri.path(), body);
    response.unbounded_send(reply).unwrap();
    code
}
