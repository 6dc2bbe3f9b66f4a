//! The controllers. They run on the leader only.
//!
//! [`agent_fleet`], [`remote_config`] and [`connection_settings`] each run a `kube::runtime::Controller`. In each
//! folder, `reconcile` observes the state, calls the pure functions in `plan`, and writes the result. They share the
//! [`inputs`], and [`runtime`] decides when they run. [`agent_cleanup`] has the same two parts, but runs in rounds.
//! [`certificate_authority`] and [`agent_certificate`] run on a [`keyed_controller`].
//!
//! Every change of an existing object includes the `resourceVersion` that the plan was based on. So the controllers can
//! stop at any point, and the writes of a previous leader fail instead of overwriting those of the new leader.

mod agent_certificate;
mod agent_cleanup;
mod agent_fleet;
mod apply;
mod certificate_authority;
pub mod certificate_context;
mod connection_settings;
mod context;
mod inputs;
mod keyed_controller;
mod metrics;
pub mod namespace_check;
mod remote_config;
mod runtime;
mod status_update;
#[cfg(test)]
mod tests;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::FutureExt as _;
use tokio::{sync::watch, time::sleep};

pub use self::{context::Context, metrics::ControllerMetrics};
use self::{context::LeaderContext, inputs::watches::InputWatches};
use crate::kubernetes::leases::Leadership;

/// Delay before the controllers restart after a panic. The cause probably still exists.
const RESTART_DELAY: Duration = Duration::from_secs(5);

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
    tokio::join!(
        reconcile_resources(Arc::clone(context)).boxed(),
        certificate_authority::run(&context.certificates),
        agent_certificate::run(&context.certificates)
    );
}

/// Runs the controllers of the custom resources.
async fn reconcile_resources(replica: Arc<Context>) {
    let mut watches = InputWatches::new(replica.watch_client.clone(), replica.scope.clone());
    let context = Arc::new(LeaderContext::load(replica, &mut watches).await);
    tokio::join!(
        watches.tasks.join_all(),
        agent_fleet::run(&context),
        remote_config::run(&context),
        connection_settings::run(&context),
        agent_cleanup::run(&context),
    );
}
