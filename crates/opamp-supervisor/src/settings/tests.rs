//! Tests of the supervisor's file.

use super::*;

const SERVER: &str = "server:\n  endpoint: ws://127.0.0.1:4320/v1/opamp\n";

impl Settings {
    /// Returns settings with `sh` as the agent, and with more keys of `agent` and more sections.
    pub fn with(rest: &str) -> Self {
        Self::parse(&format!("{SERVER}agent:\n  executable: sh\n{rest}")).unwrap()
    }
}

#[test]
fn server_may_change_nothing_unless_the_file_says_so() {
    let names = Settings::with("").capabilities.names();
    assert!(!names.iter().any(|name| name.starts_with("Accepts")), "{names:?}");
    let opted_in = Settings::with("capabilities: {accepts_remote_config: true}").capabilities;
    assert!(opted_in.has(Capability::AcceptsRemoteConfig) && opted_in.has(Capability::ReportsRemoteConfig));
}

#[test]
fn wrong_file_names_the_key_and_its_line() {
    for (rest, expected) in [
        ("  exectuable: sh", "line 5: agent.exectuable: unknown key `exectuable`, expected one of `executable`"),
        ("  settle_time: 5", "line 5: agent.settle_time: expected a duration such as 30s"),
        ("  args:\n  - a\n  - [b]", "line 5: agent.args[1]: expected a text"),
        ("  reload: HUP", "line 5: agent.reload: unknown variant `HUP`, expected one of `Restart`, `SIGHUP`"),
        ("  ready: localhost", "line 5: agent.ready: it must be a URL"),
        ("  config_files: [/absent]", "line 5: agent.config_files: cannot read /absent"),
        ("  env:\n    A: ${file:/absent}", "line 6: agent.env.A: cannot read /absent"),
        ("capabilities:\n\n  reports_health: 1", "line 7: capabilities.reports_health: expected a boolean"),
        ("policy:\n  directories:", "line 6: policy.directories: it has no value; write []"),
        ("policy:\n  components:\n    receiver: []", "line 7: policy.components.receiver: unknown key"),
        ("policy:\n  package_keys: [/dev/null]", "line 6: policy.package_keys: /dev/null is not a public key"),
        ("  kind: Generic\npolicy: {directories: []}", "line 6: policy.directories: the supervisor cannot check"),
    ] {
        let error = Settings::parse(&format!("{SERVER}agent:\n  executable: sh\n{rest}")).err().unwrap().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    for (text, expected) in [
        ("", "line 1: server.endpoint: the endpoint must begin with ws://"),
        (SERVER, "line 1: agent.executable: it is required"),
        (&format!("{SERVER}agent: {{executable: ./absent}}"), "line 3: agent.executable: ./absent does not exist"),
    ] {
        let error = Settings::parse(text).err().unwrap().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn error_does_not_quote_a_secret() {
    for rest in [
        "  headers: Bearer s3cret",
        "  headers: {A: \"s3cret\\n\"}",
        "  headers: {A: s3cret",
        "  tls: {key_pem: s3cret}",
    ] {
        let error = Settings::parse(&format!("{SERVER}{rest}")).err().unwrap().to_string();
        assert!(error.contains("line 3") && !error.contains("s3cret"), "{error}");
    }
}

#[test]
fn file_of_the_official_supervisor_is_accepted() {
    let settings = Settings::with(
        "  validate_config: true\n  use_hup_config_reload: true\n  config_files: [$OPAMP_EXTENSION_CONFIG, $REMOTE_CONFIG]\n\
         healthcheck: {endpoint: 'localhost:13133'}\ntelemetry:\n  logs: {level: debug, output_paths: [stdout]}\nstorage:\n",
    );
    assert_eq!(settings.ignored_keys, ["agent.validate_config", "healthcheck", "telemetry.logs.output_paths"]);
    assert_eq!((settings.agent.reload, settings.log_level), (Reload::Hangup, Level::DEBUG));
}

#[test]
fn references_are_replaced() {
    let settings = Settings::with(
        "  env: {A: '${env:UNSET_IN_TESTS:-4317}', B: '$${env:PATH}', C: '${PATH}', D: 5}\n\
         capabilities: {accepts_restart_command: '${env:UNSET_IN_TESTS:-true}'}",
    );
    let values: Vec<_> = settings.agent.environment.values().collect();
    assert_eq!(values, ["4317", "${env:PATH}", &std::env::var("PATH").unwrap(), "5"]);
    assert!(settings.capabilities.has(Capability::AcceptsRestartCommand));
}
