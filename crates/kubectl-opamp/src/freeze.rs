//! `freeze` and `unfreeze`: set and remove the annotation that delays new rollouts.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use jiff::Timestamp;
use kube::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::AgentFleet,
    freeze::{FREEZE_ANNOTATION, Freeze},
    rollout::RolloutPhase,
};
use serde_json::json;

use crate::{
    cluster::{Cluster, as_arguments, list_with_skipped, patch},
    listing::Listing,
    terminal::{count, note, report, say},
};

#[derive(clap::Args)]
pub(crate) struct FreezeArguments {
    /// The end: a date such as 2027-01-02, which means 00:00 UTC, or a time such as 2027-01-02T08:00:00+01:00.
    #[arg(long, value_name = "TIME", value_parser = future_time)]
    pub until: Timestamp,
    #[command(flatten)]
    pub fleets: FleetNames,
}

#[derive(clap::Args)]
pub(crate) struct FleetNames {
    /// The names of the fleets. Default: all fleets of the namespace, or of the cluster with -A.
    fleets: Vec<String>,
}

fn future_time(text: &str) -> Result<Timestamp> {
    let Freeze::Until(end) = Freeze::parse(text) else {
        bail!("use the format 2027-01-02 or 2027-01-02T08:00:00+01:00")
    };
    ensure!(end > Timestamp::now(), "{end} is in the past");
    Ok(end)
}

/// Without `until`, ends the freeze.
pub(crate) async fn run(names: &FleetNames, until: Option<Timestamp>, cluster: &Cluster<'_>) -> Result<ExitCode> {
    // Another team may have a fleet with the same name.
    let api = if names.fleets.is_empty() { cluster.requested() } else { cluster.writable()? };
    let Listing::<AgentFleet> { objects: mut fleets, skipped } = list_with_skipped(&api, "").await?;
    skipped.iter().for_each(|object| note(&object.to_string()));
    fleets.retain(|fleet| names.fleets.is_empty() || names.fleets.contains(&fleet.name_any()));
    for name in &names.fleets {
        ensure!(fleets.iter().any(|fleet| fleet.name_any() == *name), "fleet {name} not found; check -n");
    }
    ensure!(!fleets.is_empty(), "found no fleet; use -n or -A");
    let change = json!({"metadata": {"annotations": {FREEZE_ANNOTATION: until.map(|end| end.to_string())}}});
    let done = until.map_or_else(|| "unfrozen".into(), |end| format!("frozen until {end}"));
    let mut failed = if names.fleets.is_empty() { skipped.len() } else { 0 };
    for fleet in &fleets {
        let title = format!("{}/{}", fleet.namespace().unwrap_or_default(), fleet.name_any());
        if let Some(Freeze::Until(end)) = until.and_then(|until| Freeze::of(fleet, until))
            && names.fleets.is_empty()
        {
            say(&format!("{title} stays frozen until {end}; to shorten its freeze, name the fleet"))?;
            continue;
        }
        if let Err(error) = patch::<AgentFleet>(&cluster.beside(fleet), &fleet.name_any(), |_| Ok(change.clone())).await
        {
            failed += 1;
            report(&error.context(title));
            continue;
        }
        say(&format!("{title} {done}"))?;
        if until.is_some() && fleet.rollout_phase() == RolloutPhase::Progressing {
            note(&format!("Its rollout goes on. To stop it: kubectl opamp rollout abort {}", as_arguments(fleet)));
        }
    }
    ensure!(failed == 0, "could not change {}", count(failed, "fleet"));
    Ok(ExitCode::SUCCESS)
}
