//! Checks twelve properties of the planner with random events. If a case fails, proptest prints its seed and keeps it
//! in `proptest-regressions/`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleetStatus, RevisionOutcome},
    condition::ConditionStatus::{self, False, True},
    reasons::FleetReason,
    rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutCounts, RolloutPhase, RolloutStatus, RolloutVerb},
};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};

use super::simulation::{SimulatedFleet, refused};
use crate::{
    agent_facts::AgentFacts,
    rollout::{
        order::{Bucket, Threshold},
        progress::OfferProgress,
    },
};

#[derive(Clone, Copy, Debug)]
enum RolloutEvent {
    Nothing,
    Edit(Option<&'static str>),
    Pause(bool),
    Command(RolloutVerb),
    Connection(usize, ConditionStatus),
    Health(usize, ConditionStatus),
    Refusal(usize),
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LeaderKill {
    BeforeWrite,
    AfterWrite,
}

/// An event, followed by a reconcile. Only some agents are served and reported, so statuses arrive late and reordered.
#[derive(Clone, Copy, Debug)]
struct ModelRound {
    event: RolloutEvent,
    seconds: i64,
    served: u128,
    reported: u128,
    kill: Option<LeaderKill>,
}

const QUIET: ModelRound =
    ModelRound { event: RolloutEvent::Nothing, seconds: 120, served: u128::MAX, reported: u128::MAX, kill: None };
const REVISIONS: &[&str] = &["first", "second", "third", "bad", "half", "sick"];

fn round() -> impl Strategy<Value = ModelRound> {
    use RolloutVerb::{Abort, Continue, Promote, Retry};
    let agent = || (0..100_usize, select(&[True, False][..]));
    let event = prop_oneof![
        24 => Just(RolloutEvent::Nothing),
        4 => prop::option::weighted(0.9, select(REVISIONS)).prop_map(RolloutEvent::Edit),
        3 => prop::bool::weighted(0.25).prop_map(RolloutEvent::Pause),
        3 => select(&[Abort, Continue(1), Continue(2), Promote, Retry][..]).prop_map(RolloutEvent::Command),
        5 => agent().prop_map(|(agent, status)| RolloutEvent::Connection(agent, status)),
        2 => agent().prop_map(|(agent, status)| RolloutEvent::Health(agent, status)),
        1 => agent().prop_map(|(agent, _)| RolloutEvent::Refusal(agent)),
        1 => Just(RolloutEvent::Join),
    ];
    let agents = || prop_oneof![2 => Just(u128::MAX), 1 => any::<u128>()];
    let kill = prop::option::weighted(0.15, select(&[LeaderKill::BeforeWrite, LeaderKill::AfterWrite][..]));
    (event, select(&[1, 20, 60, 130, 400][..]), agents(), agents(), kill)
        .prop_map(|(event, seconds, served, reported, kill)| ModelRound { event, seconds, served, reported, kill })
}

fn strategies() -> Vec<Value> {
    let (ring, all) =
        (json!({"selector": {"matchAttributes": {"ring": "0"}}, "soak": "10s"}), json!({"agents": "100%"}));
    vec![
        json!({}),
        json!({"failurePolicy": "Pause", "maxFailures": "25%"}),
        json!({"steps": [{"agents": 2, "soak": "Manual"}, all], "maxFailures": 3}),
        json!({"steps": [ring, {"agents": "60%", "soak": "1m"}, all]}),
    ]
}

struct RolloutModel {
    fleet: SimulatedFleet,
    /// The writes since the step began or a user last acted, without those for counters.
    writes: usize,
}

impl RolloutModel {
    fn play(&mut self, ModelRound { event, seconds, served, reported, kill }: ModelRound) {
        let (size, fleet) = (self.fleet.agents.len(), &mut self.fleet);
        match event {
            RolloutEvent::Nothing => {}
            RolloutEvent::Edit(revision) => fleet.wanted = revision,
            RolloutEvent::Pause(paused) => fleet.fleet.spec.rollout.paused = paused,
            RolloutEvent::Command(verb) => (_, self.writes) = (fleet.command(verb), 0),
            RolloutEvent::Connection(agent, status) => fleet.set_connected([agent % size], status),
            RolloutEvent::Health(agent, status) => fleet.set_healthy([agent % size], status),
            RolloutEvent::Refusal(agent) => fleet.agent(agent % size).progress = refused(fleet.now),
            RolloutEvent::Join => fleet.join(),
        }
        fleet.serve(served);
        fleet.wait(seconds).report(reported);
        if kill != Some(LeaderKill::BeforeWrite) {
            let before = fleet.clone();
            fleet.reconcile();
            let write = FleetWrite { before: &before, after: fleet };
            write.check();
            self.writes = if write.is_same_step() && !write.is_substitution() { self.writes } else { 0 }
                + usize::from(write.is_decision());
            assert!(self.writes <= 3, "12: a step takes at most 3 writes");
        }
        if kill.is_some() {
            fleet.leading_since = fleet.wait(15).now;
        }
    }

    /// Runs without faults until the rollout ends. The user continues manual steps.
    fn finish(&mut self) {
        let mut writes = BTreeMap::<i64, usize>::new();
        for _ in 0..30 {
            let before = without_counters(&self.fleet);
            let verb = RolloutVerb::Continue(self.fleet.rollout().step_number());
            let is_awaited = self.fleet.reason == FleetReason::AwaitingContinue;
            self.play(if is_awaited { ModelRound { event: RolloutEvent::Command(verb), ..QUIET } } else { QUIET });
            let writes = writes.entry(self.fleet.rollout().epoch).or_default();
            *writes += usize::from(before != without_counters(&self.fleet));
            assert!(*writes <= 3, "12: a step takes at most 3 writes, including those for conditions");
            if self.fleet.rollout().phase != RolloutPhase::Progressing {
                self.play(QUIET);
                let idle = self.fleet.clone().wait(86_400).plan();
                let expected = (self.fleet.status(), self.fleet.reason, 0, None);
                return assert_eq!((&idle.status, idle.reason, idle.events.len(), idle.deadline), expected, "12: idle");
            }
        }
        panic!("the rollout does not end: {}", self.fleet.message());
    }
}

/// One reconcile. The messages of the assertions begin with the number of their property.
struct FleetWrite<'a> {
    before: &'a SimulatedFleet,
    after: &'a SimulatedFleet,
}

impl FleetWrite<'_> {
    fn check(&self) {
        self.check_ready();
        self.check_revisions();
        if self.is_decision() {
            self.check_offers();
            self.check_step();
            self.check_threshold();
        }
        if self.before.status() != self.after.status() {
            self.check_convergence();
        }
    }

