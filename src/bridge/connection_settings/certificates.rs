//! Handles the certificate requests of agents: checks them at once, submits them, and answers the agent when the
//! certificate cache contains the result.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use opamp::{InstanceUid, session::ProcessedMessage, time::Now};

use super::{
    super::{Bridge, agent_state::AgentState, now},
    CertificateSubmission, DesiredConnectionSettings,
};
use crate::{
    agent_status::agent_summary::Acceptance,
    api::enrollment::CertificateIssuer,
    certificates::{
        audit::CertificateDecision,
        certificate_secret::CertificateHolder,
        csr::CertificateRequest,
        csr_submission::{CertificateRequestSubmission, SubmitRequestError},
        issuance_policy::Validity,
    },
    fleets::FleetEntry,
    revisions::secret_redactor::SecretRedactor,
};

/// Maximum number of requests that are submitted at the same time.
const MAX_SUBMISSIONS: usize = 16;
const QUEUE_FULL: &str = "too many certificate requests are waiting; try again later";

impl Bridge {
    /// Checks the agent's certificate request before the session replies. Returns the request if it must be submitted
    /// after the reply.
    pub(in crate::bridge) fn check_certificate_request(
        &self,
        state: &mut AgentState,
        receipt: &mut ProcessedMessage,
        now: Now,
    ) -> Option<CertificateRequest> {
        let request = receipt.certificate_request()?.clone();
        if state.never_had_fleet() {
            // No fleet could issue a certificate, and the agent was not told that it can request one. The request is
            // acknowledged and ignored (AMB-32).
            return None;
        }
        let checked = match self.check(state, &request) {
            Ok(checked) => checked,
            Err(why) => {
                self.audit_refusal(state, &why, now);
                receipt.refuse_certificate(&why);
                return None;
            }
        };
        self.metrics.requests.inc();
        match state.desired_connection_settings() {
            DesiredConnectionSettings::Settings { fleet, .. } if state.acceptance() == Acceptance::Admitted => {
                if !self.is_offered(state, fleet, &checked, now) {
                    return Some(checked);
                }
                receipt.grant_certificate();
            }
            // The request cannot be decided yet.
            DesiredConnectionSettings::Settings { .. }
            | DesiredConnectionSettings::Undetermined
            | DesiredConnectionSettings::Nothing => self.store_request(state, request),
        }
        None
    }

    /// Checks a certificate request. Returns why it is refused, if it is.
    fn check(&self, state: &AgentState, request: &Bytes) -> Result<CertificateRequest, String> {
        let (uid, desired) = (state.session.uid(), state.desired_connection_settings());
        if !desired.serves_requests() && !matches!(desired, DesiredConnectionSettings::Undetermined) {
            let fleet = state.fleet().map(|fleet| fleet.name.as_str()).unwrap_or_default();
            return Err(format!("fleet {fleet} does not issue certificates"));
        }
        let checked = CertificateRequest::check(request, uid, |other| !self.agent_cache.get(other).is_empty());
        let checked = checked.map_err(|error| error.to_string())?;
        let asks_others =
            |fleet: &&Arc<FleetEntry>| fleet.enrollment.certificates.issuer == CertificateIssuer::CertManager;
        // The name of the cluster is unknown until there is a CA. The leader checks the names again.
        if let (Some(fleet), Some(cluster)) = (state.fleet().filter(asks_others), self.trust.snapshot().cluster()) {
            let name = holder(uid, fleet).agent_name(cluster);
            checked.check_names(&name).map_err(|error| error.to_string())?;
        }
        Ok(checked)
    }

    /// Returns whether the agent's offer contains a certificate for this key that is not due for renewal.
    fn is_offered(&self, state: &AgentState, fleet: &FleetEntry, request: &CertificateRequest, now: Now) -> bool {
        let uid = state.session.uid();
        let found = self.certificate_to_offer(uid, fleet, now);
        state.connection_settings.offer().is_some()
            && found.is_some_and(|(certificate, given)| {
                let due = validity(fleet).renewal_time(&uid, &given);
                certificate.matches_key(&request.key().id()) && !certificate.needs_answer() && now.wall < due
            })
    }

    /// Stores a request until it can be decided, unless too many are stored already. If the request is dropped and the
    /// agent does not repeat it, the operator generates a key for the agent after its approval.
    fn store_request(&self, state: &mut AgentState, request: Bytes) {
        // The previous request frees its slot.
        state.connection_settings.take_stored_request();
        if let Ok(slot) = Arc::clone(&self.stored_request_slots).try_acquire_owned() {
            state.connection_settings.store_request(request, slot);
        }
    }

    /// Queues a request that the session has acknowledged.
    pub(in crate::bridge) fn queue_request(&self, state: &mut AgentState, request: CertificateRequest, now: Now) {
        let Some(fleet) = state.fleet() else { return };
        let holder = holder(state.session.uid(), fleet);
        let submission = CertificateSubmission { holder, request, validity: validity(fleet), failures: 0 };
        if !self.submission_queue.submit(submission, now.instant) {
            self.refuse_request(state, QUEUE_FULL, now);
        }
    }

    /// Decides about a stored request if this is possible now.
    pub(in crate::bridge) fn decide_stored_request(&self, state: &mut AgentState, now: Now) {
        let desired = state.desired_connection_settings();
        let is_undetermined = matches!(desired, DesiredConnectionSettings::Undetermined);
        let is_ignored = state.never_had_fleet();
        if is_undetermined && !is_ignored || desired.serves_requests() && state.acceptance() != Acceptance::Admitted {
            return;
        }
        let Some(request) = state.connection_settings.take_stored_request().filter(|_| !is_ignored) else { return };
        match self.check(state, &request) {
            Ok(checked) => self.queue_request(state, checked, now),
            Err(why) => self.refuse_request(state, &why, now),
        }
    }

