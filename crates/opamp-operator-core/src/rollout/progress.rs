//! Combines the results of all kinds of offers. Rollouts and the counters of a fleet use it instead of the single offers.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use opamp::{
    capabilities::CapabilitySet,
    messages::AgentCapabilities as Capability,
    offers::{OfferKind, OfferState},
};
use opamp_operator_api::{
    agent::{AgentConnectionSettings, AgentStatus},
    reasons::AgentReason,
};
use serde::{Deserialize, Serialize};

use crate::{agent_facts::gist::gist, agent_summary::offer_state::parse_state, rollout::offer_kinds::result_rules};

/// The maximum length in bytes of a stored error message. It is enough for the samples in a fleet's status, of which
/// there are at most twenty.
pub const FAILURE_LIMIT: usize = 500;

/// The reason of a refusal of connection settings. All other reasons are those of conditions.
const SETTINGS_FAILED: &str = "ConnectionSettingsFailed";

/// What an agent has done with the offers of its revision.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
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
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RefusedOffer {
    /// The reason in one word.
    pub reason: Box<str>,
    /// The error, at most 500 bytes of it.
    pub message: Box<str>,
    /// When the agent reported the failure. `None` if the operator has found it.
    pub at: Option<Timestamp>,
}

impl RefusedOffer {
    /// Returns the reason for an Event, which must be one of a fixed set of words.
    #[must_use]
    pub fn fixed_reason(&self) -> &'static str {
        AgentReason::from_name(&self.reason).map_or(SETTINGS_FAILED, |reason| reason.declaration().name)
    }
}

/// The result of each kind of offer.
pub struct OfferResults<'a> {
    /// The reason and the message of each condition.
    pub reasons: &'a [(AgentReason, String)],
    /// When the agent last reported that a configuration has failed.
    pub config_failed_at: Option<Timestamp>,
    /// The result of the connection settings, which have no condition.
    pub settings: SettingsResult<'a>,
}

/// What an agent has done with its connection settings.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum SettingsResult<'a> {
    /// It uses them, is offered none, or cannot report on them.
    Applied,
    /// It has not reported on them.
    Unanswered,
    /// It is trying them.
    Applying,
    /// They have failed with this error at this time.
    Failed(&'a str, Timestamp),
}

impl OfferProgress {
    /// Combines the results. The first rule that applies decides.
    #[must_use]
    pub fn combine(results: &OfferResults<'_>) -> Self {
        if let Some(refused) = Self::refused_by_condition(results) {
            return refused;
        }
        if let SettingsResult::Failed(error, at) = results.settings {
            return Self::refused(SETTINGS_FAILED, error, Some(at));
        }
        let mut unfinished = OfferKind::ALL.into_iter().flat_map(|kind| result_rules(kind).unfinished);
        if unfinished.any(|reason| results.message_of(*reason).is_some()) {
            return Self::Applying;
        }
        if results.settings == SettingsResult::Applying {
            return Self::Connecting;
        }
        if results.message_of(AgentReason::Pending).is_some() || results.settings == SettingsResult::Unanswered {
            return Self::Unanswered;
        }
        Self::Applied
    }

    /// Reads the progress from the status of an Agent.
    pub(crate) fn of(status: &AgentStatus) -> Self {
        let reason = |condition: &Condition| {
            let reason = AgentReason::from_name(&condition.reason)?;
            (reason.condition().as_str() == condition.type_).then(|| (reason, condition.message.clone()))
        };
        Self::combine(&OfferResults {
            reasons: &status.conditions.iter().filter_map(reason).collect::<Vec<_>>(),
            config_failed_at: config_failed_at(status),
            settings: settings_to_report_on(status).map_or(SettingsResult::Applied, SettingsResult::of),
        })
    }

    /// Returns the first refusal that a condition shows.
    fn refused_by_condition(results: &OfferResults<'_>) -> Option<Self> {
        // A failed prerequisite explains more than the configuration that depends on it.
        let mut kinds = OfferKind::ALL.map(result_rules);
        kinds.sort_by_key(|rules| rules.prerequisite.is_none());
        for &reason in kinds.iter().flat_map(|rules| rules.refusals) {
            let Some(message) = results.message_of(reason) else { continue };
            let at = if reason == AgentReason::ConfigFailed { results.config_failed_at } else { None };
            return Some(Self::refused(reason.declaration().name, message, at));
        }
        None
    }

    fn refused(reason: &str, message: &str, at: Option<Timestamp>) -> Self {
        let message = gist(message, FAILURE_LIMIT).into();
        Self::Refused(Box::new(RefusedOffer { reason: reason.into(), message, at }))
    }
}

impl OfferResults<'_> {
    /// Returns the message of the condition that has this reason now.
    fn message_of(&self, wanted: AgentReason) -> Option<&str> {
        self.reasons.iter().find(|(reason, _)| *reason == wanted).map(|(_, message)| &**message)
    }
}

impl<'a> SettingsResult<'a> {
    /// Returns the result of offered settings, for an agent that can report it.
    #[must_use]
    pub fn of(settings: &'a AgentConnectionSettings) -> Self {
        if let Some(failed) = &settings.failed
            && settings.offered.as_ref() == Some(&failed.hash)
        {
            return Self::Failed(&failed.error, failed.at.0);
        }
        if settings.status.as_deref().and_then(parse_state) == Some(OfferState::Applying) {
            return Self::Applying;
        }
        if settings.offered == settings.last_reported { Self::Applied } else { Self::Unanswered }
    }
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
