//! Reconciles fleets: observes their inputs and members, plans the changes, and writes them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt as _, api::PostParams, runtime::controller::Action};
use opamp::memory::{MemoryAccount, OverBudget};
use opamp_operator_api::{
    FIELD_MANAGER, ObjectKey, agent_fleet::AgentFleet, reasons::FleetReason, rollout::RolloutPhase,
};
use opamp_operator_core::{
    fleets::{
        LoadedRevision,
        commit::next_commit,
        counters::UnchangedOffers,
        credentials::{self, CredentialsPlan, CredentialsSecretChange, ObservedCredentials, StoredCredentials},
        fleet::RevisionReferences,
        plan::{AgentFleetPlan, ObservedFleetState, plan, plan_rollback},
    },
    revisions::{
        compile::{CompilationResult, FleetFault, NamedInputs, compile},
        connection_settings::RevisionConnectionSettings,
        credentials::{CREDENTIALS_TYPE, Credentials, credentials_secret_name},
        references::{NOT_SERVED, SourceKind, UnresolvedReference},
        revision::{Revision, RevisionHash},
        revision_secret::{MAX_STORED, canonical_form, is_revision_of, revision_secret_name},
        rotation::value_references,
    },
    rollout::{
        affected_agents::{AffectedAgent, RevisionComparison},
        planner::RolloutInputs,
        urgency::is_aborted,
    },
    status_update::StatusUpdate,
};
use opamp_server::work::{in_background, off_runtime, without_stalling};
use tokio::time::sleep;
use tokio_stream::wrappers::WatchStream;

use super::{
    enrollment_faults::{client_ca_fault, issuer_fault},
    history,
    members::{self, Members},
    queries::has_queries,
    rotation,
    trials::others_in_namespace,
};
use crate::{
    controllers::{
        apply::{delete, update_status},
        context::{Context, LeaderContext},
        inputs::{
            InputSnapshot,
            sources::{FetchResult, SourceContent},
            watches::object_ref,
        },
        runtime::{RESYNC_INTERVAL, ReconcileError, ReconcileResult, all_keys, share_key},
    },
    kubernetes::RequestError,
};

/// Delay before the operator tries again to store a Secret that the API server has refused.
const STORAGE_RETRY: Duration = Duration::from_secs(30);

/// How long one reconcile renders templates for the members of its fleet.
const COMPARISON_SLICE: Duration = Duration::from_millis(500);
/// How long after the end of a rollout replicas may still assign the previous revision.
const ASSIGNMENT_DELAY: Duration = Duration::from_secs(10);

/// How often a fleet with queries looks for their answers, and begins the next round.
const ANSWER_CHECK: Duration = Duration::from_millis(1_250);

/// Planning for one member takes about as long as parsing this many bytes.
const BYTES_PER_MEMBER: usize = 16;

const NAME_TAKEN: &str = "it exists, but its content is not from the operator; delete it";

/// Runs the controller until the future is dropped.
pub async fn run(context: &Arc<LeaderContext>) {
    let replica = &context.replica;
    let store = context.fleets.store.clone();
    replica.metrics.fleets.export(context);
    let client_cas = WatchStream::new(replica.unusable_cas.clone()).map(drop);
    let issuers = WatchStream::new(replica.certificates.faults.subscribe()).map(drop);
    let offers = WatchStream::new(replica.fleet_cache.generation()).map(drop);
    let all_fleets = stream::select(stream::select(client_cas, issuers), offers).map(move |()| all_keys(&store));
    context.fleets.run(stream::select(all_fleets, members::follow(Arc::clone(context))), reconcile, context).await;
}

