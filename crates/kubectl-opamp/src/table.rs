//! Reads the agents that have no object from the leader's table.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::{AsyncBufRead, AsyncBufReadExt as _, TryStreamExt as _};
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
    let mut agents = timeout(TIMEOUT, read(cluster)).await.context("the leader does not answer")??;
    agents.retain(|agent| fleets.iter().any(|fleet| is_member(agent, fleet)));
    Ok(agents)
}

async fn read(cluster: &Cluster<'_>) -> Result<Vec<Agent>> {
    let port = free_port(None)?;
    let _kubectl = forward(&cluster.of_operator(), port, &cluster.flags()).await?;
    let client = Client::try_from(Config::new(format!("http://127.0.0.1:{port}").parse()?))?;
    let request = Request::new("").get(WITHOUT_OBJECT_PATH.trim_start_matches('/'), &GetParams::default())?;
    parse(client.request_stream(request).await.context("cannot ask the leader")?).await
}

async fn parse(answer: impl AsyncBufRead) -> Result<Vec<Agent>> {
    let mut lines = Box::pin(answer.lines());
    let mut agents = Vec::new();
    while let Some(line) = lines.try_next().await? {
        if line.is_empty() {
            return Ok(agents);
        }
        let entry: TableEntry = serde_json::from_str(&line).context("use the plugin of the operator's version")?;
        agents.push(entry.to_object());
    }
    bail!("the leader has changed during its answer; try again")
}

fn is_member(agent: &Agent, fleet: &AgentFleet) -> bool {
    let name = agent.status.as_ref().and_then(|status| status.fleet.as_ref());
    name == fleet.metadata.name.as_ref() && agent.namespace() == fleet.namespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answer_without_its_last_line_is_no_empty_table() {
        assert!(parse(&b"\n"[..]).await.unwrap().is_empty());
        assert!(parse(&b""[..]).await.is_err());
    }
}
