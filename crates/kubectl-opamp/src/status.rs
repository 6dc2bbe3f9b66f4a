//! `status`: all fleets and their problems.

use std::process::ExitCode;

use anstyle::Style;
use anyhow::Result;
use futures::StreamExt as _;
use jiff::Timestamp;
use kube::ResourceExt as _;
use opamp_operator_api::{
    FLEET_LABEL,
    agent::Agent,
    agent_fleet::{AgentFleet, AgentFleetStatus},
    condition::{self, ConditionType},
    freeze::Freeze,
    reasons::{FleetReason, ReadinessReason as _},
};

use crate::{
    cluster::{Cluster, as_arguments, list_with_skipped, watch},
    listing::Listing,
    terminal::{BOLD, GREEN, Page, RED, YELLOW, count, table},
};

const WITHOUT_FLEET: &str = "status.fleet=";
/// Agents usually fail for the same reason, so a few examples are enough.
const SHOWN_FAILURES: usize = 3;

#[derive(clap::Args)]
pub(crate) struct StatusArguments {
    /// Follow changes.
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(arguments: &StatusArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let (fleet_api, agent_api) = (cluster.readable().await?, cluster.readable().await?);
    let (mut fleets, mut unmatched) =
        (list_with_skipped(&fleet_api, "").await?, list_with_skipped(&agent_api, WITHOUT_FLEET).await?);
    let mut screen = render(&fleets, &unmatched);
    screen.print()?;
    if !arguments.watch {
        return Ok(u8::from(has_fault(&fleets)).into());
    }
    let (mut fleet_changes, mut agent_changes) = (watch(&fleet_api, ""), watch(&agent_api, WITHOUT_FLEET));
    loop {
        let result = tokio::select! {
            Some(changed) = fleet_changes.next() => changed.map(|changed| fleets = changed),
            Some(changed) = agent_changes.next() => changed.map(|changed| unmatched = changed),
        };
        let mut page = render(&fleets, &unmatched);
        if let Err(error) = result {
            page.styled(YELLOW, format!("Retrying after an error: {error}"));
        }
        screen.redraw(page)?;
    }
}

/// Returns whether a fleet is faulty. One that cannot be decoded counts as faulty, because its state is unknown.
pub(crate) fn has_fault(fleets: &Listing<AgentFleet>) -> bool {
    let is_faulty = |fleet| FleetSummary::of(fleet).health == FleetHealth::Faulty;
    !fleets.skipped.is_empty() || fleets.objects.iter().any(is_faulty)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum FleetHealth {
    Ready,
    InProgress,
    Faulty,
}

impl FleetHealth {
    pub fn style(self) -> Style {
        match self {
            Self::Ready => GREEN,
            Self::InProgress => YELLOW,
            Self::Faulty => RED,
        }
    }
}

/// The most important condition of a fleet.
pub(crate) struct FleetSummary<'a> {
    pub health: FleetHealth,
    pub reason: &'a str,
    pub message: String,
    pub remedy: String,
}

impl<'a> FleetSummary<'a> {
    pub fn of(fleet: &'a AgentFleet) -> Self {
        let status =
            fleet.status.as_ref().filter(|status| Some(status.observed_generation) == fleet.metadata.generation);
        let find = |kind| condition::find(&status?.conditions, kind);
        let Some(found) = find(ConditionType::Stalled).or_else(|| find(ConditionType::Ready)) else {
            return Self {
                health: FleetHealth::InProgress,
                reason: "NotObserved",
                message: "The operator has not seen the latest change.".into(),
                remedy: "If this lasts, check that the operator runs and manages this namespace.".into(),
            };
        };
        let reason = FleetReason::ALL.iter().find(|reason| reason.declaration().name == found.reason);
        let run = |verb| format!("kubectl opamp rollout {verb} {}", as_arguments(fleet));
        let (health, remedy) = match reason {
            Some(FleetReason::Completed | FleetReason::Untried) => (FleetHealth::Ready, String::new()),
            Some(FleetReason::Progressing | FleetReason::RollingOut) => (FleetHealth::InProgress, String::new()),
            Some(FleetReason::WaitingForAgents) => (FleetHealth::InProgress, format!("Wait, or: {}", run("promote"))),
            Some(FleetReason::WaitingForOtherFleets) => {
                (FleetHealth::InProgress, format!("Wait, or: {}", run("continue")))
            }
            Some(FleetReason::FailedInOtherFleets) => {
                (FleetHealth::Faulty, format!("Correct the edit, or: {}", run("continue")))
            }
            Some(FleetReason::SecretWaiting) => (FleetHealth::Faulty, run("rotate")),
            Some(unknown @ FleetReason::AgentsUnknown) => {
                (FleetHealth::InProgress, unknown.declaration().remedy.into())
            }
            Some(FleetReason::Paused) => (FleetHealth::InProgress, run("resume")),
            Some(FleetReason::Frozen) => {
                (FleetHealth::InProgress, format!("Wait, or: kubectl opamp unfreeze {}", as_arguments(fleet)))
            }
            Some(FleetReason::AwaitingContinue) => (FleetHealth::InProgress, run("continue")),
            Some(FleetReason::DataChanged) => {
                (FleetHealth::InProgress, format!("Correct the edit, or accept the change: {}", run("continue")))
            }
            Some(FleetReason::WaitingForMetrics) => {
                (FleetHealth::InProgress, format!("Correct the query or repair Prometheus, or: {}", run("continue")))
            }
            Some(FleetReason::BackendDown) => {
                (FleetHealth::InProgress, format!("Repair the backend, or: {}", run("continue")))
            }
            Some(FleetReason::RolledBack | FleetReason::RolloutHalted | FleetReason::RolloutAborted) => {
                (FleetHealth::Faulty, format!("Correct the edit, or: {}", run("retry")))
            }
            Some(other) => (FleetHealth::Faulty, other.declaration().remedy.into()),
            None => (FleetHealth::Faulty, String::new()),
        };
        // The operator's sentences with a command are the same remedies for plain kubectl.
        let mut sentences: Vec<_> = found.message.split(". ").collect();
        sentences.retain(|sentence| !sentence.contains("--overwrite"));
        let mut message = sentences.join(". ");
        // The error of the first agent has its own line.
        if let Some(failure) = status.and_then(|status| status.failures.first())
            && let Some(rest) =
                message.strip_prefix(&format!("{}; ", failure.message.trim_end_matches(['.', ' ', '\n'])))
        {
            message = rest.into();
        }
        Self { health, reason: &found.reason, message, remedy }
    }
}

/// Returns how to roll out the Secrets that wait, unless that is the remedy for the fleet's state anyway.
pub(crate) fn rotation_notice(fleet: &AgentFleet) -> Option<String> {
    let names = &fleet.status.as_ref()?.waiting_secrets;
    if names.is_empty() || FleetSummary::of(fleet).reason == FleetReason::SecretWaiting.declaration().name {
        return None;
    }
    Some(format!(
        "To roll out only the new values of {}: kubectl opamp rollout rotate {}",
        names.join(", "),
        as_arguments(fleet)
    ))
}

pub(crate) fn render(fleets: &Listing<AgentFleet>, unmatched: &Listing<Agent>) -> Page {
    let mut page = Page::default();
    let header = ["NAMESPACE", "FLEET", "STATE", "REVISION", "AGENTS", "CONNECTED", "HEALTHY", "UP-TO-DATE", "FAILED"];
    let lines = table(header, fleets.objects.iter().map(row));
    let is_empty = fleets.objects.is_empty() && fleets.skipped.is_empty();
    page.styled(BOLD, if is_empty { "No fleets found." } else { &lines[0] });
    for (fleet, line) in fleets.objects.iter().zip(&lines[1..]) {
        page.styled(FleetSummary::of(fleet).health.style(), line);
        details(fleet).iter().for_each(|detail| page.line(format!("  {detail}")));
    }
    if let Some(example) = unmatched.objects.first() {
        let agents = count(unmatched.objects.len(), "agent");
        page.styled(YELLOW, format!("{agents} without a fleet: kubectl opamp explain agent {}", as_arguments(example)));
    }
    for object in fleets.skipped.iter().chain(&unmatched.skipped) {
        page.styled(RED, object.to_string());
    }
    page
}

fn row(fleet: &AgentFleet) -> [String; 9] {
    let (summary, status) = (FleetSummary::of(fleet), fleet.status.clone().unwrap_or_default());
    let agents = status.agents.clone().unwrap_or_default();
    [
        fleet.namespace().unwrap_or_default(),
        fleet.name_any(),
        if summary.health == FleetHealth::Ready { "Ready" } else { summary.reason }.into(),
        status.with_commit(status.current_revision.as_deref().unwrap_or("<none>")),
        agents.matched.to_string(),
        agents.connected.to_string(),
        agents.healthy.to_string(),
        agents.up_to_date.to_string(),
        agents.failed.to_string(),
    ]
}

fn details(fleet: &AgentFleet) -> Vec<String> {
    let (summary, status) = (FleetSummary::of(fleet), fleet.status.clone().unwrap_or_default());
    let mut lines: Vec<_> = failures(&status).map(|failure| format!("Failed: {failure}")).collect();
    lines.extend(status.warnings.iter().map(|warning| format!("Warning: {warning}")));
    lines.extend(rotation_notice(fleet));
    let is_untried = summary.reason == FleetReason::Untried.declaration().name;
    if summary.health != FleetHealth::Ready || is_untried || Freeze::of(fleet, Timestamp::now()).is_some() {
        lines.insert(0, summary.message);
    }
    if !summary.remedy.is_empty() {
        lines.push(format!("Next: {}", summary.remedy));
    }
    let (agents, namespace) = (status.agents.unwrap_or_default(), fleet.namespace().unwrap_or_default());
    if let Some(losing @ 1..) = agents.losing_data {
        let agents = format!("kubectl get agents -n {namespace} -l {FLEET_LABEL}={} -o wide", fleet.name_any());
        lines.push(format!("{losing} losing data: {agents}"));
    }
    if let Some(pending @ 1..) = agents.pending_approval {
        lines.push(format!("{pending} waiting for approval: kubectl opamp approve -n {namespace}"));
    }
    lines.extend(pin_notice(fleet));
    lines
}

pub(crate) fn pin_notice(fleet: &AgentFleet) -> Option<String> {
    let revision = fleet.spec.revision.as_ref()?;
    Some(format!(
        "Pinned to {revision}. Edits have no effect until: kubectl opamp rollout unpin {}",
        as_arguments(fleet)
    ))
}

/// Describes some of the agents that failed.
pub(crate) fn failures(status: &AgentFleetStatus) -> impl Iterator<Item = String> {
    status.failures.iter().take(SHOWN_FAILURES).map(|failure| {
        let host = failure.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
        format!("{}{host}: {}", failure.agent, failure.message)
    })
}

/// Returns a warning for commands that read or write the Agent objects of a fleet, if some members have none.
pub(crate) fn omitted_members(fleet: &AgentFleet) -> Option<String> {
    let counts = fleet.status.as_ref()?.agents.as_ref()?;
    let (missing, matched, name) = (counts.without_object?, counts.matched, fleet.name_any());
    Some(format!(
        "This command omits {missing} of the {matched} agents of fleet {name}. They have no Agent object, because of the \
         operator's --max-agents or --write-rate."
    ))
}
