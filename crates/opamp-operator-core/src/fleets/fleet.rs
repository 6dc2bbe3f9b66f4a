//! One fleet: which agents may join it, and what it offers.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use jiff::Timestamp;
use kube_core::ResourceExt;
use opamp::{InstanceUid, reports::Attributes};
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetSpec, AgentFleetStatus, EffectiveConfigDetail},
    custom_capability::CustomCapability,
    duration,
    enrollment::{Enrollment, EnrollmentMethod, IssuerReference},
    identity::{Audience, Identity},
    rollout::RolloutPhase,
    selector::AttributeSelector,
};

use super::offers::remote_config::LoadedRevision;
use crate::{
    agent_facts::{AgentFacts, SelectedBy},
    revisions::{
        credentials::Credentials,
        revision::SecretContent,
        secret_redactor::{SecretRedactor, redact},
    },
    rollout::{
        history::good_revision,
        offered_revision::GoodRevision,
        order::{AgentOrder, Bucket, Threshold},
    },
};

/// Operator-wide restrictions that no fleet can override.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Policy {
    /// The namespaces whose fleets may accept agents without credentials.
    pub anonymous: AnonymousNamespaces,
    /// Whether agents may be offered content from Secrets over the operator's listener.
    pub secrets: SecretContent,
    /// The operator's own namespace, unless an admin lets it serve fleets there. It contains the key of the CA.
    pub unserved_namespace: Option<String>,
    /// The issuers that fleets may name besides the Issuers of their namespace, as [`IssuerReference::qualified_name`].
    pub issuers: BTreeSet<String>,
}

impl Policy {
    /// Returns whether the operator serves fleets, and follows references, in this namespace.
    #[must_use]
    pub fn serves(&self, namespace: &str) -> bool {
        self.unserved_namespace.as_deref() != Some(namespace)
    }

    /// Returns why a fleet must not use this issuer. Only a cert-manager `Issuer` is known to belong to the fleet's namespace.
    #[must_use]
    pub fn issuer_fault(&self, issuer: &IssuerReference) -> Option<String> {
        let name = issuer.qualified_name();
        if issuer.is_namespaced() || self.issuers.contains(&name) {
            return None;
        }
        Some(format!(
            "the operator does not allow the issuer {name}; use an Issuer of this namespace, or add it to --allowed-issuers"
        ))
    }
}

/// The namespaces in which fleets may allow the enrollment method `Anonymous`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum AnonymousNamespaces {
    /// All namespaces.
    All,
    /// Only these namespaces.
    Listed(BTreeSet<String>),
}

impl Default for AnonymousNamespaces {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl FromIterator<String> for AnonymousNamespaces {
    /// Collects the namespaces from the command line. `*` means all namespaces.
    fn from_iter<I: IntoIterator<Item = String>>(namespaces: I) -> Self {
        let listed: BTreeSet<String> = namespaces.into_iter().collect();
        if listed.contains("*") { Self::All } else { Self::Listed(listed) }
    }
}

impl AnonymousNamespaces {
    /// Returns whether fleets in this namespace may accept agents without credentials.
    #[must_use]
    pub fn allows(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => listed.contains(namespace),
        }
    }
}

/// The client that asks to join a fleet.
#[derive(Clone, Copy, Debug)]
pub struct EnrollingClient<'a> {
    /// The authenticated identity.
    pub identity: &'a Identity,
    /// The audiences of a ServiceAccount token. `None` if they are unknown, because the agent is disconnected and only
    /// its Agent object is left. In this case, any audience is assumed.
    pub audiences: Option<&'a BTreeSet<Audience>>,
}

impl<'a> EnrollingClient<'a> {
    /// Describes a disconnected agent by the identity in its Agent object.
    #[must_use]
    pub fn recorded(identity: &'a Identity) -> Self {
        Self { identity, audiences: None }
    }

    fn has_audience(&self, audience: impl Fn(&Audience) -> bool) -> bool {
        self.audiences.is_none_or(|audiences| audiences.iter().any(audience))
    }
}

fn method(identity: &Identity) -> EnrollmentMethod {
    match identity {
        Identity::Anonymous => EnrollmentMethod::Anonymous,
        Identity::EnrollmentToken { .. } => EnrollmentMethod::EnrollmentToken,
        Identity::Basic { .. } => EnrollmentMethod::Basic,
        Identity::ServiceAccount { .. } => EnrollmentMethod::ServiceAccount,
        Identity::Certificate { .. } | Identity::ClientCa { .. } => EnrollmentMethod::ClientCertificate,
    }
}

