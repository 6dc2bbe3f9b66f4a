//! Plans changes to the status of objects that users create.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use opamp_operator_api::{
    condition::{ConditionStatus, ConditionType, DesiredCondition, find, merge},
    input_status::InputStatus,
    reasons::{FleetReason, ReadinessReason, readiness_conditions},
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    events::{Severity, Transition},
    merge_patch::serialized_difference,
};

/// Maximum number of fleets in the status of an object that they name. The schemas have the same limit.
pub const MAX_LISTED_FLEETS: usize = 64;

/// A change of the status of an object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusUpdate {
    /// A merge patch for the status.
    pub patch: Value,
    /// The events that report the change.
    pub events: Vec<Transition>,
}

impl StatusUpdate {
    /// Returns the change from one status to the next, or `None` if they are equal.
    pub fn between<S: Serialize>(previous: &S, next: &S, events: impl IntoIterator<Item = Transition>) -> Option<Self> {
        Some(Self { patch: serialized_difference(previous, next)?, events: events.into_iter().collect() })
    }
}

/// Plans the status and events of an object that these fleets name. `reasons` are ordered by importance.
pub fn plan_input_status<R: ReadinessReason>(
    metadata: &ObjectMeta,
    previous: Option<&InputStatus>,
    reasons: &[(R, String)],
    fleets: &[String],
    now: Timestamp,
) -> Option<StatusUpdate> {
    if metadata.deletion_timestamp.is_some() {
        return None;
    }
    let previous = previous.cloned().unwrap_or_default();
    let observed_generation = metadata.generation.unwrap_or_default();
    let conditions = readiness_conditions(reasons);
    let event = transition(&previous.conditions, &conditions);
    let status = InputStatus {
        observed_generation,
        fleets: fleets.iter().take(MAX_LISTED_FLEETS).cloned().collect(),
        conditions: merge(&previous.conditions, conditions, Some(observed_generation), now),
    };
    StatusUpdate::between(&previous, &status, event)
}

/// Compares the condition `Ready` in two states of an object. Returns an event if there is a new or different fault, or
/// if the object has recovered. A new object without a fault causes no event, and neither does a change of the message
/// alone. The start of a rollout and its steps have their own events.
#[must_use]
pub fn transition(old: &[Condition], new: &[DesiredCondition]) -> Option<Transition> {
    use FleetReason::{AwaitingContinue, Frozen, Paused, Progressing, RollingOut, RolloutAborted, WaitingForAgents};
    let old = find(old, ConditionType::Ready);
    let new = new.iter().find(|new| new.condition == ConditionType::Ready)?;
    let is_same_status = old.is_some_and(|old| old.status == new.status.as_str());
    let is_same_reason = old.is_some_and(|old| old.reason == new.reason);
    let is_in = |reasons: &[FleetReason], name: &str| reasons.iter().any(|reason| reason.declaration().name == name);
    let is_resumed = old.is_some_and(|old| is_in(&[Frozen, Paused, WaitingForAgents], &old.reason));
    if is_same_status && is_same_reason || is_in(&[Progressing, RollingOut], new.reason) && !is_resumed {
        return None;
    }
    let is_expected = is_in(
        &[Progressing, RollingOut, WaitingForAgents, Frozen, Paused, AwaitingContinue, RolloutAborted],
        new.reason,
    );
    let is_ready = new.status != ConditionStatus::False;
    let severity = if is_ready || is_expected { Severity::Normal } else { Severity::Warning };
    let is_reported = !is_ready || old.is_some() && !is_same_status;
    is_reported.then(|| Transition { severity, reason: new.reason, note: new.message.clone() })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use opamp_operator_api::condition::merge;

    use super::*;

    fn ready(status: ConditionStatus, reason: &'static str) -> Vec<DesiredCondition> {
        vec![DesiredCondition { condition: ConditionType::Ready, status, reason, message: format!("{reason}.") }]
    }

    #[test]
    fn publishes_events_only_for_condition_changes() {
        let clash = || ready(ConditionStatus::False, "FileNameClash");
        let large = || ready(ConditionStatus::False, "TooLarge");
        let valid = || ready(ConditionStatus::True, "Completed");
        for (case, old, new, expected) in [
            ("new and valid", vec![], valid(), None),
            ("new and faulty", vec![], clash(), Some((Severity::Warning, "FileNameClash"))),
            ("still faulty", clash(), clash(), None),
            ("faulty in another way", clash(), large(), Some((Severity::Warning, "TooLarge"))),
            ("no longer ready", valid(), clash(), Some((Severity::Warning, "FileNameClash"))),
            ("valid again", clash(), valid(), Some((Severity::Normal, "Completed"))),
            ("rolling out", valid(), ready(ConditionStatus::False, "RollingOut"), None),
            ("not a fault", valid(), ready(ConditionStatus::False, "Paused"), Some((Severity::Normal, "Paused"))),
            ("still valid", valid(), valid(), None),
        ] {
            let found = transition(&merge(&[], old, Some(1), Timestamp::UNIX_EPOCH), &new);
            assert_eq!(found.map(|found| (found.severity, found.reason)), expected, "{case}");
        }
    }
}
