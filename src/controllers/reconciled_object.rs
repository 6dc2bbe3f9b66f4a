//! What the leader remembers about an object that it reconciles.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kube::{Resource, ResourceExt};
use prometheus_client::encoding::EncodeLabelValue;

use crate::kubernetes::ObjectKey;

/// How long the inputs must be unchanged before they are read, so that agents never receive a half-applied sync.
const QUIET: Duration = Duration::from_secs(1);
/// Longest delay after the first change, so that inputs that change all the time are also served.
const MAX_DELAY: Duration = Duration::from_secs(4);
/// Minimum time between two writes to the status of an object.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the next plan after a write conflict. By then, the watch should have shown the change that caused it.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Retry delay after a failed write. It doubles with each failure, up to 30 s.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// The kinds that the leader reconciles.
#[derive(Clone, Copy, Debug, EncodeLabelValue, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum ReconciledKind {
    /// A RemoteConfig.
    RemoteConfig,
    /// ConnectionSettings.
    ConnectionSettings,
    /// A fleet.
    AgentFleet,
}

/// Identifies an object that the leader reconciles.
pub type ReconciledKey = (ReconciledKind, ObjectKey);

/// The state of one object: the result that was computed from its inputs, and the response to the last write.
#[derive(Debug)]
pub struct ReconciledObject<K, R> {
    result: Option<Arc<R>>,
    /// Whether the object's status reflects the result.
    is_in_status: bool,
    /// When the inputs first changed after they were read.
    changed_since: Option<Instant>,
    not_before: Option<Instant>,
    /// The `resourceVersion` that the watch showed at the last plan.
    watched_version: Option<String>,
    /// The object in the response to the write of that plan.
    last_response: Option<Arc<K>>,
    failures: u32,
}

impl<K, R> Default for ReconciledObject<K, R> {
    fn default() -> Self {
        Self {
            result: None,
            is_in_status: false,
            changed_since: None,
            not_before: None,
            watched_version: None,
            last_response: None,
            failures: 0,
        }
    }
}

impl<K: Resource, R> ReconciledObject<K, R> {
    /// Returns the latest state of the object: the response to our last write, until the watch shows a newer state.
    #[must_use]
    pub fn latest(&self, watched: &Arc<K>) -> Arc<K> {
        let response = self.last_response.as_ref().filter(|_| self.watched_version == watched.resource_version());
        Arc::clone(response.unwrap_or(watched))
    }

    /// Returns the latest state of the object for the next plan.
    pub fn observe(&mut self, watched: &Arc<K>) -> Arc<K> {
        let latest = self.latest(watched);
        let version = watched.resource_version();
        if self.watched_version != version {
            (self.watched_version, self.last_response) = (version, None);
        }
        latest
    }

    /// Returns the result, or `None` if it must be computed again.
    #[must_use]
    pub fn result(&self) -> Option<Arc<R>> {
        self.result.clone()
    }

    /// Returns the same as [`Self::result`], but only after the object's status reflects the result.
    #[must_use]
    pub fn result_in_status(&self) -> Option<Arc<R>> {
        self.result().filter(|_| self.is_in_status)
    }

    /// Records that the object's status reflects the result. Returns `false` if this was known before.
    pub fn mark_in_status(&mut self) -> bool {
        !std::mem::replace(&mut self.is_in_status, true)
    }

    /// Stores the result that was computed from the inputs.
    pub fn set_result(&mut self, result: R) -> Arc<R> {
        let result = Arc::new(result);
        (self.result, self.is_in_status, self.changed_since) = (Some(Arc::clone(&result)), false, None);
        result
    }

    /// Discards the result, so that it must be computed again.
    pub fn discard(&mut self) {
        self.result = None;
    }

    /// Discards the result because an input has changed. The inputs are read after they have stopped changing.
    pub fn record_change(&mut self, now: Instant) {
        let first = *self.changed_since.get_or_insert(now);
        self.not_before = self.not_before.max(Some((now + QUIET).min(first + MAX_DELAY)));
        self.discard();
    }

    /// Returns when the object can be reconciled next, or `None` if it can be reconciled now.
    #[must_use]
    pub fn not_before(&self, now: Instant) -> Option<Instant> {
        self.not_before.filter(|time| *time > now)
    }

    /// Records that a plan was applied. `response` is the object, if it was written.
    pub fn record_success(&mut self, response: Option<K>, now: Instant) {
        self.failures = 0;
        self.is_in_status = true;
        // This also applies if the object itself was not written. Otherwise, a plan that never becomes empty would run
        // in a busy loop.
        self.not_before = Some(now + MIN_WRITE_INTERVAL);
        if let Some(response) = response {
            self.last_response = Some(Arc::new(response));
        }
    }

