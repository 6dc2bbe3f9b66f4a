//! A command acts once, and only on the attempt that it names.

use kube_core::ResourceExt as _;
use opamp_operator_api::{
    condition::ConditionStatus::False,
    freeze::FREEZE_ANNOTATION,
    reasons::FleetReason::{
        Completed, FailedInOtherFleets, Frozen, Paused, RolledBack, RollingOut, RolloutAborted, RolloutHalted,
    },
    rollout::RolloutVerb::{Abort, Continue, Promote, Retry, Rotate},
};
use serde_json::json;

use super::fleet::ScriptedFleet;
use crate::{
    fleets::history_secret::FleetHistory,
    rollout::{history, shared_edit::Hold},
};

#[test]
fn promotion_of_an_aborted_edit_sends_neither_old_nor_untried_values() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.command(Abort).run(10);
    fleet.edit("second+1").run(10);
    assert_eq!((fleet.command(Promote).run(600), fleet.having("first").len()), (RolloutAborted, 20));
}

#[test]
fn abort_holds_if_the_secret_has_changed_before_it() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.fleet.spec.rollout.paused = true;
    fleet.edit("second+1").run(10);
    fleet.command(Abort).run(10);
    fleet.fleet.spec.rollout.paused = false;
    assert_eq!((fleet.run(600), fleet.received.get("second+1")), (RolloutAborted, None));
}

#[test]
fn abort_holds_after_a_rotation_has_failed() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.command(Abort).run(10);
    fleet.edit("second+wrong").rotated = Some("bad");
    fleet.command(Rotate).run(60);
    fleet.edit("second").rotated = None;
    assert_eq!((fleet.run(600), fleet.having("first").len()), (RolledBack, 20));
}

#[test]
fn aborted_password_does_not_hold_back_its_correction() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("first+typo").run(10);
    fleet.command(Abort).run(10);
    assert_eq!((fleet.edit("first+1").run(600), fleet.having("first+1").len()), (Completed, 20));
}

#[test]
fn old_promotion_does_not_apply_to_another_revision_with_the_same_number() {
    let mut before = ScriptedFleet::twenty();
    before.edit("second").run(10);
    before.command(Promote);
    let mut after = ScriptedFleet::twenty();
    after.fleet.metadata.annotations = before.fleet.metadata.annotations;
    assert_eq!((after.edit("bad").run(60), after.received["bad"].len()), (RolledBack, 1));
}

#[test]
fn retry_starts_one_attempt_although_its_annotation_stays() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(60);
    let first = fleet.rollout().attempt.clone();
    fleet.command(Retry).run(60);
    let second = fleet.rollout().attempt.clone();
    fleet.run(600);
    assert!(first != second && second == fleet.rollout().attempt);
}

#[test]
fn rotation_takes_the_steps_and_leaves_a_frozen_edit_waiting() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.fleet.annotations_mut().insert(FREEZE_ANNOTATION.into(), "2999-01-01".into());
    fleet.rotated = Some("first+new");
    assert_eq!(fleet.edit("second").run(10), Frozen);
    assert_eq!((fleet.command(Rotate).run(10), fleet.having("first+new").len()), (RollingOut, 1));
    assert_eq!((fleet.run(600), fleet.having("first+new").len()), (Frozen, 20));
}

#[test]
fn rotation_does_not_start_a_failed_edit_again() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(60);
    fleet.rotated = Some("first+new");
    assert_eq!((fleet.command(Rotate).run(600), fleet.having("first+new").len()), (RolledBack, 20));
    assert_eq!(fleet.edit("second").run(600), Completed);
}

#[test]
fn continue_starts_a_fleet_that_others_hold() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.hold =
        Some(Hold { object: "RemoteConfig base".into(), failed_in: vec!["core".into()], tried_in: Vec::new() });
    assert_eq!((fleet.edit("second").run(600), fleet.having("second").len()), (FailedInOtherFleets, 0));
    assert_eq!((fleet.command(Continue(0)).run(5), fleet.having("second").len()), (RollingOut, 1));
}

#[test]
fn frozen_fleet_does_not_try_a_shared_edit_that_the_others_have_left() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.other_fleets = 5;
    fleet.hold =
        Some(Hold { object: "RemoteConfig base".into(), failed_in: Vec::new(), tried_in: vec!["core".into()] });
    fleet.edit("bad").run(10);
    fleet.fleet.annotations_mut().insert(FREEZE_ANNOTATION.into(), "2999-01-01".into());
    fleet.edit("second").hold = None;
    assert_eq!((fleet.run(600), fleet.received.get("bad")), (Frozen, None));
}

