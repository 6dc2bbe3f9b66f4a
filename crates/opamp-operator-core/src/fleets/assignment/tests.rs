//! Which fleet and offer an agent gets.

use std::collections::BTreeMap;

use jiff::Timestamp;
use opamp::reports::AttributeMap;
use opamp_operator_api::{enrollment::Enrollment, identity::Identity, remote_config::TemplateMode};
use proptest::prelude::*;

use super::*;
use crate::{
    fixtures::fleet,
    fleets::{
        fleet::{AnonymousNamespaces, Revisions},
        offers::remote_config::LoadedRevision,
    },
    revisions::{
        connection_settings::SourceReference,
        credentials::{Credential, CredentialKind, Credentials},
        revision::{ContentOrigin, Revision, SecretContent},
    },
    rollout::order::Threshold,
};

fn selecting(mut fleet: FleetEntry, os: &str) -> FleetEntry {
    fleet.selector.match_attributes = BTreeMap::from([("os.type".into(), os.into())]);
    fleet
}

fn policy() -> Policy {
    Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Withheld, ..Policy::default() }
}

fn snapshot(fleets: Vec<FleetEntry>) -> FleetSnapshot {
    FleetSnapshot::new(fleets.into_iter().map(Arc::new).collect(), policy(), 1)
}

fn linux() -> Attributes {
    Attributes { identifying: AttributeMap::from_iter([("os.type".into(), "linux".into())]), ..Attributes::default() }
}

fn input<'a>(attributes: Option<&'a Attributes>, home: Option<&'a str>) -> AssignmentInput<'a> {
    AssignmentInput {
        uid: InstanceUid::from_wire(&[9; 16]).unwrap(),
        client: EnrollingClient::recorded(&Identity::Anonymous),
        attributes,
        former_attributes: None,
        namespace: home,
        received: Received::Nothing,
        known_configs: &[],
    }
}

fn fleet_of(
    snapshot: &FleetSnapshot,
    attributes: Option<&Attributes>,
    home: Option<&str>,
) -> Result<String, UnmatchedReason> {
    match assigned(snapshot, &input(attributes, home)) {
        Assignment::Unmatched(reason) => Err(reason),
        Assignment::Matched(fleet, _) => Ok(format!("{}/{}", fleet.namespace, fleet.name)),
    }
}

#[test]
fn assigns_fleet_by_own_namespace_then_priority_age_and_name() {
    let old = |mut fleet: FleetEntry| {
        fleet.created = Timestamp::MIN;
        fleet
    };
    let high = |mut fleet: FleetEntry| {
        fleet.priority = 10;
        fleet
    };
    let (a, b) = (|| fleet("one", "a"), || fleet("two", "b"));
    for (case, fleets, home, expected) in [
        ("name decides last", vec![b(), a()], None, "one/a"),
        ("the oldest", vec![a(), old(b())], None, "two/b"),
        ("priority before age", vec![old(a()), high(b())], None, "two/b"),
        ("home before priority", vec![a(), high(b())], Some("one"), "one/a"),
        ("elsewhere if none at home selects", vec![selecting(a(), "windows"), b()], Some("one"), "two/b"),
        ("priority at home", vec![a(), high(fleet("one", "z")), b()], Some("one"), "one/z"),
        ("elsewhere the best too", vec![a(), high(b())], Some("three"), "two/b"),
        ("selection before all", vec![high(old(selecting(a(), "windows"))), b()], None, "two/b"),
    ] {
        assert_eq!(fleet_of(&snapshot(fleets), Some(&linux()), home).as_deref(), Ok(expected), "{case}");
    }
}

