//! The status that the leader writes for disconnected agents: their session has ended, or their replica is gone.
//!
//! The leader knows nothing about such an agent except its status. So it updates the conditions that have changed, and
//! keeps the rest as the last owner left it.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use opamp::{capabilities::CapabilitySet, messages::AgentCapabilities as Capability, reports::AgentRecord};
use opamp_operator_api::{
    agent::{AgentStatus, EffectiveConfigStatus},
    agent_fleet::EffectiveConfigDetail,
    condition::{ConditionStatus, ConditionType, find, merge},
    reasons::AgentReason,
};
use opamp_operator_core::{agent_summary::AccessDenial, rollout::offer_kinds::prerequisites};

use super::{
    conditions::{self, known_reason, offer_result},
    encoding::{self, DENIED_MESSAGE, REVOKED_MESSAGE},
    from_status::record_from_status,
    view::UnmatchedCause,
};

/// Returns the status of an agent whose replica is gone and that has not connected to another one. The agent may still
/// be connected to a replica that has lost its connection to the API server.
#[must_use]
pub fn replica_gone(status: &AgentStatus, now: Timestamp) -> AgentStatus {
    let replica = status.connection.as_ref().map_or("", |connection| connection.replica.as_str());
    let message = format!("replica {replica} is gone, and the agent has not connected to another one");
    AgentStatus { conditions: update_conditions(status, &[(AgentReason::ReplicaGone, message)], now), ..status.clone() }
}

/// Returns the status of an agent that no fleet of its namespace selects any more. The status keeps the last offer, in
/// case the fleet is restored.
#[must_use]
pub fn unmatched(status: &AgentStatus, now: Timestamp) -> AgentStatus {
    without_fleet(status, vec![conditions::unmatched(UnmatchedCause::NoFleetSelects)], now)
}

/// Returns the status of an agent that a fleet now selects. When the agent connects again, its replica adds the fleet's
/// offer.
#[must_use]
pub fn matched(status: &AgentStatus, fleet: &str, fleet_uid: &str, now: Timestamp) -> AgentStatus {
    let changes = [(AgentReason::FleetSelects, String::new()), config_applied(status, fleet_uid)];
    let fleet = Some(fleet.into());
    AgentStatus { fleet, last_fleet: None, conditions: update_conditions(status, &changes, now), ..status.clone() }
}

/// Returns the status of an agent that a user has denied or revoked. It belongs to no fleet.
#[must_use]
pub fn access_denied(status: &AgentStatus, access: AccessDenial, now: Timestamp) -> AgentStatus {
    let (reason, message) = match access {
        AccessDenial::Denied => (AgentReason::Denied, DENIED_MESSAGE),
        AccessDenial::Revoked => (AgentReason::Revoked, REVOKED_MESSAGE),
    };
    without_fleet(status, vec![(reason, message.into()), conditions::unmatched(UnmatchedCause::AccessDenied)], now)
}

fn without_fleet(status: &AgentStatus, mut changes: Vec<(AgentReason, String)>, now: Timestamp) -> AgentStatus {
    changes.push((AgentReason::NotMatched, conditions::NOT_MATCHED.into()));
    let last_fleet = status.fleet_or_last();
    AgentStatus { fleet: None, last_fleet, conditions: update_conditions(status, &changes, now), ..status.clone() }
}

/// Returns the status of an agent whose fleet requires a user's approval. `command` gives this approval.
#[must_use]
pub fn pending(status: &AgentStatus, command: &str, now: Timestamp) -> AgentStatus {
    let changes = [
        (AgentReason::PendingApproval, command.to_owned()),
        (AgentReason::NotAccepted, conditions::NOT_ACCEPTED.into()),
    ];
    AgentStatus { conditions: update_conditions(status, &changes, now), ..status.clone() }
}

/// Returns the status of an admitted agent. It changes only if the old status says that the agent is not admitted.
/// `fleet_uid` is the `metadata.uid` of the fleet that selects the agent.
#[must_use]
pub fn admitted(status: &AgentStatus, fleet_uid: Option<&str>, now: Timestamp) -> AgentStatus {
    if !is_unmet(status, ConditionType::Accepted) {
        return status.clone();
    }
    let mut changes = vec![(AgentReason::Admitted, String::new())];
    let applied = find(&status.conditions, ConditionType::ConfigApplied);
    let reason = applied.and_then(|applied| AgentReason::from_name(&applied.reason));
    if reason == Some(AgentReason::NotAccepted)
        && let Some(fleet_uid) = fleet_uid
    {
        changes.push(config_applied(status, fleet_uid));
    }
    AgentStatus { conditions: update_conditions(status, &changes, now), ..status.clone() }
}

/// Returns the status without the details of the effective configuration that the fleet no longer requests. If the
/// fleet requests more details, the replica adds them when the agent connects again.
#[must_use]
pub fn with_effective_config_detail(mut status: AgentStatus, detail: EffectiveConfigDetail) -> AgentStatus {
    status.effective_config = status.effective_config.take().and_then(|config| match detail {
        EffectiveConfigDetail::None => None,
        EffectiveConfigDetail::Hash => Some(EffectiveConfigStatus { secret_ref: None, not_stored: None, ..config }),
        EffectiveConfigDetail::Stored => Some(config),
    });
    status
}

