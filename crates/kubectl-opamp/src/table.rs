//! Reads the agents that have no object from the leader's table.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use kube::{
    Client, Config, ResourceExt as _,
    api::{GetParams, Request},
};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use opamp_operator_core::agent_facts::{TableEntry, WITHOUT_OBJECT_PATH};
use tokio::time::timeout;

use crate::{
    cluster::Cluster,
    forwarding::{forward, free_port},
};

/// Enough for 100,000 agents on a slow connection.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns whether a fleet counts members that have no object.
pub(crate) fn lacks_objects(fleet: &AgentFleet) -> bool {
    fleet.status.iter().flat_map(|status| &status.agents).any(|counts| counts.without_object.is_some())
}

/// Returns the members of these fleets that have no object.
pub(crate) async fn members_without_object(fleets: &[&AgentFleet], cluster: &Cluster<'_>) -> Result<Vec<Agent>> {
    let port = free_port(None)?;
    let _kubectl = forward(&cluster.of_operator(), port, &cluster.flags()).await?;
    let mut agents = timeout(TIMEOUT, read(port)).await.context("the leader does not answer")??;
    agents.retain(|agent| fleets.iter().any(|fleet| is_member(agent, fleet)));
    Ok(agents)
}

async fn read(port: u16) -> Result<Vec<Agent>> {
    let client = Client::try_from(Config::new(format!("http://127.0.0.1:{port}").parse()?))?;
    let request = Request::new("").get(WITHOUT_OBJECT_PATH.trim_start_matches('/'), &GetParams::default())?;
    let mut lines = Box::pin(client.request_stream(request).await.context("cannot ask the leader")?.lines());
    let mut agents = Vec::new();
    while let Some(line) = lines.try_next().await? {
        let entry: TableEntry = serde_json::from_str(&line).context("use the plugin of the operator's version")?;
        agents.push(entry.to_object());
    }
    Ok(agents)
}

fn is_member(agent: &Agent, fleet: &AgentFleet) -> bool {
    let name = agent.status.as_ref().and_then(|status| status.fleet.as_ref());
    name == fleet.metadata.name.as_ref() && agent.namespace() == fleet.namespace()
}
