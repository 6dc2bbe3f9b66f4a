//! The check of data, with collectors in memory. Their counters pass through the real meter and tracker.
//!
//! The name of a revision says what it does to the spans: see [`Collector::count`].

use std::{sync::Arc, time::Duration};

use opamp::data_flow::{
    Floor, Period, Report, Signal, Trouble,
    meter::{ExporterReading, Meter, SignalReading},
};
use opamp_operator_api::{
    condition::ConditionStatus,
    data_check::{DataCheckMode, DataFlowResult},
    reasons::FleetReason::{self, BackendDown, Completed, DataChanged, RolledBack, RollingOut},
    rollout::RolloutVerb,
};
use serde_json::json;

use super::fleet::ScriptedFleet;
use crate::{
    agent_facts::Doubt,
    data_flow::tracker::{FleetState, FlowTracker, Precision},
    rollout::{history::good_revision, urgency::may_roll_back},
};

/// A collector and its supervisor.
struct Collector {
    /// The spans that its senders offer in each second.
    traffic: u64,
    revision: Arc<str>,
    age: u64,
    counters: SignalReading,
    meter: Meter,
    before: Option<Period>,
    /// Changes each report.
    lie: fn(&mut Period),
    tracker: FlowTracker,
}

struct Site {
    fleet: ScriptedFleet,
    collectors: Vec<Collector>,
    backend: Backend,
    precision: Precision,
    runs: u32,
}

#[derive(Clone, Copy, PartialEq)]
enum Backend {
    Up,
    Down,
}

impl Collector {
    fn restart(&mut self, revision: &Arc<str>, run: u32) {
        self.before = Some(self.meter.period());
        self.revision = Arc::clone(revision);
        self.age = 0;
        self.counters = SignalReading { intake: u32::from(["port", "tuned"].contains(&&**revision)), ..<_>::default() };
        self.meter = Meter::new(run);
    }

    /// Lets two seconds pass.
    fn count(&mut self, backend: Backend) {
        self.age += 2;
        let kind = self.revision.trim_end_matches(char::is_numeric);
        let arrived = if kind == "port" { 0 } else { 2 * self.traffic };
        let accepted = if kind == "limit" { 0 } else { arrived };
        self.counters.accepted += accepted;
        self.counters.refused += arrived - accepted;
        let names: &[&str] = match kind {
            "nop" => &["debug", "nop"],
            "renamed" | "renamedx" => &["otlp/main"],
            "two" => &["otlp", "otlp/copy"],
            _ => &["otlp"],
        };
        for name in names {
            let exporter: &mut ExporterReading = self.counters.exporters.entry((*name).into()).or_default();
            exporter.received += accepted;
            let passed = match kind {
                "filter" => accepted / 10,
                "drop" => 0,
                _ => accepted,
            };
            let waiting = exporter.queue.take().unwrap_or_default() + passed;
            let is_stalled = backend == Backend::Down || ["dead", "renamedx"].contains(&kind);
            exporter.queue = Some(if is_stalled { waiting } else { 0 });
            match (kind, *name) {
                (_, "nop") => {}
                _ if is_stalled => {}
                ("token", _) => exporter.failed += waiting,
                _ => exporter.sent += waiting,
            }
        }
        self.meter.record(&[(Signal::Spans, self.counters.clone())].into(), Duration::from_secs(self.age));
    }

    fn report(&mut self) -> Option<Report> {
        if !self.meter.is_due() {
            return None;
        }
        self.meter.mark_reported();
        let mut current = self.meter.period();
        (self.lie)(&mut current);
        Some(Report { current: (*self.revision != *"blind").then_some(current), before: self.before.clone() })
    }
}

impl Site {
    /// Returns collectors with this traffic that have run the revision `first` for two minutes. One tries an update
    /// for 30 s, and then all get it.
    fn with(traffic: &[u64]) -> Self {
        Self::with_precision(traffic, Precision::Fine)
    }

