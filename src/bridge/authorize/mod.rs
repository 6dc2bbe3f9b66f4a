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
    agent_summary::{Acceptance, AccessDenial, AgentSummary, identity_digest},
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
    /// The client may not have another agent.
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
        self.check_certificate_of_other_agent()?;
        self.check_restored_approval()?;
        match InstanceUidHolder::of(self) {
            Some(holder) => self.check_against(&holder),
            None if self.is_own_certificate(&self.principal.identity) => Ok(()),
            None if self.has_valid_certificate() => Err(UidConflict::CertificateInUse),
            None => Ok(()),
        }
    }

    /// After a restore without status, only a label says whom a user has approved. An object in a namespace where the
    /// client can join no fleet has no effect.
    fn check_restored_approval(&self) -> Result<(), UidConflict> {
        let identity = &self.principal.identity;
        for object in self.objects {
            let Some(approved) = &object.approved_identity else { continue };
            // The backup may be older than the agent's certificate.
            if **approved == identity_digest(identity) || self.is_own_certificate(identity) {
                continue;
            }
            if self.fleets.admits_in(&object.namespace, self.principal.into()) {
                return Err(UidConflict::OtherIdentity);
            }
        }
        Ok(())
    }

    /// A certificate is valid only for the agent to which it was issued (CSR-10), with three exceptions.
    fn check_certificate_of_other_agent(&self) -> Result<(), UidConflict> {
        let identity = &self.principal.identity;
        let Some(owner) = identity.issued_to() else { return Ok(()) };
        if owner == self.uid {
            return Ok(());
        }
        // This replica has renamed the agent, which has no certificate for its new instance UID yet (CSR-11).
        if self.previous_uid == Some(owner) {
            return Ok(());
        }
        // Another replica has done so.
        if is_renamed_elsewhere(identity, self.objects, self.owner, self.now) {
            return Ok(());
        }
        // A gateway connects on behalf of other agents.
        if is_gateway(identity, self.fleets) {
            return Ok(());
        }
        Err(UidConflict::IssuedTo(owner))
    }

    /// Checks whether the client may use an instance UID that `holder` has used last. The first matching rule applies.
    fn check_against(&self, holder: &InstanceUidHolder) -> Result<(), UidConflict> {
        let identity = &self.principal.identity;
        let is_holder = holder.identity.as_ref() == Some(identity);

        // The agent's own certificate is the strongest proof, unless another namespace has issued it.
        if self.is_own_certificate(identity) {
            let is_accepted = is_holder || holder.accepts_certificate(identity, self.own_namespace);
            if is_accepted {
                return Ok(());
            }
        }
        // The supervisor keeps its certificate in memory, so it returns with its token when its container restarts.
        let may_be_restart = is_holder || holder.used_own_certificate;
        if may_be_restart && is_same_pod(self.principal, self.objects) {
            return Ok(());
        }
        // Apart from that, no other credential replaces a valid certificate (AMB-28).
        if self.has_valid_certificate() {
            return Err(UidConflict::CertificateInUse);
        }
        // Another pod of the account must not take over while the agent reconnects with its first certificate.
        if is_holder && self.is_bound_to_pod() {
            return Err(UidConflict::OtherIdentity);
        }
        if is_holder {
            return Ok(());
        }
        if holder.can_be_reenrolled_by(self.principal.into(), self.fleets) {
            return Ok(());
        }
        Err(UidConflict::OtherIdentity)
    }

    fn is_own_certificate(&self, identity: &Identity) -> bool {
        identity.issued_to() == Some(self.uid)
    }

    /// Returns whether the agent runs in a known pod and can receive a certificate.
    fn is_bound_to_pod(&self) -> bool {
        self.objects.iter().any(|object| object.pod().is_some() && object.facts.accepts_connection_settings())
    }

    /// Returns the objects whose status a replica has written. Any user can create the others.
    fn claimed_objects(&self) -> impl Iterator<Item = &Arc<AgentSummary>> {
        self.objects.iter().filter(|object| object.is_claimed())
    }

    /// Returns whether the agent uses its own certificate and that certificate is still valid.
    fn has_valid_certificate(&self) -> bool {
        if !self.is_certificate_valid {
            return false;
        }
        let mut recorded = self.claimed_objects().filter_map(|object| object.certificate.as_ref());
        if recorded.any(|certificate| certificate.is_exclusive(self.now)) {
            return true;
        }
        // The object may not show the live connection yet.
        let Some(live) = self.current_principal else { return false };
        self.is_own_certificate(&live.identity) && live.expires.is_none_or(|expires| self.now < expires)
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
    let approves =
        |object: &Arc<AgentSummary>| object.access == Some(Access::Approved) && *object.namespace == *fleet.namespace;
    match fleet.enrollment.approval {
        Approval::Automatic => Acceptance::Admitted,
        Approval::Manual if objects.iter().any(approves) => Acceptance::Admitted,
        Approval::Manual => Acceptance::Pending,
    }
}

