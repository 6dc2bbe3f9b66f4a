//! Bugs that users have reported in other projects: argoproj/argo-rollouts, open-cluster-management-io/ocm,
//! fluxcd/flagger, rancher/fleet, elastic/kibana and elastic/elastic-agent. Each name contains the number of the issue.
//! The test `argo_2117_…` needs an API server, so it is with the tests of the controllers.

use opamp_operator_api::{
    condition::ConditionStatus::{False, True},
    reasons::FleetReason::{AgentsFailed, Completed, Paused, RolledBack, RollingOut, RolloutAborted, RolloutHalted},
    rollout::RolloutVerb::{Abort, Continue, Retry},
};
use serde_json::json;

use super::fleet::{ScriptedFleet, refused};
use crate::rollout::progress::OfferProgress;

#[test]
fn argo_4696_operator_upgrade_starts_no_attempt() {
    let mut fleet = ScriptedFleet::twenty();
    let old =
        serde_json::from_value(json!({"phase": "Completed", "internal": {"epoch": 3, "threshold": "All"}})).unwrap();
    fleet.fleet.status.as_mut().unwrap().rollout = old;
    fleet.leading_since = fleet.wait(60).now;
    assert_eq!(fleet.plan().status, *fleet.status());
}

#[test]
fn argo_1292_abort_without_a_rollout_has_no_effect() {
    let mut fleet = ScriptedFleet::twenty();
    assert_eq!(fleet.command(Abort).plan().status, *fleet.status());
    assert_eq!(fleet.edit("second").run(300), Completed, "nor does it affect the next attempt");
}

#[test]
fn argo_3120_retry_after_abort_completes() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(60);
    assert_eq!((fleet.command(Abort).run(60), fleet.having("first").len()), (RolloutAborted, 20));
    assert_eq!((fleet.command(Retry).run(10), fleet.rollout().step), (RollingOut, 1));
    assert_eq!(fleet.run(300), Completed);
}

#[test]
fn argo_995_unhealthy_current_revision_does_not_block_its_fix() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.set_healthy(0..20, False);
    assert_eq!(fleet.edit("second").run(300), Completed);
}

#[test]
fn argo_3843_long_pause_does_not_fail_the_step() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.fleet.spec.rollout.paused = true;
    assert_eq!(fleet.wait(86_400).run(10), Paused);
    // The agent must soak again, so only the timer of the step could stop the rollout.
    fleet.set_healthy(0..20, False);
    fleet.set_healthy(0..20, True);
    fleet.fleet.spec.rollout.paused = false;
    assert_eq!(fleet.run(300), Completed);
}

#[test]
fn argo_1624_completed_rollout_is_never_rolled_back() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(300);
    fleet.set_healthy(0..20, False);
    assert_eq!(fleet.wait(86_400).run(10), Completed);
    fleet.agent(3).progress = refused(fleet.now);
    assert_eq!((fleet.run(10), fleet.having("second").len()), (AgentsFailed, 20));
}

#[test]
fn argo_261_continue_accepts_the_failures_that_halted_the_rollout() {
    let mut fleet = ScriptedFleet::with(20, &json!({"failurePolicy": "Pause"}));
    fleet.edit("second").run(10);
    fleet.agent(fleet.having("second")[0]).progress = refused(fleet.now);
    assert_eq!((fleet.run(60), fleet.having("second").len()), (RolloutHalted, 1));
    assert_eq!((fleet.command(Continue(1)).run(100), fleet.rollout().step), (RollingOut, 4));
    fleet.having("second").into_iter().take(2).for_each(|agent| fleet.agent(agent).progress = refused(fleet.now));
    assert_eq!(fleet.run(5), RolloutHalted, "further failures count");
}

#[test]
fn ocm_1201_soak_starts_with_the_offer() {
    let mut fleet = ScriptedFleet::twenty();
    // The replica offers the update five minutes after the step has begun.
    for seconds in [0, 1, 300] {
        fleet.edit("second").wait(seconds).reconcile();
    }
    fleet.serve();
    assert_eq!(fleet.plan().status.rollout.unwrap().agents.pending, 1);
    assert_eq!((fleet.run(25), fleet.rollout().step), (RollingOut, 1));
    assert_eq!(fleet.plan().deadline, Some(fleet.clone().wait(5).now));
    assert_eq!((fleet.run(5), fleet.rollout().step), (RollingOut, 3));
}

#[test]
fn ocm_327_rollout_stops_when_max_failures_is_exceeded() {
    for (failures, expected) in [(1, Completed), (2, RolledBack)] {
        let mut fleet = ScriptedFleet::with(100, &json!({}));
        fleet.edit("second").run(110);
        let updated = fleet.having("second");
        assert_eq!(updated.len(), 50);
        updated[..failures].iter().for_each(|agent| fleet.agent(*agent).progress = refused(fleet.now));
        assert_eq!(fleet.run(200), expected, "2 % of 50 is 1");
    }
}

#[test]
fn flagger_30_new_revision_starts_at_the_first_step() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(110);
    fleet.edit("third").run(10);
    assert_eq!(["first", "second", "third"].map(|revision| fleet.having(revision).len()), [19, 0, 1]);
}

#[test]
fn flagger_989_failed_read_of_an_input_changes_nothing() {
    let mut fleet = ScriptedFleet::twenty();
    let before = fleet.status().clone();
    fleet.wanted = None;
    fleet.run(60);
    fleet.edit("first").run(60);
    assert_eq!(*fleet.status(), before);
}

#[test]
fn rancher_fleet_594_offline_agents_do_not_block_the_rollout() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.set_connected(0..6, False);
    assert_eq!((fleet.edit("second").run(300), fleet.having("second").len()), (Completed, 14));
}

#[test]
fn rancher_fleet_3829_no_further_agent_is_updated_before_the_first_verdict() {
    let mut fleet = ScriptedFleet::with(100, &json!({}));
    for _ in 0..20 {
        fleet.edit("bad").wait(30).reconcile();
        fleet.serve();
    }
    assert_eq!((fleet.run(5), fleet.received["bad"].len()), (RolledBack, 1));
}

#[test]
fn kibana_146018_agent_that_was_offline_is_updated_on_its_return() {
    let mut fleet = ScriptedFleet::with(2, &json!({}));
    fleet.set_connected([1], False);
    assert_eq!(fleet.edit("second").run(40), Completed, "the other steps add no agent");
    fleet.wait(86_400).set_connected([1], True);
    assert_eq!((fleet.run(5), fleet.having("second").len()), (Completed, 2));
}

#[test]
fn elastic_agent_3827_failure_after_a_reported_success_counts_and_is_kept() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(30);
    let canary = fleet.having("second")[0];
    fleet.agent(canary).progress = refused(fleet.now);
    assert_eq!((fleet.run(60), &fleet.agents[canary].progress), (RolledBack, &OfferProgress::Applied));
    assert_eq!(fleet.status().failures[0].message, "unknown exporter");
    assert_eq!(fleet.status().agents.as_ref().unwrap().failed, 1);
}
