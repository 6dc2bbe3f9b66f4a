//! Plans the certificates of agents, and carries out the plan.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Display,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions},
    runtime::watcher::Event,
};
use serde_json::{Value, json};

use super::{CertificateController, DEBOUNCE_DELAY, MAX_ROUND_INTERVAL, RoundError, StepRetry};
use crate::{
    api::{FIELD_MANAGER, agent::Agent},
    certificates::{
        actions::{CertificateAction, StepContext},
        audit::{self, CertificateDecision},
        ca_rotation::CaState,
        certificate_secret::AgentCertificate,
        config_maps::PublishedRevocations,
        csr::CertificateRequest,
        issuance_snapshot::{Finalizer, IssuanceSnapshot, IssuePolicy, Issuer, REVOCATION_FINALIZER},
        issuers::{CertManager, IssuerResponse, NOT_INSTALLED, request_failure_message},
        metrics::IssueOutcome,
        plan::{CertificateIssuance, CertificatePlan, CertificateStep, StoredCertificates, plan},
        unless_outdated,
        x509::saturating_duration,
    },
    kubernetes::{ObjectKey, RequestError},
};

/// Maximum number of concurrent writes.
const MAX_CONCURRENT_WRITES: usize = 8;
/// Maximum number of certificates in a round, about a second of work. The next plan can then put more urgent steps
/// first.
const MAX_ISSUES_PER_ROUND: usize = 20;
/// Maximum number of other writes in a round, also about a second of work.
const MAX_OTHER_WRITES_PER_ROUND: usize = 60;

/// Shortest retry delay after a failed step for one agent.
const STEP_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Shortest delay before the controller checks again whether an external issuer has signed. An approval must take
/// effect within seconds.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay per waiting request, so that many requests do not cause much load.
const POLL_INTERVAL_PER_REQUEST: Duration = Duration::from_millis(100);
/// Longest delay between two such checks.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(40);
/// How often the controller checks whether cert-manager is installed, if a fleet needs it.
const CERT_MANAGER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The result of a step.
enum CertificateStepOutcome {
    /// The object was written.
    Written,
    /// The issuer of this fleet has signed or refused, so it works.
    IssuerAnswered(ObjectKey),
    /// The step failed. It must not be retried at once.
    Failed(ObjectKey, String),
    /// The issuer has not answered. Contains the fleet and a message if a user must fix something. Without one, the
    /// issuer may not have processed the request yet, so the message from other requests of the fleet stays.
    Pending(ObjectKey, Option<(ObjectKey, String)>),
}

impl CertificateController {
    /// Runs one round for all agents. Returns when to start the next one.
    pub(super) async fn reconcile_agents(
        &mut self,
        ca: &CaState,
        snapshot: &IssuanceSnapshot,
        now: Timestamp,
    ) -> Result<Instant, RoundError> {
        let revocations = self.published_revocations().await?;
        let certificates = self.certificates.all();
        let stored = StoredCertificates {
            certificates: &certificates,
            revocations: revocations.as_ref(),
            authority: ca.authority.fields(),
            trusted: &ca.trusted.issuers,
            orphans: &self.orphans,
        };
        let mut plan = plan(snapshot, stored, now);
        self.orphans = std::mem::take(&mut plan.orphans);
        self.metrics.set_counts(plan.pending, revocations.map_or(0, |known| known.revocations.count()));
        if plan.unlisted_revocations > 0 && self.unlisted_revocations == 0 {
            tracing::error!(
                unlisted_revocations = plan.unlisted_revocations,
                "the revocation list is full; the remaining revoked Agents keep their finalizer until there is room"
            );
        }
        self.unlisted_revocations = plan.unlisted_revocations;
        self.check_cert_manager(snapshot).await;
        let context = StepContext { authority: &ca.authority, cluster: &ca.trusted.cluster, snapshot, now };
        self.execute_plan(plan, context).await
    }

