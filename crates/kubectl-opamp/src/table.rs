//! Reads the agents that have no object from the leader's table.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::{AsyncBufRead, AsyncBufReadExt as _, TryStreamExt as _};
use kube::{
    Client, Config, ResourceExt as _,
    api::{GetParams, Request},
};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use opamp_operator_core::agent_facts::{TableLine, WITHOUT_OBJECT_PATH};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::Cluster,
    forwarding::{forward, free_port},
};

/// Enough for 100,000 agents on a slow connection.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long the plugin asks again while the operator has no leader. An election takes up to 15 s.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The agents without an object, as far as the leader knows them.
#[derive(Debug)]
pub(crate) struct TableExcerpt {
    pub agents: Vec<Agent>,
    silent_replicas: Vec<String>,
}

impl TableExcerpt {
    /// Returns why agents may be missing.
    pub fn gap(&self) -> Option<String> {
        if self.silent_replicas.is_empty() {
            return None;
        }
        Some(format!("the leader has no news from replica {}", self.silent_replicas.join(", ")))
    }
}

/// Returns whether a fleet counts members that have no object.
pub(crate) fn lacks_objects(fleet: &AgentFleet) -> bool {
    fleet.status.iter().flat_map(|status| &status.agents).any(|counts| counts.without_object.is_some())
}

/// Returns the members of these fleets that have no object.
pub(crate) async fn members_without_object(fleets: &[&AgentFleet], cluster: &Cluster<'_>) -> Result<TableExcerpt> {
    let mut excerpt = timeout(TIMEOUT, read(cluster)).await.context("the leader does not answer")??;
    excerpt.agents.retain(|agent| fleets.iter().any(|fleet| is_member(agent, fleet)));
    Ok(excerpt)
}

async fn read(cluster: &Cluster<'_>) -> Result<TableExcerpt> {
    let port = free_port(None)?;
    let _kubectl = forward(&cluster.of_operator(), port, &cluster.flags()).await?;
    let mut config = Config::new(format!("http://127.0.0.1:{port}").parse()?);
    // The pauses between kube's retries grow to minutes.
    config.default_retry = false;
    ask(&Client::try_from(config)?).await
}

async fn ask(replica: &Client) -> Result<TableExcerpt> {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let request = Request::new("").get(WITHOUT_OBJECT_PATH.trim_start_matches('/'), &GetParams::default())?;
        match replica.request_stream(request).await {
            Ok(answer) => return parse(answer).await,
            Err(kube::Error::Api(status)) if status.code == 503 => {}
            Err(error) => return Err(error).context("cannot ask the leader"),
        }
        ensure!(Instant::now() < deadline, "the operator's replica reaches no leader; see the operator's log");
        sleep(RETRY_INTERVAL).await;
    }
}

async fn parse(answer: impl AsyncBufRead) -> Result<TableExcerpt> {
    let mut lines = Box::pin(answer.lines());
    let mut agents = Vec::new();
    while let Some(line) = lines.try_next().await? {
        match serde_json::from_str(&line).context("use the plugin of the operator's version")? {
            TableLine::Agent(entry) => agents.push(entry.to_object()),
            TableLine::End { silent_replicas } => return Ok(TableExcerpt { agents, silent_replicas }),
        }
    }
    bail!("the leader has changed during its answer; try again")
}

fn is_member(agent: &Agent, fleet: &AgentFleet) -> bool {
    let name = agent.status.as_ref().and_then(|status| status.fleet.as_ref());
    name == fleet.metadata.name.as_ref() && agent.namespace() == fleet.namespace()
}

#[cfg(test)]
mod tests {
    use fake_api_server::{ApiServer, Reaction};
    use serde_json::json;

    use super::*;

    /// Returns a replica that finds a leader after this many seconds.
    fn replica(election_seconds: u64) -> Client {
        let server = ApiServer::default();
        let elected_at = Instant::now() + Duration::from_secs(election_seconds);
        server.whenever(move |_| Instant::now() < elected_at, Reaction::fail(503));
        server.whenever(|_| true, Reaction::Answer(json!({"End": {"silent_replicas": ["old-leader"]}})));
        server.client()
    }

    #[tokio::test]
    async fn answer_without_its_last_line_is_no_empty_table() {
        assert_eq!(parse(&br#"{"End": {"silent_replicas": []}}"#[..]).await.unwrap().gap(), None);
        assert!(parse(&b""[..]).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn answer_follows_an_election_within_a_second_and_names_silent_replicas() {
        let start = Instant::now();
        let excerpt = ask(&replica(15)).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 15);
        assert_eq!(excerpt.gap().unwrap(), "the leader has no news from replica old-leader");
    }

    #[tokio::test(start_paused = true)]
    async fn operator_without_a_leader_is_an_error_that_says_so() {
        assert!(ask(&replica(22)).await.unwrap_err().to_string().contains("reaches no leader"));
    }
}