    fn refuse_request(&self, state: &mut AgentState, why: &str, now: Now) {
        self.audit_refusal(state, why, now);
        self.send_refusal(state, why, now);
    }

    fn audit_refusal(&self, state: &AgentState, why: &str, now: Now) {
        self.metrics.requests_refused.inc();
        let agent = state.session.uid();
        let nowhere = || CertificateHolder { agent, namespace: String::new(), fleet: String::new() };
        let holder = state.fleet().map_or_else(nowhere, |fleet| holder(agent, fleet));
        self.certificate_log.refused(&CertificateDecision::refusal(holder, why), now.instant);
    }

    fn send_refusal(&self, state: &mut AgentState, why: &str, now: Now) {
        let effects = state.session.refuse_certificate(why);
        self.apply_effects(state, effects, None, now);
    }

    /// Returns a redactor for the private keys that the operator generated for the agent. The agent may quote them.
    pub(in crate::bridge) fn private_key_redactor(&self, uid: InstanceUid) -> SecretRedactor {
        let certificates = self.certificates.of_agent(&uid);
        let keys = certificates.iter().filter_map(|certificate| certificate.private_key.as_ref());
        SecretRedactor::of_texts(keys.map(|key| key.expose().as_bytes()))
    }

    /// Handles a change of the agent's certificates or certificate requests.
    pub(in crate::bridge) fn handle_certificate_change(&self, uid: InstanceUid) {
        self.sessions.update(uid, |state| {
            // A certificate from an external issuer is valid only while its Secret exists.
            self.check_credential(state, now());
            if !state.connection_settings.invalidate() {
                return;
            }
            let now = now();
            self.refresh_and_push(state, now);
            if let Some(why) = state.connection_settings.take_refusal(&self.certificates.of_agent(&uid)) {
                // The leader has refused the request and written the audit line.
                self.metrics.requests_refused.inc();
                self.send_refusal(state, &why, now);
            }
        });
    }

    /// Submits the queued requests. Never returns.
    pub(in crate::bridge) async fn submit_requests(&self) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                submission = self.submission_queue.next(), if running.len() < MAX_SUBMISSIONS => {
                    let submitter = Arc::clone(&self.requests);
                    running.push(async move {
                        let result = submitter.submit(&submission, now().wall).await;
                        (submission, result)
                    });
                }
                Some((submission, result)) = running.next() => self.handle_submission(submission, result),
            }
        }
    }

    fn handle_submission(
        &self,
        submission: CertificateSubmission,
        result: Result<CertificateRequestSubmission, SubmitRequestError>,
    ) {
        let (uid, key) = (submission.holder.agent, submission.request.key().id());
        match result {
            Ok(CertificateRequestSubmission::Pending) => {
                self.sessions.update(uid, |state| {
                    state.connection_settings.record_submission(&submission.holder.namespace, key);
                });
                self.handle_certificate_change(uid);
            }
            Ok(CertificateRequestSubmission::Issued(_)) => self.handle_certificate_change(uid),
            Ok(CertificateRequestSubmission::Refused(why)) => {
                self.metrics.requests_refused.inc();
                self.sessions.update(uid, |state| self.send_refusal(state, &why, now()));
            }
            Err(error @ (SubmitRequestError::InvalidSecret { .. } | SubmitRequestError::TooManyKeys)) => {
                tracing::warn!(%uid, %error, "refused the certificate request of an agent");
                self.sessions.update(uid, |state| self.refuse_request(state, &error.to_string(), now()));
            }
            Err(ref error @ SubmitRequestError::Refused(ref reason)) => {
                self.warn_of_refused_writes(&submission.holder.namespace, reason);
                self.sessions.update(uid, |state| self.refuse_request(state, &error.to_string(), now()));
            }
            Err(error @ (SubmitRequestError::Write(_) | SubmitRequestError::Conflict)) => {
                self.try_again(submission, &error);
            }
        }
    }

    /// Logs a warning once per hour for each namespace and reason. All agents in the namespace have the same problem,
    /// and may repeat their requests.
    fn warn_of_refused_writes(&self, namespace: &str, reason: &str) {
        let subject = (namespace.to_owned(), reason.to_owned());
        if self.write_warning_limiter.record(subject, &(), now().instant).is_some() {
            tracing::warn!(
                namespace,
                reason,
                "the API server rejects certificate requests; check the quotas and policies of the namespace and the operator's permissions there"
            );
        }
    }

    /// Queues a failed request again if the agent is still connected. An agent that returns later sends a new request.
    fn try_again(&self, submission: CertificateSubmission, error: &SubmitRequestError) {
        let uid = submission.holder.agent;
        let is_connected = self.sessions.with_fast_path(uid, |state| state.session.liveness().channel().is_some());
        // Log only the first failure of each request, because thousands may fail repeatedly at the same time.
        if submission.failures == 0 {
            tracing::warn!(%uid, %error, "could not store the certificate request of an agent; retrying");
        }
        if is_connected == Some(true) {
            let failures = submission.failures.saturating_add(1);
            self.submission_queue.submit(CertificateSubmission { failures, ..submission }, now().instant);
        }
    }
}

/// Returns the agent as the holder of a certificate from this fleet.
fn holder(agent: InstanceUid, fleet: &FleetEntry) -> CertificateHolder {
    CertificateHolder { agent, namespace: fleet.namespace.clone(), fleet: fleet.name.clone() }
}

/// Returns the lifetime and renewal time of certificates from this fleet.
fn validity(fleet: &FleetEntry) -> Validity {
    let certificates = &fleet.enrollment.certificates;
    Validity { duration: certificates.duration(), renew_before: certificates.renew_before() }
}
