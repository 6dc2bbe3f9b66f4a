//! A snapshot of all fleets. Assigns an agent to a fleet and determines its offer.

use std::{cmp::Reverse, sync::Arc};

use opamp::{InstanceUid, offers::Offer, reports::Attributes};

use super::{
    fleet::{EnrollingClient, FleetEntry, Offering, Policy},
    offers::remote_config::OfferError,
    partition::Threshold,
};
use crate::{fleets::offers::connection_settings::MemberConnectionSettings, revisions::revision::RevisionHash};

/// An immutable snapshot of all fleets. A newer snapshot replaces it as a whole.
#[derive(Debug, Default)]
pub struct FleetSnapshot {
    /// The fleets in order of precedence.
    fleets: Vec<Arc<FleetEntry>>,
    policy: Policy,
    generation: u64,
}

/// The properties of an agent that determine its fleet and offer.
#[derive(Clone, Copy, Debug)]
pub struct AssignmentInput<'a> {
    /// The instance UID of the agent.
    pub uid: InstanceUid,
    /// The client that connects for the agent.
    pub client: EnrollingClient<'a>,
    /// The attributes that the agent reported last. `None` if it has not reported any.
    pub attributes: Option<&'a Attributes>,
    /// The namespace of the agent's Agent object, if it exists.
    pub namespace: Option<&'a str>,
}

/// The fleet of an agent and the resulting offer.
#[derive(Clone, Debug)]
pub enum Assignment {
    /// The agent has no fleet. The operator offers nothing, and the agent keeps its configuration.
    Unmatched(UnmatchedReason),
    /// The agent belongs to this fleet.
    Matched(Arc<FleetEntry>, AssignmentOutcome),
}

/// Why an agent has no fleet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UnmatchedReason {
    /// No fleet admits the agent's identity.
    NotAdmitted,
    /// The agent has not reported a description, so that no selector can match, not even an empty one.
    DescriptionMissing,
    /// No fleet that admits the agent's identity selects its attributes.
    NoFleetSelects,
}

/// What a fleet offers to one of its agents.
#[derive(Clone, Debug)]
pub enum AssignmentOutcome {
    /// The fleet has no revision for the agent yet.
    NoRevision,
    /// This replica has not read the fleet's revision yet. The offer is unknown until then.
    NotLoaded,
    /// The offer of the agent's revision. It is empty if the revision has no files for the agent.
    Offered {
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's epoch when it assigned the revision.
        epoch: i64,
        /// The offer.
        offer: Offer,
        /// The connection settings. `None` leaves the agent's connection unchanged.
        connection: Option<MemberConnectionSettings>,
    },
    /// A template fails for the agent's attributes. The agent keeps its current configuration.
    TemplateFailed {
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's epoch when it assigned the revision.
        epoch: i64,
        /// The error, with the `RemoteConfig`, the file and the location.
        message: String,
        /// The connection settings. They are offered regardless of the error.
        connection: Option<MemberConnectionSettings>,
    },
    /// The revision must not be offered to the agent in its current form. The agent keeps its current configuration.
    /// The fleet's conditions report the reason.
    Withheld {
        /// The hash of the revision.
        revision: RevisionHash,
        /// The fleet's epoch when it assigned the revision.
        epoch: i64,
        /// The affected file and the reason.
        message: String,
        /// The connection settings. They are offered regardless of the error.
        connection: Option<MemberConnectionSettings>,
    },
}

impl FleetSnapshot {
    /// Creates a snapshot of these fleets. `generation` increases with each snapshot of a replica and cannot be
    /// compared between replicas.
    #[must_use]
    pub fn new(mut fleets: Vec<Arc<FleetEntry>>, policy: Policy, generation: u64) -> Self {
        fleets.sort_by(|a, b| precedence(a).cmp(&precedence(b)));
        Self { fleets, policy, generation }
    }

