//! The part of an agent's status about its remote configuration.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::{
    offers::{OfferKind, OfferReport, OfferState, OfferStatus},
    reports::AgentRecord,
    text::shorten,
};
use opamp_operator_api::agent::{AgentRemoteConfig, AgentStatus};
use opamp_operator_core::agent_summary::offer_state::{format_state, parse_state};

use super::rules::{StatusRules, complete_error, failed_offer, read_failed_offer};
use crate::agents::status::{
    encoding::SHORT_ERROR_LIMIT,
    view::{AgentView, FleetOfferView},
};

pub(super) const RULES: StatusRules = StatusRules {
    render: |view, record, status| status.remote_config = remote_config(view, record, status),
    read_back: |status| {
        let failed = read_failed_offer(status.remote_config.as_ref()?.failed.as_ref(), status);
        Some(OfferStatus { report: read_report(status).map(Box::new), failed })
    },
    minor_fields: &[],
};

fn remote_config(view: &AgentView, record: &AgentRecord, previous: &AgentStatus) -> Option<AgentRemoteConfig> {
    let previous = previous.remote_config.clone().unwrap_or_default();
    let offered = match view.fleet().map(|fleet| &fleet.offer) {
        Some(FleetOfferView::Offer { remote_config, .. }) => remote_config.map(|hash| hash.to_string()),
        // The agent keeps its configuration.
        Some(FleetOfferView::NoRevision | FleetOfferView::NotRendered { .. }) | None => previous.offered,
    };
    let report = record.offers[OfferKind::RemoteConfig].report.as_deref();
    let last_reported = report.filter(|report| !report.hash.is_empty()).map(|report| hex::encode(&report.hash));
    let failed = failed_offer(record.offers[OfferKind::RemoteConfig].failed.as_deref(), report, previous.failed);
    let mut status = AgentRemoteConfig {
        offered,
        last_reported,
        status: report.map(|report| format_state(report.state)),
        error: String::new(),
        since: report.map(|report| Time(report.since)),
        failed,
    };
    let error = report.map(|report| shorten(&report.error, SHORT_ERROR_LIMIT));
    status.error = error.filter(|error| Some(&**error) != error_of_failure(&status)).unwrap_or_default();
    (status != AgentRemoteConfig::default()).then_some(status)
}

/// Returns the error in `failed`, if the last report is about that failure. `error` does not repeat it.
fn error_of_failure(status: &AgentRemoteConfig) -> Option<&str> {
    let failed = status.failed.as_ref().filter(|failed| status.last_reported.as_ref() == Some(&failed.hash))?;
    let has_failed = status.status.as_deref().and_then(parse_state) == Some(OfferState::Failed);
    has_failed.then_some(&failed.error)
}

fn read_report(status: &AgentStatus) -> Option<OfferReport> {
    let reported = status.remote_config.as_ref()?;
    let error =
        if reported.error.is_empty() { error_of_failure(reported).unwrap_or_default() } else { &reported.error };
    Some(OfferReport {
        hash: hex::decode(reported.last_reported.as_deref().unwrap_or_default()).ok()?,
        state: reported.status.as_deref().and_then(parse_state).unwrap_or(OfferState::Unset),
        error: complete_error(error, status),
        since: reported.since.as_ref()?.0,
    })
}
