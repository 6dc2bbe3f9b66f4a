//! State that all connections of a listener share.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use http::request::Parts;
use opamp::{session::ConnectionId, time::Rate};
use rand::RngExt;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::task::TaskTracker;

use super::{
    agents::{Agents, ConnectionRefusal},
    connection::{AuthenticatedClient, Connection, ConnectionTransport},
    connection_limiter::ConnectionLimiter,
    drain::Drain,
    endpoint::Endpoint,
    limits::Limits,
    message_memory::{MessageBuffer, MessageMemory},
    metrics::{ListenerMetrics, Traffic},
    peer::Peer,
    proxies::Proxies,
    tls::ListenerTls,
};

/// Maximum number of large bodies that are compressed or decompressed at the same time: the tables of one encoder need
/// 270 kB.
const MAX_COMPRESSIONS: usize = 8;

/// The configuration and the shared state of one listener.
pub struct ListenerState {
    pub limits: Limits,
    /// The rate of the messages of one connection.
    pub message_rate: Rate,
    /// The URL path that serves OpAMP, without a trailing slash.
    pub path: String,
    pub tls: Option<ListenerTls>,
    pub proxies: Proxies,
    pub agents: Arc<dyn Agents>,
    pub metrics: ListenerMetrics,
    pub limiter: ConnectionLimiter,
    pub drain: Drain,
    /// The memory for large messages.
    pub message_memory: Arc<MessageMemory>,
    /// Limits how many large bodies are compressed or decompressed at the same time.
    pub compression_permits: Semaphore,
    pub websocket_traffic: Traffic,
    pub http_traffic: Traffic,
    pub tasks: TaskTracker,
    next_connection_id: AtomicU64,
}

impl ListenerState {
    pub fn new(endpoint: Endpoint, limits: Limits, agents: Arc<dyn Agents>, metrics: ListenerMetrics) -> Self {
        let Endpoint { address: _, path, tls, proxies } = endpoint;
        Self {
            path: path.trim_end_matches('/').to_owned(),
            message_rate: Rate::per_second(limits.messages_per_second, limits.message_burst),
            tls,
            proxies,
            agents,
            limiter: ConnectionLimiter::new(&limits),
            drain: Drain::new(limits.drains_per_second),
            // Must have space for the largest message together with its compressed form.
            message_memory: Arc::new(MessageMemory::new(
                limits.unfinished_bytes.max(limits.message_bytes.saturating_mul(2)),
            )),
            compression_permits: Semaphore::new(MAX_COMPRESSIONS),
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
        Arc::new(Connection::new(id, transport, client, peer.address, peer.protection))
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

    /// Creates an empty message that takes its memory from [`Self::message_memory`].
    pub fn new_message(&self) -> MessageBuffer {
        MessageBuffer::new(&self.message_memory, self.limits.message_bytes)
    }

    /// Returns the value of `Retry-After` in whole seconds, with random jitter (THR-05).
    pub fn retry_after(&self) -> u64 {
        let jitter = rand::rng().random_range(Duration::ZERO..=self.limits.retry_jitter);
        (self.limits.retry_after + jitter).as_millis().div_ceil(1_000).try_into().unwrap_or(u64::MAX)
    }
}
