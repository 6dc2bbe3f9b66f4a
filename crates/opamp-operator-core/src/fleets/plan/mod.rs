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
    history_secret::StoredHistory,
    warnings::warnings,
};
use crate::{
    agent_facts::{AgentFacts, Coverage, Doubt, News},
    fleets::{LoadedRevision, Policy, counters::UnchangedOffers, fleet::RevisionReferences},
    revisions::{
        compile::{CompilationResult, FleetFault},
        revision_secret::{PackedRevision, revision_secret_name},
    },
    rollout::{
        affected_agents::AffectedAgent,
        history::short,
        message::{hold_message, message, waiting_secrets_message},
        planner::{RolloutInputs, RolloutPlan, advance},
        queries::Answer,
        shared_edit::Hold,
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
    /// The Secret with the history of the fleet.
    pub history: &'a StoredHistory,
    /// The revisions in the fleet's status that this replica has loaded.
    pub loaded: &'a [Arc<LoadedRevision>],
    /// The Secrets whose values differ from those in a revision, by its short hash.
    pub rotated_secrets: &'a BTreeMap<String, BTreeSet<String>>,
    /// The current revision with these values, if a user has asked for it.
    pub rotated: Option<&'a CompilationResult>,
    /// Why the first step must wait for other fleets, if it must.
    pub hold: Option<&'a Hold>,
    /// The number of other fleets in the namespace.
    pub other_fleets: usize,
    /// The `resourceVersion` of each existing Secret with a revision of the fleet, by name.
    pub stored: &'a BTreeMap<String, String>,
    /// The members, ordered by UID.
    pub members: &'a [Arc<AgentFacts>],
    /// The members whose offer differs between the revisions in the status. `None` until both are loaded.
    pub affected: Option<&'a [AffectedAgent]>,
    /// The members to which the last change offers nothing new, while replicas may not have assigned it yet.
    pub unchanged: Option<&'a UnchangedOffers>,
    /// How recent and how complete the facts of the members are.
    pub news: &'a News,
    /// The last answers to the fleet's queries.
    pub answers: &'a [Answer],
    /// When this replica became the leader.
    pub leading_since: Timestamp,
    /// The number of members that will not get an object in the next moments.
    pub without_object: usize,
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
    /// The Secrets of revisions. They must exist before the status names them.
    pub create: Vec<Secret>,
    /// The change of the status.
    pub status: Option<StatusUpdate>,
    /// The Secret with the history in that status.
    pub history: Option<Secret>,
    /// The name and `resourceVersion` of each Secret with a revision that the status no longer names.
    pub obsolete: Vec<(String, String)>,
}

impl AgentFleetPlan {
    /// Returns whether the plan gives an update to its first agents.
    #[must_use]
    pub fn begins_first_step(&self) -> bool {
        self.status.as_ref().is_some_and(|update| update.patch["rollout"]["step"] == 1)
    }

    /// Returns whether the plan takes an update away from agents. Such a write must not wait.
    #[must_use]
    pub fn rolls_back(&self) -> bool {
        self.status.as_ref().is_some_and(|update| update.patch["rollout"]["phase"] == json!(RolloutPhase::RolledBack))
    }
}

/// Plans the writes that bring a fleet in line with its observed state. Also returns how far the news must
/// reach until the rollout can go on, even if nothing changes.
#[must_use]
pub fn plan(
    fleet: &AgentFleet,
    observed: &ObservedFleetState<'_>,
    now: Timestamp,
) -> (AgentFleetPlan, Option<Timestamp>) {
    if fleet.metadata.deletion_timestamp.is_some() {
        return (AgentFleetPlan::default(), None);
    }
    let previous = fleet.status.clone().unwrap_or_default();
    let wanted = wanted_revision(fleet, &previous, observed);
    let unpinned = if fleet.spec.revision.is_none() { observed.inputs.as_ref().ok() } else { None };
    let rotated = observed.rotated.and_then(|result| result.as_ref().ok());
    let rotated_hash = rotated.map(|compiled| compiled.revision.hash().to_string());
    let inputs = RolloutInputs {
        wanted: wanted.as_deref().ok(),
        content: unpinned.map(|compiled| compiled.content.as_str()),
        commit: observed.commit,
        rotated: rotated_hash.as_deref(),
        has_present_values: previous.current_revision.as_ref().is_some_and(|it| has_present_values(it, observed)),
        hold: observed.hold,
        other_fleets: observed.other_fleets,
        members: observed.members,
        affected: observed.affected,
        unchanged: observed.unchanged,
        news: observed.news,
        answers: observed.answers,
        is_current_lost: previous.current_revision.as_ref().is_some_and(|current| is_lost(fleet, current, observed)),
        leading_since: observed.leading_since,
    };
    let RolloutPlan { mut status, reason, mut events, deadline } = advance(fleet, inputs, now);

    let offered = RevisionReferences::new(&fleet.spec, Some(&status));
    let create = offered.distinct().filter_map(|hash| missing_secret(fleet, hash, observed)).collect();
    if let Ok(compiled) = observed.inputs
        && status.update_revision == Some(compiled.revision.hash().short())
    {
        status.warnings = warnings(fleet, compiled);
    }
    if status.first_created_at.is_none() {
        status.first_created_at = fleet.creation_timestamp();
    }
    status.waiting_secrets = waiting_secrets(&status, reason, observed);
    if let Some(agents) = &mut status.agents {
        agents.without_object = Some(members_without_object(&previous, observed)).filter(|count| *count > 0);
    }
    status.observed_generation = fleet.metadata.generation.unwrap_or_default();
    let invalid = wanted.err().unwrap_or_default();
    let reasons = with_waiting_secrets(reasons(fleet, observed, &status, invalid, reason), fleet, &status);
    let findings = readiness_conditions(&with_annotations(reasons, fleet, now));
    if let Some(event) = transition(&previous.conditions, &findings) {
        events.push(event);
    }
    status.conditions = merge(&previous.conditions, findings, Some(status.observed_generation), now);

    // Another failed write would keep the reason `StorageFailed` out of the status.
    let credentials = if has_storage_failed(observed) {
        CredentialsSecretChange::Nothing
    } else {
        observed.credentials.change.clone()
    };
    let plan = AgentFleetPlan {
        credentials,
        create,
        status: StatusUpdate::between(&previous, &status, events),
        history: observed.history.update(fleet, &status),
        obsolete: obsolete(fleet, &status, observed.stored),
    };
    (plan, deadline)
}

/// Plans a rollback without the fleet's inputs, which may take seconds to compile. `None` if no rollback is due.
#[must_use]
pub fn plan_rollback(fleet: &AgentFleet, inputs: RolloutInputs<'_>, now: Timestamp) -> Option<StatusUpdate> {
    let previous = fleet.status.as_ref()?;
    let RolloutPlan { mut status, reason, mut events, deadline: _ } = advance(fleet, inputs, now);
    if status.rollout.as_ref()?.phase != RolloutPhase::RolledBack {
        return None;
    }
    if let Some((agents, counted)) = status.agents.as_mut().zip(previous.agents.as_ref()) {
        agents.without_object = counted.without_object;
    }
    let message = with_warnings(message(reason, fleet, &status), &status.warnings);
    let findings = readiness_conditions(&with_annotations(vec![(reason, message)], fleet, now));
    events.extend(transition(&previous.conditions, &findings));
    // The status does not describe a newer spec yet.
    status.conditions = merge(&previous.conditions, findings, Some(previous.observed_generation), now);
    StatusUpdate::between(previous, &status, events)
}

/// Keeps the number of the previous leader while a replica has not listed its agents. Rollouts and the plugin learn from it
/// that members may be missing.
fn members_without_object(previous: &AgentFleetStatus, observed: &ObservedFleetState<'_>) -> i64 {
    let known = i64::try_from(observed.without_object).unwrap_or(i64::MAX);
    let recorded = previous.agents.as_ref().and_then(|agents| agents.without_object).unwrap_or_default();
    match observed.news.coverage {
        Coverage::Complete => known,
        Coverage::Partial => known.max(recorded),
    }
}

/// Returns whether a revision is loaded, and none of the Secrets that it has copied has a new value.
fn has_present_values(hash: &str, observed: &ObservedFleetState<'_>) -> bool {
    loaded(hash, observed).is_some() && !observed.rotated_secrets.contains_key(hash)
}

/// Returns the names for `status.waitingSecrets`.
fn waiting_secrets(status: &AgentFleetStatus, reason: FleetReason, observed: &ObservedFleetState<'_>) -> Vec<String> {
    /// The schema has the same limit.
    const MAX_NAMES: usize = 8;
    let is_progressing = status.rollout.as_ref().is_some_and(|rollout| rollout.phase == RolloutPhase::Progressing);
    let waits_for_user = matches!(reason, FleetReason::Paused | FleetReason::FailedInOtherFleets);
    let is_update_outdated =
        status.update_revision.as_ref().is_some_and(|it| observed.rotated_secrets.contains_key(it));
    let brings_new_values = is_progressing && !waits_for_user && !is_update_outdated;
    if brings_new_values {
        return Vec::new();
    }
    let names = status.current_revision.as_ref().and_then(|current| observed.rotated_secrets.get(current));
    names.into_iter().flatten().take(MAX_NAMES).cloned().collect()
}

/// Returns the Secret of a revision if it is new, if a user has deleted it, or if its content is not checked yet.
fn missing_secret(fleet: &AgentFleet, hash: &str, observed: &ObservedFleetState<'_>) -> Option<Secret> {
    if is_stored(fleet, hash, observed) || has_storage_failed(observed) {
        return None;
    }
    if let Some(packed) = packed(hash, observed) {
        return Some(packed.to_secret(fleet));
    }
    let loaded = loaded(hash, observed)?;
    let packed = loaded.to_revision().pack().ok()?;
    // A newer version of the operator may have stored fields that this one has dropped.
    (packed.hash() == loaded.hash()).then(|| packed.to_secret(fleet))
}

/// Returns whether the Secret of a revision is gone, and the leader cannot create it again.
fn is_lost(fleet: &AgentFleet, hash: &str, observed: &ObservedFleetState<'_>) -> bool {
    if is_stored(fleet, hash, observed) || has_storage_failed(observed) {
        return false;
    }
    packed(hash, observed).is_none() && loaded(hash, observed).is_none()
}

/// Returns the revision with this short hash, if the inputs or a rotation result in it.
fn packed<'a>(hash: &str, observed: &ObservedFleetState<'a>) -> Option<&'a PackedRevision> {
    let results = observed.inputs.iter().chain(observed.rotated.into_iter().flatten());
    results.map(|compiled| &compiled.revision).find(|revision| revision.hash().short() == hash)
}

