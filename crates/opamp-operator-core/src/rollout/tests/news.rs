//! Missing news is never good news, and never bad news either.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use opamp_operator_api::{
    condition::ConditionStatus,
    reasons::{
        AgentReason,
        FleetReason::{AgentsUnknown, AwaitingContinue, Completed, RolledBack, RollingOut},
    },
    rollout::{RolloutCounts, RolloutVerb},
};
use serde_json::json;

use super::fleet::ScriptedFleet;
use crate::{
    agent_facts::{ConditionFacts, Coverage, Doubt},
    rollout::urgency::{fails_at_once, may_roll_back},
};

/// Returns a fleet whose first agent has just got the update, with a soak of 60 s, and the number of that agent.
fn with_canary() -> (ScriptedFleet, usize) {
    let steps = json!([{"agents": 1, "soak": "60s"}, {"agents": "100%"}]);
    let mut fleet = ScriptedFleet::with(20, &json!({"steps": steps, "progressDeadline": "30s", "maxFailures": "100%"}));
    fleet.edit("second").run(10);
    let canary = fleet.having("second")[0];
    (fleet, canary)
}

#[test]
fn step_neither_passes_nor_fails_while_one_of_its_agents_is_unknown() {
    let (mut fleet, canary) = with_canary();
    fleet.agent(canary).doubt = Some(Doubt::NoNews);
    assert_eq!((fleet.run(3_600), fleet.having("second").len()), (AgentsUnknown, 1));
    assert!(fleet.message().starts_with("the state of 1 of 20 agents is unknown, so the rollout waits"));

    fleet.agent(canary).doubt = None;
    assert_eq!(fleet.run(20), Completed);
}

#[test]
fn agent_gets_time_to_return_after_its_replica_was_silent_beyond_the_deadline() {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = IntOrString::Int(0);
    fleet.set_connected([canary], ConditionStatus::False);
    fleet.agent(canary).doubt = Some(Doubt::NoNews);
    fleet.run(600);

    fleet.agent(canary).doubt = None;
    fleet.resumed_at = Some(fleet.now);
    assert_eq!(fleet.run(25), RollingOut);
    assert_eq!(fleet.run(10), RolledBack);
}

#[test]
fn unknown_agent_of_a_later_step_delays_only_that_step() {
    let (mut fleet, canary) = with_canary();
    fleet.agent((canary + 1) % 20).doubt = Some(Doubt::NoNews);
    assert_eq!((fleet.run(120), fleet.rollout().step), (AgentsUnknown, 2));
}

#[test]
fn completed_fleet_counts_an_unknown_agent_only_as_that() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.agent(3).doubt = Some(Doubt::NoNews);
    assert_eq!(fleet.run(5), AgentsUnknown);
    let counts = fleet.status().agents.clone().unwrap();
    assert_eq!((counts.matched, counts.unknown), (20, Some(1)));
    assert_eq!((counts.connected, counts.healthy, counts.up_to_date), (19, 19, 19));
}

#[test]
fn soak_ends_only_when_the_news_has_reached_its_end() {
    let (mut fleet, _) = with_canary();
    fleet.news_age = SignedDuration::from_secs(100);
    assert_eq!((fleet.run(155), fleet.having("second").len()), (RollingOut, 1));
    fleet.run(5);
    assert_eq!(fleet.having("second").len(), 20);
}

#[test]
fn new_leader_continues_the_soak() {
    let (mut fleet, _) = with_canary();
    fleet.run(50);
    fleet.leading_since = fleet.now;
    fleet.run(10);
    assert_eq!(fleet.having("second").len(), 20);
}

#[test]
fn new_leader_waits_for_the_members_that_the_previous_one_has_counted() {
    let (mut fleet, canary) = with_canary();
    let unheard = if canary == 19 { 0 } else { 19 };
    fleet.forget(unheard);
    fleet.coverage = Coverage::Partial;
    assert_eq!((fleet.run(600), fleet.having("second").len()), (AgentsUnknown, 1));
    let counts = fleet.status().agents.clone().unwrap();
    assert_eq!((counts.matched, counts.unknown), (20, Some(1)));

    fleet.coverage = Coverage::Complete;
    assert_eq!(fleet.run(20), Completed);
}

#[test]
fn time_after_the_loss_of_its_replica_is_no_soak() {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!(0)).unwrap();
    let since = fleet.wait(70).now;
    let gone = ConditionFacts { status: ConditionStatus::Unknown, reason: Some(AgentReason::ReplicaGone), since };
    fleet.agent(canary).connected = Some(gone);
    assert_eq!((fleet.run(60), fleet.received["second"].len()), (RolledBack, 1));
}

