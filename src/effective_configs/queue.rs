//! Tracks which configurations are stored, which ones are waiting to be written, and for which agents. Does no I/O and
//! reads no clock.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Secret;
use kube::{core::PartialObjectMeta, runtime::watcher::Event};
use opamp::{InstanceUid, time::retry_delay};
use opamp_operator_api::{ObjectKey, agent::NotStored};

use super::secret::{EffectiveConfigSecret, RedactedConfig, fleet_prefix};
use crate::kubernetes::{ObjectCache, WatchNamespace};

/// Maximum number of Secrets per fleet.
pub const MAX_PER_FLEET: usize = 100;
/// Maximum total size of all waiting texts in bytes.
const MAX_WAITING_BYTES: usize = 16 << 20;
/// Maximum number of agents per fleet that are asked for their text again when the fleet has space. All others submit
/// their text again when their configuration changes.
const MAX_REJECTED_AGENTS: usize = MAX_PER_FLEET;
/// Delay before the first retry after the API server rejected a write. The delay doubles with each retry. The text is
/// dropped after the last retry.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRIES: u32 = 7;

/// The result of submitting a text.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SubmitResult {
    /// The text is already stored in the Secret with this name.
    AlreadyStored(Arc<str>),
    /// The text will be written to the Secret with this name. The [`StoreObserver`](super::StoreObserver) is notified
    /// of the result.
    Queued(Arc<str>),
    /// Too many texts are waiting. The queue remembers neither the text nor the agent, so the caller must ask the agent
    /// for the text again later.
    QueueFull,
    /// The text is not stored.
    Rejected(NotStored),
}

/// The result for a text that was waiting.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EffectiveConfigStorageResult {
    /// The agent that reported the text. It may run a different configuration by now.
    pub agent: InstanceUid,
    /// The name of the Secret for the text.
    pub secret: Arc<str>,
    /// Why the text is not stored, or `None` if it is stored.
    pub not_stored: Option<NotStored>,
}

/// The effects of a watch event or of a write.
#[derive(Debug, Default, PartialEq)]
pub struct WatchChanges {
    /// Results for texts that were waiting.
    pub results: Vec<EffectiveConfigStorageResult>,
    /// Secrets that were deleted.
    pub deleted: BTreeSet<ObjectKey>,
}

/// The result of an attempt to write a text.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteResult {
    /// The Secret exists with this content. This or another replica created it.
    Done,
    /// A Secret with the same name but different content exists.
    Occupied,
    /// The API server rejected the request.
    Refused,
    /// The API server is unavailable or overloaded.
    Postponed,
}

/// When the next text can be written.
#[derive(PartialEq)]
pub enum NextText {
    /// This text is written now.
    Now(Box<RedactedConfig>),
    /// No text is due before this time.
    At(Instant),
    /// No text is due until an agent submits one, or until the watch has listed all Secrets.
    AfterEvent,
}

/// A text that is waiting to be written.
struct PendingEffectiveConfig {
    config: RedactedConfig,
    agents: HashSet<InstanceUid>,
    retries: u32,
    due: Instant,
}

impl PendingEffectiveConfig {
    fn results(&self, not_stored: Option<NotStored>) -> Vec<EffectiveConfigStorageResult> {
        let secret: Arc<str> = self.config.key.name.as_str().into();
        let result = |&agent| EffectiveConfigStorageResult { agent, secret: Arc::clone(&secret), not_stored };
        self.agents.iter().map(result).collect()
    }
}

/// The known Secrets with effective configurations, and the queue of texts to write.
pub struct EffectiveConfigQueue {
    /// The Secrets that the watch has delivered or this process has written. If a Secret is written while a new list is
    /// in progress, the list may not contain it. It then counts as deleted until the watch delivers it.
    stored: ObjectCache<EffectiveConfigSecret>,
    waiting: BTreeMap<ObjectKey, PendingEffectiveConfig>,
    /// Agents whose texts were rejected because their fleet has too many Secrets, by fleet.
    rejected_agents: BTreeMap<ObjectKey, Vec<InstanceUid>>,
}

