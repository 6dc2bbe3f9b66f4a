//! Plans what to write for a fleet, based on its observed state. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    condition::{merge, with_warnings},
    enrollment::EnrollmentMethod,
    freeze::Freeze,
    reasons::{FleetReason, ReadinessReason as _, ResourceReadiness, readiness_conditions},
    rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutPhase},
};
use serde_json::json;

use super::{
    credentials::{CredentialsPlan, CredentialsSecretChange},
    warnings::warnings,
};
use crate::{
    agent_summary::AgentSummary,
    fleets::Policy,
    revisions::{
        compile::{CompilationResult, FleetFault},
        revision_secret::revision_secret_name,
    },
    rollout::{
        affected_agents::AffectedAgent,
        history::short,
        planner::{RolloutInputs, RolloutPlan, advance},
        readiness,
    },
    status_update::{StatusUpdate, transition},
};

/// The observed state apart from the fleet object itself.
#[derive(Clone, Debug)]
pub struct ObservedFleetState<'a> {
    /// The result of compiling the fleet's inputs.
    pub inputs: &'a CompilationResult,
    /// The commit that the inputs come from.
    pub commit: Option<&'a str>,
    /// The plan for the credentials that the members are offered.
    pub credentials: &'a CredentialsPlan,
    /// The `resourceVersion` of each existing Secret with a revision of the fleet, by name.
    pub stored: &'a BTreeMap<String, String>,
    /// The members that have an Agent object, ordered by UID.
    pub members: &'a [Arc<AgentSummary>],
    /// The members whose offer differs between the revisions in the status. `None` until both are loaded.
    pub affected: Option<&'a [AffectedAgent]>,
    /// When this replica became the leader.
    pub leading_since: Timestamp,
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

impl AgentFleetPlan {
    /// Returns whether the plan takes an update away from agents. Such a write must not wait.
    pub fn rolls_back(&self) -> bool {
        self.status.as_ref().is_some_and(|update| update.patch["rollout"]["phase"] == json!(RolloutPhase::RolledBack))
    }
}

/// Plans the writes that bring a fleet in line with its observed state. Also returns when the rollout can go on
/// even if nothing changes.
#[must_use]
pub fn plan(
    fleet: &AgentFleet,
    observed: &ObservedFleetState<'_>,
    now: Timestamp,
) -> (AgentFleetPlan, Option<Timestamp>) {
    if fleet.metadata.deletion_timestamp.is_some() {
        return (AgentFleetPlan::default(), None);
    }
    let (previous, mut create) = (fleet.status.clone().unwrap_or_default(), None);
    let wanted = wanted_revision(fleet, &previous, observed);
    let ObservedFleetState { commit, members, affected, leading_since, .. } = *observed;
    let is_stored = |hash: &String| observed.stored.contains_key(&secret_of(fleet, hash));
    let other_current = previous.current_revision.as_ref().filter(|current| !is_compiled(current, observed));
    let is_current_lost = affected.is_none() && other_current.is_some_and(|current| !is_stored(current));
    let inputs =
        RolloutInputs { wanted: wanted.as_deref().ok(), commit, members, affected, is_current_lost, leading_since };
    let RolloutPlan { mut status, reason, mut events, deadline } = advance(fleet, inputs, now);
    if let (Ok(compiled), Some(update)) = (observed.inputs, &status.update_revision)
        && is_compiled(update, observed)
    {
        // The revision is new, a user has deleted its Secret, or the content of the Secret is not checked yet.
        create = (!is_stored(update)).then(|| compiled.revision.to_secret(fleet));
        status.warnings = warnings(fleet, compiled);
    }
    status.observed_generation = fleet.metadata.generation.unwrap_or_default();
    let reasons = reasons(fleet, observed, &status, wanted.err().unwrap_or_default(), reason);
    let findings = readiness_conditions(&with_annotations(reasons, fleet, now));
    events.extend(transition(&previous.conditions, &findings));
    status.conditions = merge(&previous.conditions, findings, Some(status.observed_generation), now);
    let credentials = match observed.inputs.as_ref().map_err(Vec::as_slice) {
        // Another failed write would keep this reason out of the status.
        Err([(FleetReason::StorageFailed, _)]) => CredentialsSecretChange::Nothing,
        Ok(_) | Err(_) => observed.credentials.change.clone(),
    };
    let obsolete = obsolete(fleet, &status, observed.stored);
    (
        AgentFleetPlan { credentials, create, status: StatusUpdate::between(&previous, &status, events), obsolete },
        deadline,
    )
}

