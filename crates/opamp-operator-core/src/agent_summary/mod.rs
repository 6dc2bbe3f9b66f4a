//! The summary of an Agent object that the cache stores.

mod attributes;
mod interner;
pub mod offer_state;
mod requests;

use std::{borrow::Cow, net::SocketAddr, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use kube_core::{NamespaceResourceScope, Resource};
use opamp::{
    InstanceUid,
    capabilities::CapabilitySet,
    messages::AgentCapabilities as Capability,
    offers::{FailedOffer, OfferHash, PerKind},
};
use opamp_operator_api::condition::is_true;
use serde::{Deserialize, Serialize};

use crate::rollout::progress::OfferProgress;

pub use self::interner::Interner;
use self::requests::ObservedSpec;
pub use self::{
    attributes::InternedAttributes,
    requests::{RequestsSummary, due_at},
};
use opamp_operator_api::{
    PREDECESSOR_LABEL,
    agent::{
        Access, Agent, AgentConnectionSettings, AgentStatus, AgentTransport, CertificateStatus, ConnectionStatus,
        FailedConfigStatus, REVOCATION_FINALIZER,
    },
    condition::{ConditionStatus, ConditionType, find},
    identity::Identity,
    pod::PodReference,
    reasons::AgentReason,
    rollout::AssignedRevision,
};

use crate::rollout::offer_kinds::{prerequisites, result_rules};

/// A compact form of an Agent object. It uses little more than a kilobyte, including the certificate and the connection
/// settings.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentSummary {
    /// The agent's instance UID, which is also the object's name.
    pub uid: InstanceUid,
    /// The object's namespace.
    pub namespace: Arc<str>,
    /// The object's `metadata.uid`, for preconditions.
    pub object_uid: Box<str>,
    /// The object's `resourceVersion`.
    pub resource_version: Box<str>,
    /// The object's `metadata.generation`. It grows with each change of the spec.
    pub generation: i64,
    /// When the object was created.
    pub created: Option<Timestamp>,
    /// Whether a finalizer delays the deletion of the object.
    pub is_terminating: bool,
    /// The decision that applies: `spec_access`, or `Revoked` if the predecessor is revoked.
    pub access: Option<Access>,
    /// The value of `spec.access`.
    pub spec_access: Option<Access>,
    /// The agent in the label `opamp.dev/predecessor`.
    pub predecessor: Option<InstanceUid>,
    /// The fleet that selects the agent now.
    pub fleet: Option<Arc<str>>,
    /// The fleet that selected the agent last, if none does now.
    pub last_fleet: Option<Arc<str>>,
    /// The owner of the status. `None` before the first claim.
    pub connection: Option<ConnectionSummary>,
    /// The agent's last identity, as in `status.connection.identity`.
    pub identity: Option<Arc<str>>,
    /// The key of the agent's client ([`Identity::client_key`]). The limits apply to all agents of a client together.
    pub client_key: Option<Arc<str>>,
    /// The certificate that was issued to the agent.
    pub certificate: Option<Box<CertificateSummary>>,
    /// Whether the agent is admitted, according to its status.
    pub acceptance: Option<Acceptance>,
    /// Whether a fleet selects the agent.
    pub is_matched: bool,
    /// Whether the agent is connected. The retention period starts at `since`.
    pub connected: Option<ConditionSummary>,
    /// Whether the agent reports that it is healthy.
    pub healthy: Option<ConditionSummary>,
    /// Whether the agent uses the configuration that its fleet offers.
    pub config_applied: Option<ConditionSummary>,
    /// The reason of the condition of each prerequisite that the fleet offers.
    pub prerequisites: PerKind<Option<AgentReason>>,
    /// What the agent has done with the offers of its revision.
    pub progress: OfferProgress,
    /// The agent's attributes, from which the leader computes its offers.
    pub attributes: InternedAttributes,
    /// The configuration hash in the agent's last report.
    pub last_reported: Option<Box<[u8]>>,
    /// The failed configuration. The operator does not offer it again by itself.
    pub failed: Option<Box<FailedOffer>>,
    /// The state of the agent's connection settings. `None` if the status contains none.
    pub connection_settings: Option<Box<ConnectionSettingsSummary>>,
    /// The capabilities that this version knows.
    pub capabilities: CapabilitySet,
    /// When `Accepted` last changed its status.
    pub accepted_since: Option<Timestamp>,
    /// Whether a finalizer keeps the object until the published revocation list contains the agent's certificates.
    pub is_held_for_revocation: bool,
    /// The revision that the fleet offers to the agent.
    pub revision: Option<RevisionSummary>,
    /// The Secret that stores the agent's effective configuration.
    pub effective_config: Option<Arc<str>>,
    /// The requests of users. `None` if the agent never had any.
    pub requests: Option<Box<RequestsSummary>>,
}

