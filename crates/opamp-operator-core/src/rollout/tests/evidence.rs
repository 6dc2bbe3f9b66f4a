//! A revision is good only if an agent has shown it, and only the last good revision excuses an agent.

use jiff::SignedDuration;
use opamp::offers::OfferKind;
use opamp_operator_api::{
    agent_fleet::RevisionOutcome,
    condition::ConditionStatus::{False, True},
    reasons::{
        AgentReason,
        FleetReason::{
            AgentsFailed, Completed, PackagesNotAccepted, RolledBack, RollingOut, RolloutAborted, RolloutHalted,
            Untried,
        },
    },
    rollout::RolloutVerb::{Abort, Continue, Promote},
};
use serde_json::json;

use super::fleet::{ScriptedFleet, refused};
use crate::{
    agent_facts::{Delivery, SelectedBy},
    rollout::progress::OfferProgress,
};

fn outcome(fleet: &ScriptedFleet) -> RevisionOutcome {
    fleet.status().revisions[0].outcome
}

#[test]
fn agent_that_a_bad_edit_has_made_unhealthy_does_not_excuse_the_next_one() {
    for (policy, expected) in [("Rollback", RolledBack), ("Pause", RolloutHalted)] {
        let mut fleet = ScriptedFleet::with(1, &json!({"failurePolicy": policy}));
        assert_eq!(fleet.edit("sick-1").run(620), expected);
        assert_eq!(fleet.edit("sick-2").run(620), expected, "{policy}");
    }
}

#[test]
fn edit_of_a_failing_first_revision_does_not_make_the_fleet_ready() {
    let mut fleet = ScriptedFleet::new(1, &json!({}));
    assert_eq!(fleet.edit("sick-1").run(620), RolloutHalted);
    assert_eq!(fleet.edit("sick-2").run(620), RolloutHalted);
}

#[test]
fn first_members_of_a_fleet_get_its_untried_revision_at_once_and_decide_about_it() {
    for (revision, reason, expected) in
        [("first", Completed, RevisionOutcome::Completed), ("sick", AgentsFailed, RevisionOutcome::Untried)]
    {
        let mut fleet = ScriptedFleet::new(0, &json!({}));
        assert_eq!((fleet.edit(revision).run(15), outcome(&fleet)), (Untried, RevisionOutcome::Untried));
        (0..3).for_each(|_| fleet.join());
        assert_eq!((fleet.run(10), fleet.having(revision).len(), outcome(&fleet)), (reason, 3, expected));
    }
}

#[test]
fn members_that_arrive_after_an_edit_get_the_last_good_revision_and_then_the_steps() {
    let mut fleet = ScriptedFleet::with(1, &json!({}));
    fleet.forget(0);
    assert_eq!(fleet.edit("bad").run(60), Untried);
    (0..20).for_each(|_| fleet.join());
    assert_eq!((fleet.run(30), fleet.received["bad"].len(), fleet.having("first").len()), (RolledBack, 1, 20));
}

#[test]
fn agents_that_join_during_the_first_step_are_not_part_of_it() {
    let mut fleet = ScriptedFleet::with(1, &json!({}));
    fleet.edit("second").run(10);
    (0..40).for_each(|_| fleet.join());
    assert_eq!((fleet.run(10), fleet.having("second")), (RollingOut, vec![0]));
}

#[test]
fn previous_revision_that_no_longer_works_is_rolled_back_after_one_agent() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(300);
    fleet.edit("first").run(10);
    let [canary] = fleet.having("first")[..] else { panic!("one agent tries it") };
    fleet.agent(canary).progress = refused(fleet.now);
    assert_eq!((fleet.run(5), fleet.having("second").len()), (RolledBack, 20));
}

#[test]
fn undo_reaches_all_agents_at_once() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(300);
    fleet.fleet.spec.revision = Some("first".into());
    fleet.edit("first").run(5);
    assert_eq!(fleet.having("first").len(), 20);
}

