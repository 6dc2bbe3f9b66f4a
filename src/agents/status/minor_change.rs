//! Recognises a minor change of a status.
//!
//! A change is minor if it affects only texts, sizes and hashes from the agent's reports. An agent can change these in
//! each message, so the writer lets them wait. This includes all of `status.health`: only the condition `Healthy` is
//! urgent. A field that a verdict of a rollout reads must not be minor.

use opamp::offers::OfferKind;
use serde_json::Value;

use super::offers::status_rules;

/// The fields of an Agent's status that contain texts, sizes and hashes from the agent's reports.
const MINOR_FIELDS: [&str; 6] =
    ["attributes", "availableComponents", "customCapabilities", "effectiveConfig", "error", "health"];

/// Returns whether a patch between two statuses of an Agent is a minor change. It is not if the type, status or reason
/// of a condition changes.
#[must_use]
pub fn is_minor_change(patch: &Value, acknowledged: &Value, wanted: &Value) -> bool {
    let Value::Object(patch) = patch else { return false };
    patch.iter().all(|(field, change)| {
        if field == "conditions" {
            return condition_states(acknowledged) == condition_states(wanted);
        }
        // Another field may contain minor ones, such as `remoteConfig.error`.
        is_minor_field(field) || is_minor_change(change, acknowledged, wanted)
    })
}

fn is_minor_field(field: &str) -> bool {
    let is_minor_for = |kind| status_rules(kind).minor_fields.contains(&field);
    MINOR_FIELDS.contains(&field) || OfferKind::ALL.into_iter().any(is_minor_for)
}

/// Returns the type, status and reason of each condition.
fn condition_states(status: &Value) -> Vec<[&Value; 3]> {
    let conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.map(|condition| ["type", "status", "reason"].map(|part| &condition[part])).collect()
}

#[cfg(test)]
mod tests {
    use opamp_operator_core::merge_patch::difference;
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_condition_status_or_reason_is_not_a_minor_change() {
        let conditions = |status: &str, reason: &str, message: &str| {
            let healthy = json!({"type": "Healthy", "status": status, "reason": reason, "message": message});
            json!([healthy])
        };
        let before = json!({
            "fleet": "edge",
            "health": {"healthy": true},
            "remoteConfig": {"offered": "aa", "status": "Failed", "error": "bad"},
            "conditions": conditions("False", "ReportedUnhealthy", "disk full"),
        });
        for (part, value, expected) in [
            ("conditions", conditions("False", "ReportedUnhealthy", "out of memory"), true),
            ("conditions", conditions("False", "ReplicaGone", "disk full"), false),
            ("conditions", conditions("True", "ReportedUnhealthy", "disk full"), false),
            ("conditions", json!([]), false),
            ("health", json!(null), true),
            ("effectiveConfig", json!({"hash": "bb", "size": 7}), true),
            ("remoteConfig", json!({"offered": "aa", "status": "Failed", "error": "worse"}), true),
            ("remoteConfig", json!({"offered": "aa", "status": "Applied"}), false),
            ("fleet", json!(null), false),
        ] {
            let mut after = before.clone();
            after[part] = value;
            let patch = difference(&before, &after).expect("a patch");
            assert_eq!(is_minor_change(&patch, &before, &after), expected, "{patch}");
        }
    }
}