/// Whether an agent is admitted.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Acceptance {
    /// The agent is admitted.
    Admitted,
    /// The fleet requires a user's approval, which is still missing.
    Pending,
    /// A user has denied the agent.
    Denied,
    /// A user has revoked the agent.
    Revoked,
}

/// How a user has excluded an agent.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum AccessDenial {
    /// `spec.access` is `Denied`.
    Denied,
    /// `spec.access` is `Revoked`.
    Revoked,
}

impl AccessDenial {
    /// Returns the acceptance that the agent's status shows.
    #[must_use]
    pub fn acceptance(self) -> Acceptance {
        match self {
            Self::Denied => Acceptance::Denied,
            Self::Revoked => Acceptance::Revoked,
        }
    }
}

/// The state of an agent's connection settings, as hashes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ConnectionSettingsSummary {
    /// The offered settings. If the agent does not report their status, the settings that it has probably applied.
    pub offered: Option<OfferHash>,
    /// The settings in the agent's last report.
    pub last_reported: Option<Box<[u8]>>,
    /// The failed settings. The operator does not offer them again by itself.
    pub failed: Option<Box<[u8]>>,
    /// Whether the operator withholds the settings, or a part of them.
    pub is_withheld: bool,
}

/// A certificate that was issued to an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateSummary {
    /// The serial number, in hex digits.
    pub serial: Box<str>,
    /// When the certificate expires.
    pub not_after: Timestamp,
    /// When the agent first used the certificate. `None` if it was never seen in use.
    pub in_use_since: Option<Timestamp>,
}

impl CertificateSummary {
    /// Returns whether only this certificate can authenticate the agent: it was seen in use and has not expired.
    #[must_use]
    pub fn is_exclusive(&self, now: Timestamp) -> bool {
        self.in_use_since.is_some() && now < self.not_after
    }
}

/// The session and the replica that own the status.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConnectionSummary {
    /// The replica that has or had the session.
    pub replica: Arc<str>,
    /// The identifier of this run of the replica.
    pub incarnation: Arc<str>,
    /// `status.connection.epoch`. It grows by one with each claim of the agent's status.
    pub claim_epoch: i64,
    /// When the session began.
    pub since: Timestamp,
    /// The transport of the session.
    pub transport: AgentTransport,
    /// The agent's pod, if a token has proven it.
    pub pod: Option<Box<PodReference>>,
}

/// A condition without its message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConditionSummary {
    /// The status of the condition.
    pub status: ConditionStatus,
    /// The reason. `None` if a newer version has written one that this version does not know.
    pub reason: Option<AgentReason>,
    /// When the status last changed.
    pub since: Timestamp,
}

/// The revision that a fleet offers to an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RevisionSummary {
    /// The first 10 hex digits of the revision's hash.
    pub hash: Arc<str>,
    /// The `metadata.uid` of the fleet. Rollout epochs of different fleets cannot be compared.
    pub fleet_uid: Arc<str>,
    /// The fleet's rollout epoch when it assigned the revision.
    pub rollout_epoch: i64,
    /// The latest of these times: the assignment, the last restart, and the last change of a prerequisite.
    pub undisturbed_since: Timestamp,
    /// Whether the agent was unhealthy before it got the revision.
    pub was_unhealthy: bool,
    /// The number of recent restarts with the revision.
    pub restarts: i32,
}