    /// Each write causes another reconcile.
    fn check_convergence(&self) {
        let mut fleet = self.after.clone();
        let is_stable = (0..3).any(|_| {
            let before = fleet.status().clone();
            fleet.reconcile();
            before == *fleet.status()
        });
        assert!(is_stable, "12: the writes end if nothing else happens");
    }

    fn is_decision(&self) -> bool {
        let decisions = |fleet| AgentFleetStatus { conditions: Vec::new(), ..without_counters(fleet) };
        decisions(self.before) != decisions(self.after)
    }

    fn is_same_attempt(&self) -> bool {
        self.before.rollout().attempt == self.after.rollout().attempt
    }

    fn is_same_step(&self) -> bool {
        self.is_same_attempt() && self.before.rollout().step == self.after.rollout().step
    }

    /// Returns whether the first step has begun again, because none of its agents is connected and healthy.
    fn is_substitution(&self) -> bool {
        let (before, after) = (self.before.rollout(), self.after.rollout());
        let is_witness = |(agent, offer): (&Arc<AgentFacts>, Option<String>)| {
            offer == self.before.status().update_revision
                && agent.is_connected()
                && agent.healthy.as_ref().unwrap().status == True
        };
        (before.step_number(), after.step_number()) == (1, 1)
            && before.step_started_at != after.step_started_at
            && !self.before.members.iter().zip(self.before.offers()).any(is_witness)
    }

    fn command(&self) -> Option<RolloutVerb> {
        let command: RolloutCommand = self.before.fleet.annotations().get(ROLLOUT_ANNOTATION)?.parse().unwrap();
        (command.attempt == self.before.rollout().attempt).then_some(command.verb)
    }

    /// Returns whether a user has passed the step, or has asked for all agents at once.
    fn is_forced(&self) -> bool {
        let before = self.before.rollout();
        let completed = self.before.status().revisions.iter().filter(|it| it.outcome == RevisionOutcome::Completed);
        let is_return = completed.take(2).any(|record| Some(&*record.hash) == self.after.wanted)
            || self.before.status().current_revision.as_deref() == self.after.wanted;
        let verbs = [RolloutVerb::Promote, RolloutVerb::Continue(before.step_number())];
        is_return && self.before.status().update_revision != self.after.status().update_revision
            || self.is_same_attempt() && before.at_once
            || self.command().is_some_and(|verb| verbs.contains(&verb))
    }