impl EffectiveConfigQueue {
    /// Creates an empty instance. It writes nothing until each part was listed once.
    #[must_use]
    pub fn new(parts: impl IntoIterator<Item = WatchNamespace>) -> Self {
        Self { stored: ObjectCache::new(parts), waiting: BTreeMap::new(), rejected_agents: BTreeMap::new() }
    }

    /// Submits the text that an agent runs now. Call [`Self::cancel`] first.
    pub fn submit(&mut self, config: RedactedConfig, agent: InstanceUid, now: Instant) -> SubmitResult {
        let key = config.key.clone();
        let name: Arc<str> = key.name.as_str().into();
        match self.stored.get(&key) {
            Some(stored) if stored.hash == config.hash => return SubmitResult::AlreadyStored(name),
            Some(_) => return SubmitResult::Rejected(NotStored::Refused),
            None => {}
        }
        if !self.waiting.contains_key(&key) {
            if self.count(&key) >= MAX_PER_FLEET {
                self.remember_rejected(&key, agent);
                return SubmitResult::Rejected(NotStored::TooMany);
            }
            let free = MAX_WAITING_BYTES.saturating_sub(self.waiting_bytes());
            let of_namespace = self.waiting.iter().filter(|(other, _)| other.namespace == key.namespace);
            let used: usize = of_namespace.map(|(_, waiting)| waiting.config.size).sum();
            // A namespace leaves a tenth of what the others do not use.
            if config.size > free || used >= 9 * free {
                return SubmitResult::QueueFull;
            }
        }
        let new = || PendingEffectiveConfig { config, agents: HashSet::new(), retries: 0, due: now };
        self.waiting.entry(key).or_insert_with(new).agents.insert(agent);
        SubmitResult::Queued(name)
    }

    /// Cancels the waiting text of an agent, because the agent runs a different configuration or its text need not be
    /// stored.
    pub fn cancel(&mut self, agent: InstanceUid) {
        self.waiting.retain(|_, waiting| !waiting.agents.remove(&agent) || !waiting.agents.is_empty());
    }

    /// Applies an event from the watch of `part`.
    pub fn apply(&mut self, part: &WatchNamespace, event: Event<PartialObjectMeta<Secret>>) -> WatchChanges {
        let is_list_complete = matches!(event, Event::InitDone);
        let mut changes = WatchChanges::default();
        for change in self.stored.apply(part, event, |secret| Some(EffectiveConfigSecret::of(&secret))) {
            let Some(stored) = self.stored.get(&change.key) else {
                changes.deleted.insert(change.key);
                continue;
            };
            let is_same = self.waiting.get(&change.key).is_some_and(|waiting| waiting.config.hash == stored.hash);
            changes.results.extend(self.remove(&change.key, (!is_same).then_some(NotStored::Refused)));
        }
        if is_list_complete {
            changes.results.extend(self.reject_excess());
        }
        changes
    }

    /// Rejects waiting texts that exceed the limit of their fleet. This can happen because texts are accepted before
    /// the first list is complete.
    fn reject_excess(&mut self) -> Vec<EffectiveConfigStorageResult> {
        let mut results = Vec::new();
        let keys: Vec<ObjectKey> = self.waiting.keys().cloned().collect();
        for key in keys {
            if self.count(&key) > MAX_PER_FLEET {
                let rejected = self.remove(&key, Some(NotStored::TooMany));
                rejected.iter().for_each(|result| self.remember_rejected(&key, result.agent));
                results.extend(rejected);
            }
        }
        results
    }

    /// Returns the next text to write, if one is due. Call [`Self::finish_write`] after its write.
    pub fn next(&self, now: Instant) -> NextText {
        // Only the complete list shows which texts are already stored.
        if !self.stored.is_complete() {
            return NextText::AfterEvent;
        }
        match self.waiting.values().min_by_key(|waiting| waiting.due) {
            Some(waiting) if waiting.due <= now => NextText::Now(Box::new(waiting.config.clone())),
            Some(waiting) => NextText::At(waiting.due),
            None => NextText::AfterEvent,
        }
    }