/// Returns whether the inputs of the fleet result in this revision.
fn is_compiled(hash: &str, observed: &ObservedFleetState<'_>) -> bool {
    observed.inputs.as_ref().is_ok_and(|compiled| compiled.revision.hash().short() == hash)
}

/// Returns the complete hash of the revision that the spec asks for. A pin also works while the inputs are invalid.
fn wanted_revision(
    fleet: &AgentFleet,
    status: &AgentFleetStatus,
    observed: &ObservedFleetState<'_>,
) -> Result<String, Vec<FleetFault>> {
    let can_store = !matches!(observed.inputs.as_ref().map_err(Vec::as_slice), Err([(FleetReason::StorageFailed, _)]));
    let Some(pin) = fleet.spec.revision.as_ref().filter(|pin| can_store && !is_compiled(pin, observed)) else {
        return observed.inputs.as_ref().map(|compiled| compiled.revision.hash().to_string()).map_err(Vec::clone);
    };
    let record = status.revisions.iter().find(|record| short(&record.hash) == pin);
    let record = record.filter(|_| observed.stored.contains_key(&secret_of(fleet, pin)));
    let message = format!("revision {pin} is not kept; choose one from status.revisions, or remove spec.revision");
    record.map(|record| record.hash.clone()).ok_or_else(|| vec![(FleetReason::RevisionNotFound, message)])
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

/// Returns all reasons for the fleet's conditions, most important first: why the spec has no valid revision, a failed
/// rollout, other faults, and the progress of the rollout.
fn reasons(
    fleet: &AgentFleet,
    observed: &ObservedFleetState<'_>,
    status: &AgentFleetStatus,
    mut reasons: Vec<FleetFault>,
    rollout: FleetReason,
) -> Vec<FleetFault> {
    if let (Some((_, message)), Some(revision)) = (reasons.first_mut(), &status.current_revision) {
        *message = format!("{message}; revision {revision} is still offered");
    }
    let (invalid, message) =
        (reasons.len(), with_warnings(readiness::message(rollout, fleet, status), &status.warnings));
    reasons.extend(other_faults(fleet, observed));
    if rollout.readiness() == ResourceReadiness::Stalled {
        reasons.insert(invalid, (rollout, message));
    } else if invalid == 0 {
        reasons.push((rollout, message));
    }
    reasons
}

/// Adds a freeze and an invalid command to the most important message.
fn with_annotations(mut reasons: Vec<FleetFault>, fleet: &AgentFleet, now: Timestamp) -> Vec<FleetFault> {
    if let (Some((_, message)), Some(freeze)) = (reasons.first_mut(), Freeze::of(fleet, now)) {
        *message = format!("{freeze}; {message}");
    }
    let command = fleet.annotations().get(ROLLOUT_ANNOTATION).map(|text| text.parse::<RolloutCommand>());
    if let (Some((_, message)), Some(Err(error))) = (reasons.first_mut(), command) {
        *message = format!("{error}; {message}");
    }
    reasons
}

/// Returns the faults that do not prevent a rollout.
fn other_faults(fleet: &AgentFleet, observed: &ObservedFleetState<'_>) -> Vec<FleetFault> {
    let mut reasons = Vec::new();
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
    let issuer = fleet.spec.enrollment.certificates.issuer_ref.as_ref();
    if let Some(message) = issuer.and_then(|issuer| observed.policy.issuer_fault(issuer)) {
        reasons.push((FleetReason::IssuerNotAllowed, message));
    }
    reasons.extend_from_slice(observed.enrollment);
    if let Some(limit) = observed.reached_object_limit {
        let message =
            format!("the number of Agent objects has reached --max-agents ({limit}); further agents get no object");
        reasons.push((FleetReason::ObjectLimitReached, message));
    }
    reasons
}

#[cfg(test)]
mod tests;
