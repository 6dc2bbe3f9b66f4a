//! The controller of RemoteConfigs. It runs on the leader only.
//!
//! The status of a RemoteConfig shows the problems of its own files, even if no fleet names it. The status of a fleet
//! shows the conflicts between several RemoteConfigs.

use std::sync::Arc;

use kube::{ResourceExt as _, runtime::controller::Action};
use opamp_operator_api::{agent_fleet::AgentFleet, remote_config::RemoteConfig};
use opamp_operator_core::{
    input_status::remote_config::{InspectionSummary, UsingFleet, plan},
    revisions::inspect,
    rollout::readiness::RolloutVerdict,
};

use crate::controllers::{
    context::LeaderContext,
    inputs::InputSnapshot,
    runtime::{RESYNC_INTERVAL, ReconcileResult, ReconciledObjects},
};

type ReconciledConfigs = ReconciledObjects<RemoteConfig, InspectionSummary>;

/// Runs the controller until the future is dropped.
pub async fn run(all: Arc<ReconciledConfigs>, context: &Arc<LeaderContext>) {
    let shared = Arc::clone(&all);
    let reconcile = move |object, context| reconcile(object, Arc::clone(&shared), context);
    all.run(context.fleets.named_objects::<RemoteConfig>(), reconcile, context).await;
}

async fn reconcile(
    remote_config: Arc<RemoteConfig>,
    all: Arc<ReconciledConfigs>,
    context: Arc<LeaderContext>,
) -> ReconcileResult {
    let mut inputs = InputSnapshot::new(&*remote_config, &context.sources);
    inputs.add_references(&*remote_config);
    let fleets = inputs.track_fleets::<RemoteConfig>(&context.fleets.store);
    let object = Arc::clone(&remote_config);
    let summarise = move |references: &_| InspectionSummary::of(&inspect(&object.spec, references));
    let summary = all.compute(&inputs, summarise).await?;
    let fleets: Option<Vec<_>> = fleets.iter().map(|fleet| observe_fleet(fleet, &inputs, &context)).collect();
    let Some(fleets) = fleets else { return Ok(Action::requeue(RESYNC_INTERVAL)) };
    let update = plan(&remote_config, &summary, &fleets, opamp_server::now().wall);
    all.apply(&remote_config, update, &context.replica).await
}

/// Returns `None` until the status of the fleet reflects the current files. Otherwise, users could read that the
/// RemoteConfig was observed while the fleet still reports on the previous files.
fn observe_fleet(fleet: &AgentFleet, inputs: &InputSnapshot, context: &LeaderContext) -> Option<UsingFleet> {
    let revision = context.fleets.reported(fleet, &inputs.versions)?;
    let warnings = revision.iter().flat_map(|compiled| &compiled.warnings);
    let warnings = warnings.filter(|warning| warning.remote_config == inputs.object.name);
    let rollout = fleet.status.as_ref().and_then(|status| status.rollout.as_ref());
    Some(UsingFleet {
        name: fleet.name_any(),
        warnings: warnings.map(|warning| warning.message.clone()).collect(),
        verdict: RolloutVerdict::of(fleet, &revision, opamp_server::now().wall),
        rollout_started_at: rollout.and_then(|rollout| rollout.started_at.as_ref()).map(|time| time.0),
    })
}