    async fn execute_plan(&mut self, plan: CertificatePlan, context: StepContext<'_>) -> Result<Instant, RoundError> {
        let CertificatePlan { revocations, mut steps, mut issuances, look_again, .. } = plan;
        let is_missing = self.is_cert_manager_missing();
        issuances.retain(|issuance| !is_missing || issuance.policy.issuer == Issuer::Internal);
        let subjects = steps.iter().map(|step| step.subject().clone());
        let subjects: BTreeSet<_> = subjects.chain(issuances.iter().map(CertificateIssuance::subject)).collect();
        self.step_retries.retain(|subject, _| subjects.contains(subject));
        let requests = issuances.iter().filter(|issuance| issuance.request.is_some());
        let waiting: Vec<_> = requests.map(CertificateIssuance::fleet).collect();
        let instant = opamp_server::now().instant;
        let is_ready = |subject: &ObjectKey| self.step_retries.get(subject).is_none_or(|retry| retry.at <= instant);
        steps.retain(|step| is_ready(step.subject()));
        issuances.retain(|issuance| is_ready(&issuance.subject()));
        interleave_fleets(&mut issuances);
        let has_more = revocations.is_some() || !steps.is_empty() || issuances.len() > MAX_ISSUES_PER_ROUND;
        // A user may delete a revoked Agent at any time, so the finalizers come before the revocation list. If the list
        // cannot be published, the other steps are still carried out.
        let is_urgent = |step: &CertificateStep| matches!(step, CertificateStep::SetFinalizer(_, Finalizer::Present));
        let (urgent, steps): (Vec<_>, Vec<_>) = steps.into_iter().partition(is_urgent);
        let mut outcomes = self.execute_steps(urgent, Vec::new(), context).await;
        let signed = revocations
            .map(|(list, number)| PublishedRevocations::sign(list, number, context.authority, context.now))
            .transpose();
        let published = match signed {
            Ok(Some(list)) => self.publish(list).await,
            Ok(None) => Ok(()),
            Err(error) => Err(RoundError::NeedsAdmin(error.to_string())),
        };
        outcomes.extend(self.execute_steps(steps, issuances, context).await);
        self.record_outcomes(outcomes, waiting, context.snapshot);
        published?;
        Ok(if has_more {
            opamp_server::now().instant + DEBOUNCE_DELAY
        } else {
            self.next_round_at(look_again, context.now)
        })
    }

    async fn execute_steps(
        &self,
        steps: Vec<CertificateStep>,
        issuances: Vec<CertificateIssuance>,
        context: StepContext<'_>,
    ) -> Vec<CertificateStepOutcome> {
        let steps = steps.into_iter().take(MAX_OTHER_WRITES_PER_ROUND);
        let issuances = issuances.into_iter().take(MAX_ISSUES_PER_ROUND);
        let writes = steps.map(|step| self.step(step, context.now).boxed());
        let writes: Vec<_> = writes.chain(issuances.map(|issuance| self.issue(issuance, context).boxed())).collect();
        stream::iter(writes).buffer_unordered(MAX_CONCURRENT_WRITES).collect().await
    }

    /// Records the results of steps, and reports what users must fix. `waiting` contains the fleet of each request
    /// without an answer.
    fn record_outcomes(
        &mut self,
        outcomes: Vec<CertificateStepOutcome>,
        mut waiting: Vec<ObjectKey>,
        snapshot: &IssuanceSnapshot,
    ) {
        let (now, pause) = (opamp_server::now().instant, poll_interval(waiting.len()));
        let (mut last, mut found) = (None, Vec::new());
        for outcome in outcomes {
            match outcome {
                CertificateStepOutcome::Written => {}
                CertificateStepOutcome::IssuerAnswered(answered) => waiting.retain(|fleet| *fleet != answered),
                CertificateStepOutcome::Failed(subject, why) => {
                    // The delay doubles with each failure, from 5 s up to 40 s.
                    let failures = self.step_retries.get(&subject).map_or(0, |retry| retry.failures);
                    let at = now + opamp::time::retry_delay(STEP_RETRY_DELAY, failures, STEP_RETRY_DELAY * 8);
                    self.step_retries.insert(subject, StepRetry { failures: failures + 1, at });
                    last = Some(why);
                }
                CertificateStepOutcome::Pending(subject, finding) => {
                    self.step_retries.insert(subject, StepRetry { failures: 0, at: now + pause });
                    found.extend(finding);
                }
            }
        }
        if let Some(why) = last {
            tracing::warn!(why, "cannot issue or remove certificates; retrying");
        }
        if self.is_cert_manager_missing() {
            let affected = snapshot.fleets.iter().filter(|(_, policy)| policy.issuer != Issuer::Internal);
            found.extend(affected.map(|(fleet, _)| (fleet.clone(), NOT_INSTALLED.to_owned())));
        }
        self.findings.send_if_modified(|findings| {
            let before = findings.fleets.clone();
            findings.fleets.retain(|fleet, finding| waiting.contains(fleet) && *finding != NOT_INSTALLED);
            findings.fleets.extend(found);
            findings.fleets != before
        });
    }

    /// Checks whether cert-manager is installed before any agent requests a certificate, so that users learn early that
    /// it is missing.
    async fn check_cert_manager(&mut self, snapshot: &IssuanceSnapshot) {
        let now = opamp_server::now().instant;
        if snapshot.fleets.values().all(|policy| policy.issuer == Issuer::Internal) {
            self.cert_manager = None;
        } else if self.cert_manager.is_none_or(|(_, again)| again <= now) {
            // If the API server does not answer, the last result stays valid.
            let found = self.cert_manager().is_installed().await;
            let is_installed = found.unwrap_or_else(|_| !self.is_cert_manager_missing());
            self.cert_manager = Some((is_installed, now + CERT_MANAGER_CHECK_INTERVAL));
        }
    }