#[test]
fn first_step_passes_with_the_first_poll_after_the_soak() {
    let (mut fleet, canary) = with_canary();
    for _ in 0..3 {
        fleet.poll(canary);
        fleet.run(25);
    }
    assert_eq!(fleet.having("second").len(), 1, "the last poll was 50 s after the offer");
    fleet.poll(canary);
    fleet.run(5);
    assert_eq!(fleet.having("second").len(), 20);
}

#[test]
fn agent_that_misses_three_polls_fails_the_first_step() {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!(0)).unwrap();
    fleet.poll(canary);
    // Three intervals of 30 s, and the progress deadline.
    assert_eq!(fleet.run(115), RollingOut);
    assert_eq!((fleet.run(5), fleet.received["second"].len()), (RolledBack, 1));
}

#[test]
fn pending_abort_is_urgent() {
    let (mut fleet, _) = with_canary();
    assert!(!may_roll_back(&fleet.fleet, &[], fleet.now));
    fleet.command(RolloutVerb::Abort);
    assert!(may_roll_back(&fleet.fleet, &[], fleet.now));
    fleet.run(5);
    assert!(!may_roll_back(&fleet.fleet, &[], fleet.now));
}

#[test]
fn failure_is_urgent_only_if_it_may_stop_the_rollout() {
    let (mut fleet, canary) = with_canary();
    let [canary, bystander] = [canary, (canary + 1) % 20].map(|number| [Arc::new(fleet.agent(number).clone())]);
    assert!(!may_roll_back(&fleet.fleet, &canary, fleet.now), "all failures are tolerated");
    fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!(0)).unwrap();
    assert!(may_roll_back(&fleet.fleet, &canary, fleet.now));
    assert!(!may_roll_back(&fleet.fleet, &bystander, fleet.now), "it does not have the update");
}

#[test]
fn agent_that_has_stopped_polling_does_not_pass_when_its_replica_stops() {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!(0)).unwrap();
    fleet.poll(canary);
    fleet.run(70);
    fleet.set_connected([canary], ConditionStatus::False);
    assert_eq!((fleet.run(60), fleet.received["second"].len()), (RolledBack, 1));
}

#[test]
fn agent_that_returns_from_a_killed_leader_still_counts() {
    let (mut fleet, canary) = with_canary();
    fleet.leading_since = fleet.wait(10).now;
    fleet.agent(canary).joined = Some(fleet.wait(5).now);
    fleet.run(5);
    assert_eq!(fleet.rollout().agents.pending, 1);
}

#[test]
fn no_step_passes_while_an_unheard_replica_may_hold_agents_without_an_object() {
    let (mut fleet, _) = with_canary();
    fleet.run(5);
    fleet.coverage = Coverage::Partial;
    fleet.wait(100).fleet.status.as_mut().unwrap().agents.as_mut().unwrap().without_object = Some(5);
    assert_eq!(fleet.plan().status.rollout.unwrap().step, 1);
    fleet.coverage = Coverage::Complete;
    assert_eq!(fleet.plan().status.rollout.unwrap().step, 2);
}

#[test]
fn step_is_urgent_from_the_first_moment_at_which_an_agent_can_miss_its_deadline() {
    let (fleet, _) = with_canary();
    let started_at = fleet.rollout().step_started_at.as_ref().unwrap().0;
    let is_urgent = |seconds| may_roll_back(&fleet.fleet, &[], started_at + SignedDuration::from_secs(seconds));
    assert_eq!([29, 30].map(is_urgent), [false, true]);
}

#[test]
fn second_restart_fails_without_a_deadline() {
    let (mut fleet, canary) = with_canary();
    let now = fleet.now;
    let fails = [1, 2].map(|restarts| {
        fleet.agent(canary).revision.as_mut().unwrap().restarts = restarts;
        fails_at_once(fleet.agent(canary), now)
    });
    assert_eq!(fails, [false, true]);
}

#[test]
fn agent_whose_attributes_the_leader_lacks_may_belong_to_any_step() {
    let (mut fleet, canary) = with_canary();
    let other = fleet.agent((canary + 1) % 20);
    other.doubt = Some(Doubt::NoNews);
    other.lacks_attributes = true;
    assert_eq!((fleet.run(120), fleet.rollout().step), (AgentsUnknown, 1));
}