impl AgentSummary {
    /// Returns whether the agent is connected, according to its status.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.as_ref().is_some_and(ConditionSummary::is_true)
    }

    /// Returns whether the agent accepts remote configuration.
    #[must_use]
    pub fn accepts_remote_config(&self) -> bool {
        self.capabilities.has(Capability::AcceptsRemoteConfig)
    }

    /// Returns whether the agent accepts the section `opamp` of connection settings.
    #[must_use]
    pub fn accepts_connection_settings(&self) -> bool {
        self.capabilities.has(Capability::AcceptsOpAmpConnectionSettings)
    }

    /// Returns the progress of an agent that also needs the settings that the operator withholds.
    #[must_use]
    pub fn progress_with_settings(&self) -> &OfferProgress {
        let is_withheld = self.connection_settings.as_ref().is_some_and(|settings| settings.is_withheld);
        match &self.progress {
            OfferProgress::Applied | OfferProgress::Unanswered if is_withheld => &OfferProgress::Connecting,
            progress => progress,
        }
    }

    /// Returns whether the agent has announced its disconnect, instead of losing its connection.
    #[must_use]
    pub fn said_goodbye(&self) -> bool {
        self.connected.as_ref().is_some_and(|connected| connected.reason == Some(AgentReason::AgentDisconnected))
    }

    /// Returns whether the agent has lost its connection within this period, and so will probably return.
    #[must_use]
    pub fn is_reconnecting(&self, period: SignedDuration, now: Timestamp) -> bool {
        let Some(connected) = &self.connected else { return false };
        if connected.is_true() || self.said_goodbye() {
            return false;
        }
        now.duration_since(connected.since) < period
    }

    /// Returns whether the agent reports that it is unhealthy. One that reports nothing is not.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.healthy.as_ref().is_some_and(ConditionSummary::is_false)
    }

    /// Returns whether a user has denied or revoked the agent.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.access, Some(Access::Denied | Access::Revoked))
    }

    /// Returns whether the agent is revoked only because its predecessor is.
    #[must_use]
    pub fn inherits_revocation(&self) -> bool {
        self.access != self.spec_access
    }

    /// Returns whether no fleet has ever selected the agent.
    #[must_use]
    pub fn never_matched(&self) -> bool {
        self.fleet.is_none() && self.last_fleet.is_none()
    }

    /// Returns whether the agent waits for a user's approval, according to its status.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.acceptance == Some(Acceptance::Pending)
    }

    /// Returns the agent's pod, if a token has proven it.
    #[must_use]
    pub fn pod(&self) -> Option<&PodReference> {
        self.connection.as_ref()?.pod.as_deref()
    }

    /// Returns an upper bound of the memory that the summary and its entry in the cache need, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        const FIXED_BYTES: usize = 1_500;
        let failure = self.failed.as_ref().map_or(0, |failed| failed.error.len());
        FIXED_BYTES + failure + self.attributes.memory_bytes()
    }

    /// Returns the claim epoch of the last claim, or 0 before the first.
    #[must_use]
    pub fn claim_epoch(&self) -> i64 {
        self.connection.as_ref().map_or(0, |connection| connection.claim_epoch)
    }

    /// Returns whether a session has ever claimed the status. Any user can create an Agent in their own namespace, so
    /// only a claim proves that the agent was there.
    #[must_use]
    pub fn is_claimed(&self) -> bool {
        self.claim_epoch() > 0
    }
}

/// The object as the watch reads it. An agent whose object is unreadable has no access, so every enum must accept the
/// values of a newer version: `spec.access` here, and those of the status with `#[serde(other)]`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ObservedAgent {
    metadata: ObjectMeta,
    spec: ObservedSpec,
    #[serde(default)]
    status: AgentStatus,
}

impl ObservedAgent {
    /// Returns what stands in for an unreadable object. It may contain a denial, so it counts as one.
    #[must_use]
    pub fn unreadable(metadata: ObjectMeta) -> Self {
        let spec = ObservedSpec { access: "Unreadable".into(), ..ObservedSpec::default() };
        Self { metadata, spec, status: AgentStatus::default() }
    }
}

impl Resource for ObservedAgent {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind(dynamic: &()) -> Cow<'_, str> {
        Agent::kind(dynamic)
    }

    fn group(dynamic: &()) -> Cow<'_, str> {
        Agent::group(dynamic)
    }

    fn version(dynamic: &()) -> Cow<'_, str> {
        Agent::version(dynamic)
    }

    fn plural(dynamic: &()) -> Cow<'_, str> {
        Agent::plural(dynamic)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

