use serde_json::json;

use super::*;
use crate::fixtures::{SINCE, facts, member, with};

const MOVED: &str = "2026-11-29T12:05:00Z";

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

/// Returns an agent whose process has started at this time, as a replica sees it that has served it since `since`.
fn served(since: &str, started_at: Option<&str>) -> AgentFacts {
    let mut agent = AgentFacts::clone(&facts([member(1)])[0]);
    let since = time(since);
    agent.session = Some(SessionFacts { since, continued_from: None, heard_at: since, poll_interval: None });
    agent.revision = Some(RevisionFacts::assigned("77aa0e1944", "edge-uid", 2, since));
    agent.healthy = Some(ConditionFacts::next(None, AgentReason::ReportedHealthy, since));
    agent.config_applied = Some(ConditionFacts::next(None, AgentReason::Applied, since));
    agent.started_at = started_at.map(time);
    agent
}

fn closed(agent: AgentFacts) -> AgentFacts {
    AgentFacts { connected: Some(ConditionFacts::next(None, AgentReason::ConnectionClosed, time(MOVED))), ..agent }
}

#[test]
fn soak_continues_after_a_move_only_for_the_same_working_process() {
    let unhealthy = Some(ConditionFacts::next(None, AgentReason::ReportedUnhealthy, time(SINCE)));
    let other_revision = Some(RevisionFacts::assigned("3f9a1c2b07", "edge-uid", 1, time(SINCE)));
    let before = served(SINCE, Some(SINCE));
    for (case, earlier, started_at, soaks_since, restarts) in [
        ("the same process", closed(before.clone()), Some(SINCE), SINCE, 0),
        ("a new process", closed(before.clone()), Some(MOVED), MOVED, 1),
        ("no start time, and its replica has failed", served(SINCE, None), None, SINCE, 0),
        ("no start time, and it has closed its connection", closed(served(SINCE, None)), None, MOVED, 0),
        ("it was unhealthy", AgentFacts { healthy: unhealthy, ..before.clone() }, Some(SINCE), MOVED, 0),
        ("it had another revision", AgentFacts { revision: other_revision, ..before }, Some(SINCE), MOVED, 0),
    ] {
        let mut agent = served(MOVED, started_at);
        agent.continue_from(&earlier);
        let revision = agent.revision.unwrap();
        let conditions = [agent.healthy, agent.config_applied].map(|condition| condition.unwrap().since);
        let times =
            [revision.undisturbed_since, agent.session.unwrap().connected_since(), conditions[0], conditions[1]];
        assert_eq!((times, revision.restarts), ([time(soaks_since); 4], restarts), "{case}");
    }
}

#[test]
fn facts_arrive_unchanged() {
    let mut object = with(member(1), 2, "False", "ConfigFailed");
    object["status"]["conditions"][0] = json!({"type": "PackagesInstalled", "status": "False", "reason": "Downloading",
        "message": "", "lastTransitionTime": SINCE});
    object["status"]["attributes"] = json!({"identifying": {"a": "\"b\""}, "nonIdentifying": {"host.name": "wéb"}});
    object["status"]["connectionSettings"] = json!({"offered": "ab".repeat(32), "withheld": "why"});
    object["status"]["remoteConfig"] = json!({"failed": {"hash": "aa", "error": "no", "at": SINCE}});
    let sent = AgentFacts { session: served(SINCE, None).session, ..AgentFacts::clone(&facts([object])[0]) };
    assert_eq!(serde_json::from_str::<AgentFacts>(&serde_json::to_string(&sent).unwrap()).unwrap(), sent);
}

#[test]
fn facts_of_a_newer_version_are_readable() {
    let mut sent = json!(served(SINCE, None));
    sent["newField"] = json!(1);
    sent["healthy"]["reason"] = json!("NewReason");
    let healthy = serde_json::from_value::<AgentFacts>(sent).unwrap().healthy.unwrap();
    assert_eq!((healthy.status, healthy.reason), (ConditionStatus::True, None));
}

#[test]
fn object_for_the_plugin_shows_what_the_table_knows() {
    let mut object = with(member(1), 2, "False", "ConfigFailed");
    object["status"]["conditions"][2]["message"] = json!("no such exporter");
    object["status"]["attributes"] = json!({"nonIdentifying": {"host.name": "web"}});
    let known = AgentFacts::clone(&facts([object])[0]);
    let shown = |is_unknown| {
        let status = TableEntry { facts: known.clone(), is_unknown }.to_object().status.unwrap();
        AgentFacts::from_status(known.uid, &known.namespace, known.joined, &status)
    };
    assert!(known.refuses() && known.is_connected());
    assert_eq!(shown(false), known);
    assert!(!shown(true).is_connected());
}

#[test]
fn object_keeps_the_start_of_the_soak() {
    let assigned = RevisionFacts::assigned("3f9a1c2b07", "edge-uid", 1, time(SINCE));
    for revision in [assigned.clone(), RevisionFacts { undisturbed_since: time(MOVED), ..assigned }] {
        let known = AgentFacts { revision: Some(revision), ..served(SINCE, None) };
        let status = TableEntry { facts: known.clone(), is_unknown: false }.to_object().status.unwrap();
        let read = AgentFacts::from_status(known.uid, &known.namespace, known.joined, &status);
        assert_eq!(read.revision, known.revision);
    }
}