#[test]
fn paused_fleet_says_how_many_agents_have_the_update() {
    let mut fleet = ScriptedFleet::with(20, &json!({"steps": [{"agents": "100%", "soak": "1h"}]}));
    fleet.edit("second").run(15);
    fleet.fleet.spec.rollout.paused = true;
    assert_eq!(fleet.run(5), Paused);
    assert!(
        fleet.message().contains("20 of 20 agents have it; 20 running it without a problem"),
        "{}",
        fleet.message()
    );
}

#[test]
fn fleet_is_ready_when_a_failed_edit_is_reverted_after_a_rotation() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(60);
    fleet.rotated = Some("first+new");
    fleet.command(Rotate).run(600);
    assert_eq!(fleet.edit("first+new").run(5), Completed);
}

#[test]
fn failed_rotation_ends_when_the_secret_has_its_previous_value_again() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.fleet.spec.revision = Some("first".into());
    fleet.rotated = Some("bad");
    assert_eq!(fleet.command(Rotate).run(60), RolledBack);
    fleet.rotated = None;
    assert_eq!(fleet.run(5), Completed);
}

#[test]
fn fleet_that_others_hold_can_rotate_its_secrets() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.hold =
        Some(Hold { object: "RemoteConfig base".into(), failed_in: vec!["core".into()], tried_in: Vec::new() });
    fleet.edit("second").run(10);
    assert_eq!(fleet.rollout().internal.failed_elsewhere.as_deref(), Some("RemoteConfig base"));
    fleet.rotated = Some("first+new");
    fleet.command(Rotate).run(5);
    fleet.hold = None;
    fleet.run(600);
    assert_eq!((fleet.having("first+new").len(), fleet.received.get("second")), (20, None));
}

#[test]
fn continue_that_finds_no_agents_for_the_next_step_waits_without_writes() {
    let mut fleet = ScriptedFleet::with(20, &json!({"failurePolicy": "Pause"}));
    fleet.edit("bad").run(60);
    fleet.set_connected(0..20, False);
    fleet.command(Continue(1)).run(10);
    let epoch = fleet.rollout().internal.epoch;
    assert_eq!((fleet.run(60), fleet.rollout().internal.epoch), (RolloutHalted, epoch));
}

#[test]
fn revision_stays_a_target_of_undo_if_an_edit_interrupts_the_way_back_from_it() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(600);
    fleet.edit("first").run(10);
    fleet.edit("third").run(600);
    assert_eq!(history::previous(fleet.status()).map(|record| &*record.hash), Some("second"));
}

#[test]
fn new_value_of_a_secret_does_not_start_an_aborted_edit() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.command(Abort).run(10);
    assert_eq!(fleet.edit("second+1").run(600), RolloutAborted);
    fleet.rotated = Some("first+1");
    fleet.command(Rotate).run(600);
    assert_eq!((fleet.edit("second+2").run(600), fleet.having("first+1").len()), (RolledBack, 20));
    assert_eq!((fleet.command(Retry).run(600), fleet.having("second+2").len()), (Completed, 20));
}

#[test]
fn retry_of_an_aborted_edit_has_the_present_values_of_its_secrets() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.command(Abort).run(10);
    fleet.edit("second+1").run(10);
    assert_eq!((fleet.command(Retry).run(600), fleet.having("second+1").len()), (Completed, 20));
}

#[test]
fn old_promotion_does_not_apply_to_the_same_edit_after_a_restore() {
    let [mut before, mut after] = [ScriptedFleet::twenty(), ScriptedFleet::twenty()];
    before.edit("bad").run(5);
    before.command(Promote);
    after.wait(3_600).fleet.metadata.annotations = before.fleet.metadata.annotations;
    assert_eq!((after.edit("bad").run(60), after.received["bad"].len()), (RolledBack, 1));
}

#[test]
fn restored_step_still_waits_for_an_agent_that_the_update_has_killed() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    let history = FleetHistory::of(fleet.status()).unwrap();
    fleet.forget(fleet.having("second")[0]);
    fleet.fleet.status = None;
    fleet.fleet.status = history.restore(&fleet.fleet, fleet.now);
    assert_eq!((fleet.run(900), fleet.having("first").len()), (RolledBack, 19));
}
