//! The status writer: one task that schedules the writes of all Agent objects of this replica.
//!
//! [`queue`] decides which agent is next, and [`object_limit`] which agents get an object. [`mod@write`] sends the requests
//! for one agent. [`acknowledged_agent`] is the writer's copy of an object, which saves a read before each write.

mod acknowledged_agent;
mod acknowledged_agents;
mod backoff;
pub mod component_names;
pub mod metrics;
pub mod object_limit;
pub mod queue;
#[cfg(test)]
pub mod tests;
mod write;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use kube::Client;
use opamp::{InstanceUid, shares::ShareKey};
use opamp_operator_api::agent::AgentStatus;
use opamp_server::now;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep, sleep_until},
};

use super::{
    cache::AgentCache,
    status::view::AgentView,
    writer::{
        acknowledged_agents::AcknowledgedAgents,
        component_names::ComponentNames,
        metrics::StatusWriterMetrics,
        object_limit::{ObjectLimits, ObjectQuota},
        queue::{NextWrite, Urgency, WriteQueue},
        write::reconcile,
    },
};
use crate::{
    kubernetes::{ApiRequests, RateLimits, leases::HolderIdentity},
    log_limiter::LogLimiter,
};

/// How often the metrics are updated and the state of inactive agents is removed.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// How often a flush checks whether all changes are written.
const FLUSH_CHECK: Duration = Duration::from_millis(20);

/// The source of agent views. The writer's task calls these methods, so they must not block.
pub trait AgentViews: Send + Sync + 'static {
    /// Returns the current state of an agent. `None` if this replica has nothing to write about it; the writer then
    /// drops its copy of the object. If the agent's view disappears for another reason than [`Self::status_finished`],
    /// call [`StatusWriter::mark_changed`], or the writer keeps a few kilobytes.
    fn view(&self, uid: &InstanceUid) -> Option<AgentView>;

    /// Returns whether each replica has memory for a further object of this share.
    fn has_memory_for_object(&self, share: ShareKey) -> bool;

    /// Reports the status of an object that existed before the agent connected here. The writer reads the object once
    /// before the first write, and again if another replica's session claims it before that. See
    /// [`record_from_status`](super::status::from_status::record_from_status). The writer then calls [`Self::view`]
    /// again, which returns `None` if the object belongs to that session.
    fn existing_status_found(&self, uid: &InstanceUid, namespace: &str, status: &AgentStatus);

    /// Reports that another replica's session has claimed the agent from this session, with this status. The writer
    /// writes nothing more for this session, which may be older than the one in the latest view. If this session is
    /// still alive and began before the other one (see `by.connection.since`), give the view a new claim number and
    /// call [`StatusWriter::mark_changed`].
    fn superseded(&self, uid: &InstanceUid, claim_number: u64, by: &AgentStatus);

    /// Reports that the end of this session is written, or that the agent never had an object. The agent may be
    /// forgotten unless a newer session has begun. From now on, the leader owns the object.
    fn status_finished(&self, uid: &InstanceUid, claim_number: u64);
}

/// The limits of a writer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WriterLimits {
    /// The rate of writes.
    pub budget: RateLimits,
    /// The number of agents that are written at the same time, each over its own connection to the API server. The
    /// default is 16.
    pub in_flight: usize,
    /// The number of objects.
    pub objects: ObjectLimits,
}

impl Default for WriterLimits {
    fn default() -> Self {
        Self { budget: RateLimits::default(), in_flight: 16, objects: ObjectLimits::default() }
    }
}

/// Writes the status of the agents that this replica serves. Clones share the same writer.
#[derive(Clone)]
pub struct StatusWriter {
    shared: Arc<StatusWriterInner>,
}

/// The state that the writer shares with its clones and its writes.
struct StatusWriterInner {
    /// Locked only for a look-up. It merges changes, so its length is limited by the number of agents.
    queue: Mutex<WriteQueue>,
    requests: ApiRequests,
    quota: Mutex<ObjectQuota>,
    budget: RateLimits,
    /// The value of `status.maxDelay` in minutes.
    max_delay: Mutex<Option<usize>>,
    max_in_flight: usize,
    owner: HolderIdentity,
    own_namespace: String,
    metrics: StatusWriterMetrics,
    log_limiter: LogLimiter<(), ()>,
    component_names: ComponentNames,
    wake: Notify,
}

/// The state that all writes share.
struct WriterContext<'a> {
    writer: &'a StatusWriterInner,
    client: Client,
    cache: AgentCache,
    views: Arc<dyn AgentViews>,
}

impl StatusWriter {
    /// Creates a writer. It accepts changes at once and writes them when [`Self::run`] is called.
    #[must_use]
    pub fn new(owner: HolderIdentity, own_namespace: &str, limits: WriterLimits, metrics: StatusWriterMetrics) -> Self {
        Self {
            shared: Arc::new(StatusWriterInner {
                queue: Mutex::default(),
                requests: ApiRequests::new(limits.budget),
                quota: Mutex::new(ObjectQuota::new(limits.objects)),
                budget: limits.budget,
                max_delay: Mutex::default(),
                max_in_flight: limits.in_flight,
                owner,
                own_namespace: own_namespace.into(),
                metrics,
                log_limiter: LogLimiter::default(),
                component_names: ComponentNames::default(),
                wake: Notify::new(),
            }),
        }
    }

    /// Schedules a write after a change of an agent. The writer requests the agent's view when the write is due. Never
    /// blocks and never loses a change.
    pub fn mark_changed(&self, uid: InstanceUid, urgency: Urgency) {
        self.shared.queue.lock().touch(uid, urgency, now().instant);
        self.shared.wake.notify_one();
    }

