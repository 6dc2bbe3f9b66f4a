//! A connection, and the signals that other tasks send to it.

use std::{
    any::Any,
    fmt,
    future::poll_fn,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
};

use futures::task::AtomicWaker;
use opamp::{session::ConnectionId, shares::ShareKey};

/// The transport of a connection. Its text is a label of the metrics.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum ConnectionTransport {
    /// A WebSocket.
    WebSocket,
    /// A single HTTP request.
    Http,
}

impl fmt::Display for ConnectionTransport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::WebSocket => "WebSocket",
            Self::Http => "HTTP",
        })
    }
}

/// The result of [`super::Agents::authenticate`]. The server stores it in the [`Connection`] without knowing its type.
pub trait AuthenticatedClient: Any + fmt::Debug + Send + Sync {
    /// Returns the key under which the connections of this client count towards the server's limits.
    fn share_key(&self, address: IpAddr) -> ShareKey;
}

/// One WebSocket, or one HTTP request.
///
/// Any task may call the methods. They set a flag and wake the task of the connection, without a channel.
/// Several calls before the task reacts have the effect of one call. For an HTTP request they have no effect.
#[derive(Debug)]
pub struct Connection {
    /// The ID, unique in this process.
    pub id: ConnectionId,
    /// The transport.
    pub transport: ConnectionTransport,
    client: Arc<dyn AuthenticatedClient>,
    /// The key under which the client counts towards limits that clients share.
    pub share: ShareKey,
    /// The client's address, or that of a proxy or a NAT gateway.
    pub remote: SocketAddr,
    /// The task that handles the three signals below.
    task: AtomicWaker,
    wake: AtomicBool,
    ping: AtomicBool,
    close: OnceLock<CloseReason>,
}

impl Connection {
    /// Creates a connection that no task serves yet.
    #[must_use]
    pub fn new(
        id: ConnectionId,
        transport: ConnectionTransport,
        client: Arc<dyn AuthenticatedClient>,
        remote: SocketAddr,
    ) -> Self {
        let (task, wake, ping, close) = Default::default();
        let share = client.share_key(remote.ip());
        Self { id, transport, client, share, remote, task, wake, ping, close }
    }

    /// Returns the client that [`super::Agents::authenticate`] returned. `None` if it has another type.
    pub fn client<C: AuthenticatedClient>(&self) -> Option<Arc<C>> {
        (Arc::clone(&self.client) as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    /// Makes the server call [`super::Agents::pending_messages`] soon.
    pub fn wake(&self) {
        self.wake.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Sends a ping. The server passes the answer to [`super::Agents::pong`] (AMB-14).
    pub fn ping(&self) {
        self.ping.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Closes the connection after the queued messages. The peer has [`super::Limits::close_timeout`] to read them. The
    /// reason of the first call applies.
    pub fn close(&self, reason: CloseReason) {
        self.close.get_or_init(|| reason);
        self.task.wake();
    }

    /// Waits until a call to [`Self::wake`], [`Self::ping`] or [`Self::close`] is pending.
    pub(super) async fn signalled(&self) {
        poll_fn(|context| {
            self.task.register(context.waker());
            let is_signalled = self.is_woken() || self.ping.load(Ordering::Acquire) || self.close_reason().is_some();
            if is_signalled { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns whether a call to [`Self::wake`] is pending.
    pub(super) fn is_woken(&self) -> bool {
        self.wake.load(Ordering::Acquire)
    }

    /// Waits for a call to [`Self::close`].
    pub(super) async fn closed(&self) -> CloseReason {
        poll_fn(|context| {
            self.task.register(context.waker());
            self.close_reason().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns whether [`Self::wake`] was called since the last check. The server uses this method, and so do tests
    /// without a server.
    pub fn take_wake(&self) -> bool {
        self.wake.swap(false, Ordering::AcqRel)
    }

    /// Returns whether [`Self::ping`] was called since the last check.
    pub fn take_ping(&self) -> bool {
        self.ping.swap(false, Ordering::AcqRel)
    }

    /// Returns the reason of [`Self::close`], if it was called.
    pub fn close_reason(&self) -> Option<CloseReason> {
        self.close.get().copied()
    }
}

/// Why the server closes a WebSocket. The Close frame contains the code and the text (CONN-05).
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum CloseReason {
    /// The server shuts down. The agent should reconnect immediately, to another replica.
    Draining,
    /// Another connection reports for the same agents, and this one did not answer a ping (AMB-14).
    Superseded,
    /// The credential or the agent was revoked during the connection (CON-14, AMB-43).
    Revoked,
    /// The peer was silent for too long and did not answer a ping.
    PingTimeout,
    /// No agent reported in time after the upgrade.
    NeverReported,
    /// The peer started a message and did not finish it in time.
    MessageTimeout,
    /// The peer does not read what the server sends.
    WriteTimeout,
    /// The frames violate RFC 6455.
    ProtocolError,
    /// A message exceeds the size limit (AMB-22).
    TooLarge,
    /// The client has used up its share of the memory.
    OverBudget,
    /// Too many messages violate the protocol (AMB-19).
    MalformedMessages,
}

impl CloseReason {
    /// Returns the status code of RFC 6455 §7.4.1, the label for the metric, and the text for the peer. The text has
    /// at most 123 bytes, so that it fits into a control frame.
    #[must_use]
    pub fn description(self) -> (u16, &'static str, &'static str) {
        match self {
            Self::Draining => (1001, "draining", "this replica is shutting down, please reconnect"),
            Self::Superseded => (1008, "superseded", "another connection uses this instance_uid"),
            Self::Revoked => (1008, "revoked", "the credential has expired, or it or the agent has been revoked"),
            Self::PingTimeout => (1011, "ping_timeout", "no answer to a ping"),
            Self::NeverReported => (1008, "never_reported", "no AgentToServer arrived in time"),
            Self::MessageTimeout => (1008, "message_timeout", "a message was not completed in time"),
            Self::WriteTimeout => (1011, "write_timeout", "the client did not read in time"),
            Self::ProtocolError => (1002, "protocol_error", "the frames violate RFC 6455"),
            Self::TooLarge => (1009, "too_large", "the message exceeds the size limit"),
            Self::OverBudget => (1013, "over_budget", "this client has used up its share of the server's memory"),
            Self::MalformedMessages => (1008, "violations", "too many malformed messages"),
        }
    }
}
