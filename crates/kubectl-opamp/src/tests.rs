//! Tests what the commands print and decide, without a cluster.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::{CommandFactory as _, Parser as _};
use opamp_operator_api::{
    agent::{Access, Agent},
    agent_fleet::AgentFleet,
};
use opamp_operator_core::revisions::revision::Revision;
use serde_json::{Value, from_value, json};

use super::*;
use crate::{
    listing::{Listing, Undecodable},
    status::{FleetHealth, FleetSummary},
};

const UID: &str = "01900000-0000-7000-8000-000000000007";

fn not_ready(reason: &str) -> Value {
    json!([{"type": "Ready", "status": "False", "reason": reason, "message": "why", "lastTransitionTime": "2027-01-01T00:00:00Z"}])
}

pub(crate) fn fleet(reason: &str) -> AgentFleet {
    let windows = json!({"matchExpressions": [{"key": "os.type", "operator": "In", "values": ["windows"]}]});
    let fleet = json!({
        "metadata": {"name": "edge", "namespace": "shops", "generation": 2},
        "spec": {
            "selector": {"matchAttributes": {"service.name": "otelcol", "os.type": "linux", "site": "${env:A}"}},
            "remoteConfigs": [{"name": "base"}, {"name": "events", "selector": windows}],
        },
        "status": {"observedGeneration": 2, "conditions": not_ready(reason)},
    });
    from_value(fleet).unwrap()
}

fn agent() -> Agent {
    let attributes = json!({"nonIdentifying": {"host.name": "host-7", "os.type": "linux"}});
    let status = json!({"fleet": "edge", "attributes": attributes, "conditions": not_ready("ConfigFailed")});
    from_value(json!({"metadata": {"name": UID, "namespace": "shops"}, "spec": {}, "status": status})).unwrap()
}

fn whole<K>(objects: impl Into<Vec<K>>) -> Listing<K> {
    Listing { objects: objects.into(), skipped: Vec::new() }
}

pub(crate) fn assert_contains(text: &impl ToString, parts: &[&str]) {
    let text = text.to_string();
    parts.iter().for_each(|part| assert!(text.contains(part), "{part:?} is not in:\n{text}"));
}

#[test]
fn flags_do_not_conflict() {
    PluginArguments::command().debug_assert();
}

#[test]
fn running_rollout_is_not_a_fault() {
    for (reason, generation, expected) in [
        ("Completed", 2, FleetHealth::Ready),
        ("Completed", 3, FleetHealth::InProgress),
        ("RollingOut", 2, FleetHealth::InProgress),
        ("Paused", 2, FleetHealth::InProgress),
        ("Frozen", 2, FleetHealth::InProgress),
        ("RolledBack", 2, FleetHealth::Faulty),
        ("RemoteConfigNotReady", 2, FleetHealth::Faulty),
        ("FromANewerOperator", 2, FleetHealth::Faulty),
    ] {
        let mut fleet = fleet(reason);
        fleet.metadata.generation = Some(generation);
        assert_eq!(FleetSummary::of(&fleet).health, expected, "{reason}, generation {generation}");
    }
}

#[test]
fn status_shows_the_problem_and_the_next_step() {
    let unmatched = format!("1 agent without a fleet: kubectl opamp explain agent {UID} -n shops");
    let page = status::render(&whole([fleet("FileNameClash")]), &whole([agent()]));
    assert_contains(&page, &["shops       edge    FileNameClash", "\n  why\n  Next: Rename", &unmatched]);
}

#[test]
fn status_shows_that_agents_of_a_ready_fleet_lose_data() {
    let mut fleet = fleet("Completed");
    fleet.status.as_mut().unwrap().agents.get_or_insert_default().losing_data = Some(3);
    let page = status::render(&whole([fleet]), &whole([]));
    assert_contains(&page, &["  3 losing data: kubectl get agents -n shops -l opamp.dev/fleet=edge -o wide"]);
}

