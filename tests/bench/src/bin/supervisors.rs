//! Compares our supervisor with the official one: their resident memory, and the gap in the data during a change.
//!
//! Both run at the same time, with the same file, collector and server. They take turns with the changes, so a busy
//! moment of the machine can hit either. `supervisors.sh` provides the API server and the operator.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use opamp_operator_api::{agent_fleet::AgentFleet, remote_config::RemoteConfig};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    process::{Child, Command},
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The number of changes for each supervisor. It is odd, so that one of them is the median.
const CHANGES: usize = 9;
/// How often the collector sends data. This is the resolution of a gap.
const DATA_INTERVAL: &str = "10ms";
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(120);

/// The largest ratios of our figures to those of the official supervisor.
const MEMORY_TARGET: f64 = 0.5;
const GAP_TARGET: f64 = 1.0;

#[derive(Parser)]
struct Arguments {
    /// Our supervisor's binary.
    #[arg(long)]
    ours: PathBuf,
    /// The official supervisor's binary.
    #[arg(long)]
    official: PathBuf,
    /// A collector with `opampextension`.
    #[arg(long)]
    collector: PathBuf,
    /// The operator's `wss` URL.
    #[arg(long)]
    endpoint: String,
    /// The file with the operator's CA.
    #[arg(long)]
    ca: PathBuf,
    /// Each supervisor gets a folder in this one, with its log.
    #[arg(long)]
    folder: PathBuf,
}

/// A supervisor with its own fleet, and its own backend.
struct Contestant {
    name: &'static str,
    program: PathBuf,
    folder: PathBuf,
    cluster: kube::Client,
    backend: SocketAddr,
    deliveries: watch::Receiver<Deliveries>,
    gaps: Vec<Duration>,
    _process: ProcessGroup,
}

/// What a backend has received.
#[derive(Default)]
struct Deliveries {
    /// The newest version of the configuration that has sent data, and when it last has.
    last: Option<(usize, Instant)>,
    /// The time between the last data of the previous version, and the first data of the newest one.
    gap: Duration,
}

/// Kills a process and its group when dropped. The official supervisor would leave its collector behind.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let Some(leader) = self.0.id() else { return };
        if let Err(error) = std::process::Command::new("kill").args(["-KILL", "--", &format!("-{leader}")]).status() {
            eprintln!("cannot stop process {leader}: {error}");
        }
    }
}

