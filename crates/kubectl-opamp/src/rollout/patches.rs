//! The patches that control a rollout. The operator ignores a command that does not apply, so the plugin refuses it
//! with a reason.

use anyhow::{Context as _, Result, bail, ensure};
use jiff::Timestamp;
use kube::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, RevisionOutcome},
    freeze::Freeze,
    rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutPhase, RolloutStatus, RolloutVerb},
};
use opamp_operator_core::rollout::requests::{self, Obstacle, check_command};
use serde_json::{Value, json};

use crate::{
    cluster::as_arguments,
    diff::{kept_revision, previous_revision},
};

pub(super) fn rollout_of(fleet: &AgentFleet) -> RolloutStatus {
    fleet.status.as_ref().and_then(|status| status.rollout.clone()).unwrap_or_default()
}

pub(super) fn annotate(verb: RolloutVerb, fleet: &AgentFleet) -> Result<Value> {
    Ok(json!({"metadata": {"annotations": {ROLLOUT_ANNOTATION: command(verb, fleet)?.to_string()}}}))
}

pub(super) fn continue_step(fleet: &AgentFleet) -> Result<Value> {
    annotate(RolloutVerb::Continue(rollout_of(fleet).step), fleet)
}

/// Returns the command that the operator has yet to carry out. An annotation does not change `metadata.generation`.
pub(super) fn pending_command(fleet: &AgentFleet) -> Option<RolloutCommand> {
    Some(rollout_of(fleet).command(requests::pending_command(fleet, Timestamp::now())?))
}

fn command(verb: RolloutVerb, fleet: &AgentFleet) -> Result<RolloutCommand> {
    let rollout = rollout_of(fleet);
    if let Err(obstacle) = check_command(verb, fleet, &rollout, Timestamp::now()) {
        bail!(explain(obstacle, fleet));
    }
    let has_waiting_secrets = fleet.status.as_ref().is_some_and(|status| !status.waiting_secrets.is_empty());
    ensure!(
        verb != RolloutVerb::Rotate || has_waiting_secrets,
        "no Secret waits in fleet {}: its agents are offered the present values",
        fleet.name_any()
    );
    Ok(rollout.command(verb))
}

fn explain(obstacle: Obstacle, fleet: &AgentFleet) -> String {
    let name = fleet.name_any();
    let run = |command| format!("kubectl opamp {command} {}", as_arguments(fleet));
    match obstacle {
        Obstacle::NoRollout => format!("fleet {name} has no rollout in progress; see: {}", run("rollout history")),
        Obstacle::RolledBack => {
            format!("fleet {name} is already rolled back; to start again: {}", run("rollout retry"))
        }
        Obstacle::AtOnce => format!("fleet {name} already offers the update to all agents"),
        Obstacle::NewValues => {
            format!("Secrets of fleet {name} have changed since the abort; first run: {}", run("rollout retry"))
        }
        Obstacle::OtherStep => format!("fleet {name} has passed that step"),
        Obstacle::Progressing => {
            format!("fleet {name} has a rollout in progress; wait for its end, or first run: {}", run("rollout abort"))
        }
        Obstacle::Paused => format!("the rollout is paused; first run: {}", run("rollout resume")),
        Obstacle::Frozen(freeze) => format!("{freeze}; first run: {}", run("unfreeze")),
    }
}

pub(super) fn undo(revision: Option<&str>, fleet: &AgentFleet) -> Result<Value> {
    let current = fleet.status.as_ref().and_then(|status| status.current_revision.as_deref());
    let revision = match (revision, &fleet.spec.revision) {
        (Some(revision), _) => Some(kept_revision(revision, fleet)?),
        // A repeated command would move all agents back by one more revision, at once.
        (None, Some(pinned)) => bail!(
            "fleet {} is already pinned to {pinned}; to choose another revision, add --to-revision",
            fleet.name_any()
        ),
        (None, None) if rollout_of(fleet).phase == RolloutPhase::Completed => previous_revision(fleet),
        (None, None) => current,
    };
    let revision =
        revision.with_context(|| format!("fleet {} keeps no earlier completed revision", fleet.name_any()))?;
    if Some(revision) != current {
        ensure!(!fleet.spec.rollout.paused, explain(Obstacle::Paused, fleet));
        let mut records = fleet.status.iter().flat_map(|status| &status.revisions);
        let is_completed = records.any(|it| it.hash.starts_with(revision) && it.outcome == RevisionOutcome::Completed);
        if !is_completed && let Some(freeze) = Freeze::of(fleet, Timestamp::now()) {
            bail!(explain(Obstacle::Frozen(freeze), fleet));
        }
    }
    Ok(json!({"spec": {"revision": revision}}))
}
