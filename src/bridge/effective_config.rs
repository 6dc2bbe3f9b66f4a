//! Tracks whether an agent's effective configuration is stored, and when the agent must report it again.
//!
//! Its content is never kept here. The bridge submits it to the store when the agent reports it, and asks the agent
//! for it again if it was not stored.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use opamp::{
    reports::EffectiveConfigSummary,
    time::{Rate, TokenBucket},
};
use opamp_operator_api::{ObjectKey, agent::NotStored, agent_fleet::EffectiveConfigDetail};
use opamp_operator_core::fleets::FleetEntry;

use crate::{
    agents::status::view::{EffectiveConfigTextView as StorageView, EffectiveConfigView},
    effective_configs::{EffectiveConfigStorageResult, SubmitResult},
};

/// How long to wait before the agent is asked again if it has not reported it. It may not be able to.
const REQUEST_INTERVAL: Duration = Duration::from_secs(900);
/// Maximum number of effective configurations of one agent that are redacted in a row, and the time until the next
/// one. A well-behaved agent reports one when it connects and one after each change. A malicious agent must not keep a
/// CPU busy.
const SUBMISSION_RATE: Rate = Rate { burst: 5, interval: Duration::from_secs(10) };

/// Whether the effective configuration of one agent is stored.
#[derive(Debug, Default)]
pub struct EffectiveConfigState {
    submitted: Option<Box<Submission>>,
    requested_at: Option<Instant>,
    submissions: TokenBucket,
    /// A result that the store has reported before [`Self::record_submission`] was called.
    early_result: Option<EffectiveConfigStorageResult>,
}

/// An effective configuration that was submitted to the store.
#[derive(Debug)]
struct Submission {
    fleet_uid: String,
    namespace: String,
    /// The hash of the configuration that the agent reported.
    reported: [u8; 32],
    /// The name of the Secret that contains the effective configuration, or will contain it.
    secret: Option<Arc<str>>,
    /// What happened to it. `Unknown` while it waits to be written.
    result: StorageView,
}

impl Submission {
    /// Returns whether the store may accept the same effective configuration now, although it did not before.
    fn is_worth_repeating(&self) -> bool {
        match self.result {
            StorageView::NotStored(NotStored::TooMany | NotStored::Refused) => true,
            StorageView::NotStored(NotStored::TooLarge | NotStored::NotYaml)
            | StorageView::Unknown
            | StorageView::Stored { .. } => false,
        }
    }
}

impl EffectiveConfigState {
    /// Returns whether to submit an effective configuration that the agent has just reported. If so, it counts towards
    /// the agent's limit.
    pub fn accept(&mut self, fleet: &FleetEntry, reported: &EffectiveConfigSummary, now: Instant) -> bool {
        if self.submission_of(fleet, reported).is_some_and(|submitted| !submitted.is_worth_repeating()) {
            return false;
        }
        self.submitted = None;
        self.early_result = None;
        if self.submissions.try_take(SUBMISSION_RATE, now).is_err() {
            return false;
        }
        // Do not ask for it again while the bridge submits it.
        self.requested_at = Some(now);
        true
    }

    /// Records the result of a submission. If the queue was full, the agent is asked again later.
    pub fn record_submission(
        &mut self,
        fleet: &FleetEntry,
        reported: &EffectiveConfigSummary,
        result: SubmitResult,
        now: Instant,
    ) {
        self.requested_at = None;
        let storage = match &result {
            SubmitResult::AlreadyStored(secret) => StorageView::Stored { secret: Arc::clone(secret) },
            SubmitResult::Queued(_) => StorageView::Unknown,
            SubmitResult::Rejected(reason) => StorageView::NotStored(*reason),
            SubmitResult::QueueFull => {
                self.requested_at = Some(now);
                return;
            }
        };
        let secret = match result {
            SubmitResult::AlreadyStored(secret) | SubmitResult::Queued(secret) => Some(secret),
            SubmitResult::Rejected(_) | SubmitResult::QueueFull => None,
        };
        self.submitted = Some(Box::new(Submission {
            fleet_uid: fleet.uid.clone(),
            namespace: fleet.namespace.clone(),
            reported: reported.hash,
            secret,
            result: storage,
        }));
        if let Some(result) = self.early_result.take() {
            self.record_result(&result);
        }
    }

