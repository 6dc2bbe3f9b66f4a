//! Tests of the listener within one process. Scripted clients use streams in memory, and the clock advances
//! automatically when all tasks wait.

mod authentication;
mod authorities;
pub(super) mod client;
mod connection_limits;
mod drain;
mod hostile;
mod http;
mod proxies;
mod tls;
mod tls_buffers;
mod websocket;

use std::{
    future::{pending, ready},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ::http::HeaderMap;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use opamp::{InstanceUid, memory::MemoryBudget, session::Outbound, shares::ShareKey, time::Now, violation::Violation};
use parking_lot::Mutex;
use tokio::{
    io::{DuplexStream, duplex},
    sync::mpsc,
};

use self::client::Client;
use super::{
    Agents, AuthenticatedClient, Connection, ConnectionAction, ConnectionRefusal, Endpoint, Exchange, Limits,
    ListenerMetrics, Peer, Proxies, accept::serve, listener_state::ListenerState,
};
use crate::message_buffer::MessageBuffer;

const UID: &str = "0190a0b0-c0d0-7000-8000-00000000abcd";

/// A recorded call to [`Agents`].
#[derive(Debug)]
enum AgentsCall {
    Received(Arc<Connection>, Bytes),
    Violated(&'static str),
    Due,
    Pong,
    Closed,
}

/// The only client of [`Echo`].
#[derive(Debug)]
pub(super) struct Anonymous;

impl AuthenticatedClient for Anonymous {
    fn share_key(&self, address: IpAddr) -> ShareKey {
        ShareKey::of(&address.to_string(), None)
    }
}

/// An implementation of [`Agents`] that answers `hello` with `re: hello` and a shared tail.
struct Echo {
    seen: mpsc::UnboundedSender<AgentsCall>,
    tail: Mutex<Option<Bytes>>,
    /// The peer and the headers of each authentication.
    asked: Mutex<Vec<(Peer, HeaderMap)>>,
}

impl Echo {
    fn new(seen: mpsc::UnboundedSender<AgentsCall>) -> Self {
        Self { seen, tail: Mutex::default(), asked: Mutex::default() }
    }

    fn record(&self, seen: AgentsCall) {
        // The test may have dropped the receiver.
        let _ = self.seen.send(seen);
    }

    fn exchange(&self, text: &[u8]) -> Exchange {
        let outbound =
            Outbound { head: Bytes::copy_from_slice(text), tail: self.tail.lock().iter().cloned().collect() };
        Exchange { send: vec![outbound], ..Exchange::default() }
    }
}

impl Agents for Echo {
    fn authenticate<'a>(
        &'a self,
        request: &'a ::http::request::Parts,
        peer: &'a Peer,
    ) -> BoxFuture<'a, Result<Arc<dyn AuthenticatedClient>, ConnectionRefusal>> {
        self.asked.lock().push((peer.clone(), request.headers.clone()));
        let credential = request.headers.get("authorization").map(|value| value.to_str().unwrap());
        let refusal = match credential {
            None => return ready(Ok(Arc::new(Anonymous) as _)).boxed(),
            Some("Bearer slow") => return pending().boxed(),
            Some("Bearer guessed") => ConnectionRefusal::TooManyFailures { retry_after: Duration::from_millis(89_001) },
            Some("Bearer away") => ConnectionRefusal::Unavailable { message: "the API server is away" },
            Some(_) => {
                let challenge = "Bearer realm=\"opamp\"";
                ConnectionRefusal::Unauthorized { challenge, message: "no credential is known" }
            }
        };
        ready(Err(refusal)).boxed()
    }

    fn heartbeat(&self, _: &Connection, payload: &[u8], _: Now) -> Option<InstanceUid> {
        InstanceUid::from_name(UID).filter(|_| payload == b"heartbeat")
    }

    fn receive(&self, connection: &Arc<Connection>, payload: Bytes, now: Now) -> Exchange {
        self.record(AgentsCall::Received(Arc::clone(connection), payload.clone()));
        if payload.starts_with(b"undecodable") {
            let violation = Violation::Undecodable { detail: "a test".into() };
            return Exchange { violation: Some(violation), ..self.exchange(b"BAD_REQUEST") };
        }
        let reply = match self.heartbeat(connection, &payload, now) {
            Some(uid) => [&[0x0a, 16], &uid.as_bytes()[..]].concat(),
            None => [b"re: ", &payload[..payload.len().min(100)]].concat(),
        };
        Exchange { instance_uid: InstanceUid::from_name(UID), ..self.exchange(&reply) }
    }

    fn reject_message(&self, _: &Arc<Connection>, violation: &Violation, _: Now) -> Exchange {
        self.record(AgentsCall::Violated(violation.rule()));
        self.exchange(b"BAD_REQUEST")
    }

    fn pending_messages(&self, _: &Arc<Connection>, _: Now) -> Exchange {
        self.record(AgentsCall::Due);
        self.exchange(b"push")
    }

    fn pong(&self, _: &Arc<Connection>, _: Now) -> Exchange {
        self.record(AgentsCall::Pong);
        Exchange { then: ConnectionAction::Continue, ..Exchange::default() }
    }

    fn connection_closed(&self, _: &Arc<Connection>, _: Now) {
        self.record(AgentsCall::Closed);
    }
}

