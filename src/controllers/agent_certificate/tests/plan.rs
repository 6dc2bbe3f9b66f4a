//! Tests how single fields of Agents and fleets change the plans.

use std::sync::Arc;

use opamp_operator_api::agent::Access;
use opamp_operator_core::{
    agent_summary::AgentSummary,
    fleets::{FleetEntry, Policy, fleet::Offering},
    revisions::connection_settings::RevisionCertificate,
};

use super::{
    super::{
        observe::certificate_settings,
        plan::{CertificatePlan, CertificateStep, LeaderTimes, plan},
        revocation::RevocationPlanner,
    },
    Eligibility, at,
    cluster::World,
    fleet,
};
use crate::{
    certificates::{certificate_secret::KeyOrigin, csr::CertificateRequest, revocation_list::Revocations},
    controllers::agent_certificate::actions::{CsrAction, answer},
    fleet_cache::FleetCache,
};

fn issuing() -> FleetEntry {
    fleet(RevisionCertificate::Issued)
}

fn not_loaded() -> FleetEntry {
    FleetEntry { offering: Offering::NotLoaded, ..issuing() }
}

fn world(eligibility: Eligibility) -> World {
    let mut world = World::new();
    world.join(1, eligibility, KeyOrigin::Operator);
    world
}

/// Returns the plan for the only agent, after `change` has changed its object.
fn plan_with(world: &World, fleet: FleetEntry, change: impl FnOnce(&mut AgentSummary)) -> CertificatePlan {
    let mut observed = world.observe().remove(0);
    change(Arc::make_mut(observed.object.as_mut().unwrap()));
    let snapshot = FleetCache::fixed(vec![Arc::new(fleet)], Policy::default()).load();
    plan(&observed, &mut world.leader.borrow_mut(), &snapshot, &world.ca, world.now)
}

#[test]
fn fleet_issues_certificates_if_a_revision_says_so_or_is_not_loaded() {
    for (case, fleet, expected) in [
        ("issued", issuing(), true),
        ("not loaded", not_loaded(), true),
        ("none", fleet(RevisionCertificate::None), false),
        ("from a Secret", fleet(RevisionCertificate::Secret("shared".into())), false),
        ("no revision", FleetEntry { offering: Offering::NoRevision, ..issuing() }, false),
    ] {
        assert_eq!(certificate_settings(&fleet).is_some(), expected, "{case}");
    }
}

#[test]
fn operator_generates_key_for_agents_that_send_no_csr_in_30_seconds() {
    for (connected, accepted, due) in [(0, 0, Some(30)), (-29, -99, Some(1)), (-30, -30, None), (-99, -10, Some(20))] {
        let plan = plan_with(&world(Eligibility::Admitted), issuing(), |agent| {
            Arc::make_mut(&mut agent.facts).connected.as_mut().unwrap().since = at(connected);
            agent.accepted_since = Some(at(accepted));
        });
        let generates = matches!(plan.steps[..], [CertificateStep::GenerateKey(..)]);
        assert_eq!((generates, plan.look_again), (due.is_none(), due.map(at)), "{connected}, {accepted}");
    }
}

#[test]
fn new_leader_waits_30_seconds_for_a_csr_that_a_crash_may_have_lost() {
    let world = world(Eligibility::Admitted);
    world.leader.replace(LeaderTimes::new(at(-5)));

    let plan = plan_with(&world, issuing(), |agent| {
        Arc::make_mut(&mut agent.facts).connected.as_mut().unwrap().since = at(-99);
        agent.accepted_since = Some(at(-99));
    });
    assert_eq!((plan.steps, plan.look_again), (vec![], Some(at(25))));
}

#[test]
fn wait_for_a_csr_begins_when_the_rollout_reaches_the_agent() {
    let previous = Arc::clone(fleet(RevisionCertificate::None).revisions().next().unwrap());
    let previous_hash = previous.hash().short();
    let mut rolling = issuing();
    let Offering::Revisions(revisions) = &mut rolling.offering else { panic!("the fleet has revisions") };
    revisions.update = revisions.current.replace(previous);
    let world = world(Eligibility::Admitted);

    let without_revision = plan_with(&world, rolling.clone(), |agent| Arc::make_mut(&mut agent.facts).revision = None);
    assert_eq!(without_revision.steps, []);
    let waiting = plan_with(&world, rolling.clone(), |agent| {
        Arc::make_mut(&mut agent.facts).revision.as_mut().unwrap().hash = previous_hash.into();
    });
    assert_eq!(waiting.steps, []);
    let reached = plan_with(&world, rolling.clone(), |agent| {
        Arc::make_mut(&mut agent.facts).revision.as_mut().unwrap().undisturbed_since = at(-5);
    });
    assert_eq!((reached.steps, reached.look_again), (vec![], Some(at(25))));
    let ahead = plan_with(&world, rolling, |agent| {
        Arc::make_mut(&mut agent.facts).revision.as_mut().unwrap().hash = "0123456789".into();
    });
    assert!(matches!(ahead.steps[..], [CertificateStep::GenerateKey(..)]), "{ahead:?}");
}

