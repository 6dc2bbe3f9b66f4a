//! Describes the forecast of a fleet in a few lines.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use jiff::Timestamp;
use kube::ResourceExt as _;
use opamp::text::shorten;
use opamp_operator_api::{freeze::Freeze, rollout::RolloutPhase};
use opamp_operator_core::forecast::{FleetEdit, FleetForecast, PredictedResult, ReceivingAgent};

use super::{
    differences::differences,
    report::{FleetSection, PlanVerdict},
};
use crate::{
    cluster::attributes,
    status::{FleetHealth, FleetSummary, pin_notice},
    terminal::{count, table},
    validate::report::ValidationReport,
};

/// The number of agents that a line names.
const SHOWN_AGENTS: usize = 3;
/// The number of different failures of a fleet. A template can fail differently for each agent.
const SHOWN_CAUSES: usize = 10;
/// Maximum length of an attribute in bytes.
const ATTRIBUTE_LIMIT: usize = 80;

pub(super) fn describe(
    edit: &FleetEdit,
    forecast: &FleetForecast<'_>,
    validation: &ValidationReport,
    now: Timestamp,
) -> FleetSection {
    let current = edit.after.status.as_ref().and_then(|status| status.current_revision.as_deref());
    let absent = if edit.before.is_some() { "<none>" } else { "new fleet" };
    let current = current.unwrap_or(absent);
    let mut title = format!("{}/{}   {current}", edit.after.namespace().unwrap_or_default(), edit.after.name_any());
    let phase = forecast.status.rollout.as_ref().map(|rollout| rollout.phase);
    let is_stopped = matches!(phase, Some(RolloutPhase::Halted | RolloutPhase::RolledBack));
    if let Some(update) = forecast.status.update_revision.as_ref().filter(|update| *update != current && !is_stopped) {
        title = format!("{title} → {}", if forecast.has_placeholders { "a new revision" } else { update });
    }
    let mut lines: Vec<_> = forecast.faults.iter().map(|fault| format!("error: {fault}")).collect();
    let warnings = warnings(forecast, validation);
    lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(state(edit, forecast, now));
    lines
        .extend(is_stopped.then(|| "the stopped rollout stays stopped until its content changes, or you retry".into()));
    for hash in &forecast.assumed {
        lines.push(format!("revision {hash} is a Secret that you cannot read; the plan assumes that it has the content of the objects in the cluster"));
    }
    lines.extend(effects(forecast));
    lines.extend(steps(edit, forecast));
    lines.extend(failures(forecast));
    lines.extend(forecast.revisions.iter().flat_map(|revisions| differences(revisions, &forecast.receivers)));
    let verdict = if forecast.fails() {
        PlanVerdict::Fails
    } else if warnings.is_empty() {
        PlanVerdict::Works
    } else {
        PlanVerdict::Warns
    };
    FleetSection { verdict, title, lines, agents: agent_table(edit, forecast) }
}

/// Returns the warnings that the validation has not shown. It shows only those of the RemoteConfigs in the files.
fn warnings(forecast: &FleetForecast<'_>, validation: &ValidationReport) -> Vec<String> {
    let mut warnings = forecast.losses.clone();
    for warning in &forecast.warnings {
        let message = format!("RemoteConfig {}: {}", warning.remote_config, warning.message);
        if validation.diagnostics.iter().all(|diagnostic| diagnostic.message != message) {
            warnings.push(warning.to_string());
        }
    }
    warnings
}

fn state(edit: &FleetEdit, forecast: &FleetForecast<'_>, now: Timestamp) -> Vec<String> {
    let summary = edit.before.iter().map(FleetSummary::of).filter(|summary| summary.health != FleetHealth::Ready);
    let mut lines: Vec<_> = summary.map(|summary| format!("the fleet is not ready now: {}", summary.reason)).collect();
    let pause = edit.after.spec.rollout.paused.then(|| "the rollout is paused".into());
    for cause in pause.into_iter().chain(Freeze::of(&edit.after, now).map(|freeze| freeze.to_string())) {
        lines.push(if forecast.is_delayed { format!("the change waits: {cause}") } else { cause });
    }
    lines.extend(pin_notice(&edit.after));
    if edit.before.as_ref().is_some_and(|it| it.spec.enrollment.approval != edit.after.spec.enrollment.approval) {
        lines.push("enrollment.approval changes; the plan does not show which agents gain or lose access".into());
    }
    lines
}

/// Returns a text such as `1 agent gets` or `2 agents get`.
fn agents_do(number: usize, verb: &str) -> String {
    format!("{} {verb}{}", count(number, "agent"), if number == 1 { "s" } else { "" })
}

