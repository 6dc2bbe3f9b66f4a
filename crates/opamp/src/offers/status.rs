//! What an agent has reported about one kind of offer.

use jiff::Timestamp;

use crate::{
    reports::text_bytes,
    text::{ERROR_LIMIT, shorten},
};

/// Maximum length of a stored hash in bytes.
pub(crate) const HASH_LIMIT: usize = 64;

/// The status of an offer in a message: the hash, the number of the state, and the error.
pub(crate) type WireStatus<'a> = (&'a [u8], i32, &'a mut String);

/// The status of one kind of offer at an agent. The parts are boxed, because most agents use few kinds.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OfferStatus {
    /// The last report of the agent.
    pub report: Option<Box<OfferReport>>,
    /// The offer that failed. It stays until the agent reports APPLIED for the same hash or a user requests another
    /// offer, because a supervisor rolls back by itself and reports the previous hash as applied.
    pub failed: Option<Box<FailedOffer>>,
}

impl OfferStatus {
    pub(crate) fn memory_bytes(&self) -> usize {
        let errors = self.report.iter().map(|it| &it.error).chain(self.failed.iter().map(|it| &it.error));
        errors.map(|error| HASH_LIMIT + text_bytes(error)).sum()
    }
    /// Returns the status after a new report. The times do not change while the agent reports the same.
    pub(crate) fn updated(&self, (hash, state, error): WireStatus<'_>, now: Timestamp) -> Self {
        let hash: Vec<u8> = hash.iter().copied().take(HASH_LIMIT).collect();
        let (state, error) = (OfferState::from_wire(state), shorten(error, ERROR_LIMIT));
        let failed_at = self.failed.as_ref().filter(|failed| failed.hash == hash).map(|failed| failed.at);
        let failed = if state == OfferState::Failed && !hash.is_empty() {
            Some(Box::new(FailedOffer { hash: hash.clone(), error: error.clone(), at: failed_at.unwrap_or(now) }))
        } else {
            self.failed.clone().filter(|failed| failed.hash != hash || state != OfferState::Applied)
        };
        let same = self.report.as_ref().filter(|report| report.hash == hash && report.state == state);
        let since = same.map_or(now, |report| report.since);
        Self { report: Some(Box::new(OfferReport { hash, state, error, since })), failed }
    }

    /// Returns whether the agent reports the offer with this hash as applied.
    #[must_use]
    pub fn is_applied(&self, hash: &[u8]) -> bool {
        self.report.as_ref().is_some_and(|report| report.state == OfferState::Applied && report.hash == hash)
    }

    /// Adds a failure that an earlier process recorded. The agent's reports to this process are newer.
    pub(crate) fn restore_failure(&mut self, restored: Box<FailedOffer>) {
        let is_applied = self.is_applied(&restored.hash);
        match self.failed.as_mut().filter(|_| self.report.is_some()) {
            // The earlier process knows when the offer failed, and why if the agent has not repeated the error.
            Some(own) if own.hash == restored.hash => {
                own.at = restored.at;
                if own.error.is_empty() {
                    own.error = restored.error;
                }
            }
            None if !is_applied => self.failed = Some(restored),
            Some(_) | None => {}
        }
    }
}

/// The state of an offer at the agent. Configurations (CFG-07) and connection settings (CON-07) use the same states
/// with the same numbers. Unknown numbers are kept.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OfferState {
    /// The agent has not reported a state.
    Unset,
    /// The agent uses the offer. Some clients report this for connection settings before they reconnect.
    Applied,
    /// The agent is applying the offer.
    Applying,
    /// The agent rejected the offer or failed to apply it. It keeps what it had.
    Failed,
    /// A state that this version does not know.
    Unknown(i32),
}

impl OfferState {
    /// Returns the state for a number on the wire.
    #[must_use]
    pub const fn from_wire(number: i32) -> Self {
        match number {
            0 => Self::Unset,
            1 => Self::Applied,
            2 => Self::Applying,
            3 => Self::Failed,
            other => Self::Unknown(other),
        }
    }
}

/// The last reported status of an offer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OfferReport {
    /// The hash that the agent reports. Empty if it never received an offer. At most 64 bytes are kept.
    pub hash: Vec<u8>,
    /// The state of the offer.
    pub state: OfferState,
    /// Why the offer failed; at most 1,000 bytes.
    pub error: String,
    /// When the agent first reported this state for this hash.
    pub since: Timestamp,
}

/// An offer that failed at the agent. The server does not repeat it automatically (AMB-24, CON-07).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FailedOffer {
    /// The hash of the offer.
    pub hash: Vec<u8>,
    /// Why the offer failed.
    pub error: String,
    /// When the offer failed.
    pub at: Timestamp,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{ConnectionSettingsStatuses as Settings, RemoteConfigStatuses as Config};

    #[test]
    fn remote_config_and_connection_settings_share_status_numbers() {
        for (config, settings, expected) in [
            (Config::Unset, Settings::Unset, OfferState::Unset),
            (Config::Applied, Settings::Applied, OfferState::Applied),
            (Config::Applying, Settings::Applying, OfferState::Applying),
            (Config::Failed, Settings::Failed, OfferState::Failed),
        ] {
            assert_eq!([config as i32, settings as i32].map(OfferState::from_wire), [expected; 2]);
        }
        for unknown in [-1, 4] {
            assert_eq!(OfferState::from_wire(unknown), OfferState::Unknown(unknown));
        }
    }
}