    fn with_precision(traffic: &[u64], precision: Precision) -> Self {
        let rollout = json!({"steps": [{"agents": 1, "soak": "30s"}, {"agents": "100%"}], "progressDeadline": "10s"});
        let collector = |traffic: &u64| Collector {
            traffic: *traffic,
            revision: "first".into(),
            age: 0,
            counters: SignalReading::default(),
            meter: Meter::new(0),
            before: None,
            lie: |_| {},
            tracker: FlowTracker::default(),
        };
        let (fleet, collectors) =
            (ScriptedFleet::with(traffic.len(), &rollout), traffic.iter().map(collector).collect());
        let mut site = Self { fleet, collectors, backend: Backend::Up, precision, runs: 0 };
        site.run(120);
        site
    }

    fn set_steps(&mut self, steps: serde_json::Value) {
        self.fleet.fleet.spec.rollout.steps = serde_json::from_value(steps).unwrap();
    }

    fn five() -> Self {
        Self::with(&[100; 5])
    }

    fn edit(&mut self, revision: &'static str) -> &mut Self {
        self.fleet.edit(revision);
        self
    }

    /// Starts an edit, and returns the number of the collector that tries it.
    fn canary_of(&mut self, revision: &'static str) -> usize {
        self.edit(revision).run(4);
        self.fleet.having(revision)[0]
    }

    fn run(&mut self, seconds: u64) -> FleetReason {
        for _ in 0..seconds / 2 {
            self.fleet.wait(2);
            (0..self.collectors.len()).for_each(|number| self.tick(number));
            self.fleet.members.clone_from(&self.fleet.agents);
            self.fleet.reconcile();
            self.fleet.serve();
        }
        self.fleet.reason
    }

    /// Returns the first reason other than those of a running rollout, and the seconds until then.
    fn run_until_result(&mut self) -> (FleetReason, u64) {
        self.run(4);
        let seconds = (6..1_000).step_by(2).find(|_| self.run(2) != RollingOut).expect("the rollout has a result");
        (self.fleet.reason, seconds)
    }

    fn tick(&mut self, number: usize) {
        let (collector, agent) = (&mut self.collectors[number], Arc::clone(&self.fleet.agents[number]));
        let revision = &agent.revision.as_ref().unwrap().hash;
        if collector.revision != *revision {
            self.runs += 1;
            collector.restart(revision, self.runs);
        }
        collector.count(self.backend);
        let Some(report) = collector.report() else { return };
        if !agent.is_connected() || agent.is_unknown() {
            return;
        }
        let attempt = self.fleet.rollout().internal.attempt_epoch;
        let state =
            FleetState { good_revision: good_revision(self.fleet.status()), attempt, precision: self.precision };
        if let Some(flow) = collector.tracker.receive(report, &agent, state, self.fleet.now) {
            self.fleet.agent(number).flow = Some(Arc::new(flow));
        }
    }

    /// The replica forgets all reports.
    fn restart_replica(&mut self) {
        (0..self.collectors.len()).for_each(|number| self.restart_tracker(number));
    }

    fn restart_tracker(&mut self, number: usize) {
        self.collectors[number].tracker = FlowTracker::default();
        self.collectors[number].meter.mark_due();
        self.fleet.agent(number).flow = Some(Arc::default());
    }

    fn reached(&self, revision: &str) -> usize {
        self.fleet.received[revision].len()
    }

    fn result(&self) -> Option<DataFlowResult> {
        self.fleet.rollout().data_flow.as_ref().map(|data| data.result)
    }

    fn others(&mut self, canary: usize) -> impl Iterator<Item = &mut Collector> {
        self.collectors.iter_mut().enumerate().filter(move |(number, _)| *number != canary).map(|(_, it)| it)
    }
}

