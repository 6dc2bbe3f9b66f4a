//! Decides whether a client may use an instance UID. This is a pure function of the client's credential and of what is
//! known about the instance UID.
//!
//! The decision is made before the session processes a message, so a client without permission cannot change the
//! agent's status, sequence numbers or liveness. The content of the message has no influence.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use opamp::InstanceUid;
use opamp_operator_api::{agent::Access, enrollment::Approval, identity::Identity};
use opamp_operator_core::{
    agent_summary::{Acceptance, AccessDenial, AgentSummary},
    fleets::{EnrollingClient, FleetEntry, FleetSnapshot},
};

use super::{disconnect::DisconnectReason, status_owner::is_written_by};
use crate::{authentication::principal::Principal, kubernetes::leases::HolderIdentity};

/// How long an agent with a new instance UID may use the certificate for its previous one. It requests its own
/// certificate at once (CSR-11, AMB-13).
pub const PREVIOUS_CERTIFICATE_GRACE: Duration = Duration::from_secs(600);

/// A client that uses an instance UID, and what is known about this instance UID.
#[derive(Clone, Copy, Debug)]
pub struct AuthorizationRequest<'a> {
    pub uid: InstanceUid,
    /// The client. Its credential is valid.
    pub principal: &'a Principal,
    /// The agent's objects in all namespaces.
    pub objects: &'a [Arc<AgentSummary>],
    /// The principal that connects for the agent at this replica, or did so last if the agent's object may not show it
    /// yet.
    pub current_principal: Option<&'a Principal>,
    /// Whether the agent's own certificate is still valid, according to its object or to the live connection. The
    /// certificate may have been revoked, or its CA may have been replaced.
    pub is_certificate_valid: bool,
    /// The previous instance UID of the agent to which this one was assigned.
    pub previous_uid: Option<InstanceUid>,
    /// This replica and its current run.
    pub owner: &'a HolderIdentity,
    /// The operator's own namespace.
    pub own_namespace: &'a str,
    pub fleets: &'a FleetSnapshot,
    pub now: Timestamp,
}

/// Why the session does not process a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AuthorizationError {
    /// The client must not connect for the agent.
    NoAccess(DisconnectReason),
    /// The instance UID belongs to another agent, so the client must use a new one.
    UidTaken(UidConflict),
    /// The client may not have another session.
    NoCapacity,
    /// The client has used up its share of the memory.
    OverBudget,
}

/// Why an instance UID belongs to another agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UidConflict {
    /// The client's certificate was issued to this agent and is not valid for any other (CSR-10).
    IssuedTo(InstanceUid),
    /// The agent uses its own certificate. While that is valid, the only other accepted credential is a token of the
    /// agent's pod (AMB-28).
    CertificateInUse,
    /// A client with another identity used the instance UID first.
    OtherIdentity,
}

impl UidConflict {
    /// Returns the reason for the audit line, as one fixed word.
    pub fn audit_reason(self) -> &'static str {
        match self {
            Self::IssuedTo(_) => "IssuedToAnother",
            Self::CertificateInUse => "CertificateInUse",
            Self::OtherIdentity => "OtherIdentity",
        }
    }
}

