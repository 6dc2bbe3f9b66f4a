//! The summary of an Agent object that the cache stores.

mod interner;
pub mod offer_state;
mod requests;

use std::{borrow::Cow, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::{NamespaceResourceScope, Resource};
use opamp::{InstanceUid, offers::FailedOffer};
use opamp_operator_api::{
    IDENTITY_LABEL, PREDECESSOR_LABEL, RESERVE_LABEL,
    agent::{
        Access, Agent, AgentConnectionSettings, AgentStatus, AgentTransport, CertificateStatus, ConnectionStatus,
        FailedConfigStatus, REVOCATION_FINALIZER,
    },
    condition::{ConditionType, find},
    identity::Identity,
    pod::PodReference,
    reasons::AgentReason,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use self::requests::ObservedSpec;
pub use self::{
    interner::Interner,
    requests::{RequestsSummary, due_at},
};
use crate::agent_facts::{AgentFacts, ConditionFacts};

/// A compact form of an Agent object. It uses less than two kilobytes, including the certificate and the connection
/// settings.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties of an object, in any combination")]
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
    /// The fleet that selected the agent last, if none does now.
    pub last_fleet: Option<Arc<str>>,
    /// The owner of the status. `None` before the first claim.
    pub connection: Option<ConnectionSummary>,
    /// The agent's last identity, as in `status.connection.identity`.
    pub identity: Option<Arc<str>>,
    /// The [digest](identity_digest) of the identity that an approval is for, until a session has claimed the object.
    pub approved_identity: Option<Box<str>>,
    /// The certificate that was issued to the agent.
    pub certificate: Option<Box<CertificateSummary>>,
    /// Whether the agent is admitted, according to its status.
    pub acceptance: Option<Acceptance>,
    /// The configuration hash in the agent's last report.
    pub last_reported: Option<Box<[u8]>>,
    /// The failed configuration. The operator does not offer it again by itself.
    pub failed: Option<Box<FailedOffer>>,
    /// The state of the agent's connection settings. `None` if the status contains none.
    pub connection_settings: Option<Box<ConnectionSettingsSummary>>,
    /// When `Accepted` last changed its status.
    pub accepted_since: Option<Timestamp>,
    /// Whether a finalizer keeps the object until the published revocation list contains the agent's certificates.
    pub is_held_for_revocation: bool,
    /// The Secret that stores the agent's effective configuration.
    pub effective_config: Option<Arc<str>>,
    /// Whether the status shows the hash of an effective configuration.
    pub has_effective_config_hash: bool,
    /// Whether the object exists beyond the limit, because its agent had a problem.
    pub is_from_reserve: bool,
    /// What the status says about the agent. The agent's replica may know more.
    pub facts: Arc<AgentFacts>,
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

/// What an agent has reported about its connection settings, as hashes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ConnectionSettingsSummary {
    /// The settings in the agent's last report.
    pub last_reported: Option<Box<[u8]>>,
    /// The failed settings. The operator does not offer them again by itself.
    pub failed: Option<Box<[u8]>>,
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

impl AgentSummary {
    /// Returns whether the agent is connected, according to its status.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.facts.is_connected()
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
        self.facts.fleet.is_none() && self.last_fleet.is_none()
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
        const FIXED_BYTES: usize = 1_000;
        let failure = self.failed.as_ref().map_or(0, |failed| failed.error.len());
        FIXED_BYTES + failure + self.facts.memory_bytes() + self.facts.attributes.memory_bytes()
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

impl From<AgentConnectionSettings> for ConnectionSettingsSummary {
    fn from(settings: AgentConnectionSettings) -> Self {
        Self {
            last_reported: settings.last_reported.as_deref().and_then(parse_hash),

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
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let created = metadata.creation_timestamp.as_ref().map(|time| time.0);
    let is_from_reserve = metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(RESERVE_LABEL));
    // Such an agent gets its object when it has a problem. It must not look new, because no step waits for new agents.
    let joined = if is_from_reserve { None } else { created };
    let mut facts = AgentFacts::from_status(uid, namespace, joined, &status);
    facts.share_texts(interner);
    let access = spec.access();
    let connection = status.connection.as_ref();
    let remote_config = status.remote_config.clone().unwrap_or_default();
    let predecessor = predecessor(&metadata);
    let accepted = find(&status.conditions, ConditionType::Accepted).map(ConditionFacts::from);
    let effective_config = status.effective_config.as_ref().and_then(|config| config.secret_ref.as_ref());
    let is_unclaimed_approval = access == Some(Access::Approved) && connection.is_none();
    let identity_label = metadata.labels.as_ref().and_then(|labels| labels.get(IDENTITY_LABEL));
    let approved_identity = if is_unclaimed_approval { identity_label.map(|digest| (**digest).into()) } else { None };
    Some(AgentSummary {
        uid,
        approved_identity,
        requests: spec.requests(uid, metadata.generation, &status),
        is_from_reserve,
        has_effective_config_hash: status.effective_config.is_some(),
        acceptance: accepted.as_ref().and_then(acceptance),
        accepted_since: accepted.map(|accepted| accepted.since),
        namespace: Arc::clone(&facts.namespace),
        object_uid: metadata.uid.unwrap_or_default().into(),
        resource_version: metadata.resource_version.unwrap_or_default().into(),
        generation: metadata.generation.unwrap_or_default(),
        created,
        is_terminating: metadata.deletion_timestamp.is_some(),
        is_held_for_revocation: metadata.finalizers.iter().flatten().any(|finalizer| finalizer == REVOCATION_FINALIZER),
        access,
        spec_access: access,
        predecessor,

        last_fleet: status.last_fleet.map(|name| interner.intern(&name)),
        identity: connection.map(|connection| interner.intern(&connection.identity)),

        connection: connection.map(|connection| ConnectionSummary::new(connection, interner)),
        certificate: status.certificate.map(|certificate| Box::new(certificate.into())),
        connection_settings: status.connection_settings.map(|settings| Box::new(settings.into())),
        last_reported: remote_config.last_reported.as_deref().and_then(parse_hash),
        failed: remote_config.failed.and_then(failed_offer),
        facts: Arc::new(facts),
        effective_config: effective_config.map(|secret| interner.intern(&secret.name)),
    })
}

/// Returns the value of the label `opamp.dev/identity`: the first 40 hex digits of the SHA-256 hash of an identity.
#[must_use]
pub fn identity_digest(identity: &Identity) -> String {
    hex::encode(&Sha256::digest(identity.to_string())[..20])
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

fn acceptance(accepted: &ConditionFacts) -> Option<Acceptance> {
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
