//! Whether an agent is connected, and on which channel.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use jiff::Timestamp;

use crate::{channel::Channel, time::Now};

/// An agent that should send messages but is silent for this long is treated as disconnected, unless the caller sets
/// another limit (AMB-12).
pub const SILENCE_LIMIT: Duration = Duration::from_secs(300);

/// How long after a disconnect message the session ignores messages that do not continue the sequence (AMB-23).
const LATE_MESSAGE_WINDOW: Duration = Duration::from_secs(30);

/// The default interval of polls and heartbeats (HTTP-04, HB-01).
pub(super) const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
/// How much later than expected a poll may arrive.
const POLL_TOLERANCE: Duration = Duration::from_secs(3);
/// After this many messages, the session expects the agent to keep its address and its interval.
const SETTLED_AFTER_MESSAGES: u8 = 5;

/// Whether the agent is connected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Liveness {
    /// The agent has sent no message yet, or only a request for a new instance UID.
    NotSeen,
    /// The agent is connected.
    Connected {
        /// The newest channel of the agent.
        channel: Channel,
        /// Since when the agent has used this channel.
        since: Timestamp,
    },
    /// The agent has disconnected.
    Disconnected {
        /// When it disconnected.
        since: Timestamp,
        /// How it disconnected.
        end: SessionEnd,
    },
}

impl Liveness {
    /// Returns the channel of a connected agent.
    #[must_use]
    pub fn channel(self) -> Option<Channel> {
        if let Self::Connected { channel, .. } = self { Some(channel) } else { None }
    }
}

/// How an agent disconnected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SessionEnd {
    /// The agent sent a disconnect message (A2S-07).
    Goodbye,
    /// The agent's WebSocket closed without a disconnect message.
    SocketClosed,
    /// The agent stopped sending polls or heartbeats.
    Silent,
    /// The agent got a new instance UID and continues with it (A2S-03).
    Reidentified,
}

/// The internal state behind [`Liveness`].
#[derive(Clone, Copy, Debug)]
pub(super) enum LivenessState {
    Unheard,
    Connected { channel: Channel, since: Timestamp, last: Contact },
    Disconnected { channel: Channel, since: Timestamp, at: Now, how: SessionEnd },
}

/// The remote address of a connection in a compact form, because every session stores one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct RemoteAddress {
    pub(super) address: Ipv6Addr,
    port: u16,
}

impl From<Option<SocketAddr>> for RemoteAddress {
    fn from(remote: Option<SocketAddr>) -> Self {
        let address = match remote.map(|remote| remote.ip()) {
            Some(IpAddr::V4(address)) => address.to_ipv6_mapped(),
            Some(IpAddr::V6(address)) => address,
            None => Ipv6Addr::UNSPECIFIED,
        };
        Self { address, port: remote.map_or(0, |remote| remote.port()) }
    }
}

/// When and from where the agent sent its last message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contact {
    at: Instant,
    remote: RemoteAddress,
    /// The session expects the next message within this many seconds. This is the longest interval between two
    /// messages. It shrinks with each shorter interval, but not below the default interval.
    expected_within_seconds: u32,
    /// Number of consecutive messages from this address.
    messages_from_address: u8,
    /// Number of all messages on this channel.
    messages: u8,
}

impl Contact {
    fn new(remote: RemoteAddress, at: Instant) -> Self {
        Self {
            at,
            remote,
            expected_within_seconds: expected_seconds(Duration::ZERO),
            messages_from_address: 1,
            messages: 1,
        }
    }

    fn record(&mut self, remote: RemoteAddress, now: Instant) {
        self.messages_from_address =
            if self.remote.address == remote.address { self.messages_from_address.saturating_add(1) } else { 1 };
        let pause = expected_seconds(now.saturating_duration_since(self.at));
        self.expected_within_seconds = pause.max(self.expected_within_seconds - self.expected_within_seconds / 8);
        self.messages = self.messages.saturating_add(1);
        (self.at, self.remote) = (now, remote);
    }

    /// Returns whether the agent may use this address. It may use any address if it has changed its address recently.
    pub(super) fn may_come_from(&self, remote: RemoteAddress) -> bool {
        self.messages_from_address < SETTLED_AFTER_MESSAGES || self.remote.address == remote.address
    }

    /// Returns whether the agent's last message came through this TCP connection.
    pub(super) fn used_connection(&self, remote: RemoteAddress) -> bool {
        self.remote == remote
    }
}