fn loaded<'a>(hash: &str, observed: &ObservedFleetState<'a>) -> Option<&'a Arc<LoadedRevision>> {
    observed.loaded.iter().find(|loaded| loaded.hash().short() == hash)
}

/// Returns whether the Secret of this revision exists.
fn is_stored(fleet: &AgentFleet, hash: &str, observed: &ObservedFleetState<'_>) -> bool {
    observed.stored.contains_key(&secret_of(fleet, hash))
}

/// Returns whether the API server has recently refused a Secret of the fleet.
fn has_storage_failed(observed: &ObservedFleetState<'_>) -> bool {
    let Err(faults) = observed.inputs else { return false };
    matches!(faults.as_slice(), [(FleetReason::StorageFailed, _)])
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
    if let Some(pin) = &fleet.spec.revision
        && !is_compiled(pin, observed)
        && !has_storage_failed(observed)
    {
        return pinned_revision(fleet, pin, status, observed);
    }
    match observed.inputs {
        Ok(compiled) => Ok(compiled.revision.hash().to_string()),
        Err(faults) => Err(faults.clone()),
    }
}

/// Returns the complete hash of the revision in `spec.revision`, if both its record and its Secret are kept.
fn pinned_revision(
    fleet: &AgentFleet,
    pin: &str,
    status: &AgentFleetStatus,
    observed: &ObservedFleetState<'_>,
) -> Result<String, Vec<FleetFault>> {
    if let Some(record) = status.revisions.iter().find(|record| short(&record.hash) == pin)
        && !is_lost(fleet, pin, observed)
    {
        return Ok(record.hash.clone());
    }
    let message = format!("revision {pin} is not kept; choose one from status.revisions, or remove spec.revision");
    Err(vec![(FleetReason::RevisionNotFound, message)])
}