    fn check_offers(&self) {
        let (status, rollout, offers) = (self.after.status(), self.after.rollout(), self.after.offers());
        let (uid, update) = (self.after.fleet.uid().unwrap(), status.update_revision.as_ref().unwrap());
        let mut order: Vec<_> = (0..offers.len()).collect();
        order.sort_by_cached_key(|it| {
            (rollout.selector.is_some() && it % 5 != 0, Bucket::of(&self.after.agents[*it].uid, &uid, update))
        });
        let updated = match rollout.phase {
            RolloutPhase::Completed => offers.len(),
            RolloutPhase::RolledBack => 0,
            RolloutPhase::Progressing | RolloutPhase::Halted => admitted(self.after).count(),
        };
        for (place, agent) in order.into_iter().enumerate() {
            let expected = if place < updated { &status.update_revision } else { &status.current_revision };
            assert_eq!(&offers[agent], expected, "1: the first agents get the update, the others the current revision");
        }
        let is_newer = self.before.rollout().epoch < rollout.epoch;
        assert!(is_newer || self.before.offers() == offers, "1: replicas with the same epoch agree");
        let mut replica = self.after.clone();
        replica.fleet.status = serde_json::from_str(&serde_json::to_string(status).unwrap()).unwrap();
        assert_eq!(replica.offers(), offers, "1: replicas agree");
    }

    fn check_step(&self) {
        let (status, rollout, offers) = (self.after.status(), self.after.rollout(), self.after.offers());
        if self.is_same_attempt() && !rollout.at_once && rollout.attempt > 0 {
            let connected = self.before.members.iter().filter(|it| it.is_connected()).count();
            let reached = admitted(self.before).filter(|it| it.is_connected()).count();
            let end = rollout.step_number() + usize::from(rollout.phase == RolloutPhase::Completed);
            for number in self.before.rollout().step_number() + 1..end {
                let skipped = self.after.fleet.spec.rollout.step(number).unwrap();
                assert!(!skipped.is_manual() && skipped.size(connected) <= reached, "3: a skipped step adds no agent");
            }
        }
        let has_begun = !self.is_same_step() && rollout.phase == RolloutPhase::Progressing;
        let Some(step) = self.after.fleet.spec.rollout.step(rollout.step_number()).filter(|_| has_begun) else {
            return;
        };
        let connected: Vec<_> = (0..offers.len()).filter(|it| self.after.members[*it].is_connected()).collect();
        let admitted: Vec<_> = connected.iter().filter(|it| offers[**it] == status.update_revision).collect();
        if step.selector.is_some() {
            assert_eq!(admitted, connected.iter().filter(|it| *it % 5 == 0).collect::<Vec<_>>(), "2: the ring");
        } else {
            assert_eq!(admitted.len(), step.size(connected.len()), "2: a step admits exactly its number of agents");
        }
    }

    fn check_threshold(&self) {
        let (before, after) = (self.before.rollout(), self.after.rollout());
        let (old, new) =
            (if self.is_same_attempt() { Threshold::of(before) } else { Threshold::NONE }, Threshold::of(after));
        assert!(after.epoch > before.epoch || after.epoch == before.epoch && old == new, "5: the epoch grows");
        assert!(
            new >= old || (new, after.phase) == (Threshold::NONE, RolloutPhase::RolledBack),
            "5: it falls only to 0"
        );
        assert!(!self.is_same_attempt() || before.phase != RolloutPhase::RolledBack, "5: a rollback ends the attempt");
        let is_current = self.after.status().update_revision == self.before.status().current_revision;
        if self.after.fleet.spec.rollout.paused || self.after.wanted.is_none() {
            assert!(is_current || self.is_same_attempt() && new <= old, "11: a pause admits no agent");
        }
        let is_first_step = old == Threshold::NONE && after.step_number() == 1 || self.is_substitution();
        if (new > old || after.phase == RolloutPhase::Completed) && !is_first_step && !self.is_forced() {
            assert_ne!(self.after.status().update_revision.as_deref(), Some("bad"), "4: it stays in the first step");
            self.check_gate();
        }
    }

