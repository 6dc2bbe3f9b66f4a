//! Builds, starts and stops everything of a replica that needs no socket. The simulation runs the same parts.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::Router;
use futures::future::join_all;
use opamp_server::{Agents, ServerCertificate, now};
use prometheus_client::registry::Registry;
use tokio::{sync::watch, time::timeout_at};
use tokio_util::sync::CancellationToken;

use super::{admin::Readiness, settings::OperatorSettings, task::OperatorTask};
use crate::{
    agent_table::{
        AgentTable,
        changed_agents::ChangedAgents,
        reporter::{Leader, Reporter},
        stalls::Stalls,
    },
    agents::{
        cache::AgentCache,
        writer::{StatusWriter, metrics::StatusWriterMetrics as WriterMetrics},
    },
    authentication::Authenticator,
    bridge::{self, Bridge},
    certificates::{
        self, certificate_cache::CertificateCache, csr_submission::CertificateRequestSubmitter, trust_store::TrustStore,
    },
    controllers, effective_configs,
    fleet_cache::{FleetCache, FleetWatcher},
    kubernetes::{
        events::Publisher,
        leases::{Election, HolderIdentity, Leadership, ReplicaLease, SharedLiveness, heartbeat::watch_replicas},
    },
    replicas::{certificate::ReplicaCertificate, client::ReplicaClient},
};

/// Timeout for closing connections after a signal. Kubernetes grants 30 s for everything: these 18 s, then
/// [`FLUSH_TIMEOUT`], then 2 s for the remaining tasks and 1 s for the runtime.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(18);
/// Timeout for writing pending status after the connections are closed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reporting to the leader after the connections are closed. A new leader needs about 3 s. The wait uses
/// what the drain has left of its time, and [`FLUSH_TIMEOUT`].
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix of all metrics.
pub const PREFIX: &str = "opamp_operator";

/// Creates the client for the replicas that have this certificate.
pub trait Connect: FnOnce(&ReplicaCertificate) -> Result<ReplicaClient, rustls::Error> {}

impl<F: FnOnce(&ReplicaCertificate) -> Result<ReplicaClient, rustls::Error>> Connect for F {}

/// A replica that has not started yet.
pub struct ReplicaParts {
    pub(super) serving: ServingParts,
    fleet_watcher: FleetWatcher,
    election: Election,
    leading: watch::Receiver<Leadership>,
    controllers: controllers::Context,
}

impl ReplicaParts {
    /// Creates the parts, and registers their metrics. `listener` is the certificate that agents see.
    pub fn new(
        settings: &OperatorSettings,
        registry: &mut Registry,
        listener: Arc<ServerCertificate>,
        connect: impl Connect,
    ) -> anyhow::Result<Self> {
        let (serving, fleet_watcher) = ServingParts::new(settings, registry, listener, connect)?;
        let metrics = registry.sub_registry_with_prefix(PREFIX);
        let OperatorSettings { client, namespace, holder, .. } = settings;
        let (election, leading) = Election::new(client.clone(), namespace, holder.clone(), metrics);
        let controllers = serving.controllers(settings, metrics);
        Ok(Self { serving, fleet_watcher, election, leading, controllers })
    }

    /// Returns the routes at which the other replicas report to this one.
    pub fn routes(&self) -> Router {
        Arc::clone(&self.serving.table).router()
    }

    /// Starts all tasks. The other replicas reach this one at `address`. `failure` is cancelled if a task ends.
    #[must_use]
    pub fn start(
        self,
        settings: &OperatorSettings,
        address: SocketAddr,
        failure: &CancellationToken,
    ) -> RunningReplica {
        let Self { serving, fleet_watcher, election, leading, controllers } = self;
        let OperatorSettings { client, namespace, holder, .. } = settings;
        let mut background = serving.start(settings, fleet_watcher, failure);
        let lease = ReplicaLease::new(client.clone(), namespace, holder.clone()).with_address(address);
        background.push(OperatorTask::start("heartbeat", failure, |stop| lease.run(stop)));
        let agents = serving.agents.clone();
        let election = OperatorTask::start("election", failure, async |stop| {
            // A long list can take a minute. Meanwhile, a replica that has it must be free to lead.
            if stop.run_until_cancelled(async move { agents.synced().await }).await.is_some() {
                election.run(stop).await;
            }
        });
        let controllers = controllers::run(Arc::new(controllers), leading);
        let controllers = OperatorTask::start_future("controllers", failure, controllers);
        RunningReplica { serving, holder: holder.clone(), background, leader_tasks: [controllers, election] }
    }
}

