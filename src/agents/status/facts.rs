//! Describes an agent for the leader. The rules are those of the status, but no write has to happen first.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp::{
    messages::AgentCapabilities as Capability,
    offers::{OfferKind, PerKind, packages::PackageReports},
    reports::AgentRecord,
    shares::ShareKey,
    text::shorten,
};
use opamp_operator_api::{
    agent::{AgentConnectionSettings, AgentStatus, AgentTransport},
    condition::ConditionType,
    reasons::AgentReason,
};
use opamp_operator_core::{
    agent_facts::{AgentFacts, ConditionFacts, FailedConfig, SelectedBy, SessionFacts, SettingsFacts, gist::gist},
    agent_summary::Acceptance,
    rollout::{
        offer_kinds::{prerequisites, result_rules},
        progress::{FAILURE_LIMIT, OfferProgress, OfferResults, SettingsResult},
    },
};

use super::{
    conditions::reasons,
    offers::connection_settings::connection_settings,
    render::complete_record,
    view::{AgentView, ConnectionSettingsView, LivenessView},
};

/// What the facts depend on, besides the view.
#[derive(Clone, Copy)]
pub struct FactsContext<'a> {
    /// The agent's last facts at this replica, or else those of its object.
    pub previous: Option<&'a AgentFacts>,
    /// The status that an earlier process has written, if it contains reports that the agent has not repeated.
    pub inherited: Option<&'a AgentStatus>,
    /// The longest time between two messages of the agent, once that is known.
    pub interval: Option<Duration>,
    pub now: Timestamp,
}

/// Returns the next facts of an agent. `None` if it has not sent its description.
#[must_use]
pub fn facts(view: &AgentView, context: FactsContext<'_>) -> Option<AgentFacts> {
    let FactsContext { previous, now, .. } = context;
    let attributes = view.record.description.clone()?;
    let completed = context.inherited.map(|inherited| complete_record(&view.record, inherited));
    let record = completed.as_ref().unwrap_or(&view.record);
    let reasons = reasons(view, record, |condition| known_reason(previous?, condition));
    let reason_of = |condition| reasons.iter().map(|(reason, _)| *reason).find(|it| it.condition() == condition);
    let follow = |condition, before| Some(ConditionFacts::next(before, reason_of(condition)?, now));
    let settings = connection_settings(view, record, known_settings(context));
    let failed = record.offers[OfferKind::RemoteConfig].failed.as_deref();
    let connection = &view.connection;
    let client_key = connection.identity.client_key(connection.remote_address.ip());

    let mut next = AgentFacts {
        uid: view.uid,
        namespace: (*view.namespace).into(),
        fleet: view.fleet().map(|fleet| (*fleet.name).into()),
        share: ShareKey::of(&client_key, connection.identity.namespace()),
        client_key: Some(client_key.into()),
        joined: previous.map_or_else(|| Timestamp::from_second(now.as_second()).ok(), |previous| previous.joined),
        doubt: None,
        lacks_attributes: false,
        is_report_refused: false,
        selected_by: SelectedBy::ReportedAttributes,
        is_pending: view.acceptance == Acceptance::Pending,
        session: Some(session(view, context)),
        connected: follow(ConditionType::Connected, previous.and_then(|previous| previous.connected)),
        healthy: follow(ConditionType::Healthy, previous.and_then(|previous| previous.healthy)),
        health_error: health_error(&reasons),
        config_applied: follow(ConditionType::ConfigApplied, previous.and_then(|previous| previous.config_applied)),
        prerequisites: PerKind::from_fn(|kind| reason_of(result_rules(kind).prerequisite?)),
        progress: OfferProgress::combine(&OfferResults {
            reasons: &reasons,
            config_failed_at: failed.map(|failed| failed.at),
            settings: settings_result(settings.as_ref(), record),
        }),
        revision: previous.and_then(|previous| previous.revision.clone()),
        started_at: started_at(record, previous),
        attributes,
        capabilities: record.capabilities,
        settings: settings_facts(view, settings.as_ref(), previous).map(Box::new),
        failed: failed.map(|it| Box::new(FailedConfig { error: gist(&it.error, FAILURE_LIMIT).into(), at: it.at })),
        pod: pod(view, previous),
        flow: None,
    };
    if let LivenessView::Disconnected { since, .. } = connection.liveness
        && let Some(connected) = &mut next.connected
    {
        connected.since = since;
    }
    if let Some(offered) = view.fleet().and_then(|fleet| fleet.offer.revision()) {
        let mut revision = offered.follow(previous, &next, now);
        if reason_of(ConditionType::PackagesInstalled) == Some(AgentReason::Downloading) {
            revision
                .record_download(record.details.packages.as_deref().map_or(0, PackageReports::downloaded_percent), now);
        }
        next.revision = Some(revision);
    }
    Some(next)
}

