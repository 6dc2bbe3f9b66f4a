//! The API server with the objects of a scenario, and what users and their tools do to them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use fake_api_server::{ApiServer, Failure, Reaction, Request, Verb};
use opamp_operator::kubernetes::leases::{HolderIdentity, LEADER_LEASE};
use opamp_operator_api::{agent_fleet::AgentFleet, crds, field_validation::field_errors};
use opamp_operator_core::revisions::{revision::Revision, revision_secret::revision_secret_name};
use parking_lot::Mutex;
use rand::RngExt as _;
use serde_json::{Value, json};

use crate::{
    Random,
    content::Content,
    scenario::{ApiFault, Backup, between},
    story,
};

pub const NAMESPACE: &str = "telemetry";
pub const OPERATOR_NAMESPACE: &str = "opamp-system";
pub const FLEETS: &str = "agentfleets";
pub const REMOTE_CONFIGS: &str = "remoteconfigs";
pub const REMOTE_CONFIG: &str = "base";
pub const PROGRESS_DEADLINE: Duration = Duration::from_secs(30);

pub struct Cluster {
    pub server: ApiServer,
    pub fault: Arc<Mutex<Option<ApiFault>>>,
    /// The content of each revision that has been stored, by its short hash.
    contents: BTreeMap<String, Content>,
    /// The schema of each custom resource, by its plural name.
    schemas: BTreeMap<String, Value>,
}

pub fn fleet_name(number: usize) -> String {
    format!("fleet-{number}")
}

impl Cluster {
    /// `random` decides which requests a fault hits.
    pub fn new(mut random: Random) -> Self {
        let server = ApiServer::with_kinds(crds::all());
        let fault = Arc::new(Mutex::new(None));
        let active = Arc::clone(&fault);
        server.intercept(move |request| react((*active.lock())?, request, &mut random));
        Self { server, fault, contents: BTreeMap::new(), schemas: schemas() }
    }

    pub fn create_fleet(&self, number: usize, failure_policy: &str) {
        let steps =
            json!([{"agents": 1, "soak": "10s"}, {"agents": "50%", "soak": "5s"}, {"agents": "100%", "soak": "5s"}]);
        let deadline = format!("{}s", PROGRESS_DEADLINE.as_secs());
        let rollout = json!({"steps": steps, "progressDeadline": deadline, "failurePolicy": failure_policy});
        let selector = json!({"matchAttributes": {"group": number.to_string()}});
        self.put_fleet(&fleet_name(number), &selector, REMOTE_CONFIG, &rollout);
    }

    /// Its name comes first in the alphabet, so only its age keeps it from winning all agents.
    pub fn create_catch_all(&self) {
        let body = Content::text(Content::CATCH_ALL.version, &Content::password_text(Content::CATCH_ALL.password));
        self.put(REMOTE_CONFIGS, "catch-all", json!({"spec": {"files": [{"name": "a", "body": body}]}}));
        self.put_fleet("catch-all", &json!({}), "catch-all", &json!({}));
    }

    fn put_fleet(&self, name: &str, selector: &Value, remote_config: &str, rollout: &Value) {
        let spec = json!({"selector": selector, "enrollment": {"methods": ["Anonymous"]}, "rollout": rollout,
            "remoteConfigs": [{"name": remote_config}]});
        self.put(FLEETS, name, json!({"spec": spec}));
    }

    pub fn set_version(&self, version: u32) {
        let values = json!([{"name": "key", "valueFrom": {"secretKeyRef": {"name": "backend", "key": "key"}}}]);
        let files = json!([{"name": "a", "body": Content::text(version, "{{ values.key }}")}]);
        let spec = json!({"format": "OpenTelemetryCollector", "template": "Jinja", "values": values, "files": files});
        let status = self.get(REMOTE_CONFIGS, REMOTE_CONFIG).map(|stored| stored["status"].clone());
        self.put(REMOTE_CONFIGS, REMOTE_CONFIG, json!({"spec": spec, "status": status}));
    }

    pub fn set_password(&self, password: u32) {
        self.put("secrets", "backend", json!({"data": {"key": STANDARD.encode(Content::password_text(password))}}));
    }

    /// Returns what the RemoteConfig and its Secret ask for.
    pub fn wanted(&self) -> Option<Content> {
        let body = self.get(REMOTE_CONFIGS, REMOTE_CONFIG)?["spec"]["files"][0]["body"].to_string();
        let password = STANDARD.decode(self.get("secrets", "backend")?["data"]["key"].as_str()?).ok()?;
        Some(Content::parse(&(body + str::from_utf8(&password).ok()?)))
    }

    pub fn get(&self, resource: &str, name: &str) -> Option<Value> {
        self.server.get(resource, NAMESPACE, name)
    }

    fn put(&self, resource: &str, name: &str, mut object: Value) {
        object["metadata"] = json!({"name": name, "namespace": NAMESPACE});
        self.server.put(resource, object);
    }

    pub fn fleet(&self, number: usize) -> Option<AgentFleet> {
        Some(serde_json::from_value(self.get(FLEETS, &fleet_name(number))?).unwrap())
    }

    /// Does nothing while the fleet does not exist.
    pub fn patch_fleet(&self, number: usize, patch: &Value) {
        if self.get(FLEETS, &fleet_name(number)).is_some() {
            self.server.patch(FLEETS, NAMESPACE, &fleet_name(number), patch);
        }
    }

