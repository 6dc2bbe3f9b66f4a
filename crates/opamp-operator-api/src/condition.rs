//! The conditions of all kinds, as `metav1.Condition`.
//!
//! [`super::reasons`] declares the possible reasons and their meaning. A condition is built from such a reason, so its
//! type, status and reason cannot contradict each other.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// The maximum length of a message in characters. This is the limit of `metav1.Condition`.
pub const MESSAGE_LIMIT: usize = 32_768;

/// The status of a condition.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum ConditionStatus {
    /// The condition holds.
    True,
    /// The condition does not hold.
    False,
    /// The operator cannot determine whether the condition holds.
    Unknown,
}

impl ConditionStatus {
    /// Returns the status of a condition. Any value other than `True` and `False` is `Unknown`.
    #[must_use]
    pub fn of(condition: &Condition) -> Self {
        match condition.status.as_str() {
            "True" => Self::True,
            "False" => Self::False,
            _ => Self::Unknown,
        }
    }

    /// Returns the value of `status` in a condition.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

/// The types of conditions that the operator writes.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum ConditionType {
    /// The object is in its desired state. Every kind has this condition.
    Ready,
    /// The operator is working, or waits for something that may still happen. Present only while True.
    Reconciling,
    /// The author of the object must act; nothing will change otherwise. Present only while True.
    Stalled,
    /// A fleet selects the agent.
    Matched,
    /// The agent is admitted.
    Accepted,
    /// The agent has an open session, or polls in time.
    Connected,
    /// The agent reports that it is healthy.
    Healthy,
    /// The agent runs the configuration that its fleet offers.
    ConfigApplied,
    /// The agent's collector delivers its data. Present only if the agent reports its counters.
    DataFlowing,
    /// The agent has the packages that its fleet offers. Present only if the fleet offers any.
    PackagesInstalled,
    /// The agent has the certificate that its connection settings request. Present only if they request one.
    CertificateIssued,
    /// The operator has sent the commands in the agent's spec. Present only if there are any. `Ready` ignores it.
    CommandSent,
}

impl ConditionType {
    /// Returns the value of `type` in a condition.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "Ready",
            Self::Reconciling => "Reconciling",
            Self::Stalled => "Stalled",
            Self::Matched => "Matched",
            Self::Accepted => "Accepted",
            Self::Connected => "Connected",
            Self::Healthy => "Healthy",
            Self::ConfigApplied => "ConfigApplied",
            Self::DataFlowing => "DataFlowing",
            Self::PackagesInstalled => "PackagesInstalled",
            Self::CertificateIssued => "CertificateIssued",
            Self::CommandSent => "CommandSent",
        }
    }
}

/// The desired content of a condition. [`merge`] converts it to a `metav1.Condition`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DesiredCondition {
    /// The type of the condition.
    pub condition: ConditionType,
    /// The status of the condition.
    pub status: ConditionStatus,
    /// A reason from [`super::reasons`].
    pub reason: &'static str,
    /// Explains the reason for this object and what to do. Short if nothing is wrong.
    pub message: String,
}

/// Returns the new list of conditions, each with the time when its status last changed. Conditions that are not in
/// `findings` are removed, so `Reconciling` and `Stalled` are present only while True.
#[must_use]
pub fn merge(
    old: &[Condition],
    findings: Vec<DesiredCondition>,
    observed_generation: Option<i64>,
    now: Timestamp,
) -> Vec<Condition> {
    // A status that describes no generation has -1. In a condition, the API server refuses that.
    let observed_generation = observed_generation.filter(|generation| *generation >= 0);
    findings
        .into_iter()
        .map(|finding| {
            let type_ = finding.condition.as_str();
            let status = finding.status.as_str();
            let since = old
                .iter()
                .find(|condition| condition.type_ == type_ && condition.status == status)
                .map_or_else(|| Time(now), |condition| condition.last_transition_time.clone());
            Condition {
                type_: type_.into(),
                status: status.into(),
                reason: finding.reason.into(),
                message: truncated(finding.message),
                observed_generation,
                last_transition_time: since,
            }
        })
        .collect()
}

/// Adds `status.warnings` to the message of `Ready`: the first warning and the number of the others.
#[must_use]
pub fn with_warnings(message: String, warnings: &[String]) -> String {
    let [first, others @ ..] = warnings else { return message };
    let separator = if message.is_empty() { "" } else { "; " };
    let more = if others.is_empty() { String::new() } else { format!(" ({} more in status.warnings)", others.len()) };
    format!("{message}{separator}warning: {first}{more}")
}

/// Returns the condition of this type, if the list contains it.
#[must_use]
pub fn find(conditions: &[Condition], condition: ConditionType) -> Option<&Condition> {
    conditions.iter().find(|candidate| candidate.type_ == condition.as_str())
}

