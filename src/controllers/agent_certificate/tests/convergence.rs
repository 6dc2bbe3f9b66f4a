//! Tests that the plans of the leader lead to the right certificates and revocations.

use super::{super::plan::CertificateStep, Eligibility, agent_key, certificate_secret::patched, cluster::World, uid};
use crate::certificates::{
    certificate_secret::KeyOrigin,
    revocation_list::{HolderId, MAX_REVOKED, Revocation},
    serial::Serial,
};

#[test]
fn admitted_agent_gets_one_certificate_for_its_request() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    let name = world.submit_csr(1);
    world.settle();
    let found = world.of(1);
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].key.name.as_str(), found[0].origin), (name.as_str(), KeyOrigin::Agent));
    assert!(found[0].issued.is_some());
    assert!(!found[0].needs_answer());
}

#[test]
fn only_admitted_agents_get_certificates() {
    for (eligibility, expected) in [
        (Eligibility::Admitted, "granted"),
        (Eligibility::PendingApproval, "waits"),
        (Eligibility::Denied, "refused: the agent is denied"),
        (Eligibility::Revoked, "removed"),
    ] {
        let mut world = World::new();
        world.join(1, eligibility, KeyOrigin::Agent);
        world.submit_csr(1);
        world.settle();
        let found = world.of(1).first().map_or_else(
            || "removed".to_owned(),
            |it| match (&it.issued, &it.refusal) {
                (Some(_), _) => "granted".into(),
                (None, Some(refused)) => format!("refused: {}", refused.reason),
                (None, None) => "waits".into(),
            },
        );
        assert_eq!(found, expected, "{eligibility:?}");
    }
}

#[test]
fn request_without_an_agent_object_is_deleted_after_10_minutes() {
    let mut world = World::new();
    world.submit_csr(1);
    world.settle();
    world.pass(599);
    world.settle();
    assert_eq!(world.of(1).len(), 1, "the Agent may be seen later than its Secret");
    world.pass(1);
    world.settle();
    assert_eq!(world.of(1).len(), 0);
}

#[test]
fn fleet_without_certificate_issuance_refuses_requests_after_1_minute() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    world.join(2, Eligibility::Admitted, KeyOrigin::Agent);
    let fleets = std::mem::take(&mut world.resources.fleets);
    world.submit_csr(1);
    world.pass(59);
    world.settle();
    assert_eq!(world.of(1)[0].refusal, None, "the leader may see the request before the fleet");
    world.pass(1);
    world.settle();
    let why = world.of(1)[0].refusal.as_ref().unwrap().reason.clone();
    assert_eq!(why, "fleet edge does not issue certificates");

    world.submit_csr(2);
    world.settle();
    world.resources.fleets = fleets;
    world.settle();
    assert!(world.of(2)[0].issued.is_some(), "and is answered then");
}

#[test]
fn request_received_before_the_fleet_revision_gets_a_certificate() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    let fleets = std::mem::take(&mut world.resources.fleets);
    world.submit_csr(1);
    world.settle();
    world.resources.fleets = fleets;
    world.settle();
    assert!(world.of(1)[0].issued.is_some(), "the agent does not ask again");
}

#[test]
fn operator_generates_one_key_and_a_new_key_for_the_renewal() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let first = world.of(1);
    assert_eq!((first.len(), first[0].origin), (1, KeyOrigin::Operator));
    let serial = first[0].issued.as_ref().unwrap().certificate.serial.clone();
    world.member(1).current_serial = Some(serial.clone());
    world.pass(340);
    assert_eq!(world.planned(), [], "not yet");
    world.pass(60);
    world.settle();
    let both = world.of(1);
    assert_eq!(both.len(), 2, "the previous one is valid until the new one is used");
    let new = both.iter().find(|it| it.key != first[0].key).unwrap();
    world.member(1).current_serial = Some(new.issued.as_ref().unwrap().certificate.serial.clone());
    world.settle();
    assert_eq!(world.of(1).iter().map(|it| &it.key).collect::<Vec<_>>(), [&new.key]);
    assert!(!world.is_revoked(&serial), "a replaced certificate is not revoked");
}