impl AuthorizationRequest<'_> {
    /// Decides whether the session may process the client's message. The first matching rule applies.
    pub fn decide(&self) -> Result<(), AuthorizationError> {
        let client = EnrollingClient::from(self.principal);
        if let Some(denial) = access_denial(client, self.objects, self.own_namespace, self.fleets) {
            return Err(AuthorizationError::NoAccess(DisconnectReason::AccessDenied(denial)));
        }
        self.check_uid().map_err(AuthorizationError::UidTaken)?;
        if self.fleets.admits(client) {
            Ok(())
        } else {
            Err(AuthorizationError::NoAccess(DisconnectReason::NotAdmitted))
        }
    }

    /// Checks whether the client may use the instance UID.
    fn check_uid(&self) -> Result<(), UidConflict> {
        let identity = &self.principal.identity;
        let is_own = identity.issued_to() == Some(self.uid);
        if let Some(owner) = identity.issued_to().filter(|owner| *owner != self.uid)
            && self.previous_uid != Some(owner)
            && !is_gateway(identity, self.fleets)
            && !is_renamed_elsewhere(identity, self.objects, self.owner, self.now)
        {
            return Err(UidConflict::IssuedTo(owner));
        }
        let holder = InstanceUidHolder::of(self);
        if is_own && holder.as_ref().is_none_or(|holder| holder.accepts_certificate(identity, self.own_namespace)) {
            return Ok(());
        }
        let is_holder = holder.as_ref().is_some_and(|holder| holder.identity.as_ref() == Some(identity));
        let holder_has_certificate = holder.as_ref().and_then(|it| it.identity.as_ref()?.issued_to()) == Some(self.uid);
        // The supervisor keeps its certificate in memory, so it returns with its token when its container restarts.
        if (is_holder || holder_has_certificate) && is_same_pod(self.principal, self.objects) {
            return Ok(());
        }
        if self.has_valid_certificate() && !(is_holder && is_own) {
            return Err(UidConflict::CertificateInUse);
        }
        // Another pod of the account must not take over while the agent reconnects with its first certificate.
        if is_holder && !is_own && self.objects.iter().any(|it| it.pod().is_some() && it.accepts_connection_settings())
        {
            return Err(UidConflict::OtherIdentity);
        }
        let client = EnrollingClient::from(self.principal);
        if is_holder || holder.is_none_or(|holder| holder.can_be_reenrolled_by(client, self.fleets)) {
            Ok(())
        } else {
            Err(UidConflict::OtherIdentity)
        }
    }

    /// Returns whether the agent uses its own certificate and that certificate is still valid.
    fn has_valid_certificate(&self) -> bool {
        let is_written = self.objects.iter().any(|object| {
            object.is_claimed()
                && object.certificate.as_ref().is_some_and(|certificate| certificate.is_exclusive(self.now))
        });
        let is_live = self.current_principal.is_some_and(|live| {
            live.identity.issued_to() == Some(self.uid) && live.expires.is_none_or(|expires| self.now < expires)
        });
        self.is_certificate_valid && (is_written || is_live)
    }
}

/// Returns whether a user has denied or revoked the agent. This is possible in the operator's namespace, in a namespace
/// where the agent is or was a member, and in a namespace where this client can join a fleet. Objects in other
/// namespaces have no effect, because their users must not control this agent.
pub fn access_denial(
    client: EnrollingClient<'_>,
    objects: &[Arc<AgentSummary>],
    own_namespace: &str,
    fleets: &FleetSnapshot,
) -> Option<AccessDenial> {
    let applies = |object: &AgentSummary| {
        *object.namespace == *own_namespace || object.is_claimed() || fleets.admits_in(&object.namespace, client)
    };
    let decision = |object: &AgentSummary| match object.access {
        Some(Access::Denied) => Some(AccessDenial::Denied),
        Some(Access::Revoked) => Some(AccessDenial::Revoked),
        Some(Access::Approved) | None => None,
    };
    objects.iter().filter(|object| applies(object)).filter_map(|object| decision(object)).max()
}

/// Returns whether an agent of this fleet is admitted or must wait for approval. An approval in another namespace has
/// no effect.
pub fn acceptance(fleet: &FleetEntry, objects: &[Arc<AgentSummary>]) -> Acceptance {
    let approves = |it: &Arc<AgentSummary>| it.access == Some(Access::Approved) && *it.namespace == *fleet.namespace;
    match fleet.enrollment.approval {
        Approval::Automatic => Acceptance::Admitted,
        Approval::Manual if objects.iter().any(approves) => Acceptance::Admitted,
        Approval::Manual => Acceptance::Pending,
    }
}

/// Returns whether the client has a token of the pod that the object with the latest claim names.
pub fn is_same_pod(principal: &Principal, objects: &[Arc<AgentSummary>]) -> bool {
    let latest = objects.iter().max_by_key(|object| object.claim_epoch());
    principal.pod().is_some_and(|pod| latest.and_then(|object| object.pod()) == Some(pod))
}

