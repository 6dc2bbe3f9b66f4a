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

/// The reasons of a rollout that runs.
const RUNNING: &[FleetReason] = &[FleetReason::Progressing, FleetReason::RollingOut];
/// The reasons of a rollout that something holds up.
const HELD: &[FleetReason] = &[
    FleetReason::BackendDown,
    FleetReason::DataChanged,
    FleetReason::Frozen,
    FleetReason::Paused,
    FleetReason::WaitingForAgents,
    FleetReason::WaitingForMetrics,
    FleetReason::WaitingForOtherFleets,
];
/// The reasons for `Ready=False` that are part of a normal rollout, or that a user has asked for.
const EXPECTED: &[FleetReason] = &[
    FleetReason::Progressing,
    FleetReason::RollingOut,
    FleetReason::WaitingForAgents,
    FleetReason::WaitingForOtherFleets,
    FleetReason::Frozen,
    FleetReason::Paused,
    FleetReason::AwaitingContinue,
    FleetReason::RolloutAborted,
];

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
    let old = find(old, ConditionType::Ready);
    let new = new.iter().find(|new| new.condition == ConditionType::Ready)?;
    if !is_worth_an_event(old, new) {
        return None;
    }
    let is_fault = new.status == ConditionStatus::False && !is_one_of(new.reason, EXPECTED);
    let severity = if is_fault { Severity::Warning } else { Severity::Normal };
    Some(Transition { severity, reason: new.reason, note: new.message.clone() })
}

fn is_worth_an_event(old: Option<&Condition>, new: &DesiredCondition) -> bool {
    // The start of a rollout and its steps have their own events. Its resumption has none.
    let was_held = old.is_some_and(|old| is_one_of(&old.reason, HELD));
    if is_one_of(new.reason, RUNNING) && !was_held {
        return false;
    }
    let is_not_ready = new.status == ConditionStatus::False;
    let Some(old) = old else { return is_not_ready };
    if ConditionStatus::of(old) != new.status {
        return true;
    }
    is_not_ready && old.reason != new.reason
}

/// Returns whether a reason is in a list. Other kinds use the names of fleets when they report on a rollout.
fn is_one_of(reason: &str, list: &[FleetReason]) -> bool {
    FleetReason::from_name(reason).is_some_and(|reason| list.contains(&reason))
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