/// Returns whether the client has a token of the pod that the object with the latest claim names.
pub fn is_same_pod(principal: &Principal, objects: &[Arc<AgentSummary>]) -> bool {
    let Some(pod) = principal.pod() else { return false };
    let Some(latest) = objects.iter().max_by_key(|object| object.claim_epoch()) else { return false };
    latest.pod() == Some(pod)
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
    /// Whether the client used the agent's own certificate.
    used_own_certificate: bool,
    /// Whether it did so, and that certificate is no longer valid.
    has_invalid_certificate: bool,
}

impl InstanceUidHolder {
    /// Returns the live client. If there is none, returns the client in the object with the latest claim.
    fn of(request: &AuthorizationRequest<'_>) -> Option<Self> {
        let latest = request.claimed_objects().max_by_key(|object| object.claim_epoch());
        let identity = match request.current_principal {
            Some(live) => Some(live.identity.clone()),
            None => Identity::parse(latest?.identity.as_deref()?),
        };
        let expires = match request.current_principal {
            Some(live) => live.expires,
            None => latest?.certificate.as_ref().map(|certificate| certificate.not_after),
        };
        let used_own_certificate = identity.as_ref().is_some_and(|identity| request.is_own_certificate(identity));
        let is_expired = expires.is_some_and(|expires| expires <= request.now);
        let is_invalid = is_expired || !request.is_certificate_valid;
        Some(Self {
            identity,
            object_namespace: latest.map(|object| Arc::clone(&object.namespace)),
            used_own_certificate,
            has_invalid_certificate: used_own_certificate && is_invalid,
        })
    }

    /// Returns whether this certificate may have been issued to the agent in its current namespace. A certificate from
    /// another namespace is not accepted, because the users there must not control this agent.
    fn accepts_certificate(&self, certificate: &Identity, own_namespace: &str) -> bool {
        let Identity::Certificate { namespace, .. } = certificate else { return false };
        // An object in the operator's namespace belongs to no tenant.
        if let Some(home) = &self.object_namespace
            && **home != *own_namespace
        {
            return **home == **namespace;
        }
        match &self.identity {
            // A ServiceAccount can join fleets in other namespaces.
            None | Some(Identity::ServiceAccount { .. }) => true,
            Some(identity) => identity.namespace().is_none_or(|before| before == namespace),
        }
    }

    /// Returns whether the agent's certificate is no longer valid and its fleet accepts this client, so that the agent
    /// can enroll again.
    fn can_be_reenrolled_by(&self, client: EnrollingClient<'_>, fleets: &FleetSnapshot) -> bool {
        if !self.has_invalid_certificate {
            return false;
        }
        let Some(Identity::Certificate { namespace, fleet, .. }) = &self.identity else { return false };
        match fleets.fleet(namespace, fleet) {
            Some(_) => fleets.fleet_admits(namespace, fleet, client),
            None => fleets.admits_in(namespace, client),
        }
    }
}

#[cfg(test)]
mod tests;
