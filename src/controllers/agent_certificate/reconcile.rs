//! Reconciles the certificates of one agent: observe, plan, wait for the fleet's turn, write.
//!
//! The queue is a [`keyed_controller`] instead of kube's `Controller`, which would keep all Agents in memory again and
//! could not reconcile the certificates of a deleted Agent.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use opamp_operator_api::{
    ObjectKey,
    agent::{Agent, REVOCATION_FINALIZER},
    enrollment::CertificateSettings,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Mutex as AsyncMutex, Semaphore, SemaphorePermit};

use super::{
    actions::{self, CsrAction},
    cert_manager::CertManager,
    observe::{NamespacedAgent, ObservedCertificates, triggers},
    plan::{CertificatePlan, CertificateStep, LeaderTimes, plan},
    revocation::{RevocationPlanner, plan_without_ca},
};
use crate::{
    certificates::{
        audit::{self, CertificateDecision},
        certificate_secret::{AgentCertificate, Signer},
        metrics::IssueOutcome,
        post_parameters,
        revocation_list::Revocations,
        unless_outdated,
        x509::saturating_duration,
    },
    controllers::{
        certificate_context::{CertificateContext, SigningCa},
        keyed_controller,
    },
    kubernetes::{ApiRequests, RateLimits, RequestError},
    log_limiter::LogLimiter,
};

/// The rate limit for issuing certificates. Each one also causes writes by the replica of its agent.
const ISSUANCE_LIMITS: RateLimits = RateLimits { per_second: 20, burst: 10 };
/// The write rate of each queue. A certificate takes one write, and two more if cert-manager issues it.
const WRITE_LIMITS: RateLimits = RateLimits { per_second: 60, burst: 60 };
/// Maximum number of agents of each queue whose steps are performed at the same time.
const MAX_CONCURRENT_AGENTS: usize = 8;
/// Delay before the result of the steps is checked. No watch reports the answers of cert-manager.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Retry delay after a failed step.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Longest wait for a deadline, in case the clock is adjusted.
const MAX_DELAY: Duration = Duration::from_secs(600);

/// Issues and revokes the certificates of agents until the future is dropped.
pub(in crate::controllers) async fn run(context: &CertificateContext) {
    wait_for_caches(context).await;
    // No agent can connect to this replica before its caches are complete.
    run_since(context, opamp_server::now().wall).await;
}

/// With incomplete caches, an agent would look as if it had no object, or had never sent a CSR.
pub(super) async fn wait_for_caches(context: &CertificateContext) {
    context.agents.synced().await;
    context.certificates.wait_until_synced().await;
    // This cannot fail, because the cache holds the sender.
    let _ = context.fleet_cache.synced().wait_for(|synced| *synced).await;
}

/// Like [`run`], for a leader whose caches have been complete since this time.
pub(super) async fn run_since(context: &CertificateContext, leader_since: Timestamp) {
    let leader = Mutex::new(LeaderTimes::new(leader_since));
    let plan_issuance = |observed: &_, ca: Option<&SigningCa>, now| {
        ca.map(|ca| plan(observed, &mut leader.lock(), &context.fleet_cache.load(), ca, now)).unwrap_or_default()
    };
    let plan_revocation = |observed: &ObservedCertificates, ca: Option<&SigningCa>, now| {
        let Some(ca) = ca else { return plan_without_ca(observed) };
        let trust = context.trust.snapshot();
        let empty = Revocations::default();
        RevocationPlanner { list: trust.revocations().map_or(&empty, |published| &published.revocations), ca, now }
            .plan(observed)
    };
    let issuer = CertificateReconciler::new(context);
    let revoker = CertificateReconciler::new(context);
    tokio::join!(
        keyed_controller::run(triggers(context), |agent| issuer.reconcile(agent, &plan_issuance)),
        keyed_controller::run(triggers(context), |agent| revoker.reconcile(agent, &plan_revocation)),
        CertManager { context, requests: &issuer.requests }.report_regularly(),
    );
}

/// Performs the plans of one queue.
struct CertificateReconciler<'a> {
    context: &'a CertificateContext,
    requests: ApiRequests,
    /// The lock serves the waiting agents in order.
    issuance_budget: AsyncMutex<ApiRequests>,
    turns: Semaphore,
    /// The agents of a fleet wait for its lock before they wait for a turn.
    fleet_locks: Mutex<HashMap<ObjectKey, Arc<AsyncMutex<()>>>>,
    /// Limits the warnings of each namespace.
    warnings: LogLimiter<Arc<str>, ()>,
}

