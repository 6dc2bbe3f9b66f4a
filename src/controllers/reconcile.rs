//! The steps that are the same for each kind that the leader reconciles: observing an object, fetching the content that
//! it refers to, and writing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::NamespaceResourceScope;
use kube::Resource;
use opamp_server::now;
use serde::de::DeserializeOwned;

use super::{
    apply::{ApplyError, apply_status},
    inputs::{FetchedSource, RETRY, content::InputObject, fetch},
    leader::{Leader, TaskResult},
    reconciled_object::{ReconciledKey, ReconciledKind, ReconciledObject},
    work_queue::Work,
};
use crate::{
    api::{agent_fleet::AgentFleet, connection_settings::ConnectionSettings, remote_config::RemoteConfig},
    controllers::status_update::StatusUpdate,
    kubernetes::{ObjectKey, RequestError},
};

/// A kind that the leader reconciles.
pub(super) trait Reconciled:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned + Send + Sync + 'static
{
    /// The result that is computed from the inputs of an object, and kept until they change.
    type Computed;
    /// The kind in work items and metrics.
    const KIND: ReconciledKind;

    /// Returns an object as the watch has shown it.
    fn watched(leader: &Leader, key: &ObjectKey) -> Option<Arc<Self>>;
    /// Returns what the leader remembers about the objects.
    fn states(leader: &mut Leader) -> &mut ObjectStates<Self>;
    /// Computes the result. Returns `None` while content must still be fetched. The object is then due again after the
    /// fetch.
    fn compute(leader: &mut Leader, key: &ObjectKey, object: &Self) -> Option<Self::Computed>;
    /// Handles the result of a write, which contains the updated object if it was written.
    fn finish_write(leader: &mut Leader, key: ObjectKey, outcome: Result<Option<Self>, ApplyError>) {
        leader.finish_write(key, outcome);
    }
}

/// What the leader remembers about all objects of a kind.
pub(super) type ObjectStates<K> = BTreeMap<ObjectKey, ReconciledObject<K, <K as Reconciled>::Computed>>;

/// When the inputs of an object are read again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Recompute {
    /// After they have stopped changing.
    Debounced,
    /// Immediately.
    Now,
}

impl Leader {
    /// Returns the latest state of an object that is due, and the result of its inputs. Returns `None` if the object no
    /// longer exists or must wait. It is then due again later.
    pub(super) fn prepare<K: Reconciled>(&mut self, key: &ObjectKey) -> Option<(Arc<K>, Arc<K::Computed>)> {
        let Some(watched) = K::watched(self, key) else {
            K::states(self).remove(key);
            return None;
        };
        let state = K::states(self).entry(key.clone()).or_default();
        if let Some(time) = state.not_before(now().instant) {
            self.work_queue.schedule(Work::Reconcile(K::KIND, key.clone()), time);
            return None;
        }
        let latest = state.observe(&watched);
        if let Some(result) = state.result() {
            return Some((latest, result));
        }
        let result = K::compute(self, key, &latest)?;
        let result = K::states(self).entry(key.clone()).or_default().set_result(result);
        Some((latest, result))
    }

    /// Starts to write the status of an object, unless nothing has changed.
    pub(super) fn start_status_update<K: Reconciled>(&mut self, key: ObjectKey, object: Arc<K>, update: StatusUpdate) {
        if !update.is_empty() {
            let (context, publisher) = (Arc::clone(&self.context), self.publisher.clone());
            self.start_write(key, async move { apply_status(&context, &publisher, &*object, update).await });
        }
    }

    /// Starts a write. The object is not reconciled again before the write ends.
    pub(super) fn start_write<K: Reconciled>(
        &mut self,
        key: ObjectKey,
        write: impl Future<Output = Result<Option<K>, ApplyError>> + Send + 'static,
    ) {
        self.work_queue.begin(Work::Reconcile(K::KIND, key.clone()));
        self.tasks.spawn(async move {
            let outcome = write.await;
            Box::new(move |leader: &mut Self| K::finish_write(leader, key, outcome)) as TaskResult
        });
    }

