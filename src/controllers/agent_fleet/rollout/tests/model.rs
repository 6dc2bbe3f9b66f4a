//! Checks twelve properties of the planner with random events. If a case fails, proptest prints its seed and keeps it
//! in `proptest-regressions/`.

use std::sync::Arc;

use kube::ResourceExt as _;
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};

use super::simulation::{SimulatedFleet, refused};
use crate::{
    agent_status::agent_summary::{AgentSummary, OfferProgress},
    api::{
        agent_fleet::RevisionOutcome,
        condition::ConditionStatus::{self, False, True},
        reasons::FleetReason,
        rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutCounts, RolloutPhase, RolloutStatus, RolloutVerb},
    },
    fleets::Threshold,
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
        for _ in 0..30 {
            let verb = RolloutVerb::Continue(self.fleet.rollout().step_number());
            let is_awaited = self.fleet.reason == FleetReason::AwaitingContinue;
            self.play(if is_awaited { ModelRound { event: RolloutEvent::Command(verb), ..QUIET } } else { QUIET });
            if self.fleet.rollout().phase != RolloutPhase::Progressing {
                return self.play(QUIET);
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
            self.check_threshold();
        }
    }

    fn is_decision(&self) -> bool {
        let decisions = |fleet: &SimulatedFleet| RolloutStatus {
            agents: RolloutCounts::default(),
            accepted_failures: 0,
            ..fleet.rollout().clone()
        };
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
        let is_witness = |(agent, offer): (&Arc<AgentSummary>, Option<String>)| {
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
        let (before, after) = (self.before.rollout(), self.after.rollout());
        let completed = self.before.status().revisions.iter().filter(|it| it.outcome == RevisionOutcome::Completed);
        let is_return = completed.take(2).any(|record| Some(&*record.hash) == self.after.wanted)
            || self.before.status().current_revision.as_deref() == self.after.wanted;
        let verbs = [RolloutVerb::Promote, RolloutVerb::Continue(before.step_number())];
        is_return || before.at_once && after.at_once || self.command().is_some_and(|verb| verbs.contains(&verb))
    }

    fn check_offers(&self) {
        let (status, rollout, offers) = (self.after.status(), self.after.rollout(), self.after.offers());
        assert!(offers.iter().all(|it| [&status.current_revision, &status.update_revision].contains(&it)), "1");
        let mut replica = self.after.clone();
        replica.fleet.status = serde_json::from_str(&serde_json::to_string(status).unwrap()).unwrap();
        assert_eq!(replica.offers(), offers, "1: replicas agree");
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
        let updated = with_update(fleet).filter(|it| it.revision.as_ref().unwrap().epoch >= rollout.attempt);
        let (working, refusing): (Vec<_>, Vec<_>) = updated.partition(|it| it.progress == OfferProgress::Applied);
        let has_soaked = |agent: &&AgentSummary| {
            let revision = agent.revision.as_ref().unwrap();
            let is_healthy = revision.was_unhealthy || agent.healthy.as_ref().unwrap().status == True;
            let since = revision.undisturbed_since;
            // A new leader has not seen the soak so far.
            let since = if agent.is_connected() { since.max(fleet.leading_since) } else { since };
            is_healthy && since + step.soak_time() <= fleet.now
        };
        assert!(!step.is_manual() && working.iter().any(has_soaked), "3: an agent has succeeded");
        let accepted = usize::try_from(rollout.accepted_failures).unwrap();
        assert!(refusing.len() <= tolerated(fleet).max(accepted), "3: few agents have failed");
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
        if fleet.reason == FleetReason::Completed && fleet.wanted.is_some() {
            assert!(fleet.offers().iter().all(|offer| offer.as_deref() == fleet.wanted), "10: all get the spec");
            let refusing = with_update(fleet).filter(|it| it.is_connected() && it.progress != OfferProgress::Applied);
            assert!(refusing.count() <= tolerated(fleet), "10: few agents refuse it");
        }
    }
}

fn with_update(fleet: &SimulatedFleet) -> impl Iterator<Item = &AgentSummary> {
    let update = fleet.status().update_revision.as_deref();
    fleet.members.iter().map(AsRef::as_ref).filter(move |it| it.revision.as_ref().map(|it| &*it.hash) == update)
}

fn tolerated(fleet: &SimulatedFleet) -> usize {
    let all = i64::try_from(fleet.members.len()).unwrap();
    fleet.fleet.spec.rollout.tolerated_failures(all, all).try_into().unwrap()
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
        prop_assert_eq!(&model.fleet.wait(86_400).plan().status, model.fleet.status(), "12: no write while idle");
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
