//! The conditions of an agent: status, reason and message.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use opamp::{
    messages::AgentCapabilities as Capability,
    offers::{OfferKind, OfferState},
    reports::{AgentRecord, Health},
    session::SessionEnd,
    text::{ERROR_LIMIT, shorten},
};
use opamp_operator_api::{
    condition::{ConditionStatus, ConditionType, DesiredCondition, find},
    reasons::AgentReason,
};
use opamp_operator_core::{agent_summary::Acceptance, rollout::offer_kinds::prerequisites};

use super::view::{
    AgentView, AssignmentView, FleetOfferView, FleetView, IssuedCertificateView, LivenessView, OfferConditionView,
    UnmatchedCause,
};
use crate::agents::status::encoding::{self, DENIED_MESSAGE, NO_CAUSE, REVOKED_MESSAGE, approval_command, cause};

/// The messages of `ConfigApplied` for an agent without a fleet, and for one that waits for approval.
pub(super) const NOT_MATCHED: &str = "no fleet selects the agent";
pub(super) const NOT_ACCEPTED: &str = "the configuration is offered after the agent is approved";

/// Returns `Ready` first, then the conditions that it depends on, most important first. `record` is the view's record,
/// completed with what was known before.
pub(super) fn desired_conditions(
    view: &AgentView,
    record: &AgentRecord,
    previous: &[Condition],
) -> Vec<DesiredCondition> {
    let mut found = reasons(view, record, |condition| known_reason(previous, condition));
    found.extend(data_flowing(view, known_reason(previous, ConditionType::DataFlowing)));
    encoding::conditions(found)
}

/// Returns `DataFlowing`, but only if the agent reports its counters.
fn data_flowing(view: &AgentView, known: Option<(AgentReason, String)>) -> Option<(AgentReason, String)> {
    // The agent has not told this process its capabilities.
    let Some(facts) = &view.facts else { return known };
    facts.flow.as_ref()?.condition(known)
}

/// Returns the reason and the message of each condition that `Ready` depends on, most important first. `known` returns
/// the previous ones, for what the agent has not reported to this process.
pub(super) fn reasons(
    view: &AgentView,
    record: &AgentRecord,
    known: impl Fn(ConditionType) -> Option<(AgentReason, String)>,
) -> Vec<(AgentReason, String)> {
    let mut found = vec![matched(&view.assignment), connected(view.connection.liveness)];
    if let Some(certificate) = certificate_issued(view) {
        found.push(certificate);
    }
    for (kind, condition) in prerequisites() {
        if let Some(prerequisite) = prerequisite(&view.prerequisites[kind], || known(condition)) {
            found.push(prerequisite);
        }
    }
    found.push(config_applied(view, record));
    found.push(healthy(record, || known(ConditionType::Healthy)));
    for (_, message) in &mut found {
        *message = shorten(message, ERROR_LIMIT);
    }
    // Its message may be a command, which must stay complete.
    found.insert(0, accepted(view));
    found
}

fn accepted(view: &AgentView) -> (AgentReason, String) {
    match view.acceptance {
        Acceptance::Admitted => (AgentReason::Admitted, String::new()),
        Acceptance::Pending => (AgentReason::PendingApproval, approval_command(&view.namespace, &view.uid)),
        Acceptance::Denied => (AgentReason::Denied, DENIED_MESSAGE.into()),
        Acceptance::Revoked => (AgentReason::Revoked, REVOKED_MESSAGE.into()),
    }
}

fn matched(assignment: &AssignmentView) -> (AgentReason, String) {
    match assignment {
        AssignmentView::Matched(_) => (AgentReason::FleetSelects, String::new()),
        AssignmentView::Unmatched(cause) => unmatched(*cause),
    }
}

pub(super) fn unmatched(cause: UnmatchedCause) -> (AgentReason, String) {
    let (reason, message) = match cause {
        UnmatchedCause::NoFleetSelects => {
            (AgentReason::NoFleetSelects, "no fleet selects this agent; it keeps its current configuration")
        }
        UnmatchedCause::DescriptionMissing => {
            (AgentReason::DescriptionMissing, "the agent has not sent its description")
        }
        UnmatchedCause::AccessDenied => (AgentReason::NoFleetSelects, "a denied or revoked agent belongs to no fleet"),
    };
    (reason, message.into())
}