/// A replica whose tasks run.
pub struct RunningReplica {
    pub(super) serving: ServingParts,
    holder: HolderIdentity,
    /// Tasks that run until the process ends.
    background: Vec<OperatorTask>,
    /// The controllers and the election. They stop in this order, so that no two replicas lead at the same time.
    leader_tasks: [OperatorTask; 2],
}

impl RunningReplica {
    /// Waits until the Agent objects, the fleets and the credentials are loaded. Before that, agents could be offered
    /// less than before, and a revoked or superseded certificate would be accepted.
    pub async fn wait_until_loaded(&self, readiness: &Readiness) {
        let ServingParts { agents, fleet_cache, trust, certificates, authenticator, .. } = &self.serving;
        agents.synced().await;
        readiness.mark_available("agents");
        // The senders live as long as the process, so waiting cannot fail.
        let _ = fleet_cache.synced().wait_for(|synced| *synced).await;
        readiness.mark_available("fleets");
        let _ = authenticator.synced().wait_for(|synced| *synced).await;
        trust.wait_until_synced().await;
        certificates.wait_until_synced().await;
        readiness.mark_available("credentials");
    }

    /// Returns what the listener calls for each connection.
    #[must_use]
    pub fn agents(&self) -> Arc<dyn Agents> {
        self.serving.bridge.clone()
    }

    /// Hands everything over to the other replicas, and stops. `close` closes the connections of the agents.
    pub async fn end(self, close: impl Future<Output = ()>) {
        let deadline = now().instant + DRAIN_TIMEOUT + FLUSH_TIMEOUT;
        let Self { serving, holder, background, leader_tasks } = self;
        let hand_over = async {
            for task in leader_tasks {
                task.stop().await;
            }
        };
        tokio::join!(hand_over, close);
        // The status is written before this replica deletes its own Lease. Without the Lease, the leader treats the
        // agents of this replica as gone.
        let write_status = serving.writer.flush(now().instant + FLUSH_TIMEOUT);
        let (left, ()) = tokio::join!(write_status, serving.hand_over_facts(&holder, deadline));
        if left > 0 {
            tracing::warn!(agents = left, "could not write the status of some agents in time");
        }
        join_all(background.into_iter().map(OperatorTask::stop)).await;
    }
}

/// The parts that serve agents. Every replica runs them.
pub struct ServingParts {
    pub agents: AgentCache,
    pub fleet_cache: Arc<FleetCache>,
    pub writer: StatusWriter,
    pub effective_configs: effective_configs::Store,
    pub trust: TrustStore,
    pub certificates: CertificateCache,
    pub authenticator: Arc<Authenticator>,
    pub bridge: Arc<Bridge>,
    pub replicas: SharedLiveness,
    pub replica_certificate: ReplicaCertificate,
    pub replica_client: ReplicaClient,
    pub changed_agents: Arc<ChangedAgents>,
    pub stalls: Arc<Stalls>,
    pub table: Arc<AgentTable>,
    pub leader: watch::Sender<Option<Leader>>,
    pub reported_until: watch::Sender<Option<Instant>>,
}