#[test]
fn change_that_loses_data_is_rolled_back_from_one_agent_within_a_minute() {
    for (revision, reason, cause) in [
        ("dead", "ExporterStalled", "exporter otlp has sent nothing of 1,200 spans (before, it sent 100 %)"),
        ("renamedx", "ExporterStalled", "exporter otlp/main has sent nothing of"),
        ("token", "ExporterFailing", "exporter otlp has failed to send 1,200 of 1,200 spans"),
        ("nop", "NothingExported", "200 spans have arrived, but go only to debug and nop (before: to otlp)"),
        ("limit", "ReceiverRefusing", "the receivers have refused 1,200 of 1,200 spans"),
        ("drop", "NothingExported", "exporter otlp has sent nothing of"),
    ] {
        for agents in [1, 2, 5] {
            let mut site = Site::with(&vec![100; agents]);
            let (result, seconds) = site.edit(revision).run_until_result();
            assert_eq!((result, site.reached(revision)), (RolledBack, 1), "{revision} on {agents}");
            assert!(seconds < 60, "{revision} on {agents}: {seconds} s");
            assert!(site.fleet.message().starts_with(cause), "{}", site.fleet.message());
            assert_eq!((&*site.fleet.status().failures[0].reason, site.result()), (reason, Some(DataFlowResult::Lost)));
        }
    }
}

#[test]
fn good_change_takes_no_longer_than_its_soak_and_one_report() {
    for revision in ["second", "renamed", "two", "tuned"] {
        let mut site = Site::five();
        let (result, seconds) = site.edit(revision).run_until_result();
        assert_eq!((result, site.result()), (Completed, Some(DataFlowResult::Flowing)), "{revision}");
        assert!(seconds <= 40, "{revision}: {seconds} s");
    }
}

#[test]
fn much_less_data_waits_for_a_user_who_accepts_it_for_all_steps() {
    for (before, revision, change) in [
        ("first", "filter", "spans (before, it sent 100 %); that may be intended"),
        ("first", "port", "0 spans arrive in a minute (before: 6,000)"),
        ("two", "second", "exporter otlp/copy no longer gets spans (before: 6,000 a minute)"),
    ] {
        let mut site = Site::five();
        site.edit(before).run(120);
        assert_eq!(site.edit(revision).run_until_result().0, DataChanged, "{revision}");
        assert!(site.fleet.message().contains(change), "{}", site.fleet.message());
        let status = site.fleet.status().clone();
        assert_eq!((site.run(600), site.reached(revision)), (DataChanged, 1), "{revision}");
        assert_eq!(site.fleet.status().rollout, status.rollout, "new numbers cause no write");
        assert!(!may_roll_back(&site.fleet.fleet, &[], site.fleet.now), "it must not overtake other fleets");

        site.fleet.command(RolloutVerb::Continue(1));
        assert_eq!((site.run(120), site.result()), (Completed, Some(DataFlowResult::Accepted)), "{revision}");
        assert_eq!(site.edit(if revision == "filter" { "filter2" } else { "third" }).run(120), Completed, "{revision}");
    }
}

#[test]
fn outage_in_any_step_blames_nobody_and_the_rollout_goes_on_afterwards() {
    for agents in [1, 2, 5] {
        for begins_after in [0, 10, 32, 34] {
            let mut site = Site::with(&vec![100; agents]);
            // A single agent that has never delivered with the update cannot know better.
            site.edit("second").run(if agents == 1 { 10 } else { begins_after });
            site.backend = Backend::Down;
            assert_eq!(site.run(400), BackendDown, "{agents} agents, after {begins_after} s");
            site.backend = Backend::Up;
            assert_eq!(site.run(120), Completed, "{agents} agents, after {begins_after} s");
        }
    }
}

#[test]
fn bad_change_during_an_outage_does_not_pass_when_the_outage_ends() {
    let mut site = Site::five();
    site.canary_of("dead");
    site.backend = Backend::Down;
    assert_eq!(site.run(120), BackendDown);
    site.backend = Backend::Up;
    assert_eq!((site.run(90), site.reached("dead")), (RolledBack, 1));
}

