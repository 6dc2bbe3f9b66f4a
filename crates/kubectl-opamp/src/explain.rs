//! `explain agent`: why an agent has its fleet and its configuration. Reads no Secrets, so the role `view` is enough.

use std::process::ExitCode;

use anyhow::Result;
use kube::ResourceExt as _;
use opamp::reports::Attributes;
use opamp_operator_api::{
    agent::{Agent, AgentStatus},
    agent_fleet::AgentFleet,
    condition::{self, ConditionType},
    reasons::AgentReason,
    rollout::RolloutPhase,
};

use crate::{
    cluster::{Cluster, as_arguments, attributes, list},
    terminal::{BOLD, PLAIN, Page, RED, table},
};

#[derive(clap::Subcommand)]
pub(crate) enum ExplainCommand {
    /// Show the identity, fleet and configuration of an agent, and what to do next.
    Agent {
        /// The instance UID or the host.name of the agent.
        name: String,
    },
}

pub(crate) async fn run(ExplainCommand::Agent { name }: &ExplainCommand, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let agent = cluster.find_agent(name).await?;
    // An agent that has never had a fleet is in the operator's namespace, and a fleet of any namespace could select it.
    let has_fleet = agent.status.as_ref().is_some_and(|status| status.fleet.is_some());
    let everywhere = if has_fleet { None } else { cluster.everywhere().await? };
    let fleets = list(&everywhere.unwrap_or_else(|| cluster.beside(&agent)), "").await?;
    render(&agent, &fleets).print()?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn render(agent: &Agent, fleets: &[AgentFleet]) -> Page {
    let (mut page, attributes, status) = (Page::default(), attributes(agent), agent.status.clone().unwrap_or_default());
    let [service, version, host] =
        ["service.name", "service.version", "host.name"].map(|key| attributes.get(key).unwrap_or("?"));
    page.styled(BOLD, format!("{}  {service} {version} on {host}", agent.name_any()));
    page.field("Namespace", agent.namespace().unwrap_or_default());
    if agent.uid().is_none() {
        page.field("Object", "none, because of the operator's --max-agents; this is what the leader knows");
    }
    if let Some(connection) = &status.connection {
        page.field("Identity", format!("{} from {}", connection.identity, connection.remote_address));
    }
    let own = fleets.iter().find(|fleet| fleet.metadata.name == status.fleet && fleet.namespace() == agent.namespace());
    add_fleets(&mut page, own, fleets, &attributes);
    page.field("Revision", status.revision.as_ref().map_or("", |revision| &revision.hash));
    for entry in own.iter().flat_map(|fleet| &fleet.spec.remote_configs) {
        match entry.selector.as_ref().and_then(|selector| selector.mismatch(|key| attributes.get(key))) {
            None => page.field("Config", &entry.name),
            Some(why) => page.field("Config", format!("not {}: {why}", entry.name)),
        }
    }
    add_conditions(&mut page, &status);
    page.field("Failed", last_failure(agent, &status, own).unwrap_or_default());
    page.field("Next", next_step(agent, &status).unwrap_or_default());
    page
}

fn add_fleets(page: &mut Page, own: Option<&AgentFleet>, fleets: &[AgentFleet], attributes: &Attributes) {
    page.field(
        "Fleet",
        own.map_or_else(|| "none".into(), |own| format!("{}, priority {}", own.name_any(), own.spec.priority)),
    );
    for other in fleets.iter().filter(|fleet| own.is_none_or(|own| own.metadata != fleet.metadata)) {
        let why = other.spec.selector.mismatch(|key| attributes.get(key)).unwrap_or_else(|| match own {
            Some(_) => format!("its selector also matches, priority {}", other.spec.priority),
            None => "its selector matches; check that spec.enrollment admits this identity".into(),
        });
        page.field("", format!("not {}/{}: {why}", other.namespace().unwrap_or_default(), other.name_any()));
    }
}

fn add_conditions(page: &mut Page, status: &AgentStatus) {
    // `Ready` repeats one of the others.
    let conditions = status.conditions.iter().filter(|it| it.type_ != ConditionType::Ready.as_str());
    let rows = conditions.clone().map(|it| {
        [
            it.type_.clone(),
            it.status.clone(),
            it.reason.clone(),
            it.last_transition_time.0.to_string(),
            it.message.clone(),
        ]
    });
    let styles = [BOLD].into_iter().chain(conditions.map(|it| if it.status == "False" { RED } else { PLAIN }));
    page.line("");
    styles
        .zip(table(["CONDITION", "STATUS", "REASON", "SINCE", "MESSAGE"], rows))
        .for_each(|(style, line)| page.styled(style, line));
    page.line("");
    for component in status.health.iter().flat_map(|health| &health.unhealthy_components) {
        page.field("Unhealthy", format!("{}: {}", component.path, component.last_error));
    }
}

/// Returns the last failure of an agent. After a rollback, its conditions no longer show it.
fn last_failure(agent: &Agent, status: &AgentStatus, fleet: Option<&AgentFleet>) -> Option<String> {
    if let Some(fleet) = fleet
        && let Some(fleet_status) = &fleet.status
        && let Some(failure) = fleet_status.failures.iter().find(|failure| failure.agent == agent.name_any())
    {
        let revision = fleet_status.with_commit(fleet_status.update_revision.as_deref().unwrap_or_default());
        let message = &failure.message;
        return Some(match fleet.rollout_phase() {
            RolloutPhase::RolledBack => format!("{message} (with revision {revision}, which was rolled back)"),
            RolloutPhase::Halted => format!("{message} (with revision {revision}, whose rollout is halted)"),
            RolloutPhase::Progressing | RolloutPhase::Completed => message.clone(),
        });
    }
    let failed = status.remote_config.as_ref()?.failed.as_ref()?;
    Some(format!("{} (a configuration offered earlier, at {})", failed.error, failed.at.0))
}

fn next_step(agent: &Agent, status: &AgentStatus) -> Option<String> {
    // The leader's table has no `Ready`.
    let first_fault = || status.conditions.iter().find(|condition| condition.status == "False");
    let ready = condition::find(&status.conditions, ConditionType::Ready).or_else(first_fault)?;
    let reason = *AgentReason::ALL.iter().find(|reason| reason.declaration().name == ready.reason)?;
    Some(if reason == AgentReason::PendingApproval {
        format!("Check the identity, then: kubectl opamp approve {}", as_arguments(agent))
    } else if reason == AgentReason::ConfigFailed {
        format!("Correct the configuration. See the last change: kubectl opamp diff agent {}", as_arguments(agent))
    } else {
        reason.declaration().remedy.into()
    })
}
