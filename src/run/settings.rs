//! The settings from the command line and the environment, as each part needs them.

use std::{env, fs, time::Duration};

use anyhow::{Context as _, anyhow, ensure};
use kube::{Api, Client, Config};
use opamp_operator_api::{ObjectKey, secrets::SERVER_SECRET_NAME};
use opamp_operator_core::{fleets::Policy, revisions::revision::SecretContent};
use opamp_server::{CertificateHeader, Endpoint, ListenerTls, Proxies, ProxyProtocol, raise_descriptor_limit};
use prometheus_client::{metrics::gauge::ConstGauge, registry::Registry};

use super::memory::{ReplicaMemory, container_limit};
use crate::{
    agents::writer::{WriterLimits, object_limit::ObjectLimits},
    bridge,
    certificates::server_names::server_names,
    command_line::{RunArguments, replica_name},
    controllers::namespace_check::forbidden_namespaces,
    kubernetes::{RateLimits, Scope, WatchClient, client_without_retry, leases::HolderIdentity},
    prometheus::Prometheus,
};

/// The validated settings of the operator, and its connection to the API server.
pub struct OperatorSettings {
    /// The command line.
    pub arguments: RunArguments,
    /// The client for requests. It does not retry on its own.
    pub client: Client,
    /// The client for watches.
    pub watches: WatchClient,
    /// The operator's own namespace.
    pub namespace: String,
    /// The namespaces that the operator serves.
    pub scope: Scope,
    /// The number of namespaces in `--namespaces` that the operator may not read.
    pub skipped_namespaces: usize,
    /// This replica and its incarnation.
    pub holder: HolderIdentity,
    /// The memory of this replica.
    pub memory: ReplicaMemory,
}

impl OperatorSettings {
    /// Reads the settings from the command line. Missing ones come from the environment.
    pub(super) async fn load(arguments: RunArguments) -> anyhow::Result<Self> {
        // The error text is dropped because it quotes the file, which contains credentials.
        let config = Config::infer().await.map_err(|_| match environment_variable("KUBECONFIG") {
            Some(path) => anyhow!("cannot find a cluster: KUBECONFIG={path} is not a valid kubeconfig"),
            None => anyhow!(
                "cannot find a cluster: ~/.kube/config is missing or invalid, and this is not a pod with a service account"
            ),
        })?;
        let namespace = arguments
            .namespace
            .clone()
            .or_else(|| environment_variable("POD_NAMESPACE"))
            .unwrap_or_else(|| config.default_namespace.clone());
        let replica = arguments
            .replica_name
            .clone()
            .or_else(|| environment_variable("POD_NAME"))
            .or_else(host_name)
            .unwrap_or_default();
        ensure!(
            replica_name(&replica).is_ok(),
            "the replica name {replica:?} is not valid in the name of a Lease; set another one with --replica-name"
        );
        let client = client_without_retry(&config).context("cannot create a client for the API server")?;
        let memory_limit = arguments.limits.memory_limit.unwrap_or_else(container_limit);
        let memory = ReplicaMemory::of(memory_limit);
        tracing::info!(memory_limit, budget = memory.budget.limit(), "tenants and agents share half of the memory");
        let watches =
            WatchClient::new(&config, memory.budget.clone(), &replica).context("cannot create a client for watches")?;
        let forbidden = forbidden_namespaces(&client, &arguments.namespaces, &namespace).await;
        let scope = Scope::new(arguments.namespaces.clone(), &namespace).without(&forbidden);
        for namespace in &forbidden {
            tracing::error!(
                namespace,
                "skipping a namespace that the operator may not read; restore its Role and RoleBinding and restart the operator, or remove it from the chart value watchNamespaces (--namespaces)"
            );
        }
        let holder = HolderIdentity::generate(&replica);
        Ok(Self { arguments, client, watches, namespace, scope, skipped_namespaces: forbidden.len(), holder, memory })
    }