async fn reconcile(fleet: Arc<AgentFleet>, context: Arc<LeaderContext>) -> ReconcileResult {
    let mut inputs = InputSnapshot::new(&*fleet, &context.sources);
    let named = (context.named_inputs)(&fleet, &mut inputs);
    let offer = observe_offer(&fleet, &mut inputs, &context.replica);
    let commit = next_commit(&fleet, &named);
    let history = history::observe(&fleet, &mut inputs, &context.replica).await?;
    let key = &inputs.object;

    if let Some(restored) = history.history().and_then(|history| history.restore(&fleet, opamp_server::now().wall)) {
        return history::restore(&fleet, &restored, &context).await;
    }
    // Changed inputs take seconds to settle and to compile, and a rollback does not need them.
    if context.fleets.known_result(&inputs).is_none()
        && let Some(update) = due_rollback(&fleet, &offer, &context).await?
    {
        let written = update_status(&*fleet, update, &context.replica).await;
        return context.fleets.finish_write(&fleet, written.map(drop));
    }
    let revision = tokio::select! {
        biased;
        revision = compile_revision(&fleet, named, &inputs, &context) => revision?,
        () = wait_until_rollback_is_due(key, &offer, &context) => return Err(ReconcileError::Postponed(Duration::ZERO)),
    };

    let credentials = plan_credentials(&fleet, &revision, &offer, &inputs).await?;
    let replica = &context.replica;
    let now = opamp_server::now().wall;
    let rotation = rotation::observe(&fleet, &offer, &inputs, &context).await?;
    let all = context.members.load_full();
    let members = all.of(key);
    // A plan for a large fleet takes long, so the leader makes none that it could not write.
    if !all.may_roll_back(&fleet) {
        context.fleets.check_write_interval(key)?;
        // A write of the old members would keep the new ones waiting for a whole interval.
        if all.is_being_replaced(&replica.table) {
            return Err(ReconcileError::Postponed(members::NEWS_INTERVAL));
        }
    }
    let affected = affected_agents(&fleet, &offer, &all, &context).await?;
    let unchanged = unchanged_offers(key, &context);
    let hold = context.trials.claim(&fleet, affected.as_deref(), &context);
    let observed = ObservedFleetState {
        history: &history,
        loaded: &offer.revisions,
        rotated_secrets: &rotation.secrets,
        rotated: rotation.revision.as_ref(),
        hold: hold.as_ref(),
        other_fleets: others_in_namespace(&fleet, &context).len(),
        inputs: &revision,
        commit: commit.as_deref(),
        credentials: &credentials,
        stored: &stored_revisions(&fleet, &revision, &offer, &context),
        members,
        affected: affected.as_deref(),
        leading_since: context.leading_since,
        unchanged: unchanged.as_deref(),
        news: &all.news,
        answers: &context.queries.follow(&fleet, affected.as_deref().unwrap_or_default(), replica.prometheus.as_ref()),
        without_object: lasting_lack(all.without_object(key), replica),
        enrollment: &enrollment_faults(&fleet, &revision, &offer, &context),
        policy: &replica.policy,
    };
    let (plan, deadline) = without_stalling(members.len() * BYTES_PER_MEMBER, || plan(&fleet, &observed, now));
    if !plan.begins_first_step() {
        context.trials.release(key);
    }
    if !plan.rolls_back() {
        context.fleets.check_write_interval(key)?;
    }
    if plan == AgentFleetPlan::default() {
        context.fleets.mark_reported(&fleet);
        let until =
            |deadline: Timestamp| Duration::try_from(deadline.duration_since(all.news.until)).unwrap_or_default();
        let delay = deadline.map_or(RESYNC_INTERVAL, until);
        let longest = if has_queries(&fleet) { ANSWER_CHECK } else { RESYNC_INTERVAL };
        return Ok(Action::requeue(delay.clamp(members::pause_for(members.len()), longest)));
    }
    finish(&fleet, apply(&fleet, plan, &context).await, &context)
}

/// Follows a fleet whose reconcile waits for something else. The controller starts no second one meanwhile.
async fn wait_until_rollback_is_due(key: &ObjectKey, offer: &ObservedOffer, context: &LeaderContext) {
    loop {
        let pause = members::pause_for(context.members.load().of(key).len());
        sleep(pause).await;
        if let Some(fleet) = context.fleets.store.get(&object_ref(key))
            && let Ok(Some(_)) = due_rollback(&fleet, offer, context).await
        {
            return;
        }
    }
}