/// A fleet as the cache stores it.
#[derive(Clone, Debug, PartialEq)]
pub struct FleetEntry {
    /// The namespace of the fleet.
    pub namespace: String,
    /// The name of the fleet.
    pub name: String,
    /// The `metadata.uid` of the fleet.
    pub uid: String,
    /// If several fleets select an agent, the fleet with the highest priority wins.
    pub priority: i32,
    /// When a fleet with this name was first created. If priorities are equal, the oldest fleet wins.
    pub created: Timestamp,
    /// Whether the leader has looked for the history of the fleet. Until then, it may be older than `created`.
    pub is_age_known: bool,
    /// Selects the agents of the fleet by their attributes.
    pub selector: AttributeSelector,
    /// Which identities may join the fleet, and with which methods.
    pub enrollment: Enrollment,
    /// What the operator stores about the effective configurations of the fleet's agents.
    pub effective_config: EffectiveConfigDetail,
    /// The custom capabilities and their sinks.
    pub custom_capabilities: Vec<CustomCapability>,
    /// The revisions that the fleet offers.
    pub offering: Offering,
    /// The hash and the creation time of each stored revision.
    pub history: Vec<(String, Timestamp)>,
    /// The current revision, if an agent has run it.
    pub last_good: Option<GoodRevision>,
    /// The credentials that the connection settings of its revisions refer to. `None` if this replica has not read them
    /// yet.
    pub credentials: Option<Arc<Credentials>>,
}

/// The revisions that a fleet offers to its agents.
#[derive(Clone, Debug, PartialEq)]
pub enum Offering {
    /// The fleet has no revision yet.
    NoRevision,
    /// The fleet has a revision that this replica has not read yet. This state lasts only moments after startup, unless
    /// the revision's Secret is missing or invalid.
    NotLoaded,
    /// All revisions in the fleet's status are loaded.
    Revisions(Revisions),
}

/// The revisions of a fleet, and the progress of its rollout.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Revisions<R = Arc<LoadedRevision>> {
    /// The revision for agents whose bucket is not below the threshold.
    pub current: Option<R>,
    /// The revision for all other agents.
    pub update: Option<R>,
    /// The progress of the rollout.
    pub threshold: Threshold,
    /// The fleet's `status.rollout.internal.epoch`. It increases with every decision about which revisions agents receive.
    pub rollout_epoch: i64,
    /// The last attempt to roll out the update revision.
    pub attempt: Option<Arc<RolloutAttempt>>,
}

/// What replicas need to know about the attempt in `status.rollout`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RolloutAttempt {
    /// The fleet's rollout epoch at the start.
    pub rollout_epoch: i64,
    /// When the attempt started.
    pub started_at: Timestamp,
    /// The number of the step, or 0 before the first one.
    pub step: usize,
    /// Which agents come first.
    pub order: AgentOrder,
    /// Whether the attempt is paused or halted, so that no further agent gets the update.
    pub is_stopped: bool,
}

/// The revisions that a fleet's status references by their short hashes.
pub type RevisionReferences = Revisions<String>;

impl<R: PartialEq> Revisions<R> {
    /// Returns the revisions without duplicates.
    pub fn distinct(&self) -> impl Iterator<Item = &R> {
        let update = self.update.as_ref().filter(|update| self.current.as_ref() != Some(update));
        self.current.iter().chain(update)
    }

    /// Returns whether no further agent gets the update, whatever the threshold is.
    pub fn is_stopped(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.is_stopped)
    }

    /// Returns the same revisions, but no further agent gets the update.
    #[must_use]
    pub fn stopped(&self) -> Self
    where
        R: Clone,
    {
        let mut stopped = self.clone();
        if self.current != self.update
            && let Some(attempt) = &mut stopped.attempt
        {
            Arc::make_mut(attempt).is_stopped = true;
        }
        stopped
    }

    /// Returns the revision that the threshold gives to an agent: either the current or the update revision.
    pub fn for_agent<'a>(
        &self,
        uid: &InstanceUid,
        attribute: impl Fn(&str) -> Option<&'a str>,
        short_hash: fn(&R) -> String,
    ) -> Option<&R> {
        let Some(update) = &self.update else { return self.current.as_ref() };
        let gets_update = match (self.threshold, &self.attempt) {
            (Threshold::All, _) => true,
            (Threshold::NONE, _) => false,
            (Threshold::Below(_), attempt) => {
                let bucket = Bucket::of(uid, &short_hash(update));
                let position =
                    attempt.as_ref().map_or(bucket, |attempt| attempt.order.position(uid, bucket, attribute));
                self.threshold.includes(position)
            }
        };
        if gets_update { Some(update) } else { self.current.as_ref() }
    }
}

