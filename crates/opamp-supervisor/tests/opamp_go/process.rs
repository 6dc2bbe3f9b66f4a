//! The supervisor as a process: signals, orphans, users, files and exit codes.

use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _},
        process::CommandExt as _,
    },
    path::Path,
    process::Command,
    time::Instant,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::json;

use crate::harness::{
    AGENT, Authority, Machine, SUPERVISOR, Scheme, Server, assert_contains, offers, run, shell_agent, wait_for,
    wait_until,
};

/// The user `nobody`.
const NOBODY: u32 = 65_534;

#[test]
fn the_agent_does_not_outlive_a_killed_supervisor() {
    let (_server, machine) = with_local_config("name=stubborn; trap '' TERM");
    let supervisor = machine.start();
    let agent = machine.running();

    supervisor.end(Signal::KILL);

    wait_until("the end of all processes", || !agent.is_alive() && machine.processes().is_empty());
}

#[test]
fn the_agent_does_not_outlive_a_supervisor_that_is_killed_together_with_its_guard() {
    let (_server, machine) = with_local_config("name=stubborn; trap '' TERM");
    let supervisor = machine.start();
    let agent = machine.running();
    let is_guard = |process: &Pid| read(*process, "cmdline") == "opamp-supervisor\0guard\0";
    kill_process(wait_for("the guard", || machine.processes().into_iter().find(is_guard)), Signal::KILL).unwrap();

    supervisor.end(Signal::KILL);

    wait_until("the end of the agent", || !agent.is_alive());
}

#[test]
fn an_agent_behind_a_wrapper_does_not_outlive_the_supervisor() {
    let (_server, mut machine) = with_local_config("name=wrapped");
    let wrapper = format!("#!/bin/sh\n\"$MACHINE/{AGENT}\" \"$@\"\nexit $?\n");
    machine.file["agent"]["executable"] = json!(machine.install("wrapper", &wrapper));

    for signal in [Signal::KILL, Signal::TERM, Signal::INT] {
        let supervisor = machine.start();
        let agent = machine.running();

        let status = supervisor.end(signal);

        assert_eq!(status.success(), signal != Signal::KILL, "{signal:?}");
        wait_until("the end of all processes", || !agent.is_alive() && machine.processes().is_empty());
    }
}

#[test]
fn an_agent_behind_a_wrapper_does_not_outlive_a_supervisor_that_is_killed_while_it_stops() {
    let (server, mut machine) = with_local_config("name=stubborn; trap '' TERM");
    let wrapper =
        format!("#!/bin/sh\ntrap 'touch \"$MACHINE/stopping\"' TERM\n\"$MACHINE/{AGENT}\" \"$@\" &\nwait\nwait\n");
    machine.file["agent"]["executable"] = json!(machine.install("wrapper", &wrapper));
    machine.file["agent"]["stop_grace_period"] = json!("10m");
    let supervisor = machine.start();
    server.await_healthy();
    kill_process(supervisor.pid(), Signal::TERM).unwrap();
    wait_until("the grace period", || machine.path("stopping").exists());

    supervisor.end(Signal::KILL);

    wait_until("the end of all processes", || machine.processes().is_empty());
}

#[test]
fn an_agent_behind_a_wrapper_does_not_outlive_a_hangup_of_the_supervisor_and_its_guard() {
    let (server, mut machine) = with_local_config("name=wrapped");
    let wrapper = format!("#!/bin/sh\n\"$MACHINE/{AGENT}\" \"$@\"\nexit $?\n");
    machine.file["agent"]["executable"] = json!(machine.install("wrapper", &wrapper));
    let supervisor = machine.start();
    server.await_healthy();
    let is_guard = |process: &Pid| read(*process, "cmdline") == "opamp-supervisor\0guard\0";
    // SIGHUP has the number 1, and so the lowest bit in the mask of handled signals.
    let handles_hangup = |process: &Pid| {
        let status = read(*process, "status");
        let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
        mask.is_some_and(|mask| mask & 1 == 1)
    };
    let guard = wait_for("the guard", || machine.processes().into_iter().filter(is_guard).find(handles_hangup));
    kill_process(guard, Signal::HUP).unwrap();

    supervisor.end(Signal::KILL);

    wait_until("the end of all processes", || machine.processes().is_empty());
}

#[test]
fn the_log_tells_of_a_process_that_has_left_the_group() {
    let (server, mut machine) =
        with_local_config("name=careless; setsid sh -c 'touch \"$MACHINE/left\"; exec sleep 999' &");
    machine.file["agent"]["stop_grace_period"] = json!("1s");
    let supervisor = machine.start();
    server.await_healthy();
    wait_until("the new session", || machine.path("left").exists());

    supervisor.stop();

    for process in machine.processes() {
        let _ = kill_process(process, Signal::KILL); // the guard may have ended meanwhile
    }
    assert_contains(&machine.log(), "let a wrapper start the agent with exec");
}

#[test]
fn an_agent_that_ignores_sigterm_is_killed_after_the_grace_period() {
    let (_server, mut machine) = with_local_config("name=stubborn; trap '' TERM");
    machine.file["agent"]["stop_grace_period"] = json!("1s");
    let supervisor = machine.start();
    let agent = machine.running();

    let told_at = Instant::now();
    supervisor.stop();

    assert!(!agent.is_alive());
    let seconds = told_at.elapsed().as_secs();
    assert!((1..10).contains(&seconds), "it took {seconds} s; the default is 10 s");
}

