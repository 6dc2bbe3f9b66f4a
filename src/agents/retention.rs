//! Decides when the object of a disconnected agent is deleted, and which object is kept if an agent has two.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use opamp_operator_core::agent_summary::AgentSummary;

/// The retention period for an agent that no fleet has ever selected, or that disconnected before a user approved it.
/// Such an agent was not expected, and anyone who investigates it does so soon.
const UNMATCHED_RETENTION: Duration = Duration::from_secs(600);

/// The retention period for an agent that stayed only briefly, while the number of objects is near its limit.
const BRIEF_STAY_RETENTION: Duration = Duration::from_secs(60);
/// The longest stay that counts as brief. An agent that stays longer was not created only to use up the allowed
/// objects.
const BRIEF_STAY: SignedDuration = SignedDuration::from_mins(10);

/// How long an object is kept.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RetentionPeriod {
    /// For this long after the agent was last connected.
    For(Duration),
    /// Forever.
    Always,
}

/// Returns whether the retention period of an agent's object is over. Objects with a user's decision are kept forever.
/// `fleet` returns the retention period of the agent's last fleet. It is not called for an agent that no fleet has ever
/// selected, or that waited for approval.
#[must_use]
pub fn is_expired(agent: &AgentSummary, fleet: impl FnOnce(&AgentSummary) -> RetentionPeriod, now: Timestamp) -> bool {
    let Some(disconnected_at) = disconnected_at(agent) else { return false };
    let period = if agent.access.is_some() {
        RetentionPeriod::Always
    } else if agent.never_matched() || agent.is_pending() {
        RetentionPeriod::For(UNMATCHED_RETENTION)
    } else {
        fleet(agent)
    };
    match period {
        RetentionPeriod::For(period) => {
            SignedDuration::try_from(period).is_ok_and(|period| now.duration_since(disconnected_at) >= period)
        }
        RetentionPeriod::Always => false,
    }
}

/// Returns how long the object is kept while the number of objects is near its limit. Objects of agents that stayed
/// only briefly are deleted early.
#[must_use]
pub fn shortened_near_limit(agent: &AgentSummary, period: RetentionPeriod) -> RetentionPeriod {
    let Some(created) = agent.created else { return period };
    let Some(disconnected) = disconnected_at(agent) else { return period };
    if disconnected.duration_since(created) >= BRIEF_STAY {
        return period;
    }
    period.min(RetentionPeriod::For(BRIEF_STAY_RETENTION))
}

/// Returns when the agent disconnected, or `None` if it is connected. If no session has ever claimed the object, the
/// session that created it ended at once, so the creation time applies.
fn disconnected_at(agent: &AgentSummary) -> Option<Timestamp> {
    match &agent.facts.connected {
        Some(_) if agent.is_connected() => None,
        Some(connected) => Some(connected.since),
        None => agent.created,
    }
}

/// Chooses which of an agent's objects is valid. All replicas choose the same one.
#[must_use]
pub fn valid_object(objects: &[Arc<AgentSummary>]) -> Option<&Arc<AgentSummary>> {
    objects.iter().max_by_key(|&object| precedence(object))
}

/// Returns the rules of [`valid_object`], most important first. The greater value wins.
fn precedence(object: &AgentSummary) -> impl Ord {
    let has_decision = object.access.is_some();
    (
        // A user's decision wins only if the agent was ever there. Any user can create an object in their namespace.
        has_decision && object.is_claimed(),
        // An agent that moves to another namespace is claimed there with a higher claim epoch.
        object.claim_epoch(),
        has_decision,
        // The older object wins, and then the first namespace.
        Reverse(object.created),
        Reverse(&object.namespace),
    )
}

