//! `approve`: admits agents to fleets with manual approval.

use std::process::ExitCode;

use anyhow::{Result, bail};
use kube::ResourceExt as _;
use opamp_operator_api::{
    agent::{Access, Agent},
    condition::{self, ConditionType},
    reasons::AgentReason,
};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, attributes, list, patch},
    terminal::{Page, note, say, table},
};

#[derive(clap::Args)]
pub(crate) struct ApproveArguments {
    /// The instance UIDs. Host names are not accepted, because an agent can report any host name.
    agents: Vec<String>,
}

pub(crate) async fn run(arguments: &ApproveArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    if arguments.agents.is_empty() {
        list_pending(cluster).await?;
    }
    for name in &arguments.agents {
        patch(&cluster.writable()?, name, approval).await?;
        say(&format!("agent.opamp.dev/{name} approved"))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn approval(agent: &Agent) -> Result<Value> {
    match agent.spec.access {
        None | Some(Access::Approved) => Ok(json!({"spec": {"access": Access::Approved}})),
        Some(access @ (Access::Denied | Access::Revoked)) => {
            bail!("Agent {} is {access:?}; to reverse that decision, edit its spec.access", agent.name_any())
        }
    }
}

async fn list_pending(cluster: &Cluster<'_>) -> Result<()> {
    let agents = list(&cluster.readable().await?, "spec.access=").await?;
    let lines = table(
        ["NAMESPACE", "AGENT", "FLEET", "IDENTITY", "ADDRESS", "REPORTED HOST"],
        agents.iter().filter_map(pending_row),
    );
    if lines.len() == 1 {
        note("No agent waits for approval.");
    } else {
        Page::from_iter(lines).print()?;
        note("Check identity and address, then: kubectl opamp approve AGENT -n NAMESPACE");
    }
    Ok(())
}

fn pending_row(agent: &Agent) -> Option<[String; 6]> {
    let status = agent.status.as_ref()?;
    if condition::find(&status.conditions, ConditionType::Accepted)?.reason
        != AgentReason::PendingApproval.declaration().name
    {
        return None;
    }
    let (connection, host) =
        (status.connection.clone()?, attributes(agent).get("host.name").unwrap_or_default().into());
    Some([
        agent.namespace()?,
        agent.name_any(),
        status.fleet.clone()?,
        connection.identity,
        connection.remote_address,
        host,
    ])
}
