use std::sync::Arc;

use opamp_operator_api::{agent::AgentSpec, condition::find, enrollment::Enrollment};
use opamp_operator_core::{
    fixtures::fleet,
    fleets::{AnonymousNamespaces, Policy, fleet::FleetEntry},
    revisions::revision::SecretContent,
};
use serde_json::json;

use super::*;

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn status(connected: &str, fleet: Option<&str>) -> AgentStatus {
    let condition = |type_: &str, status: &str, reason: &str| {
        json!({"type": type_, "status": status, "reason": reason, "message": "",
            "lastTransitionTime": "2026-11-29T12:00:00Z"})
    };
    let (matched, why) = if fleet.is_some() { ("True", "FleetSelects") } else { ("False", "NoFleetSelects") };
    let reason = if connected == "True" { "SessionOpen" } else { "ConnectionClosed" };
    serde_json::from_value(json!({
        "fleet": fleet,
        "connection": {"transport": "WebSocket", "replica": "replica-0", "incarnation": "1111111111", "epoch": 1,
            "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous", "remoteAddress": "::1"},
        "attributes": {"identifying": {"service.name": "otelcol"}},
        "capabilities": ["AcceptsRemoteConfig"],
        "conditions": [condition("Matched", matched, why), condition("Connected", connected, reason)],
    }))
    .expect("a status")
}

fn snapshot(fleets: &[(&str, &str)]) -> FleetSnapshot {
    let fleets =
        fleets.iter().map(|(namespace, name)| Arc::new(FleetEntry { uid: "uid".into(), ..fleet(namespace, name) }));
    let policy = Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Withheld, ..Policy::default() };
    FleetSnapshot::new(fleets.collect(), policy, 1)
}

/// Returns the object of an agent in `telemetry`.
fn agent(status: &AgentStatus, access: Option<Access>) -> Agent {
    let mut agent = Agent::new("agent", AgentSpec { access, ..AgentSpec::default() });
    agent.metadata.namespace = Some("telemetry".into());
    agent.metadata.generation = Some(status.observed_generation);
    agent.status = Some(status.clone());
    agent
}

fn after(agent: &Agent, gone: &BTreeSet<HolderIdentity>, snapshot: &FleetSnapshot) -> Option<AgentStatus> {
    status_of_disconnected(InstanceUid::generate(), agent, gone, snapshot, NOW)
}

#[test]
fn access_changes_update_conditions_of_disconnected_agents() {
    let manual = {
        let fleets = snapshot(&[("telemetry", "edge")])
            .iter()
            .map(|fleet| {
                let enrollment = Enrollment { approval: Approval::Manual, ..fleet.enrollment.clone() };
                Arc::new(FleetEntry { enrollment, ..(**fleet).clone() })
            })
            .collect();
        let policy =
            Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Withheld, ..Policy::default() };
        FleetSnapshot::new(fleets, policy, 1)
    };
    let automatic = snapshot(&[("telemetry", "edge")]);
    let reason = |status: &AgentStatus, kind| find(&status.conditions, kind).map(|it| it.reason.clone());
    let mut previous = status("False", Some("edge"));
    for (case, access, snapshot, fleet, [accepted, matched, applied]) in [
        ("denied", Some(Access::Denied), &automatic, None, ["Denied", "NoFleetSelects", "NotMatched"]),
        ("revoked", Some(Access::Revoked), &automatic, None, ["Revoked", "NoFleetSelects", "NotMatched"]),
        ("may return", None, &automatic, Some("edge"), ["Admitted", "FleetSelects", "NoRevision"]),
        ("needs approval", None, &manual, Some("edge"), ["PendingApproval", "FleetSelects", "NotAccepted"]),
        ("approved", Some(Access::Approved), &manual, Some("edge"), ["Admitted", "FleetSelects", "NoRevision"]),
        ("approved and denied", Some(Access::Denied), &manual, None, ["Denied", "NoFleetSelects", "NotMatched"]),
    ] {
        previous = after(&agent(&previous, access), &BTreeSet::new(), snapshot).expect("a status");
        assert_eq!(previous.fleet.as_deref(), fleet, "{case}");
        let shown = [ConditionType::Accepted, ConditionType::Matched, ConditionType::ConfigApplied]
            .map(|kind| reason(&previous, kind).unwrap_or_default());
        assert_eq!(shown, [accepted, matched, applied], "{case}");
    }
}

