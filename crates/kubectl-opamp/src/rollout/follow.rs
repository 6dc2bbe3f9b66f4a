//! `rollout status`: redraws the view until the rollout ends.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, TryStreamExt as _};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use opamp_operator_api::{agent_fleet::AgentFleet, remote_config::RemoteConfig};
use tokio::time::timeout;

use super::{patches::pending_command, view};
use crate::{
    cluster::{Cluster, get, watch},
    listing::Listing,
    status::{FleetHealth, FleetSummary},
    terminal::{Page, YELLOW, is_interactive, note},
};

/// The view shows the age of the step in seconds.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub(crate) struct FollowArguments {
    /// The name of the fleet.
    fleet: String,
    /// With --watch=false, print the state once.
    #[arg(short, long, default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    watch: bool,
    /// How long to wait, such as 30m. Default: without a limit.
    #[arg(long, value_name = "DURATION")]
    timeout: Option<SignedDuration>,
}

pub(super) async fn run(arguments: &FollowArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let fleet = cluster.find_fleet(&arguments.fleet).await?;
    if !arguments.watch {
        view::progress(&fleet, Some(Timestamp::now())).print()?;
        return Ok(exit_code(&fleet).unwrap_or(ExitCode::SUCCESS));
    }
    let limit =
        arguments.timeout.filter(SignedDuration::is_positive).map_or(Duration::MAX, SignedDuration::unsigned_abs);
    timeout(limit, follow(&fleet, cluster)).await.unwrap_or_else(|_| {
        note("The rollout has not ended within the timeout.");
        Ok(ExitCode::FAILURE)
    })
}

async fn follow(fleet: &AgentFleet, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let (api, name, mut screen) = (cluster.beside(fleet), fleet.name_any(), Page::default());
    wait_for_edits(fleet, cluster, &mut screen).await?;
    let (mut fleet, mut last_error) = (get(&api, &name).await?, None);
    let mut changes = watch(&api, &format!("metadata.name={name}"));
    loop {
        // In a log, the clock would repeat the view every second.
        let mut page = view::progress(&fleet, is_interactive().then(Timestamp::now));
        if let Some(error) = &last_error {
            page.styled(YELLOW, format!("Retrying after an error: {error}"));
        }
        screen.redraw(page)?;
        if let Some(code) = exit_code(&fleet)
            && !view::is_recovering(&fleet, Timestamp::now())
        {
            return Ok(code);
        }
        match timeout(REDRAW_INTERVAL, changes.next()).await.ok().flatten() {
            Some(Ok(found)) => {
                fleet = only_fleet(found)?;
                last_error = None;
            }
            Some(Err(error)) => last_error = Some(error),
            None => {}
        }
    }
}

fn only_fleet(mut found: Listing<AgentFleet>) -> Result<AgentFleet> {
    if let Some(fleet) = found.skipped.pop() {
        bail!(fleet);
    }
    found.objects.pop().context("the fleet was deleted")
}

/// Right after `kubectl apply`, the fleet still shows the previous rollout. The operator updates the fleet before it
/// marks a RemoteConfig as observed.
async fn wait_for_edits(fleet: &AgentFleet, cluster: &Cluster<'_>, screen: &mut Page) -> Result<()> {
    let is_used = |name: &str| fleet.spec.remote_configs.iter().any(|entry| entry.name == name);
    let is_unobserved = |config: &RemoteConfig| {
        is_used(&config.name_any())
            && config.status.as_ref().map(|status| status.observed_generation) != config.metadata.generation
    };
    let mut changes = watch(&cluster.beside(fleet), "");
    while let Some(configs) = changes.try_next().await? {
        if let Some(config) = configs.skipped.into_iter().find(|config| is_used(&config.name)) {
            bail!(config);
        }
        let Some(edited) = configs.objects.into_iter().find(is_unobserved) else { break };
        let line = format!("Waiting for the operator to read RemoteConfig {}.", edited.name_any());
        screen.redraw(Page::from_iter([line]))?;
    }
    Ok(())
}

/// Returns `None` until the rollout has ended.
pub(super) fn exit_code(fleet: &AgentFleet) -> Option<ExitCode> {
    match FleetSummary::of(fleet).health {
        FleetHealth::Ready => Some(ExitCode::SUCCESS),
        FleetHealth::Faulty if pending_command(fleet).is_none() => Some(ExitCode::FAILURE),
        FleetHealth::Faulty | FleetHealth::InProgress => None,
    }
}
