//! Tests of the schedule, on a machine whose true state the test knows.

use std::time::Duration;

use opamp::messages::AgentRemoteConfig;
use opamp_client::Outcome;
use proptest::prelude::*;
use tokio::time::Instant;

use super::schedule::{Attempt, Schedule, Step};
use crate::{
    release::{Change, InstalledPackage, InstalledPackages, Release, Releases},
    settings::Settings,
};

/// The names of configurations and packages say what they do: `invalid` fails its validation, `bad` fails at its start,
/// and `late` fails after it was ready.
struct Machine {
    schedule: Schedule,
    now: Instant,
    /// What the agent's process has, and whether it is ready.
    agent: Option<(String, bool)>,
    is_port_taken: bool,
    starts: Vec<Instant>,
    verdicts: Vec<String>,
}

fn config(name: &'static str) -> Change {
    Change::Config(AgentRemoteConfig { config: None, config_hash: name.into() })
}

fn package(name: &'static str) -> Change {
    let top_level = Some(InstalledPackage { content_hash: name.into(), ..InstalledPackage::default() });
    Change::Packages(InstalledPackages { all_packages_hash: name.into(), top_level })
}

/// Returns a text such as `a on local`, or `None` without a configuration.
fn launch_of(release: &Release) -> Option<String> {
    let config = String::from_utf8_lossy(&release.config.as_ref()?.config_hash);
    Some(format!("{config} on {}", release.package().map_or("local", |package| &package.content_hash)))
}

impl Machine {
    fn new(releases: Releases) -> Self {
        let now = Instant::now();
        let schedule = Schedule::new(releases, &Settings::with("").agent, now);
        Self { schedule, now, agent: None, is_port_taken: false, starts: Vec::new(), verdicts: Vec::new() }
    }

    /// Returns a machine on which each change has had time to end.
    fn after(changes: impl IntoIterator<Item = Change>) -> Self {
        let mut machine = Self::new(Releases::default());
        for change in changes {
            machine.schedule.offer(change, machine.now);
            machine.run(30);
        }
        machine
    }

    fn run(&mut self, turns: usize) {
        (0..turns).for_each(|_| self.turn());
    }

    /// Does the steps that are due, and lets one thing happen.
    fn turn(&mut self) {
        while let Some(step) = self.schedule.next_step(self.now) {
            self.perform(step);
        }
        match self.agent.take() {
            Some((launch, false)) if !launch.contains("bad") && !self.is_port_taken => self.become_ready(launch),
            Some((launch, is_ready)) if !is_ready || launch.contains("late") => self.schedule.fail(launch, self.now),
            Some(running) => self.agent = Some(running),
            None => self.now = self.schedule.deadline().map_or(self.now, |deadline| deadline.max(self.now)),
        }
        for verdict in self.schedule.take_verdicts() {
            let name = match &verdict.change {
                Change::Config(config) => &config.config_hash,
                Change::Packages(packages) => &packages.all_packages_hash,
                Change::Destinations(offer) => &offer.hash,
            };
            let word = if verdict.outcome == Outcome::Applied { "applied" } else { "failed" };
            self.verdicts.push(format!("{} {word}", String::from_utf8_lossy(name)));
        }
    }

    fn perform(&mut self, step: Step) {
        match step {
            Step::Stop => self.agent = None,
            Step::StartCurrent => self.start(launch_of(self.schedule.releases().current())),
            Step::Try(mut attempt) => match launch_of(&attempt.release) {
                None => self.commit(*attempt),
                Some(launch) if launch.contains("invalid") => self.schedule.refuse(attempt.change, launch, self.now),
                Some(launch) => {
                    attempt.release.rendition.clone_from(&launch);
                    self.schedule.begin_trial(*attempt);
                    self.start(Some(launch));
                }
            },
        }
    }

    fn start(&mut self, launch: Option<String>) {
        self.starts.extend(launch.as_ref().map(|_| self.now));
        self.agent = launch.map(|launch| (launch, false));
    }

    fn become_ready(&mut self, launch: String) {
        match self.schedule.trial().cloned() {
            Some(attempt) => self.commit(attempt),
            None => self.schedule.ready(&launch),
        }
        self.agent = Some((launch, true));
    }

    fn commit(&mut self, Attempt { change, release }: Attempt) {
        let stored = self.schedule.releases().with(release);
        self.schedule.commit(change, stored);
    }

    fn runs(&self) -> Option<&str> {
        self.agent.as_ref().filter(|(_, is_ready)| *is_ready).map(|(launch, _)| launch.as_str())
    }
}