impl<'a> CertificateReconciler<'a> {
    fn new(context: &'a CertificateContext) -> Self {
        Self {
            context,
            requests: ApiRequests::new(WRITE_LIMITS),
            issuance_budget: AsyncMutex::new(ApiRequests::new(ISSUANCE_LIMITS)),
            turns: Semaphore::new(MAX_CONCURRENT_AGENTS),
            fleet_locks: Mutex::default(),
            warnings: LogLimiter::default(),
        }
    }

    /// Reconciles one agent. Returns when to reconcile it again if nothing changes.
    async fn reconcile(
        &self,
        agent: NamespacedAgent,
        plan: impl Fn(&ObservedCertificates, Option<&SigningCa>, Timestamp) -> CertificatePlan,
    ) -> Option<Duration> {
        let current_ca = || self.context.ca.borrow().clone();
        let observed = ObservedCertificates::read(&agent, self.context);
        let now = opamp_server::now().wall;
        let CertificatePlan { steps, look_again } = plan(&observed, current_ca().as_deref(), now);
        if steps.is_empty() {
            return look_again.map(|time| saturating_duration(now, time).min(MAX_DELAY));
        }
        let fleet = observed.object.as_ref().and_then(|object| object.facts.fleet.as_deref());
        let _turn = self.wait_for_turn(ObjectKey::new(&*agent.namespace, fleet.unwrap_or_default())).await;
        // The wait can take minutes, so the first plan may be outdated.
        let ca = current_ca();
        let mut delay = POLL_INTERVAL;
        for step in
            plan(&ObservedCertificates::read(&agent, self.context), ca.as_deref(), opamp_server::now().wall).steps
        {
            // The box keeps the futures of waiting agents small.
            let Err(error) = Box::pin(self.apply(&step, &agent, ca.as_deref())).await else { continue };
            if let CertificateStep::Answer(_, settings) | CertificateStep::GenerateKey(_, settings) = &step {
                self.context.metrics.record_issuance(settings.into(), IssueOutcome::Failed);
            }
            let NamespacedAgent { namespace, uid } = &agent;
            if let Some(count) = self.warnings.record(Arc::clone(namespace), &(), opamp_server::now().instant) {
                tracing::warn!(%namespace, %uid, %error, count, "cannot issue or remove certificates; retrying");
            }
            delay = RETRY_DELAY;
        }
        Some(delay)
    }

