//! `opamp-operator run`: starts all parts in order, waits for a signal, and stops them in order.

mod admin;
mod crd_check;
mod custom_messages;
mod http_server;
mod listener_certificate;
mod memory;
mod replicas;
mod settings;
mod task;
mod ui;

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use opamp_server::{self, ClientCertificates, ListenerTls, Server, ServerCertificate};
use prometheus_client::registry::Registry;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::timeout_at,
};
use tokio_util::sync::CancellationToken;

use self::{
    admin::{AdminPages, Readiness},
    listener_certificate::ListenerCertificate,
    settings::OperatorSettings,
    task::OperatorTask,
};
use crate::{
    agent_table::{
        AgentTable,
        changed_agents::ChangedAgents,
        reporter::{Leader, Reporter},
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
    command_line::RunArguments,
    controllers, effective_configs,
    fleet_cache::{FleetCache, FleetWatcher},
    kubernetes::{
        Scope,
        events::Publisher,
        leases::{self, Election, HolderIdentity, ReplicaLease, SharedLiveness, heartbeat::watch_replicas},
    },
    replicas::{certificate::ReplicaCertificate, client::ReplicaClient},
};

/// Timeout for closing connections after a signal. Kubernetes grants 30 s for everything: these 18 s, then
/// [`FLUSH_TIMEOUT`], then 2 s for the remaining tasks and 1 s for the runtime.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(18);
/// Timeout for writing pending status after the connections are closed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reporting to the leader after the connections are closed. A new leader needs about 3 s. The wait uses
/// what the drain has left of its time, and [`FLUSH_TIMEOUT`].
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix of all metrics.
const PREFIX: &str = "opamp_operator";

/// Runs the operator until it receives a signal.
pub async fn run(arguments: RunArguments) -> anyhow::Result<()> {
    let failure = CancellationToken::new();
    let stop = stop_on_signal(&failure).context("cannot listen for signals")?;
    let settings = OperatorSettings::load(arguments).await?;
    Operator::start(settings, failure).await?.serve(&stop).await
}

/// Returns a token that is cancelled by SIGTERM and SIGINT, and together with `failure`.
fn stop_on_signal(failure: &CancellationToken) -> io::Result<CancellationToken> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stop = failure.child_token();
    let signalled = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        signalled.cancel();
    });
    Ok(stop)
}

/// The running operator.
struct Operator {
    settings: OperatorSettings,
    serving: ServingParts,
    server: (opamp_server::Limits, opamp_server::ListenerMetrics),
    /// The certificate of the listener. `None`: it serves plain text.
    certificate: Option<Arc<ServerCertificate>>,
    readiness: Readiness,
    /// Cancelled when a task has ended unexpectedly.
    failure: CancellationToken,
    /// Tasks that run until the process ends.
    background: Vec<OperatorTask>,
    /// The controllers and the election. They stop in this order, so that no two replicas lead at the same time.
    leader_tasks: [OperatorTask; 2],
}

impl Operator {
    async fn start(settings: OperatorSettings, failure: CancellationToken) -> anyhow::Result<Self> {
        let mut registry = Registry::default();
        let certificate: Arc<ServerCertificate> = Arc::default();
        let (serving, fleet_watcher) = ServingParts::new(&settings, &mut registry, Arc::clone(&certificate))?;
        let server = (settings.server_limits()?, opamp_server::ListenerMetrics::register(&mut registry));
        let metrics = registry.sub_registry_with_prefix(PREFIX);
        settings.register_metrics(metrics);
        let messages = custom_messages::start(&settings, &serving, &certificate, metrics).await?;
        let (client, namespace, holder) = (&settings.client, &settings.namespace, &settings.holder);
        let (election, leading) = Election::new(client.clone(), namespace, holder.clone(), metrics);
        let context = Arc::new(serving.controllers(&settings, metrics));
        let readiness = Readiness::default();
        ["agents", "fleets", "credentials", "listener"].into_iter().for_each(|part| readiness.mark_missing(part));
        let trust = serving.trust.clone();
        let revocations = Box::new(move || trust.snapshot().revocation_list_pem());
        let pages = AdminPages { readiness: readiness.clone(), registry, revocations };
        admin::start(settings.arguments.admin_listen, pages).await?;
        let page = ui::start(&settings, &serving).await?;
        let routes = Arc::clone(&serving.table).router().merge(messages).merge(page);
        let address = replicas::start(&settings, &serving.replica_certificate, routes).await?;
        crd_check::check_installed(&settings.client).await?;

        let mut background = serving.start(&settings, fleet_watcher, &failure);
        let certificate = settings.tls_secret().map(|secret| {
            readiness.mark_missing("certificate");
            let watcher = ListenerCertificate::new(secret, Arc::clone(&certificate), server.1.clone());
            let run = watcher.run(settings.watches.clone());
            background.push(OperatorTask::start_future("certificate of the listener", &failure, run));
            certificate
        });
        if settings.scope == Scope::All {
            let others = leases::warn_of_others(client.clone(), namespace.clone());
            background.push(OperatorTask::start_future("search for other operators", &failure, others));
        }
        let lease = ReplicaLease::new(client.clone(), namespace, holder.clone()).with_address(address);
        background.push(OperatorTask::start("heartbeat", &failure, |stop| lease.run(stop)));
        let agents = serving.agents.clone();
        let election = OperatorTask::start("election", &failure, async |stop| {
            // A long list can take a minute. Meanwhile, a replica that has it must be free to lead.
            if stop.run_until_cancelled(async move { agents.synced().await }).await.is_some() {
                election.run(stop).await;
            }
        });
        let controllers = OperatorTask::start_future("controllers", &failure, controllers::run(context, leading));
        let leader_tasks = [controllers, election];
        Ok(Self { settings, serving, server, certificate, readiness, failure, background, leader_tasks })
    }

