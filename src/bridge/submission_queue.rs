//! The queue of certificate requests for the API server. It keeps only the latest request of each agent, has a limited
//! size, and repeats requests that fail.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use jiff::Timestamp;
use opamp::{InstanceUid, shares::ShareUsage, time::retry_delay};
use opamp_server::now;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout_at};

use crate::certificates::{
    certificate_secret::CertificateHolder,
    csr::CertificateRequest,
    csr_submission::{CertificateRequestSubmission, CertificateRequestSubmitter, SubmitRequestError},
    issuance_policy::Validity,
};

/// Maximum size of all waiting requests in bytes. 10,000 agents that start at the same time need 10 MB.
const MAX_QUEUE_BYTES: usize = 32 << 20;
/// Delay after the first failure. It doubles with each further failure.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest delay after a failure.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Submits valid certificate requests.
pub trait SubmitCertificateRequest: Send + Sync + 'static {
    /// Submits a request. See [`CertificateRequestSubmitter::submit`].
    fn submit<'a>(
        &'a self,
        submission: &'a CertificateSubmission,
        now: Timestamp,
    ) -> BoxFuture<'a, Result<CertificateRequestSubmission, SubmitRequestError>>;
}

impl SubmitCertificateRequest for CertificateRequestSubmitter {
    fn submit<'a>(
        &'a self,
        submission: &'a CertificateSubmission,
        now: Timestamp,
    ) -> BoxFuture<'a, Result<CertificateRequestSubmission, SubmitRequestError>> {
        Box::pin(self.submit(&submission.holder, &submission.request, submission.validity, now))
    }
}

/// A valid request of an agent that may have a certificate.
#[derive(Clone, Debug)]
pub struct CertificateSubmission {
    /// The holder of the future certificate.
    pub holder: CertificateHolder,
    /// The CSR.
    pub request: CertificateRequest,
    /// The lifetime of the certificate, and when it is renewed.
    pub validity: Validity,
    /// How often the request could not be stored.
    pub failures: u32,
}

/// The queue of waiting requests.
#[derive(Default)]
pub struct SubmissionQueue {
    waiting: Mutex<CertificateRequestQueue>,
    changed: Notify,
}

#[derive(Default)]
struct CertificateRequestQueue {
    of_agents: HashMap<InstanceUid, QueuedRequest>,
    /// The size of the requests of each namespace.
    bytes: HashMap<String, usize>,
    /// For each fleet, by namespace and name, the number of the last turn in which one of its requests was taken.
    turns: HashMap<String, HashMap<String, u64>>,
    last_turn: u64,
}

struct QueuedRequest {
    due: Instant,
    submission: CertificateSubmission,
}

impl CertificateRequestQueue {
    /// Adds a request. Returns `false` if the queue is full, or if the namespace has used up its share.
    fn add(&mut self, submission: CertificateSubmission, due: Instant) -> bool {
        let namespace = &submission.holder.namespace;
        let size = submission.request.pem().len();
        let used = self.bytes.get(namespace).copied().unwrap_or_default();
        let free = MAX_QUEUE_BYTES - self.bytes.values().sum::<usize>();
        // Here, the namespaces are the clients that share the limit.
        let share = ShareUsage { client: used, namespace: 0 };
        if size > free || !share.may_grow(free) {
            return false;
        }
        self.bytes.insert(namespace.clone(), used + size);
        self.of_agents.insert(submission.holder.agent, QueuedRequest { due, submission });
        true
    }

    fn take(&mut self, agent: InstanceUid) -> Option<CertificateSubmission> {
        let submission = self.of_agents.remove(&agent)?.submission;
        *self.bytes.get_mut(&submission.holder.namespace)? -= submission.request.pem().len();
        self.bytes.retain(|_, bytes| *bytes > 0);
        Some(submission)
    }

    /// Takes a due request. The fleet whose last turn was longest ago comes first, and its longest waiting request. The
    /// API server accepts requests slowly, and a fleet with many agents or many repeated requests must not use all of
    /// its capacity.
    fn take_next(&mut self, now: Instant) -> Option<CertificateSubmission> {
        let due = self.of_agents.values().filter(|queued| queued.due <= now);
        let next = due.min_by_key(|queued| {
            let holder = &queued.submission.holder;
            (self.turn(holder), queued.due, holder.agent)
        })?;
        let submission = self.take(next.submission.holder.agent)?;
        self.last_turn += 1;
        let CertificateHolder { namespace, fleet, .. } = submission.holder.clone();
        self.turns.entry(namespace).or_default().insert(fleet, self.last_turn);
        if self.of_agents.is_empty() {
            self.turns.clear();
        }
        Some(submission)
    }

    fn turn(&self, holder: &CertificateHolder) -> u64 {
        self.turns.get(&holder.namespace).and_then(|fleets| fleets.get(&holder.fleet)).copied().unwrap_or_default()
    }
}