impl ServingParts {
    /// Creates the parts. They are empty until [`Self::start`] is called.
    fn new(
        settings: &OperatorSettings,
        registry: &mut Registry,
        listener: Arc<ServerCertificate>,
        connect: impl Connect,
    ) -> anyhow::Result<(Self, FleetWatcher)> {
        let (client, scope) = (&settings.client, &settings.scope);
        let (agents, trust, certificates) =
            (AgentCache::new(scope, &settings.namespace), TrustStore::new(), CertificateCache::new(scope));
        let writer_metrics = WriterMetrics::register(registry);
        let writer =
            StatusWriter::new(settings.holder.clone(), &settings.namespace, settings.writer_limits(), writer_metrics);
        let metrics = registry.sub_registry_with_prefix(PREFIX);
        let fleet_metrics = crate::fleet_cache::FleetMetrics::register(metrics);
        let (fleet_watcher, fleet_cache) =
            FleetWatcher::new(settings.watches.clone(), scope.clone(), settings.policy(), fleet_metrics);
        let effective_configs = effective_configs::Store::new(scope.clone(), writer.requests());
        let publisher = Publisher::new(client.clone(), &settings.holder.replica);
        let authenticator = Authenticator::new(
            client.clone(),
            publisher,
            Arc::clone(&fleet_cache),
            trust.clone(),
            certificates.clone(),
        );
        authenticator.register_metrics(metrics);
        let requests = CertificateRequestSubmitter::new(client.clone(), certificates.clone(), trust.clone());
        let changed_agents = Arc::<ChangedAgents>::default();
        let stalls = Arc::<Stalls>::default();
        let dependencies = bridge::BridgeDependencies {
            changed_agents: Arc::clone(&changed_agents),
            stalls: Arc::clone(&stalls),
            fleet_cache: Arc::clone(&fleet_cache),
            agent_cache: agents.clone(),
            writer: writer.clone(),
            effective_configs: effective_configs.clone(),
            credentials: authenticator.clone(),
            certificates: certificates.clone(),
            trust: trust.clone(),
            requests: Arc::new(requests),
            listener,
        };
        let bridge = Bridge::new(settings.bridge(), dependencies, bridge::SessionMetrics::register(metrics));
        let replicas = SharedLiveness::default();
        let replica_certificate = ReplicaCertificate::default();
        let budget = settings.memory.budget.clone();
        let parts = Self {
            table: AgentTable::new(agents.clone(), Arc::clone(&fleet_cache), Arc::clone(&replicas), budget),
            replica_client: connect(&replica_certificate)?,
            leader: watch::Sender::default(),
            reported_until: watch::Sender::default(),
            agents,
            fleet_cache,
            writer,
            effective_configs,
            trust,
            certificates,
            authenticator,
            bridge,
            replicas,
            replica_certificate,
            changed_agents,
            stalls,
        };
        Ok((parts, fleet_watcher))
    }

    /// Starts the tasks that keep the parts up to date.
    fn start(
        &self,
        settings: &OperatorSettings,
        fleet_watcher: FleetWatcher,
        failure: &CancellationToken,
    ) -> Vec<OperatorTask> {
        let OperatorSettings { client, watches, scope, namespace, .. } = settings;
        let Self { agents, writer, effective_configs, trust, certificates, authenticator, bridge, .. } = self;
        let load_cas = trust.clone().run(watches.clone(), namespace.clone());
        let load_certificates = certificates.clone().run(watches.clone(), scope.clone());
        let load_credentials = Arc::clone(authenticator).run(watches.clone(), scope.clone());
        let cache_agents = agents.clone().run(watches.clone(), scope.clone());
        let write_status = writer.clone().run(client.clone(), agents.clone(), bridge.clone());
        let store_configs = effective_configs.clone().run(client.clone(), watches.clone(), bridge.clone());
        let load_replica_certificate = self.replica_certificate.clone().run(watches.clone(), namespace.clone());
        let find_replicas = {
            let (replicas, watches, namespace) = (Arc::clone(&self.replicas), watches.clone(), namespace.clone());
            async move { watch_replicas(&replicas, &watches, &namespace).await }
        };
        let reporter = Reporter {
            holder: settings.holder.clone(),
            local: bridge.clone(),
            changed: Arc::clone(&self.changed_agents),
            stalls: Arc::clone(&self.stalls),
            table: Arc::clone(&self.table),
            client: self.replica_client.clone(),
            leader: self.leader.clone(),
            reported_until: self.reported_until.clone(),
        };
        vec![
            OperatorTask::start_future("certificate of the replicas", failure, load_replica_certificate),
            OperatorTask::start_future("Leases of the replicas", failure, find_replicas),
            OperatorTask::start_future("reporter", failure, reporter.run()),
            OperatorTask::start_future("trusted CAs", failure, load_cas),
            OperatorTask::start_future("certificates of agents", failure, load_certificates),
            OperatorTask::start_future("credentials", failure, load_credentials),
            OperatorTask::start_future("cache of Agents", failure, cache_agents),
            OperatorTask::start("fleets", failure, |stop| fleet_watcher.run(stop)),
            OperatorTask::start_future("status writer", failure, write_status),
            OperatorTask::start_future("components", failure, writer.clone().publish_component_names(client.clone())),
            OperatorTask::start_future("effective configurations", failure, store_configs),
            OperatorTask::start("bridge", failure, |stop| Arc::clone(bridge).run(stop)),
        ]
    }

