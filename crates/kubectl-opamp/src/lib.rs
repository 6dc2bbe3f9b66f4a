//! `kubectl opamp`: inspects and manages fleets. It talks only to the API server, with the user's permissions.
//!
//! Each command has a module. It reads objects through [`cluster`], and a pure function turns them into a
//! [`terminal::Page`]. Only [`terminal`] writes output, because text from agents must be escaped.

mod approve;
mod cluster;
mod diff;
mod enroll;
mod explain;
mod forwarding;
mod freeze;
mod listing;
mod plan;
mod restart;
mod rollout;
mod status;
mod table;
mod terminal;
mod ui;
mod validate;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::cluster::{Cluster, ClusterArguments};

/// The exit code if a command cannot do its work. With 1, a command reports a fault or a difference.
const EXIT_ERROR: u8 = 2;

#[derive(Parser)]
#[command(version, about, bin_name = "kubectl opamp")]
struct PluginArguments {
    #[command(subcommand)]
    command: PluginCommand,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(Subcommand)]
enum PluginCommand {
    /// Show all fleets, their problems, and what to do next. Exits with 1 if a fleet has a problem.
    Status(status::StatusArguments),
    /// Open the live page. -n names the namespace of the operator; the default is opamp-system.
    Ui(ui::UiArguments),
    /// Follow and control the rollout of a fleet.
    #[command(subcommand)]
    Rollout(rollout::RolloutSubcommand),
    /// Begin no new rollout before a time. Running rollouts, rollbacks and undo still work.
    Freeze(freeze::FreezeArguments),
    /// End a freeze now.
    Unfreeze(freeze::FleetNames),
    /// Check manifests without a cluster. Exits with 1 if they contain errors.
    Validate(validate::ValidateArguments),
    /// Show what applying manifests would do to the agents. Changes nothing. Exits with 1 if something would fail.
    Plan(plan::PlanArguments),
    /// Explain the state of an object.
    #[command(subcommand)]
    Explain(explain::ExplainCommand),
    /// Print the configuration with which a collector joins a fleet.
    Enroll(enroll::EnrollArguments),
    /// Compare two revisions. Exits with 1 if they differ.
    Diff(diff::DiffArguments),
    /// Approve agents, or list the agents that wait for approval.
    Approve(approve::ApproveArguments),
    /// Restart agents, or all agents of a fleet over a period.
    Restart(restart::RestartArguments),
}

/// Runs the command in the arguments of the process.
pub async fn run() -> ExitCode {
    // If the process contains two providers, rustls cannot choose one by itself.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    Box::pin(dispatch(PluginArguments::parse())).await.unwrap_or_else(|error| {
        terminal::report(&error);
        ExitCode::from(EXIT_ERROR)
    })
}

async fn dispatch(PluginArguments { command, cluster }: PluginArguments) -> anyhow::Result<ExitCode> {
    let connect = Cluster::connect(&cluster);
    match command {
        PluginCommand::Status(arguments) => status::run(&arguments, &connect.await?).await,
        PluginCommand::Ui(arguments) => ui::run(&arguments, &connect.await?).await,
        PluginCommand::Rollout(command) => rollout::run(&command, &connect.await?).await,
        PluginCommand::Freeze(it) => freeze::run(&it.fleets, Some(it.until), &connect.await?).await,
        PluginCommand::Unfreeze(fleets) => freeze::run(&fleets, None, &connect.await?).await,
        PluginCommand::Validate(arguments) => validate::run(&arguments, cluster.namespace.as_deref()),
        PluginCommand::Plan(arguments) => plan::run(&arguments, &cluster).await,
        PluginCommand::Explain(command) => explain::run(&command, &connect.await?).await,
        PluginCommand::Enroll(arguments) => enroll::run(&arguments, &connect.await?).await,
        PluginCommand::Diff(arguments) => diff::run(&arguments, &connect.await?).await,
        PluginCommand::Restart(arguments) => restart::run(&arguments, &connect.await?).await,
        PluginCommand::Approve(arguments) => approve::run(&arguments, &connect.await?).await,
    }
}

#[cfg(test)]
mod tests;
