//! Decides which changes of a status need no write, or none yet. A change of a fleet then costs one write for each
//! agent whose offer changes, and none for the others.

use jiff::{SignedDuration, Timestamp};
use opamp_operator_api::{duration, reasons::AgentReason};
use opamp_operator_core::agent_facts::AgentFacts;
use serde_json::Value;

/// How long the write of a new offer waits for the agent's result. A supervisor needs 5 s.
const RESULT_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);

/// The fields of the status that change while an agent applies a configuration.
const FIELDS_OF_AN_OFFER: [&str; 6] =
    ["conditions", "connectionSettings", "effectiveConfig", "health", "remoteConfig", "revision"];

/// Returns a patch of a status without the fields that only go along with other changes. `None` if nothing is left.
#[must_use]
pub fn reasons_to_write(patch: &Value, acknowledged: &Value) -> Option<Value> {
    let mut fields = patch.as_object()?.clone();
    let revision = &patch["revision"];
    let has_restarted = !revision["restartedAt"].is_null() || revision.get("expectsRestart").is_some();
    // The leader issues certificates only to an agent whose object shows a revision of its fleet.
    let has_new_fleet = revision.get("fleetUID").is_some();
    if !has_restarted && !has_new_fleet {
        fields.remove("revision");
    }
    // Only a value that is too small would mislead a reader.
    let max_delay = |status: &Value| duration::parse(status["maxDelay"].as_str()?);
    if max_delay(patch) <= max_delay(acknowledged) {
        fields.remove("maxDelay");
    }
    (!fields.is_empty()).then(|| fields.into())
}

/// Returns whether a patch only shows a new offer, whose result will probably follow soon.
#[must_use]
pub fn awaits_result(patch: &Value, agent: &AgentFacts, now: Timestamp) -> bool {
    let is_new_offer = patch["remoteConfig"]["offered"].is_string();
    let mut fields = patch.as_object().into_iter().flatten();
    if !is_new_offer || !fields.all(|(field, _)| FIELDS_OF_AN_OFFER.contains(&field.as_str())) {
        return false;
    }
    if !agent.is_connected() || agent.has_problem() {
        return false;
    }
    let reason = agent.config_applied.and_then(|applied| applied.reason);
    let is_recent = agent.revision.as_ref().is_some_and(|revision| now.duration_since(revision.since) < RESULT_TIMEOUT);
    is_recent && matches!(reason, Some(AgentReason::Pending | AgentReason::Applying))
}