    /// Returns the generation of the snapshot.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the restrictions for all fleets.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Returns the fleets in order of precedence.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<FleetEntry>> {
        self.fleets.iter()
    }

    /// Returns the fleet with this namespace and name.
    #[must_use]
    pub fn fleet(&self, namespace: &str, name: &str) -> Option<&Arc<FleetEntry>> {
        self.fleets.iter().find(|fleet| fleet.namespace == namespace && fleet.name == name)
    }

    /// Returns whether any fleet admits this identity. If none does, the server rejects the client before the
    /// WebSocket upgrade.
    #[must_use]
    pub fn admits(&self, client: EnrollingClient<'_>) -> bool {
        self.fleets.iter().any(|fleet| fleet.admits(client, &self.policy))
    }

    /// Returns whether any fleet in this namespace admits this identity.
    #[must_use]
    pub fn admits_in(&self, namespace: &str, client: EnrollingClient<'_>) -> bool {
        self.fleets.iter().any(|fleet| fleet.namespace == namespace && fleet.admits(client, &self.policy))
    }

    /// Returns whether this fleet admits this identity.
    #[must_use]
    pub fn fleet_admits(&self, namespace: &str, name: &str, client: EnrollingClient<'_>) -> bool {
        self.fleet(namespace, name).is_some_and(|fleet| fleet.admits(client, &self.policy))
    }

    /// Assigns an agent to a fleet and determines its offer. Only fleets that admit the agent's identity are
    /// considered. Among those that select its attributes, a fleet in the namespace of its Agent object wins, so that
    /// the agent stays there. Then the highest priority decides, then age (oldest first), then namespace and name.
    #[must_use]
    pub fn assign(&self, input: &AssignmentInput<'_>) -> Assignment {
        let mut admitting = self.fleets.iter().filter(|fleet| fleet.admits(input.client, &self.policy)).peekable();
        if admitting.peek().is_none() {
            return Assignment::Unmatched(UnmatchedReason::NotAdmitted);
        }
        let Some(attributes) = input.attributes else {
            return Assignment::Unmatched(UnmatchedReason::DescriptionMissing);
        };
        let mut elsewhere = None;
        for fleet in admitting.filter(|fleet| fleet.selects(attributes)) {
            if input.namespace.is_none_or(|namespace| namespace == fleet.namespace) {
                return self.assign_to(fleet, input, attributes);
            }
            elsewhere = elsewhere.or(Some(fleet));
        }
        match elsewhere {
            Some(fleet) => self.assign_to(fleet, input, attributes),
            None => Assignment::Unmatched(UnmatchedReason::NoFleetSelects),
        }
    }

    fn assign_to(&self, fleet: &Arc<FleetEntry>, input: &AssignmentInput<'_>, attributes: &Attributes) -> Assignment {
        Assignment::Matched(Arc::clone(fleet), self.outcome(fleet, input, attributes))
    }

    fn outcome(&self, fleet: &FleetEntry, input: &AssignmentInput<'_>, attributes: &Attributes) -> AssignmentOutcome {
        let revisions = match &fleet.offering {
            Offering::NoRevision => return AssignmentOutcome::NoRevision,
            Offering::NotLoaded => return AssignmentOutcome::NotLoaded,
            Offering::Revisions(revisions) => revisions,
        };
        let uid = &input.uid;
        // Without an object, the leader cannot see whether the update fails on the agent.
        let loaded = if input.namespace.is_none() && revisions.threshold != Threshold::All {
            revisions.current.as_ref()
        } else {
            revisions.for_agent(uid, |key| attributes.get(key), &fleet.uid, |revision| revision.hash().short())
        };
        let Some(loaded) = loaded else { return AssignmentOutcome::NoRevision };
        let (revision, epoch) = (loaded.hash(), revisions.epoch);
        let connection = loaded.settings().map(|settings| MemberConnectionSettings {
            settings: Arc::clone(settings),
            credentials: fleet.credentials.clone(),
            secrets: self.policy.secrets,
        });
        match loaded.offer(uid, attributes, self.policy.secrets) {
            Ok(remote_config) => AssignmentOutcome::Offered {
                revision,
                epoch,
                offer: Offer { remote_config, ..Offer::default() },
                connection,
            },
            Err(error @ OfferError::Template(_)) => {
                AssignmentOutcome::TemplateFailed { revision, epoch, message: error.to_string(), connection }
            }
            Err(error @ (OfferError::FileNameClash(_) | OfferError::SecretsNeedTls(_))) => {
                AssignmentOutcome::Withheld { revision, epoch, message: error.to_string(), connection }
            }
        }
    }
}

