//! Passes the effective configurations that agents report to the store.

use std::{collections::BTreeSet, sync::Arc};

use opamp::{InstanceUid, reports::EffectiveConfigText, time::Now};

use super::{Bridge, agent_state::AgentState, effective_config::stores_texts};
use crate::{
    agent_status::queue::Urgency,
    effective_configs::{EffectiveConfigStorageResult, StoreObserver, SubmitResult},
    kubernetes::ObjectKey,
};

impl Bridge {
    /// Submits a text that an agent has just reported, if its fleet stores texts.
    pub(super) fn submit_text(&self, state: &mut AgentState, text: &EffectiveConfigText, now: Now) {
        let Some(fleet) = state.admitting_fleet().filter(|fleet| stores_texts(fleet)).map(Arc::clone) else { return };
        let Some(reported) = state.session.record().effective_config.clone() else { return };
        if !state.effective_config.accept(&fleet, &reported, now.instant) {
            return;
        }
        let uid = state.session.uid();
        let catalog = self.catalog.load();
        let result = self.effective_configs.put(uid, text, &fleet, &state.assignment.quotable(&catalog).into_iter());
        match result {
            SubmitResult::Waits(_) | SubmitResult::QueueFull => {}
            SubmitResult::AlreadyStored(_) | SubmitResult::Not(_) => self.schedule_write(state, Some(Urgency::Other)),
        }
        state.effective_config.record_submission(&fleet, &reported, result, now.instant);
    }

    /// Requests a full report if the fleet stores texts and the agent's text is missing: the fleet has just started to
    /// store them, or the Secret was deleted.
    pub(super) fn request_missing_text(state: &mut AgentState, now: Now) {
        let fleet = state.admitting_fleet().map(Arc::clone);
        let reported = state.session.record().effective_config.clone();
        if state.effective_config.request_text(fleet.as_deref(), reported.as_ref(), now.instant) {
            state.session.request_full_report();
        }
    }

    /// Applies a change to the state of the agent's text. If `change` returns true, updates the status.
    fn update_text(&self, uid: InstanceUid, change: impl FnOnce(&mut AgentState) -> bool) {
        self.sessions.update(uid, |state| {
            if change(state) {
                self.schedule_write(state, Some(Urgency::Other));
                // The task of the WebSocket then requests the text, if it is needed.
                self.wake_connection(state);
            }
        });
    }
}

impl StoreObserver for Bridge {
    fn storage_finished(&self, result: EffectiveConfigStorageResult) {
        self.update_text(result.agent, |state| state.effective_config.record_result(&result));
    }

    fn secrets_deleted(&self, secrets: &BTreeSet<ObjectKey>) {
        for uid in self.sessions.uids() {
            self.update_text(uid, |state| state.effective_config.handle_deleted_secrets(secrets));
        }
    }

    fn space_available(&self, agent: InstanceUid) {
        self.update_text(agent, |state| {
            state.effective_config.forget();
            true
        });
    }
}
