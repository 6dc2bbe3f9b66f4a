//! Reads what an agent has reported to an earlier process or to another replica, so that this one repeats no offer.
//!
//! The session owns the agent's last report. These functions only give it a start, and the bridge keeps no copy.

use jiff::Timestamp;
use opamp::{
    offers::{FailedOffer, OfferKind, PerKind},
    session::RestoredState,
};
use opamp_operator_api::agent::AgentStatus;
use opamp_operator_core::agent_summary::AgentSummary;

use crate::agents::status::from_status::record_from_status;

/// Returns the hashes that the cache knows. They are available as soon as the agent connects.
pub fn from_summary(object: &AgentSummary) -> RestoredState {
    let mut restored = RestoredState { started_at: object.facts.started_at, ..RestoredState::default() };
    restored.reported[OfferKind::RemoteConfig] = object.last_reported.as_deref().map(Box::from);
    restored.failed[OfferKind::RemoteConfig] = object.failed.as_ref().map(|failed| failure(&failed.hash).into());
    if let Some(settings) = &object.connection_settings {
        let kind = OfferKind::ConnectionSettings;
        restored.reported[kind] = settings.last_reported.as_deref().map(Box::from);
        restored.failed[kind] = settings.failed.as_deref().map(|hash| failure(hash).into());
        restored.delivered[kind] = object.facts.settings.as_ref().and_then(|settings| settings.offered);
    }
    restored
}

/// Returns a failure without its error and its time. [`from_status`] adds them.
fn failure(hash: &[u8]) -> FailedOffer {
    FailedOffer { hash: hash.to_vec(), error: String::new(), at: Timestamp::UNIX_EPOCH }
}

/// Returns everything that a status contains. The writer reads it before its first write. `summary` is its summary.
pub fn from_status(status: &AgentStatus, summary: &AgentSummary) -> RestoredState {
    let record = record_from_status(status);
    RestoredState {
        failed: PerKind::from_fn(|kind| record.offers[kind].failed.clone()),
        description: record.description,
        available_components: record.available_components,
        ..from_summary(summary)
    }
}
