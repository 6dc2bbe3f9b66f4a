//! Verdicts, steps, commands and messages.

use opamp_operator_api::{
    agent_fleet::RevisionOutcome,
    condition::ConditionStatus::{False, True},
    reasons::FleetReason::{
        AgentsFailed, AwaitingContinue, Completed, Paused, RolledBack, RollingOut, RolloutHalted, Untried,
        WaitingForAgents,
    },
    rollout::RolloutVerb::{Continue, Promote},
};
use serde_json::json;

use super::fleet::{ScriptedFleet, refused};
use crate::rollout::progress::OfferProgress;

#[test]
fn rollout_messages_show_the_progress_and_the_next_command() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(10);
    assert_eq!(
        fleet.message(),
        "revision bad, step 1 of 5: 1 of 20 agents have it; 1 not running it yet, or unhealthy"
    );
    let (canary, attempt) = (fleet.agents[fleet.having("bad")[0]].uid, fleet.rollout().attempt.clone());
    fleet.run(5);
    let expected = format!(
        "unknown exporter; revision bad failed on agent {canary}, 1 of 1 that got it; all agents return to first. Fix the \
         configuration, or retry: kubectl -n telemetry annotate fleet edge --overwrite opamp.dev/rollout=retry-{attempt}"
    );
    assert_eq!((fleet.message(), fleet.having("first").len()), (expected, 20));
    assert_eq!(fleet.edit("first").run(5), Completed);
}

#[test]
fn state_of_the_first_agent_decides_when_and_how_its_step_ends() {
    type Fault = fn(&mut ScriptedFleet, usize);
    let late = Some("ProgressDeadlineExceeded");
    let cases: [(&str, Fault, i64, Option<&str>); 8] = [
        ("tries settings", |fleet, it| fleet.agent(it).progress = OfferProgress::Connecting, 2 * (30 + 600), late),
        ("one restart", |fleet, it| fleet.agent(it).revision.as_mut().unwrap().restarts = 1, 30, None),
        ("two restarts", |fleet, it| fleet.agent(it).revision.as_mut().unwrap().restarts = 2, 5, Some("CrashLoop")),
        ("no report", |fleet, it| fleet.agent(it).progress = OfferProgress::Unanswered, 600, None),
        ("applying", |fleet, it| fleet.agent(it).progress = OfferProgress::Applying, 600, late),
        ("unhealthy", |fleet, it| fleet.set_healthy([it], False), 600, late),
        ("disconnected", |fleet, it| fleet.set_connected([it], False), 600, late),
        (
            "an old failure",
            |fleet, it| fleet.agent(it).progress = refused(fleet.leading_since),
            600,
            Some("ConfigFailed"),
        ),
    ];
    for (case, fault, seconds, failure) in cases {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit("second").run(10);
        let canary = fleet.having("second")[0];
        fault(&mut fleet, canary);
        assert_eq!((fleet.run(seconds - 5), fleet.rollout().step), (RollingOut, 1), "{case}");
        let expected = if failure.is_some() { (RolledBack, 1) } else { (RollingOut, 3) };
        assert_eq!((fleet.run(5), fleet.rollout().step), expected, "{case}");
        assert_eq!(fleet.status().failures.first().map(|it| &*it.reason), failure, "{case}");
    }
}

#[test]
fn step_fails_if_its_agent_never_stays_healthy() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    for health in [True, False].into_iter().cycle().take(2 * (30 + 600) / 10) {
        assert_eq!(fleet.reason, RollingOut);
        fleet.set_healthy(0..20, health);
        fleet.run(10);
    }
    assert_eq!((fleet.reason, fleet.rollout().agents.failed), (RolledBack, 1));
}

#[test]
fn new_agents_do_not_delay_a_step() {
    let mut fleet = ScriptedFleet::with(2, &json!({"steps": [{"agents": "100%", "soak": "30s"}]}));
    fleet.edit("second").run(25);
    fleet.join();
    assert_eq!(fleet.run(10), Completed);
}

