//! Reads back from a status what an earlier process or another replica knew about an agent.

use opamp::{
    offers::{FailedOffer, OfferKind, OfferReport, OfferState, OfferStatus, PerKind},
    reports::{AgentRecord, Attributes, ComponentsSummary},
    text::shorten,
};

use super::render::SHORT_ERROR_LIMIT;
use crate::{
    agent_status::encoding,
    api::agent::{AgentStatus, FailedConfigStatus},
};

/// Returns those reports in a status that affect what the agent is offered. Skips invalid values, because the agent will
/// report them again.
#[must_use]
pub fn record_from_status(status: &AgentStatus) -> AgentRecord {
    AgentRecord {
        description: status.attributes.as_ref().map(|attributes| Attributes {
            identifying: attributes.identifying.clone().into_iter().collect(),
            non_identifying: attributes.non_identifying.clone().into_iter().collect(),
        }),
        offers: PerKind::from_fn(|kind| offer_status(kind, status)),
        available_components: available_components(status).map(Box::new),
        ..AgentRecord::default()
    }
}

/// Returns the complete text of an error that the status contains in short form, if a condition message has it.
fn complete_error(error: &str, status: &AgentStatus) -> String {
    let messages = status.conditions.iter().map(|condition| &condition.message);
    let complete =
        messages.filter(|message| shorten(message, SHORT_ERROR_LIMIT) == error).max_by_key(|message| message.len());
    complete.map_or_else(|| error.into(), String::clone)
}

fn offer_status(kind: OfferKind, status: &AgentStatus) -> OfferStatus {
    let (report, failed) = match kind {
        OfferKind::RemoteConfig => (remote_config(status), status.remote_config.as_ref().map(|it| &it.failed)),
        OfferKind::ConnectionSettings => (None, status.connection_settings.as_ref().map(|it| &it.failed)),
        // The operator offers packages only after the agent has reported them to this process.
        OfferKind::Packages => (None, None),
    };
    let failed = failed.and_then(|failed| failed_offer(failed.as_ref()?, status));
    OfferStatus { report: report.map(Box::new), failed: failed.map(Box::new) }
}

pub(super) fn remote_config(status: &AgentStatus) -> Option<OfferReport> {
    let reported = status.remote_config.as_ref()?;
    Some(OfferReport {
        hash: bytes(reported.last_reported.as_deref().unwrap_or_default())?,
        state: reported.status.as_deref().and_then(encoding::parse_state).unwrap_or(OfferState::Unset),
        error: complete_error(&reported.error, status),
        since: reported.since.as_ref()?.0,
    })
}

fn failed_offer(failed: &FailedConfigStatus, status: &AgentStatus) -> Option<FailedOffer> {
    Some(FailedOffer { hash: bytes(&failed.hash)?, error: complete_error(&failed.error, status), at: failed.at.0 })
}

fn available_components(status: &AgentStatus) -> Option<ComponentsSummary> {
    let reported = status.available_components.as_ref()?;
    let count = reported.count.and_then(|count| usize::try_from(count).ok());
    Some(ComponentsSummary { hash: bytes(&reported.hash)?, count, names: None })
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    encoding::parse_hex(hex).map(Vec::from)
}