/// Returns the surplus objects of an agent. A replica that stops during a move leaves the old object behind. Objects
/// with a user's decision are kept.
#[must_use]
pub fn surplus_objects(objects: &[Arc<AgentSummary>]) -> Vec<Arc<AgentSummary>> {
    let Some(valid) = valid_object(objects) else { return Vec::new() };
    let is_surplus = |object: &Arc<AgentSummary>| object.namespace != valid.namespace && object.access.is_none();
    objects.iter().filter(|object| is_surplus(object)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::agents::cache::AgentCache;

    const UID: &str = "01900000-0000-7000-8000-000000000001";
    const MADE: &str = "2026-11-29T12:00:00Z";

    fn at(text: &str) -> Timestamp {
        text.parse().expect("a time")
    }

    fn agent(namespace: &str, fleet: Option<&str>, status: &Value) -> Value {
        let mut status = status.clone();
        status["fleet"] = json!(fleet);
        json!({
            "metadata": {"name": UID, "namespace": namespace, "resourceVersion": "1", "creationTimestamp": MADE},
            "spec": {},
            "status": status,
        })
    }

    fn connected(status: &str, since: &str) -> Value {
        json!({"conditions": [{"type": "Connected", "status": status, "reason": "Any", "message": "",
            "lastTransitionTime": since}]})
    }

    #[test]
    fn agent_object_is_kept_for_the_retention_period_of_its_last_fleet() {
        let left = "2026-11-29T13:00:00Z";
        let hour = RetentionPeriod::For(Duration::from_secs(3_600));
        for (case, fleet, status, kept, now, expected) in [
            ("connected", Some("edge"), connected("True", left), hour, "2027-11-29T13:00:00Z", false),
            ("just left", Some("edge"), connected("False", left), hour, "2026-11-29T13:59:59Z", false),
            ("left", Some("edge"), connected("False", left), hour, "2026-11-29T14:00:00Z", true),
            ("its replica is gone", Some("edge"), connected("Unknown", left), hour, "2026-11-29T14:00:00Z", true),
            (
                "kept for ever",
                Some("edge"),
                connected("False", left),
                RetentionPeriod::Always,
                "2036-11-29T14:00:00Z",
                false,
            ),
            ("never claimed", None, json!({}), hour, "2026-11-29T12:10:00Z", true),
            ("never claimed, new", None, json!({}), hour, "2026-11-29T12:09:59Z", false),
            ("no fleet", None, connected("False", left), RetentionPeriod::Always, "2026-11-29T13:10:00Z", true),
            ("no fleet, just left", None, connected("False", left), hour, "2026-11-29T13:09:59Z", false),
            ("a clock behind", Some("edge"), connected("False", left), hour, "2026-11-29T12:30:00Z", false),
        ] {
            let agents = AgentCache::with_agents([agent("telemetry", fleet, &status)]).all();
            assert_eq!(is_expired(&agents[0], |_| kept, at(now)), expected, "{case}");
            let mut decided = agent("telemetry", fleet, &status);
            decided["spec"]["access"] = json!("Denied");
            let agents = AgentCache::with_agents([decided]).all();
            assert!(!is_expired(&agents[0], |_| kept, at(now)), "{case}, and a person has decided about it");
        }
    }

    #[test]
    fn brief_connection_shortens_retention_near_the_object_limit() {
        for (case, status, left, expected) in [
            ("it polled for a moment", "False", "2026-11-29T12:05:00Z", RetentionPeriod::For(BRIEF_STAY_RETENTION)),
            ("it stayed", "False", "2026-11-29T12:10:00Z", RetentionPeriod::Always),
            ("it is there", "True", "2026-11-29T12:00:01Z", RetentionPeriod::Always),
        ] {
            let agents = AgentCache::with_agents([agent("telemetry", Some("edge"), &connected(status, left))]).all();
            assert_eq!(shortened_near_limit(&agents[0], RetentionPeriod::Always), expected, "{case}");
            let shorter = RetentionPeriod::For(Duration::from_secs(5));
            assert_eq!(shortened_near_limit(&agents[0], shorter), shorter, "{case}");
        }
    }

    #[test]
    fn unapproved_agent_is_kept_for_10_minutes_after_disconnecting() {
        let left = "2026-11-29T13:00:00Z";
        let mut status = connected("False", left);
        let conditions = status["conditions"].as_array_mut().expect("a list");
        conditions.push(json!({"type": "Accepted", "status": "False", "reason": "PendingApproval", "message": "",
            "lastTransitionTime": left}));
        let agents = AgentCache::with_agents([agent("telemetry", Some("edge"), &status)]).all();
        for (now, expected) in [("2026-11-29T13:09:59Z", false), ("2026-11-29T13:10:00Z", true)] {
            assert_eq!(is_expired(&agents[0], |_| RetentionPeriod::Always, at(now)), expected, "{now}");
        }
    }

    #[test]
    fn object_with_lower_epoch_is_surplus_unless_spec_access_is_set() {
        let claimed = |epoch: i64| {
            json!({"connection": {"transport": "WebSocket", "method": "Anonymous", "remoteAddress": "10.0.0.9:1",
                "identity": "anonymous", "replica": "replica-0", "incarnation": "1111111111", "epoch": epoch, "since": MADE}})
        };
        for (case, there, here, decided, expected) in [
            ("moved here", claimed(3), claimed(4), None, &["there"][..]),
            ("not yet claimed here", claimed(3), json!({}), None, &["here"][..]),
            ("a tie", claimed(3), claimed(3), None, &["there"][..]),
            ("moved here, and denied there", claimed(3), claimed(4), Some(0), &["here"][..]),
            ("moved here, and denied where it never was", json!({}), claimed(4), Some(0), &[][..]),
            ("moved here, and denied here", claimed(3), claimed(4), Some(1), &["there"][..]),
        ] {
            let mut objects = [agent("there", None, &there), agent("here", None, &here)];
            if let Some(decided) = decided {
                let decided: usize = decided;
                objects[decided]["spec"]["access"] = json!("Denied");
            }
            let found = surplus_objects(&AgentCache::with_agents(objects).all());
            let found: Vec<&str> = found.iter().map(|object| &*object.namespace).collect();
            assert_eq!(found, expected, "{case}");
        }
        assert_eq!(surplus_objects(&AgentCache::with_agents([agent("here", None, &claimed(1))]).all()), []);
    }
}