#[test]
fn status_shows_an_error_and_its_remedy_only_once() {
    let mut fleet = fleet("RolledBack");
    let status = fleet.status.as_mut().unwrap();
    status.conditions[0].message =
        "no port; it failed on a. Retry: kubectl annotate --overwrite opamp.dev/rollout".into();
    status.failures = from_value(json!([{"agent": "a", "reason": "ConfigFailed", "message": "no port"}])).unwrap();
    assert_contains(
        &status::render(&whole([fleet]), &whole([])),
        &["  it failed on a\n  Failed: a: no port\n", "rollout retry edge"],
    );
}

#[test]
fn explain_names_the_requirement_that_an_agent_does_not_meet() {
    let mut other = fleet("Completed");
    other.metadata.name = Some("core".into());
    let expected = [
        "not shops/core: it needs service.name=otelcol, the agent reports no value",
        "Config      base\n",
        "not events: it needs os.type In windows, the agent reports linux",
        "kubectl opamp diff agent",
    ];
    assert_contains(&explain::render(&agent(), &[other, fleet("Completed")]), &expected);
}

#[test]
fn explain_shows_the_failure_that_an_agent_has_recovered_from() {
    let mut fleet = fleet("RolledBack");
    let failure = json!({"agent": UID, "reason": "ConfigFailed", "message": "no port"});
    let status = json!({"updateRevision": "77aa0e1944", "rollout": {"phase": "RolledBack"}, "failures": [failure]});
    fleet.status = Some(from_value(status).unwrap());
    let expected = "no port (with revision 77aa0e1944, which was rolled back)";
    assert_contains(&explain::render(&agent(), &[fleet]), &[expected]);
}

#[test]
fn approve_does_not_reverse_a_refusal() {
    for (access, is_allowed) in [(None, true), (Some(Access::Denied), false), (Some(Access::Revoked), false)] {
        let mut agent = agent();
        agent.spec.access = access;
        assert_eq!(approve::approval(&agent).is_ok(), is_allowed, "{access:?}");
    }
}

fn revision(template: &str, secret: &str) -> Revision {
    let file =
        |name, origin, body| json!({"name": name, "contentType": "", "origin": origin, "body": STANDARD.encode(body)});
    let entry = json!({
        "name": "base", "template": "Jinja", "format": "OpenTelemetryCollector",
        "files": [file("a", "Inline", template), file("b", "Secret", secret)],
        "values": {"token": {"origin": "Secret", "text": secret}},
    });
    Revision { entries: vec![from_value(entry).unwrap()], ..Revision::default() }
}

#[test]
fn diff_renders_templates_only_for_an_agent() {
    let (old, new) = (revision("a: 1\n", "same"), revision("a: {{ agent.attributes['host.name'] }}\n", "same"));
    assert_contains(&diff::render(&old, &new, None).unwrap(), &["/base/a\n", "-a: 1\n+a: {{ agent"]);
    let expected =
        format!("--- {}/a\n+++ {}/a\n@@ -1 +1 @@\n-a: 1\n+a: host-7\n", old.hash().short(), new.hash().short());
    assert_eq!(diff::render(&old, &new, Some(&agent())).unwrap().to_string(), expected);
}

#[test]
fn diff_shows_that_a_secret_has_changed_but_not_its_content() {
    let [old, new] = ["canary-1", "canary-2"].map(|secret| revision("a: {{ values.token | upper }}\n", secret));
    for agent in [None, Some(agent())] {
        let text = diff::render(&old, &new, agent.as_ref()).unwrap().to_string();
        assert_contains(&text, &["-[redacted]\n+[redacted, changed]\n"]);
        assert!(!text.to_lowercase().contains("canary") && !text.contains(&STANDARD.encode("canary")), "{text}");
    }
}