fn effects(forecast: &FleetForecast<'_>) -> Vec<String> {
    let offered = || forecast.receivers.iter().filter(|agent| agent.result <= PredictedResult::Unchecked);
    let files = offered().filter(|agent| agent.gets_files).count();
    let kept = match forecast.members - files {
        1 => "1 keeps its own".into(),
        others => format!("{others} keep theirs"),
    };
    let restart = if files > 0 { "; each collector restarts its pipelines" } else { "" };
    let mut lines = vec![format!("{} a new configuration, {kept}{restart}", agents_do(files, "get"))];
    for (number, what) in [
        (offered().count() - files, "only new settings or software"),
        (offered().filter(|agent| !agent.is_connected).count(), "the change later: offline now"),
        (forecast.immediate, "an existing revision of this fleet at once, without steps"),
    ] {
        lines.extend((number > 0).then(|| format!("{} {what}", agents_do(number, "get"))));
    }
    for (moves, verb, direction) in [(&forecast.joining, "join", "from"), (&forecast.leaving, "leave", "for")] {
        for (fleet, number) in moves {
            let fleet = fleet.as_ref().map_or_else(|| "no fleet".into(), ToString::to_string);
            lines.push(format!("{} {direction} {fleet}", agents_do(*number, verb)));
        }
    }
    lines
        .extend(forecast.rotated.iter().map(|it| format!("a new value in {it} reaches agents at once, without steps")));
    lines
}

fn steps(edit: &FleetEdit, forecast: &FleetForecast<'_>) -> Option<String> {
    let steps = forecast.steps.as_ref()?;
    let Some((first, later)) = steps.split_first() else {
        return Some("the rollout waits: too few connected agents can get it".into());
    };
    let chosen: Vec<_> = forecast.receivers.iter().filter(|agent| first.agents.contains(&agent.uid)).collect();
    // The order depends on the UID of the fleet, and on the hash of the revision.
    let names = if edit.before.is_none() || forecast.has_placeholders || chosen.is_empty() {
        String::new()
    } else {
        format!(" ({})", names(&chosen))
    };
    let sizes: Vec<_> = later.iter().map(|step| step.agents.len().to_string()).collect();
    let sizes = if sizes.is_empty() { String::new() } else { format!(", then {}", sizes.join(", ")) };
    let time = match steps.iter().map(|step| step.duration).sum::<Option<Duration>>() {
        Some(total) => format!("about {} min if all is well", total.as_secs().div_ceil(60).max(1)),
        None => "a step waits until you continue".into(),
    };
    let step = if later.is_empty() { "only" } else { "first" };
    Some(format!("{step} step: {}{names}{sizes}; {time}", count(first.agents.len(), "agent")))
}

fn failures(forecast: &FleetForecast<'_>) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for agent in &forecast.receivers {
        let keys = ["service.name", "service.version"]
            .into_iter()
            .filter(|_| matches!(agent.result, PredictedResult::Lacks(_)));
        let build: Vec<_> = keys.filter_map(|key| attribute(agent, key)).collect();
        groups.entry((&agent.result, build.join(" "))).or_default().push(agent);
    }
    let mut lines = groups.iter().filter_map(|((result, build), agents)| {
        let (number, names) = (agents.len(), names(agents));
        Some(match result {
            PredictedResult::Offered => return None,
            PredictedResult::Unchecked => format!("the components of {} are unknown: {names}", count(number, "agent")),
            PredictedResult::Lacks(component) => {
                format!("{} {component} ({build}): {names}", agents_do(number, "lack"))
            }
            PredictedResult::Fails(why) => format!("{} cannot get it ({names}): {why}", count(number, "agent")),
        })
    });
    let mut shown: Vec<_> = lines.by_ref().take(SHOWN_CAUSES).collect();
    shown.extend(lines.next().map(|_| "… more agents fail; --agents lists them".into()));
    shown
}

fn attribute(agent: &ReceivingAgent<'_>, key: &str) -> Option<String> {
    attributes(agent.object).get(key).map(|value| shorten(value, ATTRIBUTE_LIMIT))
}

fn names(agents: &[&ReceivingAgent<'_>]) -> String {
    let names = agents.iter().map(|agent| attribute(agent, "host.name").unwrap_or_else(|| agent.uid.to_string()));
    names.take(SHOWN_AGENTS).chain((agents.len() > SHOWN_AGENTS).then(|| "…".into())).collect::<Vec<_>>().join(", ")
}

fn agent_table(edit: &FleetEdit, forecast: &FleetForecast<'_>) -> Vec<String> {
    let mut first_steps = HashMap::new();
    for (number, step) in (1_usize..).zip(forecast.steps.iter().flatten()).filter(|_| edit.before.is_some()) {
        for uid in &step.agents {
            first_steps.entry(uid).or_insert(number);
        }
    }
    let rows = forecast.receivers.iter().map(|agent| {
        let result = match &agent.result {
            PredictedResult::Offered | PredictedResult::Unchecked => "receives".into(),
            PredictedResult::Lacks(component) => format!("lacks {component}"),
            PredictedResult::Fails(why) => format!("fails: {why}"),
        };
        let unknown = if agent.is_connected { "-" } else { "offline" };
        let step = first_steps.get(&agent.uid).map_or_else(|| unknown.into(), ToString::to_string);
        [agent.uid.to_string(), step, attribute(agent, "host.name").unwrap_or_else(|| "-".into()), result]
    });
    if forecast.receivers.is_empty() { Vec::new() } else { table(["AGENT", "STEP", "HOST", "RESULT"], rows) }
}