/// Returns whether the list contains this condition with the status `True`.
#[must_use]
pub fn is_true(conditions: &[Condition], condition: ConditionType) -> bool {
    find(conditions, condition).map(ConditionStatus::of) == Some(ConditionStatus::True)
}

/// Returns the schema of a list of conditions. The schema of the generated type has neither limits nor descriptions.
pub(super) fn list_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 16,
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["type"],
        "items": {
            "type": "object",
            "required": ["type", "status", "lastTransitionTime", "reason", "message"],
            "properties": {
                "type": {
                    "description": "The type of the condition, such as `Ready`.",
                    "type": "string", "minLength": 1, "maxLength": 64,
                },
                "status": {
                    "description": "The status of the condition: `True`, `False` or `Unknown`.",
                    "type": "string", "enum": ["True", "False", "Unknown"],
                },
                "observedGeneration": {
                    "description": "The `metadata.generation` that the condition describes.",
                    "type": "integer", "format": "int64", "minimum": 0,
                },
                "lastTransitionTime": {
                    "description": "When `status` last changed.",
                    "type": "string", "format": "date-time",
                },
                "reason": {
                    "description": "The reason in one word. The reference lists all reasons and what to do.",
                    "type": "string", "minLength": 1, "maxLength": 128,
                },
                "message": {
                    "description": "Explains the reason for this object and what to do.",
                    "type": "string", "maxLength": MESSAGE_LIMIT,
                },
            },
        },
    })
}

/// Limits the length of a message. The API server rejects the whole status if one message is too long.
fn truncated(message: String) -> String {
    const MARK: char = '…';
    if message.chars().nth(MESSAGE_LIMIT).is_none() {
        return message;
    }
    message.chars().take(MESSAGE_LIMIT - 1).chain([MARK]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MORNING: Timestamp = Timestamp::constant(1_800_000_000, 0);
    const EVENING: Timestamp = Timestamp::constant(1_800_040_000, 0);

    fn connected(verdict: ConditionStatus, message: &str) -> DesiredCondition {
        DesiredCondition {
            condition: ConditionType::Connected,
            status: verdict,
            reason: "ConnectionClosed",
            message: message.into(),
        }
    }

    #[test]
    fn transition_time_changes_only_with_the_condition_status() {
        let before = merge(&[], vec![connected(ConditionStatus::True, "since breakfast")], Some(1), MORNING);
        for (verdict, expected) in
            [(ConditionStatus::True, MORNING), (ConditionStatus::False, EVENING), (ConditionStatus::Unknown, EVENING)]
        {
            let after = merge(&before, vec![connected(verdict, "another message")], Some(2), EVENING);
            assert_eq!(after[0].last_transition_time, Time(expected), "{verdict:?}");
            assert_eq!(after[0].message, "another message");
            assert_eq!(after[0].observed_generation, Some(2));
        }
    }

    #[test]
    fn condition_of_an_unobserved_generation_names_none() {
        let conditions = merge(&[], vec![connected(ConditionStatus::True, "")], Some(-1), MORNING);
        assert_eq!(conditions[0].observed_generation, None);
    }

    #[test]
    fn removes_conditions_that_are_no_longer_desired() {
        let stalled = DesiredCondition { condition: ConditionType::Stalled, ..connected(ConditionStatus::True, "") };
        let before = merge(&[], vec![connected(ConditionStatus::True, ""), stalled], None, MORNING);
        assert!(find(&before, ConditionType::Stalled).is_some());
        let after = merge(&before, vec![connected(ConditionStatus::True, "")], None, EVENING);
        assert_eq!(after.len(), 1);
        assert!(find(&after, ConditionType::Stalled).is_none());
    }

    #[test]
    fn a_message_quotes_the_first_warning_and_counts_the_others() {
        for (message, warnings, expected) in [
            ("ready", &[][..], "ready"),
            ("ready", &["a"], "ready; warning: a"),
            ("", &["a", "b", "c"], "warning: a (2 more in status.warnings)"),
        ] {
            let warnings: Vec<String> = warnings.iter().map(|warning| (*warning).to_owned()).collect();
            assert_eq!(with_warnings(message.into(), &warnings), expected);
        }
    }

    #[test]
    fn truncates_condition_messages_at_the_kubernetes_limit() {
        for (length, expected_end) in [(MESSAGE_LIMIT, 'ä'), (MESSAGE_LIMIT + 1, '…')] {
            let conditions = merge(&[], vec![connected(ConditionStatus::False, &"ä".repeat(length))], None, MORNING);
            assert_eq!(conditions[0].message.chars().count(), MESSAGE_LIMIT);
            assert_eq!(conditions[0].message.chars().last(), Some(expected_end));
        }
    }
}