    fn is_cert_manager_missing(&self) -> bool {
        self.cert_manager.is_some_and(|(is_installed, _)| !is_installed)
    }

    /// Returns when to start the next round if there are no more steps.
    fn next_round_at(&self, look_again: Option<Timestamp>, now: Timestamp) -> Instant {
        let instant = opamp_server::now().instant;
        let due = look_again.map(|at| instant + saturating_duration(now, at));
        let retry = self.step_retries.values().map(|retry| retry.at).min();
        let check = self.cert_manager.map(|(_, again)| again);
        [due, retry, check].into_iter().flatten().fold(instant + MAX_ROUND_INTERVAL, Instant::min)
    }

    async fn step(&self, step: CertificateStep, now: Timestamp) -> CertificateStepOutcome {
        let result = match &step {
            CertificateStep::SetFinalizer(agent, finalizer) => self.set_finalizer(agent, *finalizer).await,
            CertificateStep::DeleteSecret(certificate) => self.delete(certificate).await,
            CertificateStep::Refuse(certificate, why) => {
                self.patch(certificate, certificate.refusal_patch(why, now), None).await
            }
            CertificateStep::RemovePreviousCertificate(certificate) => {
                self.patch(certificate, certificate.remove_previous_patch(), None).await
            }
        };
        match result {
            Ok(()) => CertificateStepOutcome::Written,
            Err(error) => CertificateStepOutcome::Failed(step.subject().clone(), error.to_string()),
        }
    }

    async fn issue(&self, issuance: CertificateIssuance, context: StepContext<'_>) -> CertificateStepOutcome {
        self.issuances.acquire().await;
        let issuer = &issuance.policy.issuer;
        let failed = |error: &dyn Display| {
            self.metrics.record_issuance(issuer, IssueOutcome::Failed);
            CertificateStepOutcome::Failed(issuance.subject(), error.to_string())
        };
        let written = match context.prepare(&issuance) {
            Ok(CertificateAction::Create(secret)) => self.create(&secret, issuer).await,
            Ok(CertificateAction::Patch(certificate, patch)) => self.patch(&certificate, patch, Some(issuer)).await,
            Ok(CertificateAction::RequestCertificate(certificate, request)) => {
                match self.request_certificate(&certificate, &request, &issuance.policy, context).await {
                    Ok(answer) => self.store_answer(&certificate, answer, issuer).await,
                    Err(finding) => {
                        let finding = finding.map(|finding| (issuance.fleet(), finding));
                        return CertificateStepOutcome::Pending(issuance.subject(), finding);
                    }
                }
            }
            Err(error) => return failed(&error),
        };
        match written {
            Ok(()) if issuance.request.is_some() => CertificateStepOutcome::IssuerAnswered(issuance.fleet()),
            Ok(()) => CertificateStepOutcome::Written,
            Err(error) => failed(&error),
        }
    }

    /// Requests the certificate from an external issuer, and returns the patch that stores the answer. If there is no
    /// answer yet, returns the message about what users must fix, if any.
    async fn request_certificate(
        &self,
        certificate: &AgentCertificate,
        request: &CertificateRequest,
        policy: &IssuePolicy,
        context: StepContext<'_>,
    ) -> Result<Value, Option<String>> {
        let name = certificate.holder().agent_name(context.cluster);
        match self.cert_manager().request_certificate(certificate, request, policy, &name, context.now).await {
            Ok(IssuerResponse::Issued(issued)) => Ok(certificate.issue_patch(&issued, &policy.issuer)),
            Ok(IssuerResponse::Refused(why)) => Ok(certificate.refusal_patch(&why, context.now)),
            Ok(IssuerResponse::Pending(finding)) => Err(finding),
            Err(error) => Err(Some(request_failure_message(&error))),
        }
    }

    /// Stores the answer of an external issuer, and then deletes the request object.
    async fn store_answer(
        &self,
        certificate: &AgentCertificate,
        answer: Value,
        issuer: &Issuer,
    ) -> Result<(), RequestError> {
        self.patch(certificate, answer, Some(issuer)).await?;
        if let Err(error) = self.cert_manager().delete_request(certificate, issuer).await {
            let namespace = &certificate.key.namespace;
            tracing::warn!(
                namespace,
                %error,
                "cannot delete an answered CertificateRequest; apply the Role of config/rbac/cert-manager.yaml"
            );
        }
        Ok(())
    }