    fn check_gate(&self) {
        let (fleet, rollout) = (self.before, self.before.rollout());
        let step = fleet.fleet.spec.rollout.step(rollout.step_number()).unwrap();
        let (start, soak) = (rollout.step_started_at.as_ref().unwrap().0, step.soak_time());
        let first_soak = fleet.fleet.spec.rollout.steps[0].soak_time();
        let (mut succeeded, mut blocking, mut evaluated) = (0, 0, 0);
        for agent in admitted(fleet).filter(|it| it.is_connected() || has_update(fleet, it)) {
            let has_soaked = |soak: Duration| {
                working_since(fleet, agent).is_some_and(|since| {
                    if agent.is_connected() {
                        // A new step begins the soak again. A new leader does not.
                        since.max(start) + soak <= fleet.now
                    } else {
                        soak.is_zero() || since + soak <= agent.connected.as_ref().unwrap().since
                    }
                })
            };
            let is_excused = agent.joined > Some(start) || !agent.is_connected() && has_soaked(first_soak);
            let refuses = has_update(fleet, agent) && agent.progress != OfferProgress::Applied;
            succeeded += usize::from(has_soaked(soak));
            blocking += usize::from(refuses || !has_soaked(soak) && !is_excused);
            evaluated += 1;
        }
        assert!(!step.is_manual() && succeeded > 0, "3: an agent has succeeded");
        let accepted = usize::try_from(rollout.accepted_failures).unwrap();
        let tolerated = tolerated(fleet, evaluated, fleet.members.len());
        assert!(blocking <= tolerated.max(accepted), "3: few agents have failed or are pending");
    }

    fn check_revisions(&self) {
        let (before, after) = (self.before.status(), self.after.status());
        if before.current_revision != after.current_revision {
            let completed = (&after.current_revision, self.after.rollout().phase);
            assert_eq!(completed, (&before.update_revision, RolloutPhase::Completed), "6");
        }
        let is_edited = self.before.wanted.is_some() && self.before.wanted != before.update_revision.as_deref();
        let is_ordered = matches!(self.command(), Some(RolloutVerb::Retry | RolloutVerb::Promote));
        assert!(self.is_same_attempt() || is_edited || is_ordered, "7: an attempt needs a cause");
    }

    fn check_ready(&self) {
        let fleet = self.after;
        let is_present = |it: &AgentFacts| {
            it.is_connected() || fleet.now < it.connected.as_ref().unwrap().since + Duration::from_secs(60)
        };
        let present = fleet.members.iter().filter(|it| is_present(it)).count();
        let (working, refusing): (Vec<_>, Vec<_>) =
            with_update(fleet).partition(|it| it.progress == OfferProgress::Applied);
        let is_tolerated = refusing.iter().filter(|it| is_present(it)).count() <= tolerated(fleet, present, present);
        if fleet.reason == FleetReason::Completed {
            // Invalid inputs have their own reason, which takes precedence.
            let wanted = fleet.wanted.or_else(|| fleet.status().update_revision.as_deref());
            assert!(fleet.offers().iter().all(|offer| offer.as_deref() == wanted), "10: all get the spec");
            assert_eq!(fleet.status().current_revision.as_deref(), wanted, "10: the rollout has ended");
            assert!(is_tolerated, "10: few agents refuse it");
            assert!(present > 0 || refusing.is_empty(), "10: the agents have not exited with an error");
        } else if fleet.reason == FleetReason::AgentsFailed {
            let is_unproven = !refusing.is_empty() && !working.iter().any(|it| it.is_connected());
            assert!(!is_tolerated || is_unproven, "10: only refusals fail a completed rollout");
        }
    }
}

fn without_counters(fleet: &SimulatedFleet) -> AgentFleetStatus {
    let rollout = RolloutStatus {
        agents: RolloutCounts::default(),
        accepted_failures: 0,
        leader_since: None,
        ..fleet.rollout().clone()
    };
    AgentFleetStatus { rollout: Some(rollout), agents: None, failures: Vec::new(), ..fleet.status().clone() }
}

/// Returns the members that are offered the update.
fn admitted(fleet: &SimulatedFleet) -> impl Iterator<Item = &AgentFacts> {
    let offers = fleet.members.iter().zip(fleet.offers());
    offers.filter(|(_, offer)| *offer == fleet.status().update_revision).map(|(agent, _)| &**agent)
}

fn with_update(fleet: &SimulatedFleet) -> impl Iterator<Item = &AgentFacts> {
    let update = fleet.status().update_revision.as_deref();
    fleet.members.iter().map(AsRef::as_ref).filter(move |it| it.revision.as_ref().map(|it| &*it.hash) == update)
}

/// Returns whether the agent has got the update in this attempt.
fn has_update(fleet: &SimulatedFleet, agent: &AgentFacts) -> bool {
    let revision = agent.revision.as_ref().unwrap();
    Some(&*revision.hash) == fleet.status().update_revision.as_deref()
        && revision.rollout_epoch >= fleet.rollout().attempt
}

