//! The controller of AgentPackages: validates a package and the values that it refers to, and writes the status.

use std::sync::Arc;

use kube::ResourceExt as _;
use opamp_operator_api::{agent_package::AgentPackage, reasons::PackageReason};
use opamp_operator_core::{
    revisions::{packages::RevisionPackage, validation::packages::PackageFault},
    status_update::plan_input_status,
};

use super::{
    context::LeaderContext,
    inputs::InputSnapshot,
    runtime::{ReconcileResult, ReconciledObjects},
};

type ReconciledPackages = ReconciledObjects<AgentPackage, Option<PackageFault>>;

/// Runs the controller until the future is dropped.
pub async fn run(all: Arc<ReconciledPackages>, context: &Arc<LeaderContext>) {
    let shared = Arc::clone(&all);
    let reconcile = move |object, context| reconcile(object, Arc::clone(&shared), context);
    all.run(context.fleets.named_objects::<AgentPackage>(), reconcile, context).await;
}

async fn reconcile(
    package: Arc<AgentPackage>,
    all: Arc<ReconciledPackages>,
    context: Arc<LeaderContext>,
) -> ReconcileResult {
    let mut inputs = InputSnapshot::new(&*package, &context.sources);
    inputs.add_references(&*package);
    let fleets = inputs.track_fleets::<AgentPackage>(&context.fleets.store);
    let fleets: Vec<String> = fleets.iter().map(|fleet| fleet.name_any()).collect();
    let validated = Arc::clone(&package);
    let fault = all.compute(&inputs, move |found| RevisionPackage::new(&validated, found).err()).await?;
    let reason = Option::clone(&fault).unwrap_or((PackageReason::Valid, String::new()));
    let update =
        plan_input_status(&package.metadata, package.status.as_ref(), &[reason], &fleets, opamp_server::now().wall);
    all.apply(&package, update, &context.replica).await
}
