//! Parses the certificate requests of agents, and stores the accepted ones in the API server for the leader.

use std::sync::Arc;

use futures::StreamExt as _;
use opamp::{InstanceUid, inbound::Inbound};
use opamp_server::now;

use super::{
    Bridge,
    submission_queue::CertificateSubmission,
    update::certificate_requests::{ParsedRequest, VerifiedRequest},
};
use crate::certificates::{
    csr::CertificateRequest,
    csr_submission::{CertificateRequestSubmission, SubmitRequestError},
};

/// Maximum number of requests that are submitted at the same time.
const MAX_SUBMISSIONS: usize = 16;

const QUEUE_FULL: &str = "too many certificate requests are waiting; try again later";

/// The subject of a warning about writes that the API server refuses.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RefusedWrites {
    namespace: String,
    reason: String,
}

impl Bridge {
    /// Parses the certificate request in a message and verifies its signature. The session answers protocol violations.
    pub(super) fn parse_request(&self, inbound: &Inbound) -> Option<ParsedRequest> {
        let Ok(Some(pem)) = inbound.certificate_request() else { return None };
        let is_known = |other: &InstanceUid| !self.parts.agent_cache.get(other).is_empty();
        let request = match CertificateRequest::check(pem, inbound.uid, is_known) {
            Ok(request) => request,
            Err(error) => return Some(Err(error.to_string())),
        };
        let permit = Arc::clone(&self.stored_request_permits).try_acquire_owned().ok();
        Some(Ok(VerifiedRequest { request, permit }))
    }

    pub(super) fn queue_request(&self, submission: CertificateSubmission) {
        let uid = submission.holder.agent;
        if !self.submission_queue.submit(submission, now().instant) {
            self.update(uid, |update| update.refuse_request(QUEUE_FULL.into()));
        }
    }

    /// Submits the queued requests. Never returns.
    pub(super) async fn submit_requests(&self) {
        let queue = futures::stream::repeat(()).then(|()| self.submission_queue.next());
        queue.for_each_concurrent(MAX_SUBMISSIONS, |submission| self.submit_request(submission)).await;
    }

    async fn submit_request(&self, submission: CertificateSubmission) {
        let uid = submission.holder.agent;
        let key = submission.request.key().id();
        match self.parts.requests.submit(&submission, now().wall).await {
            Ok(CertificateRequestSubmission::Pending) => {
                self.update(uid, |update| update.request_submitted(submission.holder.namespace, key));
            }
            Ok(CertificateRequestSubmission::Issued(_)) => self.reconcile(uid),
            Ok(CertificateRequestSubmission::Refused(reason)) => self.update(uid, |update| update.send_refusal(reason)),
            Err(
                error @ (SubmitRequestError::InvalidSecret { .. }
                | SubmitRequestError::TooManyKeys
                | SubmitRequestError::OverBudget(_)),
            ) => {
                tracing::warn!(%uid, %error, "refused the certificate request of an agent");
                self.update(uid, |update| update.refuse_request(error.to_string()));
            }
            Err(ref error @ SubmitRequestError::Refused(ref reason)) => {
                self.warn_of_refused_writes(&submission.holder.namespace, reason);
                self.update(uid, |update| update.refuse_request(error.to_string()));
            }
            Err(error @ (SubmitRequestError::Write(_) | SubmitRequestError::Conflict)) => {
                self.try_again(submission, &error);
            }
        }
    }

    /// Logs a warning once per hour for each namespace and reason. All agents in the namespace have the same problem,
    /// and may repeat their requests.
    fn warn_of_refused_writes(&self, namespace: &str, reason: &str) {
        let subject = RefusedWrites { namespace: namespace.to_owned(), reason: reason.to_owned() };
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
        let is_connected = self.agents.inspect(uid, |state| state.session.channel().is_some());
        // Log only the first failure of each request, because thousands may fail repeatedly at the same time.
        if submission.failures == 0 {
            tracing::warn!(%uid, %error, "could not store the certificate request of an agent; retrying");
        }
        if is_connected == Some(true) {
            let failures = submission.failures.saturating_add(1);
            self.queue_request(CertificateSubmission { failures, ..submission });
        }
    }
}