/// A listener without a socket.
pub(super) struct Harness {
    pub(super) shared: Arc<ListenerState>,
    agents: Arc<Echo>,
    seen: mpsc::UnboundedReceiver<AgentsCall>,
}

impl Harness {
    pub(super) fn new(limits: Limits) -> Self {
        Self::with_endpoint(endpoint(), limits)
    }

    /// Creates a listener with this endpoint.
    fn with_endpoint(endpoint: Endpoint, limits: Limits) -> Self {
        let (sender, seen) = mpsc::unbounded_channel();
        let agents = Arc::new(Echo::new(sender));
        let shared =
            ListenerState::new(endpoint, limits, Arc::clone(&agents) as Arc<dyn Agents>, ListenerMetrics::default());
        Self { shared: Arc::new(shared), agents, seen }
    }

    /// Opens a connection and returns its client.
    async fn dial(&self) -> Client<DuplexStream> {
        Client::new(self.connect(peer().address).await)
    }

    /// Opens a connection from `remote` and returns the client's end.
    async fn connect(&self, remote: SocketAddr) -> DuplexStream {
        let (ours, theirs) = duplex(64 << 10);
        let slot = self.shared.limiter.slot();
        self.shared.tasks.spawn(serve(theirs, remote, slot, Arc::clone(&self.shared)));
        // The listener does the same after each accept.
        tokio::task::yield_now().await;
        ours
    }

    /// Returns the authentications since the last call.
    fn take_authentications(&self) -> Vec<(Peer, HeaderMap)> {
        std::mem::take(&mut self.agents.asked.lock())
    }

    /// Waits until all connections have ended. The clock advances in the meantime.
    async fn emptied_in_time(&self) {
        while !self.shared.tasks.is_empty() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until all connections have ended, without advancing the clock.
    async fn all_closed(&self) {
        while !self.shared.tasks.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    /// Opens a WebSocket that has not reported.
    async fn open(&self) -> Client<DuplexStream> {
        let mut client = self.dial().await;
        client.upgrade().await;
        client
    }

    /// Opens a WebSocket that has reported, and returns the client and its connection.
    async fn reported(&mut self) -> (Client<DuplexStream>, Arc<Connection>) {
        let mut client = self.open().await;
        client.send(b"report").await;
        assert!(client.message().await.starts_with(b"re: report"));
        let Some(AgentsCall::Received(connection, _)) = self.seen.recv().await else { panic!("received comes first") };
        (client, connection)
    }

    async fn next(&mut self) -> AgentsCall {
        self.seen.recv().await.unwrap()
    }
}

/// Returns a plain-text endpoint at any free local port.
pub(super) fn endpoint() -> Endpoint {
    let address = ([127, 0, 0, 1], 0).into();
    Endpoint { address, path: "/v1/opamp".into(), tls: None, proxies: Proxies::default() }
}

/// Returns a sample peer.
pub(super) fn peer() -> Peer {
    Peer { address: ([192, 0, 2, 1], 40_000).into(), certificates: None }
}

/// Returns how much the clock has advanced since then.
fn passed(since: tokio::time::Instant) -> Duration {
    since.elapsed()
}

/// Returns an empty message whose client has no limit.
pub(super) fn buffer(limit: usize) -> MessageBuffer {
    MessageBuffer::new(&MemoryBudget::unlimited().account(ShareKey::default()), limit)
}
