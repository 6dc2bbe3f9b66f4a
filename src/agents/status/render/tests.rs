use jiff::ToSpan as _;
use opamp::{
    capabilities::CapabilitySet,
    offers::{FailedOffer, OfferHash, OfferKind, OfferReport, OfferState, OfferStatus, PerKind},
    reports::{ComponentsSummary, EffectiveConfigSummary, UnhealthyComponent, Words},
    session::SessionEnd,
};
use opamp_operator_api::{
    agent::{CertificateStatus, NotStored},
    condition::find,
    reasons::AgentReason,
};
use opamp_operator_core::merge_patch::difference;

use super::*;
use crate::agents::status::{
    from_status::record_from_status,
    view::{
        AssignmentView, ConnectionSettingsView, FleetOfferView, FleetView, UnmatchedCause,
        tests::{MORNING, capabilities, given, issued_certificate, offered, revision, used_certificate, view},
    },
};

fn owner() -> HolderIdentity {
    HolderIdentity::new("opamp-operator-0", "a1b2c3d4e5")
}

fn at(now: Timestamp, owner: &HolderIdentity) -> RenderContext<'_> {
    RenderContext { owner, claim_epoch: 3, generation: 1, now }
}

fn rendered(view: &AgentView, previous: &AgentStatus) -> AgentStatus {
    render(view, previous, at(MORNING, &owner()))
}

fn report(state: OfferState) -> OfferReport {
    OfferReport { hash: offered().as_bytes().to_vec(), state, error: String::new(), since: MORNING }
}

/// An agent that reports everything an agent can report.
fn fully_reported() -> AgentView {
    let mut view = view();
    let component = UnhealthyComponent {
        path: "pipeline:traces/exporter:otlp".into(),
        status: "StatusRecoverableError".into(),
        last_error: "rpc error: code = Unavailable".into(),
        attributes: None,
    };
    let failed = FailedOffer { hash: offered().as_bytes().to_vec(), error: "bad".into(), at: MORNING };
    view.record = AgentRecord {
        capabilities: capabilities(&[
            Capability::ReportsStatus,
            Capability::AcceptsRemoteConfig,
            Capability::ReportsRemoteConfig,
            Capability::ReportsEffectiveConfig,
            Capability::ReportsHealth,
            Capability::ReportsAvailableComponents,
        ]),
        health: Some(Box::new(Health {
            last_error: "out of memory".into(),
            started_at: Some(MORNING),
            unhealthy_components: vec![component; 7],
            unhealthy_left_out: 40,
            ..Health::default()
        })),
        offers: PerKind::default().with(
            OfferKind::RemoteConfig,
            OfferStatus {
                report: Some(Box::new(OfferReport { error: "bad".into(), ..report(OfferState::Failed) })),
                failed: Some(Box::new(failed)),
            },
        ),
        effective_config: Some(
            EffectiveConfigSummary {
                hash: [7; 32],
                size: 5_120,
                roles: None,
                is_echo: false,
                is_outdated: false,
                words: Words::default(),
            }
            .into(),
        ),
        available_components: Some(ComponentsSummary { hash: vec![9; 32], count: Some(87), names: None }.into()),
        custom_capabilities: (0..40).map(|number| format!("io.example.capability-{number}")).collect(),
        ..view.record
    };
    view
}

/// A supervisor's error report about an invalid collector configuration: a general text, the cause, and both again.
fn refusal() -> String {
    const ERRORS: &str = "decoding failed due to the following error(s):\n\n";
    let error = format!(
        "failed to get config: cannot unmarshal the configuration: {ERRORS}'exporters' error reading configuration for \
         \"otlphttp/backend\": {ERRORS}'' has invalid keys: endpont"
    );
    format!("Error: {error}\nrun finished with error: {error}")
}

/// An agent that has rejected its configuration and is otherwise healthy.
fn refusing() -> AgentView {
    let mut view = fully_reported();
    view.record.health = Some(Box::new(Health { healthy: true, started_at: Some(MORNING), ..Health::default() }));
    view.record.custom_capabilities.clear();
    view.record.offers[OfferKind::RemoteConfig].report =
        Some(Box::new(OfferReport { error: refusal(), ..report(OfferState::Failed) }));
    view.record.offers[OfferKind::RemoteConfig].failed =
        Some(Box::new(FailedOffer { hash: offered().as_bytes().to_vec(), error: refusal(), at: MORNING }));
    view
}

