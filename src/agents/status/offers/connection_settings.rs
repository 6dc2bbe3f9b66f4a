//! The parts of an agent's status about its connection settings and its certificate.

use jiff::Timestamp;
use opamp::{
    messages::AgentCapabilities as Capability,
    offers::{OfferKind, OfferStatus},
    reports::AgentRecord,
    text::{ERROR_LIMIT, shorten},
};
use opamp_operator_api::agent::{AgentConnectionSettings, AgentStatus, CertificateStatus};
use opamp_operator_core::agent_summary::offer_state::format_state;

use super::rules::{StatusRules, failed_offer, read_failed_offer};
use crate::agents::status::view::{AgentView, ConnectionSettingsView, IssuedCertificateView};

pub(super) const RULES: StatusRules = StatusRules {
    render: |view, record, status| {
        status.connection_settings =
            connection_settings(view, record, status.connection_settings.take().unwrap_or_default());
    },
    read_back: |status| {
        let failed = read_failed_offer(status.connection_settings.as_ref()?.failed.as_ref(), status);
        Some(OfferStatus { report: None, failed })
    },
    minor_fields: &[],
};

/// Returns the offered settings and their result.
pub fn connection_settings(
    view: &AgentView,
    record: &AgentRecord,
    previous: AgentConnectionSettings,
) -> Option<AgentConnectionSettings> {
    let report = record.offers[OfferKind::ConnectionSettings].report.as_deref();
    let mut status = AgentConnectionSettings {
        offered: offered(view, record, previous.offered),
        last_reported: report.filter(|report| !report.hash.is_empty()).map(|report| hex::encode(&report.hash)),
        status: report.map(|report| format_state(report.state)),
        error: report.map(|report| report.error.clone()).unwrap_or_default(),
        failed: failed_offer(record.offers[OfferKind::ConnectionSettings].failed.as_deref(), report, previous.failed),
        withheld: match &view.connection_settings {
            ConnectionSettingsView::Undetermined => previous.withheld,
            ConnectionSettingsView::Partial(_, why) => {
                shorten(&format!("{why}; the agent gets only the section opamp"), ERROR_LIMIT)
            }
            ConnectionSettingsView::Withheld(why) => shorten(why, ERROR_LIMIT),
            ConnectionSettingsView::Nothing | ConnectionSettingsView::Offered(_) => String::new(),
        },
    };
    // The agent may have reported to an earlier process.
    if report.is_none() && record.capabilities.has(Capability::ReportsConnectionSettingsStatus) {
        status.last_reported = previous.last_reported;
        status.status = previous.status;
        status.error = previous.error;
    }
    let reported_failure = status.failed.as_ref().filter(|failed| status.last_reported.as_ref() == Some(&failed.hash));
    if reported_failure.is_some_and(|failed| failed.error == status.error) {
        status.error.clear();
    }
    (status != AgentConnectionSettings::default()).then_some(status)
}

/// Returns the hash of the settings that the agent should have. If the agent does not report their status, returns the
/// settings that it has probably applied. The next process does not offer these settings again, but it does offer any
/// others.
fn offered(view: &AgentView, record: &AgentRecord, previous: Option<String>) -> Option<String> {
    if !record.capabilities.has(Capability::ReportsConnectionSettingsStatus) {
        return view.assumed_connection_settings.map(|hash| hash.to_string());
    }
    match &view.connection_settings {
        ConnectionSettingsView::Offered(hash) | ConnectionSettingsView::Partial(hash, _) => Some(hash.to_string()),
        // The agent keeps its settings.
        ConnectionSettingsView::Undetermined | ConnectionSettingsView::Withheld(_) => previous,
        ConnectionSettingsView::Nothing => None,
    }
}

/// Returns the certificate that protects the agent's identity: the one in use, or the last one seen in use while it is
/// valid. A newer certificate replaces it only when it is seen in use, so that the status never loses the one in use.
pub fn certificate(view: &AgentView, previous: &AgentStatus, now: Timestamp) -> Option<CertificateStatus> {
    let previous = previous.certificate.as_ref();
    let issued = if let IssuedCertificateView::Valid(issued) = &view.issued_certificate { Some(issued) } else { None };
    let exclusive = previous.filter(|previous| previous.in_use_since.is_some() && now < previous.not_after.0);
    let Some(in_use) = view.certificate.as_ref().or(exclusive) else { return issued.or(previous).cloned() };
    // The connection shows neither the Secret nor a use before this session.
    let mut in_use = in_use.clone();
    if let Some(previous) = previous {
        complete_certificate(&mut in_use, previous);
    }
    if let Some(issued) = issued {
        complete_certificate(&mut in_use, issued);
    }
    Some(in_use)
}

/// Copies what another source knows about the same certificate.
fn complete_certificate(certificate: &mut CertificateStatus, known: &CertificateStatus) {
    if known.serial != certificate.serial {
        return;
    }
    if let Some(secret) = &known.secret_ref {
        certificate.secret_ref = Some(secret.clone());
    }
    if let Some(since) = &known.in_use_since {
        certificate.in_use_since = Some(since.clone());
    }
}

#[cfg(test)]
mod tests {
    use jiff::ToSpan as _;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use opamp::offers::{FailedOffer, OfferHash, OfferReport, OfferState};
    use opamp_operator_api::agent::FailedConfigStatus;

    use super::*;
    use crate::agents::status::view::tests::{MORNING, capabilities, issued_certificate, used_certificate, view};

    fn hash() -> OfferHash {
        OfferHash::of(b"settings")
    }

    fn reporting(connection_settings: ConnectionSettingsView) -> AgentView {
        let mut view = AgentView { connection_settings, ..view() };
        view.record.capabilities = capabilities(&[Capability::ReportsConnectionSettingsStatus]);
        view
    }

