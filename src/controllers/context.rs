//! The data that the controllers share.

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::ArcSwap;
use jiff::Timestamp;
use kube::Client;
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::{
    fleets::{Policy, counters::UnchangedOffers},
    revisions::compile::{CompilationResult, NamedInputs},
    rollout::affected_agents::RevisionComparison,
};
use opamp_server::work::off_runtime;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    agent_fleet::{members::Members, queries::Queries, trials::Trials},
    certificate_context::CertificateContext,
    inputs::{InputSnapshot, sources::Sources, watches::InputWatches},
    metrics::ControllerMetrics,
    runtime::ReconciledObjects,
};
use crate::{
    agent_table::AgentTable,
    agents::cache::AgentCache,
    effective_configs,
    fleet_cache::FleetCache,
    kubernetes::{ApiRequests, Scope, WatchClient, events::Publisher, leases::SharedLiveness},
    prometheus::Prometheus,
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
    /// Publishes events as this replica.
    pub publisher: Publisher,
    /// What the command-line flags permit.
    pub policy: Policy,
    /// The cache of all Agent objects.
    pub agents: AgentCache,
    /// What the replicas report about their agents.
    pub table: Arc<AgentTable>,
    /// The Leases of all replicas.
    pub replicas: SharedLiveness,
    /// The maximum number of Agent objects.
    pub max_agents: usize,
    /// The same snapshot of all fleets that the bridge uses, to match disconnected agents.
    pub fleet_cache: Arc<FleetCache>,
    /// The Secrets that contain effective configurations.
    pub effective_configs: effective_configs::Store,
    /// Sends requests. The controllers and the bridge of this replica share the write budget.
    pub requests: ApiRequests,
    /// The context of the certificate controllers.
    pub certificates: CertificateContext,
    /// The Secrets in `enrollment.clientCAs` that are unusable, each with the reason.
    pub unusable_cas: watch::Receiver<BTreeMap<ObjectKey, String>>,
    /// Answers the queries of fleets, if an admin has named one.
    pub prometheus: Option<Arc<Prometheus>>,
    /// The metrics of the other controllers.
    pub metrics: ControllerMetrics,
}

/// Returns the objects that a fleet names, and adds them to its inputs.
type ReadNamedInputs = Box<dyn Fn(&AgentFleet, &mut InputSnapshot) -> NamedInputs + Send + Sync>;

/// What only the leader knows. Each new leader lists and computes all of it again.
pub struct LeaderContext {
    pub replica: Arc<Context>,
    /// The scope of the replica, without the namespaces that the leader may not read.
    pub scope: Scope,
    pub fleets: ReconciledObjects<AgentFleet, CompilationResult>,
    pub named_inputs: ReadNamedInputs,
    pub sources: Arc<Sources>,
    /// The members of each fleet, at most one second old.
    pub members: ArcSwap<Members>,
    /// A cache for each fleet whose rollout is not completed.
    pub comparisons: Mutex<BTreeMap<ObjectKey, RevisionComparison>>,
    /// For each fleet with a recent change: the members that it does not affect, and when they were last compared.
    pub unchanged_offers: Mutex<BTreeMap<ObjectKey, (Arc<UnchangedOffers>, Instant)>>,
    pub trials: Trials,
    pub queries: Queries,
    pub leading_since: Timestamp,
}

impl LeaderContext {
    /// Starts the watches, and waits until all objects are listed. Before that, a missing object may still exist.
    pub async fn load(replica: Arc<Context>, watches: &mut InputWatches, named_inputs: ReadNamedInputs) -> Self {
        replica.agents.synced().await;
        // This cannot fail, because the cache owns the sender.
        let _ = replica.fleet_cache.synced().wait_for(|synced| *synced).await;
        replica.table.wait_for_listings().await;
        Self {
            fleets: ReconciledObjects::watch(watches, &replica).await,
            named_inputs,
            sources: Arc::new(
                Sources::watch(watches, replica.client.clone(), replica.requests.clone(), replica.policy.clone()).await,
            ),
            members: ArcSwap::from_pointee(off_runtime(|| Members::read(&replica.table, replica.table.review()))),
            unchanged_offers: Mutex::default(),
            comparisons: Mutex::default(),
            trials: Trials::default(),
            queries: Queries::default(),
            leading_since: opamp_server::now().wall,
            scope: watches.scope.clone(),
            replica,
        }
    }
}
