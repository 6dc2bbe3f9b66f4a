//! Decides what an edit and a command ask for, and whether a pause or a freeze lets them act now.

use jiff::Timestamp;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::AgentFleet,
    freeze::Freeze,
    rollout::{
        ROLLOUT_ANNOTATION, RolloutCommand, RolloutPace, RolloutPhase, RolloutStatus, RolloutTrigger, RolloutVerb,
    },
};

use super::{
    history::{self, short},
    transitions::Rollout,
};

/// What the spec asks for.
pub(super) enum Edit {
    /// The current revision, instead of the update.
    ReturnToCurrent,
    /// A revision that was completed earlier.
    Back(RolloutPace),
    /// Any other revision.
    Forward,
}

/// Returns whether the planner has not acted on the revision that the spec asks for.
pub(super) fn has_new_content(wanted: &str, rollout: &Rollout<'_>) -> bool {
    if !rollout.has_begun() {
        return true;
    }
    let is_set_aside = rollout.state.internal.set_aside.as_deref() == Some(short(wanted));
    short(wanted) != rollout.update() && !is_set_aside
}

/// Returns what to do now about the revision that the spec asks for.
pub(super) fn due_edit(fleet: &AgentFleet, wanted: &str, rollout: &Rollout<'_>, now: Timestamp) -> Option<Edit> {
    if !has_new_content(wanted, rollout) {
        return None;
    }
    if rollout.status.current_revision.as_deref() == Some(short(wanted)) {
        return Some(Edit::ReturnToCurrent);
    }
    if fleet.spec.rollout.paused {
        return None;
    }
    let is_pinned = fleet.spec.revision.is_some();
    // What has worked before may not work now, so only an explicit undo skips the first agent.
    if history::is_previous(&rollout.status, wanted) {
        return Some(Edit::Back(if is_pinned { RolloutPace::AtOnce } else { RolloutPace::Quick }));
    }
    if is_pinned && history::is_completed(&rollout.status, wanted) {
        return Some(Edit::Back(RolloutPace::Stepwise));
    }
    if Freeze::of(fleet, now).is_some() {
        return None;
    }
    Some(Edit::Forward)
}

/// Why a command has no effect now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Obstacle {
    /// The last rollout is completed.
    NoRollout,
    /// The rollout is rolled back already.
    RolledBack,
    /// All agents are offered the update already.
    AtOnce,
    /// Secrets have changed since the abort. The update has old values, and no agent has tried the new ones.
    NewValues,
    /// The rollout is not in the step that the command names.
    OtherStep,
    /// Agents have the update, and a rotation would replace it.
    Progressing,
    /// `spec.rollout.paused` is true.
    Paused,
    /// The command would start an attempt during a freeze.
    Frozen(Freeze),
}

/// Checks whether a command for this attempt can act now. Each command changes the rollout so that it cannot act again.
pub fn check_command(
    verb: RolloutVerb,
    fleet: &AgentFleet,
    rollout: &RolloutStatus,
    now: Timestamp,
) -> Result<(), Obstacle> {
    let has_failed_revision_aside = rollout.internal.set_aside.is_some() && fleet.spec.revision.is_none();
    let is_rolled_back = rollout.phase == RolloutPhase::RolledBack;
    // Without a rotation, only an aborted edit with other values of its Secrets is set aside.
    let has_new_values = rollout.internal.set_aside.is_some() && rollout.internal.trigger != RolloutTrigger::Rotate;
    match (verb, rollout.phase) {
        (RolloutVerb::Rotate, RolloutPhase::Progressing) if rollout.step > 0 => return Err(Obstacle::Progressing),
        (RolloutVerb::Rotate, _) => {}
        (RolloutVerb::Retry, RolloutPhase::Completed) if has_failed_revision_aside => {}
        (_, RolloutPhase::Completed) => return Err(Obstacle::NoRollout),
        (RolloutVerb::Abort | RolloutVerb::Continue(_), RolloutPhase::RolledBack) => return Err(Obstacle::RolledBack),
        (RolloutVerb::Abort, _) => return Ok(()),
        (RolloutVerb::Continue(step), _) if step != rollout.step => return Err(Obstacle::OtherStep),
        (RolloutVerb::Promote, _) if has_new_values => return Err(Obstacle::NewValues),
        (RolloutVerb::Promote, _) if rollout.pace == RolloutPace::AtOnce && !is_rolled_back => {
            return Err(Obstacle::AtOnce);
        }
        (RolloutVerb::Continue(_) | RolloutVerb::Promote | RolloutVerb::Retry, _) => {}
    }
    if fleet.spec.rollout.paused {
        return Err(Obstacle::Paused);
    }
    // A freeze must not keep a new password from the agents, so it does not delay a rotation.
    let starts_attempt = verb == RolloutVerb::Retry || verb == RolloutVerb::Promote && is_rolled_back;
    match Freeze::of(fleet, now) {
        Some(freeze) if starts_attempt => Err(Obstacle::Frozen(freeze)),
        Some(_) | None => Ok(()),
    }
}

/// Returns the command in the fleet's annotation, if it names this attempt and can act now.
#[must_use]
pub fn due_command(fleet: &AgentFleet, rollout: &RolloutStatus, now: Timestamp) -> Option<RolloutVerb> {
    let RolloutCommand { verb, attempt } = fleet.annotations().get(ROLLOUT_ANNOTATION)?.parse().ok()?;
    if attempt != rollout.attempt {
        return None;
    }
    check_command(verb, fleet, rollout, now).ok()?;
    Some(verb)
}

/// Returns the command that the next plan for a fleet carries out.
#[must_use]
pub fn pending_command(fleet: &AgentFleet, now: Timestamp) -> Option<RolloutVerb> {
    due_command(fleet, fleet.status.as_ref()?.rollout.as_ref()?, now)
}
