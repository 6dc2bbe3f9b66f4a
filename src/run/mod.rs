//! `opamp-operator run`: starts all parts in order, waits for a signal, and stops them in order.

mod admin;
mod crd_check;
mod custom_messages;
mod http_server;
mod listener_certificate;
mod memory;
mod parts;
mod replicas;
mod settings;
mod task;
mod ui;

use std::{io, sync::Arc};

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use opamp_server::{self, ClientCertificates, ListenerTls, Server, ServerCertificate};
use prometheus_client::registry::Registry;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use self::{
    admin::AdminPages,
    listener_certificate::ListenerCertificate,
    parts::{DRAIN_TIMEOUT, PREFIX},
    task::OperatorTask,
};
pub use self::{
    admin::Readiness,
    memory::ReplicaMemory,
    parts::{ReplicaParts, RunningReplica},
    settings::OperatorSettings,
};
use crate::{
    command_line::RunArguments,
    kubernetes::{Scope, leases},
    replicas::client::ReplicaClient,
};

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
    replica: RunningReplica,
    server: (opamp_server::Limits, opamp_server::ListenerMetrics),
    /// The certificate of the listener. `None`: it serves plain text.
    certificate: Option<Arc<ServerCertificate>>,
    readiness: Readiness,
    /// Cancelled when a task has ended unexpectedly.
    failure: CancellationToken,
    /// The tasks that only a process with sockets needs.
    background: Vec<OperatorTask>,
}

impl Operator {
    async fn start(settings: OperatorSettings, failure: CancellationToken) -> anyhow::Result<Self> {
        let mut registry = Registry::default();
        let certificate: Arc<ServerCertificate> = Arc::default();
        let parts = ReplicaParts::new(&settings, &mut registry, Arc::clone(&certificate), ReplicaClient::new)?;
        let serving = &parts.serving;
        let server = (settings.server_limits()?, opamp_server::ListenerMetrics::register(&mut registry));
        let metrics = registry.sub_registry_with_prefix(PREFIX);
        settings.register_metrics(metrics);
        let messages = custom_messages::start(&settings, serving, &certificate, metrics).await?;
        let readiness = Readiness::default();
        ["agents", "fleets", "credentials", "listener"].into_iter().for_each(|part| readiness.mark_missing(part));
        let trust = serving.trust.clone();
        let revocations = Box::new(move || trust.snapshot().revocation_list_pem());
        let pages = AdminPages { readiness: readiness.clone(), registry, revocations };
        admin::start(settings.arguments.admin_listen, pages).await?;
        let page = ui::start(&settings, serving).await?;
        let routes = parts.routes().merge(messages).merge(page);
        let address = replicas::start(&settings, &serving.replica_certificate, routes).await?;
        crd_check::check_installed(&settings.client).await?;

        let replica = parts.start(&settings, address, &failure);
        let mut background = Vec::new();
        let certificate = settings.tls_secret().map(|secret| {
            readiness.mark_missing("certificate");
            let watcher = ListenerCertificate::new(secret, Arc::clone(&certificate), server.1.clone());
            let run = watcher.run(settings.watches.clone());
            background.push(OperatorTask::start_future("certificate of the listener", &failure, run));
            certificate
        });
        if settings.scope == Scope::All {
            let others = leases::warn_of_others(settings.client.clone(), settings.namespace.clone());
            background.push(OperatorTask::start_future("search for other operators", &failure, others));
        }
        Ok(Self { settings, replica, server, certificate, readiness, failure, background })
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

    /// Opens the listener, as soon as the replica can serve agents.
    async fn bind(&self) -> anyhow::Result<Server> {
        self.replica.wait_until_loaded(&self.readiness).await;
        let tls = match &self.certificate {
            Some(certificate) => {
                certificate.available().await;
                self.readiness.mark_available("certificate");
                let clients: Arc<dyn ClientCertificates> = self.replica.serving.authenticator.clone();
                Some(ListenerTls::new(Arc::clone(certificate), Some(clients))?)
            }
            None => None,
        };
        let (endpoint, (limits, metrics)) = (self.settings.endpoint(tls), self.server.clone());
        let server = Server::bind(endpoint, limits, self.replica.agents(), metrics)?;
        self.readiness.mark_available("listener");
        Ok(server)
    }

    async fn end(self, server: Option<Server>) {
        tracing::info!("stopping");
        self.readiness.mark_missing("the operator is stopping");
        // The agents are served until their connections are closed, one after the other.
        let close = async {
            if let Some(server) = server {
                let drained = server.drain(DRAIN_TIMEOUT).await;
                tracing::info!(?drained, "closed all connections");
            }
        };
        self.replica.end(close).await;
        join_all(self.background.into_iter().map(OperatorTask::stop)).await;
        tracing::info!("stopped");
    }
}