fn precedence(fleet: &FleetEntry) -> (Reverse<i32>, jiff::Timestamp, &str, &str) {
    (Reverse(fleet.priority), fleet.created, &fleet.namespace, &fleet.name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use jiff::Timestamp;
    use opamp::reports::AttributeMap;
    use proptest::prelude::*;

    use super::*;
    use crate::{
        api::{
            agent_fleet::EffectiveConfigDetail,
            enrollment::{Enrollment, EnrollmentMethod},
            identity::Identity,
            remote_config::{ConfigFormat, TemplateMode},
            selector::AttributeSelector,
        },
        fleets::{
            fleet::{AnonymousNamespaces, Revisions},
            offers::remote_config::LoadedRevision,
        },
        revisions::{
            connection_settings::SourceReference,
            credentials::{Credential, CredentialKind, Credentials},
            revision::{ContentOrigin, Revision, RevisionEntry, RevisionFile, SecretContent},
        },
    };

    fn fleet(namespace: &str, name: &str) -> FleetEntry {
        FleetEntry {
            namespace: namespace.into(),
            name: name.into(),
            uid: format!("uid-of-{namespace}-{name}"),
            priority: 0,
            created: Timestamp::UNIX_EPOCH,
            selector: AttributeSelector::default(),
            enrollment: Enrollment { methods: Some(vec![EnrollmentMethod::Anonymous]), ..Enrollment::default() },
            effective_config: EffectiveConfigDetail::Hash,
            custom_capabilities: Vec::new(),
            offering: Offering::NoRevision,
            history: Vec::new(),
            credentials: None,
        }
    }

    fn selecting(mut fleet: FleetEntry, os: &str) -> FleetEntry {
        fleet.selector.match_attributes = BTreeMap::from([("os.type".into(), os.into())]);
        fleet
    }

    fn policy() -> Policy {
        Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Withheld }
    }

    fn snapshot(fleets: Vec<FleetEntry>) -> FleetSnapshot {
        FleetSnapshot::new(fleets.into_iter().map(Arc::new).collect(), policy(), 1)
    }

    fn linux() -> Attributes {
        Attributes {
            identifying: AttributeMap::from_iter([("os.type".into(), "linux".into())]),
            ..Attributes::default()
        }
    }

    fn input<'a>(attributes: Option<&'a Attributes>, home: Option<&'a str>) -> AssignmentInput<'a> {
        AssignmentInput {
            uid: InstanceUid::from_wire(&[9; 16]).unwrap(),
            client: EnrollingClient::recorded(&Identity::Anonymous),
            attributes,
            namespace: home,
        }
    }

    fn fleet_of(
        snapshot: &FleetSnapshot,
        attributes: Option<&Attributes>,
        home: Option<&str>,
    ) -> Result<String, UnmatchedReason> {
        match snapshot.assign(&input(attributes, home)) {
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
        let file = RevisionFile {
            name: "a".into(),
            content_type: String::new(),
            role: String::new(),
            origin,
            body: body.to_owned().into(),
        };
        Revision {
            entries: vec![RevisionEntry {
                name: "base".into(),
                selector: None,
                template,
                format: ConfigFormat::Opaque,
                files: vec![file],
                ..RevisionEntry::default()
            }],
            ..Revision::default()
        }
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
            epoch: 7,
            attempt: None,
        })
    }

    fn outcome(offering: Offering) -> AssignmentOutcome {
        let snapshot = snapshot(vec![FleetEntry { offering, ..fleet("one", "a") }]);
        match snapshot.assign(&input(Some(&linux()), None)) {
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
            ("no object", offering(Some(&current), Some(&update), Threshold::Below(u64::MAX)), Some(&current)),
            ("for all", offering(Some(&current), Some(&update), Threshold::All), Some(&update)),
            ("no update", offering(Some(&current), None, Threshold::All), Some(&current)),
            ("first one, not begun", offering(None, Some(&update), Threshold::Below(0)), None),
        ] {
            let given = match outcome(offering) {
                AssignmentOutcome::Offered { revision, epoch, offer, connection: _ } => {
                    assert_eq!(epoch, 7);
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
            let connection = match snapshot(vec![fleet]).assign(&input(Some(&linux()), None)) {
                Assignment::Matched(
                    _,
                    AssignmentOutcome::Offered { connection, .. }
                    | AssignmentOutcome::TemplateFailed { connection, .. }
                    | AssignmentOutcome::Withheld { connection, .. },
                ) => connection.unwrap(),
                other => panic!("{case}: {other:?}"),
            };
            assert_eq!(
                (&connection.settings, connection.credentials),
                (loaded.settings().unwrap(), credentials),
                "{case}"
            );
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
            AssignmentOutcome::TemplateFailed { epoch: 7, .. }
        ));
        assert!(matches!(
            outcome(offering(Some(&secret), None, Threshold::All)),
            AssignmentOutcome::Withheld { epoch: 7, .. }
        ));
    }

    proptest! {
        #[test]
        fn raising_threshold_keeps_the_update_for_agents_that_have_it(uid: [u8; 16], low: u64, high: u64) {
            let current = loaded("current", TemplateMode::Disabled, ContentOrigin::Inline);
            let update = loaded("update", TemplateMode::Disabled, ContentOrigin::Inline);
            let uid = InstanceUid::from_wire(&uid).unwrap();
            let at = |threshold| {
                let revisions = Revisions { current: Some(current.clone()), update: Some(update.clone()), threshold, epoch: 1, attempt: None };
                revisions.for_agent(&uid, |_| None, "fleet", |it| it.hash().short()).map(|revision| revision.hash())
            };
            let (low, high) = (Threshold::Below(low.min(high)), Threshold::Below(low.max(high)));
            prop_assert!(at(low) != Some(update.hash()) || at(high) == Some(update.hash()));
            prop_assert_eq!(at(Threshold::All), Some(update.hash()));
        }
    }
}
