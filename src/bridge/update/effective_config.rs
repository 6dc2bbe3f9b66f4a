//! Decides when the effective configuration of an agent is stored, and when the agent must report it again.

use std::sync::Arc;

use opamp::reports::{EffectiveConfigSummary, EffectiveConfigText};
use opamp_operator_core::fleets::FleetEntry;

use super::AgentUpdate;
use crate::{
    agents::writer::queue::Urgency,
    bridge::{
        actions::{AgentAction, ReportedEffectiveConfig},
        effective_config::{EffectiveConfigState, stores_effective_configs},
        redaction::KnownSecrets,
    },
};

impl AgentUpdate<'_> {
    /// Submits an effective configuration that the agent has just reported, if its fleet stores them.
    pub(super) fn submit_effective_config(&mut self, content: EffectiveConfigText) {
        let Some(principal) = self.state.principal().cloned() else { return };
        let Some(fleet) = self.storing_fleet() else { return };
        let Some(summary) = self.reported_effective_config() else { return };
        let storage = self.state.effective_config.get_or_insert_default();
        if !storage.accept(&fleet, &summary, self.now.instant) {
            return;
        }
        let secrets = KnownSecrets::new(&principal, self.state.assignment.known_secrets(), self.inputs);
        self.act(AgentAction::StoreEffectiveConfig(ReportedEffectiveConfig { content, summary, fleet, secrets }));
    }

    /// Requests a full report if the agent's effective configuration should be stored but is not: the fleet has just
    /// started to store them, or the Secret was deleted. Returns whether it did so.
    pub(super) fn request_missing_effective_config(&mut self) -> bool {
        let Some(fleet) = self.storing_fleet() else { return false };
        let Some(summary) = self.reported_effective_config() else { return false };
        let storage = self.state.effective_config.get_or_insert_default();
        if !storage.request_if_missing(&fleet, &summary, self.now.instant) {
            return false;
        }
        self.state.session.request_full_report();
        true
    }

    fn storing_fleet(&self) -> Option<Arc<FleetEntry>> {
        self.state.admitting_fleet().filter(|fleet| stores_effective_configs(fleet)).cloned()
    }

    fn reported_effective_config(&self) -> Option<EffectiveConfigSummary> {
        self.state.session.record().effective_config.as_deref().cloned()
    }

    /// Handles news from the store. `change` returns whether they affect the agent.
    pub fn update_effective_config(&mut self, change: impl FnOnce(&mut EffectiveConfigState) -> bool) {
        let Some(storage) = &mut self.state.effective_config else { return };
        if change(storage) {
            self.write(Urgency::Other);
            // The push requests an effective configuration that is now missing.
            self.needs_push = true;
        }
    }
}