/// Returns the name of the Secret that contains a revision of this fleet. `hash` is the full hash or its short form.
fn secret_of(fleet: &AgentFleet, hash: &str) -> String {
    revision_secret_name(&fleet.name_any(), short(hash))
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
    invalid: Vec<FleetFault>,
    rollout: FleetReason,
) -> Vec<FleetFault> {
    let has_valid_revision = invalid.is_empty();
    let has_rollout_failed = rollout.readiness() == ResourceReadiness::Stalled;
    let mut rollout_message = match observed.hold {
        Some(hold) if hold.reason() == rollout => hold_message(hold, fleet, status),
        Some(_) | None => message(rollout, fleet, status),
    };
    if rollout == FleetReason::AgentsUnknown && !observed.news.silent_replicas.is_empty() {
        rollout_message =
            format!("no news from replica {}: {rollout_message}", observed.news.silent_replicas.join(", "));
    }
    if rollout == FleetReason::AgentsUnknown && lacks_memory(fleet, observed) {
        rollout_message = format!(
            "the operator lacks memory for agents of this fleet: {rollout_message}. Raise the memory limit of the \
             operator, or connect fewer agents"
        );
    }
    let rollout_message = with_warnings(rollout_message, &status.warnings);

    let mut reasons = invalid;
    if let Some((_, message)) = reasons.first_mut()
        && let Some(revision) = &status.current_revision
    {
        *message = format!("{message}; revision {revision} is still offered");
    }
    let offered = RevisionReferences::new(&fleet.spec, Some(status));
    if let Some(lost) = offered.distinct().find(|hash| is_lost(fleet, hash, observed)) {
        let secret = secret_of(fleet, lost);
        let message = format!(
            "Secret {secret} with revision {lost} was deleted, so new members may get nothing; restore it from a \
             backup, or roll out another revision"
        );
        reasons.push((FleetReason::RevisionLost, message));
    }
    if has_rollout_failed {
        reasons.push((rollout, rollout_message.clone()));
    }
    reasons.extend(other_faults(fleet, observed));
    // Without a valid revision, the progress would describe an earlier spec.
    if has_valid_revision && !has_rollout_failed {
        reasons.push((rollout, rollout_message));
    }
    reasons
}

