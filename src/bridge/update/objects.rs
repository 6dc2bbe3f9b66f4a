//! Decides about changes in the cluster, and about sessions of the same agent at other replicas.

use std::{mem, sync::Arc};

use opamp::{
    offers::Offer,
    session::{Channel, OneTimeMessage, RestoredState, Session},
};
use opamp_operator_core::agent_summary::AgentSummary;

use super::AgentUpdate;
use crate::{
    agents::{retention::valid_object, writer::queue::Urgency},
    bridge::{
        actions::AgentAction,
        authorize::AuthorizationError,
        disconnect::DisconnectReason,
        status_owner::{ConflictResolution, RemoteSession, StatusOwner, is_written_by},
    },
};

impl AgentUpdate<'_> {
    /// Brings the agent up to date after any change of fleets, Agent objects, certificates or credentials.
    pub fn reconcile(&mut self) {
        self.state.is_access_checked = false;
        self.update_object();
        self.enforce_access();
        if let Some(object) = self.state.object.clone() {
            self.resolve_conflict(&object, None);
        }
        if let Some(settings) = &mut self.state.connection_settings {
            settings.recheck_at = Some(self.now.instant);
        }
        self.refresh();
        self.enforce_admission();
    }

    /// Takes the agent's object from the cache. Writes the status if the object was deleted, its spec has changed, or
    /// another replica has written it. The cache also delivers this replica's own writes. They cause no further write.
    fn update_object(&mut self) {
        let (state, object) = (&mut *self.state, valid_object(&self.inputs.objects));
        let previous = mem::replace(&mut state.object, object.cloned());
        let has_moved = previous.as_ref().map(|it| &it.namespace) != object.map(|it| &it.namespace);
        if has_moved || state.last_offered_revision().is_some_and(|seen| state.assignment.is_behind(seen)) {
            state.assignment.invalidate();
        }
        let Some(object) = object else { return self.write(previous.map(|_| Urgency::Other)) };
        if object.is_claimed() {
            state.predecessor = object.predecessor;
        }
        let is_ours = is_written_by(object, &self.inputs.settings.owner);
        if is_ours && let Some((previous, requests)) = previous.as_ref().zip(object.requests.as_ref()) {
            self.send_granted(requests, &previous.requests.clone().unwrap_or_default());
        }
        if is_ours {
            self.reoffer_in_new_attempt(previous.as_deref(), object);
        }
        // A new object has generation 1.
        if object.generation != previous.as_ref().map_or(1, |previous| previous.generation) {
            self.write(Urgency::Configuration);
        } else if !is_ours && object.connection != previous.and_then(|previous| previous.connection.clone()) {
            self.write(Urgency::Other);
        }
    }

    /// Offers once more what failed before this attempt of a rollout, as soon as the status shows the attempt.
    fn reoffer_in_new_attempt(&mut self, previous: Option<&AgentSummary>, object: &AgentSummary) {
        let before =
            previous.and_then(|previous| previous.revision.as_ref()).map(|it| (&it.fleet_uid, it.rollout_epoch));
        if let Some(revision) = object.revision.as_ref().filter(|it| Some((&it.fleet_uid, it.rollout_epoch)) != before)
            && let Some(attempt) = self.state.fleet().and_then(|fleet| fleet.attempt_of(&revision.hash))
        {
            // Include a configuration that still waits for its prerequisites.
            let remote_config = self.state.assignment.offer(Some(revision)).remote_config;
            let (started_at, offer) = (attempt.started_at, Offer { remote_config, ..self.state.offer() });
            self.needs_push |= self.state.session.reoffer_failed_before(started_at, &offer);
        }
    }

    /// Handles the status that the writer has read before its first write. The watch may not have delivered it yet.
    pub fn restore(&mut self, object: &Arc<AgentSummary>, restored: RestoredState) {
        if self.belongs_to_other_identity(object) {
            self.state.status.owner = StatusOwner::OtherReplica;
            self.replace_uid();
            if self.state.session.channel() == Some(Channel::Http) {
                // The access check answers the next poll. The owner of the instance UID may poll here, too.
                self.apply(Session::disconnect);
            }
            return;
        }
        self.state.is_status_read = true;
        self.state.session.restore(restored);
        self.state.assignment.invalidate();
        self.resolve_conflict(object, None);
        self.refresh();
    }

    /// Returns whether another identity owns the instance UID, because it connected to another replica first.
    fn belongs_to_other_identity(&self, object: &Arc<AgentSummary>) -> bool {
        let (Some(principal), Some(recorded)) = (self.current_principal(), &object.identity) else { return false };
        let cached_epoch = self.state.object.as_ref().map_or(0, |cached| cached.claim_epoch());
        let decision = self.authorize(principal, None, std::slice::from_ref(object));
        !is_written_by(object, &self.inputs.settings.owner)
            && object.claim_epoch() >= cached_epoch.max(1)
            && **recorded != *principal.identity.to_string()
            && matches!(decision, Err(AuthorizationError::UidTaken(_)))
    }

    /// Handles an object that another replica may have written. `overwritten` is the claim number that it has replaced.
    pub fn resolve_conflict(&mut self, object: &AgentSummary, overwritten: Option<u64>) {
        let Some(local) = self.state.session.presence() else { return };
        let Some(remote) = RemoteSession::of(object, &self.inputs.settings.owner, local.since) else { return };
        if overwritten.is_some() && self.is_replaced_elsewhere(object) {
            self.disconnect(DisconnectReason::Superseded);
        }
        match self.state.status.resolve(remote, overwritten, self.state.session.channel()) {
            Some(ConflictResolution::Write) => self.write(Urgency::Connection),
            Some(ConflictResolution::Ping(socket)) => self.act(AgentAction::Ping(socket)),
            Some(ConflictResolution::NewUid) => self.replace_uid(),
            Some(ConflictResolution::EndSession) => _ = self.apply(Session::disconnect),
            None => {}
        }
    }

    /// Gives the client a new instance UID. On a WebSocket, its session ends at once, so that it cannot take the status
    /// back with a pong.
    fn replace_uid(&mut self) {
        self.state.session.enqueue(OneTimeMessage::NewUid);
        self.apply(|session, now| session.push(&Offer::default(), now));
    }
}
