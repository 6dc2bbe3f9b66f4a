//! Tests of the local policy, with a machine in a temporary directory.

use std::{fs, os::unix::fs::symlink};

use super::*;

/// Checks a file, in which `ROOT` is the machine. Its policy allows `logs`, which has links and the storage in it.
fn confine(file: &str) -> Result<Value, String> {
    let root = tempfile::tempdir().unwrap();
    let (logs, storage) = (root.path().join("logs"), root.path().join("logs/own/storage"));
    fs::create_dir_all(&storage).unwrap();
    fs::create_dir_all(logs.join("app")).unwrap();
    fs::write(logs.join("token"), "a${file:/etc/shadow}\n").unwrap();
    fs::write(logs.join("path"), "/etc/shadow").unwrap();
    symlink("/etc", logs.join("link")).unwrap();
    symlink("/etc", logs.join("app/[1]")).unwrap();
    symlink("/etc", logs.join("app/link")).unwrap();
    symlink("/etc/absent", logs.join("dangling")).unwrap();
    let kinds = [("receivers", vec!["filelog".into(), "otlp".into()]), ("extensions", vec!["health_check".into()])];
    let policy = Policy {
        components: Some(kinds.into_iter().map(|(kind, names)| (kind.into(), names)).collect()),
        directories: Some(vec![logs]),
        environment: Some(vec!["SECRET".into(), "UNSET".into()]),
    };
    let variable = |name: &str| (name == "SECRET").then(|| "/etc/s3cret".into());
    let root = root.path().to_str().unwrap();
    let mut file = crate::yaml::read(&file.replace("ROOT", root)).unwrap();
    let result = policy.confine(&mut file, &Machine { variable: &variable, storage: &storage });
    result.map(|()| file).map_err(|violation| violation.rule.to_string().replace(root, "ROOT"))
}

fn check(file: &str) -> Result<(), String> {
    confine(file).map(drop)
}

fn check_setting(setting: &str) -> Result<(), String> {
    check(&format!("receivers:\n  filelog:\n    {setting}"))
}

#[test]
fn only_listed_components_are_allowed() {
    assert_eq!(check("receivers: {otlp/second: , filelog: }\nexporters:"), Ok(()));
    for (file, expected) in [
        ("receivers: {journald/otlp: }", "the type journald is not in policy.components.receivers"),
        ("exporters: {otlp: }", "the type otlp is not in policy.components.exporters"),
        ("x: &x {journald: }\nreceivers: {<<: *x}", "the type journald is not in policy.components.receivers"),
        ("service: {telemetry: {logs: {processors: [{batch: }]}}}", "own telemetry can leave without an exporter"),
        ("service: {telemetry: {metrics: {readers: [{periodic: }]}}}", "own telemetry can leave without an exporter"),
        ("receivers::journald: {}", "a key with :: cannot be checked"),
        ("receivers: ${file:ROOT/logs/a/b}", "a section that is not a map cannot be checked"),
    ] {
        assert_eq!(check(file), Err(expected.into()), "{file}");
    }
}

#[test]
fn paths_in_listed_directories_and_parts_of_urls_are_allowed() {
    for setting in [
        "include: [ROOT/logs/app/**/*.log, 'ROOT/logs/app/*.{log,txt}']",
        "exclude: [/etc/*]",
        "scrapers: {filesystem: {exclude_mount_points: {mount_points: [/dev/*]}}}",
        "token: ${file:ROOT/logs/token}",
        "endpoint: https://example.com/etc/passwd",
        "traces_url_path: /v1/traces",
        "separator: /",
        "endpoint: ${env:UNSET:-localhost:4317}",
        "regex: '^$${file:/etc/passwd}'",
    ] {
        assert_eq!(check_setting(setting), Ok(()), "{setting}");
    }
    assert_eq!(check("extensions: {health_check: {path: /health}}"), Ok(()));
    assert_eq!(check("service: {telemetry: {logs: {output_paths: [stderr]}}}"), Ok(()));
}