#[test]
fn config_applied_contains_the_full_error_and_other_fields_its_cause() {
    let status = rendered(&refusing(), &AgentStatus::default());
    let message = |kind| find(&status.conditions, kind).expect("the condition").message.clone();
    assert_eq!(message(ConditionType::ConfigApplied), refusal());
    let config = status.remote_config.clone().expect("a configuration");
    assert_eq!(config.error, "", "`failed` has it");
    for brief in [message(ConditionType::Ready), config.failed.expect("it failed").error] {
        assert!(brief.len() <= 200 && brief.ends_with("has invalid keys: endpont"), "{brief}");
    }
}

#[test]
fn restarted_operator_keeps_the_full_configuration_error() {
    let before = rendered(&refusing(), &AgentStatus::default());
    let mut quiet = refusing();
    quiet.record = AgentRecord { capabilities: quiet.record.capabilities, ..AgentRecord::default() };
    assert_eq!(rendered(&quiet, &before), before);
}

#[test]
fn in_use_since_is_the_first_use_of_the_current_certificate() {
    let used = |serial: &str, since| AgentView { certificate: Some(used_certificate(serial, since)), ..view() };
    let observed = |status: &AgentStatus| {
        let certificate = status.certificate.clone().expect("a certificate");
        (certificate.serial, certificate.in_use_since, certificate.secret_ref.map(|secret| secret.name))
    };
    let secret = SecretName { name: "opamp-cert-1".into() };
    let issued = CertificateStatus {
        serial: "0a".into(),
        not_after: Time(MORNING + 168.hours()),
        secret_ref: Some(secret),
        in_use_since: None,
    };
    let issued = AgentStatus { certificate: Some(issued), ..AgentStatus::default() };
    assert_eq!(rendered(&view(), &issued).certificate, issued.certificate, "the agent still uses another credential");
    let first = rendered(&used("0a", MORNING), &issued);
    assert_eq!(observed(&first), ("0a".into(), Some(Time(MORNING)), Some("opamp-cert-1".into())));
    let later = MORNING + 1.hour();
    assert_eq!(rendered(&used("0a", later), &first).certificate, first.certificate);
    let renewed = rendered(&used("0b", later), &first);
    assert_eq!(observed(&renewed), ("0b".into(), Some(Time(later)), None));
    assert_eq!(rendered(&view(), &renewed).certificate, renewed.certificate, "the status keeps the expiry");
}

#[test]
fn shortened_status_lists_contain_the_number_of_omitted_entries() {
    let status = rendered(&fully_reported(), &AgentStatus::default());
    let record = record_from_status(&status);
    assert_eq!(record.custom_capabilities[..], Vec::<String>::new(), "the last entry is not a capability");
    let health = status.health.expect("health");
    assert_eq!((health.unhealthy_components.len(), health.unhealthy_left_out), (3, Some(44)));
    assert_eq!(status.custom_capabilities.len(), 16);
    assert_eq!(status.custom_capabilities[15], "… 25 more");
}

#[test]
fn restarted_operator_keeps_status_until_the_agent_reports_again() {
    let before = rendered(&fully_reported(), &AgentStatus::default());
    let mut quiet = fully_reported();
    quiet.record = AgentRecord {
        capabilities: quiet.record.capabilities,
        offers: PerKind::default().with(
            OfferKind::RemoteConfig,
            OfferStatus { report: None, ..quiet.record.offers[OfferKind::RemoteConfig].clone() },
        ),
        ..AgentRecord::default()
    };
    assert_eq!(rendered(&quiet, &before), before);
}

#[test]
fn status_fields_are_removed_when_the_agent_loses_the_capability() {
    let before = rendered(&fully_reported(), &AgentStatus::default());
    let mut changed = view();
    changed.record.capabilities = capabilities(&[Capability::ReportsStatus]);
    let after = rendered(&changed, &before);
    assert_eq!(after.health, None);
    assert_eq!(after.effective_config, None);
    assert_eq!(after.available_components, None);
    assert_eq!(after.custom_capabilities, Vec::<String>::new());
}

