//! Reconciles ConnectionSettings: has the values validated that they refer to, and writes the status.

use std::sync::Arc;

use jiff::Timestamp;

use super::plan::plan;
use crate::{
    api::{connection_settings::ConnectionSettings, reasons::ConnectionSettingsReason},
    controllers::{
        inputs::referenced_by_settings,
        leader::Leader,
        reconcile::{ObjectStates, Reconciled},
        reconciled_object::ReconciledKind,
    },
    kubernetes::ObjectKey,
    revisions::{frozen_settings::to_revision_settings, validation::credentials::validate},
};

impl Reconciled for ConnectionSettings {
    /// The problems of the values that the settings refer to, most important first.
    type Computed = Vec<(ConnectionSettingsReason, String)>;
    const KIND: ReconciledKind = ReconciledKind::ConnectionSettings;

    fn watched(leader: &Leader, key: &ObjectKey) -> Option<Arc<Self>> {
        leader.inputs.connection_settings.get(key).cloned()
    }

    fn states(leader: &mut Leader) -> &mut ObjectStates<Self> {
        &mut leader.connection_settings_states
    }

    fn compute(leader: &mut Leader, key: &ObjectKey, object: &Self) -> Option<Self::Computed> {
        let settings = match to_revision_settings(&key.name, &object.spec.opamp) {
            Ok(settings) => settings,
            Err(incomplete) => return Some(vec![(ConnectionSettingsReason::InvalidReference, incomplete.to_string())]),
        };
        leader.request_content(referenced_by_settings(object));
        let found = leader.inputs.credentials(&key.namespace, &settings.references().collect())?;
        Some(validate(&settings, &found).faults)
    }
}

impl Leader {
    pub fn reconcile_connection_settings(&mut self, key: ObjectKey) {
        let Some((settings, faults)) = self.prepare::<ConnectionSettings>(&key) else { return };
        let fleets = self.fleets_with(ReconciledKind::ConnectionSettings, &key);
        let fleets: Vec<String> = fleets.into_iter().map(|fleet| fleet.name).collect();
        let plan = plan(&settings, &faults, &fleets, Timestamp::now());
        self.start_status_update(key, settings, plan);
    }
}