/// Returns a fleet whose two canaries have soaked for 20 of 60 s when its leader fails, and the number of one of them.
fn with_two_canaries_and_a_new_leader() -> (ScriptedFleet, usize) {
    let steps = json!([{"agents": 2, "soak": "60s"}, {"agents": "100%"}]);
    let mut fleet = ScriptedFleet::with(20, &json!({"steps": steps, "progressDeadline": "120s", "maxFailures": 0}));
    fleet.edit("second").run(30);
    fleet.leading_since = fleet.wait(10).now;
    let canary = fleet.having("second")[0];
    (fleet, canary)
}

#[test]
fn canary_that_disappears_with_the_leader_fails_the_step() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.forget(canary);
    assert_eq!((fleet.run(115), fleet.rollout().step), (RollingOut, 1));
    let expected = RolloutCounts { affected: 20, given: 2, succeeded: 1, pending: 1, failed: 0, lost: 1, soaking: 0 };
    assert_eq!(fleet.rollout().agents, expected);
    assert_eq!(fleet.run(5), RolledBack);
    assert!(fleet.message().contains("failed on 1 of the 2 agents that got it"));
}

#[test]
fn lost_canary_is_unknown_for_three_default_polls_even_with_a_short_deadline() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.fleet.spec.rollout.progress_deadline = "10s".into();
    fleet.forget(canary);
    assert_eq!(fleet.run(85), AgentsUnknown);
    assert!(fleet.message().starts_with("1 agents of the step have not returned"), "{}", fleet.message());
    assert_eq!(fleet.run(5), RolledBack);
}

#[test]
fn lost_canary_does_not_fail_while_an_unheard_replica_may_hold_it() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.forget(canary);
    fleet.coverage = Coverage::Partial;
    assert_eq!(fleet.run(3_600), AgentsUnknown);
}

#[test]
fn lost_canary_that_returns_just_in_time_gets_its_whole_soak() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    let mut returned = fleet.forget(canary);
    fleet.run(110);
    returned.joined = Some(fleet.now);
    returned.revision.as_mut().unwrap().undisturbed_since = fleet.now;
    fleet.agents.insert(canary, Arc::new(returned));
    fleet.members.clone_from(&fleet.agents);
    assert_eq!((fleet.run(55), fleet.rollout().step), (RollingOut, 1));
    assert_eq!(fleet.run(20), Completed);
}

#[test]
fn agent_that_leaves_the_fleet_in_front_of_the_new_leader_is_not_lost() {
    for coverage in [Coverage::Complete, Coverage::Partial] {
        let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
        fleet.run(5);
        fleet.coverage = coverage;
        fleet.forget(canary);
        fleet.run(5);
        fleet.coverage = Coverage::Complete;
        assert_eq!(fleet.run(60), Completed, "{coverage:?}");
    }
}

#[test]
fn canary_with_an_old_object_is_lost_when_the_object_shows_its_disconnect() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.agent(canary).revision.as_mut().unwrap().hash = "first".into();
    fleet.agent(canary).doubt = Some(Doubt::NoNews);
    fleet.agent(canary).connected = Some(ConditionFacts::next(None, AgentReason::ReplicaGone, fleet.now));
    assert_eq!(fleet.run(70), AgentsUnknown);
    fleet.agent(canary).doubt = None;
    assert_eq!(fleet.run(60), RolledBack);
}

#[test]
fn only_an_agent_that_has_left_just_before_the_step_explains_a_missing_one() {
    for (seconds_before, expected) in [(5, Completed), (6, RolledBack)] {
        let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
        let left_at = fleet.rollout().step_started_at.as_ref().unwrap().0 - SignedDuration::from_secs(seconds_before);
        fleet.agent(canary).revision.as_mut().unwrap().hash = "first".into();
        fleet.agent(canary).connected = Some(ConditionFacts::next(None, AgentReason::ConnectionClosed, left_at));
        assert_eq!(fleet.run(130), expected, "{seconds_before} s");
    }
}

#[test]
fn goodbye_of_a_short_lived_agent_does_not_excuse_those_that_are_already_lost() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.forget(canary);
    fleet.run(5);
    say_goodbye_as_newcomer(&mut fleet);
    assert_eq!((fleet.run(120), fleet.rollout().agents.lost), (RolledBack, 1));
}