    /// Handles the result for a submission that was waiting. Returns whether it is the last submission.
    pub fn record_result(&mut self, result: &EffectiveConfigStorageResult) -> bool {
        if let Some(submitted) = &mut self.submitted
            && submitted.secret.as_ref() == Some(&result.secret)
        {
            submitted.result = match result.not_stored {
                Some(reason) => StorageView::NotStored(reason),
                None => StorageView::Stored { secret: Arc::clone(&result.secret) },
            };
            return true;
        }
        self.early_result = Some(result.clone());
        false
    }

    /// Forgets the submission, so that the agent is asked again as soon as possible.
    pub fn forget(&mut self) {
        self.submitted = None;
        self.requested_at = None;
    }

    /// Handles deleted Secrets. Returns whether one of them contained the effective configuration.
    pub fn handle_deleted_secrets(&mut self, secrets: &BTreeSet<ObjectKey>) -> bool {
        let Some(submitted) = &self.submitted else { return false };
        let StorageView::Stored { secret } = &submitted.result else { return false };
        if !secrets.contains(&ObjectKey::new(&submitted.namespace, &**secret)) {
            return false;
        }
        self.submitted = None;
        true
    }

    /// Returns whether to ask the agent for its effective configuration. If so, records the time of the request.
    pub fn request_if_missing(&mut self, fleet: &FleetEntry, reported: &EffectiveConfigSummary, now: Instant) -> bool {
        if self.submission_of(fleet, reported).is_some() {
            return false;
        }
        if self.next_request_at().is_some_and(|allowed_at| now < allowed_at) {
            return false;
        }
        self.requested_at = Some(now);
        true
    }

    /// Returns when the agent may be asked again.
    pub fn next_request_at(&self) -> Option<Instant> {
        self.requested_at.map(|asked| asked + REQUEST_INTERVAL)
    }

    /// Returns the name of the Secret that contains the effective configuration, or will contain it.
    #[cfg(test)]
    pub fn secret(&self) -> Option<Arc<str>> {
        self.submitted.as_ref()?.secret.clone()
    }

    /// Returns what the status shows of the effective configuration.
    pub fn view(
        kept: Option<&Self>,
        fleet: Option<&FleetEntry>,
        reported: Option<&EffectiveConfigSummary>,
    ) -> EffectiveConfigView {
        let Some(fleet) = fleet else { return EffectiveConfigView::Hash };
        match fleet.effective_config {
            EffectiveConfigDetail::None => EffectiveConfigView::None,
            EffectiveConfigDetail::Hash => EffectiveConfigView::Hash,
            EffectiveConfigDetail::Stored => {
                let submitted = kept.and_then(|kept| kept.submission_of(fleet, reported?));
                EffectiveConfigView::Stored(
                    submitted.map_or(StorageView::Unknown, |submitted| submitted.result.clone()),
                )
            }
        }
    }

    /// Returns the submission, if it belongs to this configuration and this fleet.
    fn submission_of(&self, fleet: &FleetEntry, reported: &EffectiveConfigSummary) -> Option<&Submission> {
        self.submitted
            .as_deref()
            .filter(|submitted| submitted.fleet_uid == fleet.uid && submitted.reported == reported.hash)
    }
}

/// Returns whether the fleet stores the effective configurations of its agents. This replica must first know the
/// fleet's secrets, because it has to redact them.
pub fn stores_effective_configs(fleet: &FleetEntry) -> bool {
    fleet.effective_config == EffectiveConfigDetail::Stored && fleet.secrets_are_loaded()
}

#[cfg(test)]
mod tests {
    use opamp::{InstanceUid, reports::Words};
    use opamp_operator_api::agent_fleet::AgentFleet;
    use opamp_operator_core::fleets::fleet::Offering;
    use serde_json::json;

