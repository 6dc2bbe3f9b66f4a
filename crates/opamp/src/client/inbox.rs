//! What waits for the agent. A slow agent sees only the newest offer of each kind.

use std::{
    collections::VecDeque,
    fmt, mem,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{ConnectionFailure, MESSAGE_LIMIT};
use crate::{
    InstanceUid,
    messages::{AgentRemoteConfig, ConnectionSettingsOffers, CustomMessage, PackagesAvailable},
    time::{Rate, TokenBucket, retry_delay},
};

/// The pause before the agent gets the same offer again, and its maximum. A server repeats an offer to ask for another
/// attempt, but some repeat it in each reply. The pause doubles, so that these cannot keep an agent restarting.
const FIRST_REPEAT_PAUSE: Duration = Duration::from_secs(2);
const MAX_REPEAT_PAUSE: Duration = Duration::from_secs(10 * 60);

/// How fast the agent gets different offers of one kind. Each can cost it a restart, or a write to its disk.
const OFFER_RATE: Rate = Rate { burst: 20, interval: Duration::from_secs(1) };

/// Maximum number of custom messages that wait for the agent. Together they have at most [`MESSAGE_LIMIT`] bytes.
const CUSTOM_LIMIT: usize = 1_024;

/// Something that the agent should handle. `Debug` shows no offer and no custom message, because they contain secrets.
#[derive(Clone, PartialEq)]
pub enum Event {
    /// The server has accepted a new connection.
    Connected,
    /// A connection has failed or ended. The client tries again by itself.
    ConnectionFailed {
        /// The cause.
        failure: ConnectionFailure,
        /// How many connections in a row have failed or ended early. Zero if this one was stable.
        failures: u32,
    },
    /// The client uses this instance UID from now on. Store it, and request a certificate for it (CSR-11).
    InstanceUid(InstanceUid),
    /// Apply this configuration, and report the outcome.
    RemoteConfig(AgentRemoteConfig),
    /// Store these settings, try those for OpAMP, and report the outcome. The offer has only the sections that the
    /// agent's capabilities accept.
    ConnectionSettings(Box<ConnectionSettingsOffers>),
    /// The result of a trial of settings. After a failure, the client is connected with the way back.
    SettingsTried(Result<(), ConnectionFailure>),
    /// The server has refused the certificate request, in these words (CSR-07).
    CertificateRefused(String),
    /// Install these packages, remove the others, and report their statuses.
    Packages(PackagesAvailable),
    /// Restart the agent.
    Restart,
    /// A message of a custom capability that the agent has announced.
    CustomMessage(CustomMessage),
    /// The server could not process a message, in these words. The client does not send it again (ERR-04).
    ServerError(String),
}

impl fmt::Debug for Event {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected => write!(formatter, "Connected"),
            Self::ConnectionFailed { failure, failures } => {
                write!(formatter, "ConnectionFailed({failure}, {failures})")
            }
            Self::InstanceUid(uid) => write!(formatter, "InstanceUid({uid})"),
            Self::RemoteConfig(offer) => write!(formatter, "RemoteConfig({})", hex::encode(&offer.config_hash)),
            Self::ConnectionSettings(offer) => write!(formatter, "ConnectionSettings({})", hex::encode(&offer.hash)),
            Self::SettingsTried(result) => write!(formatter, "SettingsTried({result:?})"),
            Self::CertificateRefused(words) => write!(formatter, "CertificateRefused({words:?})"),
            Self::Packages(offer) => write!(formatter, "Packages({})", hex::encode(&offer.all_packages_hash)),
            Self::Restart => write!(formatter, "Restart"),
            Self::CustomMessage(message) => write!(formatter, "CustomMessage({:?})", message.capability),
            Self::ServerError(words) => write!(formatter, "ServerError({words:?})"),
        }
    }
}

#[derive(Default)]
pub(super) struct Inbox {
    /// Events that are not offers, oldest first. There is at most one of each kind.
    notices: VecDeque<Event>,
    pub connection_settings: OfferSlot,
    pub packages: OfferSlot,
    pub remote_config: OfferSlot,
    custom: VecDeque<CustomMessage>,
    custom_bytes: usize,
}