/// Returns the result of the fleet's last offer, as far as the status shows it.
fn config_applied(status: &AgentStatus, fleet_uid: &str) -> (AgentReason, String) {
    let capabilities = CapabilitySet::from_names(&status.capabilities);
    if !capabilities.has(Capability::AcceptsRemoteConfig) {
        return (AgentReason::Unsupported, "the agent does not accept remote configuration".into());
    }
    if status.revision.as_ref().is_none_or(|revision| revision.fleet_uid != fleet_uid) {
        return (AgentReason::NoRevision, "the agent has not connected since the fleet selected it".into());
    }
    let offered = status.remote_config.as_ref().and_then(|config| hex::decode(config.offered.as_deref()?).ok());
    let Some(offered) = offered else { return (AgentReason::NothingToApply, String::new()) };
    let record = AgentRecord { capabilities, ..record_from_status(status) };
    offer_result(&record, &offered)
}

/// Returns the conditions with these changes and the resulting `Ready`. Keeps conditions that this version does not
/// know.
fn update_conditions(status: &AgentStatus, changes: &[(AgentReason, String)], now: Timestamp) -> Vec<Condition> {
    let previous = &status.conditions;
    let mut found = Vec::new();
    for kind in conditions_behind_ready() {
        if let Some(change) = changes.iter().find(|(reason, _)| reason.condition() == kind) {
            found.push(change.clone());
        } else if let Some(unchanged) = known_reason(previous, kind) {
            found.push(unchanged);
        }
    }
    // The generation is -1 in a status that no replica has written.
    let generation = (status.observed_generation >= 0).then_some(status.observed_generation);
    let mut conditions = merge(previous, encoding::conditions(found), generation, now);
    let mut unknown = previous.clone();
    unknown.retain(|old| conditions.iter().all(|new| new.type_ != old.type_));
    conditions.append(&mut unknown);
    conditions
}

/// Returns the conditions that `Ready` depends on, most important first.
fn conditions_behind_ready() -> Vec<ConditionType> {
    let mut kinds = vec![ConditionType::Accepted, ConditionType::Matched, ConditionType::Connected];
    kinds.extend(prerequisites().map(|(_, condition)| condition));
    kinds.extend([ConditionType::ConfigApplied, ConditionType::Healthy, ConditionType::DataFlowing]);
    kinds
}

/// Returns whether the leader may write this status. It may if the agent is not connected, because its last owner has
/// then handed the status over.
#[must_use]
pub fn is_handed_over(status: &AgentStatus) -> bool {
    is_unmet(status, ConditionType::Connected)
}

