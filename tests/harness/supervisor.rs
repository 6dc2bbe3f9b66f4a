//! A collector with the OpAMP supervisor, configured as in the docs.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use serde::Deserialize;
use tokio::{
    process::{Child, Command},
    sync::{Mutex, MutexGuard},
};

use super::{guardian, real_clients::provided, wait_for};

/// Collectors listen on the same ports, so one runs at a time.
static PLACE: Mutex<()> = Mutex::const_new(());
/// The ports in the samples, and the port of the collector's own metrics.
const PORTS: [u16; 3] = [4317, 4318, 8888];

/// A supervisor that runs. Dropped, it is killed, and its collector with it.
pub struct Supervisor {
    folder: PathBuf,
    /// The supervisor leads it, and its collector is in it.
    group: u32,
    _child: Child,
    /// `None` if its collector uses none of the default ports.
    place: Option<Place>,
}

type Place = Arc<MutexGuard<'static, ()>>;

/// What the supervisor last reported about a configuration.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Report {
    /// The number of the protocol's `RemoteConfigStatuses`.
    status: u8,
    /// The configuration's hash.
    #[serde(rename = "last_remote_config_hash")]
    pub hash: String,
    /// Why the collector refused it.
    #[serde(rename = "error_message")]
    pub error: String,
}

impl Report {
    /// Whether the collector runs the configuration.
    pub const fn is_applied(&self) -> bool {
        self.status == 1
    }

    const fn is_final(&self) -> bool {
        self.is_applied() || self.status == 3 // APPLYING is 2
    }
}

/// The part of the supervisor's own state that tests read.
#[derive(Deserialize)]
struct State {
    last_remote_config_status: Option<Report>,
}

impl Supervisor {
    /// Starts it with the documented `supervisor.yaml`, except for the operator's address. It merges `local_file` with the
    /// files from the operator.
    pub async fn start(folder: &Path, operator: SocketAddr, local_file: Option<&str>) -> Self {
        Self::start_in(Some(Arc::new(PLACE.lock().await)), folder, operator, local_file, &[]).await
    }

    /// Starts it with the documented `supervisor.yaml` and these further capabilities.
    pub async fn start_with(folder: &Path, operator: SocketAddr, capabilities: &[&str]) -> Self {
        Self::start_in(Some(Arc::new(PLACE.lock().await)), folder, operator, None, capabilities).await
    }

    /// Starts one more. The collectors that already run must not use the default ports.
    pub async fn beside(&self, name: &str, operator: SocketAddr) -> Self {
        let folder = self.folder.join(name);
        fs::create_dir(&folder).expect("a folder for the supervisor");
        Self::start_in(self.place.clone(), &folder, operator, None, &[]).await
    }

    /// Starts it with this `supervisor.yaml`. Its collector must not use the default ports.
    pub fn start_apart(folder: &Path, file: &serde_json::Value) -> Self {
        Self::spawn(None, folder, &file.to_string())
    }

    async fn start_in(
        place: Option<Place>,
        folder: &Path,
        operator: SocketAddr,
        local_file: Option<&str>,
        capabilities: &[&str],
    ) -> Self {
        wait_for("the ports of the previous collector are free", Duration::from_secs(30), async || {
            PORTS
                .iter()
                .try_for_each(|port| TcpListener::bind(("127.0.0.1", *port)).map(drop))
                .map_err(|error| error.to_string())
        })
        .await;
        let mut configuration = readme_configuration().replace("127.0.0.1:4320", &operator.to_string());
        // The supervisor waits this long before it reports any success, and the collector of the tests starts quickly.
        configuration = configuration.replace("config_apply_timeout: 20s", "config_apply_timeout: 5s");
        for name in capabilities {
            configuration = configuration.replace("\ncapabilities:\n", &format!("\ncapabilities:\n  {name}: true\n"));
        }
        if let Some(text) = local_file {
            fs::write(folder.join("local.yaml"), text).expect("the local file is written");
            configuration = configuration.replace("\nagent:\n", "\nagent:\n  config_files: [local.yaml]\n");
        }
        let programs = PathBuf::from(provided("OPAMP_TEST_COLLECTOR"));
        symlink(programs.join("otelcol-contrib"), folder.join("otelcol-contrib")).expect("the collector is there");
        Self::spawn(place, folder, &configuration)
    }

    fn spawn(place: Option<Place>, folder: &Path, configuration: &str) -> Self {
        let programs = PathBuf::from(provided("OPAMP_TEST_COLLECTOR"));
        fs::write(folder.join("supervisor.yaml"), configuration).expect("the configuration is written");
        let log = fs::File::create(folder.join("supervisor.log")).expect("a log file");
        let child = Command::new(programs.join("opampsupervisor"))
            .args(["--config", "supervisor.yaml"])
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .process_group(0)
            .spawn()
            .expect("the supervisor is built (tests/e2e/clients.sh)");
        let group = child.id().expect("it was just started");
        guardian::watch_process(group);
        Self { folder: folder.to_owned(), group, _child: child, place }
    }

    /// Waits until it has reported how another configuration than `previous` ended.
    pub async fn report_after(&self, previous: &str, limit: Duration) -> Report {
        wait_for("the supervisor reports the next configuration", limit, async || {
            let state = fs::read_to_string(self.folder.join("state/persistent_state.yaml"));
            let state = state.map_err(|error| format!("{error}; its log: {}", self.log()))?;
            // It may be read while it is written.
            let state: State = serde_saphyr::from_str(&state).map_err(|error| error.to_string())?;
            let report = state.last_remote_config_status.unwrap_or_default();
            if report.is_final() && report.hash != previous { Ok(report) } else { Err(format!("{report:?}")) }
        })
        .await
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.join("supervisor.log")).unwrap_or_default()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let group = format!("-{}", self.group);
        // Ignore errors, because a panic here would hide why the test has failed.
        let _ = std::process::Command::new("kill").args(["-KILL", "--", &group]).status();
    }
}

/// The `supervisor.yaml` that the docs show.
fn readme_configuration() -> String {
    let blocks = include_str!("../../docs/tasks/run-on-your-machine.md").split("```yaml\n").skip(1);
    let mut blocks = blocks.filter_map(|block| block.split("```").next());
    blocks.find(|block| block.starts_with("server:")).expect("the docs show a supervisor.yaml").to_owned()
}
