//! Shows the progress of a rollout, and the revisions of a fleet.

use std::cmp::Ordering;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    condition::{ConditionType, find},
    data_check::DataFlowResult,
    rollout::{RolloutCounts, RolloutPace, RolloutPhase, RolloutStatus},
};

use super::patches::{pending_command, rollout_of};
use crate::{
    diff::short,
    status::{FleetHealth, FleetSummary, failures, pin_notice, rotation_notice},
    terminal::{BOLD, GREEN, PLAIN, Page, RED, YELLOW, table},
};

const BAR_WIDTH: usize = 50;

/// Without `now`, omits the age of the step.
pub(super) fn progress(fleet: &AgentFleet, now: Option<Timestamp>) -> Page {
    let (summary, rollout, status) =
        (FleetSummary::of(fleet), rollout_of(fleet), fleet.status.clone().unwrap_or_default());
    let [current, update] = [&status.current_revision, &status.update_revision]
        .map(|it| status.with_commit(it.as_deref().unwrap_or("<none>")));
    let revisions = if current == update { current } else { format!("{current} → {update}") };
    let (mut page, style, namespace) = (Page::default(), summary.health.style(), fleet.namespace().unwrap_or_default());
    page.styled(style.bold(), format!("{namespace}/{}   {revisions}   {}", fleet.name_any(), summary.reason));
    page.line("");
    if let RolloutCounts { affected: affected @ 1.., given, succeeded, pending, soaking, failed, .. } = rollout.agents {
        page.styled(style, format!("  {}  {given} of {affected} agents", bar(&rollout.agents)));
        let soaking = if soaking > 0 { format!(" ({soaking} run it, and wait for the soak)") } else { String::new() };
        page.line(format!("  █ {succeeded} succeeded   ▒ {pending} pending{soaking}   ✖ {failed} failed"));
        page.line("");
        add_steps(&mut page, fleet, &rollout, now);
        page.line("");
    }
    if let Some([cause, extent]) = data_loss(&rollout, &status) {
        page.styled(RED, cause);
        page.line(extent);
    } else {
        failures(&status).for_each(|failure| page.styled(RED, format!("Failed: {failure}")));
    }
    // While the steps run, the message repeats the numbers above.
    if summary.health != FleetHealth::InProgress || !summary.remedy.is_empty() {
        page.line(summary.message);
    }
    match pending_command(fleet) {
        Some(command) => page.line(format!("Waiting for the operator to carry out {command}.")),
        None if summary.remedy.is_empty() => {}
        None => page.line(format!("Next: {}", summary.remedy)),
    }
    if let Some(notice) = rotation_notice(fleet) {
        page.styled(YELLOW, notice);
    }
    if let Some(notice) = pin_notice(fleet) {
        page.styled(YELLOW, notice);
    }
    page
}

/// Returns whether a change that has lost data was rolled back a moment ago, and its agents are still on their way back.
pub(super) fn is_recovering(fleet: &AgentFleet, now: Timestamp) -> bool {
    /// A collector restarts and delivers within seconds.
    const RECOVERY: SignedDuration = SignedDuration::from_secs(30);
    let Some(status) = &fleet.status else { return false };
    let is_recent = rolled_back_for_data_at(status).is_some_and(|time| now.duration_since(time).abs() < RECOVERY);
    is_recent && !delivers_everywhere(status)
}

fn rolled_back_for_data_at(status: &AgentFleetStatus) -> Option<Timestamp> {
    let rollout = status.rollout.as_ref()?;
    let has_lost_data = rollout.data_flow.as_ref()?.result == DataFlowResult::Lost;
    if !has_lost_data || rollout.phase != RolloutPhase::RolledBack {
        return None;
    }
    Some(find(&status.conditions, ConditionType::Stalled)?.last_transition_time.0)
}

fn delivers_everywhere(status: &AgentFleetStatus) -> bool {
    status.agents.as_ref().is_some_and(|agents| agents.losing_data.is_none() && agents.up_to_date == agents.connected)
}