#[test]
fn agent_whose_attributes_arrive_after_a_change_of_leader_is_not_lost() {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!(0)).unwrap();
    let other = (canary + 1) % 20;
    for lacks_attributes in [true, false] {
        fleet.agent(other).doubt = lacks_attributes.then_some(Doubt::NoMemory);
        fleet.agent(other).lacks_attributes = lacks_attributes;
        fleet.leading_since = fleet.now;
        fleet.run(5);
    }
    assert_eq!(fleet.run(90), Completed);
}

#[test]
fn agent_that_has_succeeded_in_a_manual_step_may_disappear_with_the_leader() {
    let steps = json!([{"agents": 2, "soak": "Manual"}, {"agents": "100%"}]);
    let mut fleet = ScriptedFleet::with(20, &json!({"steps": steps, "maxFailures": 0}));
    assert_eq!(fleet.edit("second").run(30), AwaitingContinue);
    fleet.leading_since = fleet.wait(10).now;
    fleet.forget(fleet.having("second")[0]);
    assert_eq!(fleet.run(3_600), AwaitingContinue);
}

#[test]
fn short_lived_agent_that_says_goodbye_to_a_new_leader_is_not_lost() {
    let (mut fleet, _) = with_two_canaries_and_a_new_leader();
    say_goodbye_as_newcomer(&mut fleet);
    assert_eq!(fleet.run(60), Completed);
}

/// Turns an agent with the update into one that has joined during the rollout, and leaves now.
fn say_goodbye_as_newcomer(fleet: &mut ScriptedFleet) {
    let joined = fleet.rollout().step_started_at.as_ref().map(|start| start.0);
    let goodbye = ConditionFacts::next(None, AgentReason::AgentDisconnected, fleet.now);
    let agent = fleet.agent(fleet.having("second")[0]);
    agent.joined = joined;
    agent.connected = Some(goodbye);
}

#[test]
fn newcomers_do_not_make_a_fleet_ready_while_a_replica_may_hold_members_without_an_object() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.fleet.status.as_mut().unwrap().agents.as_mut().unwrap().without_object = Some(20);
    fleet.coverage = Coverage::Partial;
    fleet.join();
    fleet.forget(0);
    assert_eq!(fleet.run(5), AgentsUnknown);
}

/// Returns [`with_canary`], but the share of the agents is full, and no failure is tolerated.
fn with_canary_in_a_full_share() -> (ScriptedFleet, usize) {
    let (mut fleet, canary) = with_canary();
    fleet.fleet.spec.rollout.max_failures = IntOrString::Int(0);
    fleet.full_shares = [fleet.agent(canary).share.client].into();
    (fleet, canary)
}

#[test]
fn agent_that_stays_away_or_stops_polling_fails_only_once_its_share_has_room() {
    for polls in [false, true] {
        let (mut fleet, canary) = with_canary_in_a_full_share();
        if polls {
            fleet.poll(canary);
        } else {
            fleet.set_connected([canary], ConditionStatus::False);
        }
        assert_eq!((fleet.run(3_600), fleet.received["second"].len()), (AgentsUnknown, 1), "polls: {polls}");
        fleet.full_shares.clear();
        assert_eq!(fleet.run(5), RolledBack, "polls: {polls}");
    }
}

#[test]
fn unhealthy_agent_fails_in_a_full_share() {
    let (mut fleet, canary) = with_canary_in_a_full_share();
    fleet.agent(canary).healthy = Some(ConditionFacts::next(None, AgentReason::ReportedUnhealthy, fleet.now));
    assert_eq!(fleet.run(35), RolledBack);
}

#[test]
fn lost_canary_does_not_fail_while_replicas_may_refuse_it() {
    let (mut fleet, canary) = with_two_canaries_and_a_new_leader();
    fleet.full_shares = [fleet.forget(canary).share.client].into();
    assert_eq!(fleet.run(3_600), AgentsUnknown);
    fleet.full_shares.clear();
    assert_eq!(fleet.run(5), RolledBack);
}

#[test]
fn step_does_not_wait_for_a_refused_agent_whose_failure_it_would_tolerate() {
    let steps = json!([{"agents": 10, "soak": "60s"}, {"agents": "100%"}]);
    let mut fleet = ScriptedFleet::with(20, &json!({"steps": steps, "progressDeadline": "30s", "maxFailures": 2}));
    fleet.edit("second").run(10);
    let canary = fleet.having("second")[0];
    fleet.full_shares = [fleet.agent(canary).share.client].into();
    fleet.set_connected([canary], ConditionStatus::False);
    assert_eq!(fleet.run(120), Completed);
}