impl SubmissionQueue {
    /// Adds a request to the queue. It replaces an earlier request of the same agent. After failures, it has to wait.
    /// Returns `false` if the queue is full, or if the namespace has used up its share.
    pub fn submit(&self, submission: CertificateSubmission, now: Instant) -> bool {
        let delay = match submission.failures {
            0 => Duration::ZERO,
            failures => retry_delay(MIN_RETRY_DELAY, failures - 1, MAX_RETRY_DELAY),
        };
        let mut waiting = self.waiting.lock();
        let agent = submission.holder.agent;
        // A failed request does not replace a newer one.
        if submission.failures > 0 && waiting.of_agents.contains_key(&agent) {
            return true;
        }
        waiting.take(agent);
        if !waiting.add(submission, now + delay) {
            return false;
        }
        drop(waiting);
        self.changed.notify_one();
        true
    }

    /// Waits until a request is due, and takes it.
    pub async fn next(&self) -> CertificateSubmission {
        loop {
            let due = {
                let mut waiting = self.waiting.lock();
                if let Some(submission) = waiting.take_next(now().instant) {
                    return submission;
                }
                waiting.of_agents.values().map(|queued| queued.due).min()
            };
            let due = due.unwrap_or_else(|| now().instant + MAX_RETRY_DELAY);
            let _ = timeout_at(due.into(), self.changed.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn submission(agent: InstanceUid, failures: u32) -> CertificateSubmission {
        let pair = KeyPair::generate().expect("a key");
        let pem = CertificateParams::default().serialize_request(&pair).expect("a request").pem().expect("PEM");
        CertificateSubmission {
            holder: CertificateHolder { agent, namespace: "telemetry".into(), fleet: "edge".into() },
            request: CertificateRequest::check(pem.as_bytes(), agent, |_| false).expect("good"),
            validity: Validity::default(),
            failures,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn newest_certificate_request_replaces_earlier_ones_and_retries() {
        let (queue, agent) = (SubmissionQueue::default(), InstanceUid::generate());
        let (first, latest, failed) = (submission(agent, 0), submission(agent, 0), submission(agent, 1));
        for submission in [&first, &latest, &failed] {
            assert!(queue.submit(submission.clone(), now().instant));
        }
        assert_eq!(queue.next().await.request, latest.request);
        let waiting = queue.waiting.lock();
        assert_eq!((waiting.of_agents.len(), waiting.bytes.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_request_retry_delay_doubles_up_to_one_minute() {
        for (failures, seconds) in [(0, 0), (1, 1), (2, 2), (3, 4), (7, 60), (40, 60), (u32::MAX, 60)] {
            let (queue, before) = (SubmissionQueue::default(), now().instant);
            let _ = queue.submit(submission(InstanceUid::generate(), failures), before);
            queue.next().await;
            // The clock of the runtime advances in milliseconds.
            assert_eq!((now().instant - before).as_secs(), seconds, "{failures} failures");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_request_that_is_due_sooner_is_submitted_first() {
        let queue = std::sync::Arc::new(SubmissionQueue::default());
        let (slow, quick) = (submission(InstanceUid::generate(), 9), submission(InstanceUid::generate(), 0));
        let _ = queue.submit(slow, now().instant);
        let next = tokio::spawn({
            let queue = std::sync::Arc::clone(&queue);
            async move { queue.next().await.holder.agent }
        });
        tokio::task::yield_now().await;
        let _ = queue.submit(quick.clone(), now().instant);
        assert_eq!(next.await.expect("an agent"), quick.holder.agent);
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_requests_alternate_between_fleets() {
        let (queue, begin) = (SubmissionQueue::default(), now().instant);
        for fleet in ["edge", "edge", "edge", "core", "core"] {
            let mut submission = submission(InstanceUid::generate(), 0);
            submission.holder.fleet = fleet.into();
            let _ = queue.submit(submission, begin);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let mut served = Vec::new();
        for _ in 0..5 {
            served.push(queue.next().await.holder.fleet);
        }
        assert_eq!(served[..2].iter().filter(|fleet| **fleet == "core").count(), 1, "{served:?}");
        assert_eq!(served[2..4].iter().filter(|fleet| **fleet == "core").count(), 1, "{served:?}");
        assert_eq!(queue.waiting.lock().turns.len(), 0, "nothing is kept of those that are served");
    }

    #[test]
    fn one_namespace_cannot_fill_the_certificate_request_queue() {
        let (queue, mut submission) = (SubmissionQueue::default(), submission(InstanceUid::generate(), 0));
        queue.waiting.lock().bytes.insert("telemetry".into(), MAX_QUEUE_BYTES / 100 * 91);
        assert!(!queue.submit(submission.clone(), now().instant));
        submission.holder.namespace = "other".into();
        assert!(queue.submit(submission, now().instant));
    }

    #[test]
    fn certificate_request_queue_is_limited_in_bytes() {
        let queue = SubmissionQueue::default();
        let submission = submission(InstanceUid::generate(), 0);
        let rest = MAX_QUEUE_BYTES - submission.request.pem().len();
        queue.waiting.lock().bytes.insert("other".into(), rest + 1);
        assert!(!queue.submit(submission.clone(), now().instant));
        queue.waiting.lock().bytes.insert("other".into(), rest);
        assert!(queue.submit(submission, now().instant));
    }
}
