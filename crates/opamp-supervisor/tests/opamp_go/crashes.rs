//! The agent always ends up running a configuration that works: after its own crash, after the supervisor's, and with a
//! full disk.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use bytes::Bytes;
use opamp::messages::ServerToAgent;
use rustix::process::{Signal, kill_process};
use serde_json::json;

use crate::harness::{
    Authority, Machine, SUPERVISOR, Scheme, Server, Supervisor, assert_contains, offers, provided, run, shell_agent,
    wait_for, wait_until,
};

#[test]
fn an_agent_that_crashes_later_returns_to_the_previous_release_without_the_server() {
    let mut server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    server.offer(&offers::config("name=first")).unwrap();
    let fragile =
        offers::config("name=fragile; if [ -e \"$MACHINE/broken\" ]; then echo 'out of luck' >&2; exit 1; fi");
    server.offer(&fragile).unwrap();
    server.stop();

    machine.write("broken", "");
    kill_process(machine.await_run("fragile").pid, Signal::KILL).unwrap();

    machine.await_run("first");
    server.restart();
    assert_contains(&wait_for("the outcome", || server.outcome(&fragile)).unwrap_err(), "out of luck");
}

#[test]
fn an_agent_that_crashes_once_is_reported_and_started_again() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    server.offer(&offers::config("name=first")).unwrap();
    server.offer(&offers::config("name=second")).unwrap();
    let crashed = machine.running();

    server.forget();
    kill_process(crashed.pid, Signal::KILL).unwrap();

    server.receive("an unhealthy agent", |message| message.health.filter(|health| !health.healthy));
    wait_until("a new process", || machine.running().pid != crashed.pid);
    assert_eq!(machine.running().name, "second");
    wait_until("a healthy agent", || {
        server.messages().into_iter().rev().find_map(|message| message.health).is_some_and(|health| health.healthy)
    });
}

#[test]
fn a_first_configuration_that_fails_is_applied_when_it_starts_later() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    let early = offers::config("name=early; if [ ! -e \"$MACHINE/mounted\" ]; then echo 'no volume' >&2; exit 1; fi");
    assert_contains(&server.offer(&early).unwrap_err(), "no volume");

    machine.write("mounted", "");

    wait_until("APPLIED", || server.outcome(&early) == Some(Ok(())));
    machine.await_run("early");
}

#[test]
fn a_local_file_is_the_way_back_even_if_the_first_offer_comes_before_it_is_ready() {
    let server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    let local = machine.write("local", "name=local; [ -e \"$MACHINE/broken\" ] || sleep 1000");
    machine.file["agent"]["config_files"] = json!([local]);
    let _supervisor = machine.connect(&server);
    server.offer(&offers::config("name=remote; [ ! -e \"$MACHINE/broken\" ] || exit 1")).unwrap();

    machine.write("broken", "");
    kill_process(machine.await_run("remote").pid, Signal::KILL).unwrap();

    machine.await_run("local");
}

#[test]
fn an_agent_that_never_becomes_ready_returns_to_the_previous_release() {
    let server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    machine.file["agent"]["start_timeout"] = json!("15s");
    let _supervisor = machine.connect(&server);
    server.offer(&offers::config("name=first")).unwrap();

    let reason = server.offer(&offers::config("sleep 1000")).unwrap_err();

    assert_contains(&reason, "start_timeout");
    machine.await_run("first");
}

#[test]
fn an_agent_that_exits_right_after_it_is_ready_has_failed() {
    let server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    machine.file["agent"]["settle_time"] = json!("60s");
    let _supervisor = machine.connect(&server);

    let outcome = server.offer(&offers::config("echo 'the agent is ready'; sleep 1; echo 'out of luck' >&2; exit 1"));

    assert_contains(&outcome.unwrap_err(), "out of luck");
    assert!(server.messages().into_iter().filter_map(|message| message.health).all(|health| !health.healthy));
}

