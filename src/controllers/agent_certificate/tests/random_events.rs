//! Tests that the order of events and the write at which the leader stops do not matter: in the end, each agent has one
//! valid certificate, and nothing else is left.

use proptest::prelude::*;

use super::{Eligibility, Member, agent_key, cluster::World, uid};
use crate::certificates::{certificate_secret::KeyOrigin, revocation_list::HolderId};

#[derive(Clone, Debug)]
enum Event {
    Join(u8, Eligibility, KeyOrigin),
    Leave(u8),
    Ask(u8),
    /// The agent connects with its newest certificate.
    Use(u8),
    /// A user deletes the Secrets of the agent.
    DeleteSecrets(u8),
    Pass(i64),
}

fn event() -> impl Strategy<Value = Event> {
    let eligibility = prop_oneof![
        4 => Just(Eligibility::Admitted),
        1 => Just(Eligibility::PendingApproval),
        1 => Just(Eligibility::Denied),
        1 => Just(Eligibility::Revoked)
    ];
    let key_origin = prop_oneof![Just(KeyOrigin::Agent), Just(KeyOrigin::Operator)];
    prop_oneof![
        4 => (1..4_u8, eligibility, key_origin).prop_map(|(agent, access, key)| Event::Join(agent, access, key)),
        1 => (1..4_u8).prop_map(Event::Leave),
        3 => (1..4_u8).prop_map(Event::Ask),
        3 => (1..4_u8).prop_map(Event::Use),
        1 => (1..4_u8).prop_map(Event::DeleteSecrets),
        2 => (1..900_i64).prop_map(Event::Pass),
    ]
}

fn happen(world: &mut World, event: &Event) {
    match *event {
        Event::Join(agent, eligibility, key_origin) => {
            let key = agent_key("telemetry", &uid(agent));
            let before = world.resources.members.get(&key).cloned();
            let member = world.join(agent, eligibility, key_origin);
            if let Some(before) = before {
                *member = Member { eligibility, key_origin, ..before };
            }
        }
        Event::Leave(agent) => {
            let key = agent_key("telemetry", &uid(agent));
            // An object with a finalizer is not deleted.
            if world.resources.members.get(&key).is_some_and(|member| !member.has_finalizer) {
                world.resources.members.remove(&key);
            }
        }
        Event::Ask(agent) => drop(world.submit_csr(agent)),
        Event::Use(agent) => world.connect(agent),
        Event::DeleteSecrets(agent) => {
            for certificate in world.of(agent) {
                world.secrets.remove(&certificate.key.name);
            }
        }
        Event::Pass(seconds) => world.pass(seconds),
    }
}

/// Checks what must hold when there is nothing left to do.
fn check(world: &World) -> Result<(), TestCaseError> {
    for number in 1..4 {
        let found = world.of(number);
        let member = world.resources.members.get(&agent_key("telemetry", &uid(number)));
        let valid = found
            .iter()
            .filter_map(|it| it.issued.as_ref())
            .filter(|granted| granted.certificate.not_after > world.now);
        let valid = valid.count();
        match member.map(|member| (member.eligibility, member.key_origin)) {
            Some((Eligibility::Admitted, key_origin)) => {
                prop_assert!(found.iter().all(|it| !it.needs_answer()), "a request is left without an answer");
                prop_assert!(key_origin == KeyOrigin::Agent || valid > 0, "agent {number} has no certificate");
                prop_assert!(valid <= 2, "agent {number} has {valid}");
            }
            Some((Eligibility::Revoked, _)) => {
                prop_assert!(found.is_empty(), "a revoked agent has something left");
            }
            Some((Eligibility::PendingApproval | Eligibility::Denied, _)) => {}
            None => prop_assert!(found.is_empty(), "something is left of an agent that is gone"),
        }
        if let Some(member) = member {
            prop_assert!(!member.has_finalizer);
        }
    }
    Ok(())
}

/// Checks that no revoked agent can connect with the certificate that it has used last.
fn check_revocations(world: &World) -> Result<(), TestCaseError> {
    let list = world.revocations().unwrap().revocations;
    for member in world.resources.members.values().filter(|it| it.eligibility == Eligibility::Revoked) {
        let is_expired = member.current_not_after.is_none_or(|not_after| not_after <= world.now);
        let revoked_at = list.revoked_at(HolderId::of("telemetry", &member.agent));
        prop_assert!(is_expired || member.in_use_since <= revoked_at, "{:?} is not revoked", member.agent);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// The leader stops after any number of writes of each plan, and another leader continues.
    #[test]
    fn certificates_converge_after_leader_changes_at_any_write(
        events in proptest::collection::vec((event(), 0..6_usize), 1..24),
    ) {
        let mut world = World::new();
        for (event, writes) in &events {
            happen(&mut world, event);
            let planned = world.planned();
            planned.into_iter().take(*writes).for_each(|write| world.apply(write));
        }
        world.settle();
        check_revocations(&world)?;
        // Objects that are no longer needed are removed after a while.
        world.pass(1);
        world.settle();
        for _ in 0..11 {
            world.pass(60);
            world.settle();
        }
        check(&world)?;
        prop_assert_eq!(world.planned(), vec![]);
    }
}