    /// Serves agents until `stop` is cancelled by a signal or because a task has failed.
    async fn serve(self, stop: &CancellationToken) -> anyhow::Result<()> {
        let bound = stop.run_until_cancelled(self.bind()).await.transpose();
        if let Ok(Some(server)) = &bound {
            let (address, path) = (server.local_address(), &self.settings.arguments.path);
            let namespaces = &self.settings.scope;
            if self.certificate.is_some() {
                tracing::info!(%address, path, %namespaces, "serving agents with TLS");
            } else {
                tracing::warn!(%address, path, %namespaces, "serving agents without TLS because of --plaintext");
            }
            stop.cancelled().await;
        }
        let has_failed = self.failure.is_cancelled();
        let (server, result) = bound.map_or_else(|error| (None, Err(error)), |server| (server, Ok(())));
        self.end(server).await;
        result?;
        ensure!(!has_failed, "an internal task of the operator has failed; see the log");
        Ok(())
    }

    /// Opens the listener after the Agent objects, the fleets and the credentials are loaded. Otherwise agents could be
    /// offered less than before, and a revoked or superseded certificate would be accepted.
    async fn bind(&self) -> anyhow::Result<Server> {
        let ServingParts { agents, fleet_cache, trust, certificates, authenticator, bridge, .. } = &self.serving;
        agents.synced().await;
        self.readiness.mark_available("agents");
        // The senders live as long as the process, so waiting cannot fail.
        let _ = fleet_cache.synced().wait_for(|synced| *synced).await;
        self.readiness.mark_available("fleets");
        let _ = authenticator.synced().wait_for(|synced| *synced).await;
        trust.wait_until_synced().await;
        certificates.wait_until_synced().await;
        self.readiness.mark_available("credentials");
        let tls = match &self.certificate {
            Some(certificate) => {
                certificate.available().await;
                self.readiness.mark_available("certificate");
                let clients: Arc<dyn ClientCertificates> = authenticator.clone();
                Some(ListenerTls::new(Arc::clone(certificate), Some(clients))?)
            }
            None => None,
        };
        let (endpoint, (limits, metrics)) = (self.settings.endpoint(tls), self.server.clone());
        let server = Server::bind(endpoint, limits, bridge.clone(), metrics)?;
        self.readiness.mark_available("listener");
        Ok(server)
    }

    async fn end(self, server: Option<Server>) {
        tracing::info!("stopping");
        let deadline = Instant::now() + DRAIN_TIMEOUT + FLUSH_TIMEOUT;
        self.readiness.mark_missing("the operator is stopping");
        let Self { settings, serving, background, leader_tasks, .. } = self;
        let hand_over = async {
            for task in leader_tasks {
                task.stop().await;
            }
        };
        // The agents are served until their connections are closed, one after the other.
        let close = async {
            if let Some(server) = server {
                let drained = server.drain(DRAIN_TIMEOUT).await;
                tracing::info!(?drained, "closed all connections");
            }
        };
        tokio::join!(hand_over, close);
        // The status is written before this replica deletes its own Lease. Without the Lease, the leader treats the
        // agents of this replica as gone.
        let write_status = serving.writer.flush(Instant::now() + FLUSH_TIMEOUT);
        let (left, ()) = tokio::join!(write_status, serving.hand_over_facts(&settings.holder, deadline));
        if left > 0 {
            tracing::warn!(agents = left, "could not write the status of some agents in time");
        }
        futures::future::join_all(background.into_iter().map(OperatorTask::stop)).await;
        tracing::info!("stopped");
    }
}

/// The parts that serve agents. Every replica runs them.
struct ServingParts {
    agents: AgentCache,
    fleet_cache: Arc<FleetCache>,
    writer: StatusWriter,
    effective_configs: effective_configs::Store,
    trust: TrustStore,
    certificates: CertificateCache,
    authenticator: Arc<Authenticator>,
    bridge: Arc<Bridge>,
    replicas: SharedLiveness,
    replica_certificate: ReplicaCertificate,
    replica_client: ReplicaClient,
    changed_agents: Arc<ChangedAgents>,
    table: Arc<AgentTable>,
    leader: watch::Sender<Option<Leader>>,
    reported_until: watch::Sender<Option<Instant>>,
}

impl ServingParts {
    /// Creates the parts. They are empty until [`Self::start`] is called.
    fn new(
        settings: &OperatorSettings,
        registry: &mut Registry,
        listener: Arc<ServerCertificate>,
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
        let dependencies = bridge::BridgeDependencies {
            changed_agents: Arc::clone(&changed_agents),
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
            replica_client: ReplicaClient::new(&replica_certificate)?,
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
        let now = Instant::now();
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
            metrics: controller_metrics,
        }
    }
}
