//! `restart`: requests restarts. The operator spreads them over time, so the command does not have to keep running.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use kube::{
    ResourceExt as _,
    api::{Patch, PatchParams},
};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use serde_json::json;

use crate::{
    cluster::{Cluster, get, list},
    status::omitted_members,
    terminal::{count, note, say},
};

/// Long enough that few agents of a fleet are down at the same time, and that a user can cancel.
const FLEET_PERIOD: &str = "10m";

#[derive(clap::Args)]
pub(crate) struct RestartArguments {
    /// The instance UIDs.
    #[arg(required_unless_present = "fleet", conflicts_with = "fleet")]
    agents: Vec<String>,
    /// Restart all agents of this fleet.
    #[arg(long)]
    fleet: Option<String>,
    /// Spread the restarts over this period, such as 1h30m. Default: 10m for a fleet, otherwise 0s.
    #[arg(long, value_name = "PERIOD")]
    spread_over: Option<String>,
}

pub(crate) async fn run(arguments: &RestartArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let (api, mut agents) = (cluster.writable::<Agent>()?, Vec::new());
    let mut period = arguments.spread_over.as_deref();
    if let Some(fleet) = &arguments.fleet {
        if let Some(warning) = omitted_members(&get(&cluster.writable::<AgentFleet>()?, fleet).await?) {
            note(&warning);
        }
        agents = list(&api, &format!("status.fleet={fleet}")).await?;
        period = period.or(Some(FLEET_PERIOD));
    }
    for name in &arguments.agents {
        agents.push(get(&api, name).await?);
    }
    let (agents, skipped): (Vec<_>, Vec<_>) = agents.into_iter().partition(accepts_restart);
    for agent in skipped {
        note(&format!("Skipped Agent {}: it lacks the capability AcceptsRestartCommand.", agent.name_any()));
    }
    ensure!(!agents.is_empty(), "found no agent that accepts restart commands");
    let request =
        json!({"spec": {"restart": {"requestedAt": format!("{:.0}", Timestamp::now()), "spreadOver": period}}});
    let mut failed = 0_usize;
    for name in agents.iter().map(Agent::name_any) {
        match api.patch_metadata(&name, &PatchParams::default(), &Patch::Merge(&request)).await {
            Ok(_) => say(&format!("agent.opamp.dev/{name} restart requested"))?,
            Err(error) => {
                failed += 1;
                note(&format!("Cannot restart Agent {name}: {error}"));
            }
        }
    }
    ensure!(failed == 0, "{} failed; repeat the command only for these agents", count(failed, "request"));
    let when = period.map_or_else(|| "now".into(), |period| format!("within {period}"));
    note(&format!(
        "The operator restarts {} {when}. Offline agents restart when they connect.",
        count(agents.len(), "agent")
    ));
    Ok(ExitCode::SUCCESS)
}

fn accepts_restart(agent: &Agent) -> bool {
    agent.status.iter().flat_map(|status| &status.capabilities).any(|name| name == "AcceptsRestartCommand")
}