fn lacks_memory(fleet: &AgentFleet, observed: &ObservedFleetState<'_>) -> bool {
    let namespace = fleet.metadata.namespace.as_deref().unwrap_or_default();
    observed.news.may_have_refused(namespace, observed.members)
        || observed.members.iter().any(|member| member.doubt == Some(Doubt::NoMemory))
}

/// Adds the Secrets that wait to the most important message. They alone keep a fleet from being ready.
fn with_waiting_secrets(
    mut reasons: Vec<FleetFault>,
    fleet: &AgentFleet,
    status: &AgentFleetStatus,
) -> Vec<FleetFault> {
    let Some(waiting) = waiting_secrets_message(fleet, status) else { return reasons };
    match reasons.first_mut() {
        Some((reason, message)) if reason.readiness() != ResourceReadiness::Ready => {
            *message = format!("{message}. {waiting}");
        }
        Some(_) | None => reasons.insert(0, (FleetReason::SecretWaiting, waiting)),
    }
    reasons
}

/// Adds a freeze and an invalid command to the most important message. The cause of a fault stays at its start.
fn with_annotations(mut reasons: Vec<FleetFault>, fleet: &AgentFleet, now: Timestamp) -> Vec<FleetFault> {
    let Some((reason, message)) = reasons.first_mut() else { return reasons };
    match Freeze::of(fleet, now) {
        Some(freeze) if *reason == FleetReason::Frozen => *message = format!("{freeze}; {message}"),
        Some(freeze) => *message = format!("{message} ({freeze})"),
        None => {}
    }
    if let Some(command) = fleet.annotations().get(ROLLOUT_ANNOTATION)
        && let Err(error) = command.parse::<RolloutCommand>()
    {
        *message = format!("{message} ({error})");
    }
    reasons
}

/// Returns the faults that do not prevent a rollout.
fn other_faults(fleet: &AgentFleet, observed: &ObservedFleetState<'_>) -> Vec<FleetFault> {
    let mut reasons = Vec::new();
    if let Some(Err(faults)) = observed.rotated {
        reasons.extend_from_slice(faults);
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
    let issuer = fleet.spec.enrollment.certificates.issuer_ref.as_ref();
    if let Some(message) = issuer.and_then(|issuer| observed.policy.issuer_fault(issuer)) {
        reasons.push((FleetReason::IssuerNotAllowed, message));
    }
    reasons.extend_from_slice(observed.enrollment);

    reasons
}

#[cfg(test)]
mod tests;
