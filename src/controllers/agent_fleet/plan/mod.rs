//! Plans what to write for a fleet, based on its observed state. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::{api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::Time};

use super::{
    credentials::{CredentialsPlan, CredentialsSecretChange},
    fleet_counters::count,
    rollout,
};
use crate::{
    agent_status::agent_summary::AgentSummary,
    api::{
        agent_fleet::{AgentFleet, AgentFleetStatus, RevisionOutcome, RevisionRecord, RolloutPhase, RolloutStatus},
        condition::{merge, with_warnings},
        enrollment::EnrollmentMethod,
        reasons::{FleetReason, readiness_conditions},
    },
    controllers::status_update::{StatusUpdate, transition},
    fleets::{Policy, Threshold, fleet::RevisionReferences},
    kubernetes::events::{Severity, Transition},
    revisions::{
        compile::CompilationResult, revision_secret::revision_secret_name, validation::collector_config::Warning,
    },
};

/// Number of digits in the short form of a revision's hash.
const SHORT_HASH_DIGITS: usize = 10;

/// The reason of the event for a new revision.
const REVISION_CREATED: &str = "RevisionCreated";

/// The observed state apart from the fleet object itself.
#[derive(Clone, Debug)]
pub struct ObservedFleetState<'a> {
    /// The result of compiling the fleet's inputs.
    pub inputs: &'a CompilationResult,
    /// The plan for the credentials that the members are offered.
    pub credentials: &'a CredentialsPlan,
    /// The `resourceVersion` of each existing Secret with a revision of the fleet, by name.
    pub stored: &'a BTreeMap<String, String>,
    /// The members that have an Agent object, ordered by UID.
    pub members: &'a [Arc<AgentSummary>],
    /// The maximum number of Agent objects, if it is reached.
    pub reached_object_limit: Option<usize>,
    /// Problems with the client CAs and with the issuer of certificates, as reasons for conditions.
    pub enrollment: &'a [(FleetReason, String)],
    /// What the operator permits for all fleets.
    pub policy: &'a Policy,
}

/// The planned writes, in this order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentFleetPlan {
    /// The change of the Secret with credentials. The Secret must contain a value before anything refers to it. A
    /// deletion comes last.
    pub credentials: CredentialsSecretChange,
    /// The Secret of the revision. It must exist before the status names it.
    pub create: Option<Secret>,
    /// The change of the status.
    pub status: Option<StatusUpdate>,
    /// The name and `resourceVersion` of each Secret with a revision that the status no longer names.
    pub obsolete: Vec<(String, String)>,
}

/// Plans the writes that bring a fleet in line with its observed state.
///
/// There are no rollout steps, so a new revision is offered to all members at once: one patch changes both
/// `currentRevision` and `updateRevision`. If the inputs are invalid, the offered revision stays.
#[must_use]
pub fn plan(fleet: &AgentFleet, observed: &ObservedFleetState<'_>, now: Timestamp) -> AgentFleetPlan {
    if fleet.metadata.deletion_timestamp.is_some() {
        return AgentFleetPlan::default();
    }
    let previous = fleet.status.clone().unwrap_or_default();
    let (mut status, mut events, mut create) = (previous.clone(), Vec::new(), None);
    if let Ok(compiled) = observed.inputs {
        let target = compiled.revision.hash().to_string();
        if !is_offered(&previous, &target) {
            offer(&mut status, &target, now);
            let note = format!("revision {} is offered to all members", short(&target));
            events.push(Transition { severity: Severity::Normal, reason: REVISION_CREATED, note });
        }
        // The revision is new, a user has deleted its Secret, or the content of the Secret is not checked yet.
        create =
            (!observed.stored.contains_key(&secret_of(fleet, &target))).then(|| compiled.revision.to_secret(fleet));
        let warning = |Warning { remote_config, message }: &Warning| format!("RemoteConfig {remote_config}, {message}");
        status.warnings = compiled.warnings.iter().map(warning).collect();
    }
    // Drop the oldest revisions from the history. The offered revision is the first one and is never dropped.
    let limit = usize::try_from(fleet.spec.revision_history_limit).unwrap_or_default();
    status.revisions.truncate(limit.saturating_add(1));
    status.observed_generation = fleet.metadata.generation.unwrap_or_default();
    let uid = fleet.metadata.uid.as_deref().unwrap_or_default();
    let counters = count(observed.members, uid, &RevisionReferences::of(Some(&status)), now);
    rollout::advance(&mut status, &counters, now);
    (status.agents, status.failures) = (Some(counters.counts), counters.failures);
    let findings = readiness_conditions(&reasons(fleet, observed, &status));
    events.extend(transition(&previous.conditions, &findings));
    status.conditions = merge(&previous.conditions, findings, Some(status.observed_generation), now);
    let credentials = match observed.inputs.as_ref().map_err(Vec::as_slice) {
        // Another failed write would keep this reason out of the status.
        Err([(FleetReason::StorageFailed, _)]) => CredentialsSecretChange::Nothing,
        Ok(_) | Err(_) => observed.credentials.change.clone(),
    };
    let obsolete = obsolete(fleet, &status, observed.stored);
    AgentFleetPlan { credentials, create, status: StatusUpdate::between(&previous, &status, events), obsolete }
}