#[test]
fn the_probe_decides_when_an_agent_is_ready_and_whether_it_stays_healthy() {
    let server = Server::start(Scheme::Ws);
    let mut probed = Server::start(Scheme::Http);
    let mut machine = Machine::new(&server);
    machine.file["agent"]["ready"] = json!(probed.url("/files/ready"));
    let _supervisor = machine.connect(&server);
    let config = offers::config("name=first");
    server.send(&config);
    wait_until("four probes in vain", || probed.requests().len() >= 4);
    assert_eq!(server.outcome(&config), None);

    probed.publish("ready", b"");
    wait_for("the outcome", || server.outcome(&config)).unwrap();
    server.await_healthy();

    server.forget();
    probed.stop();
    let health = server.receive("an unhealthy agent", |message| message.health.filter(|health| !health.healthy));
    assert_contains(&health.last_error, "the probe fails");
    probed.restart();
    server.await_healthy();
    assert_eq!(machine.runs().len(), 1);
}

#[test]
fn a_newer_offer_ends_the_wait_for_an_agent_that_hangs() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = machine.connect(&server);
    server.send(&offers::config("touch \"$MACHINE/hangs\"; sleep 1000"));
    wait_until("an agent that hangs", || machine.path("hangs").exists());

    server.offer(&offers::config("name=fixed")).unwrap();

    machine.await_run("fixed");
}

#[test]
fn a_kill_at_each_write_of_an_edit_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::Edit));
}

#[test]
fn a_kill_at_each_write_of_a_bad_edit_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::BadEdit));
}

#[test]
fn a_kill_at_each_write_of_a_reload_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::Edit).reloading());
}

#[test]
fn a_kill_at_each_write_of_a_bad_reload_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::BadEdit).reloading());
}

#[test]
fn a_kill_at_each_write_of_a_certificate_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::Certificate));
}

#[test]
fn a_kill_at_each_write_of_an_upgrade_leaves_a_working_agent() {
    kill_at_each_write(Trial::new(Change::Upgrade));
}

#[test]
fn a_full_disk_at_each_write_of_an_edit_leaves_a_working_agent() {
    fill_disk_at_each_write(Trial::new(Change::Edit));
}

#[test]
fn a_full_disk_at_each_write_of_a_reload_leaves_a_working_agent() {
    fill_disk_at_each_write(Trial::new(Change::Edit).reloading());
}

#[test]
fn a_full_disk_at_each_write_of_a_certificate_leaves_a_working_agent() {
    fill_disk_at_each_write(Trial::new(Change::Certificate));
}

#[test]
fn a_full_disk_at_each_write_of_an_upgrade_leaves_a_working_agent() {
    fill_disk_at_each_write(Trial::new(Change::Upgrade));
}

/// Repeats a change from the same state, and kills the supervisor one write later each time, until it gets through.
fn kill_at_each_write(mut trial: Trial) {
    trial.prepare(&mut Command::new(SUPERVISOR));
    let storage = trial.machine.storage();
    let saved = trial.machine.path("saved");
    fs::rename(&storage, &saved).unwrap();
    for write in 1.. {
        println!("killing the supervisor after write {write}");
        run(Command::new("cp").arg("-a").arg(&saved).arg(&storage));
        let mut killer = Command::new(provided("OPAMP_TEST_KILLER"));
        killer.arg("-folder").arg(&storage).args(["-after", &write.to_string(), SUPERVISOR]);

        let (supervisor, outcome) = trial.attempt(&mut killer);
        let exit_code = supervisor.end(Signal::TERM).code();
        trial.start_alone(&mut Command::new(SUPERVISOR), outcome.as_ref());
        trial.catch_up(&mut Command::new(SUPERVISOR));

        if exit_code == Some(0) {
            assert_eq!(outcome.unwrap().is_ok(), trial.change != Change::BadEdit);
            assert!(write > 3, "the killer has seen only {write} writes");
            return;
        }
        assert_eq!(exit_code, Some(128 + Signal::KILL.as_raw()));
        fs::remove_dir_all(&storage).unwrap();
    }
}