    /// Records that the object has changed since the plan was made. The watch will show the new state.
    pub fn record_conflict(&mut self, now: Instant) {
        self.last_response = None;
        self.not_before = self.not_before.max(Some(now + CONFLICT_RETRY_DELAY));
    }

    /// Records that a plan could not be applied.
    pub fn record_failure(&mut self, now: Instant) {
        self.last_response = None;
        let wait = opamp::time::retry_delay(FIRST_RETRY, self.failures, LONGEST_RETRY);
        self.failures = self.failures.saturating_add(1);
        self.not_before = Some(now + wait);
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn version(version: &str) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.resource_version = Some(version.into());
        object
    }

    /// Simulates changes at these milliseconds. Returns when the inputs are read, up to and including `until`.
    fn reads(changes: &[u64], until: u64) -> Vec<u64> {
        let start = Instant::now();
        let mut state = ReconciledObject::<ConfigMap, ()>::default();
        state.set_result(());
        let mut reads = Vec::new();
        for millisecond in 0..=until {
            let now = start + Duration::from_millis(millisecond);
            if changes.contains(&millisecond) {
                state.record_change(now);
            }
            if state.result().is_none() && state.not_before(now).is_none() {
                state.set_result(());
                reads.push(millisecond);
            }
        }
        reads
    }

    #[test]
    fn debounce_waits_1_second_after_last_and_at_most_4_after_first_change() {
        for (case, changes, expected) in [
            ("no change", vec![], vec![]),
            ("one change", vec![100], vec![1_100]),
            ("a burst", vec![100, 200, 900, 1_800], vec![2_800]),
            ("two bursts", vec![100, 1_200], vec![1_100, 2_200]),
            ("without rest", (0..=8_000).step_by(500).collect(), vec![4_000, 8_500]),
        ] {
            assert_eq!(reads(&changes, 9_000), expected, "{case}");
        }
    }

    #[test]
    fn write_response_is_the_latest_version_until_the_watch_catches_up() {
        let mut state = ReconciledObject::<ConfigMap, ()>::default();
        let latest = |state: &mut ReconciledObject<ConfigMap, ()>, watched| {
            state.observe(&Arc::new(version(watched))).resource_version()
        };
        assert_eq!(latest(&mut state, "10").as_deref(), Some("10"));
        state.record_success(Some(version("11")), Instant::now());
        assert_eq!(latest(&mut state, "10").as_deref(), Some("11"));
        state.record_success(Some(version("12")), Instant::now());
        assert_eq!(latest(&mut state, "10").as_deref(), Some("12"));
        assert_eq!(latest(&mut state, "13").as_deref(), Some("13"));
        assert_eq!(latest(&mut state, "13").as_deref(), Some("13"), "the response is forgotten");
        state.record_success(Some(version("14")), Instant::now());
        state.record_conflict(Instant::now());
        assert_eq!(latest(&mut state, "13").as_deref(), Some("13"));
    }

    #[test]
    fn reconcile_result_is_valid_until_inputs_change() {
        let now = Instant::now();
        let mut state = ReconciledObject::<ConfigMap, u8>::default();
        assert_eq!(state.result(), None);
        state.set_result(7);
        assert_eq!(state.result().as_deref(), Some(&7));
        state.record_change(now);
        assert_eq!(state.result(), None);
        state.set_result(8);
        state.discard();
        assert_eq!(state.result(), None);
    }

    #[test]
    fn reconcile_result_is_reported_after_the_write_succeeds() {
        let mut state = ReconciledObject::<ConfigMap, u8>::default();
        state.set_result(7);
        assert_eq!(state.result_in_status(), None);
        state.record_success(None, Instant::now());
        assert_eq!((state.result_in_status().as_deref(), state.mark_in_status()), (Some(&7), false));
        state.set_result(8);
        assert_eq!(
            (state.result_in_status(), state.mark_in_status(), state.result_in_status().as_deref()),
            (None, true, Some(&8))
        );
    }

    #[test]
    fn writes_have_a_minimum_interval_and_failures_use_backoff() {
        let now = Instant::now();
        let mut state = ReconciledObject::<ConfigMap, ()>::default();
        assert_eq!(state.not_before(now), None);
        state.record_success(Some(version("1")), now);
        assert_eq!(state.not_before(now), Some(now + MIN_WRITE_INTERVAL));
        assert_eq!(state.not_before(now + MIN_WRITE_INTERVAL), None);
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            state.record_failure(now);
            assert_eq!(state.not_before(now), Some(now + Duration::from_secs(seconds)));
        }
        state.record_success(None, now);
        let expected = Some(now + MIN_WRITE_INTERVAL);
        assert_eq!(state.not_before(now), expected, "also if nothing of the object itself was written");
        state.record_failure(now);
        assert_eq!(state.not_before(now), Some(now + FIRST_RETRY));
    }
}