/// Returns the change of the status that rolls a fleet back, whatever its inputs are.
async fn due_rollback(
    fleet: &AgentFleet,
    offer: &ObservedOffer,
    context: &LeaderContext,
) -> Result<Option<StatusUpdate>, ReconcileError> {
    let key = ObjectKey::of(fleet);
    let all = context.members.load_full();
    if !all.may_roll_back(fleet) {
        return Ok(None);
    }
    let members = all.of(&key);
    let affected = affected_agents(fleet, offer, &all, context).await?;
    let unchanged = unchanged_offers(&key, context);
    // Without the current revision, `affected` is unknown, and no agent fails.
    let inputs = RolloutInputs {
        affected: affected.as_deref(),
        unchanged: unchanged.as_deref(),
        ..RolloutInputs::new(members, &all.news, context.leading_since)
    };
    Ok(without_stalling(members.len() * BYTES_PER_MEMBER, || plan_rollback(fleet, inputs, opamp_server::now().wall)))
}

/// Returns the number of members without an object, or 0 if they will get theirs in a moment. Otherwise each agent
/// that joins would cost two writes of the fleet's status.
fn lasting_lack(without_object: usize, replica: &Context) -> usize {
    /// The default `--write-rate` creates this many objects in two seconds.
    const CREATED_SOON: usize = 100;
    let is_far_from_limit = replica.agents.total() < replica.max_agents / 2;
    if is_far_from_limit && without_object <= CREATED_SOON { 0 } else { without_object }
}

/// Returns the revision that the inputs of a fleet result in, or their faults.
async fn compile_revision(
    fleet: &AgentFleet,
    named: NamedInputs,
    inputs: &InputSnapshot,
    context: &LeaderContext,
) -> Result<Arc<CompilationResult>, ReconcileError> {
    if !context.replica.policy.serves(&inputs.object.namespace) {
        return Ok(Arc::new(Err(vec![(FleetReason::NamespaceNotServed, NOT_SERVED.into())])));
    }
    let spec = fleet.spec.clone();
    let secrets = context.replica.policy.secrets;
    let account = context.replica.watch_client.budget().account(share_key(&inputs.object));
    let stored = match stored_credentials(fleet, inputs).await? {
        Ok(secret) if context.fleets.known_result(inputs).is_none() => Some(read_credentials(fleet, secret)),
        Ok(_) | Err(_) => None,
    };
    let compile =
        move |references: &_| within_budget(&account, || compile(&spec, &named, references, stored.as_ref(), secrets));
    let revision = context.fleets.compute(inputs, compile).await?;
    // Memory may become free without any change of the inputs.
    if matches!(&*revision, Err(faults) if *faults == [over_budget()]) {
        context.fleets.limit_lifetime(&inputs.object, STORAGE_RETRY);
    }
    Ok(revision)
}

/// Compiles a revision if the namespace has memory for the result.
pub(super) fn within_budget(account: &MemoryAccount, compile: impl FnOnce() -> CompilationResult) -> CompilationResult {
    if account.room() < MAX_STORED {
        return Err(vec![over_budget()]);
    }
    compile()?.paid_by(account).map_err(|OverBudget| vec![over_budget()])
}

fn over_budget() -> FleetFault {
    (FleetReason::OverBudget, format!("the revision does not fit into this namespace: {OverBudget}"))
}

fn finish(fleet: &AgentFleet, result: Result<(), ReconcileError>, context: &LeaderContext) -> ReconcileResult {
    // Until the next attempt, treat the fleet like one with invalid inputs: it offers its last revision, and says why.
    if let Err(error @ ReconcileError::NotStored(..)) = &result {
        let failed = Err(vec![(FleetReason::StorageFailed, error.to_string())]);
        context.fleets.set_result(&ObjectKey::of(fleet), Arc::new(failed), Some(STORAGE_RETRY));
    }
    context.fleets.finish_write(fleet, result)
}