#[test]
fn selector_step_updates_exactly_its_agents_and_fails_without_any() {
    let ring = |ring| {
        let first = json!({"selector": {"matchAttributes": {"ring": ring}}, "soak": "Manual"});
        ScriptedFleet::with(20, &json!({"steps": [first, {"agents": "100%"}]}))
    };
    let mut fleet = ring("0");
    assert_eq!((fleet.edit("second").run(1_300), fleet.having("second")), (AwaitingContinue, vec![0, 5, 10, 15]));
    assert_eq!(fleet.command(Continue(1)).run(10), Completed);
    let mut fleet = ring("mistyped");
    assert_eq!((fleet.edit("second").run(1_300), fleet.received.get("second")), (RolledBack, None));
}

#[test]
fn failing_templates_stop_the_attempt_before_any_offer() {
    for (failing, expected) in [(2, (RollingOut, 1)), (3, (RolledBack, 0))] {
        let mut fleet = ScriptedFleet { failing_templates: failing, ..ScriptedFleet::with(100, &json!({})) };
        assert_eq!((fleet.edit("second").run(10), fleet.having("second").len()), expected);
    }
}

#[test]
fn step_waits_while_most_agents_are_reconnecting() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.set_connected(0..11, False);
    assert_eq!(fleet.edit("second").run(595), WaitingForAgents);
    assert_eq!(fleet.run(5), RollingOut);
}

#[test]
fn rollout_without_connected_agents_waits_until_it_is_promoted() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.set_connected(0..20, False);
    fleet.edit("second").run(10);
    assert_eq!(fleet.wait(86_400).run(10), WaitingForAgents);
    assert_eq!(fleet.command(Promote).run(5), Untried);
}

#[test]
fn rollout_does_not_complete_because_its_members_leave_the_fleet() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(10);
    (fleet.agents, fleet.members) = (Vec::new(), Vec::new());
    assert_eq!(fleet.run(60), WaitingForAgents);
}

#[test]
fn first_and_promoted_revisions_halt_instead_of_rolling_back() {
    let mut fleet = ScriptedFleet::new(20, &json!({}));
    assert_eq!((fleet.edit("bad").run(60), fleet.having("bad").len()), (RolloutHalted, 1));
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(60);
    assert_eq!((fleet.command(Promote).run(60), fleet.having("bad").len()), (RolloutHalted, 20));
}

#[test]
fn content_that_returns_is_tried_on_one_agent_first() {
    let mut fleet = ScriptedFleet::twenty();
    for revision in ["second", "bad", "third"] {
        fleet.edit(revision).run(300);
    }
    // The previous revision then goes to all others. The other ones take all steps.
    for (revision, steps) in [("second", 2), ("first", 5), ("bad", 5)] {
        let mut fleet = fleet.clone();
        assert_eq!((fleet.edit(revision).run(10), fleet.having(revision).len()), (RollingOut, 1), "{revision}");
        assert_eq!(fleet.rollout().steps, steps, "{revision}");
    }
    fleet.fleet.spec.revision_history_limit = 2;
    fleet.run(5);
    let kept: Vec<_> = fleet.status().revisions.iter().map(|record| (&*record.hash, record.outcome)).collect();
    assert_eq!(kept, ["third", "second", "first"].map(|hash| (hash, RevisionOutcome::Completed)));
}

#[test]
fn paused_fleet_rolls_back_but_starts_no_attempt() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("bad").run(10);
    fleet.fleet.spec.rollout.paused = true;
    assert_eq!(fleet.run(5), RolledBack);
    assert_eq!((fleet.edit("second").run(60), fleet.having("first").len()), (Paused, 20));
    assert_eq!(fleet.edit("first").run(5), Completed);
}