#[test]
fn user_can_go_on_without_the_backend() {
    let mut site = Site::five();
    site.backend = Backend::Down;
    site.run(30);
    assert_eq!(site.edit("second").run(60), BackendDown);
    site.fleet.command(RolloutVerb::Continue(1));
    assert_eq!(site.run(60), Completed);
    assert!(site.fleet.message().contains("agents lose data"), "{}", site.fleet.message());
}

#[test]
fn first_step_prefers_an_agent_with_traffic() {
    for busy in 0..5 {
        let mut traffic = [0; 5];
        traffic[busy] = 100;
        assert_eq!(Site::with(&traffic).canary_of("second"), busy);
    }
}

#[test]
fn first_step_gets_another_agent_if_the_senders_of_its_own_have_left() {
    let mut site = Site::five();
    let canary = site.canary_of("dead");
    site.collectors[canary].traffic = 0;
    assert_eq!((site.run(180), site.reached("dead")), (RolledBack, 2));
}

#[test]
fn rollout_without_evidence_completes_and_says_so() {
    let mut idle = Site::with(&[0; 5]);
    assert_eq!(idle.edit("dead").run(60), Completed);
    assert!(idle.fleet.message().ends_with("data was not checked, because no agent had traffic"));

    let mut without_counters = ScriptedFleet::twenty();
    assert_eq!(without_counters.edit("second").run(600), Completed);
    assert!(without_counters.message().ends_with("data was not checked, because no agent reports counters"));
}

#[test]
fn agent_that_announces_counters_and_sends_none_delays_its_step_by_90_seconds() {
    let mut fleet = ScriptedFleet::with(1, &json!({"steps": [{"agents": "100%"}], "progressDeadline": "10s"}));
    fleet.agent(0).flow = Some(Arc::default());
    assert_eq!([fleet.edit("second").run(90), fleet.run(15)], [RollingOut, Completed]);
}

#[test]
fn fleet_can_turn_the_check_off() {
    let mut site = Site::five();
    site.fleet.fleet.spec.rollout.data_check = DataCheckMode::Disabled;
    assert_eq!((site.edit("nop").run(60), site.result()), (Completed, None));
}

#[test]
fn senders_that_move_to_other_gateways_or_stop_everywhere_raise_no_alarm() {
    for of_others in [125, 0] {
        let mut site = Site::five();
        let canary = site.canary_of("tuned");
        site.collectors[canary].traffic = 0;
        site.others(canary).for_each(|other| other.traffic = of_others);
        assert_eq!(site.run_until_result().0, Completed, "the others get {of_others}");
    }
}

#[test]
fn one_lying_agent_changes_no_verdict_of_another() {
    let stalls: fn(&mut Period) = |period| period.signals[0].exporters[0].trouble = Some(Trouble::Stalled);
    let is_fine: fn(&mut Period) = |period| period.signals[0].exporters[0].trouble = None;
    let sends_little: fn(&mut Period) = |period| period.signals[0].exporters[0].sent /= 100;
    let gets_all: fn(&mut Period) = |period| period.signals[0].per_minute = u64::MAX;
    let is_slow: fn(&mut Period) = |period| period.signals[0].exporters[0].delay_seconds = 240;
    let knows_new_name: fn(&mut Period) = |period| {
        period.signals[0].exporters[0].name = "otlp/main".into();
        period.signals[0].exporters[0].trouble = Some(Trouble::Stalled);
    };
    for (revision, backend, lie, expected) in [
        ("renamedx", Backend::Up, knows_new_name, RolledBack),
        ("dead", Backend::Up, stalls, RolledBack),
        ("dead", Backend::Up, is_slow, RolledBack),
        ("second", Backend::Down, is_fine, BackendDown),
        ("filter", Backend::Up, sends_little, DataChanged),
        ("port", Backend::Up, gets_all, DataChanged),
    ] {
        let mut site = Site::with(&[100; 4]);
        let canary = site.canary_of(revision);
        site.backend = backend;
        site.others(canary).next().unwrap().lie = lie;
        assert_eq!((site.run(100), site.reached(revision)), (expected, 1), "{revision}");
    }
}

