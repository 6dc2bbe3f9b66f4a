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
    annotate(RolloutVerb::Continue(rollout_of(fleet).step_number()), fleet)
}

/// Returns the command that the operator has yet to carry out. An annotation does not change `metadata.generation`.
pub(super) fn pending_command(fleet: &AgentFleet) -> Option<RolloutCommand> {
    let annotated: RolloutCommand = fleet.annotations().get(ROLLOUT_ANNOTATION)?.parse().ok()?;
    command(annotated.verb, fleet).ok().filter(|possible| *possible == annotated)
}

fn command(verb: RolloutVerb, fleet: &AgentFleet) -> Result<RolloutCommand> {
    use RolloutPhase::{Completed, Halted, Progressing, RolledBack};
    let (rollout, name) = (rollout_of(fleet), fleet.name_any());
    match (rollout.phase, verb) {
        (Completed, _) => {
            bail!("fleet {name} has no rollout in progress; see: kubectl opamp rollout history {}", as_arguments(fleet))
        }
        (RolledBack, RolloutVerb::Abort | RolloutVerb::Continue(_)) => {
            bail!(
                "fleet {name} is already rolled back; to start again: kubectl opamp rollout retry {}",
                as_arguments(fleet)
            )
        }
        (Progressing | Halted, RolloutVerb::Promote) if rollout.at_once => {
            bail!("fleet {name} already offers the update to all agents")
        }
        (_, RolloutVerb::Continue(step)) if step != rollout.step_number() => {
            bail!("fleet {name} has passed step {step}")
        }
        (_, RolloutVerb::Abort) => {}
        (_, RolloutVerb::Continue(_) | RolloutVerb::Promote | RolloutVerb::Retry) => ensure_not_paused(fleet)?,
    }
    if verb.starts_attempt(rollout.phase) {
        ensure_not_frozen(fleet)?;
    }
    Ok(RolloutCommand { verb, attempt: rollout.attempt })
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
        ensure_not_paused(fleet)?;
        let mut records = fleet.status.iter().flat_map(|status| &status.revisions);
        if !records.any(|it| it.hash.starts_with(revision) && it.outcome == RevisionOutcome::Completed) {
            ensure_not_frozen(fleet)?;
        }
    }
    Ok(json!({"spec": {"revision": revision}}))
}

fn ensure_not_paused(fleet: &AgentFleet) -> Result<()> {
    ensure!(
        !fleet.spec.rollout.paused,
        "the rollout is paused; first run: kubectl opamp rollout resume {}",
        as_arguments(fleet)
    );
    Ok(())
}

fn ensure_not_frozen(fleet: &AgentFleet) -> Result<()> {
    let Some(freeze) = Freeze::of(fleet, Timestamp::now()) else { return Ok(()) };
    bail!("{freeze}; first run: kubectl opamp unfreeze {}", as_arguments(fleet))
}