fn failed_offer(FailedConfigStatus { hash, error, at }: FailedConfigStatus) -> Option<Box<FailedOffer>> {
    Some(Box::new(FailedOffer { hash: parse_hash(&hash)?.into(), error, at: at.0 }))
}

fn parse_hash(digits: &str) -> Option<Box<[u8]>> {
    hex::decode(digits).ok().map(Vec::into_boxed_slice)
}

fn parse_offer_hash(digits: &str) -> Option<OfferHash> {
    let digest = hex::decode(digits).ok()?.try_into().ok()?;
    Some(OfferHash::from_digest(digest))
}

fn client_key(connection: &ConnectionStatus) -> Option<String> {
    let address: SocketAddr = connection.remote_address.parse().ok()?;
    Some(Identity::parse(&connection.identity)?.client_key(address.ip()))
}

impl ConnectionSummary {
    fn new(connection: &ConnectionStatus, interner: &mut Interner) -> Self {
        Self {
            replica: interner.intern(&connection.replica),
            incarnation: interner.intern(&connection.incarnation),
            claim_epoch: connection.epoch,
            since: connection.since.0,
            transport: connection.transport,
            pod: connection.pod.clone().map(Box::new),
        }
    }
}

impl ConditionSummary {
    fn new(condition: &Condition) -> Self {
        Self {
            status: ConditionStatus::of(condition),
            reason: AgentReason::from_name(&condition.reason),
            since: condition.last_transition_time.0,
        }
    }

    /// Returns whether the status is `True`.
    #[must_use]
    pub fn is_true(&self) -> bool {
        self.status == ConditionStatus::True
    }

    /// Returns whether the status is `False`. A condition whose status is `Unknown` is neither true nor false.
    #[must_use]
    pub fn is_false(&self) -> bool {
        self.status == ConditionStatus::False
    }
}

impl RevisionSummary {
    fn new(revision: &AssignedRevision, conditions: &[Condition], interner: &mut Interner) -> Self {
        Self {
            hash: interner.intern(&revision.hash),
            fleet_uid: interner.intern(&revision.fleet_uid),
            rollout_epoch: revision.epoch,
            undisturbed_since: undisturbed_since(revision, conditions),
            was_unhealthy: revision.was_unhealthy,
            restarts: revision.restarts,
        }
    }
}

