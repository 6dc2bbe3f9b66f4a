//! What a kind of offer must define for the status, and the form of a failed offer there.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::{
    offers::{FailedOffer, OfferReport, OfferState, OfferStatus},
    reports::AgentRecord,
    text::shorten,
};
use opamp_operator_api::agent::{AgentStatus, FailedConfigStatus};

use crate::agents::status::{encoding::SHORT_ERROR_LIMIT, view::AgentView};

/// How the status shows one kind of offer.
pub struct StatusRules {
    /// Updates the fields of the kind, which contain their previous values.
    pub render: fn(&AgentView, &AgentRecord, &mut AgentStatus),
    /// Returns what a new process must know, so that it does not repeat an offer.
    pub read_back: fn(&AgentStatus) -> Option<OfferStatus>,
    /// The fields that contain only texts and sizes. A change of them is minor, so its write may wait.
    pub minor_fields: &'static [&'static str],
}

/// Returns the failed configuration or connection settings. They stay in the status until the agent applies exactly
/// these, even across sessions.
pub(super) fn failed_offer(
    failed: Option<&FailedOffer>,
    report: Option<&OfferReport>,
    previous: Option<FailedConfigStatus>,
) -> Option<FailedConfigStatus> {
    if let Some(FailedOffer { hash, error, at }) = failed {
        return Some(FailedConfigStatus {
            hash: hex::encode(hash),
            error: shorten(error, SHORT_ERROR_LIMIT),
            at: Time(*at),
        });
    }
    let previous = previous?;
    if let Some(report) = report
        && report.state == OfferState::Applied
        && hex::encode(&report.hash) == previous.hash
    {
        return None;
    }
    Some(previous)
}

pub(super) fn read_failed_offer(failed: Option<&FailedConfigStatus>, status: &AgentStatus) -> Option<Box<FailedOffer>> {
    let FailedConfigStatus { hash, error, at } = failed?;
    Some(FailedOffer { hash: hex::decode(hash).ok()?, error: complete_error(error, status), at: at.0 }.into())
}

/// Returns the complete text of an error that the status contains in short form, if a condition message has it.
pub(super) fn complete_error(error: &str, status: &AgentStatus) -> String {
    let messages = status.conditions.iter().map(|condition| &condition.message);
    let complete =
        messages.filter(|message| shorten(message, SHORT_ERROR_LIMIT) == error).max_by_key(|message| message.len());
    complete.map_or_else(|| error.into(), String::clone)
}