/// Returns the members whose offer differs between the revisions in the status, if this replica has loaded both.
/// Postpones the reconcile after [`COMPARISON_SLICE`], so that other fleets get a turn.
async fn affected_agents(
    fleet: &AgentFleet,
    offer: &ObservedOffer,
    all: &Arc<Members>,
    context: &LeaderContext,
) -> Result<Option<Vec<AffectedAgent>>, ReconcileError> {
    // An abort does not depend on the members, so it does not wait until their templates are rendered.
    if is_aborted(fleet, opamp_server::now().wall) {
        return Ok(None);
    }
    let Some(mut comparison) = comparison(fleet, offer, context) else { return Ok(None) };
    let (all, key) = (Arc::clone(all), ObjectKey::of(fleet));
    let compare = move || {
        let deadline = opamp_server::now().instant + COMPARISON_SLICE;
        let affected = comparison.affected_while(all.of(&key), || opamp_server::now().instant < deadline);
        (affected, comparison)
    };
    let (affected, comparison) = in_background(compare).await;
    if let Some(affected) = &affected
        && let (Some(current), update) = comparison.revisions()
    {
        let unchanged = Arc::new(UnchangedOffers::new([current, update], affected, comparison.unaccepted()));
        context.unchanged_offers.lock().insert(ObjectKey::of(fleet), (unchanged, tokio::time::Instant::now()));
    }
    context.comparisons.lock().insert(ObjectKey::of(fleet), comparison);
    if affected.is_none() {
        return Err(ReconcileError::Postponed(Duration::ZERO));
    }
    Ok(affected)
}

/// Returns the members that the last change of a fleet does not affect, until all replicas have assigned it.
fn unchanged_offers(fleet: &ObjectKey, context: &LeaderContext) -> Option<Arc<UnchangedOffers>> {
    let mut all = context.unchanged_offers.lock();
    all.retain(|_, (_, compared_at)| compared_at.elapsed() < ASSIGNMENT_DELAY);
    all.get(fleet).map(|(unchanged, _)| Arc::clone(unchanged))
}

/// Takes the comparison of the revisions in the status, with the results of previous reconciles.
fn comparison(fleet: &AgentFleet, offer: &ObservedOffer, context: &LeaderContext) -> Option<RevisionComparison> {
    // This also frees the results of a rollout that has ended.
    let known = context.comparisons.lock().remove(&ObjectKey::of(fleet));
    let is_evaluated = matches!(fleet.rollout_phase(), RolloutPhase::Progressing | RolloutPhase::Halted);
    if !is_evaluated || !offer.is_complete {
        return None;
    }
    let status = fleet.status.as_ref()?;
    let current = status.current_revision.as_deref().and_then(|hash| offer.loaded(hash));
    let update = offer.loaded(status.update_revision.as_deref()?)?;
    let new = RevisionComparison::new(current, update, context.replica.policy.secrets);
    match known {
        Some(known) if known.has_same_revisions(&new) => Some(known),
        Some(_) | None => Some(new),
    }
}

/// What a fleet offers now.
pub(super) struct ObservedOffer {
    /// The revisions that this replica has loaded.
    revisions: Vec<Arc<LoadedRevision>>,
    /// Whether these include all revisions in the fleet's status.
    is_complete: bool,
    /// The `resourceVersion` of the Secret with the credentials.
    credentials_version: Option<String>,
}

impl ObservedOffer {
    /// Returns the revision with this short hash, if this replica has loaded it.
    pub(super) fn loaded(&self, hash: &str) -> Option<Arc<LoadedRevision>> {
        self.revisions.iter().find(|revision| revision.hash().short() == hash).cloned()
    }
}

/// Tracks the Secrets of the offered revisions and of their credentials. Credentials rotate even if the fleet's inputs
/// no longer refer to them.
fn observe_offer(fleet: &AgentFleet, inputs: &mut InputSnapshot, replica: &Context) -> ObservedOffer {
    let fleets = replica.fleet_cache.load();
    let name = fleet.name_any();
    let entry = fleets.fleet(&inputs.object.namespace, &inputs.object.name);
    let revisions: Vec<_> = entry.iter().flat_map(|entry| entry.revisions()).cloned().collect();
    for reference in revisions.iter().flat_map(|revision| revision.without_files().references()) {
        inputs.track(reference.kind, &reference.name);
    }
    for reference in revisions.iter().flat_map(|revision| value_references(revision)) {
        inputs.track(reference.kind, &reference.name);
    }
    let mut is_complete = true;
    for hash in RevisionReferences::of(fleet).distinct() {
        inputs.track(SourceKind::Secret, &revision_secret_name(&name, hash));
        if !revisions.iter().any(|revision| revision.hash().short() == *hash) {
            is_complete = false;
        }
    }
    let credentials_version = inputs.track(SourceKind::Secret, &credentials_secret_name(&name));
    ObservedOffer { revisions, is_complete, credentials_version }
}