#[test]
fn earlier_bad_edit_excuses_nothing() {
    let mut site = Site::with(&[100]);
    assert_eq!(site.edit("filter").run(60), DataChanged);
    assert_eq!(site.edit("filter2").run(120), DataChanged);
    assert_eq!(site.edit("nop").run(60), RolledBack);
}

#[test]
fn replica_that_restarts_still_knows_what_the_agent_did_before() {
    for (revision, expected) in [("filter", DataChanged), ("drop", RolledBack)] {
        let mut site = Site::with(&[100; 2]);
        site.edit(revision).run(10);
        site.restart_replica();
        assert_eq!((site.run(120), site.reached(revision)), (expected, 1), "{revision}");
    }
}

#[test]
fn agent_is_not_blamed_while_most_others_cannot_be_asked() {
    let mut site = Site::five();
    let canary = site.canary_of("second");
    site.backend = Backend::Down;
    (0..5).filter(|number| *number != canary).for_each(|number| site.fleet.agent(number).doubt = Some(Doubt::NoNews));
    site.collectors[canary].restart(&"second".into(), 99);
    assert_eq!(site.run(120), RollingOut);
}

#[test]
fn agent_that_leaves_before_its_result_proves_nothing() {
    let mut site = Site::five();
    let canary = site.canary_of("filter");
    assert_eq!(site.run(60), DataChanged);
    site.fleet.set_connected([canary], ConditionStatus::False);
    assert_eq!((site.run(120), site.reached("filter")), (DataChanged, 2));
}

#[test]
fn update_that_hides_the_counters_waits_for_a_user() {
    let mut site = Site::five();
    assert_eq!((site.edit("blind").run(120), site.reached("blind")), (DataChanged, 1));
    assert!(site.fleet.message().contains("counters can no longer be read"), "{}", site.fleet.message());
}

#[test]
fn leader_hears_rarely_of_a_crowd_but_at_once_of_what_decides_a_rollout() {
    let mut site = Site::five();
    site.precision = Precision::Coarse;
    let told = site.fleet.agents[0].flow.clone();
    site.collectors[0].traffic = 150;
    site.run(240);
    assert_eq!(site.fleet.agents[0].flow, told);

    site.backend = Backend::Down;
    assert_eq!(site.edit("second").run(30), BackendDown);
    site.backend = Backend::Up;
    assert_eq!(site.run(120), Completed);
    assert_eq!(site.edit("dead").run(60), RolledBack);
}

#[test]
fn restart_in_a_crowd_is_news_once_and_keeps_the_pauses_of_the_traffic() {
    let mut site = Site::with_precision(&[100; 5], Precision::Coarse);
    let canary = site.canary_of("second");
    site.run(2);
    let told = site.fleet.agents[canary].flow.clone().unwrap();
    let period = told.period.as_ref().unwrap();
    // The shortest stretch has 4 s, and a run needs two of them.
    assert!(period.age_seconds < 8);
    assert_eq!(period.signals[0].floor, Some(Floor { seconds: 4, items: 400 }));

    assert_eq!(site.run(120), Completed);
    assert_eq!(site.fleet.agents[canary].flow, Some(told));
}

#[test]
fn bad_change_that_begins_during_an_outage_stays_on_one_agent() {
    for (outage_before, expected) in [(60, RolledBack), (400, BackendDown)] {
        let mut site = Site::five();
        site.backend = Backend::Down;
        site.run(outage_before);
        assert_eq!(site.edit("dead").run(60), BackendDown);
        site.backend = Backend::Up;
        assert_eq!((site.run(200), site.reached("dead")), (expected, 1), "{outage_before} s");
    }
}