    /// Processes the result of an attempt to write a text.
    pub fn finish_write(&mut self, config: &RedactedConfig, result: WriteResult, now: Instant) -> WatchChanges {
        let key = &config.key;
        if result == WriteResult::Done && self.stored.get(key).is_none() {
            let written =
                PartialObjectMeta { metadata: config.secret.metadata.clone(), ..PartialObjectMeta::default() };
            return self.apply(&None, Event::Apply(written));
        }
        let Some(waiting) = self.waiting.get_mut(key) else { return WatchChanges::default() };
        let results = match result {
            WriteResult::Done => self.remove(key, None),
            // Move the text to the end of the queue. The write budget delays the next attempt.
            WriteResult::Postponed => {
                waiting.due = now;
                Vec::new()
            }
            // Report the rejection immediately, although a retry may succeed.
            WriteResult::Refused if waiting.retries < MAX_RETRIES => {
                waiting.due = now + retry_delay(FIRST_RETRY, waiting.retries, Duration::MAX);
                waiting.retries += 1;
                waiting.results(Some(NotStored::Refused))
            }
            WriteResult::Refused | WriteResult::Occupied => self.remove(key, Some(NotStored::Refused)),
        };
        WatchChanges { results, ..WatchChanges::default() }
    }

    /// Removes a text from the queue and returns the results for its agents.
    fn remove(&mut self, key: &ObjectKey, not_stored: Option<NotStored>) -> Vec<EffectiveConfigStorageResult> {
        self.waiting.remove(key).map(|waiting| waiting.results(not_stored)).unwrap_or_default()
    }

    /// Returns agents that should submit their texts again, because there is space now.
    pub fn take_rejected_agents(&mut self) -> Vec<InstanceUid> {
        let mut retries = Vec::new();
        if !self.stored.is_complete() || self.waiting_bytes() > MAX_WAITING_BYTES / 2 {
            return retries;
        }
        let mut rejected = std::mem::take(&mut self.rejected_agents);
        rejected.retain(|fleet, agents| {
            let free = MAX_PER_FLEET.saturating_sub(self.count(fleet));
            retries.extend(agents.drain(..free.min(agents.len())));
            !agents.is_empty()
        });
        self.rejected_agents = rejected;
        retries
    }

    fn remember_rejected(&mut self, key: &ObjectKey, agent: InstanceUid) {
        let fleet = ObjectKey::new(&key.namespace, fleet_prefix(&key.name));
        let rejected = self.rejected_agents.entry(fleet).or_default();
        if rejected.len() < MAX_REJECTED_AGENTS && !rejected.contains(&agent) {
            rejected.push(agent);
        }
    }

    /// Returns how many Secrets the fleet of this Secret has, including those that are waiting to be written.
    fn count(&self, key: &ObjectKey) -> usize {
        let prefix = fleet_prefix(&key.name);
        let is_of_fleet = |other: &&ObjectKey| other.namespace == key.namespace && other.name.starts_with(prefix);
        self.stored.with_name_prefix(&key.namespace, prefix).count() + self.waiting.keys().filter(is_of_fleet).count()
    }

    fn waiting_bytes(&self) -> usize {
        self.waiting.values().map(|waiting| waiting.config.size).sum()
    }

    /// Returns all known Secrets, or `None` until all parts are listed.
    #[must_use]
    pub fn stored(&self) -> Option<Vec<EffectiveConfigSecret>> {
        self.stored.is_complete().then(|| self.stored.iter().map(|(_, secret)| secret.clone()).collect())
    }

    /// Returns the number of stored Secrets and the number of waiting texts.
    #[cfg(test)]
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.stored.iter().count(), self.waiting.len())
    }
}
