//! Tests the patches and the view of a rollout.

use opamp_operator_api::{
    agent_fleet::AgentCounts,
    rollout::{ROLLOUT_ANNOTATION, RolloutCounts},
};
use serde_json::from_value;

use super::*;
use crate::tests::{assert_contains, fleet};

/// A fleet in step 3 of its attempt.
fn rolling(phase: &str, reason: &str) -> AgentFleet {
    let mut fleet = fleet(reason);
    let status = fleet.status.as_mut().unwrap();
    let rollout = json!({
        "phase": phase, "attempt": "77aa0e1944-1798445014", "step": 3, "steps": 5,
        "stepStartedAt": "2027-01-01T00:00:00Z",
        "agents": {"affected": 412, "given": 42, "succeeded": 38, "pending": 4, "failed": 0},
    });
    status.rollout = from_value(rollout).unwrap();
    (status.current_revision, status.update_revision) = (Some("3f9a1c2b07".into()), Some("77aa0e1944".into()));
    for (hash, outcome) in [("77aa0e1944", "Failed"), ("3f9a1c2b07", "Completed"), ("10216253cf", "Completed")] {
        let record = json!({"hash": format!("{hash:0<64}"), "outcome": outcome, "createdAt": "2027-01-01T00:00:00Z"});
        status.revisions.push(from_value(record).unwrap());
    }
    fleet
}

fn text(patch: Result<Value>) -> String {
    patch.map_or_else(|error| error.to_string(), |patch| patch.to_string())
}

#[test]
fn command_names_the_attempt_or_says_why_it_has_no_effect() {
    assert_contains(&text(continue_step(&rolling("Halted", ""))), &["continue-77aa0e1944-1798445014.3"]);
    for (phase, paused, verb, expected) in [
        ("Progressing", true, RolloutVerb::Abort, "abort-77aa0e1944-1798445014"),
        ("Progressing", true, RolloutVerb::Promote, "rollout resume edge -n shops"),
        ("RolledBack", false, RolloutVerb::Retry, "retry-77aa0e1944-1798445014"),
        ("RolledBack", false, RolloutVerb::Continue(3), "already rolled back"),
        ("Completed", false, RolloutVerb::Abort, "no rollout in progress"),
    ] {
        let mut fleet = rolling(phase, "");
        fleet.spec.rollout.paused = paused;
        assert_contains(&text(annotate(verb, &fleet)), &[expected]);
    }
}

#[test]
fn undo_chooses_the_completed_revision_before_the_last_change() {
    for (phase, pin, requested, expected) in [
        ("Progressing", None, None, r#""3f9a1c2b07""#),
        ("Completed", None, None, r#""10216253cf""#),
        ("Completed", None, Some("0000000000"), "has no revision 0000000000"),
        ("Completed", Some("3f9a1c2b07"), None, "already pinned"),
        ("Completed", Some("3f9a1c2b07"), Some("77aa0e1944"), r#""77aa0e1944""#),
    ] {
        let mut fleet = rolling(phase, "");
        fleet.spec.revision = pin.map(Into::into);
        assert_contains(&text(undo(requested, &fleet)), &[expected]);
    }
}

#[test]
fn status_does_not_report_a_failure_that_the_user_has_just_answered() {
    let failure = Some(ExitCode::FAILURE);
    for (command, expected) in [
        ("retry-77aa0e1944-1798445014", None),
        ("continue-77aa0e1944-1798445014.3", None),
        ("retry-77aa0e1944-9", failure),
        ("continue-77aa0e1944-1798445014.1", failure),
    ] {
        let mut fleet = rolling("Halted", "RolloutHalted");
        fleet.metadata.annotations = Some([(ROLLOUT_ANNOTATION.into(), command.into())].into());
        assert_eq!(follow::exit_code(&fleet), expected, "{command}");
    }
}

#[test]
fn bar_shows_one_failure_among_thousands() {
    let counts =
        RolloutCounts { affected: 5000, given: 5000, succeeded: 4999, pending: 0, failed: 1, lost: 0, soaking: 0 };
    assert_eq!(view::bar(&counts), "█".repeat(49) + "✖");
}

#[test]
fn docs_show_the_real_view() {
    let page = view::progress(&rolling("Progressing", "RollingOut"), "2027-01-01T00:01:05Z".parse().ok());
    assert_contains(
        &include_str!("../../../../docs/plugin.md"),
        &[page.to_string().replace("shops", "telemetry").trim_end()],
    );
}

/// A fleet that was rolled back at 00:00:30, because one agent had lost data.
fn after_lost_data() -> AgentFleet {
    let mut fleet = rolling("RolledBack", "RolledBack");
    let status = fleet.status.as_mut().unwrap();
    let rollout = json!({
        "phase": "RolledBack", "startedAt": "2027-01-01T00:00:00Z", "dataFlow": {"result": "Lost"},
        "agents": {"affected": 412, "given": 1, "succeeded": 0, "pending": 0, "failed": 1},
    });
    let stalled = json!({"type": "Stalled", "status": "True", "reason": "RolledBack", "message": "", "lastTransitionTime": "2027-01-01T00:00:30Z"});
    let message = "exporter otlphttp has sent nothing of 12,480 spans (before, it sent 99.9 %)";
    status.rollout = from_value(rollout).unwrap();
    status.conditions = from_value(json!([stalled])).unwrap();
    status.failures =
        from_value(json!([{"agent": "uid", "host": "host-7", "reason": "", "message": message}])).unwrap();
    status.agents = Some(AgentCounts::default());
    fleet
}

#[test]
fn view_follows_an_agent_back_from_lost_data_for_half_a_minute() {
    for (losing_data, time, expected) in [(Some(1), "00:59", true), (Some(1), "01:00", false), (None, "00:31", false)] {
        let mut fleet = after_lost_data();
        fleet.status.as_mut().unwrap().agents = Some(AgentCounts { losing_data, ..AgentCounts::default() });
        let now = format!("2027-01-01T00:{time}Z").parse().unwrap();
        assert_eq!(view::is_recovering(&fleet, now), expected, "{losing_data:?} at {time}");
    }
}

#[test]
fn readme_shows_the_real_view_of_lost_data() {
    let page = view::progress(&after_lost_data(), None).to_string();

    let told: Vec<_> = page.lines().skip_while(|line| !line.starts_with("✖ Rolled back")).take(2).collect();
    assert_eq!(told.len(), 2, "{page}");
    assert_contains(&include_str!("../../../../README.md"), &[&told.join("\n")]);
}

#[test]
fn frozen_fleet_refuses_another_attempt_but_not_an_undo() {
    let mut fleet = rolling("RolledBack", "");
    fleet.metadata.annotations = Some([("opamp.dev/freeze-until".into(), "2999-01-01".into())].into());
    for patch in [annotate(RolloutVerb::Retry, &fleet), undo(Some("77aa0e1944"), &fleet)] {
        assert_contains(&text(patch), &["until 2999-01-01T00:00:00Z; first run: kubectl opamp unfreeze edge"]);
    }
    assert!(undo(Some("10216253cf"), &fleet).is_ok());
}