#[test]
fn disconnected_members_do_not_raise_the_tolerated_refusals() {
    let mut fleet = ScriptedFleet::with(100, &json!({}));
    fleet.agent(0).progress = refused(fleet.now);
    assert_eq!(fleet.run(5), Completed);
    fleet.set_connected(1..100, False);
    assert_eq!(fleet.run(60), AgentsFailed);
}

#[test]
fn agent_that_is_already_unhealthy_is_not_chosen_for_the_first_step() {
    let mut fleet = ScriptedFleet::with(100, &json!({}));
    fleet.set_healthy(0..99, False);
    assert_eq!((fleet.edit("sick").run(700), &fleet.received["sick"]), (RolledBack, &[99].into()));
}

#[test]
fn first_step_replaces_an_agent_that_has_left_the_fleet_twice_at_most() {
    for (lost, expected) in [(2, Completed), (3, RolledBack)] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit("second").run(5);
        for _ in 0..lost {
            fleet.run(5);
            fleet.agents.remove(fleet.having("second")[0]);
            fleet.members.pop();
        }
        assert_eq!(fleet.run(1_300), expected, "{lost}");
    }
}

#[test]
fn update_is_rolled_back_if_the_only_agent_reconnects_all_the_time() {
    let mut fleet = ScriptedFleet::with(1, &json!({}));
    fleet.edit("second").run(10);
    for _ in 0..200 {
        fleet.set_connected([0], False);
        fleet.set_connected([0], True);
        fleet.agent(0).session = None;
        fleet.poll(0);
        fleet.run(10);
    }
    assert_eq!(fleet.reason, RolledBack);
}

#[test]
fn undone_revision_comes_back_step_by_step() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(300);
    fleet.edit("first").run(300);
    assert_eq!((fleet.edit("second").run(10), fleet.having("second").len()), (RollingOut, 1));
}

#[test]
fn agent_that_the_update_has_disconnected_still_counts_in_the_next_step() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.set_connected(fleet.having("second"), False);
    assert_eq!((fleet.command(Continue(1)).run(700), fleet.rollout().step), (RolledBack, 2));
}

#[test]
fn continue_accepts_no_failures_while_the_next_step_waits() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.set_connected(fleet.having("first"), False);
    assert_eq!(fleet.command(Continue(1)).run(60), WaitingForAgents);
    fleet.agent(fleet.having("second")[0]).progress = refused(fleet.now);
    assert_eq!(fleet.run(5), RolledBack);
}

#[test]
fn revision_keeps_the_commit_that_created_it() {
    let mut fleet = ScriptedFleet::twenty();
    fleet.commit = Some("f913b6c");
    assert_eq!(fleet.plan().status, *fleet.status(), "a commit alone changes nothing");
    assert_eq!(fleet.edit("bad").plan().events[0].note, "the rollout of revision bad (commit f913b6c) has started");
    fleet.run(15);
    assert!(fleet.message().contains("revision bad (commit f913b6c) failed"));
    fleet.commit = Some("0a1b2c3");
    fleet.edit("first").run(5);
    let commits: Vec<_> = fleet.status().revisions.iter().map(|record| record.commit.as_deref()).collect();
    assert_eq!(commits, [None, Some("f913b6c")]);
}

#[test]
fn withheld_settings_stop_only_an_update_that_changes_them() {
    for (update, expected) in [("files", Completed), ("settings", RolledBack)] {
        let mut fleet = ScriptedFleet::twenty();
        fleet.edit(update).run(10);
        fleet.agent(fleet.having(update)[0]).settings.get_or_insert_default().is_withheld = true;
        assert_eq!(fleet.run(1_400), expected, "{update}");
    }
}

#[test]
fn only_step_for_all_agents_takes_them_from_one_update_straight_to_the_next() {
    let mut fleet = ScriptedFleet::with(3, &json!({"steps": [{"agents": "100%"}], "failurePolicy": "Pause"}));
    assert_eq!(fleet.edit("bad").run(15), RolloutHalted);
    fleet.edit("second").run(5);
    assert_eq!(fleet.having("second").len(), 3);
}