fn short(hash: &str) -> &str {
    hash.get(..SHORT_HASH_DIGITS).unwrap_or(hash)
}

fn is_offered(status: &AgentFleetStatus, target: &str) -> bool {
    let named = |revision: &Option<String>| revision.as_deref() == Some(short(target));
    named(&status.current_revision)
        && named(&status.update_revision)
        && status.rollout.is_some()
        && status.revisions.first().is_some_and(|record| record.hash == target)
}

fn offer(status: &mut AgentFleetStatus, target: &str, now: Timestamp) {
    let known = status.revisions.iter().position(|record| record.hash == target);
    let created_at = known.map_or(Time(now), |place| status.revisions.remove(place).created_at);
    let record = RevisionRecord { hash: target.into(), created_at, outcome: RevisionOutcome::Completed };
    status.revisions.insert(0, record);
    status.current_revision = Some(short(target).into());
    status.update_revision = Some(short(target).into());
    let epoch = status.rollout.as_ref().map_or(0, |previous| previous.epoch).saturating_add(1);
    let (phase, threshold) = (RolloutPhase::Progressing, Threshold::All.to_string());
    status.rollout = Some(RolloutStatus { phase, epoch, threshold, started_at: Some(Time(now)) });
}

/// Returns the name of the Secret that contains a revision of this fleet. `hash` is the full hash or its short form.
fn secret_of(fleet: &AgentFleet, hash: &str) -> String {
    revision_secret_name(fleet.metadata.uid.as_deref().unwrap_or_default(), short(hash))
}

/// Returns the Secrets that the status does not name. If the status names no revision, returns none: a user may have
/// cleared the status while the inputs are invalid, and the last valid revision must not be lost.
fn obsolete(fleet: &AgentFleet, status: &AgentFleetStatus, stored: &BTreeMap<String, String>) -> Vec<(String, String)> {
    if status.revisions.is_empty() {
        return Vec::new();
    }
    let recorded = status.revisions.iter().map(|record| &record.hash);
    let offered = status.current_revision.iter().chain(&status.update_revision);
    let named: BTreeSet<String> = recorded.chain(offered).map(|hash| secret_of(fleet, hash)).collect();
    stored.clone().into_iter().filter(|(name, _)| !named.contains(name)).collect()
}

/// Returns all reasons for the fleet's conditions, most important first.
fn reasons(
    fleet: &AgentFleet,
    observed: &ObservedFleetState<'_>,
    status: &AgentFleetStatus,
) -> Vec<(FleetReason, String)> {
    let mut reasons = observed.inputs.as_ref().err().cloned().unwrap_or_default();
    if let (Some((_, message)), Some(revision)) = (reasons.first_mut(), &status.current_revision) {
        *message = format!("{message}; revision {revision} is still offered");
    }
    if let Some(refusal) = rollout::failure_message(status) {
        reasons.push((FleetReason::AgentsFailed, with_warnings(refusal, &status.warnings)));
    }
    if let Some(why) = &observed.credentials.not_ready {
        reasons.push((FleetReason::ConnectionSettingsNotReady, why.clone()));
    }
    let anonymous = fleet.spec.enrollment.methods().contains(&EnrollmentMethod::Anonymous);
    let namespace = fleet.metadata.namespace.as_deref().unwrap_or_default();
    if anonymous && !observed.policy.anonymous.allows(namespace) {
        let message = "the operator does not allow the method Anonymous in this namespace; \
                       remove it from spec.enrollment.methods, or add the namespace to the operator's --anonymous-namespaces";
        reasons.push((FleetReason::AnonymousNotAllowed, message.into()));
    }
    reasons.extend_from_slice(observed.enrollment);
    if let Some(limit) = observed.reached_object_limit {
        let message =
            format!("the number of Agent objects has reached --max-agents ({limit}); further agents get no object");
        reasons.push((FleetReason::ObjectLimitReached, message));
    }
    if let Some(revision) = status.current_revision.as_ref().filter(|_| reasons.is_empty()) {
        let message = format!("revision {revision} is offered to all members");
        let (reason, message) = if rollout::is_progressing(status) {
            (FleetReason::RollingOut, format!("{message}; some connected members have not answered yet"))
        } else {
            (FleetReason::Completed, message)
        };
        reasons.push((reason, with_warnings(message, &status.warnings)));
    }
    reasons
}

#[cfg(test)]
mod tests;
