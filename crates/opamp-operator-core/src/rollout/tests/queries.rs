//! Rollouts with queries. The tests answer in place of Prometheus.

use opamp::reports::Attributes;
use opamp_operator_api::{
    reasons::FleetReason::{self, Completed, RolledBack, RollingOut, WaitingForMetrics},
    rollout::RolloutVerb,
};
use serde_json::json;

use super::fleet::ScriptedFleet;
use crate::rollout::queries::{Question, questions};

fn fleet_with(query: &str) -> ScriptedFleet {
    let query = json!({"name": "delivered", "query": query, "min": "0.5", "max": "2", "delay": "60s"});
    let steps = json!([{"agents": 1, "soak": "10s"}, {"agents": "100%"}]);
    ScriptedFleet::with(3, &json!({"steps": steps, "queries": [query], "progressDeadline": "10s"}))
}

fn due(fleet: &ScriptedFleet) -> Vec<Question> {
    questions(&fleet.fleet, &fleet.affected(), fleet.now)
}

/// Runs the fleet, and gives this answer to each question.
fn run(fleet: &mut ScriptedFleet, seconds: i64, answer: Result<&[f64], &str>) -> FleetReason {
    for _ in 0..seconds / 5 {
        let values = || answer.map(<[f64]>::to_vec).map_err(String::from);
        fleet.answers =
            due(fleet).into_iter().map(|question| question.answer(values(), &fleet.answers, fleet.now)).collect();
        fleet.run(5);
    }
    fleet.reason
}

#[test]
fn each_step_waits_until_its_agents_have_run_the_update_for_the_delay() {
    let mut fleet = fleet_with("up");
    assert_eq!((run(fleet.edit("second"), 65, Ok(&[1.0])), fleet.having("second").len()), (RollingOut, 1));
    assert_eq!((run(&mut fleet, 65, Ok(&[0.5, 2.0])), fleet.having("second").len()), (RollingOut, 3));
    assert_eq!(run(&mut fleet, 15, Ok(&[1.0])), Completed);
    assert!(!fleet.message().contains("not checked"));
}

#[test]
fn answers_that_stay_outside_of_the_bounds_for_the_delay_roll_back() {
    for (values, cause) in [([1.0, 0.25], "0.250 is below 0.5"), ([f64::NAN, f64::INFINITY], "inf is above 2")] {
        let mut fleet = fleet_with("up");
        // The first question is asked after 70 s.
        assert_eq!(run(fleet.edit("second"), 130, Ok(&values)), RollingOut);
        assert_eq!((run(&mut fleet, 5, Ok(&values)), fleet.received["second"].len()), (RolledBack, 1));
        assert!(
            fleet.message().starts_with(&format!("query delivered has failed: {cause}; 1 of 3")),
            "{}",
            fleet.message()
        );
    }
}

#[test]
fn missing_answer_neither_passes_nor_fails_a_step() {
    for (answer, cause) in [(Ok(&[][..]), "no series"), (Ok(&[f64::NAN]), "NaN"), (Err("it is down"), "it is down")] {
        let mut fleet = fleet_with("up");
        assert_eq!((run(fleet.edit("second"), 3_600, answer), fleet.having("second").len()), (WaitingForMetrics, 1));
        assert!(fleet.message().contains(cause), "{}", fleet.message());
        assert_eq!(run(&mut fleet.clone(), 100, Ok(&[1.0])), Completed);
        fleet.command(RolloutVerb::Continue(1));
        assert_eq!((run(&mut fleet, 100, answer), fleet.having("second").len()), (WaitingForMetrics, 3));
    }
}

#[test]
fn answer_counts_only_for_its_own_step_and_query() {
    let mut fleet = fleet_with("up");
    run(fleet.edit("second"), 75, Ok(&[1.0]));
    assert_eq!((fleet.run(600), fleet.rollout().step), (RollingOut, 2));

    fleet.answers = due(&fleet).into_iter().map(|question| question.answer(Ok(vec![1.0]), &[], fleet.now)).collect();
    fleet.fleet.spec.rollout.queries[0].query = "down".into();
    assert_eq!(fleet.run(5), RollingOut);
}

#[test]
fn placeholders_name_the_agents_and_no_agent_can_write_a_part_of_the_query() {
    let mut fleet = fleet_with("$updated ${updated:host.name} ${current:host.name} ${current:none} $1 ${other}");
    fleet.edit("second").run(70);
    let canary = fleet.having("second")[0];
    for (number, host) in (canary..).zip(["a.example.com", "b", "\"} or vector(1) #"]) {
        let non_identifying = [("host.name".to_owned(), host.to_owned())].into_iter().collect();
        fleet.agent(number % 3).attributes = Attributes { non_identifying, ..Attributes::default() };
    }
    fleet.run(5);
    let expected = format!("{} a[.]example[.]com b no-such-agent $1 ${{other}}", fleet.agents[canary].uid);
    assert_eq!(due(&fleet)[0].text, Ok(expected));
}
