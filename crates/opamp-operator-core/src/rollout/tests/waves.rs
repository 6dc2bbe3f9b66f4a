//! A step adds at most 10,000 agents at a time.

use std::sync::{Arc, LazyLock};

use jiff::SignedDuration;
use opamp::InstanceUid;
use opamp_operator_api::{
    condition::ConditionStatus,
    reasons::FleetReason::{Completed, Paused, RolledBack, RollingOut, RolloutHalted, WaitingForAgents},
    rollout::{FailurePolicy, RolloutPhase, RolloutVerb},
};
use serde_json::json;

use super::fleet::{ScriptedFleet, refused};
use crate::agent_facts::AgentFacts;

const AGENTS: usize = 21_000;

/// A fleet whose last step has just begun, after a canary has succeeded.
static AFTER_FIRST_WAVE: LazyLock<ScriptedFleet> = LazyLock::new(|| {
    let steps = json!([{"agents": 1, "soak": "10s"}, {"agents": "100%", "soak": "10s"}]);
    let mut fleet = ScriptedFleet::with(1, &json!({"steps": steps}));
    let uids = (1..=AGENTS as u128).map(|number| InstanceUid::from_wire(&number.to_be_bytes()).unwrap());
    fleet.agents = uids.map(|uid| Arc::new(AgentFacts { uid, ..(*fleet.agents[0]).clone() })).collect();
    fleet.members = fleet.agents.clone();
    fleet.edit("second").run(20);
    fleet
});

#[test]
fn large_step_reaches_all_agents_in_waves_and_soaks_after_the_last_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    assert_eq!(fleet.having("second").len(), 1 + 10_000);
    // Neither a first wave that has soaked nor a new leader ends the step early.
    fleet.leading_since = fleet.wait(60).now;
    for expected in [(RollingOut, 1 + 20_000), (RollingOut, AGENTS), (RollingOut, AGENTS), (Completed, AGENTS)] {
        assert_eq!((fleet.run(5), fleet.having("second").len()), expected);
    }
    assert_eq!(fleet.rollout().internal.target_threshold, None);
}

#[test]
fn failures_in_one_wave_spare_the_others_at_scale() {
    for (policy, expected) in [(FailurePolicy::Rollback, RolledBack), (FailurePolicy::Pause, RolloutHalted)] {
        let mut fleet = AFTER_FIRST_WAVE.clone();
        fleet.fleet.spec.rollout.failure_policy = policy;
        // One more than 2 % of those that have the update.
        for number in fleet.having("second").into_iter().take(201) {
            fleet.agent(number).progress = refused(fleet.now);
        }
        assert_eq!((fleet.run(10), fleet.received["second"].len()), (expected, 1 + 10_000));
    }
}

#[test]
fn pause_holds_the_waves_and_promote_skips_them_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    fleet.fleet.spec.rollout.paused = true;
    assert_eq!((fleet.wait(3_600).run(5), fleet.having("second").len()), (Paused, 1 + 10_000));

    fleet.fleet.spec.rollout.paused = false;
    fleet.command(RolloutVerb::Promote).run(5);
    assert_eq!(fleet.having("second").len(), AGENTS);
}

#[test]
fn late_news_delays_a_wave_until_it_reaches_the_previous_one_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    fleet.news_age = SignedDuration::from_secs(8);
    for expected in [1 + 10_000, 1 + 20_000, 1 + 20_000, AGENTS] {
        fleet.run(5);
        assert_eq!(fleet.having("second").len(), expected);
    }
}

#[test]
fn continue_passes_the_last_step_once_even_if_it_has_waves_left_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    fleet.command(RolloutVerb::Continue(2)).run(5);
    assert_eq!((fleet.rollout().phase, fleet.having("second").len()), (RolloutPhase::Completed, AGENTS));
    assert_eq!(fleet.run(10), Completed);
}

#[test]
fn next_wave_does_not_replace_agents_that_died_with_the_leader_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    for number in fleet.having("second").into_iter().rev().take(2_500) {
        fleet.forget(number);
    }
    fleet.leading_since = fleet.wait(10).now;
    fleet.wait(100).run(5);
    assert_eq!(fleet.having("second").len(), 1 + 10_000 - 2_500);
    assert_eq!(fleet.wait(600).run(5), RolledBack);
}

#[test]
fn waves_wait_while_most_agents_are_reconnecting_at_scale() {
    let mut fleet = AFTER_FIRST_WAVE.clone();
    fleet.set_connected(100..AGENTS, ConditionStatus::False);
    assert_eq!(fleet.run(5), WaitingForAgents);
    fleet.set_connected(100..AGENTS, ConditionStatus::True);
    fleet.run(5);
    assert_eq!(fleet.having("second").len(), 1 + 20_000);
}
