use super::*;

fn declarations() -> Vec<ReasonDeclaration> {
    let fleet = FleetReason::ALL.iter().map(|reason| reason.declaration());
    let remote_config = RemoteConfigReason::ALL.iter().map(|reason| reason.declaration());
    let agent = AgentReason::ALL.iter().map(|reason| reason.declaration());
    let settings = ConnectionSettingsReason::ALL.iter().map(|reason| reason.declaration());
    fleet.chain(remote_config).chain(settings).chain(agent).collect()
}

#[test]
fn every_condition_reason_has_a_meaning_that_ends_in_a_full_stop() {
    for ReasonDeclaration { name: word, meaning, remedy } in declarations() {
        assert!(word.len() <= 128, "{word}: events refuse longer reasons");
        assert!(meaning.ends_with('.'), "{word}: {meaning}");
        assert!(remedy.is_empty() || remedy.ends_with('.'), "{word}: {remedy}");
    }
}

#[test]
fn every_reason_that_prevents_readiness_has_a_remedy() {
    let fleet = FleetReason::ALL.iter().map(|reason| (reason.readiness(), reason.declaration()));
    let remote_config = RemoteConfigReason::ALL.iter().map(|reason| (reason.readiness(), reason.declaration()));
    for (readiness, declaration) in fleet.chain(remote_config) {
        assert_eq!(declaration.remedy.is_empty(), readiness == ResourceReadiness::Ready, "{}", declaration.name);
    }
}

fn summary(findings: &[DesiredCondition]) -> Vec<(&str, &str, &str)> {
    findings.iter().map(|f| (f.condition.as_str(), f.status.as_str(), f.reason)).collect()
}

#[test]
fn sets_reconciling_and_stalled_only_with_a_matching_reason() {
    use FleetReason::{AgentsUnknown, Completed, FileNameClash, Paused, RemoteConfigNotFound};
    for (case, reasons, expected) in [
        ("nothing known", vec![], vec![]),
        ("no fault", vec![Completed], vec![("Ready", "True", "Completed")]),
        (
            "the author must act",
            vec![FileNameClash],
            vec![("Ready", "False", "FileNameClash"), ("Stalled", "True", "FileNameClash")],
        ),
        (
            "it may still come",
            vec![Completed, RemoteConfigNotFound],
            vec![("Ready", "False", "RemoteConfigNotFound"), ("Reconciling", "True", "RemoteConfigNotFound")],
        ),
        ("a user must act", vec![Paused], vec![("Ready", "False", "Paused")]),
        ("news is missing", vec![Completed, AgentsUnknown], vec![("Ready", "Unknown", "AgentsUnknown")]),
        ("a fault is known", vec![AgentsUnknown, Paused], vec![("Ready", "False", "Paused")]),
        (
            "both",
            vec![FileNameClash, RemoteConfigNotFound],
            vec![
                ("Ready", "False", "FileNameClash"),
                ("Reconciling", "True", "RemoteConfigNotFound"),
                ("Stalled", "True", "FileNameClash"),
            ],
        ),
    ] {
        let reasons: Vec<_> = reasons.into_iter().map(|reason| (reason, String::new())).collect();
        assert_eq!(summary(&readiness_conditions(&reasons)), expected, "{case}");
    }
}

#[test]
fn agent_is_ready_unless_another_condition_prevents_it() {
    use AgentReason::{
        Applied, Applying, FleetSelects, HealthUnsupported, NoFleetSelects, NoRevision, NotMatched, ReplicaGone,
        ReportedUnhealthy, SessionOpen, Unsupported,
    };
    for (case, reasons, verdict, reason) in [
        ("no fault", vec![FleetSelects, SessionOpen, Applied], ConditionStatus::True, "AsDesired"),
        ("cannot tell its health", vec![SessionOpen, HealthUnsupported, Applied], ConditionStatus::True, "AsDesired"),
        ("does not take the files of its fleet", vec![SessionOpen, Unsupported], ConditionStatus::False, "Unsupported"),
        ("its replica is gone", vec![FleetSelects, ReplicaGone, Applied], ConditionStatus::Unknown, "ReplicaGone"),
        ("the first obstacle counts", vec![ReportedUnhealthy, Applying], ConditionStatus::False, "ReportedUnhealthy"),
        ("no fleet", vec![NoFleetSelects, SessionOpen, NotMatched], ConditionStatus::False, "NoFleetSelects"),
        ("no revision", vec![FleetSelects, SessionOpen, NoRevision], ConditionStatus::Unknown, "NoRevision"),
    ] {
        let findings: Vec<_> = reasons.into_iter().map(|reason| (reason, "why".to_owned())).collect();
        let ready = agent_ready(&findings);
        assert_eq!((ready.condition, ready.status, ready.reason), (ConditionType::Ready, verdict, reason), "{case}");
    }
}
