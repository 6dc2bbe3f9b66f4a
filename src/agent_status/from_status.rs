//! Reads back from a status what an earlier process or another replica knew about an agent.

use jiff::Timestamp;
use opamp::{
    messages::AgentCapabilities as Capability,
    offers::ConnectionSettingsHash,
    reports::{
        AgentRecord, Attributes, ComponentsSummary, EffectiveConfigSummary, FailedOffer, Health, OfferReport,
        OfferState, UnhealthyComponent,
    },
    text::shorten,
};

use super::render::SHORT_ERROR_LIMIT;
use crate::{
    agent_status::encoding,
    api::agent::{AgentConnectionSettings, AgentStatus, FailedConfigStatus, HealthStatus},
};

/// Converts a status to a record. Skips invalid values, because the agent will report them again. Also skips the
/// capabilities, which every message of the agent contains, and the custom capabilities, whose list may be shortened.
#[must_use]
pub fn record_from_status(status: &AgentStatus) -> AgentRecord {
    let settings = status.connection_settings.as_ref();
    AgentRecord {
        description: status.attributes.as_ref().map(|attributes| Attributes {
            identifying: attributes.identifying.clone(),
            non_identifying: attributes.non_identifying.clone(),
        }),
        health: status.health.as_ref().map(|reported| health(reported, status)),
        remote_config: remote_config(status),
        failed_config: status.remote_config.as_ref().and_then(|config| failed_offer(config.failed.as_ref()?, status)),
        connection_settings: settings.and_then(connection_settings).map(Box::new),
        failed_connection_settings: settings.and_then(|it| failed_offer(it.failed.as_ref()?, status)).map(Box::new),
        effective_config: effective_config(status),
        available_components: available_components(status),
        ..AgentRecord::default()
    }
}

/// Returns the connection settings that the agent has probably applied, if it does not report their status. For an
/// agent that reports their status, returns the last offered settings; its own report decides.
#[must_use]
pub fn assumed_connection_settings(status: &AgentStatus) -> Option<ConnectionSettingsHash> {
    let offered = status.connection_settings.as_ref()?.offered.as_deref()?;
    Some(ConnectionSettingsHash::from_digest(bytes(offered)?.try_into().ok()?))
}

/// Returns the record of this process, completed from the previous status. Only adds parts that the agent can report
/// but has not reported to this process yet. So a restarted operator does not clear values that the agent will soon
/// report again.
///
/// Does not add failed offers: the session knows whether they still matter.
pub(super) fn complete_record(record: &AgentRecord, previous: &AgentStatus) -> AgentRecord {
    let able = |capability| record.capabilities.has(capability);
    let previous = record_from_status(previous);
    let mut completed = record.clone();
    if completed.description.is_none() {
        completed.description = previous.description;
    }
    if completed.health.is_none() && able(Capability::ReportsHealth) {
        completed.health = previous.health;
    }
    if completed.remote_config.is_none() && able(Capability::ReportsRemoteConfig) {
        completed.remote_config = previous.remote_config;
    }
    if completed.connection_settings.is_none() && able(Capability::ReportsConnectionSettingsStatus) {
        completed.connection_settings = previous.connection_settings;
    }
    if completed.effective_config.is_none() && able(Capability::ReportsEffectiveConfig) {
        completed.effective_config = previous.effective_config;
    }
    if completed.available_components.is_none() && able(Capability::ReportsAvailableComponents) {
        completed.available_components = previous.available_components;
    }
    completed
}

/// Returns the complete text of an error that the status contains in short form, if a condition message has it.
fn complete_error(error: &str, status: &AgentStatus) -> String {
    let messages = status.conditions.iter().map(|condition| &condition.message);
    let complete =
        messages.filter(|message| shorten(message, SHORT_ERROR_LIMIT) == error).max_by_key(|message| message.len());
    complete.map_or_else(|| error.into(), String::clone)
}

fn health(health: &HealthStatus, status: &AgentStatus) -> Health {
    Health {
        healthy: health.healthy,
        status: health.status.clone(),
        last_error: complete_error(&health.last_error, status),
        started_at: health.started_at.as_ref().map(|time| time.0),
        unhealthy_components: health
            .unhealthy_components
            .iter()
            .map(|component| UnhealthyComponent {
                path: component.path.clone(),
                status: component.status.clone(),
                last_error: component.last_error.clone(),
            })
            .collect(),
        unhealthy_left_out: health.unhealthy_left_out.and_then(|count| usize::try_from(count).ok()).unwrap_or(0),
    }
}

fn remote_config(status: &AgentStatus) -> Option<OfferReport> {
    let reported = status.remote_config.as_ref()?;
    Some(OfferReport {
        hash: bytes(reported.last_reported.as_deref().unwrap_or_default())?,
        state: reported.status.as_deref().and_then(encoding::parse_state).unwrap_or(OfferState::Unset),
        error: complete_error(&reported.error, status),
        since: reported.since.as_ref()?.0,
    })
}

/// The status does not contain the time of the report, and no code needs it.
fn connection_settings(reported: &AgentConnectionSettings) -> Option<OfferReport> {
    Some(OfferReport {
        hash: bytes(reported.last_reported.as_deref().unwrap_or_default())?,
        state: encoding::parse_state(reported.status.as_deref()?).unwrap_or(OfferState::Unset),
        error: reported.error.clone(),
        since: Timestamp::UNIX_EPOCH,
    })
}

fn failed_offer(failed: &FailedConfigStatus, status: &AgentStatus) -> Option<FailedOffer> {
    Some(FailedOffer { hash: bytes(&failed.hash)?, error: complete_error(&failed.error, status), at: failed.at.0 })
}

fn effective_config(status: &AgentStatus) -> Option<EffectiveConfigSummary> {
    let reported = status.effective_config.as_ref()?;
    Some(EffectiveConfigSummary {
        hash: bytes(&reported.hash)?.try_into().ok()?,
        size: usize::try_from(reported.size).ok()?,
    })
}

fn available_components(status: &AgentStatus) -> Option<ComponentsSummary> {
    let reported = status.available_components.as_ref()?;
    let count = reported.count.and_then(|count| usize::try_from(count).ok());
    Some(ComponentsSummary { hash: bytes(&reported.hash)?, count })
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    encoding::parse_hex(hex).map(Vec::from)
}