#[test]
fn revision_of_a_previous_fleet_does_not_begin_the_wait_for_a_csr() {
    let plan = plan_with(&world(Eligibility::Admitted), issuing(), |agent| {
        Arc::make_mut(&mut agent.facts).revision.as_mut().unwrap().fleet_uid = "previous-fleet-uid".into();
    });
    assert_eq!(plan.steps, []);
}

#[test]
fn operator_generates_no_key_for_agents_that_cannot_use_it() {
    let (mut admitted, pending) = (world(Eligibility::Admitted), world(Eligibility::PendingApproval));
    for (case, plan) in [
        (
            "accepts no settings",
            plan_with(&admitted, issuing(), |agent| {
                Arc::make_mut(&mut agent.facts).capabilities = opamp::capabilities::CapabilitySet::default();
            }),
        ),
        ("not connected", plan_with(&admitted, issuing(), |agent| Arc::make_mut(&mut agent.facts).connected = None)),
        ("no status", plan_with(&admitted, issuing(), |agent| agent.acceptance = None)),
        ("approval not in the status", plan_with(&pending, issuing(), |agent| agent.access = Some(Access::Approved))),
        (
            "unknown fleet",
            plan_with(&admitted, issuing(), |agent| Arc::make_mut(&mut agent.facts).fleet = Some("other".into())),
        ),
        ("fleet issues none", plan_with(&admitted, fleet(RevisionCertificate::None), |_| ())),
        ("fleet not loaded", plan_with(&admitted, not_loaded(), |_| ())),
    ] {
        assert_eq!((plan.steps, plan.look_again), (vec![], None), "{case}");
    }
    admitted.submit_csr(1);
    assert!(matches!(admitted.steps()[..], [CertificateStep::Answer(..)]), "the agent has its own key");
}

#[test]
fn plan_schedules_the_renewal_and_the_deletion_of_an_expired_certificate() {
    let mut world = world(Eligibility::Admitted);
    world.settle();
    let renewal = plan_with(&world, issuing(), |_| ()).look_again.unwrap();
    assert!((at(350)..=at(400)).contains(&renewal), "{renewal}");
    assert_eq!(plan_with(&world, fleet(RevisionCertificate::None), |_| ()).look_again, Some(at(600)));
}

#[test]
fn replaced_certificate_is_kept_only_if_it_was_seen_in_use() {
    let mut world = world(Eligibility::Admitted);
    world.settle();
    world.connect(1);
    world.pass(400);
    world.settle();
    let plan = plan_with(&world, issuing(), |agent| agent.certificate.as_mut().unwrap().in_use_since = None);
    assert!(matches!(plan.steps[..], [CertificateStep::DeleteSecret(_)]), "{plan:?}");
}

#[test]
fn agent_that_is_being_deleted_gets_no_finalizer() {
    let mut world = world(Eligibility::Admitted);
    world.settle();
    world.member(1).eligibility = Eligibility::Revoked;
    let mut observed = world.observe().remove(0);
    Arc::make_mut(observed.object.as_mut().unwrap()).is_terminating = true;
    let plan = RevocationPlanner { list: &Revocations::default(), ca: &world.ca, now: at(0) }.plan(&observed);
    assert_eq!(plan.steps, [CertificateStep::UpdateRevocationList]);
}

#[test]
fn revocation_in_the_namespace_of_another_tenant_has_no_effect() {
    let mut world = world(Eligibility::Admitted);
    world.settle();
    let (_, foreign) = super::member(1, Eligibility::Revoked, KeyOrigin::Agent);
    world.deleted.record_deletion(&foreign.summary("bank"), at(1));
    world.resources.members.insert(super::agent_key("bank", &foreign.agent), foreign);
    assert_eq!(world.steps(), []);
}

#[test]
fn renewal_of_an_operator_key_goes_to_the_current_issuer_of_the_fleet() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let known = world.of(1).remove(0);
    let key = known.private_key.as_ref().unwrap().key_pair().unwrap();
    let csr = CertificateRequest::make(&super::name(1), &key).unwrap();
    let secret = world.secrets.get_mut(&known.key.name).unwrap();
    *secret = super::certificate_secret::patched(secret, &known.renewal_patch("edge", csr.pem()));
    let settings = serde_json::from_str(r#"{"issuer": "CertManager", "issuerRef": {"name": "corp"}}"#).unwrap();
    assert!(matches!(answer(&world.of(1)[0], &settings, |_| false, &world.ca, world.now), Ok(CsrAction::Forward(..))));
}
