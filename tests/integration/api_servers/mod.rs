//! Proves that the fake API server of the unit tests behaves like a real one. Each case runs once against each server.

/// Declares two tests for each of these functions: `real` and `fake`.
macro_rules! on_both_servers {
    ($($case:ident),+ $(,)?) => {$(
        mod $case {
            use crate::{api_servers::Server, harness::Scenario};

            #[tokio::test]
            async fn real() {
                let scenario = Scenario::begin("api-servers").await;
                super::$case(&Server::real(&scenario)).await;
            }

            #[tokio::test]
            async fn fake() {
                super::$case(&Server::fake()).await;
            }
        }
    )+};
}

mod deletions;
mod reads;
mod watches;
mod writes;

use std::fmt::Debug;

use fake_api_server::ApiServer;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams},
};
use opamp_operator_api::{agent::Agent, crds};
use serde_json::{Value, json};

use crate::harness::Scenario;

/// The name of an Agent.
const AGENT: &str = "01900000-0000-7000-8000-000000000001";

/// An empty namespace of one of the servers. Secrets stand for the built-in kinds, and Agents for custom resources.
struct Server {
    client: Client,
    secrets: Api<DynamicObject>,
    agents: Api<DynamicObject>,
}

impl Server {
    fn real(scenario: &Scenario) -> Self {
        Self::new(scenario.client.clone(), &scenario.namespace)
    }

    fn fake() -> Self {
        let server = ApiServer::with_kinds(crds::all());
        // Like a real cluster, it has objects in other namespaces, and has forgotten its first versions.
        server.put("secrets", json!({"metadata": {"namespace": "bank", "name": "a"}}));
        server.compact();
        Self::new(server.client(), "shop")
    }

    fn new(client: Client, namespace: &str) -> Self {
        let api = |kind| Api::namespaced_with(client.clone(), namespace, &kind);
        Self { secrets: api(ApiResource::erase::<Secret>(&())), agents: api(ApiResource::erase::<Agent>(&())), client }
    }

    /// Creates a Secret with these fields.
    async fn create_secret(&self, name: &str, mut fields: Value) -> kube::Result<DynamicObject> {
        fields["metadata"]["name"] = name.into();
        self.secrets.create(&PostParams::default(), &serde_json::from_value(fields).unwrap()).await
    }

    /// Creates the Agent [`AGENT`] with these fields.
    async fn create_agent(&self, mut fields: Value) -> DynamicObject {
        fields["apiVersion"] = "opamp.dev/v1alpha1".into();
        fields["kind"] = "Agent".into();
        fields["metadata"]["name"] = AGENT.into();
        fields["spec"] = json!({});
        self.agents.create(&PostParams::default(), &serde_json::from_value(fields).unwrap()).await.unwrap()
    }

    async fn patch_secret(&self, name: &str, patch: Value) -> kube::Result<DynamicObject> {
        self.secrets.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await
    }

    async fn patch_agent(&self, patch: Value) -> kube::Result<DynamicObject> {
        self.agents.patch(AGENT, &PatchParams::default(), &Patch::Merge(patch)).await
    }

    async fn patch_agent_status(&self, patch: Value) -> kube::Result<DynamicObject> {
        self.agents.patch_status(AGENT, &PatchParams::default(), &Patch::Merge(patch)).await
    }
}

/// Returns the code and the reason of a failed request, such as `404 NotFound`.
#[track_caller]
fn failure<T: Debug>(result: kube::Result<T>) -> String {
    match result {
        Err(kube::Error::Api(status)) => format!("{} {}", status.code, status.reason),
        other => panic!("the server has not rejected the request: {other:?}"),
    }
}

fn version(object: &DynamicObject) -> u64 {
    object.metadata.resource_version.as_ref().unwrap().parse().unwrap()
}