    /// Deletes an object as the garbage collector would, with the Secrets that it owns. Returns what Git has of it.
    pub fn delete(&self, resource: &str, name: &str) -> Option<Value> {
        let object = self.get(resource, name)?;
        self.server.delete(resource, NAMESPACE, name);
        for secret in self.server.list("secrets") {
            if secret["metadata"]["ownerReferences"][0]["uid"] == object["metadata"]["uid"] {
                self.server.delete("secrets", NAMESPACE, secret["metadata"]["name"].as_str().unwrap());
            }
        }
        Some(exported(object, Backup::WithoutStatus))
    }

    pub fn delete_all(&self, resource: &str) {
        for object in self.server.list(resource) {
            let field = |name: &str| object["metadata"][name].as_str().unwrap();
            self.server.delete(resource, field("namespace"), field("name"));
        }
    }

    /// Replaces each object with one from a backup, in the order of the page "Back up and restore".
    pub fn restore(&self, backup: Backup) {
        self.delete_all("leases");
        for resource in ["secrets", REMOTE_CONFIGS, FLEETS, "agents"] {
            let objects = self.server.list(resource);
            self.delete_all(resource);
            for object in objects {
                self.server.put(resource, exported(object, backup));
            }
        }
    }

    /// Returns the name of the replica that holds the leader's Lease.
    pub fn leader(&self) -> Option<String> {
        let lease = self.server.get("leases", OPERATOR_NAMESPACE, LEADER_LEASE)?;
        Some(HolderIdentity::parse(lease["spec"]["holderIdentity"].as_str()?)?.replica)
    }

    /// Returns the content of a revision, even if its Secret has been deleted since the last call.
    pub fn content(&mut self, fleet: usize, hash: &str) -> Option<Content> {
        if !self.contents.contains_key(hash) {
            let secret = self.get("secrets", &revision_secret_name(&fleet_name(fleet), hash))?;
            let (_, revision) = Revision::from_secret(&serde_json::from_value(secret).unwrap()).unwrap();
            let entry = &revision.entries[0];
            let text = format!("{} {}", str::from_utf8(&entry.files[0].body).unwrap(), entry.values["key"].text);
            self.contents.insert(hash.into(), Content::parse(&text));
        }
        self.contents.get(hash).copied()
    }

    /// Tells what the fleets and the Agents show.
    pub fn tell_objects(&self) {
        for object in [self.server.list(FLEETS), self.server.list("agents")].concat() {
            let status = &object["status"];
            let name =
                status["attributes"]["nonIdentifying"].get("host.name").unwrap_or_else(|| &object["metadata"]["name"]);
            let conditions = status["conditions"].as_array().into_iter().flatten();
            let reasons: Vec<_> = conditions.filter_map(|condition| condition["reason"].as_str()).collect();
            let details = [&status["agents"], &status["connection"]["replica"], &status["revision"]["hash"]];
            let details: Vec<_> = details.iter().filter(|detail| !detail.is_null()).map(ToString::to_string).collect();
            story::tell(format!("the object of {name} shows {}; {}", reasons.join(", "), details.join(", ")));
            tracing::debug!("{object}");
        }
    }

    /// Adds the requests since the last call to the trace. Returns the writes, except those of Leases.
    pub fn take_writes(&self) -> Vec<Request> {
        let mut requests = self.server.take_requests();
        for request in &requests {
            // Keys and the names of events do not come from the seed.
            let name = if request.resource == "events" { "" } else { &request.name };
            let status = if request.subresource == "status" { request.body.to_string() } else { String::new() };
            story::trace((&request.method, &request.resource, name, status));
        }
        requests.retain(|request| is_write(request) && request.resource != "leases");
        requests
    }

    /// Fails if a write has left a status that the definition of its resource forbids. The fake API server stores it.
    /// A real one refuses it each time, and the object stands still.
    pub fn check_status(&self, write: &Request) -> Result<()> {
        let Some(schema) = self.schemas.get(&write.resource) else { return Ok(()) };
        let Some(Value::Object(mut object)) = self.get(&write.resource, &write.name) else { return Ok(()) };
        let mut errors = field_errors(&mut object, schema);
        errors.retain(|(path, _)| path.starts_with("status"));
        ensure!(errors.is_empty(), "the API server would refuse {}: {errors:?}", write.path);
        Ok(())
    }
}

fn schemas() -> BTreeMap<String, Value> {
    let specs = crds::all().into_iter().map(|definition| definition.spec);
    specs.map(|spec| (spec.names.plural, json!(spec.versions[0].schema)["openAPIV3Schema"].take())).collect()
}

fn is_write(request: &Request) -> bool {
    !matches!(request.verb, Verb::Get | Verb::List | Verb::Watch)
}

fn react(fault: ApiFault, request: &Request, random: &mut Random) -> Option<Reaction> {
    if random.random_bool(0.5) {
        return None;
    }
    match fault {
        ApiFault::Slow => Some(Reaction::Delay(between(0, 4, random))),
        ApiFault::Conflict => matches!(request.verb, Verb::Update | Verb::Patch).then_some(Reaction::fail(409)),
        ApiFault::TooManyRequests => Some(Reaction::Fail(Failure::new(429).retry_after_seconds(1))),
        ApiFault::InternalError => Some(Reaction::fail(500)),
        ApiFault::LoseResponse => is_write(request).then_some(Reaction::LoseResponse),
    }
}

/// Removes what the API server sets when it creates an object.
fn exported(mut object: Value, backup: Backup) -> Value {
    let metadata = object["metadata"].as_object_mut().unwrap();
    metadata.retain(|field, _| ["name", "namespace", "labels", "annotations"].contains(&field.as_str()));
    if backup == Backup::WithoutStatus {
        object.as_object_mut().unwrap().remove("status");
    }
    object
}
