//! Combines the results of all kinds of offers. Rollouts and the counters of a fleet use it instead of the single offers.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use opamp::{
    capabilities::CapabilitySet,
    messages::AgentCapabilities as Capability,
    offers::{OfferKind, OfferState},
    text::shorten,
};
use opamp_operator_api::{
    agent::{AgentConnectionSettings, AgentStatus},
    condition::find,
    reasons::AgentReason,
};

use crate::{agent_summary::offer_state::parse_state, rollout::offer_kinds::result_rules};

/// The maximum length in bytes of a stored error message. It is enough for the samples in a fleet's status, of which
/// there are at most twenty.
pub const FAILURE_LIMIT: usize = 500;

/// What an agent has done with the offers of its revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OfferProgress {
    /// It has applied all offers, or cannot report on them.
    Applied,
    /// It can report on an offer, but has not done so.
    Unanswered,
    /// It is applying an offer.
    Applying,
    /// It is trying connection settings, or waits for withheld ones. The cause may be a rotated credential, and the
    /// status does not say since when.
    Connecting,
    /// An offer has failed, or cannot be made.
    Refused(Box<RefusedOffer>),
}

/// Why an agent does not use what its fleet offers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RefusedOffer {
    /// The reason in one word.
    pub reason: &'static str,
    /// The error, at most 500 bytes of it.
    pub message: Box<str>,
    /// When the agent reported the failure. `None` if the operator has found it.
    pub at: Option<Timestamp>,
}

impl OfferProgress {
    /// Reads the progress from the status of an Agent. The first rule that applies decides.
    pub(crate) fn of(status: &AgentStatus) -> Self {
        if let Some(refused) = Self::refused_by_condition(status) {
            return refused;
        }
        let settings = settings_to_report_on(status);
        if let Some(settings) = settings
            && let Some(failed) = &settings.failed
            && settings.offered.as_ref() == Some(&failed.hash)
        {
            return Self::refused("ConnectionSettingsFailed", &failed.error, Some(failed.at.0));
        }
        let mut unfinished = OfferKind::ALL.into_iter().flat_map(|kind| result_rules(kind).unfinished);
        if unfinished.any(|reason| condition_with(status, *reason).is_some()) {
            return Self::Applying;
        }
        let settings_state = settings.and_then(|settings| parse_state(settings.status.as_deref()?));
        if settings_state == Some(OfferState::Applying) {
            return Self::Connecting;
        }
        let is_config_unanswered = condition_with(status, AgentReason::Pending).is_some();
        let are_settings_unanswered = settings.is_some_and(|settings| settings.offered != settings.last_reported);
        if is_config_unanswered || are_settings_unanswered {
            return Self::Unanswered;
        }
        Self::Applied
    }

    /// Returns the first refusal that a condition shows.
    fn refused_by_condition(status: &AgentStatus) -> Option<Self> {
        // A failed prerequisite explains more than the configuration that depends on it.
        let mut kinds = OfferKind::ALL.map(result_rules);
        kinds.sort_by_key(|rules| rules.prerequisite.is_none());
        for &reason in kinds.iter().flat_map(|rules| rules.refusals) {
            let Some(condition) = condition_with(status, reason) else { continue };
            let at = if reason == AgentReason::ConfigFailed { config_failed_at(status) } else { None };
            return Some(Self::refused(reason.declaration().name, &condition.message, at));
        }
        None
    }

    fn refused(reason: &'static str, message: &str, at: Option<Timestamp>) -> Self {
        Self::Refused(Box::new(RefusedOffer { reason, message: shorten(message, FAILURE_LIMIT).into(), at }))
    }
}

/// Returns the condition to which a reason belongs, if it has this reason now.
fn condition_with(status: &AgentStatus, reason: AgentReason) -> Option<&Condition> {
    let condition = find(&status.conditions, reason.condition())?;
    (AgentReason::from_name(&condition.reason) == Some(reason)).then_some(condition)
}

fn config_failed_at(status: &AgentStatus) -> Option<Timestamp> {
    let failed = status.remote_config.as_ref()?.failed.as_ref()?;
    Some(failed.at.0)
}

/// Returns the connection settings, if the agent is offered some and can report their result.
fn settings_to_report_on(status: &AgentStatus) -> Option<&AgentConnectionSettings> {
    let settings = status.connection_settings.as_ref()?;
    let can_report = CapabilitySet::from_names(&status.capabilities).has(Capability::ReportsConnectionSettingsStatus);
    if can_report && settings.offered.is_some() { Some(settings) } else { None }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn agent_without_its_packages_has_not_applied_the_revision() {
        for reason in AgentReason::ALL.iter().filter(|reason| reason.condition().as_str() == "PackagesInstalled") {
            let name = reason.declaration().name;
            let status = json!({"conditions": [{"type": "PackagesInstalled", "status": "", "reason": name,
                "message": "why", "lastTransitionTime": "2026-11-29T12:00:00Z"}]});
            let expected = match name {
                "Installed" | "PackagesUnsupported" => OfferProgress::Applied,
                "InstallFailed" | "NoArtifact" => OfferProgress::refused(name, "why", None),
                _ => OfferProgress::Applying,
            };
            assert_eq!(OfferProgress::of(&serde_json::from_value(status).unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn progress_combines_configuration_and_connection_settings() {
        let at = Timestamp::UNIX_EPOCH;
        let failed = json!({"hash": "aa", "error": "no route", "at": at.to_string()});
        let refused = OfferProgress::refused("ConnectionSettingsFailed", "no route", Some(at));
        for (reason, settings, expected) in [
            ("Applied", json!(null), OfferProgress::Applied),
            ("ReportUnsupported", json!(null), OfferProgress::Applied),
            (
                "Applied",
                json!({"offered": "aa", "lastReported": "aa", "status": "Applying"}),
                OfferProgress::Connecting,
            ),
            ("Applied", json!({"withheld": "why"}), OfferProgress::Applied),
            ("Pending", json!(null), OfferProgress::Unanswered),
            ("Applying", json!(null), OfferProgress::Applying),
            ("ComponentMissing", json!(null), OfferProgress::refused("ComponentMissing", "why", None)),
            ("TemplateFailed", json!(null), OfferProgress::refused("TemplateFailed", "why", None)),
            ("Applied", json!({"offered": "aa", "lastReported": "bb"}), OfferProgress::Unanswered),
            ("Applied", json!({"offered": "aa", "lastReported": "bb", "failed": failed}), refused),
            ("Applied", json!({"offered": "bb", "lastReported": "bb", "failed": failed}), OfferProgress::Applied),
        ] {
            let status = json!({"capabilities": ["ReportsConnectionSettingsStatus"], "connectionSettings": settings,
                "conditions": [{"type": "ConfigApplied", "status": "", "reason": reason, "message": "why",
                    "lastTransitionTime": at.to_string()}]});
            assert_eq!(OfferProgress::of(&serde_json::from_value(status).unwrap()), expected, "{reason}, {settings}");
        }
    }
}
