//! The channels through which agents and server communicate.

use std::fmt;

/// The number of a WebSocket. It is unique within a process.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConnectionId(u64);

impl ConnectionId {
    /// Creates an ID. The caller numbers its connections.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Where a message came from and where its reply goes.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Channel {
    /// A WebSocket, which several agents may share.
    WebSocket(ConnectionId),
    /// Plain HTTP. All exchanges share this channel, because TCP connections have no meaning there (CONN-06).
    Http,
}

impl Channel {
    /// Returns the WebSocket of this channel. `None` for HTTP.
    #[must_use]
    pub fn socket(self) -> Option<ConnectionId> {
        if let Self::WebSocket(connection) = self { Some(connection) } else { None }
    }
}