fn enroll_arguments(flags: &str) -> enroll::EnrollArguments {
    let words = ["kubectl-opamp", "enroll", "edge"].into_iter().chain(flags.split_whitespace());
    let PluginCommand::Enroll(arguments) = PluginArguments::parse_from(words).command else { panic!("{flags}") };
    arguments
}

fn enrolled_config(flags: &str) -> Value {
    enroll::supervisor_config(&fleet("Completed"), &enroll_arguments(flags)).unwrap()
}

fn enrolled_manifests(flags: &str) -> String {
    json!(enroll::manifests(&fleet("Completed"), &json!({}), &enroll_arguments(flags)).unwrap()).to_string()
}

#[test]
fn each_enrolled_supervisor_accepts_restarts_and_gets_only_its_own_keys() {
    for (flags, present, absent) in [
        ("", "./state", "token_file reports_remote_config validate_config passthrough_logs _timeout policy"),
        ("--package-key /a.pub", r#""policy":{"package_keys":["/a.pub"]}"#, "token_file"),
        ("--executable /bin/otelcol", r#""executable":"/bin/otelcol""#, "otelcol-contrib"),
        ("-o daemonset", r#""token_file":"/etc/opamp/token""#, "Authorization validate_config"),
        ("--supervisor official", r#""reports_remote_config":true"#, "token_file /etc/opamp/token"),
        ("--supervisor official -o daemonset", "Bearer ${file:/etc/opamp/token}", "token_file"),
    ] {
        let text = enrolled_config(flags).to_string();
        assert_contains(&text, &[present, r#""accepts_restart_command":true"#]);
        absent.split(' ').for_each(|key| assert!(!text.contains(key), "{flags}: {key} is in {text}"));
    }
}

#[test]
fn enroll_refuses_a_flag_without_effect() {
    for (flags, refused) in [
        ("--supervisor-image a", "--supervisor-image"),
        ("-o daemonset --expires-in 1h", "--expires-in"),
        ("-o daemonset --package-key a.pub", "--package-key"),
        ("--supervisor official --package-key a.pub", "--package-key"),
    ] {
        assert_contains(&enroll_arguments(flags).check().unwrap_err(), &[&format!("remove {refused}")]);
    }
}

#[test]
fn daemon_set_copies_and_runs_the_chosen_supervisor() {
    let own_image = format!("localhost/opamp-operator:{}", env!("CARGO_PKG_VERSION"));
    for (flags, image, program) in [
        ("", own_image.as_str(), "/supervisor/opamp-supervisor"),
        ("--supervisor-image example.com/a:1", "example.com/a:1", "/supervisor/opamp-supervisor"),
        ("--supervisor official", "opentelemetry-collector-opampsupervisor:", "/supervisor/opampsupervisor"),
    ] {
        assert_contains(&enrolled_manifests(flags), &[image, program]);
    }
}

#[test]
fn enrolled_collector_reports_the_selected_attributes_except_detected_ones() {
    let expected = json!({"identifying_attributes": {"service.name": "otelcol"}, "non_identifying_attributes": {"site": "$${env:A}"}});
    assert_eq!(enrolled_config("")["agent"]["description"], expected);
}

#[test]
fn daemon_set_refers_to_no_object_of_the_quick_start() {
    let text = enrolled_manifests("-o daemonset");
    assert_contains(&text, &[r#""serviceAccountName":"edge-collector""#, r#""configMap":{"name":"edge-collector"}"#]);
    for leftover in [r#""telemetry""#, r#""configMap":{"name":"supervisor"}"#, "readinessProbe"] {
        assert!(!text.contains(leftover), "{leftover}");
    }
}

#[test]
fn status_shows_an_undecodable_fleet_as_a_fault() {
    let mut fleets = whole([fleet("Completed")]);
    assert!(!status::has_fault(&fleets));
    fleets.skipped.push(Undecodable { name: "broken".into(), ..Undecodable::default() });
    assert!(status::has_fault(&fleets));
    assert_contains(&status::render(&fleets, &whole([])), &["broken", "cannot be decoded"]);
}
