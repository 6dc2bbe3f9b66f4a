//! Access control: admits clients, disconnects agents that lose their access, and audits both.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    mem,
    sync::Arc,
};

use opamp::session::{Channel, Session};
use opamp_operator_api::{enrollment::Approval, identity::Identity};
use opamp_operator_core::{
    agent_summary::{Acceptance, AgentSummary},
    fleets::FleetEntry,
};
use opamp_server::CloseReason;

use super::AgentUpdate;
use crate::{
    agents::writer::queue::Urgency,
    authentication::{
        audit::{AccessDecision, AccessOutcome},
        principal::{Principal, Proof},
    },
    bridge::{
        actions::AgentAction,
        agent_state::PreviousUid,
        authorize::{
            AuthorizationError, AuthorizationRequest, PREVIOUS_CERTIFICATE_GRACE, UidConflict, access_denial,
            is_gateway, is_renamed_elsewhere, is_same_pod,
        },
        client::AgentClient,
        connections::{AgentRegistration, Detachment},
        disconnect::DisconnectReason,
        inputs::AgentInputs,
        pending_approvals::ApprovalWait,
        status_owner::is_written_by,
    },
};

impl AgentUpdate<'_> {
    /// Decides whether the client may send messages for this instance UID.
    pub fn admit(&mut self, client: &AgentClient, registration: AgentRegistration) -> Result<(), AuthorizationError> {
        if self.state.is_authorized(client, self.now) {
            return Ok(());
        }
        self.state.previous_uid.take_if(|previous| previous.until.is_some_and(|until| until <= self.now.instant));
        match self.authorize(&client.principal, self.current_principal(), &self.inputs.objects) {
            // The fleet may be in the middle of a replacement. If not, `enforce_admission` disconnects the agent.
            Err(AuthorizationError::NoAccess(DisconnectReason::NotAdmitted))
                if registration == AgentRegistration::AlreadyPresent => {}
            decision => decision?,
        }
        self.state.denial = None;
        self.restore_previous_uid(&client.principal.identity);
        self.record_predecessor(&client.principal.identity);
        self.replace_older_connection(client);
        Ok(())
    }

    /// Returns the principal that connects for the agent, or did so last if its object may not show it yet. `None` if
    /// the agent's object determines the identity.
    pub(super) fn current_principal(&self) -> Option<&Arc<Principal>> {
        self.state.principal().filter(|_| self.state.status.is_ours())
    }

    /// Returns whether the agent last connected with its own certificate, at any replica.
    pub(super) fn last_used_own_certificate(&self) -> bool {
        let recorded = || Identity::parse(self.state.object.as_ref()?.identity.as_deref()?)?.issued_to();
        self.current_principal().map_or_else(recorded, |principal| principal.identity.issued_to()) == Some(self.uid)
    }

    pub(super) fn authorize(
        &self,
        principal: &Arc<Principal>,
        current: Option<&Arc<Principal>>,
        objects: &[Arc<AgentSummary>],
    ) -> Result<(), AuthorizationError> {
        let inputs = self.inputs;
        if inputs.invalid_principals.contains(principal) {
            return Err(AuthorizationError::NoAccess(DisconnectReason::CredentialInvalid));
        }
        if self.is_certificate_denied(principal) {
            return Err(AuthorizationError::NoAccess(DisconnectReason::CertificateDenied));
        }
        let mut principals = [principal].into_iter().chain(current);
        let is_certificate_valid = match principals.find(|it| it.identity.issued_to() == Some(self.uid)) {
            Some(own) => !inputs.invalid_principals.contains(own),
            None => !objects.iter().any(|object| object.is_claimed() && inputs.is_certificate_revoked(object)),
        };
        let request = AuthorizationRequest {
            uid: self.uid,
            principal,
            objects,
            current_principal: current.map(AsRef::as_ref),
            is_certificate_valid,
            previous_uid: self.state.previous_uid.as_ref().map(|previous| previous.uid),
            owner: &inputs.settings.owner,
            own_namespace: &inputs.settings.own_namespace,
            fleets: &inputs.fleets,
            now: self.now.wall,
        };
        request.decide()
    }

    /// Returns whether the principal uses the certificate of another agent that is denied or revoked.
    fn is_certificate_denied(&self, principal: &Principal) -> bool {
        let Identity::Certificate { namespace, uid, .. } = &principal.identity else { return false };
        // Users of other namespaces must not control this certificate.
        let applies = |object: &AgentSummary| {
            *object.namespace == **namespace || *object.namespace == *self.inputs.settings.own_namespace
        };
        self.inputs.certificate_holders.iter().any(|object| object.uid == *uid && object.is_denied() && applies(object))
    }

    /// Stores the previous instance UID of an agent that another replica has renamed, and that still uses the
    /// certificate for the previous one (CSR-11). The agent's object proves this only until this replica writes the
    /// status.
    fn restore_previous_uid(&mut self, identity: &Identity) {
        if let Some(uid) = identity.issued_to().filter(|owner| *owner != self.uid)
            && !is_gateway(identity, &self.inputs.fleets)
            && is_renamed_elsewhere(identity, &self.inputs.objects, &self.inputs.settings.owner, self.now.wall)
        {
            let until = Some(self.now.instant + PREVIOUS_CERTIFICATE_GRACE);
            self.state.previous_uid = Some(Box::new(PreviousUid { uid, until }));
        }
    }

    /// Records whose certificate has begun to use this instance UID. The agents behind a gateway do not descend from it.
    fn record_predecessor(&mut self, identity: &Identity) {
        let is_new = self.state.object.as_ref().is_none_or(|object| !object.is_claimed());
        if let Some(holder) = identity.issued_to()
            && is_new
            && holder != self.uid
            && !is_gateway(identity, &self.inputs.fleets)
        {
            self.state.predecessor = Some(holder);
        }
    }

    /// Disconnects the agent from its older WebSocket, even if that is alive, when the agent connects with newer
    /// credentials. If the agent polled before, the session does not wait for another poll.
    fn replace_older_connection(&mut self, client: &AgentClient) {
        match self.state.session.channel().filter(|_| self.is_replaced_by(&client.principal)) {
            Some(Channel::Http) => self.state.session.expect_reconnect(),
            Some(Channel::WebSocket(older)) if older != client.connection.id => {
                self.socket_closed(older);
                self.act(AgentAction::Detach(older, Detachment::Close(CloseReason::Superseded, None)));
            }
            Some(Channel::WebSocket(_)) | None => {}
        }
    }

    /// Returns whether these credentials replace the current ones. An agent reconnects as soon as it has newer
    /// credentials, and can then no longer use the older ones (AMB-28).
    fn is_replaced_by(&self, newer: &Principal) -> bool {
        let (Some(older), Some(serial)) = (self.state.principal(), self.own_serial(newer)) else { return false };
        self.own_serial(older).is_none_or(|previous| previous != serial && older.expires < newer.expires)
    }

    /// Returns the serial number of the principal's certificate, if it was issued to this agent.
    fn own_serial<'p>(&self, principal: &'p Principal) -> Option<&'p [u8]> {
        let Proof::Certificate { serial, .. } = &principal.proof else { return None };
        (principal.identity.issued_to() == Some(self.uid)).then_some(serial)
    }

    /// Returns whether the agent uses newer credentials at another replica, according to this object.
    pub(super) fn is_replaced_elsewhere(&self, object: &AgentSummary) -> bool {
        let (Some(used), Some(local)) = (&object.certificate, self.state.session.presence()) else { return false };
        let own = self.state.principal().and_then(|principal| self.own_serial(principal));
        !is_written_by(object, &self.inputs.settings.owner)
            && own.is_none_or(|own| *hex::encode(own) != *used.serial)
            && used.in_use_since.is_some_and(|since| since.as_second() >= local.since.as_second())
    }

    /// Disconnects an agent. Closes its WebSocket if that carries no other agent. On a shared WebSocket, only tells the
    /// agent (AMB-15). Over HTTP, the agent's next request is refused.
    pub fn disconnect(&mut self, reason: DisconnectReason) {
        let Some(channel) = self.state.session.channel() else { return };
        self.audit(AccessOutcome::Disconnected, reason.texts().0);
        self.act(AgentAction::Count(|metrics| &metrics.agents_disconnected));
        self.apply(Session::disconnect);
        if let Channel::WebSocket(socket) = channel {
            self.act(AgentAction::Detach(socket, reason.detachment(self.uid)));
        }
    }

    /// Disconnects the agent if a user has denied or revoked it, if it uses newer credentials at another replica, or if
    /// its credential is no longer valid or belongs to a denied agent.
    pub fn enforce_access(&mut self) {
        let Some(principal) = self.state.principal().cloned() else { return };
        let AgentInputs { objects, settings, fleets, invalid_principals, .. } = self.inputs;
        let denial = access_denial(principal.as_ref().into(), objects, &settings.own_namespace, fleets);
        if mem::replace(&mut self.state.denial, denial) != denial {
            self.write(Urgency::Configuration);
        }
        if let Some(denial) = denial {
            self.disconnect(DisconnectReason::AccessDenied(denial));
        } else if self.state.object.as_ref().is_some_and(|object| self.is_replaced_elsewhere(object)) {
            self.disconnect(DisconnectReason::Superseded);
        } else if invalid_principals.contains(&principal) {
            self.disconnect(DisconnectReason::CredentialInvalid);
        } else if self.is_certificate_denied(&principal) {
            self.disconnect(DisconnectReason::CertificateDenied);
        }
    }

    /// Disconnects the agent if the client is no longer a gateway, or if no fleet accepts its identity any more. If its
    /// last fleet was deleted, the agent stays, because the fleet may be in the middle of a replacement.
    pub(super) fn enforce_admission(&mut self) {
        let Some(principal) = self.state.principal() else { return };
        let is_fleet_deleted = self.state.object.as_ref().is_some_and(|object| {
            let last = object.fleet.as_ref().or(object.last_fleet.as_ref());
            last.is_some_and(|name| self.inputs.fleets.fleet(&object.namespace, name).is_none())
        });
        let decision = self.authorize(principal, self.current_principal(), &self.inputs.objects);
        if self.state.assignment.is_not_admitted() && !is_fleet_deleted {
            self.disconnect(DisconnectReason::NotAdmitted);
        } else if matches!(decision, Err(AuthorizationError::UidTaken(UidConflict::IssuedTo(_)))) {
            self.disconnect(DisconnectReason::NotAGateway);
        }
    }

    /// Writes an audit line if the access decision about the agent has changed. An agent that loses its fleet keeps its
    /// access, so this is not a new decision.
    pub(super) fn audit_admission(&mut self) {
        let fleet = self.state.fleet().cloned();
        let is_manual = fleet.as_ref().is_some_and(|fleet| fleet.enrollment.approval == Approval::Manual);
        let (outcome, mut reason) = match self.state.acceptance() {
            Acceptance::Admitted => (AccessOutcome::Granted, if is_manual { "Approved" } else { "" }),
            Acceptance::Pending => (AccessOutcome::PendingApproval, "PendingApproval"),
            Acceptance::Denied | Acceptance::Revoked => return,
        };
        let is_served = matches!(self.state.approval, ApprovalWait::No | ApprovalWait::Reserved(_));
        let previous = self.state.last_audited;
        let digest = fleet.as_deref().map_or_else(|| previous.map_or(0, |(_, digest)| digest), digest);
        if !is_served || self.state.session.channel().is_none() || previous == Some((outcome, digest)) {
            return;
        }
        self.state.last_audited = Some((outcome, digest));
        if previous.is_none()
            && outcome == AccessOutcome::Granted
            && let Some(identity) = self.reenrolled_as()
        {
            if self.state.principal().is_some_and(|principal| is_same_pod(principal, &self.inputs.objects)) {
                reason = "SamePod";
            } else {
                reason = "CertificateExpired";
                self.actions.list.extend(fleet.map(|fleet| AgentAction::ReportReenrollment(fleet, identity)));
            }
        }
        self.audit(outcome, reason);
    }

    /// Returns the identity of an agent that had its own certificate and now uses another credential. Either the
    /// certificate is no longer valid, or the agent's pod has lost it.
    fn reenrolled_as(&self) -> Option<Identity> {
        let recorded = Identity::parse(self.state.object.as_ref()?.identity.as_deref()?)?;
        let identity = &self.state.principal()?.identity;
        (recorded.issued_to() == Some(self.uid) && identity.issued_to() != Some(self.uid)).then(|| identity.clone())
    }

    /// Writes the audit line of a decision about the agent. `reason` is one fixed word.
    fn audit(&mut self, outcome: AccessOutcome, reason: &'static str) {
        let Some(client) = &self.state.client else { return };
        let fleet = self.state.fleet().map(|fleet| (fleet.namespace.clone(), fleet.name.clone()));
        self.act(AgentAction::Audit(AccessDecision { fleet, ..client.decision(self.uid, outcome, reason) }));
    }
}

/// Returns a short digest of a fleet's name. It misses one change in four billion.
fn digest(fleet: &FleetEntry) -> u32 {
    (BuildHasherDefault::<DefaultHasher>::default().hash_one((&fleet.namespace, &fleet.name)) >> 32) as u32
}