impl Contestant {
    async fn start(name: &'static str, program: &Path, arguments: &Arguments) -> anyhow::Result<Self> {
        let (program, folder) = (program.canonicalize()?, arguments.folder.canonicalize()?.join(name));
        fs::create_dir(&folder)?;
        let file = json!({
            "server": {"endpoint": arguments.endpoint, "tls": {"ca_file": arguments.ca.canonicalize()?}},
            "capabilities": {"accepts_remote_config": true, "reports_remote_config": true},
            "agent": {
                "executable": arguments.collector.canonicalize()?,
                "validate_config": true,
                "bootstrap_timeout": "30s",
                "description": {"non_identifying_attributes": {"supervisor": name}},
            },
            "storage": {"directory": folder.join("state")},
        });
        fs::write(folder.join("supervisor.yaml"), file.to_string())?;
        let log = File::create(folder.join("log"))?;
        let mut command = Command::new(&program);
        command.args(["--config", "supervisor.yaml"]).current_dir(&folder).process_group(0);
        let process = ProcessGroup(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (backend, (sender, deliveries)) = (listener.local_addr()?, watch::channel(Deliveries::default()));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A collector that stops may break its connection.
                tokio::spawn(receive_data(stream, sender.clone()));
            }
        });
        let cluster = kube::Client::try_default().await?;
        let mut contestant =
            Self { name, program, folder, cluster, backend, deliveries, gaps: Vec::new(), _process: process };
        contestant.create_fleet().await?;
        contestant.roll_out(0).await?;
        Ok(contestant)
    }

    async fn create_fleet(&self) -> anyhow::Result<()> {
        let spec = json!({
            "selector": {"matchAttributes": {"supervisor": self.name}},
            "enrollment": {"methods": ["Anonymous"]},
            "remoteConfigs": [{"name": self.name}],
            "rollout": {"steps": [{"agents": "100%"}]},
        });
        let metadata = json!({"name": self.name});
        let fleet =
            json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": metadata, "spec": spec});
        self.fleets().patch(self.name, &PatchParams::apply("bench"), &Patch::Apply(fleet)).await?;
        Ok(())
    }

    fn fleets(&self) -> Api<AgentFleet> {
        Api::namespaced(self.cluster.clone(), "telemetry")
    }

    /// Changes a header of the exporter, and waits until the fleet has completed that. Returns the gap in the data.
    async fn roll_out(&mut self, version: usize) -> anyhow::Result<Duration> {
        let scraping = json!({"collection_interval": DATA_INTERVAL, "initial_delay": "0s", "scrapers": {"memory": {}}});
        let headers = json!({"x-version": version.to_string()});
        let body = json!({
            "receivers": {"hostmetrics": scraping},
            "exporters": {"otlphttp": {"endpoint": format!("http://{}", self.backend), "headers": headers}},
            "service": {
                "telemetry": {"metrics": {"level": "none"}},
                "pipelines": {"metrics": {"receivers": ["hostmetrics"], "exporters": ["otlphttp"]}},
            },
        });
        let config = json!({
            "apiVersion": "opamp.dev/v1alpha1", "kind": "RemoteConfig", "metadata": {"name": self.name},
            "spec": {"files": [{"name": "base.yaml", "contentType": "text/yaml", "body": body.to_string()}]},
        });
        let (fleets, name) = (self.fleets(), self.name);
        let before = fleets.get(name).await?.status.unwrap_or_default().current_revision;
        let configs = Api::<RemoteConfig>::namespaced(self.cluster.clone(), "telemetry");
        configs.patch(name, &PatchParams::apply("bench"), &Patch::Apply(config)).await?;
        let completion = async {
            let has_version = |deliveries: &Deliveries| deliveries.last.is_some_and(|(last, _)| last == version);
            let gap = self.deliveries.wait_for(has_version).await?.gap;
            loop {
                let status = fleets.get(name).await?.status.unwrap_or_default();
                if status.current_revision != before && status.agents.unwrap_or_default().up_to_date == 1 {
                    return Ok(gap);
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, completion).await.with_context(|| format!("{name} has not applied version {version}"))?
    }

    /// Returns the resident memory of all processes that run the supervisor's program, in MiB. Ours has two, and the
    /// pages that they share count twice.
    fn memory(&self) -> anyhow::Result<f64> {
        let mut kibibytes = 0.0;
        for process in fs::read_dir("/proc")?.flatten().map(|entry| entry.path()) {
            let links_to = |link, target: &Path| fs::read_link(process.join(link)).is_ok_and(|found| found == target);
            if links_to("exe", &self.program) && links_to("cwd", &self.folder) {
                let status = fs::read_to_string(process.join("status"))?;
                let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
                kibibytes += line.trim().trim_end_matches(" kB").parse::<f64>()?;
            }
        }
        ensure!(kibibytes > 0.0, "{} does not run", self.name);
        Ok(kibibytes / 1024.0)
    }

    /// Returns the gap with this rank, in milliseconds. The shortest has rank 0.
    fn gap(&self, rank: usize) -> f64 {
        let mut gaps = self.gaps.clone();
        gaps.sort();
        gaps[rank].as_secs_f64() * 1_000.0
    }
}

/// Answers the requests of an OTLP exporter, and notes their times.
async fn receive_data(stream: TcpStream, deliveries: watch::Sender<Deliveries>) -> anyhow::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(stream.read_line(&mut head).await? > 0, "the connection has ended");
        }
        let number = |name| head.lines().find_map(|line| line.strip_prefix(name)?.parse::<usize>().ok());
        stream.read_exact(&mut vec![0; number("Content-Length: ").context("no length")?]).await?;
        let (version, now) = (number("X-Version: ").context("no version")?, Instant::now());
        deliveries.send_modify(|deliveries| {
            if let Some((previous, at)) = deliveries.last.replace((version, now))
                && previous != version
            {
                deliveries.gap = now - at;
            }
        });
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
    }
}

/// Prints a row, and returns whether it meets its target.
fn compare(name: &str, [official, ours]: [f64; 2], target: Option<f64>) -> bool {
    let ratio = ours / official;
    let shown = target.map(|target| format!("{target:.2}")).unwrap_or_default();
    println!("  {name:<44} {official:>9.1} {ours:>9.1} {ratio:>9.2} {shown:>9}");
    target.is_none_or(|target| ratio <= target)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut official = Contestant::start("official", &arguments.official, &arguments).await?;
    let mut ours = Contestant::start("ours", &arguments.ours, &arguments).await?;
    for version in 1..=CHANGES {
        for contestant in [&mut official, &mut ours] {
            let gap = contestant.roll_out(version).await?;
            contestant.gaps.push(gap);
        }
    }
    println!("\n{:<46} {:>9} {:>9} {:>9} {:>9}", "supervisors", "official", "ours", "ratio", "target");
    let gaps = |rank| [official.gap(rank), ours.gap(rank)];
    let is_small = compare("resident memory, MiB", [official.memory()?, ours.memory()?], Some(MEMORY_TARGET));
    let is_fast =
        compare(&format!("gap in the data, median of {CHANGES} changes, ms"), gaps(CHANGES / 2), Some(GAP_TARGET));
    compare("the longest of them, ms", gaps(CHANGES - 1), None);
    ensure!(is_small && is_fast, "our supervisor misses a target");
    Ok(())
}