/// Returns how many seconds to wait for an agent whose last two messages were this far apart.
fn expected_seconds(pause: Duration) -> u32 {
    u32::try_from((pause.max(DEFAULT_INTERVAL) + POLL_TOLERANCE).as_secs()).unwrap_or(u32::MAX)
}

impl LivenessState {
    pub(super) fn liveness(self) -> Liveness {
        match self {
            Self::Unheard => Liveness::NotSeen,
            Self::Connected { channel, since, .. } => Liveness::Connected { channel, since },
            Self::Disconnected { at, how, .. } => Liveness::Disconnected { since: at.wall, end: how },
        }
    }

    /// Returns the channel and the last message of a connected agent.
    fn connected(&self) -> Option<(Channel, &Contact)> {
        if let Self::Connected { channel, last, .. } = self { Some((*channel, last)) } else { None }
    }

    /// Returns the channel of a connected agent.
    pub(super) fn channel(&self) -> Option<Channel> {
        self.connected().map(|(channel, _)| channel)
    }

    /// Returns the channel that the agent uses or last used, and since when.
    pub(super) fn connection_period(self) -> Option<(Channel, Timestamp)> {
        match self {
            Self::Connected { channel, since, .. } | Self::Disconnected { channel, since, .. } => {
                Some((channel, since))
            }
            Self::Unheard => None,
        }
    }

    /// Records a message from the agent. Returns whether the agent did not use this channel before.
    pub(super) fn record_message(&mut self, from: Channel, remote: RemoteAddress, now: Now) -> bool {
        if let Self::Connected { channel, last, .. } = self
            && *channel == from
        {
            last.record(remote, now.instant);
            return false;
        }
        *self = Self::Connected { channel: from, since: now.wall, last: Contact::new(remote, now.instant) };
        true
    }

    /// Records another message from the agent on the same channel and from the same address. Returns `false` and
    /// changes nothing if the agent does not use this channel.
    pub(super) fn record_heartbeat(&mut self, from: Channel, now: Instant) -> bool {
        if let Self::Connected { channel, last, .. } = self
            && *channel == from
        {
            last.record(last.remote, now);
            return true;
        }
        false
    }

    /// Returns the remote address of the last message if the agent is connected.
    pub(super) fn remote(&self) -> Option<RemoteAddress> {
        self.connected().map(|(_, last)| last.remote)
    }

    /// Returns the last contact with an agent that polls.
    pub(super) fn last_poll(&self) -> Option<&Contact> {
        self.connected().filter(|(channel, _)| *channel == Channel::Http).map(|(_, last)| last)
    }

    /// Returns the longest interval between two messages. `None` until the agent has sent a few messages.
    pub(super) fn longest_interval(&self) -> Option<Duration> {
        let (_, last) = self.connected().filter(|(_, last)| last.messages >= SETTLED_AFTER_MESSAGES)?;
        Some(Duration::from_secs(last.expected_within_seconds.into()))
    }

    /// Returns when the agent polled, if it has polled only once.
    pub(super) fn only_poll(&self) -> Option<Instant> {
        self.last_poll().filter(|last| last.messages == 1).map(|last| last.at)
    }

    /// Returns when the next poll must have arrived if the agent is still alive.
    pub(super) fn next_poll_by(&self) -> Option<Instant> {
        self.last_poll().map(|last| last.at + Duration::from_secs(last.expected_within_seconds.into()))
    }

    /// Expects no further poll, because the agent reconnects.
    pub(super) fn expect_no_poll(&mut self) {
        if let Self::Connected { channel: Channel::Http, last, .. } = self {
            last.expected_within_seconds = 0;
        }
    }

    /// Marks a connected agent as disconnected.
    pub(super) fn disconnect(&mut self, how: SessionEnd, now: Now) {
        if let Self::Connected { channel, since, .. } = *self {
            *self = Self::Disconnected { channel, since, at: now, how };
        }
    }

    /// Returns whether the agent has just sent a disconnect message on this channel. A message that does not continue
    /// the sequence then belongs to the ended session.
    pub(super) fn has_just_disconnected(self, from: Channel, now: Now) -> bool {
        matches!(self, Self::Disconnected { channel, at, how: SessionEnd::Goodbye, .. }
            if channel == from && now.instant.saturating_duration_since(at.instant) < LATE_MESSAGE_WINDOW)
    }

    /// Returns when a connected agent will have been silent for `limit`.
    pub(super) fn silent_at(&self, limit: Duration) -> Option<Instant> {
        self.connected().and_then(|(_, last)| last.at.checked_add(limit))
    }
}
