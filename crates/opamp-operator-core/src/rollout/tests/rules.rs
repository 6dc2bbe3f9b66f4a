//! Verdicts, steps, commands and messages.

use opamp_operator_api::{
    agent_fleet::RevisionOutcome,
    condition::ConditionStatus::{False, True},
    reasons::FleetReason::{
        AgentsFailed, AwaitingContinue, Completed, Paused, RolledBack, RollingOut, RolloutHalted, WaitingForAgents,
    },
    rollout::RolloutVerb::{Continue, Promote},
};
use serde_json::json;

use super::simulation::{SimulatedFleet, refused};
use crate::rollout::progress::OfferProgress;

#[test]
fn rollout_messages_show_the_progress_and_the_next_command() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("bad").run(10);
    assert_eq!(fleet.message(), "revision bad, step 1 of 5: 1 of 20 agents have it, 0 succeeded, 1 pending, 0 failed");
    let (canary, attempt) = (fleet.agents[fleet.having("bad")[0]].uid, fleet.rollout().attempt);
    fleet.run(5);
    let expected = format!(
        "revision bad failed on 1 of 1 agents ({canary}: unknown exporter); all agents return to first. Fix the \
         configuration, or retry: kubectl -n telemetry annotate fleet edge --overwrite opamp.dev/rollout=retry-{attempt}"
    );
    assert_eq!((fleet.message(), fleet.having("first").len()), (expected, 20));
    assert_eq!(fleet.edit("first").run(5), Completed);
}

#[test]
fn state_of_the_first_agent_decides_when_and_how_its_step_ends() {
    type Fault = fn(&mut SimulatedFleet, usize);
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
        let mut fleet = SimulatedFleet::twenty();
        fleet.edit("second").run(10);
        let canary = fleet.having("second")[0];
        fault(&mut fleet, canary);
        assert_eq!((fleet.run(seconds - 5), &*fleet.rollout().step), (RollingOut, "1/5"), "{case}");
        let expected = if failure.is_some() { (RolledBack, "1/5") } else { (RollingOut, "3/5") };
        assert_eq!((fleet.run(5), &*fleet.rollout().step), expected, "{case}");
        assert_eq!(fleet.status().failures.first().map(|it| &*it.reason), failure, "{case}");
    }
}

#[test]
fn step_fails_if_its_agent_never_stays_healthy() {
    let mut fleet = SimulatedFleet::twenty();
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
    let mut fleet = SimulatedFleet::with(2, &json!({"steps": [{"agents": "100%", "soak": "30s"}]}));
    fleet.edit("second").run(25);
    fleet.join();
    assert_eq!(fleet.run(10), Completed);
}

#[test]
fn selector_step_updates_exactly_its_agents_and_fails_without_any() {
    let ring = |ring| {
        let first = json!({"selector": {"matchAttributes": {"ring": ring}}, "soak": "Manual"});
        SimulatedFleet::with(20, &json!({"steps": [first, {"agents": "100%"}]}))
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
        let mut fleet = SimulatedFleet { failing_templates: failing, ..SimulatedFleet::with(100, &json!({})) };
        assert_eq!((fleet.edit("second").run(10), fleet.having("second").len()), expected);
    }
}

#[test]
fn step_waits_while_most_agents_are_reconnecting() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.set_connected(0..11, False);
    assert_eq!(fleet.edit("second").run(595), WaitingForAgents);
    assert_eq!(fleet.run(5), RollingOut);
}

#[test]
fn rollout_without_connected_agents_waits_until_it_is_promoted() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.set_connected(0..20, False);
    fleet.edit("second").run(10);
    assert_eq!(fleet.wait(86_400).run(10), WaitingForAgents);
    assert_eq!(fleet.command(Promote).run(5), Completed);
}

#[test]
fn rollout_does_not_complete_because_its_members_leave_the_fleet() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("bad").run(10);
    (fleet.agents, fleet.members) = (Vec::new(), Vec::new());
    assert_eq!(fleet.run(60), WaitingForAgents);
}

#[test]
fn first_and_promoted_revisions_halt_instead_of_rolling_back() {
    let mut fleet = SimulatedFleet::new(20, &json!({}));
    assert_eq!((fleet.edit("bad").run(60), fleet.having("bad").len()), (RolloutHalted, 1));
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("bad").run(60);
    assert_eq!((fleet.command(Promote).run(60), fleet.having("bad").len()), (RolloutHalted, 20));
}