    /// Waits until a leader has the last facts of this replica. If this replica was the leader, nobody else knows how far
    /// its agents without an object have got in a rollout.
    async fn hand_over_facts(&self, holder: &HolderIdentity, deadline: Instant) {
        let now = now().instant;
        let has_successor = self.replicas.lock().replicas(now).iter().any(|it| it.is_alive && it.holder != *holder);
        let is_rolling_out = self.fleet_cache.load().iter().any(|fleet| fleet.is_rolling_out());
        if !has_successor || !is_rolling_out {
            return;
        }
        let mut reported_until = self.reported_until.subscribe();
        let reported = reported_until.wait_for(|until| until.is_some_and(|until| now <= until));
        if timeout_at(deadline.min(now + REPORT_TIMEOUT).into(), reported).await.is_err() {
            tracing::warn!(
                "no leader has taken the last facts in time; agents without an object may repeat their soak"
            );
        }
    }

    /// Returns what the controllers need. Registers their metrics.
    fn controllers(&self, settings: &OperatorSettings, metrics: &mut Registry) -> controllers::Context {
        let controller_metrics = controllers::ControllerMetrics::register(metrics);
        if settings.arguments.fleet_metrics {
            controller_metrics.register_fleets(metrics);
        }
        controllers::Context {
            client: settings.client.clone(),
            watch_client: settings.watches.clone(),
            scope: settings.scope.clone(),
            namespace: settings.namespace.clone(),
            publisher: Publisher::new(settings.client.clone(), &settings.holder.replica),
            policy: settings.policy(),
            agents: self.agents.clone(),
            table: Arc::clone(&self.table),
            replicas: Arc::clone(&self.replicas),
            max_agents: settings.arguments.limits.max_agents,
            fleet_cache: Arc::clone(&self.fleet_cache),
            effective_configs: self.effective_configs.clone(),
            requests: self.writer.requests(),
            unusable_cas: self.authenticator.unusable_cas(),
            certificates: controllers::certificate_context::CertificateContext {
                client: settings.client.clone(),
                watches: settings.watches.clone(),
                namespace: settings.namespace.clone(),
                cluster: settings.arguments.cluster_name.clone(),
                server_names: settings.server_names(),
                agents: self.agents.clone(),
                fleet_cache: Arc::clone(&self.fleet_cache),
                certificates: self.certificates.clone(),
                trust: self.trust.clone(),
                metrics: certificates::metrics::CertificateMetrics::register(metrics),
                named_cas: self.authenticator.named_cas(),
                ca: watch::Sender::default(),
                crl_update_requested: watch::Sender::default(),
                faults: watch::Sender::default(),
            },
            prometheus: settings.prometheus().map(Arc::new),
            metrics: controller_metrics,
        }
    }
}
