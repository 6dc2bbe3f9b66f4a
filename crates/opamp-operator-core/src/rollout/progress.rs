//! Combines the results of all kinds of offers. Rollouts and the counters of a fleet depend only on this result.

use jiff::Timestamp;
use opamp::{offers::OfferKind, text::shorten};
use opamp_operator_api::{agent::AgentStatus, reasons::AgentReason};

use crate::rollout::offer_kinds::result_rules;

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
    pub(crate) fn of(status: &AgentStatus) -> Self {
        let find = |reason: &AgentReason| {
            let wanted = (reason.condition().as_str(), reason.declaration().name);
            Some((*reason, &status.conditions.iter().find(|it| (&*it.type_, &*it.reason) == wanted)?.message))
        };
        // A failed prerequisite explains more than the configuration that depends on it.
        let mut kinds = OfferKind::ALL.map(result_rules);
        kinds.sort_by_key(|rules| rules.prerequisite.is_none());
        if let Some((reason, message)) = kinds.iter().flat_map(|rules| rules.refusals).find_map(find) {
            let config = status.remote_config.as_ref().filter(|_| reason == AgentReason::ConfigFailed);
            let at = config.and_then(|config| Some(config.failed.as_ref()?.at.0));
            return Self::refused(reason.declaration().name, message, at);
        }
        let reports = status.capabilities.iter().any(|capability| capability == "ReportsConnectionSettingsStatus");
        let settings = status.connection_settings.as_ref().filter(|settings| reports && settings.offered.is_some());
        let failed =
            settings.and_then(|it| it.failed.as_ref().filter(|failed| Some(&failed.hash) == it.offered.as_ref()));
        if let Some(failed) = failed {
            Self::refused("ConnectionSettingsFailed", &failed.error, Some(failed.at.0))
        } else if kinds.iter().flat_map(|rules| rules.unfinished).find_map(find).is_some() {
            Self::Applying
        } else if settings.is_some_and(|it| it.status.as_deref() == Some("Applying")) {
            Self::Connecting
        } else if find(&AgentReason::Pending).is_some() || settings.is_some_and(|it| it.offered != it.last_reported) {
            Self::Unanswered
        } else {
            Self::Applied
        }
    }

    fn refused(reason: &'static str, message: &str, at: Option<Timestamp>) -> Self {
        Self::Refused(Box::new(RefusedOffer { reason, message: shorten(message, FAILURE_LIMIT).into(), at }))
    }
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
