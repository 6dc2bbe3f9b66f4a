//! A collector without `opampextension` under `opamp-supervisor`. What it runs comes from `/proc`, not from its reports.

use std::{
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use super::{
    guardian,
    real_clients::provided,
    system::{self, Signal},
    wait_for,
};

/// How long a start or a stop of the collector may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// A supervisor that runs. Dropped, it is killed, and its collector with it.
pub struct OwnSupervisor {
    /// Its working directory, with its file, its log and its storage.
    pub folder: PathBuf,
    child: Child,
}

/// A collector that runs its pipelines.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CollectorProcess {
    /// Its process id.
    pub pid: u32,
    /// What its executable prints as its version.
    pub version: String,
}

/// The executable of a build that `tests/e2e/clients.sh` provides.
pub fn collector_build(name: &str) -> PathBuf {
    Path::new(&provided("OPAMP_TEST_COLLECTOR")).join(name).join("otelcol-contrib")
}

/// A `supervisor.yaml` for collector 0.149.0, whose `service.name` is `edge`.
pub fn supervisor_file(endpoint: &str) -> Value {
    json!({
        "server": {"endpoint": endpoint},
        "capabilities": {"accepts_remote_config": true},
        "agent": {
            "executable": collector_build("bare"),
            "description": {"identifying_attributes": {"service.name": "edge"}},
        },
        "storage": {"directory": "state"},
    })
}

impl OwnSupervisor {
    /// Starts it in a folder. It finds the storage of an earlier supervisor there.
    pub fn start(folder: &Path, file: &Value) -> Self {
        fs::create_dir_all(folder).expect("a folder for the supervisor");
        let folder = folder.canonicalize().expect("the folder is there");
        fs::write(folder.join("supervisor.yaml"), file.to_string()).expect("the file is written");
        let log = OpenOptions::new().create(true).append(true).open(folder.join("supervisor.log")).expect("a log file");
        let child = Command::new(std::env::var_os("OPAMP_SUPERVISOR_BIN").expect("`make e2e` names the supervisor"))
            .args(["--config", "supervisor.yaml"])
            .current_dir(&folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .expect("the supervisor starts");
        guardian::watch_process(child.id().expect("it was just started"));
        Self { folder, child }
    }

    /// Waits until exactly one collector runs.
    pub async fn collector(&self) -> CollectorProcess {
        wait_for("one collector runs", LIMIT, async || {
            let pids = self.collector_pids();
            let [pid] = pids[..] else { return Err(format!("{pids:?}")) };
            let mut command = std::process::Command::new(format!("/proc/{pid}/exe"));
            command.arg("--version");
            let words = system::run(command, "")?;
            let (_, version) = words.trim().split_once(" version ").ok_or_else(|| words.clone())?;
            Ok(CollectorProcess { pid, version: version.to_owned() })
        })
        .await
    }

    /// Leaves out the collectors that only validate a file or print something.
    fn collector_pids(&self) -> Vec<u32> {
        let is_collector = |pid: &u32| {
            let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command_line.contains("otelcol-contrib\0--config\0")
                && !command_line.starts_with("opamp-supervisor")
                && fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|folder| folder == self.folder)
        };
        let processes = fs::read_dir("/proc").expect("Linux lists its processes").flatten();
        processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_collector).collect()
    }

    /// Sends SIGTERM, and checks that the supervisor ends with 0, after its collector.
    pub async fn terminate(mut self) {
        system::signal(self.child.id().expect("the supervisor runs"), Signal::Terminate);
        let status = timeout(LIMIT, self.child.wait()).await.expect("it ends in time").expect("it was waited for");
        assert!(status.success(), "the supervisor ends with {status}");
        assert_eq!(self.collector_pids(), [0; 0], "no collector is left");
    }
}

impl Drop for OwnSupervisor {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join("supervisor.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(" opamp_")).collect();
            eprintln!("the supervisor's last lines:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}