/// Tells of a change that has lost data: what it did, how far it got, and whether that is over.
fn data_loss(rollout: &RolloutStatus, status: &AgentFleetStatus) -> Option<[String; 2]> {
    let seconds = rolled_back_for_data_at(status)?.duration_since(rollout.started_at.as_ref()?.0).as_secs();
    let failure = status.failures.first()?;
    let name = failure.host.as_ref().unwrap_or(&failure.agent);
    let RolloutCounts { given, affected, .. } = rollout.agents;
    let (were, deliver) = if given == 1 { ("was", "delivers") } else { ("were", "deliver") };
    let recovery = if delivers_everywhere(status) {
        format!(", and {deliver} again")
    } else {
        "; the data does not flow everywhere yet".into()
    };
    Some([
        format!("✖ Rolled back after {seconds} s: on {name}, {}.", failure.message),
        format!("  {given} of {affected} agents {were} affected{recovery}."),
    ])
}

/// Rounds up, so that one failed agent among thousands is visible. The largest part makes room for this.
pub(super) fn bar(counts: &RolloutCounts) -> String {
    let parts = [counts.succeeded, counts.pending, counts.failed, counts.affected - counts.given];
    let parts = parts.map(|part| usize::try_from(part).unwrap_or_default());
    let total = parts.iter().sum::<usize>().max(1);
    let mut widths = parts.map(|part| (part * BAR_WIDTH).div_ceil(total));
    let excess = widths.iter().sum::<usize>().saturating_sub(BAR_WIDTH);
    if let Some(largest) = widths.iter_mut().max() {
        *largest -= excess;
    }
    ["█", "▒", "✖", "·"].iter().zip(widths).map(|(symbol, width)| symbol.repeat(width)).collect()
}

fn add_steps(page: &mut Page, fleet: &AgentFleet, rollout: &RolloutStatus, now: Option<Timestamp>) {
    let age =
        now.zip(rollout.step_started_at.as_ref()).map(|(now, start)| now.duration_since(start.0).as_secs().max(0));
    let age = age.map(|seconds| format!("for {:#}", SignedDuration::from_secs(seconds))).unwrap_or_default();
    let (mut styles, mut rows) = (vec![BOLD], Vec::new());
    for (number, step) in (1_usize..).zip(fleet.spec.rollout.steps_at(rollout.pace).iter()) {
        let (style, mark, remark) = match (number.cmp(&rollout.step), rollout.phase) {
            (Ordering::Less, _) if rollout.pace == RolloutPace::AtOnce => (PLAIN, '-', ""),
            (Ordering::Less, _) | (_, RolloutPhase::Completed) => (GREEN, '✔', ""),
            (Ordering::Equal, RolloutPhase::Progressing) => (YELLOW, '▶', &*age),
            (Ordering::Equal, RolloutPhase::Halted | RolloutPhase::RolledBack) => (RED, '✖', "stopped"),
            (Ordering::Greater, _) => (PLAIN, '·', ""),
        };
        let agents = match &step.agents {
            Some(IntOrString::Int(count)) => count.to_string(),
            Some(IntOrString::String(share)) => share.clone(),
            None => "selector".into(),
        };
        styles.push(style);
        rows.push([format!("  {mark} {number}"), agents, step.soak.clone().unwrap_or_default(), remark.into()]);
    }
    let lines = table(["  STEP", "AGENTS", "SOAK", ""], rows.into_iter());
    styles.into_iter().zip(lines).for_each(|(style, line)| page.styled(style, line));
}

pub(super) fn history(fleet: &AgentFleet) -> Page {
    let status = fleet.status.clone().unwrap_or_default();
    let update = status.update_revision.filter(|update| Some(update) != status.current_revision.as_ref());
    let roles = [("current", &status.current_revision), ("update", &update), ("pinned", &fleet.spec.revision)];
    let rows = status.revisions.iter().map(|record| {
        let hash = short(&record.hash);
        let roles: Vec<_> = roles.iter().filter(|(_, it)| it.as_deref() == Some(hash)).map(|(role, _)| *role).collect();
        let commit = record.commit.clone().unwrap_or_default();
        [hash.into(), record.created_at.0.to_string(), format!("{:?}", record.outcome), roles.join(","), commit]
    });
    Page::from_iter(table(["REVISION", "CREATED", "OUTCOME", "ROLE", "COMMIT"], rows))
}