impl Inbox {
    pub fn notify(&mut self, event: Event) {
        self.notices.retain(|older| mem::discriminant(older) != mem::discriminant(&event));
        self.notices.push_back(event);
    }

    pub fn connection_failed(&mut self, failure: ConnectionFailure, failures: u32) {
        self.notify(Event::ConnectionFailed { failure, failures });
    }

    pub fn settings_tried(&mut self, result: Result<(), ConnectionFailure>) {
        self.notify(Event::SettingsTried(result));
    }

    /// Drops the message if too many wait.
    pub fn add_custom_message(&mut self, mut message: CustomMessage) {
        let size = size_of_custom(&message);
        if self.custom.len() >= CUSTOM_LIMIT || self.custom_bytes + size > MESSAGE_LIMIT {
            return;
        }
        // A slice would keep the whole payload in memory.
        message.data = Bytes::copy_from_slice(&message.data);
        self.custom_bytes += size;
        self.custom.push_back(message);
    }

    /// Settings and packages come before a configuration, which may need them.
    pub fn take(&mut self, now: Instant) -> Option<Event> {
        if let Some(notice) = self.notices.pop_front() {
            return Some(notice);
        }
        for slot in [&mut self.connection_settings, &mut self.packages, &mut self.remote_config] {
            if let Some((offer, _)) = slot.waiting.take_if(|(_, not_before)| *not_before <= now) {
                slot.deliveries.take(1, OFFER_RATE, now);
                return Some(offer);
            }
        }
        let message = self.custom.pop_front()?;
        self.custom_bytes -= size_of_custom(&message);
        Some(Event::CustomMessage(message))
    }

    pub fn deadline(&self) -> Option<Instant> {
        let slots = [&self.connection_settings, &self.packages, &self.remote_config];
        slots.into_iter().filter_map(|slot| slot.waiting.as_ref()).map(|(_, not_before)| *not_before).min()
    }
}

fn size_of_custom(message: &CustomMessage) -> usize {
    message.capability.len() + message.r#type.len() + message.data.len()
}

/// The newest offer of one kind.
#[derive(Default)]
pub(super) struct OfferSlot {
    /// `None` until the first offer or report.
    hash: Option<Bytes>,
    /// When the agent reported the outcome. `None` while it owes one.
    finished_at: Option<Instant>,
    repeats: u32,
    deliveries: TokenBucket,
    /// The offer, until the agent takes it, and when it may.
    waiting: Option<(Event, Instant)>,
}

impl OfferSlot {
    /// Stores an offer, unless the agent is already working on it. Returns whether its hash is new (S2A-02).
    pub fn put(&mut self, hash: &[u8], offer: Event, now: Instant) -> bool {
        // Without hashes, two offers cannot be told apart.
        let is_repeat = !hash.is_empty() && self.hash.as_deref() == Some(hash);
        let not_before = match self.finished_at {
            None if is_repeat => return false,
            Some(finished_at) if is_repeat || hash.is_empty() => {
                let pause = retry_delay(FIRST_REPEAT_PAUSE, self.repeats, MAX_REPEAT_PAUSE);
                self.repeats = self.repeats.saturating_add(1);
                finished_at + pause
            }
            Some(_) | None => {
                self.repeats = 0;
                now
            }
        };
        self.hash = Some(Bytes::copy_from_slice(hash));
        self.finished_at = None;
        let has_token_at = self.deliveries.empty_until(OFFER_RATE, now).unwrap_or(now);
        self.waiting = Some((offer, not_before.max(has_token_at)));
        !is_repeat
    }

    /// Returns whether another offer has arrived after the one with this hash.
    pub fn is_superseded(&self, hash: &[u8]) -> bool {
        self.hash.as_ref().is_some_and(|newest| newest != hash)
    }

    /// Notes that the agent has reported an outcome. Returns `false` if the outcome is out of date.
    pub fn finish(&mut self, hash: &[u8], now: Instant) -> bool {
        if self.is_superseded(hash) {
            return false;
        }
        // An agent that reports what it has stored has not got an offer in this session.
        if self.hash.is_some() {
            self.finished_at = Some(now);
        }
        true
    }
}
