//! Handles the calls of the status writer and of the store of effective configurations.

use std::{collections::BTreeSet, sync::Arc};

use opamp::{InstanceUid, shares::ShareKey};
use opamp_operator_api::{ObjectKey, agent::AgentStatus};
use opamp_operator_core::agent_summary::summarise_status;
use opamp_server::now;

use super::{Bridge, actions::ReportedEffectiveConfig};
use crate::{
    agents::{
        status::view::AgentView,
        writer::{AgentViews, queue::Urgency},
    },
    effective_configs::{EffectiveConfigStorageResult, StoreObserver},
};

impl AgentViews for Bridge {
    fn view(&self, uid: &InstanceUid) -> Option<AgentView> {
        let agent = self.agents.find(*uid)?;
        let share_key = agent.lock().share_key();
        let client_size = self.agents.client_size(share_key);
        let mut state = agent.lock();
        state.review_second_poll(client_size);
        state.view(&self.settings.own_namespace)
    }

    fn has_memory_for_object(&self, share: ShareKey) -> bool {
        !self.is_full_at_any_replica(share)
    }

    fn existing_status_found(&self, uid: &InstanceUid, namespace: &str, status: &AgentStatus) {
        let Some(object) = summarise_status(*uid, namespace, status).map(Arc::new) else { return };

        self.update(*uid, |update| update.restore(&object, status));
    }

    fn superseded(&self, uid: &InstanceUid, claim_number: u64, by: &AgentStatus) {
        let Some(object) = summarise_status(*uid, "", by) else { return };
        self.update(*uid, |update| update.resolve_conflict(&object, Some(claim_number)));
    }

    fn status_finished(&self, uid: &InstanceUid, claim_number: u64) {
        self.update(*uid, |update| update.release_status(claim_number));
    }
}

impl StoreObserver for Bridge {
    fn storage_finished(&self, result: EffectiveConfigStorageResult) {
        self.update(result.agent, |update| update.update_effective_config(|storage| storage.record_result(&result)));
    }

    fn secrets_deleted(&self, secrets: &BTreeSet<ObjectKey>) {
        for uid in self.agents.uids() {
            self.update(uid, |update| {
                update.update_effective_config(|storage| storage.handle_deleted_secrets(secrets));
            });
        }
    }

    fn space_available(&self, agent: InstanceUid) {
        self.update(agent, |update| {
            update.update_effective_config(|storage| {
                storage.forget();
                true
            });
        });
    }
}

impl Bridge {
    pub(super) fn store_effective_config(&self, uid: InstanceUid, reported: &ReportedEffectiveConfig) {
        let ReportedEffectiveConfig { content, summary, fleet, secrets } = reported;
        let result = self.parts.effective_configs.put(uid, content, fleet, &secrets.redactors());
        let Some(agent) = self.agents.find(uid) else { return };
        let mut state = agent.lock();
        state.effective_config.get_or_insert_default().record_submission(fleet, summary, result, now().instant);
        let is_ours = state.status.is_ours();
        drop(state);
        if is_ours {
            self.parts.writer.mark_changed(uid, Urgency::Other);
        }
    }
}