/// Returns the `resourceVersion` of each Secret with a revision of the fleet, by name. Omits the Secret of `revision`
/// until this replica has loaded it, so that [`store_secret`] checks its content.
fn stored_revisions(
    fleet: &AgentFleet,
    revision: &CompilationResult,
    offer: &ObservedOffer,
    context: &LeaderContext,
) -> BTreeMap<String, String> {
    let name = |hash: &str| revision_secret_name(&fleet.name_any(), hash);
    let mut stored = context.sources.secret_versions(&fleet.namespace().unwrap_or_default(), &name(""));
    stored.retain(|secret, _| is_revision_of(&fleet.name_any(), secret));
    if let Ok(compiled) = revision {
        let hash = compiled.revision.hash();
        let is_loaded = offer.revisions.iter().any(|loaded| loaded.hash() == hash);
        if !is_loaded {
            stored.remove(&name(&hash.short()));
        }
    }
    stored
}

async fn plan_credentials(
    fleet: &AgentFleet,
    revision: &CompilationResult,
    offer: &ObservedOffer,
    inputs: &InputSnapshot,
) -> Result<CredentialsPlan, RequestError> {
    let target = revision.as_ref().ok().map(|compiled| &compiled.without_files);
    let served: &Vec<_> = &offer.revisions.iter().map(|loaded| loaded.without_files()).collect();
    let mut revisions = served.clone();
    if let Some(target) = target {
        revisions.push(target);
    }
    let references = revisions.into_iter().flat_map(Revision::references).collect();
    let found = &inputs.resolve(&references).await?;
    let stored = &match stored_credentials(fleet, inputs).await? {
        Ok(content) => StoredCredentials::Known {
            version: offer.credentials_version.clone().unwrap_or_default(),
            credentials: read_credentials(fleet, content),
        },
        Err(UnresolvedReference::Protected) => StoredCredentials::NotOwned,
        Err(UnresolvedReference::Object | UnresolvedReference::Key) => StoredCredentials::Missing,
        // Leave the Secret as it is until the operator can compare it.
        Err(UnresolvedReference::Unreadable(cause)) => {
            let not_ready =
                Some(format!("Secret {} could not be read: {cause}", credentials_secret_name(&fleet.name_any())));
            return Ok(CredentialsPlan { change: CredentialsSecretChange::Nothing, not_ready });
        }
    };
    let target_secrets = revision.as_ref().map_or(&[][..], |compiled| &compiled.secrets);
    let observed =
        ObservedCredentials { target, target_secrets, served, is_complete: offer.is_complete, found, stored };
    let bytes = found.values().flatten().map(|credential| credential.value.len()).sum();
    Ok(without_stalling(bytes, || credentials::plan(fleet, &observed)))
}

/// Returns the content of the Secret with the fleet's credentials. One of another type counts as protected.
async fn stored_credentials<'a>(fleet: &AgentFleet, inputs: &'a InputSnapshot) -> FetchResult<'a> {
    let content = inputs.content(SourceKind::Secret, &credentials_secret_name(&fleet.name_any())).await?;
    Ok(content.and_then(|content| match content.secret_type.as_deref() {
        Some(CREDENTIALS_TYPE) => Ok(content),
        Some(_) | None => Err(UnresolvedReference::Protected),
    }))
}

fn read_credentials(fleet: &AgentFleet, content: &SourceContent) -> Credentials {
    let values = content.values.iter().map(|(key, value)| (&**key, &**value));
    without_stalling(content.size(), || Credentials::from_data(&fleet.name_any(), values))
}

fn enrollment_faults(
    fleet: &AgentFleet,
    revision: &CompilationResult,
    offer: &ObservedOffer,
    context: &LeaderContext,
) -> Vec<(FleetReason, String)> {
    let key = ObjectKey::of(fleet);
    let mut faults = Vec::new();
    if let Some(why) = client_ca_fault(&key, fleet, &context.replica.unusable_cas.borrow()) {
        faults.push((FleetReason::ClientCaNotUsable, why));
    }
    if needs_issuer(revision, offer)
        && let Some(why) = issuer_fault(&key, &context.replica.certificates.faults.borrow())
    {
        faults.push((FleetReason::IssuerNotUsable, why));
    }
    if context.replica.fleet_cache.is_over_budget(&key) {
        faults.push(over_budget());
    }
    faults
}