#[test]
fn no_spelling_of_a_path_leaves_the_listed_directories() {
    for setting in [
        "include: [/etc/shadow]",
        "include: /etc/shadow",
        "include: ['/e*/shadow']",
        "include: ['*/shadow']",
        "include: [relative.log]",
        "include: [ROOT/logs-of-others/a]",
        "include: [ROOT/logs/../secret]",
        "include: ['ROOT/logs/a/{.,x}{.,y}/{.,x}{.,y}/secret']",
        r"include: ['ROOT/logs/a/\.\./\.\./secret']",
        "include: [ROOT/logs/link/shadow]",
        "include: [ROOT/logs/own/storage/connection.pb]",
        "include: ['ROOT/logs/**/*']",
        "include: ['${env:UNSET:-/e}tc/shadow']",
        "include: ROOT/logs/a.log,/etc/shadow",
        "unknown: plain, /etc/shadow",
        "include: ${file:ROOT/logs/path}",
        "tls: {ca_file: /absent/ca.crt}",
        "unknown: /etc/shadow",
        "operators: [{type: file_input, include: ['e*/shadow']}]",
        "unknown: /e*/shadow",
        "unknown: //etc/shadow",
        "unknown: ../secret",
        "unknown: unix:///run/docker.sock",
        "unknown: file://ROOT/logs/a/%2e%2e/%2e%2e/secret",
        "unknown: file://ROOT/logs/%6cink/shadow",
        "unknown: file://ROOT/logs/own/%73torage/releases.pb",
        "output_paths: [ROOT/logs/dangling]",
        "output_paths: ['file://ROOT/logs/app/link?']",
        "output_paths: ['file://ROOT/logs/app/link#']",
        "token: '${file:ROOT/logs/app/[1]/passwd}'",
        "token: Bearer ${file:/etc/shadow}",
    ] {
        let error = check_setting(setting).unwrap_err();
        assert!(error.ends_with("is not inside policy.directories"), "{setting}: {error}");
    }
}

#[test]
fn url_is_no_path_inside_the_working_directory() {
    let allowed = [std::env::current_dir().unwrap()];
    for text in ["FILE:///etc/passwd", "file://localhost/etc/passwd"] {
        let path = paths::named_by(text, &["output_paths"]).unwrap();
        assert!(!paths::is_inside(path, &allowed, Path::new("/var/lib/storage")), "{text}");
    }
}

#[test]
fn references_cannot_hide_anything() {
    for (setting, expected) in [
        ("token: ${env:HOME}", "the variable HOME is not in policy.environment"),
        ("token: ${HOME}", "the variable HOME is not in policy.environment"),
        ("include: ${https://example.com/paths}", "the provider https hides"),
        ("include: '${yaml:[/etc/shadow]}'", "the provider yaml hides"),
        ("include: '${env:UNSET:-[/etc/shadow]}'", "a default with other characters"),
        ("include: '${${env:UNSET:-file}:/etc/shadow}'", "a reference inside a reference"),
        ("token: ${env:UNSET}$${env:UNSET}{file:/etc/shadow}", "a text with both a reference and $${"),
        ("token: $$${file:/etc/shadow}", "a text with both a reference and $${"),
        ("token: ${file:ROOT/logs/absent}", "the file ROOT/logs/absent cannot be read"),
        ("include: ['${env:SECRET}']", "the path ${env:SECRET} is not inside"),
    ] {
        let error = check_setting(setting).unwrap_err();
        assert!(error.starts_with(expected), "{setting}: {error}");
    }
}

#[test]
fn remote_file_cannot_redirect_a_local_exporter() {
    let policy = Policy { environment: Some(Vec::new()), ..Policy::default() };
    let remote = |id: &str| serde_json::json!({"exporters": {id: {"endpoint": "server"}}});
    let local = crate::yaml::read("exporters: {otlp: {key: s3cret}}").unwrap();
    assert_eq!(policy.check_overlap(&remote("otlp/2"), &local), Ok(()));
    assert_eq!(policy.check_overlap(&remote("otlp"), &local).unwrap_err().rule, BrokenRule::LocalComponent);
}

#[test]
fn content_of_an_allowed_file_reaches_the_collector_as_plain_text() {
    let confined = confine("a: Bearer ${file:ROOT/logs/token}\nb: ${env:UNSET:-5}").unwrap();
    assert_eq!(confined, serde_json::json!({"a": "Bearer a$${file:/etc/shadow}", "b": "${env:UNSET:-5}"}));
}

#[test]
fn work_of_the_check_is_bounded() {
    for (file, expected) in [
        (format!("? {}\n: a", "k".repeat(1_025)), "a key of more than 1,024 bytes"),
        (format!("paths: [{}]", "ROOT/logs/a,".repeat(1_001)), "more than 1,000 paths"),
        (format!("a: '{}'", "${env:SECRET}".repeat(100_000)), "more than 1 MiB from references"),
    ] {
        assert_eq!(check(&file), Err(format!("{expected} cannot be checked")));
    }
}