#[test]
fn leader_sets_observed_generation_of_disconnected_agents() {
    let gone = BTreeSet::from([HolderIdentity::parse("replica-0_1111111111").expect("a holder")]);
    for connected in ["True", "False"] {
        let mut previous = status(connected, Some("edge"));
        previous.observed_generation = 1;
        let mut revoked = agent(&previous, Some(Access::Revoked));
        revoked.metadata.generation = Some(2);
        let after = after(&revoked, &gone, &snapshot(&[])).expect("a status");
        let accepted = find(&after.conditions, ConditionType::Accepted).expect("a condition");
        assert_eq!((after.observed_generation, accepted.observed_generation), (2, Some(2)), "{connected}");
    }
}

/// Returns the fleet and the conditions in the new status, or `None` if the leader writes no status.
fn planned(previous: &AgentStatus, gone: &[&str], fleets: &[(&str, &str)]) -> Option<(Option<String>, Vec<String>)> {
    let gone = gone.iter().filter_map(|identity| HolderIdentity::parse(identity)).collect();
    let after = after(&agent(previous, None), &gone, &snapshot(fleets))?;
    let shown = after.conditions.iter().filter(|it| ["Matched", "Connected"].contains(&it.type_.as_str()));
    Some((after.fleet, shown.map(|it| format!("{}={}", it.type_, it.status)).collect()))
}

#[test]
fn leader_writes_status_only_for_agents_without_a_live_replica() {
    let (here, gone) = ([("telemetry", "edge")], ["replica-0_1111111111"]);
    let (connected, left) = (status("True", Some("edge")), status("False", Some("edge")));
    let expected = |fleet: Option<&str>, matched: &str, connected: &str| {
        Some((fleet.map(str::to_owned), vec![format!("Matched={matched}"), format!("Connected={connected}")]))
    };
    assert_eq!(planned(&connected, &[], &here), None, "its replica is alive");
    assert_eq!(planned(&connected, &["replica-0_2222222222"], &here), None, "another incarnation is gone");
    assert_eq!(planned(&connected, &gone, &here), expected(Some("edge"), "True", "Unknown"), "its replica is gone");
    assert_eq!(planned(&connected, &gone, &[]), expected(None, "False", "Unknown"), "its fleet is also gone");
    for (case, previous, fleets, fleet, matched) in [
        ("the same fleet", &left, &here[..], Some("edge"), "True"),
        ("its fleet is gone", &left, &[], None, "False"),
        ("a fleet elsewhere", &left, &[("shop", "edge")], None, "False"),
        ("the fleet is back", &status("False", None), &here, Some("edge"), "True"),
        ("another fleet", &left, &[("telemetry", "core")], Some("core"), "True"),
    ] {
        assert_eq!(planned(previous, &[], fleets), expected(fleet, matched, "False"), "{case}");
    }
}

#[test]
fn status_drops_effective_config_secret_that_the_fleet_does_not_store() {
    let mut previous = status("False", Some("edge"));
    let config = json!({"hash": "aa", "size": 5, "secretRef": {"name": "opamp-effective-1"}});
    previous.effective_config = serde_json::from_value(config).expect("a configuration");
    for (case, fleet, detail, expected) in [
        ("as before", "edge", EffectiveConfigDetail::Stored, true),
        ("the hash alone is wanted", "edge", EffectiveConfigDetail::Hash, false),
        ("another fleet", "core", EffectiveConfigDetail::Stored, false),
    ] {
        let fleets = snapshot(&[("telemetry", fleet)]);
        let fleets = fleets.iter().map(|fleet| Arc::new(FleetEntry { effective_config: detail, ..(**fleet).clone() }));
        let policy =
            Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Withheld, ..Policy::default() };
        let snapshot = FleetSnapshot::new(fleets.collect(), policy, 1);
        let after = after(&agent(&previous, None), &BTreeSet::new(), &snapshot).expect("a status");
        let config = after.effective_config.expect("a configuration");
        assert_eq!(config.secret_ref.is_some(), expected, "{case}");
    }
    let lost = after(&agent(&previous, None), &BTreeSet::new(), &snapshot(&[]));
    let config = lost.and_then(|status| status.effective_config).expect("a configuration");
    assert_eq!((config.hash.as_str(), config.secret_ref), ("aa", None), "no fleet");
}

#[test]
fn leader_keeps_unchanged_status_of_disconnected_agents() {
    let previous = status("False", Some("edge"));
    let here = snapshot(&[("telemetry", "edge")]);
    assert_eq!(after(&agent(&previous, None), &BTreeSet::new(), &here), Some(previous));
    let mut later = status("False", Some("edge"));
    later.connection.as_mut().expect("a connection").identity = "future:telemetry/edge".into();
    let after = after(&agent(&later, None), &BTreeSet::new(), &here);
    assert_eq!(after, Some(later), "an identity of a later version");
}
