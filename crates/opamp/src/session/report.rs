//! Applies the parts of a message to the record. Each part replaces the previous one completely (CMP-03).

use jiff::Timestamp;
use sha2::{Digest as _, Sha256};

use super::{effects::Changed, failed};
use crate::{
    capabilities::CapabilitySet,
    messages::{
        AgentCapabilities as Capability, AgentDescription, AgentToServer, AvailableComponents, ComponentHealth,
        ConnectionSettingsStatus, CustomCapabilities, EffectiveConfig, RemoteConfigStatus,
    },
    reports::{self, AgentRecord, ComponentsSummary, EffectiveConfigText, FailedOffer, OfferReport, OfferState},
    text::{ERROR_LIMIT, shorten},
};

/// Maximum length of a stored hash in bytes.
const HASH_LIMIT: usize = 64;
/// Maximum number of stored custom capabilities, and maximum length of each one in bytes.
const CUSTOM_LIMIT: usize = 32;
const CUSTOM_LENGTH_LIMIT: usize = 128;

/// A set of the parts that the server can request with `ReportFullState`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct ReportParts(u8);

impl ReportParts {
    pub(super) const DESCRIPTION: Self = Self(1);
    const HEALTH: Self = Self(2);
    const EFFECTIVE_CONFIG: Self = Self(4);
    pub(super) const REMOTE_CONFIG_STATUS: Self = Self(8);
    /// Never promised: an agent that was never offered connection settings has no status to report.
    pub(super) const CONNECTION_SETTINGS_STATUS: Self = Self(16);

    /// Returns the parts of a message.
    pub(super) fn of(message: &AgentToServer) -> Self {
        Self::union([
            (message.agent_description.is_some(), Self::DESCRIPTION),
            (message.health.is_some(), Self::HEALTH),
            (message.effective_config.is_some(), Self::EFFECTIVE_CONFIG),
            (message.remote_config_status.is_some(), Self::REMOTE_CONFIG_STATUS),
            (message.connection_settings_status.is_some(), Self::CONNECTION_SETTINGS_STATUS),
        ])
    }

    /// Returns the parts that a complete report contains if the agent has these capabilities (AMB-01). Package statuses
    /// are not included: this server does not accept them, so an agent must not send them (INT-03).
    pub(super) fn promised_by(capabilities: CapabilitySet) -> Self {
        Self::union([
            (true, Self::DESCRIPTION),
            (capabilities.has(Capability::ReportsHealth), Self::HEALTH),
            (capabilities.has(Capability::ReportsEffectiveConfig), Self::EFFECTIVE_CONFIG),
            (capabilities.has(Capability::ReportsRemoteConfig), Self::REMOTE_CONFIG_STATUS),
        ])
    }

    pub(super) fn contains(self, all: Self) -> bool {
        self.0 & all.0 == all.0
    }

    pub(super) fn add(&mut self, more: Self) {
        self.0 |= more.0;
    }

    /// Returns the union of all parts whose flag is `true`.
    fn union<const N: usize>(parts: [(bool, Self); N]) -> Self {
        let mut union = Self::default();
        parts.into_iter().filter(|(is_there, _)| *is_there).for_each(|(_, part)| union.add(part));
        union
    }
}

/// The result of a report.
#[derive(Debug, Default)]
pub(super) struct AppliedReport {
    pub(super) changed: Changed,
    pub(super) effective_config: Option<EffectiveConfigText>,
    pub(super) has_new_capabilities: bool,
    pub(super) has_new_attributes: bool,
    /// The agent can run other components than before.
    pub(super) has_new_components: bool,
}

/// Applies a message to the record. Absent parts stay unchanged (CMP-01).
pub(super) fn apply(record: &mut AgentRecord, message: AgentToServer, now: Timestamp) -> AppliedReport {
    let mut applied = AppliedReport::default();
    let AgentToServer {
        instance_uid: _,
        sequence_num: _,
        agent_description,
        capabilities,
        health,
        effective_config,
        remote_config_status,
        package_statuses: _,
        agent_disconnect: _,
        flags: _,
        connection_settings_request: _,
        custom_capabilities,
        custom_message: _,
        available_components,
        connection_settings_status,
    } = message;
    if let Some(description) = agent_description {
        applied.description(record, &description);
    }
    applied.capabilities(record, capabilities);
    if let Some(health) = health {
        applied.health(record, &health);
    }
    if let Some(config) = effective_config {
        applied.effective_config(record, config);
    }
    if let Some(status) = remote_config_status {
        applied.remote_config(record, &status, now);
    }
    if let Some(status) = connection_settings_status {
        applied.connection_settings(record, &status, now);
    }
    if let Some(custom) = custom_capabilities {
        applied.set(&mut record.custom_capabilities, custom_names(&custom), Changed::Details);
    }
    if let Some(components) = available_components {
        applied.components(record, &components);
    }
    applied
}

