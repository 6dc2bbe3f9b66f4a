//! The controller of ConnectionSettings. It runs on the leader only.
//!
//! [`opamp_operator_core::revisions::validation::credentials`] validates the values that the settings refer to, and
//! [`opamp_operator_core::fleets::credentials`] plans how they are stored for each fleet.

use std::sync::Arc;

use kube::{ResourceExt as _, runtime::controller::Action};
use opamp_operator_api::{connection_settings::ConnectionSettings, reasons::ConnectionSettingsReason};
use opamp_operator_core::{
    input_status::connection_settings::plan,
    revisions::{
        connection_settings::to_revision_settings,
        validation::credentials::{CredentialFaults, validate},
    },
};

use crate::controllers::{
    context::LeaderContext,
    inputs::InputSnapshot,
    runtime::{RESYNC_INTERVAL, ReconcileResult, ReconciledObjects},
};

type ReconciledSettings = ReconciledObjects<ConnectionSettings, CredentialFaults>;

/// Runs the controller until the future is dropped.
pub async fn run(all: Arc<ReconciledSettings>, context: &Arc<LeaderContext>) {
    let shared = Arc::clone(&all);
    let reconcile = move |object, context| reconcile(object, Arc::clone(&shared), context);
    all.run(context.fleets.named_objects::<ConnectionSettings>(), reconcile, context).await;
}

async fn reconcile(
    settings: Arc<ConnectionSettings>,
    all: Arc<ReconciledSettings>,
    context: Arc<LeaderContext>,
) -> ReconcileResult {
    let mut inputs = InputSnapshot::new(&*settings, &context.sources);
    inputs.add_references(&*settings);
    let fleets = inputs.track_fleets::<ConnectionSettings>(&context.fleets.store);
    let converted = to_revision_settings(&inputs.object.name, &settings.spec);
    let find_faults = move |references: &_| match converted {
        Ok(converted) => validate(&converted, references),
        Err(incomplete) => vec![(ConnectionSettingsReason::InvalidReference, incomplete)],
    };
    let faults = all.compute(&inputs, find_faults).await?;
    // Otherwise, tools could read that the settings were observed while a fleet is still ready with the previous ones.
    if fleets.iter().any(|fleet| context.fleets.reported(fleet, &inputs.versions).is_none()) {
        return Ok(Action::requeue(RESYNC_INTERVAL));
    }
    let fleets: Vec<String> = fleets.iter().map(|fleet| fleet.name_any()).collect();
    let update = plan(&settings, &faults, &fleets, opamp_server::now().wall);
    all.apply(&settings, update, &context.replica).await
}
