//! Debian's Prometheus, checked by `promtool` and reloaded by SIGHUP. Its API says which configuration it has.

use serde_json::json;

use crate::harness::{Machine, Scheme, Server, assert_contains, free_address, http, offers, provided, wait_until};

#[test]
fn prometheus_goes_through_a_good_edit_bad_edits_and_a_rollback_in_one_process() {
    let mut server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    let programs = provided("OPAMP_TEST_PROMETHEUS");
    let address = free_address();
    machine.file["agent"] = json!({
        "executable": programs.join("prometheus"),
        "kind": "Generic",
        "args": [
            "--config.file={config}",
            format!("--web.listen-address={address}"),
            format!("--storage.tsdb.path={}", machine.path("data").display()),
        ],
        "validate": [programs.join("promtool"), "check", "config", "{config}"],
        "reload": "SIGHUP",
        "ready": format!("http://{address}/-/ready"),
        "ready_output": "Completed loading of configuration file",
        "settle_time": "500ms",
    });
    let config =
        |name: &str, more: &str| offers::config(&format!("global:\n  external_labels: {{edit: {name}}}\n{more}"));
    let runs = |name: &str| {
        http(address, "GET /api/v1/status/config", "").is_some_and(|loaded| loaded.contains(&format!("edit: {name}")))
    };
    let supervisor = machine.connect(&server);
    server.await_attribute("service.name", "prometheus");
    server.offer(&config("first", "")).unwrap();
    assert!(runs("first"));
    let process = machine.agent_process();

    server.offer(&config("second", "")).unwrap();
    assert!(runs("second"));

    let reason = server.offer(&config("invalid", "no_such_key: 1")).unwrap_err();
    assert_contains(&reason, "no_such_key");
    assert_contains(&reason, "the validation exited");
    assert!(runs("second"));

    // `promtool` does not open this file. Prometheus fails to, and keeps running with a part of the new configuration.
    let reason = server.offer(&config("unable", "  query_log_file: /no/such/folder/queries")).unwrap_err();
    assert_contains(&reason, "/no/such/folder/queries");
    wait_until("the previous configuration", || runs("second"));

    server.offer(&config("first", "")).unwrap();
    assert!(runs("first"));
    assert_eq!(machine.agent_process(), process);

    supervisor.stop();
    server.stop();
    let _supervisor = machine.start();
    wait_until("the stored configuration", || runs("first"));
}