fn health_error(reasons: &[(AgentReason, String)]) -> Option<Box<str>> {
    let (_, error) =
        reasons.iter().find(|(reason, error)| *reason == AgentReason::ReportedUnhealthy && !error.is_empty())?;
    Some(shorten(error, FAILURE_LIMIT).into())
}

fn known_reason(previous: &AgentFacts, condition: ConditionType) -> Option<(AgentReason, String)> {
    let reason = match prerequisites().find(|(_, of_kind)| *of_kind == condition) {
        Some((kind, _)) => previous.prerequisites[kind]?,
        None => previous.healthy?.reason.filter(|reason| reason.condition() == condition)?,
    };
    // The facts keep only the messages of a refusal and of bad health, and only these are needed again.
    let message = match &previous.progress {
        OfferProgress::Refused(refusal) if *refusal.reason == *reason.declaration().name => &refusal.message,
        _ if reason == AgentReason::ReportedUnhealthy => previous.health_error.as_deref().unwrap_or_default(),
        _ => "",
    };
    Some((reason, message.into()))
}

fn session(view: &AgentView, context: FactsContext<'_>) -> SessionFacts {
    let since = view.connection.since;
    let poll_interval = match view.connection.transport {
        AgentTransport::WebSocket => None,
        AgentTransport::Http => Some(context.interval.unwrap_or(SessionFacts::UNKNOWN_POLL_INTERVAL)),
    };
    if let Some(same) = context.previous.and_then(|previous| previous.session).filter(|before| before.since == since) {
        return SessionFacts { poll_interval, ..same };
    }
    // The first poll at this replica may lack what the agent has told another one.
    let heard_at = if poll_interval.is_some() { Timestamp::UNIX_EPOCH } else { since };
    SessionFacts { since, continued_from: None, heard_at, poll_interval }
}

fn started_at(record: &AgentRecord, previous: Option<&AgentFacts>) -> Option<Timestamp> {
    match &record.health {
        Some(health) => health.started_at,
        None if record.capabilities.has(Capability::ReportsHealth) => previous?.started_at,
        None => None,
    }
}

fn known_settings(context: FactsContext<'_>) -> AgentConnectionSettings {
    let inherited = context.inherited.and_then(|status| status.connection_settings.clone()).unwrap_or_default();
    let offered = context.previous.and_then(|previous| previous.settings.as_ref()?.offered);
    AgentConnectionSettings { offered: offered.map(|hash| hash.to_string()), ..inherited }
}

fn settings_result<'a>(settings: Option<&'a AgentConnectionSettings>, record: &AgentRecord) -> SettingsResult<'a> {
    let can_report = record.capabilities.has(Capability::ReportsConnectionSettingsStatus);
    match settings {
        Some(settings) if can_report && settings.offered.is_some() => SettingsResult::of(settings),
        Some(_) | None => SettingsResult::Applied,
    }
}

fn settings_facts(
    view: &AgentView,
    settings: Option<&AgentConnectionSettings>,
    previous: Option<&AgentFacts>,
) -> Option<SettingsFacts> {
    let mut facts = settings.map(SettingsFacts::from).unwrap_or_default();
    if view.connection_settings == ConnectionSettingsView::Undetermined {
        facts.is_withheld = previous.is_some_and(AgentFacts::lacks_settings);
    }
    (facts != SettingsFacts::default()).then_some(facts)
}

fn pod(view: &AgentView, previous: Option<&AgentFacts>) -> Option<Box<str>> {
    if let Some(pod) = &view.connection.pod {
        return Some((*pod.name).into());
    }
    // A certificate names no pod, so the agent keeps the pod that has received the certificate.
    view.certificate.as_ref().and(previous)?.pod.clone()
}

/// Returns the part of a status that [`FactsContext::inherited`] needs, if the agent has not repeated it.
#[must_use]
pub fn inherited_reports(status: &AgentStatus, record: &AgentRecord) -> Option<Arc<AgentStatus>> {
    let is_missing = |kind: OfferKind| record.offers[kind].report.is_none();
    let is_needed = |kind, last_reported: Option<&String>| last_reported.is_some() && is_missing(kind);
    let config = status.remote_config.as_ref();
    let config = config.filter(|config| is_needed(OfferKind::RemoteConfig, config.last_reported.as_ref()));
    let settings = status.connection_settings.as_ref();
    let settings =
        settings.filter(|settings| is_needed(OfferKind::ConnectionSettings, settings.last_reported.as_ref()));
    if config.is_none() && settings.is_none() {
        return None;
    }
    Some(Arc::new(AgentStatus {
        remote_config: config.cloned(),
        connection_settings: settings.cloned(),
        ..AgentStatus::default()
    }))
}