#[test]
fn offline_member_takes_no_share_of_the_tolerated_failures() {
    let mut fleet = ScriptedFleet::with(5, &json!({"maxFailures": 1, "steps": [{"agents": "100%", "soak": "30s"}]}));
    fleet.set_connected([4], False);
    fleet.edit("second").run(10);
    fleet.agent(0).progress = refused(fleet.now);
    fleet.run(60);
    assert_eq!(outcome(&fleet), RevisionOutcome::Completed);
    fleet.set_connected([4], True);
    assert_eq!(fleet.run(10), Completed);
}

#[test]
fn download_fails_only_after_it_has_stood_still_for_the_deadline() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    let canary = fleet.having("second")[0];
    fleet.agent(canary).progress = OfferProgress::Applying;
    fleet.agent(canary).prerequisites[OfferKind::Packages] = Some(AgentReason::Downloading);
    for percent in 1..=10 {
        let now = fleet.now + SignedDuration::from_secs(1);
        fleet.agent(canary).revision.as_mut().unwrap().record_download(percent, now);
        assert_eq!(fleet.run(595), RollingOut, "{percent} %");
    }
    assert_eq!(fleet.run(10), RolledBack);
    assert!(fleet.message().starts_with("the download of a package stands at 10%"), "{}", fleet.message());
}

#[test]
fn agent_that_stopped_polling_before_the_update_is_replaced_and_fails_nothing() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    let canary = fleet.having("second")[0];
    fleet.poll(canary);
    fleet.agent(canary).progress = OfferProgress::Unanswered;
    fleet.agent(canary).revision.as_mut().unwrap().delivery = Delivery::Awaited;
    // Three intervals of 30 s.
    assert_eq!((fleet.run(85), fleet.having("second").len()), (RollingOut, 1));
    assert_eq!((fleet.run(5), fleet.having("second").len()), (RollingOut, 1));
    assert_ne!(fleet.having("second"), [canary], "it must not get the update as well if it returns");
    assert_eq!(fleet.run(300), Completed);
}

#[test]
fn silence_passes_no_step_before_a_dead_connection_would_have_been_noticed() {
    let mut fleet =
        ScriptedFleet::with(2, &json!({"progressDeadline": "5s", "steps": [{"agents": 1}, {"agents": "100%"}]}));
    fleet.edit("second").run(10);
    let canary = fleet.having("second")[0];
    fleet.agent(canary).progress = OfferProgress::Unanswered;
    // The server closes such a connection after 30 s + 20 s.
    assert_eq!((fleet.run(50), fleet.having("second").len()), (RollingOut, 1));
    assert_eq!(fleet.run(300), Completed);
}

#[test]
fn continue_does_not_send_an_untried_revision_to_all_later_members() {
    let mut fleet = ScriptedFleet::with(1, &json!({}));
    fleet.forget(0);
    fleet.edit("bad").run(10);
    fleet.command(Continue(0)).run(10);
    (0..20).for_each(|_| fleet.join());
    assert_eq!((fleet.run(30), fleet.received["bad"].len()), (RolledBack, 1));
}

#[test]
fn edit_after_the_promotion_of_an_untried_revision_still_takes_its_steps() {
    let mut fleet = ScriptedFleet::with(1, &json!({}));
    fleet.forget(0);
    fleet.edit("second").run(10);
    fleet.command(Promote).run(10);
    fleet.edit("bad").run(10);
    (0..20).for_each(|_| fleet.join());
    assert_eq!((fleet.run(30), fleet.received["bad"].len()), (RolledBack, 1));
}

#[test]
fn fleet_whose_members_accept_no_packages_is_not_ready_with_one() {
    let mut fleet = ScriptedFleet::with(3, &json!({"maxFailures": 1}));
    for (number, expected) in [(0, (Completed, 2)), (1, (PackagesNotAccepted, 1))] {
        fleet.agent(number).prerequisites[OfferKind::Packages] = Some(AgentReason::PackagesUnsupported);
        assert_eq!((fleet.run(5), fleet.status().agents.as_ref().unwrap().up_to_date), expected);
    }
}