#[test]
fn remote_config_status_survives_losing_and_regaining_the_fleet() {
    let mut view = view();
    view.record.offers[OfferKind::RemoteConfig].report = Some(Box::new(report(OfferState::Applied)));
    let before = rendered(&view, &AgentStatus::default());
    let matched = view.assignment.clone();
    view.assignment = AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
    let lost = rendered(&view, &before);
    assert_eq!((lost.fleet.as_deref(), &lost.revision), (None, &before.revision));
    assert_eq!(lost.remote_config, before.remote_config);
    assert_eq!(find(&lost.conditions, ConditionType::Matched).map(|condition| &*condition.status), Some("False"));
    view.assignment = matched;
    assert_eq!(rendered(&view, &lost), before);
}

#[test]
fn failed_remote_config_stays_in_status_until_applied() {
    let failed = rendered(&fully_reported(), &AgentStatus::default());
    let kept = |status: &AgentStatus| status.remote_config.as_ref().is_some_and(|config| config.failed.is_some());
    let mut view = view();
    for (state, expected) in [(OfferState::Applying, true), (OfferState::Applied, false)] {
        view.record.offers[OfferKind::RemoteConfig].report = Some(Box::new(report(state)));
        assert_eq!(kept(&rendered(&view, &failed)), expected, "{state:?}");
    }
    view.record.offers[OfferKind::RemoteConfig].report =
        Some(Box::new(OfferReport { hash: b"another".to_vec(), ..report(OfferState::Applied) }));
    assert!(kept(&rendered(&view, &failed)), "another was applied");
}

#[test]
fn status_keeps_the_previous_offer_until_the_fleet_has_a_new_one() {
    let before = rendered(&view(), &AgentStatus::default());
    let offered = |status: &AgentStatus| status.remote_config.as_ref().and_then(|config| config.offered.clone());
    let mut view = view();
    for (remaining, expected) in [
        (FleetOfferView::NoRevision, offered(&before)),
        (
            FleetOfferView::NotRendered {
                reason: AgentReason::TemplateFailed,
                revision: revision(),
                message: "x".into(),
            },
            offered(&before),
        ),
        (FleetOfferView::Offer { revision: revision(), remote_config: None }, None),
    ] {
        view.assignment = given(remaining);
        assert_eq!(offered(&rendered(&view, &before)), expected);
    }
}

#[test]
fn connected_condition_changes_at_the_time_of_disconnection() {
    let before = rendered(&view(), &AgentStatus::default());
    let mut view = view();
    let went = MORNING + 10.minutes();
    view.connection.liveness = LivenessView::Disconnected { since: went, cause: SessionEnd::Silent };
    let owner = owner();
    let after = render(&view, &before, at(went + 5.minutes(), &owner));
    let connected = find(&after.conditions, ConditionType::Connected).expect("the condition");
    assert_eq!((&*connected.status, &*connected.reason), ("False", "HeartbeatMissing"));
    assert_eq!(connected.last_transition_time, Time(went));
}

#[test]
fn unchanged_view_renders_the_same_status() {
    let owner = owner();
    for mut view in [view(), fully_reported()] {
        view.connection.since = "2027-01-15T08:00:00.123456789Z".parse().expect("a time");
        let status = render(&view, &AgentStatus::default(), at(MORNING, &owner));
        let acknowledged = serde_json::to_value(&status).expect("JSON");
        let read: AgentStatus = serde_json::from_value(acknowledged.clone()).expect("a status");
        let again = render(&view, &read, at(MORNING + 1.hour(), &owner));
        assert_eq!(difference(&acknowledged, &serde_json::to_value(&again).expect("JSON")), None);
    }
}

#[test]
fn agent_object_with_errors_stays_below_4_kib() {
    let metadata = 600; // name, namespace, UID, resourceVersion, times, six labels
    let mut unhealthy = fully_reported();
    unhealthy.record.health.as_mut().expect("health").last_error = "x".repeat(200);
    unhealthy.record.custom_capabilities = unhealthy.record.custom_capabilities[..4].into();
    for mut view in [refusing(), unhealthy] {
        view.record.description = Some(Attributes {
            identifying: (0..4).map(|n| (format!("service.key{n}"), "v".repeat(36))).collect(),
            non_identifying: (0..8).map(|n| (format!("host.key{n}"), "v".repeat(24))).collect(),
        });
        let status = rendered(&view, &AgentStatus::default());
        let size = serde_json::to_vec(&status).expect("JSON").len();
        assert!(size + metadata < 4_096, "{size} bytes");
    }
}