    /// Registers the metrics about the access to the API server, and about memory.
    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let skipped = ConstGauge::new(self.skipped_namespaces as u64);
        registry.register("skipped_namespaces", "Namespaces that the operator could not read at its start", skipped);
        self.watches.register_metrics(registry);
        registry.register_collector(Box::new(self.memory.clone()));
    }

    /// Returns the rules that apply to all fleets.
    pub(super) fn policy(&self) -> Policy {
        let over_loopback = self.arguments.listen.ip().is_loopback();
        let secrets = if !self.arguments.plaintext || over_loopback || self.arguments.plaintext_secrets {
            SecretContent::Offered
        } else {
            SecretContent::Withheld
        };
        Policy {
            anonymous: self.arguments.anonymous_namespaces.iter().cloned().collect(),
            secrets,
            unserved_namespace: (!self.arguments.serve_own_namespace).then(|| self.namespace.clone()),
            issuers: self.arguments.allowed_issuers.iter().cloned().collect(),
        }
    }

    /// Returns the client for the queries of fleets, if there is a Prometheus.
    pub(super) fn prometheus(&self) -> Option<Prometheus> {
        let secrets = Api::namespaced(self.client.clone(), &self.namespace);
        let secret = self.arguments.prometheus_secret.clone().map(|name| (secrets, name));
        Some(Prometheus::new(self.arguments.prometheus_url.clone()?, secret))
    }

    /// Returns the Secret with the certificate of the listener, or `None` if agents are served in plain text.
    pub(super) fn tls_secret(&self) -> Option<ObjectKey> {
        if self.arguments.plaintext {
            return None;
        }
        let given = self.arguments.tls_secret.clone();
        Some(given.unwrap_or_else(|| ObjectKey::new(&*self.namespace, SERVER_SECRET_NAME)))
    }

    /// Returns the names for the server's certificate. Returns `None` if a user provides the certificate, or if the
    /// listener serves plain text.
    pub(super) fn server_names(&self) -> Option<Vec<String>> {
        let issues_certificate = !self.arguments.plaintext && self.arguments.tls_secret.is_none();
        issues_certificate.then(|| server_names(&self.arguments.server_names, &self.namespace))
    }

    /// Returns the endpoint at which agents are served.
    pub(super) fn endpoint(&self, tls: Option<ListenerTls>) -> Endpoint {
        let (arguments, given) = (&self.arguments, &self.arguments.proxies);
        let proxies = Proxies {
            trusted: given.trusted_proxies.clone(),
            protocol: if given.proxy_protocol { ProxyProtocol::Required } else { ProxyProtocol::Disabled },
            certificate_header: if given.client_certificate_header {
                CertificateHeader::Trusted
            } else {
                CertificateHeader::Ignored
            },
        };
        Endpoint { address: arguments.listen, path: arguments.path.clone(), tls, proxies }
    }

    /// Returns the limits of the listener, reduced to what the process's limit of open files allows.
    pub(super) fn server_limits(&self) -> anyhow::Result<opamp_server::Limits> {
        let given = &self.arguments.limits;
        let limits = opamp_server::Limits {
            connections: given.max_connections,
            handshakes_per_second: rate(given.handshake_rate),
            handshake_queue: given.handshake_queue,
            unreported: given.max_silent_connections,
            message_bytes: given.max_message_size,
            memory: self.memory.budget.clone(),
            unauthenticated: self.memory.unauthenticated_connections,
            messages_per_second: rate(given.message_rate),
            message_burst: rate(given.message_burst),
            drains_per_second: rate(given.drain_rate),
            ..opamp_server::Limits::default()
        };
        let descriptors = raise_descriptor_limit().context("cannot raise the limit of open files")?;
        Ok(limits.within_descriptors(descriptors))
    }

    /// Returns the limits of the status writer.
    pub(super) fn writer_limits(&self) -> WriterLimits {
        let given = &self.arguments.limits;
        WriterLimits {
            budget: RateLimits { per_second: rate(given.write_rate), burst: rate(given.write_burst) },
            in_flight: given.max_writes_in_flight,
            objects: ObjectLimits { agents: given.max_agents, unmatched: given.max_unmatched_agents },
        }
    }

    /// Returns the settings of the bridge.
    pub(super) fn bridge(&self) -> bridge::BridgeSettings {
        let given = &self.arguments.limits;
        bridge::BridgeSettings {
            own_namespace: self.namespace.clone(),
            owner: self.holder.clone(),
            max_pending: given.max_pending_agents,
            // One session for each connection, and as many for agents that have just disconnected.
            max_sessions: given.max_connections.saturating_mul(2),
            memory: self.memory.budget.clone(),
            http_silence: Duration::from_secs(given.http_silence_seconds as u64),
        }
    }
}

/// Returns an environment variable. An empty one is treated as not set, as for all flags.
fn environment_variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn rate(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn host_name() -> Option<String> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty())
}