    fn cert_manager(&self) -> CertManager<'_> {
        CertManager { client: &self.client, requests: &self.requests }
    }

    /// Records a decision in the audit log and in the metrics, after it was written.
    fn record_decision(&self, written: &Secret, issuer: Option<&Issuer>) {
        let read = AgentCertificate::read(written).ok();
        let Some(decision) = read.and_then(|read| CertificateDecision::from_secret(&read, issuer)) else { return };
        audit::record(&decision, 1);
        let outcome = if decision.result.is_ok() { IssueOutcome::Issued } else { IssueOutcome::Refused };
        issuer.into_iter().for_each(|issuer| self.metrics.record_issuance(issuer, outcome));
    }

    async fn create(&self, secret: &Secret, issuer: &Issuer) -> Result<(), RequestError> {
        let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
        let secrets = self.secrets(&secret.namespace().unwrap_or_default());
        let created = self.requests.write(secrets.create(&parameters, secret)).await?;
        self.record_decision(&created, Some(issuer));
        self.certificates.apply_response(created);
        Ok(())
    }

    /// Patches a Secret. Fails if it has changed since it was read.
    async fn patch(
        &self,
        certificate: &AgentCertificate,
        patch: Value,
        issuer: Option<&Issuer>,
    ) -> Result<(), RequestError> {
        let (secrets, patch) = (self.secrets(&certificate.key.namespace), Patch::Merge(patch));
        let patched =
            self.requests.write(secrets.patch(&certificate.key.name, &PatchParams::default(), &patch)).await?;
        if certificate.needs_answer() {
            self.record_decision(&patched, issuer);
        }
        self.certificates.apply_response(patched);
        Ok(())
    }

    /// Deletes a Secret, unless it has changed since it was read.
    async fn delete(&self, certificate: &AgentCertificate) -> Result<(), RequestError> {
        let preconditions = Preconditions {
            resource_version: Some(certificate.resource_version.clone()),
            uid: Some(certificate.object_uid.clone()),
        };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        let ObjectKey { namespace, name } = certificate.key.clone();
        match self.requests.write(self.secrets(&namespace).delete(&name, &parameters)).await {
            Ok(_) | Err(RequestError::NotFound) => {
                // The watch may have reported the deletion before the cache got the response to an earlier write.
                let metadata = ObjectMeta { namespace: Some(namespace), name: Some(name), ..ObjectMeta::default() };
                self.certificates.apply_event(&None, Event::Delete(Secret { metadata, ..Secret::default() }));
                Ok(())
            }
            // A conflict gets the usual retry delay, because the cache keeps the old version of an invalid Secret.
            Err(error) => Err(error),
        }
    }

    /// Adds the finalizer to an Agent or removes it.
    async fn set_finalizer(&self, agent: &ObjectKey, wanted: Finalizer) -> Result<(), RequestError> {
        let agents: Api<Agent> = Api::namespaced(self.client.clone(), &agent.namespace);
        let Some(found) = self.requests.send(agents.get_metadata_opt(&agent.name)).await? else { return Ok(()) };
        let mut finalizers = found.finalizers().to_vec();
        let is_present = finalizers.iter().any(|name| name == REVOCATION_FINALIZER);
        let is_wanted = wanted == Finalizer::Present;
        // The API server rejects new finalizers for objects that are being deleted.
        if is_present == is_wanted || is_wanted && found.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        finalizers.retain(|name| name != REVOCATION_FINALIZER);
        finalizers.extend(is_wanted.then(|| REVOCATION_FINALIZER.into()));
        let metadata = json!({"resourceVersion": found.resource_version(), "finalizers": finalizers});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let patched = self.requests.write(agents.patch_metadata(&agent.name, &PatchParams::default(), &patch)).await;
        unless_outdated(patched).map(drop)
    }

    fn secrets(&self, namespace: &str) -> Api<Secret> {
        Api::namespaced(self.client.clone(), namespace)
    }
}

/// Sorts the certificates so that all fleets take turns: first one of each fleet, then the second of each. Otherwise, a
/// fleet with many agents, or with an issuer that does not answer, would block all others. The order of the fleets is
/// random.
fn interleave_fleets(issuances: &mut [CertificateIssuance]) {
    let mut turns: HashMap<ObjectKey, usize> = HashMap::new();
    issuances.sort_by_cached_key(|issuance| {
        let turn = turns.entry(issuance.fleet()).or_default();
        *turn += 1;
        (*turn, rand::random::<u64>())
    });
}

/// Returns how long to wait before the controller checks again whether external issuers have signed. Grows with the
/// number of waiting requests.
fn poll_interval(waiting: usize) -> Duration {
    POLL_INTERVAL_PER_REQUEST
        .saturating_mul(u32::try_from(waiting).unwrap_or(u32::MAX))
        .clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}