    /// Handles the result of a write, and schedules the next plan.
    pub(super) fn finish_write<K: Reconciled>(&mut self, key: ObjectKey, outcome: Result<Option<K>, ApplyError>) {
        self.context.metrics.record_plan(K::KIND, &outcome);
        if let Err(error) = &outcome
            && !error.is_outdated()
        {
            tracing::warn!(kind = %K::kind(&()), object = %key, %error, "cannot update the object; retrying");
        }
        if let Err(ApplyError::Request(error)) = &outcome {
            self.pause_if_throttled(error);
        }
        let now = now().instant;
        let state = K::states(self).entry(key.clone()).or_default();
        match outcome {
            Ok(object) => state.record_success(object, now),
            Err(ApplyError::Request(error)) if !error.is_outdated() => state.record_failure(now),
            // If a Secret was not stored, the next plan writes this error into the status.
            Err(ApplyError::Request(_) | ApplyError::NotStored(..)) => state.record_conflict(now),
        }
        let work = Work::Reconcile(K::KIND, key);
        self.work_queue.end(&work);
        self.work_queue.schedule(work, now);
    }

    /// Discards the results of these objects and of the fleets that name them, and schedules them. For a fleet in the
    /// set, only the credentials are planned again.
    pub(super) fn recompute_all(&mut self, objects: BTreeSet<ReconciledKey>, when: Recompute) {
        for (kind, key) in objects {
            for fleet in self.fleets_with(kind, &key) {
                self.recompute::<AgentFleet>(fleet, when);
            }
            match kind {
                ReconciledKind::RemoteConfig => self.recompute::<RemoteConfig>(key, when),
                ReconciledKind::ConnectionSettings => self.recompute::<ConnectionSettings>(key, when),
                ReconciledKind::AgentFleet => self.work_queue.schedule(Work::Reconcile(kind, key), now().instant),
            }
        }
    }

    /// Has the result of an object computed again.
    pub(super) fn recompute<K: Reconciled>(&mut self, key: ObjectKey, when: Recompute) {
        let now = now().instant;
        let state = K::states(self).entry(key.clone()).or_default();
        match when {
            Recompute::Debounced => state.record_change(now),
            Recompute::Now => state.discard(),
        }
        self.work_queue.schedule(Work::Reconcile(K::KIND, key), now);
    }

    /// Requests the content of these sources unless it is cached.
    pub(super) fn request_content(&mut self, sources: BTreeSet<InputObject>) {
        for source in sources {
            if self.inputs.lookup(&source).is_none() {
                self.work_queue.schedule(Work::Fetch(source), now().instant);
            }
        }
    }

    /// Starts to fetch a source, unless its content is known, it was deleted, or nothing refers to it any more.
    pub(super) fn start_fetch(&mut self, source: InputObject) {
        let Some(version) = self.inputs.version_to_fetch(&source) else { return };
        self.work_queue.begin(Work::Fetch(source.clone()));
        let context = Arc::clone(&self.context);
        self.tasks.spawn(async move {
            let result = fetch(&context, &source, version).await;
            Box::new(move |leader: &mut Self| leader.finish_fetch(&source, result)) as TaskResult
        });
    }

    /// Handles the result of a fetch. All objects that wait for the content are due immediately, without debouncing.
    fn finish_fetch(&mut self, source: &InputObject, result: Result<FetchedSource, RequestError>) {
        self.work_queue.end(&Work::Fetch(source.clone()));
        if !result.as_ref().is_ok_and(|fetched| fetched.content.is_ok()) {
            self.work_queue.schedule(Work::Fetch(source.clone()), now().instant + RETRY);
        }
        match result {
            Ok(fetched) => {
                let waiting = self.inputs.sources.record_fetch(source, fetched);
                self.recompute_all(waiting, Recompute::Now);
            }
            Err(error) => {
                let namespace = &source.key.namespace;
                tracing::warn!(%source, namespace, %error, "cannot fetch content; retrying");
                self.pause_if_throttled(&error);
            }
        }
    }
}
