//! Decides about changes in the cluster, and about the claims of other replicas on the same agent.

use std::{slice, sync::Arc};

use opamp::{
    offers::Offer,
    session::{Channel, OneTimeMessage, Session},
};
use opamp_operator_api::agent::AgentStatus;
use opamp_operator_core::agent_summary::AgentSummary;

use super::AgentUpdate;
use crate::{
    agents::{retention::valid_object, status::facts::inherited_reports, writer::queue::Urgency},
    bridge::{
        actions::AgentAction,
        agent_state::restored,
        authorize::AuthorizationError,
        disconnect::DisconnectReason,
        status_owner::{ConflictResolution, RemoteClaim, is_written_by},
    },
};

impl AgentUpdate<'_> {
    /// Brings the agent up to date after any change of fleets, Agent objects, certificates or credentials.
    pub fn reconcile(&mut self) {
        self.state.admission.require_access_check();
        self.update_object();
        self.enforce_access();
        if let Some(object) = self.state.object.clone() {
            self.resolve_conflict(&object, None);
        }
        if let Some(settings) = &mut self.state.connection_settings {
            settings.invalidate(self.now.instant);
        }
        self.refresh();
        self.enforce_admission();
        if matches!(self.state.session.channel(), Some(Channel::WebSocket(_))) {
            self.needs_push |= self.request_missing_effective_config();
        }
    }

    /// Takes the agent's object from the cache, and acts on what has changed in it.
    fn update_object(&mut self) {
        let object = valid_object(&self.inputs.objects);
        let previous = self.state.object.take();
        self.state.object = object.cloned();
        let previous = previous.as_deref();

        let has_moved = previous.map(|previous| &previous.namespace) != object.map(|object| &object.namespace);
        if has_moved || self.state.assignment.is_behind(self.state.last_offered_revision()) {
            self.state.assignment.invalidate();
        }
        let Some(object) = object else {
            // The object was deleted, so the writer creates it again.
            if previous.is_some() {
                self.write(Urgency::Other);
                self.forget_facts_if_released();
            }
            return;
        };
        if object.is_claimed() {
            self.state.uid_origin.set_predecessor(object.predecessor);
        }
        if is_written_by(object, &self.inputs.settings.owner) {
            self.send_granted(previous, object);
        }
        if let Some(urgency) = self.urgency_of_change(previous, object) {
            self.write(urgency);
        }
    }

    /// Returns how urgently the status must answer a change of the object, if at all.
    fn urgency_of_change(&self, previous: Option<&AgentSummary>, object: &AgentSummary) -> Option<Urgency> {
        // A user has changed the spec. A new object has generation 1.
        if object.generation != previous.map_or(1, |previous| previous.generation) {
            return Some(Urgency::Configuration);
        }
        // The cache also delivers this replica's own writes.
        if is_written_by(object, &self.inputs.settings.owner) {
            return None;
        }
        let previous_connection = previous.and_then(|previous| previous.connection.as_ref());
        if object.connection.as_ref() == previous_connection {
            return None;
        }
        Some(Urgency::Other)
    }

    /// Handles the status that the writer has read before its first write. The watch may not have delivered it yet.
    pub fn restore(&mut self, object: &Arc<AgentSummary>, status: &AgentStatus) {
        if self.belongs_to_other_identity(object) {
            self.leave_uid_to_its_owner();
            return;
        }
        self.state.status.mark_read();
        self.state.session.restore(restored::from_status(status, object));
        self.state.inherited = inherited_reports(status, self.state.session.record());
        self.needs_facts = true;
        self.state.assignment.invalidate();
        self.resolve_conflict(object, None);
        self.refresh();
    }

    /// Returns whether another identity owns the instance UID, because it connected to another replica first.
    fn belongs_to_other_identity(&self, object: &Arc<AgentSummary>) -> bool {
        let Some(principal) = self.current_principal() else { return false };
        let Some(recorded) = &object.identity else { return false };
        if is_written_by(object, &self.inputs.settings.owner) {
            return false;
        }
        // Only the latest claim counts.
        let claim_epoch = object.claim_epoch();
        let cached_claim_epoch = self.state.object.as_ref().map_or(0, |cached| cached.claim_epoch());
        if claim_epoch < 1 || claim_epoch < cached_claim_epoch {
            return false;
        }
        if **recorded == *principal.identity.to_string() {
            return false;
        }
        let decision = self.authorize(principal, None, slice::from_ref(object));
        matches!(decision, Err(AuthorizationError::UidTaken(_)))
    }

    fn leave_uid_to_its_owner(&mut self) {
        self.state.status.yield_to_other_replica();
        self.replace_uid();
        if self.state.session.channel() == Some(Channel::Http) {
            // The access check answers the next poll. The owner of the instance UID may poll here, too.
            self.apply(Session::disconnect);
        }
    }

    /// Handles an object that another replica may have written. `overwritten` is the claim number that it has replaced.
    pub fn resolve_conflict(&mut self, object: &AgentSummary, overwritten: Option<u64>) {
        let Some(local) = self.state.session.presence() else { return };
        let Some(remote) = RemoteClaim::of(object, &self.inputs.settings.owner, local.since) else { return };
        if overwritten.is_some() && self.is_replaced_elsewhere(object) {
            self.disconnect(DisconnectReason::Superseded);
        }
        match self.state.status.resolve(&remote, overwritten, self.state.session.channel()) {
            Some(ConflictResolution::Write) => self.write(Urgency::Connection),
            Some(ConflictResolution::Ping(socket)) => self.act(AgentAction::Ping(socket)),
            Some(ConflictResolution::NewUid) => self.replace_uid(),
            Some(ConflictResolution::Disconnect) => {
                self.apply(Session::disconnect);
            }
            None => {}
        }
    }

    /// Gives the client a new instance UID. On a WebSocket, the session disconnects it at once, so that it cannot take
    /// the status back with a pong.
    fn replace_uid(&mut self) {
        self.state.session.enqueue(OneTimeMessage::NewUid);
        self.apply(|session, now| session.push(&Offer::default(), now));
    }

    /// Handles the confirmation that the writer has stored the disconnect of this claim.
    pub fn release_status(&mut self, claim_number: u64) {
        self.state.status.release(claim_number, self.state.session.channel(), self.now.instant);
    }
}