fn connected(liveness: LivenessView) -> (AgentReason, String) {
    let LivenessView::Disconnected { cause, .. } = liveness else { return (AgentReason::SessionOpen, String::new()) };
    let (reason, message) = match cause {
        SessionEnd::Goodbye | SessionEnd::Reidentified => (AgentReason::AgentDisconnected, "the agent disconnected"),
        SessionEnd::SocketClosed => {
            (AgentReason::ConnectionClosed, "the connection was closed, and the agent has not connected again")
        }
        SessionEnd::Silent => (AgentReason::HeartbeatMissing, "the agent has not sent anything for too long"),
    };
    (reason, message.into())
}

/// Returns `CertificateIssued`, but only if the fleet's connection settings request a certificate for the agent.
fn certificate_issued(view: &AgentView) -> Option<(AgentReason, String)> {
    Some(match &view.issued_certificate {
        IssuedCertificateView::NothingToShow => return None,
        IssuedCertificateView::Valid(_) => (AgentReason::CertificateValid, String::new()),
        IssuedCertificateView::Pending | IssuedCertificateView::AwaitingSigner(_)
            if view.acceptance != Acceptance::Admitted =>
        {
            (AgentReason::CertificatePending, "the certificate is issued after the agent is approved".into())
        }
        IssuedCertificateView::Pending => (AgentReason::CertificatePending, "the certificate is being issued".into()),
        IssuedCertificateView::AwaitingSigner(what) => (AgentReason::CertificatePending, what.clone()),
        IssuedCertificateView::Refused(why) => (AgentReason::CertificateRefused, why.clone()),
        IssuedCertificateView::Expired(at) => {
            (AgentReason::CertificateExpired, format!("the certificate expired at {at}"))
        }
    })
}

fn prerequisite(
    view: &OfferConditionView,
    known: impl FnOnce() -> Option<(AgentReason, String)>,
) -> Option<(AgentReason, String)> {
    match view {
        OfferConditionView::Nothing => None,
        OfferConditionView::Undetermined => known(),
        OfferConditionView::Known(reason, message) => Some((*reason, message.clone())),
    }
}

fn healthy(record: &AgentRecord, known: impl FnOnce() -> Option<(AgentReason, String)>) -> (AgentReason, String) {
    if let Some(health) = &record.health {
        if health.healthy {
            return (AgentReason::ReportedHealthy, String::new());
        }
        return (AgentReason::ReportedUnhealthy, unhealthy_cause(health));
    }
    if !record.capabilities.has(Capability::ReportsHealth) {
        return (AgentReason::HealthUnsupported, "the agent does not report its health".into());
    }
    // The agent may have reported its health to an earlier process.
    match known() {
        None | Some((AgentReason::HealthUnsupported, _)) => {
            (AgentReason::HealthPending, "the agent has not reported its health yet".into())
        }
        Some(known) => known,
    }
}

/// Returns the most specific cause that an unhealthy agent reports.
fn unhealthy_cause(health: &Health) -> String {
    if !health.last_error.is_empty() {
        return String::from(&*health.last_error);
    }
    if !health.status.is_empty() {
        return String::from(&*health.status);
    }
    match health.unhealthy_components.first() {
        Some(component) => format!("{}: {}", component.path, component.last_error),
        None => NO_CAUSE.into(),
    }
}

