//! The controllers. They run on the leader only.
//!
//! [`agent_fleet`], [`remote_config`] and [`connection_settings`] each run a `kube::runtime::Controller`. It
//! observes the state, calls the pure functions of [`opamp_operator_core`], and writes the result. They share the
//! [`inputs`], and [`runtime`] decides when they run. [`agent_package`] works like [`connection_settings`].
//! [`agent_cleanup`] and [`orphaned_secrets`] run in rounds.
//! [`certificate_authority`] and [`agent_certificate`] run on a [`keyed_controller`].
//!
//! Every change of an existing object includes the `resourceVersion` that the plan was based on. So the controllers can
//! stop at any point, and the writes of a previous leader fail instead of overwriting those of the new leader.

mod agent_certificate;
mod agent_cleanup;
mod agent_fleet;
mod agent_package;
mod apply;
mod certificate_authority;
pub mod certificate_context;
mod connection_settings;
mod context;
mod inputs;
mod keyed_controller;
mod metrics;
pub mod namespace_check;
mod orphaned_secrets;
mod pod_events;
mod remote_config;
mod runtime;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::FutureExt as _;
use tokio::{sync::watch, time::sleep};

pub use self::{context::Context, metrics::ControllerMetrics};
use opamp_operator_core::revisions::compile::NamedInputs;

use self::{
    context::LeaderContext,
    inputs::{InputSnapshot, watches::InputWatches},
    runtime::ReconciledObjects,
};
use crate::kubernetes::leases::Leadership;

/// Delay before the controllers restart after a panic. The cause probably still exists.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How often the leader checks its access to the namespaces, while it waits for lists or skips a namespace.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the controllers whenever this replica is the leader. The replica serves its agents even if they panic.
pub async fn run(context: Arc<Context>, mut leading: watch::Receiver<Leadership>) {
    while leading.wait_for(|leading| *leading == Leadership::Yes).await.is_ok() {
        tokio::select! {
            () = leading.wait_for(|leading| *leading == Leadership::No).map(drop) => {}
            () = AssertUnwindSafe(lead(&context)).catch_unwind().map(drop) => {
                tracing::error!("a controller panicked; restarting the controllers");
                sleep(RESTART_DELAY).await;
            }
        }
    }
}

/// Runs all controllers until the future is dropped.
async fn lead(context: &Arc<Context>) {
    let _term = context.table.begin_term();
    tokio::join!(
        reconcile_resources(Arc::clone(context)).boxed(),
        certificate_authority::run(&context.certificates),
        agent_certificate::run(&context.certificates)
    );
}

/// Runs the controllers of the custom resources. Skips the namespaces that the operator may no longer read, because the
/// controllers would wait for their lists forever. Restarts the controllers when such a namespace returns.
async fn reconcile_resources(replica: Arc<Context>) {
    let mut skipped = BTreeSet::new();
    loop {
        let watches = InputWatches::new(replica.watch_client.clone(), replica.scope.without(&skipped));
        let controllers = tokio::select! {
            controllers = load_controllers(Arc::clone(&replica), watches) => controllers,
            () = wait_for_access_change(&mut skipped, &replica) => continue,
        };
        tokio::select! {
            () = controllers => return,
            () = wait_for_access_change(&mut skipped, &replica), if !skipped.is_empty() => {}
        }
    }
}

/// Waits until the namespaces that the operator may not read differ from `skipped`, and updates it.
async fn wait_for_access_change(skipped: &mut BTreeSet<String>, replica: &Context) {
    let named: Vec<_> = replica.scope.parts().into_iter().flatten().collect();
    let previous = skipped.clone();
    while *skipped == previous {
        sleep(ACCESS_CHECK_INTERVAL).await;
        *skipped = namespace_check::forbidden_namespaces(&replica.client, &named, &replica.namespace).await;
    }
    for namespace in skipped.difference(&previous) {
        tracing::error!(
            namespace,
            "skipping a namespace that the operator may not read; restore its Role and RoleBinding, \
             or remove it from the chart value watchNamespaces (--namespaces)"
        );
    }
}

/// Lists all objects. Returns the future that runs the controllers.
async fn load_controllers(replica: Arc<Context>, mut watches: InputWatches) -> impl Future<Output = ()> {
    let configs = Arc::new(ReconciledObjects::watch(&mut watches, &replica).await);
    let settings = Arc::new(ReconciledObjects::watch(&mut watches, &replica).await);
    let packages = Arc::new(ReconciledObjects::watch(&mut watches, &replica).await);
    let stores = (configs.store.clone(), settings.store.clone(), packages.store.clone());
    let named_inputs = move |fleet: &_, inputs: &mut InputSnapshot| NamedInputs {
        remote_configs: inputs.add_named(fleet, &stores.0),
        connection_settings: inputs.add_named(fleet, &stores.1),
        packages: inputs.add_named(fleet, &stores.2),
    };
    let context = Arc::new(LeaderContext::load(replica, &mut watches, Box::new(named_inputs)).await);
    async move {
        tokio::join!(
            certificate_authority::copies::run(&context, watches.changes.subscribe()),
            watches.tasks.join_all(),
            agent_fleet::run(&context),
            remote_config::run(configs, &context),
            connection_settings::run(settings, &context),
            agent_package::run(packages, &context),
            agent_cleanup::run(&context),
            orphaned_secrets::run(&context),
            pod_events::run(&context.replica),
        );
    }
}