/// Returns since when the agent runs the update without a fault.
fn working_since(fleet: &SimulatedFleet, agent: &AgentFacts) -> Option<Timestamp> {
    let revision =
        agent.revision.as_ref().filter(|_| has_update(fleet, agent) && agent.progress == OfferProgress::Applied)?;
    let Some(health) = agent.healthy.as_ref().filter(|_| !revision.was_unhealthy) else {
        return Some(revision.undisturbed_since);
    };
    (health.status == True).then(|| health.since.max(revision.undisturbed_since))
}

/// Computes `maxFailures` of the strategies without the code under test.
fn tolerated(fleet: &SimulatedFleet, evaluated: usize, all: usize) -> usize {
    match json!(fleet.fleet.spec.rollout.max_failures).as_str() {
        Some("2%") => evaluated / 50,
        Some("25%") => evaluated / 4,
        _ => 3 * evaluated / all.max(1),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn rollout_keeps_its_properties_during_random_events(
        size in 1..12_usize, strategy in select(strategies()), first in select(REVISIONS), rounds in vec(round(), 0..60),
    ) {
        let mut model = RolloutModel { fleet: SimulatedFleet::with(size, &strategy), writes: 0 };
        model.fleet.edit(first);
        rounds.into_iter().for_each(|round| model.play(round));
        model.fleet.fleet.spec.rollout.paused = false;
        model.fleet.edit("last").set_connected([0], True);
        model.play(QUIET);
        model.finish();
        prop_assert_eq!(model.fleet.reason, FleetReason::Completed, "9: a good update completes");
    }

    #[test]
    fn good_update_completes_however_many_agents_are_offline(
        offline in vec(prop::bool::weighted(0.6), 0..20), strategy in select(strategies()), rounds in vec(round(), 0..30),
    ) {
        let mut model = RolloutModel { fleet: SimulatedFleet::with(offline.len() + 1, &strategy), writes: 0 };
        model.fleet.edit("second").set_connected((1..=offline.len()).filter(|it| offline[it - 1]), False);
        // A real leader counts an agent only for seconds after it has left. Its successor relies on that.
        if rounds.iter().any(|round| round.kill.is_some()) {
            model.fleet.report(u128::MAX);
        }
        for round in rounds {
            use RolloutEvent::{Connection, Join, Nothing, Pause};
            let event = if matches!(round.event, Connection(_, True) | Join | Pause(_)) { round.event } else { Nothing };
            // All rounds together are shorter than the timeout of a step, so no status arrives too late.
            model.play(ModelRound { event, seconds: 30, ..round });
        }
        model.play(ModelRound { event: RolloutEvent::Pause(false), ..QUIET });
        model.finish();
        prop_assert_eq!(model.fleet.reason, FleetReason::Completed, "9");
        let size = model.fleet.agents.len();
        model.fleet.set_connected(0..size, True);
        model.play(QUIET);
        prop_assert_eq!(model.fleet.having("second").len(), size, "9: the others get it when they return");
    }

    #[test]
    fn killed_leaders_do_not_change_the_outcome_of_a_rollout(
        size in 1..12_usize, strategy in select(strategies()), update in select(REVISIONS),
        kills in vec(prop::option::of(select(&[LeaderKill::BeforeWrite, LeaderKill::AfterWrite][..])), 1..12),
    ) {
        let mut fleet = SimulatedFleet::with(size, &strategy);
        fleet.edit(update);
        let [undisturbed, killed] = [Vec::new(), kills].map(|kills| {
            let mut model = RolloutModel { fleet: fleet.clone(), writes: 0 };
            kills.into_iter().for_each(|kill| model.play(ModelRound { kill, seconds: 40, ..QUIET }));
            model.finish();
            (model.fleet.reason, model.fleet.offers(), model.fleet.received)
        });
        if ["bad", "sick"].contains(&update) {
            let first = &strategy["steps"][0];
            let agents = if first.is_null() { 1 } else if first["agents"] == 2 { size.min(2) } else { size.div_ceil(5) };
            prop_assert_eq!(killed.2[update].len(), agents, "4: only the first step gets it");
            let is_rolled_back = killed.1.iter().all(|offer| offer.as_deref() == Some("first"));
            prop_assert_eq!(is_rolled_back, strategy["failurePolicy"] != "Pause", "4: the fleet recovers");
        }
        prop_assert_eq!(undisturbed, killed, "8");
    }
}