#[test]
fn unmatched_agent_gets_the_reason() {
    let closed = FleetEntry {
        enrollment: Enrollment { methods: Some(Vec::new()), ..Enrollment::default() },
        ..fleet("one", "closed")
    };
    let everybody = || fleet("one", "everybody");
    let windows = || selecting(fleet("one", "windows"), "windows");
    for (case, fleets, attributes, expected) in [
        ("no fleet at all", vec![], Some(linux()), Err(UnmatchedReason::NotAdmitted)),
        ("no method", vec![closed.clone()], Some(linux()), Err(UnmatchedReason::NotAdmitted)),
        ("no description", vec![everybody()], None, Err(UnmatchedReason::DescriptionMissing)),
        ("no selector", vec![windows(), closed], Some(linux()), Err(UnmatchedReason::NoFleetSelects)),
        ("an empty description", vec![everybody()], Some(Attributes::default()), Ok("one/everybody".into())),
    ] {
        let snapshot = snapshot(fleets);
        assert_eq!(fleet_of(&snapshot, attributes.as_ref(), None), expected, "{case}");
        assert_eq!(
            snapshot.admits(EnrollingClient::recorded(&Identity::Anonymous)),
            expected != Err(UnmatchedReason::NotAdmitted),
            "{case}"
        );
    }
}

#[test]
fn anonymous_agents_join_only_in_permitted_namespaces() {
    let policy = Policy { anonymous: [String::from("two")].into_iter().collect(), ..policy() };
    let fleets = vec![Arc::new(fleet("one", "a")), Arc::new(fleet("two", "b"))];
    let snapshot = FleetSnapshot::new(fleets, policy, 1);
    assert_eq!(fleet_of(&snapshot, Some(&linux()), None).as_deref(), Ok("two/b"));
    assert_eq!(fleet_of(&snapshot, Some(&linux()), Some("one")).as_deref(), Ok("two/b"), "not even at home");
}

fn loaded(body: &str, template: TemplateMode, origin: ContentOrigin) -> Arc<LoadedRevision> {
    let revision = of_one_file(body, template, origin);
    Arc::new(LoadedRevision::new(revision.hash(), revision))
}

fn of_one_file(body: &str, template: TemplateMode, origin: ContentOrigin) -> Revision {
    crate::fixtures::revision(body.to_owned(), origin, template)
}

fn offering(
    current: Option<&Arc<LoadedRevision>>,
    update: Option<&Arc<LoadedRevision>>,
    threshold: Threshold,
) -> Offering {
    Offering::Revisions(Revisions {
        current: current.cloned(),
        update: update.cloned(),
        threshold,
        rollout_epoch: 7,
        attempt: None,
    })
}

fn outcome(offering: Offering) -> AssignmentOutcome {
    let snapshot = snapshot(vec![FleetEntry { offering, ..fleet("one", "a") }]);
    match assigned(&snapshot, &input(Some(&linux()), None)) {
        Assignment::Unmatched(reason) => panic!("{reason:?}"),
        Assignment::Matched(_, outcome) => outcome,
    }
}

#[test]
fn threshold_selects_current_or_update_revision() {
    let current = loaded("current", TemplateMode::Disabled, ContentOrigin::Inline);
    let update = loaded("update", TemplateMode::Disabled, ContentOrigin::Inline);
    for (case, offering, expected) in [
        ("not begun", offering(Some(&current), Some(&update), Threshold::Below(0)), Some(&current)),
        ("no object", offering(Some(&current), Some(&update), Threshold::Below(u64::MAX)), Some(&update)),
        ("for all", offering(Some(&current), Some(&update), Threshold::All), Some(&update)),
        ("no update", offering(Some(&current), None, Threshold::All), Some(&current)),
        ("first one, not begun", offering(None, Some(&update), Threshold::Below(0)), None),
    ] {
        let given = match outcome(offering) {
            AssignmentOutcome::Offered { revision, rollout_epoch, offer, connection: _ } => {
                assert_eq!(rollout_epoch, 7);
                assert!(offer.remote_config.is_some());
                Some(revision)
            }
            AssignmentOutcome::NoRevision => None,
            other => panic!("{case}: {other:?}"),
        };
        assert_eq!(given, expected.map(|revision| revision.hash()), "{case}");
    }
}