/// Returns whether this is the certificate of a gateway, which connects on behalf of other agents.
pub fn is_gateway(identity: &Identity, fleets: &FleetSnapshot) -> bool {
    let Identity::Certificate { namespace, fleet, .. } = identity else { return false };
    fleets.fleet(namespace, fleet).is_some_and(|fleet| fleet.is_gateway(identity))
}

/// Returns whether another replica assigned the instance UID to this client and has written the agent's status since.
/// Ignores a status that this replica wrote, because the certificate may have belonged to a gateway at that time.
pub fn is_renamed_elsewhere(
    identity: &Identity,
    objects: &[Arc<AgentSummary>],
    owner: &HolderIdentity,
    now: Timestamp,
) -> bool {
    let grace = SignedDuration::try_from(PREVIOUS_CERTIFICATE_GRACE).unwrap_or_default();
    let is_recent = |created: Timestamp| now.duration_since(created) < grace;
    objects.iter().any(|object| {
        !is_written_by(object, owner)
            && object.created.is_some_and(is_recent)
            && object.identity.as_deref().is_some_and(|recorded| *recorded == *identity.to_string())
    })
}

/// The client that last connected for an agent.
struct InstanceUidHolder {
    /// `None` if this version does not know the authentication method.
    identity: Option<Identity>,
    /// The namespace of the agent's object. `None` if there is no object yet.
    object_namespace: Option<Arc<str>>,
    /// Whether the client used the agent's own certificate and that certificate is no longer valid.
    has_invalid_certificate: bool,
}

impl InstanceUidHolder {
    /// Returns the live client. If there is none, returns the client in the object with the latest claim.
    fn of(request: &AuthorizationRequest<'_>) -> Option<Self> {
        let claimed = request.objects.iter().filter(|object| object.is_claimed());
        let object = claimed.max_by_key(|object| object.claim_epoch());
        let (identity, expires) = if let Some(live) = request.current_principal {
            (Some(live.identity.clone()), live.expires)
        } else {
            let certificate = object?.certificate.as_ref();
            (Identity::parse(object?.identity.as_deref()?), certificate.map(|certificate| certificate.not_after))
        };
        let is_own = identity.as_ref().and_then(Identity::issued_to) == Some(request.uid);
        let is_invalid = !request.is_certificate_valid || expires.is_some_and(|expires| expires <= request.now);
        Some(Self {
            identity,
            object_namespace: object.map(|object| Arc::clone(&object.namespace)),
            has_invalid_certificate: is_invalid && is_own,
        })
    }

    /// Returns whether this certificate may have been issued to the agent in its current namespace. A certificate from
    /// another namespace is not accepted, because the users there must not control this agent.
    fn accepts_certificate(&self, certificate: &Identity, own_namespace: &str) -> bool {
        let Identity::Certificate { namespace, .. } = certificate else { return false };
        // A ServiceAccount can join fleets in other namespaces.
        let is_bound = |identity: &&Identity| !matches!(identity, Identity::ServiceAccount { .. });
        let before = self.identity.as_ref().filter(is_bound).and_then(Identity::namespace);
        match &self.object_namespace {
            Some(home) if **home != *own_namespace => **home == **namespace,
            Some(_) | None => before.is_none_or(|before| before == namespace),
        }
    }

    /// Returns whether the agent's certificate is no longer valid and its fleet accepts this client, so that the agent
    /// can enroll again.
    fn can_be_reenrolled_by(&self, client: EnrollingClient<'_>, fleets: &FleetSnapshot) -> bool {
        let Some(Identity::Certificate { namespace, fleet, .. }) =
            self.identity.as_ref().filter(|_| self.has_invalid_certificate)
        else {
            return false;
        };
        match fleets.fleet(namespace, fleet) {
            Some(_) => fleets.fleet_admits(namespace, fleet, client),
            None => fleets.admits_in(namespace, client),
        }
    }
}

#[cfg(test)]
mod tests;