/// Returns whether the status contains this condition, and it is `False` or `Unknown`.
fn is_unmet(status: &AgentStatus, kind: ConditionType) -> bool {
    find(&status.conditions, kind).is_some_and(|condition| ConditionStatus::of(condition) != ConditionStatus::True)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const EVENING: Timestamp = Timestamp::constant(1_800_040_000, 0);

    fn condition(type_: &str, status: &str, reason: &str) -> serde_json::Value {
        json!({"type": type_, "status": status, "reason": reason, "message": "as before",
            "lastTransitionTime": "2026-11-29T12:00:00Z", "observedGeneration": 3})
    }

    fn connected() -> AgentStatus {
        serde_json::from_value(json!({
            "observedGeneration": 3,
            "fleet": "edge",
            "connection": {"transport": "WebSocket", "replica": "replica-1", "incarnation": "1111111111", "epoch": 4,
                "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous", "remoteAddress": "::1"},
            "revision": {"hash": "3f9a1c2b07", "fleetUID": "fleet-uid", "epoch": 2},
            "capabilities": ["ReportsStatus", "AcceptsRemoteConfig", "ReportsRemoteConfig"],
            "remoteConfig": {"offered": "aa01", "lastReported": "aa01", "status": "Applied",
                "since": "2026-11-29T12:00:00Z"},
            "conditions": [
                condition("Ready", "True", "AsDesired"),
                condition("Matched", "True", "FleetSelects"),
                condition("Connected", "True", "SessionOpen"),
                condition("ConfigApplied", "True", "Applied"),
                condition("Healthy", "True", "ReportedHealthy"),
                condition("Accepted", "True", "OfALaterVersion"),
            ],
        }))
        .expect("a status")
    }

    fn shown(status: &AgentStatus) -> Vec<String> {
        status.conditions.iter().map(|it| format!("{}={} {}", it.type_, it.status, it.reason)).collect()
    }

    #[test]
    fn reduced_effective_config_detail_removes_status_fields() {
        let config = |secret: serde_json::Value| json!({"hash": "aa", "size": 5, "secretRef": secret});
        let status = |config: serde_json::Value| -> AgentStatus {
            serde_json::from_value(json!({"effectiveConfig": config})).expect("a status")
        };
        let stored = status(config(json!({"name": "opamp-effective-1"})));
        for (detail, expected) in [
            (EffectiveConfigDetail::Stored, stored.clone()),
            (EffectiveConfigDetail::Hash, status(config(json!(null)))),
            (EffectiveConfigDetail::None, status(json!(null))),
        ] {
            assert_eq!(with_effective_config_detail(stored.clone(), detail), expected, "{detail:?}");
        }
    }

    #[test]
    fn lost_replica_changes_only_ready_and_connected_to_unknown() {
        let orphan = replica_gone(&connected(), EVENING);
        assert_eq!(
            shown(&orphan),
            [
                "Ready=Unknown ReplicaGone",
                "Matched=True FleetSelects",
                "Connected=Unknown ReplicaGone",
                "ConfigApplied=True Applied",
                "Healthy=True ReportedHealthy",
                "Accepted=True OfALaterVersion",
            ]
        );
        assert_eq!(orphan.conditions[2].last_transition_time.0, EVENING);
        assert!(orphan.conditions[2].message.contains("replica-1"));
        assert_ne!(orphan.conditions[1].last_transition_time.0, EVENING);
        assert!(!is_handed_over(&connected()) && is_handed_over(&orphan));
        assert_eq!(
            AgentStatus { conditions: Vec::new(), ..orphan },
            AgentStatus { conditions: Vec::new(), ..connected() }
        );
    }

    #[test]
    fn repeated_status_update_of_disconnected_agent_changes_nothing() {
        let later = EVENING + jiff::SignedDuration::from_hours(1);
        let orphan = replica_gone(&connected(), EVENING);
        assert_eq!(replica_gone(&orphan, later), orphan);
        let lone = unmatched(&orphan, EVENING);
        assert_eq!(unmatched(&lone, later), lone);
        let found = matched(&lone, "edge", "fleet-uid", EVENING);
        assert_eq!(matched(&found, "edge", "fleet-uid", later), found);
    }

    #[test]
    fn restored_fleet_restores_the_conditions_of_its_agents() {
        let before = replica_gone(&connected(), EVENING);
        let without = unmatched(&before, EVENING);
        assert_eq!((without.fleet.as_deref(), without.last_fleet.as_deref()), (None, Some("edge")));
        assert_eq!(
            shown(&without)[..4],
            [
                "Ready=False NoFleetSelects",
                "Matched=False NoFleetSelects",
                "Connected=Unknown ReplicaGone",
                "ConfigApplied=Unknown NotMatched",
            ]
        );
        let back = matched(&without, "edge", "fleet-uid", EVENING);
        assert_eq!(shown(&back), shown(&before));
        assert_eq!((back.fleet.as_deref(), back.last_fleet.as_deref()), (Some("edge"), None));
    }

    #[test]
    fn config_applied_ignores_the_offer_of_the_previous_fleet() {
        for (case, change, fleet_uid, expected) in [
            ("applied", json!({}), "fleet-uid", AgentReason::Applied),
            ("another fleet", json!({}), "other-uid", AgentReason::NoRevision),
            ("cannot", json!({"capabilities": ["ReportsStatus"]}), "fleet-uid", AgentReason::Unsupported),
            ("nothing", json!({"remoteConfig": {}}), "fleet-uid", AgentReason::NothingToApply),
        ] {
            assert_eq!(config_applied(&connected_with(&change), fleet_uid).0, expected, "{case}");
        }
    }

    #[test]
    fn config_applied_follows_the_last_report() {
        for (case, change, expected) in [
            (
                "failed",
                json!({"remoteConfig": {"offered": "aa", "lastReported": "aa", "status": "Failed",
                    "since": "2026-11-29T12:00:00Z"}}),
                AgentReason::ConfigFailed,
            ),
            (
                "failed before",
                json!({"remoteConfig": {"offered": "aa", "lastReported": "bb", "status": "Applied",
                "failed": {"hash": "aa", "error": "no", "at": "2026-11-29T12:00:00Z"}}}),
                AgentReason::ConfigFailed,
            ),
            (
                "of another hash",
                json!({"remoteConfig": {"offered": "aa", "lastReported": "bb", "status": "Applied"}}),
                AgentReason::Pending,
            ),
            (
                "applying",
                json!({"remoteConfig": {"offered": "aa", "lastReported": "aa", "status": "Applying",
                    "since": "2026-11-29T12:00:00Z"}}),
                AgentReason::Applying,
            ),
            (
                "silent",
                json!({"capabilities": ["AcceptsRemoteConfig"], "remoteConfig": {"offered": "aa"}}),
                AgentReason::ReportUnsupported,
            ),
        ] {
            assert_eq!(config_applied(&connected_with(&change), "fleet-uid").0, expected, "{case}");
        }
    }

    fn connected_with(change: &serde_json::Value) -> AgentStatus {
        let mut status = serde_json::to_value(connected()).expect("JSON");
        for (key, value) in change.as_object().expect("an object") {
            status[key] = value.clone();
        }
        serde_json::from_value(status).expect("a status")
    }
}
