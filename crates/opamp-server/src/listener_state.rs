//! State that all connections of a listener share.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use http::request::Parts;
use opamp::{memory::MemoryAccount, session::ConnectionId, shares::ShareKey, time::Rate};
use rand::RngExt;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use super::{
    agents::{Agents, ConnectionRefusal},
    connection::{AuthenticatedClient, Connection, ConnectionTransport},
    connection_limiter::ConnectionLimiter,
    drain::Drain,
    endpoint::Endpoint,
    limits::Limits,
    metrics::{ListenerMetrics, Traffic},
    peer::Peer,
    proxies::Proxies,
    tls::ListenerTls,
};
use crate::work::{Concurrency, FairQueue};

/// How many bodies are compressed or decompressed at the same time. The tables of one encoder need 270 kB.
const COMPRESSION_CONCURRENCY: Concurrency = Concurrency { client: 1, namespace: 2, total: 8 };

/// How many messages are processed at the same time. A turn needs memory that no client pays for: up to 20 MiB for a
/// decoded message, and as much for a parsed configuration.
const MESSAGE_CONCURRENCY: Concurrency = Concurrency { client: 1, namespace: 2, total: 4 };

/// The configuration and the shared state of one listener.
pub struct ListenerState {
    pub limits: Limits,
    /// The rate of the messages of one connection.
    pub message_rate: Rate,
    pub router: axum::Router,
    pub tls: Option<ListenerTls>,
    pub proxies: Proxies,
    pub agents: Arc<dyn Agents>,
    pub metrics: ListenerMetrics,
    pub limiter: ConnectionLimiter,
    pub drain: Drain,
    /// The turns in which clients have their messages processed.
    pub turns: FairQueue,
    /// The turns in which clients have their bodies compressed or decompressed.
    pub compressions: FairQueue,
    pub websocket_traffic: Traffic,
    pub http_traffic: Traffic,
    pub tasks: TaskTracker,
    next_connection_id: AtomicU64,
}

impl ListenerState {
    pub fn new(endpoint: Endpoint, limits: Limits, agents: Arc<dyn Agents>, metrics: ListenerMetrics) -> Self {
        let Endpoint { address: _, path, tls, proxies } = endpoint;
        Self {
            router: crate::http::router(&path),
            message_rate: Rate::per_second(limits.messages_per_second, limits.message_burst),
            tls,
            proxies,
            agents,
            limiter: ConnectionLimiter::new(&limits),
            drain: Drain::new(limits.drains_per_second),
            turns: FairQueue::new(MESSAGE_CONCURRENCY),
            compressions: FairQueue::new(COMPRESSION_CONCURRENCY),
            websocket_traffic: metrics.traffic(ConnectionTransport::WebSocket),
            http_traffic: metrics.traffic(ConnectionTransport::Http),
            metrics,
            tasks: TaskTracker::new(),
            next_connection_id: AtomicU64::new(0),
            limits,
        }
    }

    /// Creates a connection with a unique ID.
    pub fn connection(
        &self,
        transport: ConnectionTransport,
        client: Arc<dyn AuthenticatedClient>,
        peer: &Peer,
    ) -> Arc<Connection> {
        let id = ConnectionId::new(self.next_connection_id.fetch_add(1, Ordering::Relaxed));
        Arc::new(Connection::new(id, transport, client, peer.address))
    }

    /// Authenticates a request within [`Limits::authentication_timeout`] (AUTH-02).
    pub async fn authenticate(
        &self,
        request: &Parts,
        peer: &Peer,
    ) -> Result<Arc<dyn AuthenticatedClient>, ConnectionRefusal> {
        timeout(self.limits.authentication_timeout, self.agents.authenticate(request, peer))
            .await
            .unwrap_or(Err(ConnectionRefusal::Unavailable { message: "authentication timed out" }))
    }

    /// Returns the account that pays for the memory of a client.
    pub fn account(&self, client: ShareKey) -> MemoryAccount {
        self.limits.memory.account(client)
    }

    /// Returns the value of `Retry-After` in whole seconds, with random jitter (THR-05).
    pub fn retry_after(&self) -> u64 {
        let jitter = rand::rng().random_range(Duration::ZERO..=self.limits.retry_jitter);
        (self.limits.retry_after + jitter).as_millis().div_ceil(1_000).try_into().unwrap_or(u64::MAX)
    }
}
