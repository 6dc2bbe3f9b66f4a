//! The store: a handle to submit texts, and the only task that talks to the API server.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, api::PostParams, core::PartialObjectMeta};
use opamp::{InstanceUid, reports::EffectiveConfigText};
use opamp_operator_api::{FIELD_MANAGER, ObjectKey};
use opamp_operator_core::{fleets::FleetEntry, revisions::secret_redactor::SecretRedactor};
use opamp_server::{now, work::off_runtime};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{sleep, timeout_at},
};

use super::{
    queue::{EffectiveConfigQueue, EffectiveConfigStorageResult, NextText, SubmitResult, WatchChanges, WriteResult},
    secret::{EFFECTIVE_CONFIG_TYPE, EffectiveConfigSecret, RedactedConfig},
};
use crate::kubernetes::{ApiRequests, Kept, RequestError, Scope, WatchClient, watch_config};

/// Interval for asking agents for their texts again when there is space.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Receives notifications about the agents whose texts are stored. The store's task calls these methods without holding
/// any of its locks. They must return immediately.
pub trait StoreObserver: Send + Sync + 'static {
    /// Reports whether the queued text of an agent was stored. The agent may have submitted another text since.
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
    wake: Notify,
}

impl Store {
    /// Creates a store. It accepts texts immediately and writes them while [`Self::run`] is running. `requests` has the
    /// budget of the status writer.
    #[must_use]
    pub fn new(scope: Scope, requests: ApiRequests) -> Self {
        let queue = Mutex::new(EffectiveConfigQueue::new(scope.parts()));
        Self { shared: Arc::new(EffectiveConfigStoreInner { queue, scope, requests, wake: Notify::new() }) }
    }

    /// Redacts and stores the configuration that an agent of `fleet` reports. `secrets` are those that may occur in
    /// it. Returns after the redaction and does not wait for the write.
    pub fn put(
        &self,
        agent: InstanceUid,
        text: &EffectiveConfigText,
        fleet: &FleetEntry,
        secrets: &[&SecretRedactor],
    ) -> SubmitResult {
        let config = off_runtime(|| RedactedConfig::of(text, fleet, secrets));
        let mut queue = self.shared.queue.lock();
        queue.cancel(agent);
        self.shared.wake.notify_one();
        config.map_or_else(SubmitResult::Rejected, |config| queue.submit(config, agent, now().instant))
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
        let mut events = watches.watch_scope::<PartialObjectMeta<Secret>>(&shared.scope, &config, Kept::Summary);
        let watch = async {
            while let Some((part, event)) = events.next().await {
                let changes = shared.queue.lock().apply(&part, event);
                notify(changes, &*observer);
                shared.wake.notify_one();
            }
        };
        let ask_rejected_agents = async {
            loop {
                sleep(RETRY_INTERVAL).await;
                let rejected = shared.queue.lock().take_rejected_agents();
                rejected.into_iter().for_each(|agent| observer.space_available(agent));
            }
        };
        tokio::join!(watch, ask_rejected_agents, self.write_all(&client, &*observer));
    }

    /// Writes one Secret at a time. A hundred writes take a second, and status updates of Agents share the rate limit.
    async fn write_all(&self, client: &Client, observer: &dyn StoreObserver) {
        let EffectiveConfigStoreInner { queue, requests, wake, .. } = &*self.shared;
        loop {
            let next = queue.lock().next(now().instant);
            match next {
                NextText::Now(config) => {
                    let result = write(client.clone(), requests, &config).await;
                    let changes = queue.lock().finish_write(&config, result, now().instant);
                    notify(changes, observer);
                }
                NextText::At(due) => timeout_at(due.into(), wake.notified()).await.unwrap_or_default(),
                NextText::AfterEvent => wake.notified().await,
            }
        }
    }
}

/// Tries to write a Secret. An existing Secret with the same content is a success. `client` must not retry requests,
/// because the store does.
async fn write(client: Client, requests: &ApiRequests, config: &RedactedConfig) -> WriteResult {
    let secrets: Api<Secret> = Api::namespaced(client, &config.key.namespace);
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
    let is_stored = match requests.write(secrets.create(&parameters, &config.secret)).await {
        Err(RequestError::AlreadyExists) => {
            let existing = requests.send(secrets.get(&config.key.name)).await;
            existing.map(|found| found.type_ == config.secret.type_ && found.data == config.secret.data)
        }
        created => created.map(|_| true),
    };
    match is_stored {
        Ok(true) => WriteResult::Done,
        Ok(false) => {
            tracing::warn!(secret = %config.key, "a Secret with this name has different content; delete it");
            WriteResult::Occupied
        }
        Err(RequestError::Throttled { .. } | RequestError::Unreachable(_) | RequestError::NoAnswer) => {
            WriteResult::Postponed
        }
        Err(error) => {
            tracing::warn!(secret = %config.key, %error, "cannot store an effective configuration; retrying");
            WriteResult::Refused
        }
    }
}

fn notify(changes: WatchChanges, observer: &dyn StoreObserver) {
    if !changes.deleted.is_empty() {
        observer.secrets_deleted(&changes.deleted);
    }
    changes.results.into_iter().for_each(|result| observer.storage_finished(result));
}