#[test]
fn rollback_skips_a_promoted_revision_that_has_never_worked() {
    let mut fleet = ScriptedFleet::with(3, &json!({}));
    fleet.set_connected(0..3, False);
    fleet.edit("bad").run(70);
    assert_eq!(fleet.command(Promote).run(10), Untried);
    fleet.set_connected(0..3, True);
    assert_eq!(fleet.run(10), AgentsFailed);
    assert_eq!((fleet.edit("badder").run(30), fleet.having("first").len()), (RolledBack, 3));
}

#[test]
fn aborted_return_from_a_promoted_revision_does_not_go_further_back() {
    let mut fleet = ScriptedFleet::with(3, &json!({}));
    fleet.edit("second").run(300);
    fleet.set_connected(0..3, False);
    fleet.edit("promoted").run(70);
    fleet.command(Promote).run(10);
    fleet.edit("second").run(10);
    assert_eq!(fleet.command(Abort).run(10), RolloutAborted);
    assert_eq!(fleet.status().current_revision.as_deref(), Some("promoted"));
}

#[test]
fn member_that_a_promoted_revision_does_not_affect_cannot_make_it_good() {
    let mut fleet = ScriptedFleet::with(3, &json!({}));
    fleet.unaffected.insert(2);
    fleet.set_connected(0..2, False);
    fleet.edit("sick").run(70);
    assert_eq!(fleet.command(Promote).run(3_600), Untried);
    assert!(fleet.message().ends_with("new members get it at once"), "{}", fleet.message());
    fleet.set_connected(0..2, True);
    fleet.run(10);
    assert_eq!(fleet.having("sick").len(), 3, "a user has promoted it");
    assert_eq!((fleet.edit("bad").run(30), fleet.having("first").len()), (RolledBack, 3));
}

#[test]
fn promoted_revision_is_completed_when_an_affected_member_runs_it() {
    let mut fleet = ScriptedFleet::with(3, &json!({}));
    fleet.unaffected.insert(2);
    fleet.set_connected(0..2, False);
    fleet.edit("second").run(70);
    fleet.command(Promote).run(3_600);
    fleet.set_connected([0], True);
    assert_eq!((fleet.run(60), outcome(&fleet)), (Completed, RevisionOutcome::Completed));
}

#[test]
fn member_that_waits_for_approval_does_not_hold_a_promotion() {
    let mut fleet = ScriptedFleet::with(3, &json!({}));
    fleet.unaffected.insert(2);
    fleet.agent(2).is_pending = true;
    fleet.set_connected(0..2, False);
    fleet.edit("second").run(70);
    fleet.command(Promote).run(10);
    assert_eq!(fleet.status().current_revision.as_deref(), Some("second"));
}

#[test]
fn first_step_prefers_the_agent_that_gets_most_of_the_update() {
    for number in [3, 11] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.gets_packages_too = Some(number);
        fleet.edit("second").run(10);
        assert_eq!(fleet.having("second"), [number]);
    }
}

#[test]
fn agent_counts_in_a_step_that_has_selected_its_former_attributes() {
    let steps = json!([{"selector": {"matchAttributes": {"ring": "0"}}, "soak": "30s"}, {"agents": "100%"}]);
    let mut fleet = ScriptedFleet::with(5, &json!({"steps": steps}));
    fleet.edit("second").run(10);
    let attributes = fleet.agents[1].attributes.clone();
    let canary = fleet.agent(0);
    canary.attributes = attributes;
    canary.selected_by = SelectedBy::FormerAttributes;

    fleet.members.clone_from(&fleet.agents);
    fleet.reconcile();
    assert_eq!((fleet.rollout().agents.given, fleet.status().agents.as_ref().unwrap().up_to_date), (1, 5));
}
