//! Recognises a change of a status that may wait, because it contains only texts from the agent.

use opamp::offers::OfferKind;
use serde_json::Value;

use super::offers::status_rules;

/// The fields of an Agent's status that contain texts, sizes and hashes from the agent's reports.
const TEXTS: [&str; 6] =
    ["attributes", "availableComponents", "customCapabilities", "effectiveConfig", "error", "health"];

/// Returns whether a patch between two statuses of an Agent changes only texts, sizes and hashes from the agent's
/// reports. Returns `false` if the type, status or reason of a condition changes.
#[must_use]
pub fn changes_only_texts(patch: &Value, acknowledged: &Value, wanted: &Value) -> bool {
    let Value::Object(patch) = patch else { return false };
    patch.iter().all(|(name, patch)| match name.as_str() {
        "conditions" => condition_states(acknowledged) == condition_states(wanted),
        name if OfferKind::ALL.into_iter().any(|kind| status_rules(kind).texts.contains(&name)) => true,
        name => TEXTS.contains(&name) || changes_only_texts(patch, acknowledged, wanted),
    })
}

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
    fn changed_condition_status_or_reason_is_not_a_text_change() {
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
            assert_eq!(changes_only_texts(&patch, &before, &after), expected, "{patch}");
        }
    }
}
