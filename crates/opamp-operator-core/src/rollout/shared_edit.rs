//! Lets only a few fleets try an edit of an object that many fleets name.
//!
//! Each fleet would stop a bad edit at its first agent, but 200 fleets have 200 first agents. So the edit starts in five
//! of them. The others follow as soon as it has passed its first step in one.

use std::collections::BTreeSet;

use opamp_operator_api::{
    agent_fleet::AgentFleetStatus,
    reasons::FleetReason,
    rollout::{RolloutPace, RolloutPhase, RolloutStatus, RolloutTrigger},
};

use super::history;
use crate::revisions::revision::InputVersion;

/// How many fleets may try an edit before it has succeeded anywhere. More than one, because a fleet can fail for its own
/// reasons.
const MAX_TRIALS: usize = 5;

/// A fleet, and the versions of the objects in its revisions.
#[derive(Clone, Copy, Debug)]
pub struct SharingFleet<'a> {
    /// The name of the fleet.
    pub name: &'a str,
    /// Its status.
    pub status: &'a AgentFleetStatus,
    /// The objects in its current revision.
    pub current: Option<&'a BTreeSet<InputVersion>>,
    /// The objects in its update revision.
    pub update: &'a BTreeSet<InputVersion>,
    /// Whether the leader has let it begin its first step, although its status does not show that yet.
    pub is_starting: bool,
}

/// Why a fleet must not begin its first step yet.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Hold {
    /// The kind and the name of the edited object.
    pub object: String,
    /// The fleets in which the edit has failed.
    pub failed_in: Vec<String>,
    /// The fleets that are still trying it.
    pub tried_in: Vec<String>,
}

impl Hold {
    /// Returns the reason of `Ready`.
    #[must_use]
    pub fn reason(&self) -> FleetReason {
        if self.tried_in.is_empty() { FleetReason::FailedInOtherFleets } else { FleetReason::WaitingForOtherFleets }
    }
}

/// What one fleet says about an edit.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Trial {
    Succeeded,
    Failed,
    Running,
    /// It has not tried the edit on an agent that could show a fault. Empty, offline, paused and frozen fleets stay in this state.
    NotBegun,
}

/// Returns whether a fleet may ever have to wait, if its namespace has this many other fleets.
#[must_use]
pub fn may_be_held(other_fleets: usize) -> bool {
    other_fleets >= MAX_TRIALS
}

/// Returns why a fleet must wait for the `others` of its namespace.
#[must_use]
pub fn hold(fleet: &SharingFleet<'_>, others: &[SharingFleet<'_>]) -> Option<Hold> {
    let protocol = &fleet.status.rollout.as_ref()?.internal;
    if protocol.trigger != RolloutTrigger::Edit {
        return None;
    }
    let mut edits = fleet.update.iter().filter(|version| !fleet.runs(version));
    edits.find_map(|edit| {
        let hold = trials_without_success(edit, others)?;
        let are_places_taken = hold.failed_in.len() + hold.tried_in.len() >= MAX_TRIALS;
        // A user who undoes the edit in a fleet where it has failed does not want the next fleet to try it.
        let has_failed = protocol.failed_elsewhere.as_ref() == Some(&edit.object);
        (are_places_taken || has_failed).then_some(hold)
    })
}

/// Returns `None` if the edit has succeeded in a fleet.
fn trials_without_success(edit: &InputVersion, others: &[SharingFleet<'_>]) -> Option<Hold> {
    let mut hold = Hold { object: edit.object.clone(), failed_in: Vec::new(), tried_in: Vec::new() };
    for other in others {
        match other.trial(edit) {
            Trial::Succeeded => return None,
            Trial::Failed => hold.failed_in.push(other.name.into()),
            Trial::Running => hold.tried_in.push(other.name.into()),
            Trial::NotBegun => {}
        }
    }
    Some(hold)
}

impl SharingFleet<'_> {
    /// Returns whether the version is part of a current revision that has run.
    fn runs(&self, version: &InputVersion) -> bool {
        history::good_revision(self.status).is_some() && self.current.is_some_and(|current| current.contains(version))
    }

    fn trial(&self, edit: &InputVersion) -> Trial {
        let trial = self.own_trial(edit);
        // Agents that were unhealthy before pass a step whatever the edit does to their health.
        let is_all_unhealthy = self.status.agents.as_ref().is_some_and(|it| it.healthy == 0 && it.unhealthy > Some(0));
        if trial == Trial::Succeeded && is_all_unhealthy { Trial::NotBegun } else { trial }
    }

    fn own_trial(&self, edit: &InputVersion) -> Trial {
        let Some(rollout) = &self.status.rollout else { return Trial::NotBegun };
        // A rollout also completes if the edit changes nothing for the members of the fleet.
        let has_changed_nothing = rollout.phase == RolloutPhase::Completed && rollout.agents.succeeded == 0;
        if self.runs(edit) && !has_changed_nothing {
            return Trial::Succeeded;
        }
        if !self.update.contains(edit) {
            return Trial::NotBegun;
        }
        let has_stopped = matches!(rollout.phase, RolloutPhase::RolledBack | RolloutPhase::Halted);
        if has_stopped && rollout.step > 0 {
            return Trial::Failed;
        }
        if rollout.phase != RolloutPhase::Progressing {
            return Trial::NotBegun;
        }
        if has_passed_first_step(rollout) {
            return Trial::Succeeded;
        }
        let has_reached_agent = rollout.step > 0 && rollout.agents.given > 0;
        // A retry keeps the place of the attempt that has failed.
        let has_place = self.is_starting || rollout.internal.trigger == RolloutTrigger::Retry;
        if has_reached_agent || has_place { Trial::Running } else { Trial::NotBegun }
    }
}