#[test]
fn failed_change_is_reported_and_the_last_good_release_runs() {
    for (change, expected) in [
        (config("invalid"), &["invalid failed"][..]),
        (config("bad"), &["bad failed"]),
        (package("bad"), &["bad failed"]),
        (config("late"), &["late applied", "late failed", "a applied"]),
        (package("late"), &["late applied", "late failed"]),
    ] {
        let machine = Machine::after([config("a"), change]);
        assert_eq!(machine.runs(), Some("a on local"));
        assert_eq!(machine.verdicts[1..], *expected);
    }
}

#[test]
fn invalid_change_does_not_restart_the_agent() {
    assert_eq!(Machine::after([config("a"), config("invalid")]).starts.len(), 1);
}

#[test]
fn proven_release_is_restarted_with_backoff_and_never_given_up() {
    let mut machine = Machine::after([config("a"), config("b")]);
    machine.schedule.proven();
    machine.is_port_taken = true;
    machine.schedule.restart();
    machine.starts.clear();
    machine.run(18);
    let delays: Vec<_> = machine.starts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60]);
    machine.is_port_taken = false;
    machine.run(3);
    assert_eq!(machine.runs(), Some("b on local"));
}

#[test]
fn new_release_gets_another_turn_if_the_old_one_fails_too() {
    let mut machine = Machine::after([config("old"), config("new")]);
    machine.is_port_taken = true;
    machine.schedule.restart();
    machine.run(11);
    machine.is_port_taken = false;
    machine.run(3);
    assert_eq!(machine.runs(), Some("new on local"));
    assert_eq!(machine.verdicts[2..], ["new failed", "old failed", "new applied"]);
}

#[test]
fn first_configuration_is_tried_until_it_starts_and_fails_only_once() {
    let mut machine = Machine { is_port_taken: true, ..Machine::new(Releases::default()) };
    machine.schedule.offer(config("a"), machine.now);
    machine.run(20);
    machine.is_port_taken = false;
    machine.run(3);
    assert_eq!(machine.verdicts, ["a failed", "a applied"]);
}

#[test]
fn new_machine_returns_from_a_package_that_has_never_run() {
    let machine = Machine::after([package("bad"), config("a")]);
    assert_eq!(machine.runs(), Some("a on local"));
    assert_eq!(machine.verdicts, ["bad applied", "a failed", "bad failed", "a applied"]);
}

#[test]
fn configuration_that_the_policy_now_forbids_fails_alone_and_is_kept() {
    let mut machine = Machine::after([config("a"), config("b"), package("new")]);
    let stored = machine.schedule.releases().clone();
    let mut launches: Vec<_> = stored.substitutes().iter().map(launch_of).collect();
    launches.dedup();
    assert_eq!(launches, [Some("b on new".into()), Some("a on new".into()), None]);
    machine.schedule.substitute(&stored.substitutes().pop().unwrap(), "forbidden");
    machine.run(1);
    assert_eq!(machine.verdicts[3..], ["b failed"]);
    assert!(*machine.schedule.releases() == stored);
}

#[derive(Clone, Debug)]
enum Happening {
    Config(&'static str),
    Package(&'static str),
    Restart,
    Crash,
    PowerCut,
    PortIsTaken(bool),
    Turn,
}

fn happening() -> impl Strategy<Value = Happening> {
    let name = || prop::sample::select(vec!["a", "b", "invalid", "bad", "late", "late too"]);
    prop_oneof![
        2 => name().prop_map(Happening::Config),
        2 => name().prop_map(Happening::Package),
        1 => prop::sample::select(vec![Happening::Restart, Happening::Crash, Happening::PowerCut]),
        1 => any::<bool>().prop_map(Happening::PortIsTaken),
        6 => Just(Happening::Turn),
    ]
}

proptest! {
    #[test]
    fn whatever_happens_a_working_release_runs_in_the_end(happenings in prop::collection::vec(happening(), 0..80)) {
        let mut machine = Machine::after([config("first")]);
        for happening in happenings {
            match happening {
                Happening::Config(name) => machine.schedule.offer(config(name), machine.now),
                Happening::Package(name) => machine.schedule.offer(package(name), machine.now),
                Happening::Restart => machine.schedule.restart(),
                Happening::Crash if machine.agent.take().is_some() => machine.schedule.fail("crash".into(), machine.now),
                Happening::Crash => {}
                Happening::PowerCut => machine = Machine::new(machine.schedule.releases().clone()),
                Happening::PortIsTaken(is_taken) => machine.is_port_taken = is_taken,
                Happening::Turn => machine.turn(),
            }
            prop_assert!(machine.schedule.deadline().is_none_or(|at| at <= machine.now + Duration::from_secs(60)));
        }
        machine.is_port_taken = false;
        machine.run(60);
        let current = launch_of(machine.schedule.releases().current());
        prop_assert_eq!(machine.runs(), current.as_deref());
        prop_assert!(current.is_some_and(|launch| !launch.contains("late")));
    }
}
