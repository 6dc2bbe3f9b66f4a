//! The controllers. They run on the leader only.
//!
//! [`run`] waits until this replica is the leader. Then [`leader`] owns all state: what the [`watches`] show, a
//! [`work_queue`], and what it remembers about each object ([`reconciled_object`]). In [`agent_fleet`],
//! [`remote_config`], [`connection_settings`] and [`agent_cleanup`], `reconcile` observes the state, and the pure
//! functions in `plan` decide what to write. [`apply`] and [`agent_cleanup`] write. The next leader lists and plans
//! everything again.

mod agent_certificate;
mod agent_cleanup;
pub mod agent_fleet;
mod apply;
mod certificate_authority;
pub mod certificate_context;
pub mod connection_settings;
mod enrollment_faults;
pub mod inputs;
mod keyed_controller;
mod leader;
mod metrics;
mod reconcile;
mod reconciled_object;
pub mod remote_config;
mod status_update;
#[cfg(test)]
mod tests;
mod watches;
mod work_queue;

use std::{collections::BTreeMap, sync::Arc};

use kube::Client;
use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;

pub use self::metrics::ControllerMetrics;
use self::{certificate_context::CertificateContext, leader::Leader};
use crate::{
    agent_status::agent_cache::AgentCache,
    effective_configs,
    fleets::{CatalogHandle, Policy},
    kubernetes::{ApiRequests, ObjectKey, Scope, WatchClient, events::Publisher, leases::Leadership},
};

/// What the controllers need from the rest of the process.
pub struct Context {
    /// The client for requests. It does not retry on its own.
    pub client: Client,
    /// The client for watches.
    pub watch_client: WatchClient,
    /// The namespaces that the operator serves.
    pub scope: Scope,
    /// The operator's namespace, which contains the Leases.
    pub namespace: String,
    /// The name of this replica, for events.
    pub replica: String,
    /// What the command-line flags permit.
    pub policy: Policy,
    /// The cache of all Agent objects.
    pub agents: AgentCache,
    /// The maximum number of Agent objects.
    pub max_agents: usize,
    /// The same snapshot of all fleets that the bridge uses, to match disconnected agents.
    pub catalog: Arc<CatalogHandle>,
    /// The Secrets that contain effective configurations.
    pub effective_configs: effective_configs::Store,
    /// Sends requests. The controllers and the bridge of this replica share the write budget.
    pub requests: ApiRequests,
    /// The context of the certificate controllers.
    pub certificates: CertificateContext,
    /// The Secrets in `enrollment.clientCAs` that are unusable, each with the reason.
    pub unusable_cas: watch::Receiver<BTreeMap<ObjectKey, String>>,
    /// The metrics of the other controllers.
    pub metrics: ControllerMetrics,
}

/// Runs the controllers whenever this replica is the leader, until `shutdown`. If another replica becomes the leader,
/// only the controllers stop.
pub async fn run(context: Arc<Context>, mut leading: watch::Receiver<Leadership>, shutdown: CancellationToken) {
    let publisher = Publisher::new(context.client.clone(), &context.replica);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            is_leader = wait_for_leadership(&mut leading, Leadership::Yes) => if !is_leader { return },
        }
        let stop = shutdown.child_token();
        let leader = Leader::new(Arc::clone(&context), publisher.clone(), context.certificates.findings.subscribe());
        let mut leader = std::pin::pin!(leader.run(stop.clone()));
        let certificates = futures::future::join(
            certificate_authority::run(&context.certificates),
            agent_certificate::run(&context.certificates),
        );
        let exit = tokio::select! {
            exit = &mut leader => exit,
            _ = certificates => Ok(()),
            _ = wait_for_leadership(&mut leading, Leadership::No) => {
                stop.cancel();
                leader.await
            }
        };
        if let Err(error) = exit {
            tracing::error!(%error, "leader task panicked; restarting the controllers");
            // Wait before the restart, because the cause probably still exists.
            let _ = time::timeout(leader::CLEANUP_INTERVAL, shutdown.cancelled()).await;
        }
    }
}

/// Waits until the leadership of this replica is as `wanted`. Returns `false` if the leader election has stopped. This
/// is a function because the guard that `wait_for` returns must be dropped before the branch of a `select!` runs.
async fn wait_for_leadership(leading: &mut watch::Receiver<Leadership>, wanted: Leadership) -> bool {
    leading.wait_for(|leading| *leading == wanted).await.is_ok()
}
