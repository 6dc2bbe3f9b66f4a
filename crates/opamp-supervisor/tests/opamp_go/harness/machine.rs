//! A folder that stands for a machine, and the supervisor that runs on it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
};

use opamp::messages::TlsCertificate;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Server, offers, run, wait_for};

pub const SUPERVISOR: &str = env!("CARGO_BIN_EXE_opamp-supervisor");

/// The name of the shell agent's executable.
pub const AGENT: &str = "shell-agent";

/// When it is dropped, it ends all its processes. If the test has failed, it prints their log.
pub struct Machine {
    /// The content of `supervisor.yaml` at the next start.
    pub file: Value,
    folder: TempDir,
}

/// A start of the shell agent.
#[derive(Debug, PartialEq)]
pub struct Run {
    pub pid: Pid,
    pub version: String,
    /// What its configuration sets.
    pub name: String,
}

pub struct Supervisor(Child);

/// Returns the executable of the shell agent.
pub fn shell_agent(version: &str) -> String {
    include_str!("agent.sh").replace("1.0.0", version)
}

impl Machine {
    /// Returns a machine with the shell agent, which trusts this server and accepts all that it offers.
    pub fn new(server: &Server) -> Self {
        let mut machine = Self { file: Value::Null, folder: TempDir::new().unwrap() };
        machine.file = json!({
            "server": {"endpoint": server.endpoint()},
            "capabilities": {
                "accepts_remote_config": true,
                "accepts_restart_command": true,
                "accepts_opamp_connection_settings": true,
            },
            "agent": {
                "executable": machine.install(AGENT, &shell_agent("1.0.0")),
                "kind": "Generic",
                "args": ["{config}"],
                "ready_output": "the agent is ready",
                "settle_time": "100ms",
            },
            "policy": {"package_keys": [machine.write("release.pub", server.release_key())]},
            "storage": {"directory": machine.storage()},
        });
        if server.scheme().has_tls() {
            machine.file["server"]["tls"] = json!({"ca_file": machine.write("ca.pem", server.authority.pem())});
        }
        machine
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn storage(&self) -> PathBuf {
        self.path("disk/storage")
    }

    /// Returns all entries below the machine's folder.
    pub fn files(&self) -> Vec<PathBuf> {
        let listed = run(Command::new("find").arg(self.folder.path()));
        String::from_utf8(listed).unwrap().lines().map(PathBuf::from).collect()
    }

    /// Replaces a file at once, so that nobody reads half of it.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.path("new"), content).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
        self.path(name)
    }

    /// Another process writes the executable. One that a parallel test starts could inherit our open file, and Linux
    /// does not execute a file that is open for writing.
    pub fn install(&self, name: &str, script: &str) -> PathBuf {
        run(Command::new("install").arg(self.write("script", script)).arg(self.path(name)));
        self.path(name)
    }

    /// Returns what the supervisors and their agents have printed.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path("log")).unwrap_or_default()).into_owned()
    }

    /// Starts the supervisor, and waits until the server can send it a message that arrives within a second.
    #[track_caller]
    pub fn connect(&self, server: &Server) -> Supervisor {
        if !server.scheme().polls() {
            return self.reconnect(server);
        }
        // An offer without a certificate would remove that of the file.
        let read = |key: &str| Some(fs::read(self.file["server"]["tls"][key].as_str()?).unwrap().into());
        let certificate = read("cert_file").zip(read("key_file"));
        let certificate =
            certificate.map(|(cert, private_key)| TlsCertificate { cert, private_key, ..Default::default() });
        let faster_polls = offers::connection(&server.endpoint(), certificate);
        server.send(&faster_polls);
        let supervisor = self.reconnect(server);
        wait_for("faster polls", || server.outcome(&faster_polls)).unwrap();
        supervisor
    }

    /// Starts the supervisor with the settings that it has stored, and waits for its first report.
    #[track_caller]
    pub fn reconnect(&self, server: &Server) -> Supervisor {
        server.forget();
        let supervisor = self.start();
        server.first_report();
        supervisor
    }

    pub fn start(&self) -> Supervisor {
        self.start_with(&mut Command::new(SUPERVISOR))
    }

    /// Adds the supervisor's arguments to a command, and starts it.
    pub fn start_with(&self, command: &mut Command) -> Supervisor {
        let file = self.write("supervisor.yaml", serde_json::to_string_pretty(&self.file).unwrap());
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        command.arg("--config").arg(file).current_dir(&self.folder).env("MACHINE", self.folder.path());
        Supervisor(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Returns the processes that descend from a supervisor of this machine, also orphans. Zombies have no variables.
    pub fn processes(&self) -> Vec<Pid> {
        let variable = format!("MACHINE={}\0", self.folder.path().display());
        let is_ours = |process: &Path| {
            fs::read(process.join("environ")).is_ok_and(|all| String::from_utf8_lossy(&all).contains(&variable))
        };
        let entries = fs::read_dir("/proc").unwrap().flatten().filter(|entry| is_ours(&entry.path()));
        entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).collect()
    }

    /// Returns the folder in /proc of the one process that is not the supervisor's own executable.
    #[track_caller]
    pub fn agent_process(&self) -> PathBuf {
        // The name ends in " (deleted)" if cargo has replaced the file.
        let is_supervisor = |path: &Path| path.file_name().unwrap().to_string_lossy().starts_with("opamp-supervisor");
        let is_agent = |folder: &PathBuf| fs::read_link(folder.join("exe")).is_ok_and(|path| !is_supervisor(&path));
        let folders = self.processes().into_iter().map(|pid| PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero())));
        let mut agents: Vec<_> = folders.filter(is_agent).collect();
        assert_eq!(agents.len(), 1, "{agents:?}");
        agents.remove(0)
    }

    /// Returns all starts of the shell agent.
    pub fn runs(&self) -> Vec<Run> {
        let parse = |line: &str| {
            let (pid, rest) = line.split_once(' ')?;
            let (version, name) = rest.split_once(' ')?;
            Some(Run { pid: Pid::from_raw(pid.parse().ok()?)?, version: version.into(), name: name.into() })
        };
        fs::read_to_string(self.path("runs")).unwrap_or_default().lines().filter_map(parse).collect()
    }

    /// Waits until a shell agent runs.
    #[track_caller]
    pub fn running(&self) -> Run {
        wait_for("a running agent", || self.runs().pop().filter(Run::is_alive))
    }

    /// Waits until a shell agent runs with this configuration.
    #[track_caller]
    pub fn await_run(&self, name: &str) -> Run {
        wait_for(&format!("an agent that runs {name}"), || {
            self.runs().pop().filter(|run| run.name == name && run.is_alive())
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for process in self.processes() {
            let _ = kill_process(process, Signal::KILL);
        }
        if thread::panicking() {
            eprintln!("--- the log of the machine\n{}", self.log());
        }
    }
}

impl Run {
    /// A zombie has no executable.
    pub fn is_alive(&self) -> bool {
        fs::read_link(format!("/proc/{}/exe", self.pid.as_raw_nonzero())).is_ok()
    }
}

impl Supervisor {
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }

    #[track_caller]
    pub fn wait(mut self) -> ExitStatus {
        wait_for("the end of the supervisor", || self.exit_status())
    }

    /// Sends a signal unless the supervisor has ended, and waits for its end.
    #[track_caller]
    pub fn end(mut self, signal: Signal) -> ExitStatus {
        if self.exit_status().is_none() {
            kill_process(self.pid(), signal).unwrap();
        }
        self.wait()
    }

    #[track_caller]
    pub fn stop(self) {
        assert_eq!(self.end(Signal::TERM).code(), Some(0));
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