/// Repeats a change from the same state, with one more free page each time, until it gets through. The start afterwards
/// has no free page.
fn fill_disk_at_each_write(mut trial: Trial) {
    let disk = Disk::mount(trial.machine.path("disk"));
    trial.prepare(&mut disk.supervisor());
    let storage = disk.path("storage");
    let saved = trial.machine.path("saved");
    run(Command::new("cp").arg("-a").arg(&storage).arg(&saved));
    for free_pages in 0..Disk::PAGES {
        println!("the disk has {free_pages} free pages");
        disk.fill_up_to(free_pages);

        let (supervisor, outcome) = trial.attempt(&mut disk.supervisor());
        if let Some(Err(reason)) = &outcome {
            assert_contains(reason, "No space left on device");
        }
        trial.machine.running();
        supervisor.stop();
        disk.fill_up_to(0);
        trial.start_alone(&mut disk.supervisor(), outcome.as_ref());
        disk.free();
        trial.catch_up(&mut disk.supervisor());

        if outcome == Some(Ok(())) {
            assert!(free_pages > 0, "the disk was not full");
            return;
        }
        fs::remove_dir_all(&storage).unwrap();
        run(Command::new("cp").arg("-a").arg(&saved).arg(&storage));
    }
    panic!("the change never got through");
}

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Edit,
    /// An edit with which the agent exits at its start.
    BadEdit,
    Certificate,
    Upgrade,
}

/// A change of an agent that runs version 1.0.0 with the configuration `first`.
struct Trial {
    change: Change,
    machine: Machine,
    server: Server,
    uid: Bytes,
    /// The offer of the last attempt.
    offer: Option<ServerToAgent>,
}

impl Trial {
    fn new(change: Change) -> Self {
        let server = Server::start(if change == Change::Certificate { Scheme::Wss } else { Scheme::Ws });
        Self { change, machine: Machine::new(&server), server, uid: Bytes::new(), offer: None }
    }

    fn reloading(mut self) -> Self {
        self.machine.file["agent"]["reload"] = json!("SIGHUP");
        self
    }

    fn prepare(&mut self, command: &mut Command) {
        let supervisor = self.machine.start_with(command);
        self.uid = self.server.first_report().instance_uid;
        self.server.offer(&offers::config("name=first")).unwrap();
        supervisor.stop();
    }

    /// Starts the supervisor, and offers the change. Returns when it has an outcome, or the supervisor has ended.
    fn attempt(&mut self, command: &mut Command) -> (Supervisor, Option<Result<(), String>>) {
        self.restart_server();
        self.offer = None;
        let mut supervisor = self.machine.start_with(command);
        let outcome = wait_for("an outcome, or the end of the supervisor", || {
            if self.offer.is_none() {
                self.offer = self.make_offer();
            }
            let outcome = self.offer.as_ref().and_then(|offer| self.server.outcome(offer));
            (outcome.is_some() || supervisor.exit_status().is_some()).then_some(outcome)
        });
        (supervisor, outcome)
    }

    /// Sends the offer and returns it, if the agent is ready for it.
    fn make_offer(&self) -> Option<ServerToAgent> {
        let messages = self.server.messages();
        messages.iter().find(|message| message.health.as_ref().is_some_and(|health| health.healthy))?;
        let offer = match self.change {
            Change::Edit => offers::config("name=second"),
            Change::BadEdit => offers::config("exit 1"),
            Change::Upgrade => offers::package("2.0.0", self.server.publish("agent", shell_agent("2.0.0").as_bytes())),
            Change::Certificate => {
                let request = messages.into_iter().rev().find_map(|message| message.connection_settings_request)?;
                let request = request.opamp?.certificate_request?.csr;
                let certificate = self.server.authority.sign(&request, Authority::LIFETIME);
                offers::connection(&self.server.endpoint(), Some(certificate))
            }
        };
        self.server.send(&offer);
        Some(offer)
    }

