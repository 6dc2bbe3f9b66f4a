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

/// The time in which an agent uses one channel. A single message can begin and end it.
#[derive(Clone, Copy, Debug)]
pub struct Presence {
    /// The channel that the agent uses or last used.
    pub channel: Channel,
    /// Since when the agent has used this channel.
    pub since: Timestamp,
    /// When and how the agent disconnected. `None` while it is connected.
    pub end: Option<(Timestamp, SessionEnd)>,
    /// When the agent sent its last message.
    pub(super) last_seen: Instant,
    /// From where the agent sent its last message.
    pub(super) remote: RemoteAddress,
    /// The session expects the next message within this many seconds. This is the longest interval between two
    /// messages. It shrinks with each shorter interval, but not below the default interval.
    pub(super) expected_within_seconds: u32,
    /// Number of consecutive messages from this address.
    messages_from_address: u8,
    /// Number of all messages on this channel.
    messages: u8,
    /// Whether the agent has polled with a sequence number. Other agents send only their instance UID (AMB-02).
    pub(super) numbers_its_polls: bool,
}

impl Presence {
    pub(super) fn new(channel: Channel, remote: RemoteAddress, now: Now) -> Self {
        Self {
            channel,
            since: now.wall,
            end: None,
            last_seen: now.instant,
            remote,
            expected_within_seconds: expected_seconds(Duration::ZERO),
            messages_from_address: 1,
            messages: 1,
            numbers_its_polls: false,
        }
    }

    /// Returns whether the agent is connected on this channel.
    pub(super) fn is_on(&self, channel: Channel) -> bool {
        self.channel == channel && self.end.is_none()
    }

    /// Records another message.
    pub(super) fn record(&mut self, remote: RemoteAddress, now: Instant) {
        self.messages_from_address =
            if self.remote.address == remote.address { self.messages_from_address.saturating_add(1) } else { 1 };
        let pause = expected_seconds(now.saturating_duration_since(self.last_seen));
        self.expected_within_seconds = pause.max(self.expected_within_seconds - self.expected_within_seconds / 8);
        self.messages = self.messages.saturating_add(1);
        (self.last_seen, self.remote) = (now, remote);
    }

    /// Returns whether the agent may use this address. It may use any address if it has changed its address recently.
    pub(super) fn may_come_from(&self, remote: RemoteAddress) -> bool {
        self.messages_from_address < SETTLED_AFTER_MESSAGES || self.remote.address == remote.address
    }

    /// Returns the longest interval between two messages. `None` until the agent has sent a few messages.
    #[must_use]
    pub fn longest_interval(&self) -> Option<Duration> {
        (self.messages >= SETTLED_AFTER_MESSAGES).then(|| Duration::from_secs(self.expected_within_seconds.into()))
    }

    /// Returns when the agent polled, if it has polled only once. It may never come back.
    #[must_use]
    pub fn single_poll_at(&self) -> Option<Instant> {
        (self.is_on(Channel::Http) && self.messages == 1).then_some(self.last_seen)
    }

    /// Returns when the next poll must have arrived if the agent is still alive.
    pub(super) fn next_poll_by(&self) -> Option<Instant> {
        self.is_on(Channel::Http).then(|| self.last_seen + Duration::from_secs(self.expected_within_seconds.into()))
    }

    /// Returns whether the agent has just sent a disconnect message on this channel. A message that does not continue
    /// the sequence then belongs to the ended session.
    pub(super) fn has_just_disconnected(&self, from: Channel, now: Instant) -> bool {
        let is_recent = now.saturating_duration_since(self.last_seen) < LATE_MESSAGE_WINDOW;
        is_recent && self.channel == from && matches!(self.end, Some((_, SessionEnd::Goodbye)))
    }
}

/// Returns how many seconds to wait for an agent whose last two messages were this far apart.
fn expected_seconds(pause: Duration) -> u32 {
    u32::try_from((pause.max(DEFAULT_INTERVAL) + POLL_TOLERANCE).as_secs()).unwrap_or(u32::MAX)
}
