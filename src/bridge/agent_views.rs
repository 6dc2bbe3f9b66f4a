//! Provides the status writer with the state of agents, and handles the results of its writes.

use std::sync::Arc;

use opamp::{InstanceUid, session::RestoredState};

use super::{
    Bridge,
    access::DisconnectReason,
    agent_state::{AgentState, remembered_state},
    now,
    status_owner::{CompetingSession, RemoteStatusOwner},
};
use crate::{
    agent_status::{
        agent_summary::{AgentSummary, summarise_status},
        agent_view::AgentView,
        from_status::{assumed_connection_settings, record_from_status},
        queue::Urgency,
        writer::AgentViews,
    },
    api::agent::AgentStatus,
};

impl AgentViews for Bridge {
    fn view(&self, uid: &InstanceUid) -> Option<AgentView> {
        let view = |state: &mut AgentState| {
            let has_low_priority = state.awaits_second_poll || self.has_low_priority(state);
            state.awaits_second_poll = has_low_priority && state.session.single_poll_at().is_some();
            if state.awaits_second_poll { None } else { state.view(&self.settings.own_namespace) }
        };
        self.sessions.update(*uid, view).flatten()
    }

    fn existing_status_found(&self, uid: &InstanceUid, namespace: &str, status: &AgentStatus) {
        let Some(object) = summarise_status(*uid, namespace, status).map(Arc::new) else { return };
        let previous = record_from_status(status);
        let remembered = RestoredState {
            failed: previous.failed_config,
            description: previous.description,
            available_components: previous.available_components,
            connection_settings_offered: assumed_connection_settings(status),
            failed_connection_settings: previous.failed_connection_settings.map(|failed| *failed),
            ..remembered_state(&object)
        };
        self.sessions.update(*uid, |state| {
            if self.yield_to_owner(state, &object) {
                return;
            }
            state.restore_status(remembered);
            self.handle_existing_claim(state, &object);
            self.refresh_and_push(state, now());
        });
    }

    fn superseded(&self, uid: &InstanceUid, claim_number: u64, by: &AgentStatus) {
        let owner = &self.settings.owner;
        let Some(object) = summarise_status(*uid, "", by) else { return };
        let Some(by) = RemoteStatusOwner::of(&object, owner) else { return };
        self.sessions.update(*uid, |state| {
            if state.is_replaced_elsewhere(&object, owner) {
                self.disconnect(state, DisconnectReason::Superseded, now());
                return;
            }
            let liveness = state.session.liveness();
            let competing = state.status_claim.superseded(claim_number, by, &owner.replica, liveness, now().instant);
            self.resolve_conflict(state, competing, by);
        });
    }

    fn status_finished(&self, uid: &InstanceUid, claim_number: u64) {
        self.sessions.update(*uid, |state| state.status_finished(claim_number, now()));
    }
}

impl Bridge {
    /// Handles an object whose status another replica may own.
    pub(super) fn handle_existing_claim(&self, state: &mut AgentState, object: &AgentSummary) {
        let owner = &self.settings.owner;
        let Some(by) = RemoteStatusOwner::of(object, owner) else { return };
        let liveness = state.session.liveness();
        let competing = state.status_claim.handle_existing_claim(by, &owner.replica, liveness, now().instant);
        self.resolve_conflict(state, competing, by);
    }

    /// Handles a session at another replica that has claimed the agent.
    fn resolve_conflict(&self, state: &mut AgentState, competing: CompetingSession, by: RemoteStatusOwner<'_>) {
        let uid = state.session.uid();
        match competing {
            CompetingSession::None => state.free_memory_if_finished(),
            CompetingSession::Ended => self.schedule_write(state, Some(Urgency::Connection)),
            CompetingSession::Newer(connection) => {
                tracing::debug!(%uid, "another replica has claimed the agent; pinging its WebSocket");
                self.connections.ping(connection);
            }
            CompetingSession::Older => {
                tracing::info!(%uid, replica = &*by.connection.replica, "another agent uses this instance UID at another replica; assigning a new one");
                self.replace_uid(state, "Duplicate", now());
            }
        }
    }
}