#[test]
fn as_pid_1_it_reaps_orphans_and_stops_on_sigterm() {
    let (server, machine) = with_local_config("name=careless; (sleep 999 &)");
    let mut command = Command::new("unshare");
    let unshare =
        machine.start_with(command.args(["--map-root-user", "--pid", "--mount-proc", "--kill-child", SUPERVISOR]));
    server.await_healthy();
    let supervisor = machine.processes().into_iter().find(|process| parent(*process) == Some(unshare.pid())).unwrap();
    let is_orphan = |process: &Pid| read(*process, "cmdline") == "sleep\x00999\x00";
    let orphan = wait_for("the orphan", || machine.processes().into_iter().find(is_orphan));
    assert_eq!(parent(orphan), Some(supervisor));

    kill_process(orphan, Signal::KILL).unwrap();
    wait_until("the end of the zombie", || parent(orphan).is_none());
    // Reaping must not steal the exit of the agent.
    server.offer(&offers::config("name=second")).unwrap();
    assert_contains(&server.offer(&offers::config("echo 'no luck' >&2; exit 3")).unwrap_err(), "no luck");

    kill_process(supervisor, Signal::TERM).unwrap();
    assert_eq!(unshare.wait().code(), Some(0));
    server.receive("the goodbye", |message| message.agent_disconnect);
}

#[test]
fn a_copy_works_without_root_and_only_its_user_can_read_its_files() {
    let server = Server::start(Scheme::Wss);
    server.take_certificate_requests();
    let machine = Machine::new(&server);
    fs::set_permissions(machine.path(""), Permissions::from_mode(0o777)).unwrap();
    run(Command::new(SUPERVISOR).arg("copy-to").arg(machine.path("")));
    let mut command = Command::new("sh");
    command.args(["-c", "umask 0 && exec ./opamp-supervisor \"$@\"", "sh"]);
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    let supervisor = machine.start_with(&mut command);

    let certificate = server.authority.sign(&server.certificate_request(), Authority::LIFETIME);
    server.offer(&offers::connection(&server.endpoint(), Some(certificate))).unwrap();
    server.offer(&offers::config("name=first")).unwrap();
    let package = server.publish("agent", shell_agent("2.0.0").as_bytes());
    server.offer(&offers::package("2.0.0", package)).unwrap();
    assert_eq!(machine.await_run("first").version, "2.0.0");
    supervisor.stop();

    let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    assert_eq!(mode(&machine.storage().join("connection.pb")), 0o600);
    for path in machine.files().iter().filter(|path| path.starts_with(machine.storage())) {
        assert_eq!(mode(path) & 0o077, 0, "{}", path.display());
        assert_ne!(path.metadata().unwrap().uid(), 0, "{}", path.display());
    }
}

#[test]
fn a_wrong_file_gives_the_key_the_line_and_exit_code_2() {
    let folder = tempfile::tempdir().unwrap();
    let valid =
        "server:\n  endpoint: ws://127.0.0.1:1\nstorage:\n  directory: storage\nagent:\n  executable: /bin/sh\n";
    let supervisor = |text: &str, flags: &[&str]| {
        fs::write(folder.path().join("supervisor.yaml"), text).unwrap();
        let mut command = Command::new("timeout");
        command.args(["60", SUPERVISOR, "--config", "supervisor.yaml"]).args(flags);
        command.current_dir(&folder).output().unwrap()
    };
    assert_eq!(supervisor(valid, &["--check"]).status.code(), Some(0));

    for (text, key, line) in [
        (format!("{valid}  no_such_key: 1\n"), "no_such_key", "line 7"),
        (format!("{valid}  settle_time: soon\n"), "settle_time", "line 7"),
        (format!("{valid}  kind: Generic\n  reload: SIGKILL\n"), "reload", "line 8"),
        (format!("{valid}capabilities:\n  reports_health: [1]\n"), "reports_health", "line 8"),
        (valid.replace("ws://", "ftp://"), "endpoint", "line 2"),
    ] {
        for flags in [&[][..], &["--check"]] {
            let output = supervisor(&text, flags);
            let error = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(2), "{error}");
            assert_contains(&error, key);
            assert_contains(&error, line);
        }
    }
    assert!(!folder.path().join("storage").exists());
}

#[test]
fn a_second_supervisor_on_the_same_directory_is_refused() {
    let (_server, machine) = with_local_config("name=only");
    let _first = machine.start();
    let agent = machine.running();

    let status = machine.start().wait();

    assert_eq!(status.code(), Some(1));
    assert_contains(&machine.log(), "another supervisor");
    assert!(agent.is_alive());
    assert_eq!(machine.runs(), [agent]);
}

#[test]
fn damaged_files_are_ignored_and_the_server_fills_them_again() {
    let (server, machine) = with_local_config("name=local");
    let supervisor = machine.connect(&server);
    server.offer(&offers::config("name=remote")).unwrap();
    server.offer(&offers::connection(&server.endpoint(), None)).unwrap();
    supervisor.stop();
    for path in machine.files().iter().filter(|path| path.starts_with(machine.storage()) && path.is_file()) {
        fs::write(path, b"\xff damaged").unwrap();
    }

    let _supervisor = machine.connect(&server);

    machine.await_run("local");
    assert_eq!(server.outcome(&offers::config("name=remote")), None);
    server.offer(&offers::config("name=remote")).unwrap();
    machine.await_run("remote");
}

fn with_local_config(config: &str) -> (Server, Machine) {
    let server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    machine.file["agent"]["config_files"] = json!([machine.write("local", config)]);
    (server, machine)
}

/// Returns `None` if the process does not exist, not even as a zombie.
fn parent(process: Pid) -> Option<Pid> {
    let status = read(process, "status");
    Pid::from_raw(status.lines().find_map(|line| line.strip_prefix("PPid:\t"))?.parse().unwrap())
}

fn read(process: Pid, file: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{file}", process.as_raw_nonzero())).unwrap_or_default()
}
