//! The objects of the benchmark in the API server.

use std::time::Duration;

use anyhow::Context as _;
use http::Request;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    remote_config::RemoteConfig,
};
use serde_json::{Value, json};

/// The soak of each step. It is the shortest that is allowed, so that the benchmark does not wait for nothing.
pub const SOAK: Duration = Duration::from_secs(10);

pub struct Cluster(pub Client);

impl Cluster {
    /// Gives the fleet a configuration of 2 kB with this version, and these steps.
    pub async fn roll_out(&self, version: &str, steps: &[Value]) -> anyhow::Result<()> {
        let parameters = PatchParams::apply("bench");
        let soak = format!("{}s", SOAK.as_secs());
        let steps: Vec<_> = steps.iter().map(|agents| json!({"agents": agents, "soak": soak})).collect();
        let fleet = json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": {"name": "edge"}, "spec": {
            "selector": {},
            "enrollment": {"methods": ["Anonymous"]},
            "remoteConfigs": [{"name": "base"}],
            "rollout": {"steps": steps},
        }});
        self.fleets().patch("edge", &parameters, &Patch::Apply(fleet)).await?;
        let body = format!("version: {version}\npadding: {}", "x".repeat(2_000));
        let config = json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "RemoteConfig", "metadata": {"name": "base"}, "spec": {
            "files": [{"name": "base.yaml", "contentType": "text/yaml", "body": body}],
        }});
        let configs = Api::<RemoteConfig>::namespaced(self.0.clone(), "telemetry");
        configs.patch("base", &parameters, &Patch::Apply(config)).await?;
        Ok(())
    }

    pub async fn status(&self) -> anyhow::Result<AgentFleetStatus> {
        Ok(self.fleets().get("edge").await?.status.unwrap_or_default())
    }

    /// Returns the operator's CA in PEM.
    pub async fn ca(&self) -> anyhow::Result<String> {
        let request = Request::get("/api/v1/namespaces/opamp-system/configmaps/opamp-ca").body(Vec::new())?;
        let config_map: Value = self.0.request(request).await?;
        Ok(config_map["data"]["ca.crt"].as_str().context("no CA")?.into())
    }

    /// Returns how many writes the API server has received for the kinds that the operator writes, except Leases.
    pub async fn writes(&self) -> anyhow::Result<f64> {
        let metrics = self.0.request_text(Request::get("/metrics").body(Vec::new())?).await?;
        let requests = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
        let has_any = |line: &str, values: &[&str]| values.iter().any(|value| line.contains(&format!("\"{value}\"")));
        let writes = requests.filter(|line| has_any(line, &["POST", "PUT", "PATCH", "APPLY", "DELETE"]));
        let own = writes.filter(|line| has_any(line, &["opamp.dev", "secrets", "configmaps", "events"]));
        own.map(|line| Ok(line.rsplit_once(' ').context("no value")?.1.parse::<f64>()?)).sum()
    }

    fn fleets(&self) -> Api<AgentFleet> {
        Api::namespaced(self.0.clone(), "telemetry")
    }
}
