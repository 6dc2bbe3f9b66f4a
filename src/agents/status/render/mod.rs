//! Builds the status of an Agent from its view and its previous status.
//!
//! The object stays below 4 kB for all but a few agents: an error is complete in one condition and shortened elsewhere,
//! lists end with the number of omitted entries, and conditions that are True have short messages. Attributes are
//! stored completely, up to the limits that apply on receipt, because they select the fleet after a restart.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp::{
    messages::AgentCapabilities as Capability,
    offers::OfferKind,
    reports::{AgentRecord, AttributeMap, Attributes, Health, UnhealthyComponent, collectors::CollectorHealth},
    text::shorten,
};
use opamp_operator_api::{
    agent::{
        AgentStatus, AttributesStatus, AvailableComponentsStatus, CollectorStatus, ConnectionStatus,
        EffectiveConfigStatus, HealthStatus, Reoffer, SecretName, UnhealthyComponentStatus,
    },
    condition::{ConditionStatus, ConditionType, merge},
    pod::PodReference,
    rollout::AssignedRevision,
};
use opamp_operator_core::agent_facts::{AgentFacts, RevisionFacts};

use super::{
    conditions::desired_conditions,
    encoding::SHORT_ERROR_LIMIT,
    offers::{connection_settings::certificate, status_rules},
    view::{AgentView, EffectiveConfigTextView, EffectiveConfigView, LivenessView},
};
use crate::{agents::writer::component_names::names_key, kubernetes::leases::HolderIdentity};

/// The maximum length in bytes of a status word or a component path.
const WORD_LIMIT: usize = 96;
/// How many of the unhealthy components in the record the status shows.
const SHOWN_COMPONENTS_LIMIT: usize = 3;
/// The maximum number of custom capabilities, including the entry that counts the omitted ones.
const CUSTOM_CAPABILITIES_LIMIT: usize = 16;

/// Values that the writer adds to a view.
#[derive(Clone, Copy, Debug)]
pub struct RenderContext<'a> {
    /// The replica that claims the status.
    pub owner: &'a HolderIdentity,
    /// The claim epoch, for `status.connection.epoch`.
    pub claim_epoch: i64,
    /// The `metadata.generation` of the object.
    pub generation: i64,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the status of an agent. If the agent can report a part but has not reported it to this process yet, the part
/// keeps its previous value. So a restarted operator does not clear values that the agent will soon report again.
#[must_use]
pub fn render(view: &AgentView, previous: &AgentStatus, context: RenderContext<'_>) -> AgentStatus {
    let record = complete_record(&view.record, previous);
    let mut status = AgentStatus {
        observed_generation: context.generation,
        fleet: view.fleet().map(|fleet| fleet.name.clone()),
        last_fleet: if view.fleet().is_some() { None } else { previous.fleet_or_last() },
        connection: Some(connection(view, previous, context)),
        revision: revision(view, previous),
        attributes: record.description.as_ref().map(attributes).or_else(|| previous.attributes.clone()),
        capabilities: record.capabilities.names(),
        health: health(&record, previous),
        effective_config: effective_config(view, &record, previous),
        certificate: certificate(view, previous, context.now),
        available_components: available_components(&record, previous),
        custom_capabilities: custom_capabilities(view, previous),
        reoffer: reoffer(view, previous),
        conditions: conditions(view, &record, previous, context),
        ..previous.clone()
    };
    for kind in OfferKind::ALL {
        (status_rules(kind).render)(view, &record, &mut status);
    }
    status
}

/// Adds the last report about a configuration from a status, if the agent has sent none to this process.
/// `ConfigApplied` compares this report with the current offer.
pub(super) fn complete_record(reported: &AgentRecord, previous: &AgentStatus) -> AgentRecord {
    let mut record = reported.clone();
    let has_reported = record.offers[OfferKind::RemoteConfig].report.is_some();
    if !has_reported && record.capabilities.has(Capability::ReportsRemoteConfig) {
        let known = (status_rules(OfferKind::RemoteConfig).read_back)(previous);
        record.offers[OfferKind::RemoteConfig].report = known.and_then(|known| known.report);
    }
    record
}