#[test]
fn remote_config_errors_do_not_block_connection_settings() {
    let settings = serde_json::json!({"name": "edge", "endpoint": "wss://a", "certificate": "none",
            "headers": [{"name": "A", "reference": {"kind": "Secret", "name": "t", "key": "k"}}], "heartbeatSeconds": 30});
    let value = Credential { kind: CredentialKind::Value, value: "one".into() };
    let values = BTreeMap::from([(SourceReference::secret("t", "k"), value)]);
    for (case, body, template, origin) in [
        ("given", "a", TemplateMode::Disabled, ContentOrigin::Inline),
        ("a template fails", "{{ agent.attributes.gpu }}", TemplateMode::Jinja, ContentOrigin::Inline),
        ("a file is withheld", "a", TemplateMode::Disabled, ContentOrigin::Secret),
    ] {
        let opamp = Some(serde_json::from_value(settings.clone()).unwrap());
        let revision = Revision { opamp, ..of_one_file(body, template, origin) };
        let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision));
        let credentials = Some(Arc::new(Credentials::new("uid", &values)));
        let offering = offering(Some(&loaded), None, Threshold::All);
        let fleet = FleetEntry { offering, credentials: credentials.clone(), ..fleet("one", "a") };
        let connection = match assigned(&snapshot(vec![fleet]), &input(Some(&linux()), None)) {
            Assignment::Matched(
                _,
                AssignmentOutcome::Offered { connection, .. }
                | AssignmentOutcome::NotRendered { connection, .. }
                | AssignmentOutcome::Withheld { connection, .. },
            ) => connection.unwrap(),
            other => panic!("{case}: {other:?}"),
        };
        assert_eq!((&connection.settings, connection.credentials), (loaded.settings().unwrap(), credentials), "{case}");
        assert_eq!(connection.secrets, SecretContent::Withheld, "{case}");
    }
}

#[test]
fn assignment_reports_why_no_remote_config_is_offered() {
    let failing = loaded("{{ agent.attributes.gpu }}", TemplateMode::Jinja, ContentOrigin::Inline);
    let secret = loaded("token", TemplateMode::Disabled, ContentOrigin::Secret);
    assert!(matches!(outcome(Offering::NoRevision), AssignmentOutcome::NoRevision));
    assert!(matches!(outcome(Offering::NotLoaded), AssignmentOutcome::NotLoaded));
    assert!(matches!(
        outcome(offering(Some(&failing), None, Threshold::All)),
        AssignmentOutcome::NotRendered { rollout_epoch: 7, .. }
    ));
    assert!(matches!(
        outcome(offering(Some(&secret), None, Threshold::All)),
        AssignmentOutcome::Withheld { rollout_epoch: 7, .. }
    ));
}

proptest! {
    #[test]
    fn raising_threshold_keeps_the_update_for_agents_that_have_it(uid: [u8; 16], low: u64, high: u64) {
        let current = loaded("current", TemplateMode::Disabled, ContentOrigin::Inline);
        let update = loaded("update", TemplateMode::Disabled, ContentOrigin::Inline);
        let uid = InstanceUid::from_wire(&uid).unwrap();
        let at = |threshold| {
            let revisions = Revisions { current: Some(current.clone()), update: Some(update.clone()), threshold, rollout_epoch: 1, attempt: None };
            revisions.for_agent(&uid, |_| None, |it| it.hash().short()).map(|revision| revision.hash())
        };
        let (low, high) = (Threshold::Below(low.min(high)), Threshold::Below(low.max(high)));
        prop_assert!(at(low) != Some(update.hash()) || at(high) == Some(update.hash()));
        prop_assert_eq!(at(Threshold::All), Some(update.hash()));
    }
}

fn assigned(fleets: &FleetSnapshot, input: &AssignmentInput<'_>) -> Assignment {
    let account = opamp::memory::MemoryAccount::unlimited();
    fleets.assign(input, |revision: &LoadedRevision, attributes: &Attributes| {
        Some(revision.files(&input.uid, attributes, fleets.policy().secrets, &account))
    })
}