#[test]
fn liar_among_two_witnesses_cannot_roll_a_good_change_back() {
    let mut site = Site::with(&[100; 3]);
    let canary = site.canary_of("second");
    site.backend = Backend::Down;
    site.collectors[canary].restart(&"second".into(), 99);
    site.others(canary).next().unwrap().lie = |period| period.signals[0].exporters[0].trouble = None;
    assert_eq!(site.run(200), BackendDown);
}

#[test]
fn traffic_that_grew_long_ago_does_not_explain_a_wrong_port() {
    for precision in [Precision::Fine, Precision::Coarse] {
        let mut site = Site::with_precision(&[10; 5], precision);
        site.collectors.iter_mut().for_each(|collector| collector.traffic = 100);
        site.run(420);
        assert_eq!((site.edit("port").run(400), site.reached("port")), (DataChanged, 1), "{precision:?}");
    }
}

#[test]
fn agent_that_invents_lost_traffic_does_not_hold_up_a_gateway_whose_senders_have_moved() {
    let mut site = Site::with(&[100; 6]);
    site.set_steps(json!([{"agents": 2, "soak": "30s"}, {"agents": "100%"}]));
    site.fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!("50%")).unwrap();
    site.edit("tuned").run(4);
    let [liar, gateway] = site.fleet.having("tuned")[..] else { panic!("the step has two agents") };
    site.others(gateway).for_each(|other| other.traffic = 125);
    site.collectors[gateway].traffic = 0;
    site.collectors[liar].traffic = 0;
    site.run(2);
    site.collectors[liar].before.as_mut().unwrap().signals[0].accepted = 1 << 40;
    site.restart_tracker(liar);
    assert_eq!(site.run_until_result().0, Completed);
}

#[test]
fn continue_accepts_no_loss_that_the_status_has_not_shown() {
    let mut site = Site::five();
    site.set_steps(json!([{"agents": 3, "soak": "Manual"}, {"agents": "100%"}]));
    site.fleet.fleet.spec.rollout.max_failures = serde_json::from_value(json!("50%")).unwrap();
    let odd = site.canary_of("second");
    site.collectors[odd].lie = |period| period.signals[0].exporters[0].sent /= 100;
    assert_eq!(site.run(120), FleetReason::AwaitingContinue);
    site.fleet.command(RolloutVerb::Continue(1));
    site.run(4);
    assert_eq!((site.reached("second"), &site.fleet.rollout().internal.accepted_losses[..]), (5, &[][..]));
}

#[test]
fn traffic_that_grows_by_much_more_than_is_missing_does_not_explain_a_wrong_port() {
    let mut site = Site::five();
    let canary = site.canary_of("port");
    site.others(canary).take(2).for_each(|other| other.traffic = 250);
    assert_eq!((site.run(120), site.reached("port")), (DataChanged, 1));
}

#[test]
fn status_shows_all_changes_of_an_agent_before_a_user_can_accept_one() {
    let mut site = Site::five();
    site.edit("two").run(120);
    assert_eq!(site.edit("port").run_until_result().0, DataChanged);
    let both = "otlp/copy no longer gets spans (before: 6,000 a minute), and 0 spans arrive in a minute";
    assert!(site.fleet.message().contains(both), "{}", site.fleet.message());
    site.fleet.command(RolloutVerb::Continue(1));
    assert_eq!(site.run(120), Completed);
}

#[test]
fn accepted_filter_does_not_cover_agents_at_which_nothing_arrives() {
    let mut site = Site::five();
    site.edit("tuned").run(120);
    let canary = site.canary_of("filter");
    assert_eq!(site.run(60), DataChanged);
    site.fleet.command(RolloutVerb::Continue(1));
    site.run(2);
    site.others(canary).for_each(|other| other.traffic = 0);
    assert_eq!(site.run(120), DataChanged);
}