    /// Checks that an agent runs after a start without the server, and that it agrees with the reported outcome.
    fn start_alone(&mut self, command: &mut Command, outcome: Option<&Result<(), String>>) {
        self.server.stop();
        wait_until("the end of all processes", || self.machine.processes().is_empty());
        let earlier_runs = self.machine.runs().len();
        let supervisor = self.machine.start_with(command);
        let run = self.machine.running();
        assert_eq!(self.machine.runs().len(), earlier_runs + 1);
        let old = ("1.0.0", "first");
        let new = match self.change {
            Change::Edit => ("1.0.0", "second"),
            Change::Upgrade => ("2.0.0", "first"),
            Change::BadEdit | Change::Certificate => old,
        };
        let allowed = match outcome {
            Some(Ok(())) => [new, new],
            Some(Err(_)) => [old, old],
            None => [old, new],
        };
        assert!(allowed.contains(&(&run.version, &run.name)), "{run:?} after the outcome {outcome:?}");
        supervisor.stop();
    }

    /// Checks that the same Agent returns to the server, and that nothing in its storage keeps it from the change.
    fn catch_up(&mut self, command: &mut Command) {
        self.restart_server();
        let supervisor = self.machine.start_with(command);
        assert_eq!(self.server.first_report().instance_uid, self.uid);
        // A server repeats its offer. So the agent must still have the key of a certificate that was issued to it.
        let offer = self.offer.take().inspect(|offer| self.server.send(offer));
        let offer = offer.unwrap_or_else(|| wait_for("an agent that is ready for the offer", || self.make_offer()));
        let outcome = wait_for("the outcome", || self.server.outcome(&offer));
        assert_eq!(outcome.is_ok(), self.change != Change::BadEdit, "{outcome:?}");
        if let Some(settings) = offer.connection_settings {
            let certificate = settings.opamp.unwrap().certificate.unwrap();
            self.server.receive_with("the certificate", |event| event.has_certificate(&certificate));
        }
        supervisor.stop();
    }

    fn restart_server(&mut self) {
        self.server.restart();
        if self.change == Change::Certificate {
            self.server.take_certificate_requests();
        }
    }
}

/// A small file system. Mounting it needs no root, because it exists only in the namespaces of one process.
struct Disk {
    holder: Child,
    mount_point: PathBuf,
}

impl Disk {
    const PAGES: u64 = 64;

    fn mount(mount_point: PathBuf) -> Self {
        fs::create_dir(&mount_point).unwrap();
        let script = format!("mount -t tmpfs -o nr_blocks={} disk \"$0\" && echo mounted && exec cat", Self::PAGES);
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", &script]).arg(&mount_point);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answer = BufReader::new(holder.stdout.take().unwrap()).lines().next();
        assert!(answer.is_some(), "cannot mount a file system; `make tools` says why");
        Self { holder, mount_point }
    }

    /// Returns a command that starts the supervisor where it sees the disk.
    fn supervisor(&self) -> Command {
        let mut command = Command::new("nsenter");
        let holder = self.holder.id().to_string();
        command.args(["--target", &holder, "--user", "--mount", "--preserve-credentials", SUPERVISOR]);
        command
    }

    /// Returns the path at which the test sees a file of the disk.
    fn path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/root{}/{name}", self.holder.id(), self.mount_point.display()).into()
    }

    fn fill_up_to(&self, free_pages: u64) {
        let mut filler = fs::File::create(self.path("filler")).unwrap();
        let space = rustix::fs::fstatvfs(&filler).unwrap();
        let size = (space.f_bavail - free_pages) * space.f_bsize;
        filler.write_all(&vec![0; size.try_into().unwrap()]).unwrap();
    }

    fn free(&self) {
        fs::remove_file(self.path("filler")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.holder.kill());
        drop(self.holder.wait());
    }
}
