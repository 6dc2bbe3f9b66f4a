//! The state that one agent has reported, normalised and truncated on receipt.
//!
//! The protobuf decoder limits the depth of a report (100 levels), and the message size limits its width. This module
//! limits what the server *keeps*. It never rejects a report; it truncates what is too long.

mod attribute_map;
mod attributes;
mod components;
mod effective_config;
mod health;

pub use attribute_map::AttributeMap;
pub use attributes::{Attributes, attributes};
pub use components::{ComponentsSummary, count_components};
pub use effective_config::{EffectiveConfigSummary, EffectiveConfigText, summarise};
pub use health::{Health, UnhealthyComponent, health};
use jiff::Timestamp;

use super::capabilities::CapabilitySet;

/// The latest known state of an agent. A newer report replaces a part completely (CMP-03).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentRecord {
    /// The agent's attributes. `None` until the server knows them.
    pub description: Option<Attributes>,
    /// The agent's capabilities.
    pub capabilities: CapabilitySet,
    /// The agent's health.
    pub health: Option<Health>,
    /// The last reported status of a configuration.
    pub remote_config: Option<OfferReport>,
    /// The configuration that failed at the agent. It stays here until the agent reports APPLIED for the same hash or a
    /// user requests another offer.
    pub failed_config: Option<FailedOffer>,
    /// The last reported status of connection settings. Boxed, because most agents never report one.
    pub connection_settings: Option<Box<OfferReport>>,
    /// The connection settings that failed at the agent. They stay here until the agent reports APPLIED for the same
    /// hash or a user requests another offer.
    pub failed_connection_settings: Option<Box<FailedOffer>>,
    /// Hash and size of the effective configuration.
    pub effective_config: Option<EffectiveConfigSummary>,
    /// The components that the agent can run.
    pub available_components: Option<ComponentsSummary>,
    /// Custom capabilities, which the specification does not define.
    pub custom_capabilities: Vec<String>,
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