fn connection(view: &AgentView, previous: &AgentStatus, context: RenderContext<'_>) -> ConnectionStatus {
    let connection = &view.connection;

    ConnectionStatus {
        transport: connection.transport,
        replica: context.owner.replica.clone(),
        incarnation: context.owner.incarnation.clone(),
        epoch: context.claim_epoch,
        since: Time(connection.since),
        method: connection.identity.method().into(),
        identity: connection.identity.to_string(),
        pod: pod(view, previous),
        remote_address: connection.remote_address.to_string(),
    }
}

fn pod(view: &AgentView, previous: &AgentStatus) -> Option<PodReference> {
    if let Some(pod) = &view.connection.pod {
        return Some(pod.clone());
    }
    // A certificate names no pod, so the agent keeps the pod that has received the certificate.
    if view.certificate.is_some() {
        return previous.connection.as_ref()?.pod.clone();
    }
    None
}

/// Returns the last granted request. The view comes from the cache, which may be older than the status.
fn reoffer(view: &AgentView, previous: &AgentStatus) -> Option<Reoffer> {
    let shown = previous.reoffer.as_ref().map(|last| last.requested_at.0);
    let latest = view.reoffer_granted.max(shown)?;
    Some(Reoffer { requested_at: Time(latest) })
}

/// Returns the revision that the fleet offers. If there is no offer, the status keeps the previous one.
fn revision(view: &AgentView, previous: &AgentStatus) -> Option<AssignedRevision> {
    let offered = view.facts.as_ref().and_then(|facts| facts.revision.as_ref());
    offered.map(RevisionFacts::to_status).or_else(|| previous.revision.clone())
}

/// Returns the attributes in the form of the status.
pub fn attributes(Attributes { identifying, non_identifying }: &Attributes) -> AttributesStatus {
    AttributesStatus { identifying: identifying.to_map(), non_identifying: non_identifying.to_map() }
}

fn health(record: &AgentRecord, previous: &AgentStatus) -> Option<HealthStatus> {
    match &record.health {
        Some(health) => Some(reported_health(health, record)),
        None if record.capabilities.has(Capability::ReportsHealth) => previous.health.clone(),
        None => None,
    }
}

fn reported_health(health: &Health, record: &AgentRecord) -> HealthStatus {
    let beyond_limit = health.unhealthy_components.len().saturating_sub(SHOWN_COMPONENTS_LIMIT);
    let left_out = beyond_limit + health.unhealthy_left_out as usize;
    let collectors = record.collectors.iter().flat_map(|collectors| &collectors.health);
    HealthStatus {
        healthy: health.healthy,
        status: shorten(&health.status, WORD_LIMIT),
        started_at: health.started_at.map(Time),
        last_error: shorten(&health.last_error, SHORT_ERROR_LIMIT),
        attributes: short_values(health.attributes.as_ref()),
        unhealthy_components: health.unhealthy_components.iter().take(SHOWN_COMPONENTS_LIMIT).map(component).collect(),
        unhealthy_left_out: (left_out > 0).then(|| count(left_out)),
        collectors: collectors.map(collector).collect(),
    }
}

fn component(component: &UnhealthyComponent) -> UnhealthyComponentStatus {
    UnhealthyComponentStatus {
        path: shorten(&component.path, WORD_LIMIT),
        status: shorten(&component.status, WORD_LIMIT),
        last_error: shorten(&component.last_error, SHORT_ERROR_LIMIT),
        attributes: short_values(component.attributes.as_ref()),
    }
}

fn collector(collector: &CollectorHealth) -> CollectorStatus {
    CollectorStatus { name: collector.name.clone(), healthy: collector.healthy, status: collector.status.clone() }
}

fn short_values(map: Option<&AttributeMap>) -> BTreeMap<String, String> {
    map.into_iter().flat_map(AttributeMap::pairs).map(|(key, value)| (key.into(), shorten(value, WORD_LIMIT))).collect()
}