    fn shown(view: &AgentView, earlier: Option<&AgentConnectionSettings>) -> Option<AgentConnectionSettings> {
        connection_settings(view, &view.record, earlier.cloned().unwrap_or_default())
    }

    fn failed_status() -> FailedConfigStatus {
        FailedConfigStatus { hash: hash().to_string(), error: "401".into(), at: Time(MORNING) }
    }

    #[test]
    fn offered_connection_settings_follow_fleet_and_stay_while_undetermined() {
        let offered = shown(&reporting(ConnectionSettingsView::Offered(hash())), None).expect("settings");
        assert_eq!(offered.offered, Some(hash().to_string()));
        let withheld = shown(&reporting(ConnectionSettingsView::Withheld("a value is missing".into())), Some(&offered));
        let withheld = withheld.expect("settings");
        assert_eq!((&withheld.offered, withheld.withheld.as_str()), (&offered.offered, "a value is missing"));
        assert_eq!(shown(&reporting(ConnectionSettingsView::Undetermined), Some(&withheld)).as_ref(), Some(&withheld));
        assert_eq!(
            shown(&reporting(ConnectionSettingsView::Offered(hash())), Some(&withheld)).as_ref(),
            Some(&offered)
        );
        assert_eq!(shown(&reporting(ConnectionSettingsView::Nothing), Some(&withheld)), None);
    }

    #[test]
    fn non_reporting_agent_shows_only_assumed_connection_settings() {
        let sent = AgentView { connection_settings: ConnectionSettingsView::Offered(hash()), ..view() };
        assert_eq!(shown(&sent, None), None, "the offer may not have arrived");
        let taken = AgentView { assumed_connection_settings: Some(hash()), ..sent.clone() };
        let taken = shown(&taken, None).expect("settings");
        assert_eq!(taken.offered, Some(hash().to_string()));
        assert_eq!(shown(&sent, Some(&taken)), None, "the agent has not applied the new offer");
    }

    #[test]
    fn failed_connection_settings_stay_in_status_until_applied() {
        let mut view = reporting(ConnectionSettingsView::Offered(hash()));
        let earlier = AgentConnectionSettings { failed: Some(failed_status()), ..AgentConnectionSettings::default() };
        let report = |hash: &[u8], state| {
            Some(Box::new(OfferReport { hash: hash.into(), state, error: "401".into(), since: MORNING }))
        };
        for (hash, state, stays, error) in [
            (&b"another"[..], OfferState::Applied, true, "401"),
            (hash().as_bytes(), OfferState::Failed, true, ""),
            (hash().as_bytes(), OfferState::Applied, false, "401"),
        ] {
            view.record.offers[OfferKind::ConnectionSettings].report = report(hash, state);
            let status = shown(&view, Some(&earlier)).expect("settings");
            assert_eq!(status.failed.is_some(), stays, "{state:?}");
            assert_eq!(status.last_reported, Some(hex::encode(hash)));
            assert_eq!(status.error, error, "only if `failed` does not contain it");
        }
        let error = "bad".to_owned();
        let failed = FailedOffer { hash: hash().as_bytes().to_vec(), error, at: MORNING };
        view.record.offers[OfferKind::ConnectionSettings].failed = Some(Box::new(failed));
        let status = shown(&view, None).expect("settings");
        assert_eq!(status.failed, Some(FailedConfigStatus { error: "bad".into(), ..failed_status() }));
    }

    #[test]
    fn status_shows_current_certificate_until_the_next_one_is_in_use() {
        let issued = |serial: &str| issued_certificate(serial, &format!("secret-{serial}"));
        let used = |serial: &str| Some(used_certificate(serial, MORNING));
        let observed = |view: &AgentView, earlier: Option<CertificateStatus>, now| {
            let previous = AgentStatus { certificate: earlier, ..AgentStatus::default() };
            certificate(view, &previous, now)
        };
        let summary = |status: &Option<CertificateStatus>| {
            let status = status.as_ref().expect("a certificate");
            let secret = status.secret_ref.as_ref().expect("its Secret").name.clone();
            (status.serial.clone(), secret, status.in_use_since.is_some())
        };
        let first = observed(&AgentView { issued_certificate: issued("0a"), ..view() }, None, MORNING);
        assert_eq!(summary(&first), ("0a".into(), "secret-0a".into(), false));
        let first = observed(
            &AgentView { issued_certificate: issued("0a"), certificate: used("0a"), ..view() },
            first,
            MORNING,
        );
        assert_eq!(summary(&first), ("0a".into(), "secret-0a".into(), true));
        let renewed = AgentView { issued_certificate: issued("0b"), ..view() };
        assert_eq!(observed(&renewed, first.clone(), MORNING), first, "the new one was not seen yet");
        assert_eq!(
            summary(&observed(&renewed, first.clone(), MORNING + 168.hours())).0,
            "0b",
            "the old certificate has expired"
        );
        assert_eq!(observed(&view(), first.clone(), MORNING + 168.hours()), first, "nothing else has changed");
        let second = observed(&AgentView { certificate: used("0b"), ..renewed }, first, MORNING);
        assert_eq!(summary(&second), ("0b".into(), "secret-0b".into(), true));
    }

    #[test]
    fn partial_settings_show_their_hash_and_what_is_missing() {
        let partial = shown(&reporting(ConnectionSettingsView::Partial(hash(), "no token".into())), None).unwrap();
        assert_eq!(partial.offered, Some(hash().to_string()));
        assert_eq!(partial.withheld, "no token; the agent gets only the section opamp");
    }
}