/// Returns the latest of these times: the assignment, the last restart, and the last change of a prerequisite.
fn undisturbed_since(revision: &AssignedRevision, conditions: &[Condition]) -> Timestamp {
    let assigned = revision.since.as_ref();
    let restarted = revision.restarted_at.as_ref();
    let prerequisite_changed = prerequisites()
        .filter_map(|(_, condition)| find(conditions, condition))
        .map(|condition| &condition.last_transition_time)
        .max();
    // `None` is less than any time.
    let latest = assigned.max(restarted).max(prerequisite_changed);
    latest.map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

impl From<AgentConnectionSettings> for ConnectionSettingsSummary {
    fn from(settings: AgentConnectionSettings) -> Self {
        Self {
            offered: settings.offered.as_deref().and_then(parse_offer_hash),
            last_reported: settings.last_reported.as_deref().and_then(parse_hash),
            is_withheld: !settings.withheld.is_empty(),
            failed: settings.failed.and_then(|failed| parse_hash(&failed.hash)),
        }
    }
}

impl From<CertificateStatus> for CertificateSummary {
    fn from(certificate: CertificateStatus) -> Self {
        Self {
            serial: certificate.serial.into(),
            not_after: certificate.not_after.0,
            in_use_since: certificate.in_use_since.map(|time| time.0),
        }
    }
}

/// Returns the summary of an object. `None` if its name is not an instance UID; only a user can create such an object.
pub fn summarise(
    ObservedAgent { metadata, spec, status }: ObservedAgent,
    interner: &mut Interner,
) -> Option<AgentSummary> {
    let uid = instance_uid_from_name(&metadata)?;
    let progress = OfferProgress::of(&status);
    let access = spec.access();
    let connection = status.connection.as_ref();
    let remote_config = status.remote_config.clone().unwrap_or_default();
    let predecessor = predecessor(&metadata);
    let condition = |kind| find(&status.conditions, kind).map(ConditionSummary::new);
    let accepted = condition(ConditionType::Accepted);
    let effective_config = status.effective_config.as_ref().and_then(|config| config.secret_ref.as_ref());
    Some(AgentSummary {
        uid,
        requests: spec.requests(uid, metadata.generation, &status),
        is_matched: is_true(&status.conditions, ConditionType::Matched),
        connected: condition(ConditionType::Connected),
        healthy: condition(ConditionType::Healthy),
        config_applied: condition(ConditionType::ConfigApplied),
        prerequisites: PerKind::from_fn(|kind| condition(result_rules(kind).prerequisite?)?.reason),
        acceptance: accepted.as_ref().and_then(acceptance),
        accepted_since: accepted.map(|accepted| accepted.since),
        progress,
        attributes: InternedAttributes::new(status.attributes.unwrap_or_default(), interner),
        capabilities: CapabilitySet::from_names(&status.capabilities),
        namespace: interner.intern(metadata.namespace.as_deref().unwrap_or_default()),
        object_uid: metadata.uid.unwrap_or_default().into(),
        resource_version: metadata.resource_version.unwrap_or_default().into(),
        generation: metadata.generation.unwrap_or_default(),
        created: metadata.creation_timestamp.map(|time| time.0),
        is_terminating: metadata.deletion_timestamp.is_some(),
        is_held_for_revocation: metadata.finalizers.iter().flatten().any(|finalizer| finalizer == REVOCATION_FINALIZER),
        access,
        spec_access: access,
        predecessor,
        fleet: status.fleet.map(|name| interner.intern(&name)),
        last_fleet: status.last_fleet.map(|name| interner.intern(&name)),
        identity: connection.map(|connection| interner.intern(&connection.identity)),
        client_key: connection.and_then(client_key).map(|key| interner.intern(&key)),
        connection: connection.map(|connection| ConnectionSummary::new(connection, interner)),
        certificate: status.certificate.map(|certificate| Box::new(certificate.into())),
        connection_settings: status.connection_settings.map(|settings| Box::new(settings.into())),
        last_reported: remote_config.last_reported.as_deref().and_then(parse_hash),
        failed: remote_config.failed.and_then(failed_offer),
        revision: status.revision.map(|revision| RevisionSummary::new(&revision, &status.conditions, interner)),
        effective_config: effective_config.map(|secret| interner.intern(&secret.name)),
    })
}

/// Returns the summary of an object with this status. Fields that do not come from the status stay empty.
#[must_use]
pub fn summarise_status(uid: InstanceUid, namespace: &str, status: &AgentStatus) -> Option<AgentSummary> {
    let metadata = ObjectMeta { name: Some(uid.to_string()), namespace: Some(namespace.into()), ..Default::default() };
    let agent = ObservedAgent { metadata, spec: ObservedSpec::default(), status: status.clone() };
    summarise(agent, &mut Interner::default())
}

/// Returns the instance UID in the object's name. `None` if the name is not in canonical form, so that each agent has
/// exactly one name.
#[must_use]
pub fn instance_uid_from_name(metadata: &ObjectMeta) -> Option<InstanceUid> {
    let name = metadata.name.as_deref()?;
    InstanceUid::from_name(name).filter(|uid| uid.to_string() == name)
}

fn predecessor(metadata: &ObjectMeta) -> Option<InstanceUid> {
    let label = metadata.labels.as_ref()?.get(PREDECESSOR_LABEL)?;
    InstanceUid::from_name(label)
}

fn acceptance(accepted: &ConditionSummary) -> Option<Acceptance> {
    if accepted.is_true() {
        return Some(Acceptance::Admitted);
    }
    match accepted.reason {
        Some(AgentReason::PendingApproval) => Some(Acceptance::Pending),
        Some(AgentReason::Denied) => Some(Acceptance::Denied),
        Some(AgentReason::Revoked) => Some(Acceptance::Revoked),
        Some(_) | None => None,
    }
}

#[cfg(test)]
mod tests;
