//! `rollout`: follows and controls the rollout of a fleet. Each change is one patch that plain kubectl can also send.

mod follow;
mod patches;
#[cfg(test)]
mod tests;
mod view;

use std::process::ExitCode;

use anyhow::Result;
use opamp_operator_api::{agent_fleet::AgentFleet, rollout::RolloutVerb};
use serde_json::{Value, json};

use self::patches::{annotate, continue_step, undo};
use crate::{
    cluster::{Cluster, as_arguments, patch},
    status::pin_notice,
    terminal::{note, say},
};

/// Returns the merge patch for a fleet, or why the command does not apply.
type FleetPatch<'a> = &'a dyn Fn(&AgentFleet) -> Result<Value>;

#[derive(clap::Subcommand)]
pub(crate) enum RolloutSubcommand {
    /// Follow the rollout until it ends. Exits with 1 if the fleet does not become ready.
    Status(follow::FollowArguments),
    /// List the revisions that the fleet keeps.
    History(FleetArgument),
    /// Update no further agents, and start no new rollout.
    Pause(FleetArgument),
    /// End a pause.
    Resume(FleetArgument),
    /// Pass the current step, and accept its failures.
    Continue(FleetArgument),
    /// Update all agents now, without automatic rollback.
    Promote(FleetArgument),
    /// Return all agents to the current revision.
    Abort(FleetArgument),
    /// Start again at the first step.
    Retry(FleetArgument),
    /// Roll out only the new values of Secrets, in steps, although the fleet is frozen or pinned, or an edit has failed.
    Rotate(FleetArgument),
    /// Pin the fleet to the revision before the last change.
    Undo {
        /// The name of the fleet.
        fleet: String,
        /// Use this revision from the history.
        #[arg(long, value_name = "REVISION")]
        to_revision: Option<String>,
    },
    /// Remove the pin that undo has set, so that edits take effect again.
    Unpin(FleetArgument),
}

#[derive(clap::Args)]
pub(crate) struct FleetArgument {
    /// The name of the fleet.
    fleet: String,
}

pub(crate) async fn run(command: &RolloutSubcommand, cluster: &Cluster<'_>) -> Result<ExitCode> {
    use RolloutSubcommand::{Abort, Continue, History, Pause, Promote, Resume, Retry, Rotate, Status, Undo, Unpin};
    let (name, done, decide): (_, _, FleetPatch<'_>) = match command {
        Status(arguments) => return follow::run(arguments, cluster).await,
        History(it) => {
            view::history(&cluster.find_fleet(&it.fleet).await?).print()?;
            return Ok(ExitCode::SUCCESS);
        }
        Pause(it) => (&it.fleet, "paused", &|_| Ok(json!({"spec": {"rollout": {"paused": true}}}))),
        Resume(it) => (&it.fleet, "resumed", &|_| Ok(json!({"spec": {"rollout": {"paused": null}}}))),
        Continue(it) => (&it.fleet, "continued", &continue_step),
        Promote(it) => (&it.fleet, "promoted", &|fleet| annotate(RolloutVerb::Promote, fleet)),
        Abort(it) => (&it.fleet, "aborted", &|fleet| annotate(RolloutVerb::Abort, fleet)),
        Retry(it) => (&it.fleet, "retried", &|fleet| annotate(RolloutVerb::Retry, fleet)),
        Rotate(it) => (&it.fleet, "rotated", &|fleet| annotate(RolloutVerb::Rotate, fleet)),
        Undo { fleet, to_revision } => (fleet, "rolled back", &move |fleet| undo(to_revision.as_deref(), fleet)),
        Unpin(it) => (&it.fleet, "unpinned", &|_| Ok(json!({"spec": {"revision": null}}))),
    };
    let fleet = patch(&cluster.writable()?, name, decide).await?;
    say(&format!("agentfleet.opamp.dev/{name} {done}"))?;
    if let Some(notice) = pin_notice(&fleet) {
        note(&notice);
    }
    note(&format!("To see the result: kubectl opamp rollout status {}", as_arguments(&fleet)));
    Ok(ExitCode::SUCCESS)
}