impl AppliedReport {
    /// Sets a field of the record. Returns whether the value is new.
    fn set<T: PartialEq>(&mut self, field: &mut T, value: T, changed: Changed) -> bool {
        let is_new = *field != value;
        if is_new {
            *field = value;
            self.changed = self.changed.max(changed);
        }
        is_new
    }

    fn description(&mut self, record: &mut AgentRecord, description: &AgentDescription) {
        let attributes = Some(reports::attributes(description));
        self.has_new_attributes = self.set(&mut record.description, attributes, Changed::Details);
    }

    /// Updates the capabilities. Zero is not a valid value: it means that the agent omitted them (AMB-08).
    fn capabilities(&mut self, record: &mut AgentRecord, capabilities: u64) {
        if capabilities != 0 {
            let capabilities = CapabilitySet::from_bits(capabilities);
            self.has_new_capabilities = self.set(&mut record.capabilities, capabilities, Changed::Details);
        }
    }

    fn health(&mut self, record: &mut AgentRecord, health: &ComponentHealth) {
        let was_unhealthy = record.health.as_ref().is_some_and(|health| !health.healthy);
        let changed = match (was_unhealthy, health.healthy) {
            (false, false) => Changed::Failure,
            (true, true) => Changed::Connection,
            (false, true) | (true, false) => Changed::Details,
        };
        self.set(&mut record.health, Some(reports::health(health)), changed);
    }

    fn effective_config(&mut self, record: &mut AgentRecord, config: EffectiveConfig) {
        let text = EffectiveConfigText { files: config.config_map.unwrap_or_default().config_map };
        let summary = reports::summarise(&text);
        self.set(&mut record.effective_config, Some(summary), Changed::Configuration);
        self.effective_config = Some(text);
    }

    fn remote_config(&mut self, record: &mut AgentRecord, status: &RemoteConfigStatus, now: Timestamp) {
        let RemoteConfigStatus { last_remote_config_hash: hash, status, error_message } = status;
        let report = offer_report(record.remote_config.as_ref(), hash, *status, error_message, now);
        let failed = failed::update(&report, record.failed_config.clone(), now);
        self.set(&mut record.failed_config, failed.clone(), changed_by(failed.as_ref()));
        self.set(&mut record.remote_config, Some(report), Changed::Configuration);
    }

    fn connection_settings(&mut self, record: &mut AgentRecord, status: &ConnectionSettingsStatus, now: Timestamp) {
        let ConnectionSettingsStatus { last_connection_settings_hash: hash, status, error_message } = status;
        let report = offer_report(record.connection_settings.as_deref(), hash, *status, error_message, now);
        let failed = failed::update(&report, record.failed_connection_settings.as_deref().cloned(), now);
        let changed = changed_by(failed.as_ref());
        self.set(&mut record.failed_connection_settings, failed.map(Box::new), changed);
        self.set(&mut record.connection_settings, Some(Box::new(report)), Changed::Configuration);
    }

    /// Updates the components. A report with only a hash keeps the count if the hash is unchanged, and drops it
    /// otherwise (CMPN-02, CMPN-05).
    fn components(&mut self, record: &mut AgentRecord, reported: &AvailableComponents) {
        let hash = components_hash(&reported.hash);
        let previous = record.available_components.as_ref().filter(|previous| previous.hash == hash);
        let count = if reported.components.is_empty() {
            previous.and_then(|previous| previous.count)
        } else {
            Some(reports::count_components(&reported.components))
        };
        if hash.is_empty() && count.is_none() {
            return;
        }
        self.has_new_components = previous.is_none();
        self.set(&mut record.available_components, Some(ComponentsSummary { hash, count }), Changed::Details);
    }
}

/// Returns the agent's report about an offer. `since` does not change while hash and state stay the same.
fn offer_report(previous: Option<&OfferReport>, hash: &[u8], status: i32, error: &str, now: Timestamp) -> OfferReport {
    let hash = hash.iter().copied().take(HASH_LIMIT).collect();
    let state = OfferState::from_wire(status);
    let same = previous.filter(|previous| (&previous.hash, previous.state) == (&hash, state));
    let since = same.map_or(now, |previous| previous.since);
    OfferReport { hash, state, error: shorten(error, ERROR_LIMIT), since }
}

/// Returns the kind of change if `failed` is the new failed offer.
fn changed_by(failed: Option<&FailedOffer>) -> Changed {
    if failed.is_some() { Changed::Failure } else { Changed::Configuration }
}

/// Returns the hash to store. A long hash is replaced with its SHA-256: two truncated hashes could be equal (CMPN-01).
fn components_hash(hash: &[u8]) -> Vec<u8> {
    if hash.len() <= HASH_LIMIT { hash.to_vec() } else { Sha256::digest(hash).to_vec() }
}

fn custom_names(custom: &CustomCapabilities) -> Vec<String> {
    let names = custom.capabilities.iter().take(CUSTOM_LIMIT);
    names.map(|name| shorten(name, CUSTOM_LENGTH_LIMIT)).collect()
}
