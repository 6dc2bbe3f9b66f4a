//! Handles the calls of the status writer and of the store of effective configurations.

use std::{collections::BTreeSet, sync::Arc};

use opamp::{InstanceUid, offers::PerKind, session::RestoredState};
use opamp_operator_api::{ObjectKey, agent::AgentStatus};
use opamp_operator_core::agent_summary::summarise_status;
use opamp_server::now;

use super::{Bridge, actions::ReportedText, agent_state::restored_state};
use crate::{
    agents::{
        status::{from_status::record_from_status, view::AgentView},
        writer::{AgentViews, queue::Urgency},
    },
    effective_configs::{EffectiveConfigStorageResult, StoreObserver},
};

impl AgentViews for Bridge {
    fn view(&self, uid: &InstanceUid) -> Option<AgentView> {
        let has_many_sessions =
            self.sessions.has_many_sessions(self.sessions.inspect(*uid, |state| state.share_key())?);
        self.sessions.inspect(*uid, |state| {
            let has_low_priority = state.awaits_second_poll || state.object.is_none() && has_many_sessions;
            state.awaits_second_poll = has_low_priority && state.session.presence()?.single_poll_at().is_some();
            if state.awaits_second_poll { None } else { state.view(&self.settings.own_namespace) }
        })?
    }

    fn existing_status_found(&self, uid: &InstanceUid, namespace: &str, status: &AgentStatus) {
        let Some(object) = summarise_status(*uid, namespace, status).map(Arc::new) else { return };
        let previous = record_from_status(status);
        let restored = RestoredState {
            failed: PerKind::from_fn(|kind| previous.offers[kind].failed.clone()),
            description: previous.description,
            available_components: previous.available_components,
            ..restored_state(&object)
        };
        self.update(*uid, |update| update.restore(&object, restored));
    }

    fn superseded(&self, uid: &InstanceUid, claim_number: u64, by: &AgentStatus) {
        let Some(object) = summarise_status(*uid, "", by) else { return };
        self.update(*uid, |update| update.resolve_conflict(&object, Some(claim_number)));
    }

    fn status_finished(&self, uid: &InstanceUid, claim_number: u64) {
        self.update(*uid, |update| {
            update.state.status.release(claim_number, update.state.session.channel(), now().instant);
        });
    }
}

impl StoreObserver for Bridge {
    fn storage_finished(&self, result: EffectiveConfigStorageResult) {
        self.update(result.agent, |update| update.update_text(|text| text.record_result(&result)));
    }

    fn secrets_deleted(&self, secrets: &BTreeSet<ObjectKey>) {
        for uid in self.sessions.uids() {
            self.update(uid, |update| update.update_text(|text| text.handle_deleted_secrets(secrets)));
        }
    }

    fn space_available(&self, agent: InstanceUid) {
        self.update(agent, |update| {
            update.update_text(|text| {
                text.forget();
                true
            });
        });
    }
}

impl Bridge {
    pub(super) fn store_text(&self, uid: InstanceUid, ReportedText { text, summary, fleet, secrets }: &ReportedText) {
        let result = self.parts.effective_configs.put(uid, text, fleet, &secrets.redactors());
        let is_ours = self.sessions.inspect(uid, |state| {
            state.effective_config.get_or_insert_default().record_submission(fleet, summary, result, now().instant);
            state.status.is_ours()
        });
        if is_ours == Some(true) {
            self.parts.writer.mark_changed(uid, Urgency::Other);
        }
    }
}