    /// Returns the write budget of this replica, for everything else that writes to the API server.
    #[must_use]
    pub fn requests(&self) -> ApiRequests {
        self.shared.requests.clone()
    }

    /// Writes all pending changes as fast as the budget permits, without waiting for more changes. Call it before the
    /// process exits. Returns the number of agents that are still pending: 0, or more if the deadline has passed.
    pub async fn flush(&self, deadline: Instant) -> usize {
        self.shared.queue.lock().begin_shutdown(now().instant);
        self.shared.wake.notify_one();
        while self.pending_writes() > 0 && now().instant < deadline {
            sleep(FLUSH_CHECK).await;
        }
        self.pending_writes()
    }

    /// Returns the number of agents whose write is pending or in progress.
    #[must_use]
    pub fn pending_writes(&self) -> usize {
        let queue = self.shared.queue.lock();
        queue.waiting() + queue.in_flight()
    }

    /// Publishes the names of the agents' components until the future is dropped.
    pub async fn publish_component_names(self, client: Client) {
        self.shared.component_names.run(&client, &self.shared.requests).await;
    }

    /// Writes until the future is dropped. Call it once, with a client that does not retry. The first write waits until
    /// `cache` is complete, because `cache` shows which objects exist.
    pub async fn run(self, client: Client, cache: AgentCache, views: Arc<dyn AgentViews>) {
        cache.synced().await;
        let shared = &*self.shared;
        let context = WriterContext { writer: shared, client, cache, views };
        let mut acknowledged = AcknowledgedAgents::default();
        let mut changes = context.cache.changes();
        let mut writes = FuturesUnordered::new();
        let mut housekeeping = interval(HOUSEKEEPING);
        housekeeping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Start all writes that are due.
            let wake_at = loop {
                match shared.next_write(writes.len()) {
                    NextWrite::Now(uid, scope) => {
                        writes.push(reconcile(&context, uid, scope, acknowledged.begin_write(uid)));
                    }
                    NextWrite::At(due) => break due,
                    NextWrite::AfterEvent => break now().instant + HOUSEKEEPING,
                }
            };
            tokio::select! {
                Some((uid, agent, result)) = writes.next(), if !writes.is_empty() => {
                    shared.queue.lock().finish(uid, result, now().instant);
                    if acknowledged.end_write(uid, agent, &context.cache) {
                        self.mark_changed(uid, Urgency::Other);
                    }
                }
                change = changes.recv() => {
                    let uids = match change {
                        Ok(change) => vec![change.uid],
                        // Events are missing, so any object may have changed.
                        Err(_) => acknowledged.uids(),
                    };
                    for uid in uids {
                        if acknowledged.handle_change(uid, &context.cache) {
                            self.mark_changed(uid, Urgency::Other);
                        }
                    }
                }
                () = shared.wake.notified() => {}
                () = sleep_until(wake_at.into()) => {}
                _ = housekeeping.tick() => {
                    shared.review_max_delay(&acknowledged);
                    shared.run_housekeeping(&context.cache);
                }
            }
        }
    }
}

impl StatusWriterInner {
    /// Returns the next write that the queue, the budget and the limit of concurrent writes permit. A write that may
    /// start now is already taken from the budget.
    fn next_write(&self, in_flight: usize) -> NextWrite {
        let mut queue = self.queue.lock();
        let max_in_flight = if self.requests.is_probing() { 1 } else { self.max_in_flight };
        if in_flight >= max_in_flight || queue.waiting() == 0 {
            return NextWrite::AfterEvent;
        }
        if let Err(available_at) = self.requests.try_acquire() {
            return NextWrite::At(available_at);
        }
        let next = queue.pop(now().instant);
        match next {
            NextWrite::Now(..) => {}
            NextWrite::At(_) | NextWrite::AfterEvent => self.requests.refund(),
        }
        next
    }

    /// Lets the objects say that they may be out of date, once there are too many to write at once.
    fn review_max_delay(&self, acknowledged: &AcknowledgedAgents) {
        let waiting = self.queue.lock().waiting().min(self.quota.lock().limit());
        let next = max_delay_minutes(acknowledged.len().max(waiting), self.budget);
        let previous = std::mem::replace(&mut *self.max_delay.lock(), next);
        if next <= previous {
            return;
        }
        let mut queue = self.queue.lock();
        for uid in acknowledged.uids() {
            queue.touch(uid, Urgency::Other, now().instant);
        }
    }

    fn run_housekeeping(&self, cache: &AgentCache) {
        let now = now().instant;
        let mut quota = self.quota.lock();
        quota.created(|uid| !cache.get(uid).is_empty());
        let retries = quota.retries(now);
        let rejected = quota.rejected.len();
        drop(quota);
        let mut queue = self.queue.lock();
        queue.remove_inactive(now);
        for uid in retries {
            queue.touch(uid, Urgency::NewAgent, now);
        }
        self.metrics.set_counts(queue.waiting(), queue.in_flight(), rejected);
        self.metrics.budget.set(self.requests.available_writes());
    }
}

/// Returns how long it takes to write this many objects, rounded up to a power of two, because each rise
/// costs a write of all objects. `None` if that takes only seconds.
fn max_delay_minutes(objects: usize, budget: RateLimits) -> Option<usize> {
    const NOTICEABLE_SECONDS: usize = 10;
    let seconds = objects.saturating_sub(budget.burst as usize) / budget.per_second.max(1) as usize;
    (seconds >= NOTICEABLE_SECONDS).then(|| seconds.div_ceil(60).next_power_of_two())
}