#[test]
fn old_certificate_stays_until_the_certificate_for_the_new_key_is_used() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    world.submit_csr(1);
    world.settle();
    let used = world.of(1)[0].clone();
    world.member(1).current_serial = Some(used.issued.as_ref().unwrap().certificate.serial.clone());
    world.pass(100);
    let second = world.submit_csr(1);
    world.settle();
    world.pass(100);
    world.settle();
    assert_eq!(world.of(1).len(), 2);
    let new = world.of(1).into_iter().find(|it| it.key.name == second).unwrap();
    world.member(1).current_serial = Some(new.issued.as_ref().unwrap().certificate.serial.clone());
    world.settle();
    assert_eq!(world.of(1).len(), 1);
}

#[test]
fn finalizer_holds_revoked_agent_until_its_certificates_are_in_the_crl() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.join(2, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let serial = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
    world.member(1).eligibility = Eligibility::Revoked;
    assert_eq!(world.steps(), [CertificateStep::AddFinalizer, CertificateStep::UpdateRevocationList]);
    for write in world.planned() {
        world.apply(write);
    }
    assert!(world.member(1).has_finalizer);
    assert!(world.is_revoked(&serial));
    let steps = world.steps();
    assert!(matches!(steps[..], [CertificateStep::DeleteSecret(_)]), "the finalizer stays: {steps:?}");
    world.settle();
    assert_eq!((world.member(1).has_finalizer, world.of(1).len(), world.of(2).len()), (false, 0, 1));
    // When the agent is admitted again, it gets another certificate. The revoked one stays in the list until it
    // expires.
    world.member(1).eligibility = Eligibility::Admitted;
    world.settle();
    assert_ne!(world.of(1)[0].issued.as_ref().unwrap().certificate.serial, serial);
    assert!(world.is_revoked(&serial));
    world.pass(86_400);
    world.settle();
    assert!(!world.is_revoked(&serial));
}

#[test]
fn full_crl_is_not_rewritten_and_unlisted_agents_keep_their_finalizer() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let (begin, issuer, holder) = (world.now, world.ca.authority.fields().key, HolderId::of("telemetry", &uid(9)));
    let mut full = world.revocations().unwrap();
    for number in 0..MAX_REVOKED / 2 {
        let not_after = super::at(if number == 0 { 300 } else { 86_400 });
        full.revocations.revoke(Revocation { issuer, serial: Serial::random(), holder, at: begin, not_after });
    }
    world.published = Some(full.to_config_map("opamp-system"));
    let serial = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
    world.member(1).eligibility = Eligibility::Revoked;
    world.settle();
    assert_eq!(world.revocations().unwrap().number, full.number, "the full list does not change");
    assert_eq!((world.of(1).len(), world.member(1).has_finalizer), (1, true));
    assert!(!world.is_revoked(&serial));
    world.pass(300);
    world.settle();
    assert_eq!((world.of(1).len(), world.member(1).has_finalizer), (0, false));
    assert!(world.is_revoked(&serial), "an entry has expired");
}

#[test]
fn revocation_list_contains_the_revoked_agent_even_without_its_secret() {
    for (case, is_deleted) in [("deleted", true), ("there", false)] {
        let mut world = World::new();
        world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
        world.settle();
        let held = world.of(1)[0].issued.as_ref().unwrap().certificate.clone();
        if is_deleted {
            world.secrets.clear();
        }
        let member = world.member(1);
        (member.eligibility, member.current_serial, member.current_not_after) =
            (Eligibility::Revoked, Some(held.serial.clone()), Some(held.not_after));
        world.settle();
        let list = world.revocations().unwrap().revocations;
        assert_eq!(list.count(), 1, "{case}");
        assert!(list.revoked_at(HolderId::of("telemetry", &uid(1))).is_some(), "{case}");
        assert_eq!(world.is_revoked(&held.serial), !is_deleted, "{case}");
        world.pass(600);
        world.settle();
        assert_eq!((world.of(1).len(), world.member(1).has_finalizer), (0, false), "{case}");
        assert_eq!(world.planned(), [], "{case}");
    }
}