#[test]
fn only_the_previous_revision_returns_at_once() {
    let mut fleet = SimulatedFleet::twenty();
    for revision in ["second", "bad", "third"] {
        fleet.edit(revision).run(300);
    }
    for (revision, expected) in [("second", 20), ("first", 1), ("bad", 1)] {
        let mut fleet = fleet.clone();
        assert_eq!((fleet.edit(revision).run(10), fleet.having(revision).len()), (RollingOut, expected), "{revision}");
    }
    fleet.fleet.spec.revision_history_limit = 2;
    fleet.run(5);
    let kept: Vec<_> = fleet.status().revisions.iter().map(|record| (&*record.hash, record.outcome)).collect();
    assert_eq!(kept, ["third", "second", "first"].map(|hash| (hash, RevisionOutcome::Completed)));
}

#[test]
fn paused_fleet_rolls_back_but_starts_no_attempt() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("bad").run(10);
    fleet.fleet.spec.rollout.paused = true;
    assert_eq!(fleet.run(5), RolledBack);
    assert_eq!((fleet.edit("second").run(60), fleet.having("first").len()), (Paused, 20));
    assert_eq!(fleet.edit("first").run(5), Completed);
}

#[test]
fn disconnected_members_do_not_raise_the_tolerated_refusals() {
    let mut fleet = SimulatedFleet::with(100, &json!({}));
    fleet.agent(0).progress = refused(fleet.now);
    assert_eq!(fleet.run(5), Completed);
    fleet.set_connected(1..100, False);
    assert_eq!(fleet.run(60), AgentsFailed);
}

#[test]
fn agent_that_was_already_unhealthy_does_not_prove_the_first_step() {
    let (mut fleet, mut rehearsal) = (SimulatedFleet::with(100, &json!({})), SimulatedFleet::with(100, &json!({})));
    rehearsal.edit("sick").run(10);
    fleet.set_healthy(rehearsal.having("sick"), False);
    assert_eq!((fleet.edit("sick").run(700), fleet.received["sick"].len()), (RolledBack, 2));
}

#[test]
fn first_step_replaces_an_agent_that_has_left_the_fleet_twice_at_most() {
    for (lost, expected) in [(2, Completed), (3, RolledBack)] {
        let mut fleet = SimulatedFleet::twenty();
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
    let mut fleet = SimulatedFleet::with(1, &json!({}));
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
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("second").run(300);
    fleet.edit("first").run(60);
    assert_eq!((fleet.edit("second").run(10), fleet.having("second").len()), (RollingOut, 1));
}

#[test]
fn agent_that_the_update_has_disconnected_still_counts_in_the_next_step() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.set_connected(fleet.having("second"), False);
    assert_eq!((fleet.command(Continue(1)).run(700), &*fleet.rollout().step), (RolledBack, "2/5"));
}

#[test]
fn continue_accepts_no_failures_while_the_next_step_waits() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.edit("second").run(10);
    fleet.set_connected(fleet.having("first"), False);
    assert_eq!(fleet.command(Continue(1)).run(60), WaitingForAgents);
    fleet.agent(fleet.having("second")[0]).progress = refused(fleet.now);
    assert_eq!(fleet.run(5), RolledBack);
}

#[test]
fn revision_keeps_the_commit_that_created_it() {
    let mut fleet = SimulatedFleet::twenty();
    fleet.commit = Some("f913b6c");
    assert_eq!(fleet.plan().status, *fleet.status(), "a commit alone changes nothing");
    assert_eq!(fleet.edit("bad").plan().events[0].note, "the rollout of revision bad (commit f913b6c) has started");
    fleet.run(15);
    assert!(fleet.message().starts_with("revision bad (commit f913b6c) failed"));
    fleet.commit = Some("0a1b2c3");
    fleet.edit("first").run(5);
    let commits: Vec<_> = fleet.status().revisions.iter().map(|record| record.commit.as_deref()).collect();
    assert_eq!(commits, [None, Some("f913b6c")]);
}

#[test]
fn withheld_settings_stop_only_an_update_that_changes_them() {
    for (update, expected) in [("files", Completed), ("settings", RolledBack)] {
        let mut fleet = SimulatedFleet::twenty();
        fleet.edit(update).run(10);
        fleet.agent(fleet.having(update)[0]).settings.get_or_insert_default().is_withheld = true;
        assert_eq!(fleet.run(1_400), expected, "{update}");
    }
}