fn config_applied(view: &AgentView, record: &AgentRecord) -> (AgentReason, String) {
    let AssignmentView::Matched(FleetView { name, offer }) = &view.assignment else {
        return (AgentReason::NotMatched, NOT_MATCHED.into());
    };
    if view.acceptance != Acceptance::Admitted {
        return (AgentReason::NotAccepted, NOT_ACCEPTED.into());
    }
    if !record.capabilities.has(Capability::AcceptsRemoteConfig) {
        return match offer {
            FleetOfferView::Offer { remote_config: None, .. } | FleetOfferView::NoRevision => {
                (AgentReason::NothingToApply, String::new())
            }
            FleetOfferView::Offer { .. } | FleetOfferView::NotRendered { .. } => {
                let message =
                    format!("the agent does not accept remote configuration, but fleet {name} has files for it");
                (AgentReason::Unsupported, message)
            }
        };
    }
    match offer {
        FleetOfferView::NoRevision => {
            (AgentReason::NoRevision, format!("fleet {name} has no revision yet; see its conditions"))
        }
        FleetOfferView::NotRendered { reason, message, .. } => (*reason, message.clone()),
        FleetOfferView::Offer { remote_config: None, .. } => (AgentReason::NothingToApply, String::new()),
        FleetOfferView::Offer { remote_config: Some(offered), .. } => {
            let (reason, message) = offer_result(record, offered.as_bytes());
            // The agent may have got the configuration before the operator began to withhold it.
            // If it has applied it, only a contradiction in its effective configuration is such an obstacle.
            if matches!(reason, AgentReason::Pending | AgentReason::ReportUnsupported | AgentReason::Applied)
                && let OfferConditionView::Known(withheld, why) = &view.prerequisites[OfferKind::RemoteConfig]
            {
                return (*withheld, why.clone());
            }
            (reason, message)
        }
    }
}

/// Returns the result of the offered configuration. Ignores reports about any other configuration.
pub(crate) fn offer_result(record: &AgentRecord, offered: &[u8]) -> (AgentReason, String) {
    let offer = &record.offers[OfferKind::RemoteConfig];
    if let Some(report) = &offer.report
        && report.hash == offered
    {
        match report.state {
            OfferState::Applied => return (AgentReason::Applied, String::new()),
            OfferState::Failed => return (AgentReason::ConfigFailed, cause(&report.error).into()),
            OfferState::Applying => return (AgentReason::Applying, "the agent is applying the configuration".into()),
            OfferState::Unset | OfferState::Unknown(_) => {}
        }
    }
    // The operator withholds a configuration that would make an `otel_bridge` delete a collector.
    if let Some(collectors) = &record.collectors
        && let Some((hash, why)) = &collectors.withheld
        && hash.as_bytes() == offered
    {
        return (AgentReason::ConfigFailed, cause(why).into());
    }
    // The agent may have reported on another configuration since this one failed.
    if let Some(failed) = &offer.failed
        && failed.hash == offered
    {
        return (AgentReason::ConfigFailed, cause(&failed.error).into());
    }
    if !record.capabilities.has(Capability::ReportsRemoteConfig) {
        return (AgentReason::ReportUnsupported, "the agent does not report the result".into());
    }
    (AgentReason::Pending, "the agent has not reported on the configuration yet".into())
}

