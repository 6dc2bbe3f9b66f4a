//! What a freeze delays, and what still works.

use jiff::SignedDuration;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    freeze::FREEZE_ANNOTATION,
    reasons::FleetReason::{Completed, Frozen, RolledBack, RollingOut, RolloutAborted},
    rollout::RolloutVerb::{Abort, Promote, Retry},
};
use serde_json::json;

use super::fleet::ScriptedFleet;

const DAY: i64 = 86_400;

fn freeze(fleet: &mut ScriptedFleet) -> &mut ScriptedFleet {
    let end = fleet.now + SignedDuration::from_secs(DAY);
    fleet.fleet.annotations_mut().insert(FREEZE_ANNOTATION.into(), end.to_string());
    fleet
}

#[test]
fn change_waits_for_the_end_of_the_freeze_while_new_agents_get_the_current_revision() {
    let mut fleet = ScriptedFleet::twenty();
    assert_eq!(freeze(&mut fleet).run(5), Completed);
    fleet.edit("second").join();
    assert_eq!((fleet.wait(DAY - 15).run(5), fleet.having("first").len()), (Frozen, 21));
    assert_eq!((fleet.run(10), fleet.having("second").len()), (RollingOut, 1));
}

#[test]
fn invalid_freeze_has_no_end_and_also_delays_the_first_revision() {
    let mut fleet = ScriptedFleet::new(3, &json!({}));
    fleet.fleet.annotations_mut().insert(FREEZE_ANNOTATION.into(), "soon".into());
    fleet.edit("first").wait(1_000 * DAY).reconcile();
    assert_eq!((fleet.reason, &fleet.status().update_revision), (Frozen, &None));
}

#[test]
fn running_rollout_ends_while_the_next_change_waits() {
    for (running, reason, result) in [("second", Frozen, "second"), ("bad", RolledBack, "first")] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit(running).run(10);
        assert_eq!((freeze(&mut fleet).edit("third").run(600), fleet.having(result).len()), (reason, 20));
    }
}

#[test]
fn abort_works_during_a_freeze_but_another_attempt_waits() {
    for verb in [Retry, Promote] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit("second").run(10);
        assert_eq!(freeze(&mut fleet).command(Abort).run(5), RolloutAborted);
        assert_eq!(fleet.command(verb).run(60), RolloutAborted);
        assert_eq!(fleet.wait(DAY).run(600), Completed);
    }
}

#[test]
fn undo_works_during_a_freeze_but_the_undone_change_waits() {
    for (revision, pin, expected) in [("second", None, 20), ("first", Some("first"), 20), ("first", None, 0)] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit("second").run(600);
        fleet.edit("third").run(600);
        fleet.fleet.spec.revision = pin.map(Into::into);
        freeze(&mut fleet).edit(revision).run(600);
        assert_eq!(fleet.having(revision).len(), expected, "{revision}, {pin:?}");
        fleet.fleet.spec.revision = None;
        fleet.edit("third").run(600);
        assert_eq!(fleet.having(revision).len(), expected, "{revision}, {pin:?}, then the change again");
    }
}
