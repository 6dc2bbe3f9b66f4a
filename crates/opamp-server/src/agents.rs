//! The interface between the server and the code that manages the agents.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use opamp::{InstanceUid, session::Outbound, time::Now, violation::Violation};

use super::{
    connection::{AuthenticatedClient, CloseReason, Connection},
    peer::Peer,
};

/// Authenticates clients and handles the messages of their agents.
///
/// Methods must not block, because each runs on the task of its connection. Only [`Self::authenticate`] may wait.
///
/// Calls for one connection never overlap. Every HTTP request is a separate connection (CONN-06) with one call to
/// [`Self::receive`] and none to [`Self::connection_closed`]: the end of a request does not show whether a polling
/// agent is still alive.
pub trait Agents: Send + Sync + 'static {
    /// Authenticates a client. The server calls it before it opens a WebSocket and for every HTTP request (AUTH-02).
    ///
    /// The server drops the future after [`super::Limits::authentication_timeout`], and when the client disconnects.
    fn authenticate<'a>(
        &'a self,
        request: &'a http::request::Parts,
        peer: &'a Peer,
    ) -> BoxFuture<'a, Result<Arc<dyn AuthenticatedClient>, ConnectionRefusal>>;

    /// Handles a heartbeat that reports no changes, and returns the instance UID for the acknowledgement.
    ///
    /// Most messages are such heartbeats, so the server calls this first for each short message on a WebSocket. `None`
    /// means that the call had no effect and that [`Self::receive`] must handle the message.
    fn heartbeat(&self, connection: &Connection, payload: &[u8], now: Now) -> Option<InstanceUid>;

    /// Handles one OpAMP payload, without the WebSocket message header and after decompression. The server sends the
    /// replies in the order of the messages. Over HTTP, the first message of [`Exchange::send`] is the response.
    fn receive(&self, connection: &Arc<Connection>, payload: Bytes, now: Now) -> Exchange;

    /// Answers a message that is not an OpAMP message, such as a text message or one with a wrong header.
    fn reject_message(&self, connection: &Arc<Connection>, violation: &Violation, now: Now) -> Exchange;

    /// Returns messages that the agent did not request. The server calls it after [`Connection::wake`].
    fn pending_messages(&self, connection: &Arc<Connection>, now: Now) -> Exchange;

    /// Handles the answer to a ping that [`Connection::ping`] requested (AMB-14). The server does not report answers to
    /// its keep-alive pings or unsolicited pongs.
    fn pong(&self, connection: &Arc<Connection>, now: Now) -> Exchange;

    /// Handles the end of a WebSocket. The server calls it exactly once, whatever the cause is.
    fn connection_closed(&self, connection: &Arc<Connection>, now: Now);
}

/// What the server does with a connection after an event.
#[derive(Debug, Default)]
#[must_use]
pub struct Exchange {
    /// Messages to send on this connection, in this order.
    pub send: Vec<Outbound>,
    /// The instance UID in the message. `None` if there was no message or its UID is unknown.
    pub instance_uid: Option<InstanceUid>,
    /// The rule that the message violated. The server counts it by rule, and towards the limit of the connection
    /// (AMB-19).
    pub violation: Option<Violation>,
    /// What happens to the connection afterwards.
    pub then: ConnectionAction,
}

/// What happens to a connection after an event.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ConnectionAction {
    /// The connection stays open.
    #[default]
    Continue,
    /// The server closes the connection after it has sent all messages. Ignored for HTTP.
    Close(CloseReason),
}

/// Why a client may not connect. The client receives the text, so it must not contain secrets or reveal which part of a
/// credential was wrong.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ConnectionRefusal {
    /// Status 401: the credential is missing or invalid (AUTH-03).
    #[error("{message}")]
    Unauthorized {
        /// The value of `WWW-Authenticate`, such as `Bearer realm="opamp"` (RFC 9110 §11.6.1).
        challenge: &'static str,
        /// The text for the client.
        message: &'static str,
    },
    /// Status 429: too many failed attempts from this address.
    #[error("too many failed attempts, try again later")]
    TooManyFailures {
        /// The value of `Retry-After`, rounded up to whole seconds.
        retry_after: Duration,
    },
    /// Status 503: authentication is currently not possible. `Retry-After` is the same as for every overload (THR-05).
    #[error("{message}")]
    Unavailable {
        /// The text for the client.
        message: &'static str,
    },
}