    /// Waits until an agent may write. Only one agent of each fleet waits for a turn, so the fleets alternate. A fleet
    /// with many agents, or with an issuer that does not answer, cannot block the others.
    async fn wait_for_turn(&self, fleet: ObjectKey) -> Option<SemaphorePermit<'_>> {
        self.fleet_locks.lock().retain(|_, lock| Arc::strong_count(lock) > 1);
        let lock = Arc::clone(self.fleet_locks.lock().entry(fleet).or_default());
        let _first_of_fleet = lock.lock().await;
        self.turns.acquire().await.ok()
    }

    async fn apply(
        &self,
        step: &CertificateStep,
        agent: &NamespacedAgent,
        ca: Option<&SigningCa>,
    ) -> anyhow::Result<()> {
        let ca = || ca.context("there is no CA");
        let now = opamp_server::now().wall;
        match step {
            CertificateStep::Answer(secret, settings) => self.answer(secret, settings, ca()?).await?,
            CertificateStep::GenerateKey(holder, settings) => {
                self.issuance_budget.lock().await.acquire().await;
                let api = self.secrets(&holder.namespace);
                let secret = actions::generate_key(holder, settings, ca()?, now)?;
                let created = self.requests.write(api.create(&post_parameters(), &secret)).await?;
                self.record_decision(&created, Some(settings.into()));
                self.context.certificates.apply_response(created);
            }
            CertificateStep::Refuse(secret, why) => self.patch(secret, secret.refusal_patch(why, now), None).await?,
            CertificateStep::RemovePreviousCertificate(secret) => {
                self.patch(secret, secret.remove_previous_patch(), None).await?;
            }
            CertificateStep::DeleteSecret(secret) => self.delete(secret).await?,
            CertificateStep::AddFinalizer => self.set_finalizer(agent, Some(REVOCATION_FINALIZER)).await?,
            CertificateStep::UpdateRevocationList => {
                self.context.crl_update_requested.send_modify(|is_requested| *is_requested = true);
            }
            CertificateStep::RemoveFinalizer => self.set_finalizer(agent, None).await?,
        }
        Ok(())
    }

    async fn answer(
        &self,
        secret: &AgentCertificate,
        settings: &CertificateSettings,
        ca: &SigningCa,
    ) -> anyhow::Result<()> {
        self.issuance_budget.lock().await.acquire().await;
        let is_known = |uid: &_| !self.context.agents.get(uid).is_empty();
        match actions::answer(secret, settings, is_known, ca, opamp_server::now().wall)? {
            CsrAction::Patch(patch) => self.patch(secret, patch, Some(settings.into())).await?,
            CsrAction::Forward(csr, issuer) => {
                if let Some(why) = self.context.fleet_cache.load().policy().issuer_fault(issuer) {
                    let refusal = secret.refusal_patch(&why, opamp_server::now().wall);
                    return Ok(self.patch(secret, refusal, Some(Signer::External)).await?);
                }
                let cert_manager = CertManager { context: self.context, requests: &self.requests };
                if let Some(patch) = cert_manager.request(secret, &csr, issuer, settings.duration(), ca).await {
                    self.patch(secret, patch, Some(Signer::External)).await?;
                    cert_manager.delete_request(secret, issuer).await;
                }
            }
        }
        Ok(())
    }

    /// Patches a Secret, unless it has changed since it was read.
    async fn patch(&self, secret: &AgentCertificate, patch: Value, signer: Option<Signer>) -> Result<(), RequestError> {
        let api = self.secrets(&secret.key.namespace);
        let patch = Patch::Merge(patch);
        let patched = self.requests.write(api.patch(&secret.key.name, &PatchParams::default(), &patch)).await?;
        if secret.needs_answer() {
            self.record_decision(&patched, signer);
        }
        self.context.certificates.apply_response(patched);
        Ok(())
    }

    /// Records a stored decision in the audit log and in the metrics.
    fn record_decision(&self, written: &Secret, signer: Option<Signer>) {
        let read = AgentCertificate::read(written).ok();
        let Some(decision) = read.and_then(|read| CertificateDecision::from_secret(&read, signer)) else { return };
        audit::record(&decision, 1);
        let outcome = if decision.result.is_ok() { IssueOutcome::Issued } else { IssueOutcome::Refused };
        signer.into_iter().for_each(|signer| self.context.metrics.record_issuance(signer, outcome));
    }

    /// Deletes a Secret, unless it has a newer valid version.
    async fn delete(&self, secret: &AgentCertificate) -> Result<(), RequestError> {
        let api = &self.secrets(&secret.key.namespace);
        let name = &secret.key.name;
        let delete = |resource_version| async move {
            let preconditions = Preconditions { resource_version, uid: Some(secret.object_uid.clone()) };
            self.requests.write(api.delete(name, &DeleteParams::default().preconditions(preconditions))).await
        };
        let mut deleted = delete(Some(secret.resource_version.clone())).await;
        // The cache ignores invalid versions, so a retry would conflict again.
        if deleted.as_ref().is_err_and(RequestError::is_outdated)
            && let Some(found) = self.requests.send(api.get_opt(name)).await?
            && AgentCertificate::read(&found).is_err()
        {
            deleted = delete(found.resource_version()).await;
        }
        match deleted {
            Ok(_) | Err(RequestError::NotFound) => self.context.certificates.apply_deletion(&secret.key),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Adds the finalizer to an Agent or removes it. Reads the Agent first, because the cache lacks other finalizers.
    async fn set_finalizer(&self, agent: &NamespacedAgent, finalizer: Option<&str>) -> Result<(), RequestError> {
        let api: Api<Agent> = Api::namespaced(self.context.client.clone(), &agent.namespace);
        let name = agent.uid.to_string();
        let Some(found) = self.requests.send(api.get_metadata_opt(&name)).await? else { return Ok(()) };
        let others = found.finalizers().iter().map(String::as_str).filter(|other| *other != REVOCATION_FINALIZER);
        let finalizers: Vec<_> = others.chain(finalizer).collect();
        if finalizers.len() == found.finalizers().len() {
            return Ok(());
        }
        let metadata = json!({"resourceVersion": found.resource_version(), "finalizers": finalizers});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        unless_outdated(self.requests.write(api.patch_metadata(&name, &PatchParams::default(), &patch)).await).map(drop)
    }

    fn secrets(&self, namespace: &str) -> Api<Secret> {
        Api::namespaced(self.context.client.clone(), namespace)
    }
}
