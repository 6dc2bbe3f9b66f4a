//! Reads the agents that have no object from the leader's table.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail};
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
    forwarding::{PagePort, free_port, page_ports},
};

/// Enough for 100,000 agents on a slow connection.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long a replica may stay silent. It waits for the leader for 15 s itself.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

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
    let replicas = page_ports(&cluster.of_operator()).await?;
    ask_in_turn(replicas.into(), async |replica| ask(replica, cluster).await).await
}

/// Asks until one replica reaches the leader. A pod that has just failed still looks ready, so one error is not the end.
async fn ask_in_turn<R>(
    mut replicas: VecDeque<R>,
    ask: impl AsyncFn(&R) -> Result<Option<TableExcerpt>>,
) -> Result<TableExcerpt> {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while let Some(replica) = replicas.pop_front() {
        match ask(&replica).await {
            Ok(Some(excerpt)) => return Ok(excerpt),
            Ok(None) if Instant::now() < deadline => {
                replicas.push_back(replica);
                sleep(RETRY_INTERVAL).await;
            }
            Err(error) if replicas.is_empty() => return Err(error),
            Ok(None) | Err(_) => {}
        }
    }
    bail!("no replica of the operator reaches a leader; see the operator's log")
}

/// Returns `None` if the replica reaches no leader.
async fn ask(replica: &PagePort, cluster: &Cluster<'_>) -> Result<Option<TableExcerpt>> {
    let port = free_port(None)?;
    let _kubectl = replica.forward(port, &cluster.flags()).await?;
    let mut config = Config::new(format!("http://127.0.0.1:{port}").parse()?);
    // The pauses between kube's retries grow to minutes.
    config.default_retry = false;
    config.read_timeout = Some(READ_TIMEOUT);
    let request = Request::new("").get(WITHOUT_OBJECT_PATH.trim_start_matches('/'), &GetParams::default())?;
    match Client::try_from(config)?.request_stream(request).await {
        Ok(answer) => Ok(Some(parse(answer).await?)),
        Err(kube::Error::Api(status)) if status.code == 503 => Ok(None),
        // The plugin would describe an error of kube as one of the API server.
        Err(error) => bail!("cannot ask pod {}: {}", replica.pod, anyhow!(error).root_cause()),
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
    use super::*;

    /// Asks a replica that has failed, one that is cut off, and one that reaches a leader after this many seconds.
    async fn ask_during_election(seconds: u64) -> Result<TableExcerpt> {
        let elected_at = Instant::now() + Duration::from_secs(seconds);
        let answer = async |replica: &&str| match *replica {
            "failed" => bail!("connection reset"),
            "connected" if elected_at <= Instant::now() => {
                Ok(Some(parse(&br#"{"End": {"silent_replicas": ["failed"]}}"#[..]).await?))
            }
            _ => Ok(None),
        };
        ask_in_turn(["failed", "cut off", "connected"].into(), answer).await
    }

    #[tokio::test]
    async fn answer_without_its_last_line_is_no_empty_table() {
        assert_eq!(parse(&br#"{"End": {"silent_replicas": []}}"#[..]).await.unwrap().gap(), None);
        assert!(parse(&b""[..]).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn answer_follows_an_election_through_any_replica_and_names_the_silent_ones() {
        let start = Instant::now();
        let excerpt = ask_during_election(15).await.unwrap();
        assert!(start.elapsed().as_secs() <= 15 + 2);
        assert_eq!(excerpt.gap().unwrap(), "the leader has no news from replica failed");
    }

    #[tokio::test(start_paused = true)]
    async fn error_says_whether_the_leader_is_missing_or_why_no_replica_answers() {
        assert!(ask_during_election(22).await.unwrap_err().to_string().contains("reaches a leader"));
        let forbidden = ask_in_turn([1, 2].into(), async |_| bail!("forbidden")).await;
        assert_eq!(forbidden.unwrap_err().to_string(), "forbidden");
    }
}