#[test]
fn each_revocation_covers_the_last_used_certificate() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    for case in ["first", "second", "third"] {
        world.pass(10);
        world.member(1).eligibility = Eligibility::Admitted;
        world.settle();
        world.connect(1);
        world.secrets.clear();
        world.pass(10);
        world.member(1).eligibility = Eligibility::Revoked;
        world.settle();
        let revoked_at = world.revocations().unwrap().revocations.revoked_at(HolderId::of("telemetry", &uid(1)));
        assert_eq!(revoked_at, Some(world.now), "{case}");
    }
}

#[test]
fn deleted_revoked_agent_loses_its_certificate_and_can_join_again() {
    for gone_from in ["telemetry", "opamp-system"] {
        let mut world = World::new();
        world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
        world.settle();
        let serial = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
        world.pass(10);
        let revoked = world.join(1, Eligibility::Revoked, KeyOrigin::Operator).summary(gone_from);
        world.resources.members.clear();
        world.deleted.record_deletion(&revoked, world.now);
        world.settle();
        assert!(world.is_revoked(&serial), "no leader has seen it revoked");
        assert_eq!(world.of(1).len(), 0);
        world.pass(1);
        world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
        world.settle();
        let reissued = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
        assert!(reissued != serial && !world.is_revoked(&reissued));
    }
}

#[test]
fn certificate_is_kept_for_10_minutes_after_agent_object_deletion() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator).current_serial = None;
    world.settle();
    let name = world.of(1)[0].key.name.clone();
    let (place, member) = world.resources.members.pop_first().unwrap();
    for (seconds, is_back, is_kept) in
        [(100, false, true), (100, true, true), (0, false, true), (599, false, true), (1, false, false)]
    {
        world.pass(seconds);
        if is_back {
            world.resources.members.insert(place.clone(), member.clone());
        } else {
            world.resources.members.clear();
        }
        world.settle();
        assert_eq!(world.of(1).first().map(|it| it.key.name == name), is_kept.then_some(true), "{seconds} s later");
    }
}

#[test]
fn crl_excludes_certificates_of_untrusted_issuers() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    world.submit_csr(1);
    world.settle();
    let serial = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
    world.ca.trusted.issuers.clear();
    world.member(1).eligibility = Eligibility::Revoked;
    world.settle();
    assert!(!world.is_revoked(&serial), "the serial number could be forged");
    assert_eq!(world.of(1).len(), 0, "the Secret is deleted");
}

#[test]
fn revocation_in_the_operator_namespace_applies_to_all_namespaces() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let serial = world.of(1)[0].issued.as_ref().unwrap().certificate.serial.clone();
    let mut there = world.member(1).clone();
    there.eligibility = Eligibility::Revoked;
    there.fleet = None;
    world.resources.members.insert(agent_key("opamp-system", &uid(1)), there);
    world.settle();
    assert!(world.is_revoked(&serial));
    assert_eq!(world.of(1).len(), 0);
}

#[test]
fn crl_number_increases_even_after_the_crl_is_deleted() {
    let mut world = World::new();
    let first = world.revocations().unwrap().number;
    world.pass(86_400);
    world.settle();
    let second = world.revocations().unwrap().number;
    world.published = None;
    world.pass(1);
    world.settle();
    assert!(first < second && second < world.revocations().unwrap().number);
}

