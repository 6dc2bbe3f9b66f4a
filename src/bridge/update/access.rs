//! Access control: admits clients, and disconnects agents that lose their access.

use std::sync::Arc;

use opamp::session::{Channel, ConnectionId, Session};
use opamp_operator_api::identity::Identity;
use opamp_operator_core::agent_summary::{Acceptance, AccessDenial, AgentSummary};
use opamp_server::CloseReason;

use super::AgentUpdate;
use crate::{
    agents::writer::queue::Urgency,
    authentication::{
        audit::AccessOutcome,
        principal::{Principal, Proof},
    },
    bridge::{
        actions::AgentAction,
        authorize::{
            AuthorizationError, AuthorizationRequest, UidConflict, acceptance, access_denial, is_gateway,
            is_renamed_elsewhere,
        },
        client::AgentClient,
        connections::{AgentRegistration, Detachment},
        disconnect::DisconnectReason,
        inputs::AgentInputs,
        metrics::CountedEvent,
        status_owner::is_written_by,
    },
};

impl AgentUpdate<'_> {
    /// Decides whether the client may send messages for this instance UID.
    pub fn check_access(
        &mut self,
        client: &AgentClient,
        registration: AgentRegistration,
    ) -> Result<(), AuthorizationError> {
        if self.state.is_authorized(client, self.now) {
            return Ok(());
        }
        self.state.uid_origin.forget_expired(self.now.instant);
        match self.authorize(&client.principal, self.current_principal(), &self.inputs.objects) {
            Ok(()) => {}
            // The fleet may be in the middle of a replacement. If not, `enforce_admission` disconnects the agent.
            Err(AuthorizationError::NoAccess(DisconnectReason::NotAdmitted))
                if registration == AgentRegistration::AlreadyPresent => {}
            Err(error) => return Err(error),
        }
        self.record_denial(None);
        self.record_uid_origin(&client.principal.identity);
        self.replace_older_connection(client);
        Ok(())
    }

    /// Returns the principal that connects for the agent, or did so last if its object may not show it yet. `None` if
    /// the agent's object determines the identity.
    pub(super) fn current_principal(&self) -> Option<&Arc<Principal>> {
        if self.state.status.is_ours() { self.state.principal() } else { None }
    }

    /// Returns the identity in the agent's object.
    pub(super) fn recorded_identity(&self) -> Option<Identity> {
        Identity::parse(self.state.object.as_ref()?.identity.as_deref()?)
    }

    /// Returns whether this is a certificate that was issued to this agent.
    pub(super) fn is_own_certificate(&self, identity: &Identity) -> bool {
        identity.issued_to() == Some(self.uid)
    }

    /// Returns whether the agent last connected with its own certificate, at any replica.
    pub(super) fn last_used_own_certificate(&self) -> bool {
        match self.current_principal() {
            Some(principal) => self.is_own_certificate(&principal.identity),
            None => self.recorded_identity().is_some_and(|identity| self.is_own_certificate(&identity)),
        }
    }

    /// Decides whether `principal` may use the instance UID, which `current` uses so far.
    pub(super) fn authorize(
        &self,
        principal: &Arc<Principal>,
        current: Option<&Arc<Principal>>,
        objects: &[Arc<AgentSummary>],
    ) -> Result<(), AuthorizationError> {
        self.check_credential(principal).map_err(AuthorizationError::NoAccess)?;
        let request = AuthorizationRequest {
            uid: self.uid,
            principal,
            objects,
            current_principal: current.map(AsRef::as_ref),
            is_certificate_valid: self.is_own_certificate_valid(principal, current, objects),
            previous_uid: self.state.uid_origin.previous_uid(),
            owner: &self.inputs.settings.owner,
            own_namespace: &self.inputs.settings.own_namespace,
            fleets: &self.inputs.fleets,
            now: self.now.wall,
        };
        request.decide()
    }

    fn check_credential(&self, principal: &Arc<Principal>) -> Result<(), DisconnectReason> {
        if !self.inputs.is_valid(principal) {
            return Err(DisconnectReason::CredentialInvalid);
        }
        if self.inputs.is_certificate_denied(principal) {
            return Err(DisconnectReason::CertificateDenied);
        }
        Ok(())
    }

    /// Returns whether the agent's own certificate is still valid. A client that shows it is better evidence than the
    /// agent's objects.
    fn is_own_certificate_valid(
        &self,
        principal: &Arc<Principal>,
        current: Option<&Arc<Principal>>,
        objects: &[Arc<AgentSummary>],
    ) -> bool {
        if self.is_own_certificate(&principal.identity) {
            return self.inputs.is_valid(principal);
        }
        if let Some(current) = current
            && self.is_own_certificate(&current.identity)
        {
            return self.inputs.is_valid(current);
        }
        let mut claimed = objects.iter().filter(|object| object.is_claimed());
        !claimed.any(|object| self.inputs.is_certificate_revoked(object))
    }

    /// Records whether a user has denied or revoked the agent.
    fn record_denial(&mut self, denial: Option<AccessDenial>) {
        if self.state.admission.denial() == denial {
            return;
        }
        if let Some(denial) = denial {
            self.state.admission.deny(denial);
        } else {
            let in_fleet = self.acceptance_in_fleet();
            self.state.admission.lift_denial(in_fleet);
        }
        self.write(Urgency::Configuration);
    }

    /// Returns whether the agent's fleet admits it or requires an approval. Without a fleet, there is nothing to
    /// approve.
    pub(super) fn acceptance_in_fleet(&self) -> Acceptance {
        match self.state.fleet() {
            Some(fleet) => acceptance(fleet, &self.inputs.objects),
            None => Acceptance::Admitted,
        }
    }

    /// Records where the instance UID comes from, if the client uses the certificate for another one.
    fn record_uid_origin(&mut self, identity: &Identity) {
        let Some(holder) = identity.issued_to() else { return };
        if holder == self.uid {
            return;
        }
        // The agents behind a gateway do not descend from it.
        if is_gateway(identity, &self.inputs.fleets) {
            return;
        }
        // The agent's object proves this only until this replica writes the status (CSR-11).
        if is_renamed_elsewhere(identity, &self.inputs.objects, &self.inputs.settings.owner, self.now.wall) {
            self.state.uid_origin.record_renaming_elsewhere(holder, self.now.instant);
        }
        // A claimed object already names its predecessor.
        if self.state.claimed_namespace().is_none() {
            self.state.uid_origin.set_predecessor(Some(holder));
        }
    }

    /// Disconnects the agent from its older WebSocket, even if that is alive, when the agent connects with newer
    /// credentials. If the agent polled before, the session does not wait for another poll.
    fn replace_older_connection(&mut self, client: &AgentClient) {
        if !self.is_replaced_by(&client.principal) {
            return;
        }
        match self.state.session.channel() {
            Some(Channel::Http) => self.state.session.expect_reconnect(),
            Some(Channel::WebSocket(older)) if older != client.connection.id => {
                self.socket_closed(older);
                self.detach(older, Detachment::Close { reason: CloseReason::Superseded, notice: None });
            }
            Some(Channel::WebSocket(_)) | None => {}
        }
    }

    /// Returns whether these credentials replace the current ones. An agent reconnects as soon as it has newer
    /// credentials, and can then no longer use the older ones (AMB-28).
    fn is_replaced_by(&self, newer: &Principal) -> bool {
        let Some(older) = self.state.principal() else { return false };
        let Some(newer_serial) = self.own_serial(newer) else { return false };
        // The agent's own certificate replaces every other kind of credential.
        let Some(older_serial) = self.own_serial(older) else { return true };
        older_serial != newer_serial && older.expires < newer.expires
    }

    /// Returns the serial number of the principal's certificate, if it was issued to this agent.
    fn own_serial<'p>(&self, principal: &'p Principal) -> Option<&'p [u8]> {
        let Proof::Certificate { serial, .. } = &principal.proof else { return None };
        self.is_own_certificate(&principal.identity).then_some(serial)
    }

    /// Returns whether the agent uses newer credentials at another replica, according to this object.
    pub(super) fn is_replaced_elsewhere(&self, object: &AgentSummary) -> bool {
        if is_written_by(object, &self.inputs.settings.owner) {
            return false;
        }
        let Some(remote) = &object.certificate else { return false };
        let Some(remote_since) = remote.in_use_since else { return false };
        let Some(local) = self.state.session.presence() else { return false };
        let local_serial = self.state.principal().and_then(|principal| self.own_serial(principal));
        if local_serial.is_some_and(|serial| *hex::encode(serial) == *remote.serial) {
            return false;
        }
        // The status contains whole seconds.
        remote_since.as_second() >= local.since.as_second()
    }

    /// Disconnects an agent. Closes its WebSocket if that carries no other agent. On a shared WebSocket, only tells the
    /// agent (AMB-15). Over HTTP, the agent's next request is refused.
    pub(super) fn disconnect(&mut self, reason: DisconnectReason) {
        let Some(channel) = self.state.session.channel() else { return };
        self.audit(AccessOutcome::Disconnected, reason.audit_reason());
        self.act(AgentAction::Count(CountedEvent::AgentDisconnected));
        self.apply(Session::disconnect);
        if let Channel::WebSocket(socket) = channel {
            self.detach(socket, reason.detachment(self.uid));
        }
    }

    /// Makes the session leave a WebSocket whose client has lost the instance UID to newer credentials.
    pub fn leave_superseded_socket(&mut self, socket: ConnectionId) {
        if self.state.is_on_socket(socket) {
            self.disconnect(DisconnectReason::Superseded);
        } else {
            // The client may be another sender, which must not take over on a WebSocket that no longer lists the agent.
            self.socket_closed(socket);
        }
    }

    /// Disconnects the agent if it has lost its access. The first matching rule gives the reason.
    pub fn enforce_access(&mut self) {
        let Some(principal) = self.state.principal().cloned() else { return };
        let AgentInputs { objects, settings, fleets, .. } = self.inputs;
        let denial = access_denial(principal.as_ref().into(), objects, &settings.own_namespace, fleets);
        self.record_denial(denial);
        if let Some(denial) = denial {
            self.disconnect(DisconnectReason::AccessDenied(denial));
        } else if self.state.object.as_ref().is_some_and(|object| self.is_replaced_elsewhere(object)) {
            self.disconnect(DisconnectReason::Superseded);
        } else if let Err(reason) = self.check_credential(&principal) {
            self.disconnect(reason);
        }
    }

    /// Disconnects the agent if no fleet accepts its identity any more, or if the client is no longer a gateway.
    pub(super) fn enforce_admission(&mut self) {
        let Some(principal) = self.state.principal() else { return };
        // If its last fleet was deleted, the agent stays, because the fleet may be in the middle of a replacement.
        if self.state.assignment.is_not_admitted() && !self.is_last_fleet_deleted() {
            self.disconnect(DisconnectReason::NotAdmitted);
            return;
        }
        let decision = self.authorize(principal, self.current_principal(), &self.inputs.objects);
        if matches!(decision, Err(AuthorizationError::UidTaken(UidConflict::IssuedTo(_)))) {
            self.disconnect(DisconnectReason::NotAGateway);
        }
    }

    fn is_last_fleet_deleted(&self) -> bool {
        let Some(object) = &self.state.object else { return false };
        let Some(name) = object.facts.fleet.as_ref().or(object.last_fleet.as_ref()) else { return false };
        self.inputs.fleets.fleet(&object.namespace, name).is_none()
    }
}
