//! The store: a handle to submit texts, and the only task that talks to the API server.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Secret;
use kube::{Client, core::PartialObjectMeta};
use opamp::{InstanceUid, reports::EffectiveConfigText};
use opamp_server::now;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep_until},
};

use super::{
    metrics::EffectiveConfigMetrics,
    queue::{EffectiveConfigQueue, EffectiveConfigStorageResult, SubmitResult, WatchChanges},
    secret::{Draft, EFFECTIVE_CONFIG_TYPE, EffectiveConfigSecret},
    write::write,
};
use crate::{
    fleets::FleetEntry,
    kubernetes::{ApiRequests, ObjectKey, Scope, WatchClient, watch_config},
};

/// Interval for asking agents for their texts again when there is space.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Wait time if nothing is due.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// Receives notifications about the agents whose texts are stored. The store's task calls these methods without holding
/// any of its locks. They must return immediately.
pub trait StoreObserver: Send + Sync + 'static {
    /// The text that this agent was waiting for is stored, or is not. The agent may have submitted a different one in
    /// the meantime.
    fn storage_finished(&self, result: EffectiveConfigStorageResult);

    /// These Secrets were deleted. Agents whose texts were stored in them must report them again.
    fn secrets_deleted(&self, secrets: &BTreeSet<ObjectKey>);

    /// There is space for the text of this agent now, so the agent must report it again.
    fn space_available(&self, agent: InstanceUid);
}

/// Stores the configurations that agents report. Clones share the same store.
#[derive(Clone)]
pub struct Store {
    shared: Arc<EffectiveConfigStoreInner>,
}

struct EffectiveConfigStoreInner {
    /// Locked only for short in-memory operations.
    queue: Mutex<EffectiveConfigQueue>,
    scope: Scope,
    requests: ApiRequests,
    metrics: EffectiveConfigMetrics,
    wake: Notify,
}

impl Store {
    /// Creates a store. It accepts texts immediately and writes them while [`Self::run`] is running. `requests` has the
    /// budget of the status writer.
    #[must_use]
    pub fn new(scope: Scope, requests: ApiRequests, metrics: EffectiveConfigMetrics) -> Self {
        let queue = Mutex::new(EffectiveConfigQueue::new(scope.parts()));
        Self { shared: Arc::new(EffectiveConfigStoreInner { queue, scope, requests, metrics, wake: Notify::new() }) }
    }

    /// Redacts and stores the configuration that an agent of `fleet` reports. `secret_sources` are the fleets whose
    /// secrets may occur in it. Returns after the redaction and does not wait for the write.
    pub fn put<'f>(
        &self,
        agent: InstanceUid,
        text: &EffectiveConfigText,
        fleet: &FleetEntry,
        secret_sources: &(impl Iterator<Item = &'f FleetEntry> + Clone),
    ) -> SubmitResult {
        let result = match Draft::of(text, fleet, secret_sources) {
            Ok(draft) => self.shared.queue.lock().submit(draft, agent, now().instant),
            Err(reason) => {
                self.shared.queue.lock().cancel(agent);
                SubmitResult::Not(reason)
            }
        };
        match result {
            SubmitResult::AlreadyStored(_) | SubmitResult::QueueFull => {}
            SubmitResult::Waits(_) => self.shared.wake.notify_one(),
            SubmitResult::Not(reason) => self.shared.metrics.count_not_stored(reason),
        }
        result
    }

    /// Returns all Secrets that hold effective configurations, or `None` until all were listed.
    #[must_use]
    pub fn stored(&self) -> Option<Vec<EffectiveConfigSecret>> {
        self.shared.queue.lock().stored()
    }

    /// Returns the number of stored Secrets and the number of waiting texts.
    #[cfg(test)]
    pub fn counts(&self) -> (usize, usize) {
        self.shared.queue.lock().counts()
    }

    /// Watches and writes Secrets until the future is dropped. Call this only once. `client` must not retry requests.
    pub async fn run(self, client: Client, watches: WatchClient, observer: Arc<dyn StoreObserver>) {
        let shared = &*self.shared;
        let config = watch_config().fields(&format!("type={EFFECTIVE_CONFIG_TYPE}"));
        // Watch only the metadata, because the content may contain secrets that were not recognized.
        let mut events = watches.watch_scope::<PartialObjectMeta<Secret>>(&shared.scope, &config);
        let mut in_flight = FuturesUnordered::new();
        let mut retries = interval(RETRY_INTERVAL);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut wait_until = now().instant + MAX_WAIT;
            // Write one Secret at a time. A hundred writes take a second, and status updates of Agents share the rate
            // limit.
            if in_flight.is_empty() {
                let next = shared.queue.lock().next(now().instant);
                match next {
                    Ok(draft) => in_flight.push(write(client.clone(), shared.requests.clone(), draft)),
                    Err(due) => wait_until = due.unwrap_or(wait_until),
                }
            }
            tokio::select! {
                Some((part, event)) = events.next() => {
                    let changes = shared.queue.lock().apply(&part, event);
                    notify(changes, &*observer);
                }
                Some((draft, result)) = in_flight.next(), if !in_flight.is_empty() => {
                    shared.metrics.count_write(result);
                    let changes = shared.queue.lock().finish_write(&draft, result, now().instant);
                    notify(changes, &*observer);
                }
                () = shared.wake.notified() => {}
                () = sleep_until(wait_until.into()) => {}
                _ = retries.tick() => shared.ask_rejected_agents(&*observer),
            }
        }
    }
}

impl EffectiveConfigStoreInner {
    fn ask_rejected_agents(&self, observer: &dyn StoreObserver) {
        let rejected = self.queue.lock().take_rejected_agents();
        rejected.into_iter().for_each(|agent| observer.space_available(agent));
        self.metrics.set_counts(self.queue.lock().counts());
    }
}

fn notify(changes: WatchChanges, observer: &dyn StoreObserver) {
    if !changes.deleted.is_empty() {
        observer.secrets_deleted(&changes.deleted);
    }
    changes.results.into_iter().for_each(|result| observer.storage_finished(result));
}