/// Returns the reason and message of a condition, if this version knows the reason and it matches the condition's type
/// and status.
pub(super) fn known_reason(conditions: &[Condition], kind: ConditionType) -> Option<(AgentReason, String)> {
    let condition = find(conditions, kind)?;
    let reason = AgentReason::from_name(&condition.reason)?;
    if reason.condition() != kind || reason.verdict() != ConditionStatus::of(condition) {
        return None;
    }
    Some((reason, condition.message.clone()))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use opamp::{
        offers::{FailedOffer, OfferReport},
        reports::{Health, UnhealthyComponent},
    };

    use super::{
        super::view::tests::{capabilities, given, issued_certificate, offered, revision, view},
        *,
    };

    fn report(hash: &[u8], state: OfferState, error: &str) -> OfferReport {
        OfferReport { hash: hash.into(), state, error: error.into(), since: Timestamp::UNIX_EPOCH }
    }

    fn reason(found: &(AgentReason, String)) -> (AgentReason, &str) {
        (found.0, &found.1)
    }

    #[test]
    fn config_applied_reason_depends_on_acceptance_fleet_and_capabilities() {
        let offer = |remote_config| given(FleetOfferView::Offer { revision: revision(), remote_config });
        let failing = given(FleetOfferView::NotRendered {
            reason: AgentReason::TemplateFailed,
            revision: revision(),
            message: "no host.name".into(),
        });
        let able = view().record;
        let unable = AgentRecord { capabilities: capabilities(&[Capability::ReportsStatus]), ..able.clone() };
        for (assignment, record, expected) in [
            (AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects), &able, AgentReason::NotMatched),
            (offer(Some(offered())), &unable, AgentReason::Unsupported),
            (given(FleetOfferView::NoRevision), &able, AgentReason::NoRevision),
            (failing, &able, AgentReason::TemplateFailed),
            (offer(None), &able, AgentReason::NothingToApply),
            (offer(Some(offered())), &able, AgentReason::Pending),
        ] {
            let view = AgentView { assignment, ..view() };
            assert_eq!(config_applied(&view, record).0, expected);
        }
        let pending = AgentView { acceptance: Acceptance::Pending, ..view() };
        assert_eq!(config_applied(&pending, &able).0, AgentReason::NotAccepted);
    }

    #[test]
    fn accepted_condition_comes_first_and_contains_the_approval_command() {
        let command = r#"kubectl -n telemetry patch agent 01900000-0000-7000-8000-000000000001 --type=merge -p '{"spec":{"access":"Approved"}}'"#;
        for (acceptance, reason, message) in [
            (Acceptance::Admitted, "Admitted", ""),
            (Acceptance::Pending, "PendingApproval", command),
            (Acceptance::Denied, "Denied", "spec.access is Denied; set it to Approved to admit the agent"),
            (
                Acceptance::Revoked,
                "Revoked",
                "spec.access is Revoked, here or in the Agent that the label opamp.dev/predecessor names; set it to Approved to \
     let the agent enroll again",
            ),
        ] {
            let found = desired_conditions(&AgentView { acceptance, ..view() }, &view().record, &[]);
            assert_eq!(
                (found[1].condition.as_str(), found[1].reason, &*found[1].message),
                ("Accepted", reason, message)
            );
            if acceptance != Acceptance::Admitted {
                assert_eq!(
                    (found[0].condition.as_str(), found[0].reason, &*found[0].message),
                    ("Ready", reason, message)
                );
            }
        }
    }

    #[test]
    fn certificate_issued_condition_exists_only_for_requested_certificates() {
        let end = Timestamp::UNIX_EPOCH;
        let observed = |issued: IssuedCertificateView, acceptance| {
            let found = desired_conditions(
                &AgentView { acceptance, issued_certificate: issued, ..view() },
                &view().record,
                &[],
            );
            let found = found.iter().find(|finding| finding.condition.as_str() == "CertificateIssued");
            found.map(|finding| (finding.reason, finding.message.clone()))
        };
        for (issued, reason, message) in [
            (issued_certificate("0a", "opamp-cert-1"), "CertificateValid", ""),
            (IssuedCertificateView::Pending, "CertificatePending", "the certificate is being issued"),
            (IssuedCertificateView::Refused("too weak".into()), "CertificateRefused", "too weak"),
            (
                IssuedCertificateView::Expired(end),
                "CertificateExpired",
                "the certificate expired at 1970-01-01T00:00:00Z",
            ),
        ] {
            assert_eq!(observed(issued, Acceptance::Admitted), Some((reason, message.into())));
        }
        assert_eq!(observed(IssuedCertificateView::NothingToShow, Acceptance::Admitted), None);
        let waits = "the certificate is issued after the agent is approved";
        assert_eq!(
            observed(IssuedCertificateView::Pending, Acceptance::Pending),
            Some(("CertificatePending", waits.into()))
        );
    }

    #[test]
    fn approval_command_is_complete_for_the_longest_namespace() {
        let namespace = "n".repeat(63);
        let found = desired_conditions(
            &AgentView { acceptance: Acceptance::Pending, namespace, ..view() },
            &view().record,
            &[],
        );
        for finding in &found[..2] {
            assert!(!finding.message.contains('…') && finding.message.ends_with('\''), "{finding:?}");
        }
    }

    #[test]
    fn config_applied_ignores_reports_about_other_configurations() {
        use OfferState::{Applied, Applying, Failed, Unknown, Unset};
        const SILENT: &str = "the agent has not reported on the configuration yet";
        let this = *offered().as_bytes();
        let failed = |hash: &[u8]| {
            Some(FailedOffer { hash: hash.into(), error: "no such exporter".into(), at: Timestamp::UNIX_EPOCH })
        };
        for (case, remote_config, failed_config, expected) in [
            ("applied", report(&this, Applied, ""), None, (AgentReason::Applied, "")),
            ("applied at last", report(&this, Applied, ""), failed(&this), (AgentReason::Applied, "")),
            (
                "applying",
                report(&this, Applying, ""),
                None,
                (AgentReason::Applying, "the agent is applying the configuration"),
            ),
            ("failed", report(&this, Failed, "bad"), None, (AgentReason::ConfigFailed, "bad")),
            ("no cause", report(&this, Failed, ""), None, (AgentReason::ConfigFailed, "the agent reported no cause")),
            (
                "failed before",
                report(b"x", Applied, ""),
                failed(&this),
                (AgentReason::ConfigFailed, "no such exporter"),
            ),
            ("another failed", report(b"x", Failed, "bad"), failed(b"x"), (AgentReason::Pending, SILENT)),
            ("unset", report(&this, Unset, ""), None, (AgentReason::Pending, SILENT)),
            ("a state of the future", report(&this, Unknown(9), ""), None, (AgentReason::Pending, SILENT)),
        ] {
            let mut record = view().record;
            record.offers[OfferKind::RemoteConfig].report = Some(Box::new(remote_config));
            record.offers[OfferKind::RemoteConfig].failed = failed_config.map(Box::new);
            assert_eq!(reason(&offer_result(&record, offered().as_bytes())), expected, "{case}");
        }
    }

    #[test]
    fn healthy_condition_contains_the_reported_error() {
        let component =
            UnhealthyComponent { path: "exporter:otlp".into(), last_error: "refused".into(), ..Default::default() };
        let components = Health { unhealthy_components: vec![component], ..Health::default() };
        let words = Health { last_error: "disk full".into(), status: "degraded".into(), ..components.clone() };
        for (health, bits, expected) in [
            (Some(Health { healthy: true, ..Health::default() }), &[][..], (AgentReason::ReportedHealthy, "")),
            (Some(words), &[], (AgentReason::ReportedUnhealthy, "disk full")),
            (Some(components), &[], (AgentReason::ReportedUnhealthy, "exporter:otlp: refused")),
            (Some(Health::default()), &[], (AgentReason::ReportedUnhealthy, "the agent reported no cause")),
            (
                None,
                &[Capability::ReportsHealth],
                (AgentReason::HealthPending, "the agent has not reported its health yet"),
            ),
            (None, &[], (AgentReason::HealthUnsupported, "the agent does not report its health")),
        ] {
            let record = AgentRecord {
                health: health.map(Box::new),
                capabilities: capabilities(bits),
                ..AgentRecord::default()
            };
            assert_eq!(reason(&healthy(&record, || None)), expected);
        }
    }

    #[test]
    fn true_conditions_have_no_message_and_long_messages_are_shortened() {
        let mut view = view();
        view.record.offers[OfferKind::RemoteConfig].report =
            Some(Box::new(report(offered().as_bytes(), OfferState::Applied, "")));
        for finding in desired_conditions(&view, &view.record, &[]) {
            if finding.status == opamp_operator_api::condition::ConditionStatus::True {
                assert_eq!(finding.message, "", "{:?}", finding.condition);
            }
        }
        view.record.offers[OfferKind::RemoteConfig].report =
            Some(Box::new(report(offered().as_bytes(), OfferState::Failed, &"ä".repeat(5_000))));
        let longest =
            desired_conditions(&view, &view.record, &[]).into_iter().map(|finding| finding.message.len()).max();
        assert!(longest.is_some_and(|longest| longest <= ERROR_LIMIT && longest > ERROR_LIMIT - 4));
    }
}