#[test]
fn certificate_of_the_previous_fleet_stays_until_the_new_one_is_used() {
    let mut world = World::new();
    world.resources.add_fleet("telemetry", "other");
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let previous = world.of(1)[0].clone();
    world.member(1).current_serial = Some(previous.issued.as_ref().unwrap().certificate.serial.clone());
    world.member(1).fleet = Some("other".into());
    world.pass(100);
    world.settle();
    assert_eq!(world.of(1).len(), 2);
    let new = world.of(1).into_iter().find(|it| it.fleet == "other").unwrap();
    world.member(1).current_serial = Some(new.issued.as_ref().unwrap().certificate.serial.clone());
    world.settle();
    assert_eq!(world.of(1).len(), 1);
}

#[test]
fn duplicate_certificates_from_two_leaders_are_reduced_to_one() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    for write in [world.planned(), world.planned()].concat() {
        world.apply(write);
    }
    assert_eq!(world.of(1).len(), 2);
    world.settle();
    world.pass(60);
    world.settle();
    assert_eq!(world.of(1).len(), 1);
}

#[test]
fn agent_certificate_is_replaced_when_its_ca_is_no_longer_trusted() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let first = world.of(1)[0].clone();
    world.ca.authority = super::authority();
    world.ca.trusted.issuers.insert(world.ca.authority.fields().key);
    world.settle();
    assert_eq!(world.of(1).len(), 1, "the previous is still trusted");
    world.ca.trusted.issuers.remove(&first.certificates().next().unwrap().issuer);
    world.pass(60);
    world.settle();
    let found = world.of(1);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].certificates().next().unwrap().issuer, world.ca.authority.fields().key);
}

#[test]
fn refused_request_for_an_operator_generated_key_is_retried_later() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    let (key, pair) = crate::certificates::key::PrivateKey::generate().unwrap();
    let request = crate::certificates::csr::CertificateRequest::make(&super::name(1), &pair).unwrap();
    let secret = super::certificate_secret::holder(1).external_request_secret(&key, &request);
    let known = crate::certificates::certificate_secret::AgentCertificate::read(&secret).unwrap();
    let refused = super::certificate_secret::patched(&secret, &known.refusal_patch("no", world.now));
    world.create(refused);
    world.settle();
    assert!(world.of(1)[0].refusal.is_some());
    world.pass(600);
    world.settle();
    assert!(world.of(1)[0].issued.is_some());
}

#[test]
fn agent_certificate_is_not_reissued_repeatedly_before_the_ca_expires() {
    let mut world = World::new();
    let end = world.ca.authority.fields().not_after.as_second() - world.now.as_second();
    world.pass(end - 60);
    world.join(1, Eligibility::Admitted, KeyOrigin::Operator);
    world.settle();
    let writes = world.writes;
    for _ in 0..50 {
        world.pass(1);
        world.settle();
    }
    assert_eq!(world.writes, writes);
}

#[test]
fn repeated_renewals_keep_the_certificate_in_use() {
    let mut world = World::new();
    world.join(1, Eligibility::Admitted, KeyOrigin::Agent);
    let name = world.submit_csr(1);
    world.settle();
    let serials = |world: &World| world.of(1)[0].certificates().map(|held| held.serial.clone()).collect::<Vec<_>>();
    let mut used = serials(&world)[0].clone();
    world.member(1).current_serial = Some(used.clone());
    for (case, is_last_used) in
        [("first", false), ("second", false), ("third", true), ("used when asked for", false), ("again", false)]
    {
        world.pass(10);
        let renewal = world.of(1)[0].renewal_patch("edge", &world.secrets[&name].data.as_ref().unwrap()["csr"].0);
        world.secrets.insert(name.clone(), patched(&world.secrets[&name], &renewal));
        world.settle();
        let held = serials(&world);
        assert_eq!((held.len(), &held[1]), (2, &used), "{case}");
        if is_last_used {
            used = held[0].clone();
            world.member(1).current_serial = Some(used.clone());
        }
    }
    world.member(1).current_serial = Some(serials(&world)[0].clone());
    world.settle();
    assert_eq!(serials(&world).len(), 1);
}