impl RevisionReferences {
    /// Reads the revisions from a fleet.
    #[must_use]
    pub fn of(fleet: &AgentFleet) -> Self {
        Self::new(&fleet.spec, fleet.status.as_ref())
    }

    /// Reads the revisions from a fleet with this spec and status.
    #[must_use]
    pub fn new(spec: &AgentFleetSpec, status: Option<&AgentFleetStatus>) -> Self {
        let rollout = status.and_then(|status| status.rollout.as_ref());
        let attempt = rollout.and_then(|rollout| {
            // A pause takes effect without the leader.
            let is_paused = spec.rollout.paused && rollout.phase == RolloutPhase::Progressing;
            Some(Arc::new(RolloutAttempt {
                rollout_epoch: rollout.internal.attempt_epoch,
                started_at: rollout.started_at.as_ref()?.0,
                step: rollout.step,
                order: AgentOrder::of(rollout),
                is_stopped: is_paused || rollout.phase == RolloutPhase::Halted,
            }))
        });
        Self {
            current: status.and_then(|status| status.current_revision.clone()),
            update: status.and_then(|status| status.update_revision.clone()),
            threshold: rollout.map_or(Threshold::All, Threshold::of),
            rollout_epoch: rollout.map_or(0, |rollout| rollout.internal.epoch),
            attempt,
        }
    }
}

impl FleetEntry {
    /// Creates the entry for a fleet. Returns `None` if the object has no namespace or UID, which the API server always
    /// sets.
    #[must_use]
    pub fn new(fleet: &AgentFleet, offering: Offering) -> Option<Self> {
        let records = fleet.status.iter().flat_map(|status| &status.revisions);
        let first_created = fleet.status.as_ref().and_then(|status| status.first_created_at.clone());
        let recovery_period = duration::parse(&fleet.spec.rollout.progress_deadline).unwrap_or_default();
        let last_good = fleet.status.as_ref().and_then(good_revision);
        Some(Self {
            namespace: fleet.namespace()?,
            name: fleet.name_any(),
            uid: fleet.uid()?,
            priority: fleet.spec.priority,
            is_age_known: first_created.is_some(),
            created: first_created.or_else(|| fleet.creation_timestamp()).map_or(Timestamp::MAX, |time| time.0),
            selector: fleet.spec.selector.clone(),
            enrollment: fleet.spec.enrollment.clone(),
            effective_config: fleet.spec.effective_config,
            custom_capabilities: fleet.spec.custom_capabilities.clone(),
            offering,
            history: records.map(|record| (record.hash.clone(), record.created_at.0)).collect(),
            last_good: last_good.map(|hash| GoodRevision { hash: hash.into(), recovery_period }),
            credentials: None,
        })
    }

    /// Returns whether a client may join the fleet, regardless of the agent's attributes.
    #[must_use]
    pub fn admits(&self, client: EnrollingClient<'_>, policy: &Policy) -> bool {
        self.enrollment.methods().contains(&method(client.identity)) && self.admits_identity(client, policy)
    }

    fn admits_identity(&self, client: EnrollingClient<'_>, policy: &Policy) -> bool {
        let is_this_fleet = |namespace: &str, name: &str| namespace == self.namespace && name == self.name;
        match client.identity {
            Identity::Anonymous => policy.anonymous.allows(&self.namespace),
            Identity::EnrollmentToken { namespace, fleet } => {
                *namespace == self.namespace && fleet.as_ref().is_none_or(|fleet| *fleet == self.name)
            }
            Identity::Basic { namespace, fleet, .. }
            | Identity::Certificate { namespace, fleet, .. }
            | Identity::ClientCa { namespace, fleet, .. } => is_this_fleet(namespace, fleet),
            Identity::ServiceAccount { namespace, name } => {
                let listed = &self.enrollment.service_accounts;
                let is_listed = listed.iter().any(|it| it.namespace == *namespace && it.name == *name);
                let is_from_here =
                    *namespace == self.namespace && client.has_audience(|audience| *audience == Audience::OwnNamespace);
                let is_for_here =
                    |audience: &Audience| matches!(audience, Audience::Namespace(here) if *here == self.namespace);
                if listed.is_empty() {
                    is_from_here
                } else {
                    is_listed && (is_from_here || client.has_audience(is_for_here))
                }
            }
        }
    }