#[test]
fn agent_object_with_settings_and_certificate_stays_below_4_kib() {
    let mut agent = fully_reported();
    agent.record.health = Some(Box::new(Health { healthy: true, started_at: Some(MORNING), ..Health::default() }));
    agent.record.custom_capabilities = agent.record.custom_capabilities[..4].into();
    agent.record.description = Some(Attributes {
        identifying: (0..4).map(|n| (format!("service.key{n}"), "v".repeat(36))).collect(),
        non_identifying: (0..8).map(|n| (format!("host.key{n}"), "v".repeat(24))).collect(),
    });
    let settings = OfferHash::of(b"settings");
    agent.connection_settings = ConnectionSettingsView::Offered(settings);
    agent.issued_certificate =
        issued_certificate(&"ab".repeat(16), &format!("opamp-cert-{}-{}", agent.uid, "ab".repeat(8)));
    let bits = [Capability::AcceptsOpAmpConnectionSettings, Capability::ReportsConnectionSettingsStatus];
    let more = capabilities(&bits).bits();
    agent.record.capabilities = CapabilitySet::from_bits(agent.record.capabilities.bits() | more);
    agent.record.offers[OfferKind::ConnectionSettings].report = Some(Box::new(OfferReport {
        hash: settings.as_bytes().to_vec(),
        state: OfferState::Applied,
        error: String::new(),
        since: MORNING,
    }));
    agent.certificate = Some(used_certificate(&"ab".repeat(16), MORNING));
    let size = serde_json::to_vec(&rendered(&agent, &AgentStatus::default())).expect("JSON").len();
    assert!(size + 600 < 4_096, "{size} bytes, and the metadata");
}

#[test]
fn effective_config_secret_ref_stays_until_configuration_or_fleet_changes() {
    let secret = |name: &str| EffectiveConfigTextView::Stored { secret: name.into() };
    let named = |status: &AgentStatus| {
        let config = status.effective_config.clone().expect("a configuration");
        (config.secret_ref.map(|secret| secret.name), config.not_stored)
    };
    let mut view = fully_reported();
    view.effective_config = EffectiveConfigView::Stored(secret("opamp-effective-1"));
    let before = rendered(&view, &AgentStatus::default());
    let kept = Some("opamp-effective-1".to_owned());
    assert_eq!(named(&before), (kept.clone(), None));
    let summary = |hash| {
        Some(EffectiveConfigSummary {
            hash: [hash; 32],
            size: 5_120,
            roles: None,
            is_echo: false,
            is_outdated: false,
            words: Words::default(),
        })
    };
    let fleet =
        |name: &str| AssignmentView::Matched(FleetView { name: name.into(), offer: FleetOfferView::NoRevision });
    let unknown = EffectiveConfigTextView::Unknown;
    for (case, text, reported, assignment, expected) in [
        ("a restarted operator", unknown.clone(), None, fleet("edge"), (kept.clone(), None)),
        ("the same is reported again", unknown.clone(), summary(7), fleet("edge"), (kept, None)),
        ("another is reported", unknown.clone(), summary(8), fleet("edge"), (None, None)),
        ("another fleet", unknown, summary(7), fleet("core"), (None, None)),
        ("kept elsewhere", secret("b"), summary(7), fleet("core"), (Some("b".to_owned()), None)),
        (
            "not kept",
            EffectiveConfigTextView::NotStored(NotStored::TooMany),
            summary(7),
            fleet("edge"),
            (None, Some(NotStored::TooMany)),
        ),
    ] {
        view.effective_config = EffectiveConfigView::Stored(text);
        view.record.effective_config = reported.map(Box::new);
        view.assignment = assignment;
        assert_eq!(named(&rendered(&view, &before)), expected, "{case}");
    }
    view.effective_config = EffectiveConfigView::Hash;
    assert_eq!(named(&rendered(&view, &before)), (None, None));
    view.effective_config = EffectiveConfigView::None;
    assert_eq!(rendered(&view, &before).effective_config, None);
}
