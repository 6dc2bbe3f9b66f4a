//! The Agent objects in a fake API server, as the tests of the writer and of the bridge use them.

use std::time::Instant;

use fake_api_server::{ApiServer, Reaction, Request};
use kube::{Client, CustomResourceExt as _};
use opamp_operator_api::agent::Agent;
use serde_json::{Value, json};

const AGENTS: &str = "agents";

/// Clones share one server.
#[derive(Clone)]
pub(crate) struct AgentObjects(ApiServer);

impl Default for AgentObjects {
    fn default() -> Self {
        Self(ApiServer::with_kinds([Agent::crd()]))
    }
}

impl AgentObjects {
    pub(crate) fn client(&self) -> Client {
        self.0.client()
    }

    /// Returns the requests since the last call, such as `PATCH telemetry status`.
    pub(crate) fn requests(&self) -> Vec<String> {
        let describe = |Request { method, namespace, subresource, .. }| {
            format!("{method} {namespace} {subresource}").trim_end().to_owned()
        };
        self.0.take_requests().into_iter().map(describe).collect()
    }

    /// Returns the times of the requests since the last call.
    pub(crate) fn times(&self) -> Vec<Instant> {
        self.0.take_requests().iter().map(|request| request.time.into_std()).collect()
    }

    pub(crate) fn fail_next(&self, reaction: Reaction) {
        self.0.once(|_| true, reaction);
    }

    /// Refuses all connections until this time.
    pub(crate) fn away_until(&self, end: Instant) {
        self.0.whenever(move |request| request.time.into_std() < end, Reaction::RefuseConnection);
    }

    pub(crate) fn list(&self) -> Vec<Value> {
        self.0.list(AGENTS)
    }

    pub(crate) fn object(&self, namespace: &str, name: &str) -> Option<Value> {
        self.0.get(AGENTS, namespace, name)
    }

    /// Creates an object and writes its status, as another replica would.
    pub(crate) fn put(&self, namespace: &str, name: &str, labels: &Value, status: &Value) {
        self.0.put(AGENTS, json!({"metadata": {"namespace": namespace, "name": name, "labels": labels}, "spec": {}}));
        self.modify(namespace, name, &json!({"status": status}));
    }

    pub(crate) fn modify(&self, namespace: &str, name: &str, patch: &Value) {
        self.0.patch(AGENTS, namespace, name, patch);
    }

    pub(crate) fn delete(&self, namespace: &str, name: &str) {
        self.0.delete(AGENTS, namespace, name);
    }
}