fn has_passed_first_step(rollout: &RolloutStatus) -> bool {
    if rollout.accepted_failures > 0 {
        return false;
    }
    if rollout.step > 1 && rollout.pace != RolloutPace::AtOnce {
        return true;
    }
    // A manual step waits for a user, who must not hold other fleets.
    rollout.agents.succeeded > 0 && rollout.agents.succeeded == rollout.agents.given
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::{agent_fleet::AgentCounts, remote_config::TemplateMode};
    use serde_json::{Value, json};

    use super::*;
    use crate::{fixtures::revision, revisions::revision::ContentOrigin};

    /// Returns the reason with which a fleet waits for others whose rollouts of the same edit are in these states.
    fn reason_beside(rollouts: &[&Value]) -> Option<FleetReason> {
        reason_of(&json!({"phase": "Progressing"}), rollouts)
    }

    fn inputs(body: &'static str) -> BTreeSet<InputVersion> {
        revision(body, ContentOrigin::Inline, TemplateMode::Disabled).input_versions()
    }

    fn edited_object() -> String {
        inputs("new").pop_first().unwrap().object
    }

    fn reason_of(own: &Value, rollouts: &[&Value]) -> Option<FleetReason> {
        let [old, new] = ["old", "new"].map(inputs);
        let status = |rollout: &Value| {
            let agents = AgentCounts { unhealthy: rollout["unhealthy"].as_i64(), ..AgentCounts::default() };
            serde_json::from_value(json!({"currentRevision": "old", "rollout": rollout, "agents": agents})).unwrap()
        };
        let own: AgentFleetStatus = status(own);
        let others: Vec<AgentFleetStatus> = rollouts.iter().copied().map(status).collect();
        let sharing =
            |status| SharingFleet { name: "a", status, current: Some(&old), update: &new, is_starting: false };
        Some(hold(&sharing(&own), &others.iter().map(sharing).collect::<Vec<_>>())?.reason())
    }

    #[test]
    fn fleet_stays_held_after_a_user_has_undone_the_edit_where_it_failed() {
        let held = json!({"phase": "Progressing", "internal": {"epoch": 1, "threshold": "0x0", "failedElsewhere": edited_object()}});
        assert_eq!(reason_of(&held, &[]), Some(FleetReason::FailedInOtherFleets));
        assert_eq!(reason_of(&held, &[&json!({"phase": "Progressing", "step": 2})]), None);
    }

    #[test]
    fn fleet_waits_while_five_others_try_the_edit_or_have_failed_with_it() {
        let counts = json!({"affected": 9, "given": 1, "succeeded": 0, "pending": 1, "failed": 0});
        let trying = &json!({"phase": "Progressing", "step": 1, "agents": counts});
        let failed = &json!({"phase": "RolledBack", "step": 1});
        let passed = &json!({"phase": "Progressing", "step": 2});
        let passed_ill = &json!({"phase": "Progressing", "step": 2, "unhealthy": 1});
        let offline = &json!({"phase": "Progressing"});
        for (case, others, expected) in [
            ("a place is free", vec![trying; 4], None),
            ("all places are taken", vec![trying; 5], Some(FleetReason::WaitingForOtherFleets)),
            ("one still tries", vec![failed, failed, failed, failed, trying], Some(FleetReason::WaitingForOtherFleets)),
            ("all have failed", vec![failed; 5], Some(FleetReason::FailedInOtherFleets)),
            ("one has passed its first step", [vec![failed; 5], vec![passed]].concat(), None),
            (
                "only ill agents have passed",
                [vec![failed; 5], vec![passed_ill]].concat(),
                Some(FleetReason::FailedInOtherFleets),
            ),
            ("no agent has got it", vec![offline; 200], None),
        ] {
            assert_eq!(reason_beside(&others), expected, "{case}");
        }
    }
}