/// Returns whether an offered revision or the next one gives certificates to agents.
fn needs_issuer(next: &CompilationResult, offer: &ObservedOffer) -> bool {
    let mut offered = offer.revisions.iter().filter_map(|loaded| loaded.settings());
    if offered.any(|settings| settings.issues_certificates()) {
        return true;
    }
    let Ok(compiled) = next else { return false };
    compiled.without_files.opamp.as_ref().is_some_and(RevisionConnectionSettings::issues_certificates)
}

async fn apply(fleet: &AgentFleet, plan: AgentFleetPlan, context: &LeaderContext) -> Result<(), ReconcileError> {
    let AgentFleetPlan { credentials, create, status, history, obsolete } = plan;
    let Context { client, requests, .. } = &*context.replica;
    let key = ObjectKey::of(fleet);
    // The credentials that a revision refers to must exist before the revision is offered.
    match credentials {
        CredentialsSecretChange::Nothing => {}
        CredentialsSecretChange::Write(secret) => store_secret(&secret, context).await?,
        CredentialsSecretChange::Blocked(name) => return Err(ReconcileError::NotStored(name, NAME_TAKEN.into())),
    }
    // The revision must exist before the status names it, because replicas read it as soon as they see the name.
    for secret in create {
        store_secret(&secret, context).await?;
    }
    if let Some(update) = status {
        context.fleets.mark_reported(&update_status(fleet, update, &context.replica).await?);
    } else if history.is_some() || !obsolete.is_empty() {
        context.fleets.mark_reported(fleet);
        // The preconditions of the following writes do not cover the fleet, so check that it is unchanged.
        let fleets: Api<AgentFleet> = Api::namespaced(client.clone(), &key.namespace);
        if requests.send_after_pause(fleets.get(&key.name)).await?.resource_version() != fleet.resource_version() {
            return Err(RequestError::Conflict.into());
        }
    }
    // The history follows the status, so that a full quota cannot hold up a rollback.
    if let Some(secret) = history {
        store_secret(&secret, context).await?;
    }
    // The deletions come last, because the previous status may have named these Secrets.
    for (name, version) in obsolete {
        requests.send_after_pause(delete::<Secret>(client, &ObjectKey::new(&key.namespace, name), &version)).await?;
    }
    Ok(())
}

/// Creates a Secret. If it has a `resourceVersion`, replaces the existing one.
async fn store_secret(secret: &Secret, context: &LeaderContext) -> Result<(), ReconcileError> {
    let Context { client, requests, .. } = &*context.replica;
    let ObjectKey { namespace, name } = ObjectKey::of(secret);
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &namespace);
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
    let result = match secret.metadata.resource_version {
        Some(_) => requests.send_after_pause(secrets.replace(&name, &parameters, secret)).await,
        // A full quota would refuse the request, even though the Secret exists.
        None if context.sources.get(SourceKind::Secret, &ObjectKey::of(secret)).is_some() => {
            Err(RequestError::AlreadyExists)
        }
        None => requests.send_after_pause(secrets.create(&parameters, secret)).await,
    };
    let has_content = match result {
        // A revision is named after its content, but any client can create a Secret with this name.
        Err(RequestError::AlreadyExists) if secret.immutable == Some(true) => {
            let hash =
                |secret: &Secret| off_runtime(|| canonical_form(secret).ok().map(|form| RevisionHash::of(&form)));
            requests.send_after_pause(secrets.get(&name)).await.map(|found| hash(&found) == hash(secret))
        }
        written => written.map(|_| true),
    };
    match has_content {
        Ok(true) => Ok(()),
        Ok(false) => Err(ReconcileError::NotStored(name, NAME_TAKEN.into())),
        Err(error @ (RequestError::Refused(_) | RequestError::Uncertain(_))) => {
            Err(ReconcileError::NotStored(name, error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}