    use super::*;

    fn fleet(detail: &str, uid: &str, offering: Offering) -> FleetEntry {
        let spec = json!({"selector": {}, "effectiveConfig": detail});
        let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).expect("a spec"));
        (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some(uid.into()));
        FleetEntry::new(&fleet, offering).expect("a fleet")
    }

    fn storing_fleet() -> FleetEntry {
        fleet("Stored", "uid", Offering::NoRevision)
    }

    fn reported(hash: u8) -> EffectiveConfigSummary {
        EffectiveConfigSummary {
            hash: [hash; 32],
            size: 5,
            roles: None,
            is_echo: false,
            is_outdated: false,
            words: Words::default(),
        }
    }

    const SECRET: &str = "opamp-effective-1";

    fn kept() -> SubmitResult {
        SubmitResult::AlreadyStored(SECRET.into())
    }

    fn waits() -> SubmitResult {
        SubmitResult::Queued(SECRET.into())
    }

    fn result(secret: &str, not_stored: Option<NotStored>) -> EffectiveConfigStorageResult {
        EffectiveConfigStorageResult { agent: InstanceUid::generate(), secret: secret.into(), not_stored }
    }

    #[test]
    fn stored_text_is_shown_only_for_the_same_configuration_and_fleet() {
        let unknown = EffectiveConfigView::Stored(StorageView::Unknown);
        let shown = EffectiveConfigView::Stored(StorageView::Stored { secret: "opamp-effective-1".into() });
        let mut state = EffectiveConfigState::default();
        let (fleet_here, config) = (storing_fleet(), reported(1));
        assert_eq!(EffectiveConfigState::view(Some(&state), Some(&fleet_here), Some(&config)), unknown);
        assert!(state.accept(&fleet_here, &config, Instant::now()));
        state.record_submission(&fleet_here, &config, waits(), Instant::now());
        assert_eq!(EffectiveConfigState::view(Some(&state), Some(&fleet_here), Some(&config)), unknown);
        assert!(!state.record_result(&result("opamp-effective-2", None)), "of a previous text");
        assert_eq!(EffectiveConfigState::view(Some(&state), Some(&fleet_here), Some(&config)), unknown);
        assert!(state.record_result(&result(SECRET, None)));
        let other = fleet("Stored", "other", Offering::NoRevision);
        let (hash, none) = (fleet("Hash", "uid", Offering::NoRevision), fleet("None", "uid", Offering::NoRevision));
        for (case, fleet, reported, expected) in [
            ("the same", Some(&fleet_here), Some(config), shown),
            ("another configuration", Some(&fleet_here), Some(reported(2)), unknown.clone()),
            ("none reported to this process", Some(&fleet_here), None, unknown.clone()),
            ("another fleet", Some(&other), Some(reported(1)), unknown),
            ("its hash alone is wanted", Some(&hash), Some(reported(1)), EffectiveConfigView::Hash),
            ("nothing is wanted", Some(&none), Some(reported(1)), EffectiveConfigView::None),
            ("no fleet", None, Some(reported(1)), EffectiveConfigView::Hash),
        ] {
            assert_eq!(EffectiveConfigState::view(Some(&state), fleet, reported.as_ref()), expected, "{case}");
        }
        assert!(state.record_result(&result(SECRET, Some(NotStored::Refused))));
        let not = EffectiveConfigView::Stored(StorageView::NotStored(NotStored::Refused));
        assert_eq!(EffectiveConfigState::view(Some(&state), Some(&fleet_here), Some(&reported(1))), not);
        assert!(state.record_result(&result(SECRET, None)), "a refusal may end");
    }

    #[test]
    fn storage_result_may_arrive_before_the_submission_is_recorded() {
        let (mut state, fleet) = (EffectiveConfigState::default(), storing_fleet());
        assert!(state.accept(&fleet, &reported(1), Instant::now()));
        state.record_result(&result(SECRET, None));
        state.record_submission(&fleet, &reported(1), waits(), Instant::now());
        let stored = EffectiveConfigView::Stored(StorageView::Stored { secret: SECRET.into() });
        assert_eq!(EffectiveConfigState::view(Some(&state), Some(&fleet), Some(&reported(1))), stored);
    }

    #[test]
    fn same_text_is_submitted_again_only_after_a_temporary_failure() {
        let now = Instant::now();
        for (result, expected) in [
            (kept(), false),
            (waits(), false),
            (SubmitResult::Rejected(NotStored::TooLarge), false),
            (SubmitResult::Rejected(NotStored::NotYaml), false),
            (SubmitResult::Rejected(NotStored::TooMany), true),
            (SubmitResult::Rejected(NotStored::Refused), true),
            (SubmitResult::QueueFull, true),
        ] {
            let mut state = EffectiveConfigState::default();
            state.record_submission(&storing_fleet(), &reported(1), result.clone(), now);
            assert_eq!(state.accept(&storing_fleet(), &reported(1), now), expected, "{result:?}");
            let mut state = EffectiveConfigState::default();
            state.record_submission(&storing_fleet(), &reported(1), result, now);
            assert!(state.accept(&storing_fleet(), &reported(2), now), "another text");
        }
    }

    #[test]
    fn effective_config_submissions_are_rate_limited_per_agent() {
        let start = Instant::now();
        let mut state = EffectiveConfigState::default();
        let mut taken = Vec::new();
        for second in 0..40_u8 {
            let now = start + Duration::from_secs(second.into());
            if state.accept(&storing_fleet(), &reported(second), now) {
                state.record_submission(&storing_fleet(), &reported(second), kept(), now);
                taken.push(second);
            }
        }
        assert_eq!(taken, [0, 1, 2, 3, 4, 10, 20, 30]);
        let later = start + Duration::from_secs(40);
        assert!(state.request_if_missing(&storing_fleet(), &reported(39), later), "the last of them is asked for");
    }

    #[test]
    fn missing_effective_config_is_requested_at_most_every_15_minutes() {
        let start = Instant::now();
        let stored = storing_fleet();
        let unread = fleet("Stored", "uid", Offering::NotLoaded);
        let hash = fleet("Hash", "uid", Offering::NoRevision);
        assert_eq!([&stored, &unread, &hash].map(stores_effective_configs), [true, false, false]);
        let mut state = EffectiveConfigState::default();
        let requests = [0, 899, 900]
            .map(|seconds| state.request_if_missing(&stored, &reported(1), start + Duration::from_secs(seconds)));
        assert_eq!(requests, [true, false, true]);
        let mut state = EffectiveConfigState::default();
        state.record_submission(&stored, &reported(1), SubmitResult::Rejected(NotStored::TooMany), start);
        assert!(!state.request_if_missing(&stored, &reported(1), start), "it has reported it");
        state.forget();
        assert!(state.request_if_missing(&stored, &reported(1), start), "the store has space again");
        let mut state = EffectiveConfigState::default();
        state.record_submission(&stored, &reported(1), SubmitResult::QueueFull, start);
        for (seconds, expected) in [(899, false), (900, true)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(state.request_if_missing(&stored, &reported(1), now), expected, "queue full, {seconds} s");
        }
    }

    #[test]
    fn deleted_secret_triggers_a_new_text_request() {
        let secret = |namespace: &str, name: &str| BTreeSet::from([ObjectKey::new(namespace, name)]);
        let mut state = EffectiveConfigState::default();
        assert!(!state.handle_deleted_secrets(&secret("telemetry", "opamp-effective-1")));
        state.record_submission(&storing_fleet(), &reported(1), kept(), Instant::now());
        assert!(!state.handle_deleted_secrets(&secret("telemetry", "opamp-effective-2")));
        assert!(!state.handle_deleted_secrets(&secret("elsewhere", "opamp-effective-1")));
        assert!(state.handle_deleted_secrets(&secret("telemetry", "opamp-effective-1")));
        assert!(state.request_if_missing(&storing_fleet(), &reported(1), Instant::now()));
    }
}