    /// Returns whether this identity is a gateway, which may connect on behalf of other agents.
    #[must_use]
    pub fn is_gateway(&self, identity: &Identity) -> bool {
        !self.enrollment.gateways.is_empty() && {
            let text = identity.to_string();
            self.enrollment.gateways.iter().any(|gateway| gateway.identity == text)
        }
    }

    /// Redacts the fleet's secrets in a text: current and previous content from Secrets, and credentials.
    #[must_use]
    pub fn redact<'t>(&self, text: &'t str) -> Cow<'t, str> {
        redact(&self.redactors().collect::<Vec<_>>(), text)
    }

    /// Returns whether [`Self::redact`] knows all secrets that agents may quote. This is not the case until this
    /// replica has read the fleet's revisions.
    #[must_use]
    pub fn secrets_are_loaded(&self) -> bool {
        match self.offering {
            Offering::NotLoaded => false,
            Offering::NoRevision | Offering::Revisions(_) => true,
        }
    }

    /// Returns the redactors that know a secret of the fleet.
    pub fn redactors(&self) -> impl Iterator<Item = &SecretRedactor> {
        let contents = self.revisions().map(|revision| revision.secrets());
        let credentials = self.credentials.as_ref().map(|credentials| credentials.redactor());
        contents.chain(credentials).filter(|redactor| !redactor.is_empty())
    }

    /// Returns the revisions that the fleet offers, without duplicates.
    pub fn revisions(&self) -> impl Iterator<Item = &Arc<LoadedRevision>> {
        let revisions = match &self.offering {
            Offering::NoRevision | Offering::NotLoaded => None,
            Offering::Revisions(revisions) => Some(revisions),
        };
        revisions.into_iter().flat_map(Revisions::distinct)
    }

    /// Returns the attempt that rolls out the revision with this short hash, if it is the update revision.
    #[must_use]
    pub fn attempt_of(&self, revision: &str) -> Option<&RolloutAttempt> {
        let Offering::Revisions(Revisions { update: Some(update), attempt, .. }) = &self.offering else { return None };
        if update.hash().short() == revision { attempt.as_deref() } else { None }
    }

    /// Returns the rollout epoch at the start of the last attempt, or 0.
    #[must_use]
    pub fn last_attempt_epoch(&self) -> i64 {
        let Offering::Revisions(revisions) = &self.offering else { return 0 };
        revisions.attempt.as_ref().map_or(0, |attempt| attempt.rollout_epoch)
    }

    /// Returns whether members get an update that has neither been completed nor rolled back.
    #[must_use]
    pub fn is_rolling_out(&self) -> bool {
        let Offering::Revisions(revisions) = &self.offering else { return false };
        let [current, update] = [&revisions.current, &revisions.update].map(|it| it.as_ref().map(|it| it.hash()));
        current != update && revisions.threshold != Threshold::NONE
    }

    /// Returns the attempt in which this agent has got an update that is still being rolled out.
    #[must_use]
    pub fn attempt_with(&self, agent: &AgentFacts) -> Option<&RolloutAttempt> {
        if !self.is_rolling_out() {
            return None;
        }
        let revision = agent.revision.as_ref().filter(|revision| *revision.fleet_uid == self.uid)?;
        self.attempt_of(&revision.hash).filter(|attempt| attempt.rollout_epoch <= revision.rollout_epoch)
    }

    /// Returns whether an agent may run an update that has not been completed, or is on its way back from one.
    pub(super) fn may_run_update(&self, agent: &AgentFacts, now: Timestamp) -> bool {
        let Some(revision) = agent.revision.as_ref().filter(|revision| *revision.fleet_uid == self.uid) else {
            return false;
        };
        let is_kept = agent.selected_by == SelectedBy::FormerAttributes;
        // A new fleet keeps nobody, because new machines often correct their attributes. An agent that is kept already
        // stays, because its fleet has only lost its status for a moment.
        let Some(good) = &self.last_good else { return is_kept };
        let is_update = |hash: &str| {
            let is_rolled_out = hash != good.hash && self.attempt_of(hash).is_some();
            let is_given_up = self.is_rollback(hash, &good.hash);
            is_rolled_out || is_given_up
        };
        if is_update(&revision.hash) && (is_kept || agent.may_have_revision()) {
            return true;
        }
        // Its reports do not show that it is back: it may still be installing the update.
        let is_recent = now.duration_since(revision.since).unsigned_abs() < good.recovery_period;
        is_recent && revision.previous.as_deref().is_some_and(is_update)
    }

    /// Returns whether a change between the revisions with these short hashes leads to an older revision.
    #[must_use]
    pub fn is_rollback(&self, from: &str, to: &str) -> bool {
        let created = |short: &str| self.history.iter().find(|(hash, _)| hash.starts_with(short)).map(|(_, at)| at);
        created(from).zip(created(to)).is_some_and(|(from, to)| to < from)
    }

    /// Returns whether the first step of the last attempt has a selector that matches these attributes.
    pub(super) fn first_step_selects(&self, attributes: &Attributes) -> bool {
        let Offering::Revisions(Revisions { attempt: Some(attempt), .. }) = &self.offering else { return false };
        attempt.order.selector.as_ref().is_some_and(|selector| selector.matches(|key| attributes.get(key)))
    }

    /// Returns whether the fleet selects an agent with these attributes.
    #[must_use]
    pub fn selects(&self, attributes: &Attributes) -> bool {
        self.selector.matches(|key| attributes.get(key))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use opamp_operator_api::remote_config::TemplateMode;
    use serde_json::json;

    use super::*;
    use crate::revisions::{
        connection_settings::SourceReference,
        credentials::{Credential, CredentialKind},
        revision::ContentOrigin,
    };

    #[test]
    fn anonymous_namespaces_allow_listed_names_and_wildcard() {
        for (flag, namespace, expected) in [
            (&["telemetry"][..], "telemetry", true),
            (&["telemetry"], "other", false),
            (&["telemetry", "*"], "other", true),
            (&[], "telemetry", false),
        ] {
            let namespaces: AnonymousNamespaces = flag.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(namespaces.allows(namespace), expected, "{flag:?}, {namespace}");
        }
    }

    #[test]
    fn credential_admits_agents_only_to_its_own_fleets() {
        let uid = "0190a5c4-7e2f-7cc0-8000-000000000001";
        let all = ["ClientCertificate", "EnrollmentToken", "ServiceAccount", "Basic"];
        let key = "5e".repeat(32);
        for (identity, audiences, expected) in [
            ("token:telemetry/edge", None, true),
            ("token:telemetry/*", None, true),
            ("token:telemetry/core", None, false),
            ("token:other/edge", None, false),
            ("token:other/*", None, false),
            ("basic:telemetry/edge/user", None, true),
            ("basic:telemetry/core/user", None, false),
            (&format!("certificate:telemetry/edge/{uid}"), None, true),
            (&format!("certificate:telemetry/core/{uid}"), None, false),
            (&format!("certificate:other/edge/{uid}"), None, false),
            (&format!("ca:telemetry/edge/{key}"), None, true),
            (&format!("ca:other/edge/{key}"), None, false),
            ("serviceaccount:telemetry/any", Some(&[Audience::OwnNamespace][..]), false),
            ("serviceaccount:telemetry/edge", Some(&[Audience::OwnNamespace]), true),
            ("serviceaccount:telemetry/any", Some(&[Audience::Namespace("telemetry".into())]), false),
            ("serviceaccount:shop/collector", Some(&[Audience::Namespace("telemetry".into())]), true),
            ("serviceaccount:shop/collector", Some(&[Audience::OwnNamespace]), false),
            ("serviceaccount:shop/collector", Some(&[Audience::Namespace("shop".into())]), false),
            ("serviceaccount:shop/other", Some(&[Audience::Namespace("telemetry".into())]), false),
            ("serviceaccount:shop/other", None, false),
            ("serviceaccount:shop/collector", None, true),
            ("anonymous", None, false),
        ] {
            let spec = json!({"selector": {}, "enrollment": {
                "methods": all, "serviceAccounts": [{"namespace": "shop", "name": "collector"}, {"namespace": "telemetry", "name": "edge"}],
            }});
            let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).unwrap());
            (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some("uid".into()));
            let fleet = FleetEntry::new(&fleet, Offering::NoRevision).unwrap();
            let parsed = Identity::parse(identity).unwrap();
            let audiences = audiences.map(|audiences| audiences.iter().cloned().collect());
            let client = EnrollingClient { identity: &parsed, audiences: audiences.as_ref() };
            let policy = Policy { anonymous: AnonymousNamespaces::All, ..Policy::default() };
            assert_eq!(fleet.admits(client, &policy), expected, "{identity} {audiences:?}");
            let closed =
                FleetEntry { enrollment: Enrollment { methods: Some(Vec::new()), ..Enrollment::default() }, ..fleet };
            assert!(!closed.admits(client, &policy), "{identity}");
        }
    }

    #[test]
    fn redacts_secrets_of_current_and_update_revisions() {
        let with_secret = |secret: &'static [u8]| {
            let revision = crate::fixtures::revision(secret, ContentOrigin::Secret, TemplateMode::Disabled);
            Some(Arc::new(LoadedRevision::new(revision.hash(), revision)))
        };
        let mut fleet = AgentFleet::new("edge", serde_json::from_value(json!({"selector": {}})).unwrap());
        (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some("uid".into()));
        let (current, update) = (with_secret(b"old-canary"), with_secret(b"new-canary"));
        let offering = Offering::Revisions(Revisions {
            current,
            update,
            threshold: Threshold::Below(0),
            rollout_epoch: 1,
            attempt: None,
        });
        let fleet = FleetEntry::new(&fleet, offering).unwrap();
        assert_eq!(fleet.redact("old-canary, new-canary, other"), "[redacted], [redacted], other");
        let value = Credential { kind: CredentialKind::Value, value: "Bearer token-canary".into() };
        let values = BTreeMap::from([(SourceReference::secret("edge-token", "header"), value)]);
        let rotated = FleetEntry { credentials: Some(Arc::new(Credentials::new("edge", &values))), ..fleet.clone() };
        assert_eq!(rotated.redact("old-canary, token-canary"), "[redacted], [redacted]");
    }

    fn named(status: serde_json::Value) -> RevisionReferences {
        let mut fleet = AgentFleet::new("edge", serde_json::from_value(json!({"selector": {}})).unwrap());
        fleet.status = serde_json::from_value(status).unwrap();
        RevisionReferences::of(&fleet)
    }

    #[test]
    fn revision_references_contain_no_duplicates() {
        let rollout = json!({"phase": "Completed", "internal": {"epoch": 3, "threshold": "0x10"}});
        let both = named(json!({"currentRevision": "a", "updateRevision": "b", "rollout": rollout}));
        assert_eq!((both.threshold, both.rollout_epoch), (Threshold::Below(16), 3));
        assert_eq!(both.distinct().collect::<Vec<_>>(), ["a", "b"]);
        let same = named(json!({"currentRevision": "a", "updateRevision": "a"}));
        assert_eq!(same.distinct().collect::<Vec<_>>(), ["a"]);
        assert_eq!(named(json!(null)).distinct().count(), 0);
        let broken = json!({"phase": "Completed", "internal": {"epoch": 3, "threshold": "half"}});
        assert_eq!(named(json!({"rollout": broken})).threshold, Threshold::Below(0));
    }

    #[test]
    fn fleet_may_name_only_issuers_of_its_namespace_and_allowed_ones() {
        let policy = Policy { issuers: ["ClusterIssuer/agents".to_owned()].into(), ..Policy::default() };
        for (kind, group, name, expected) in [
            ("Issuer", "cert-manager.io", "any", true),
            ("ClusterIssuer", "cert-manager.io", "agents", true),
            ("ClusterIssuer", "cert-manager.io", "servers", false),
            ("ClusterIssuer", "example.com", "agents", false),
            ("Issuer", "example.com", "any", false),
        ] {
            let issuer = IssuerReference { name: name.into(), kind: kind.into(), group: group.into() };
            assert_eq!(policy.issuer_fault(&issuer).is_none(), expected, "{kind}.{group}/{name}");
        }
    }
}