fn effective_config(view: &AgentView, record: &AgentRecord, previous: &AgentStatus) -> Option<EffectiveConfigStatus> {
    let mut status = effective_config_summary(record, previous)?;
    match &view.effective_config {
        EffectiveConfigView::None => return None,
        EffectiveConfigView::Hash => {}
        EffectiveConfigView::Stored(EffectiveConfigTextView::Stored { secret }) => {
            status.secret_ref = Some(SecretName { name: (**secret).into() });
        }
        EffectiveConfigView::Stored(EffectiveConfigTextView::NotStored(reason)) => status.not_stored = Some(*reason),
        EffectiveConfigView::Stored(EffectiveConfigTextView::Unknown) => {
            // The previous fleet's Secret is deleted with that fleet.
            let is_same_fleet = previous.fleet.as_ref() == view.fleet().map(|fleet| &fleet.name);
            if is_same_fleet
                && let Some(shown) = &previous.effective_config
                && shown.hash == status.hash
            {
                return Some(shown.clone());
            }
        }
    }
    Some(status)
}

/// Returns the hash, size and roles of the effective configuration, without anything about its text.
fn effective_config_summary(record: &AgentRecord, previous: &AgentStatus) -> Option<EffectiveConfigStatus> {
    if let Some(reported) = &record.effective_config {
        return Some(EffectiveConfigStatus {
            hash: hex::encode(reported.hash),
            size: count(reported.size),
            roles: short_values(reported.roles.as_ref()),
            secret_ref: None,
            not_stored: None,
        });
    }
    if !record.capabilities.has(Capability::ReportsEffectiveConfig) {
        return None;
    }
    let shown = previous.effective_config.clone()?;
    Some(EffectiveConfigStatus { secret_ref: None, not_stored: None, ..shown })
}

fn available_components(record: &AgentRecord, previous: &AgentStatus) -> Option<AvailableComponentsStatus> {
    let can_report = record.capabilities.has(Capability::ReportsAvailableComponents);
    let kept = if can_report { previous.available_components.clone() } else { None };
    let Some(components) = &record.available_components else { return kept };
    let hash = hex::encode(&components.hash);
    let names_key = match (&components.names, kept) {
        (Some(names), _) => Some(names_key(names)),
        // The agent has sent only the hash of the list that the status already describes.
        (None, Some(kept)) if kept.hash == hash => kept.names_key,
        (None, _) => None,
    };
    Some(AvailableComponentsStatus { hash, count: components.count.map(count), names_key })
}

fn conditions(
    view: &AgentView,
    record: &AgentRecord,
    previous: &AgentStatus,
    context: RenderContext<'_>,
) -> Vec<Condition> {
    let desired = desired_conditions(view, record, &previous.conditions);
    let mut conditions = merge(&previous.conditions, desired, Some(context.generation), context.now);
    // The agent may have disconnected long before this write, and the retention period starts at this time.
    if let LivenessView::Disconnected { since, .. } = view.connection.liveness {
        let connected = conditions.iter_mut().find(|condition| condition.type_ == ConditionType::Connected.as_str());
        if let Some(connected) = connected
            && ConditionStatus::of(connected) == ConditionStatus::False
        {
            connected.last_transition_time = Time(since);
        }
    }
    if let Some(facts) = &view.facts {
        for condition in &mut conditions {
            backdate(condition, facts);
        }
    }
    conditions
}

/// Gives a condition the time of its last change. The write may be minutes later, and the condition may have changed
/// twice meanwhile. A new leader computes the soak of an agent that has left from these times.
fn backdate(condition: &mut Condition, facts: &AgentFacts) {
    let soaking = [(ConditionType::Healthy, facts.healthy), (ConditionType::ConfigApplied, facts.config_applied)];
    let Some((_, Some(known))) = soaking.into_iter().find(|(kind, _)| condition.type_ == kind.as_str()) else {
        return;
    };
    if known.status == ConditionStatus::of(condition) {
        condition.last_transition_time = Time(known.since);
    }
}

/// Returns the custom capabilities. The last entry of a shortened list tells how many are omitted. So a list is never
/// read back from the status into a record, but kept as it is until the agent has reported to this process.
fn custom_capabilities(view: &AgentView, previous: &AgentStatus) -> Vec<String> {
    let reported = &view.record.custom_capabilities;
    if reported.is_empty() && view.record.description.is_none() {
        return previous.custom_capabilities.clone();
    }
    let mut list: Vec<String> = reported.iter().map(|entry| shorten(entry, WORD_LIMIT)).collect();
    if list.len() > CUSTOM_CAPABILITIES_LIMIT {
        list.truncate(CUSTOM_CAPABILITIES_LIMIT - 1);
        list.push(format!("… {} more", reported.len() - list.len()));
    }
    list
}

fn count(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
