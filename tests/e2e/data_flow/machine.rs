//! One supervisor and its collector. A local file gives the collector a reader, through which the test watches it.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use opamp::data_flow::meter::READING_INTERVAL;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::interval};

use crate::harness::{
    Operator, OwnSupervisor, Supervisor, http,
    own_supervisor::{collector_build, supervisor_file},
    system::free_address,
};

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Supervisors {
    Own,
    Official,
}

pub struct Machine {
    pub number: usize,
    pub receiver: SocketAddr,
    /// The user's reader of the collector's own metrics.
    pub metrics: SocketAddr,
    /// How often the collector has started.
    pub runs: Arc<AtomicU64>,
    _supervisors: (Option<OwnSupervisor>, Option<Supervisor>),
    _watch: JoinSet<()>,
}

/// The counters of one run of a collector, as `crates/opamp-supervisor/testdata` has them.
#[derive(Default, Serialize)]
struct Recording {
    config: Value,
    ages: Vec<u64>,
    /// The values of each series, since it has appeared.
    series: BTreeMap<String, Vec<u64>>,
}

impl Machine {
    pub fn start(folder: &Path, number: usize, supervisors: Supervisors, operator: &Operator) -> Self {
        let name = format!("host-{number}");
        let (receiver, metrics) = (free_address(), free_address());
        let recording = std::env::var_os("RECORD").map(|records| {
            let site = folder.file_name().expect("the folder has a name").display();
            Path::new(&records).join(format!("{site}-{name}.jsonl"))
        });
        let folder = folder.join(&name);
        fs::create_dir_all(&folder).expect("a folder for the machine");
        let reader = json!({"pull": {"exporter": {"prometheus": {"host": "127.0.0.1", "port": metrics.port()}}}});
        let local = json!({"service": {"telemetry": {"metrics": {"readers": [reader]}}}});
        fs::write(folder.join("local.yaml"), local.to_string()).expect("the local file is written");

        let mut file = supervisor_file(&operator.websocket());
        file["agent"]["config_files"] = json!(["local.yaml"]);
        file["agent"]["env"] = json!({"RECEIVER": receiver});
        file["agent"]["description"]["non_identifying_attributes"] = json!({"host.name": name});
        let supervisors = match supervisors {
            Supervisors::Own => (Some(OwnSupervisor::start(&folder, &file)), None),
            Supervisors::Official => {
                file["agent"]["executable"] = json!(collector_build("."));
                // It first starts the collector without `config_files`, and five of them would fight for port 8888.
                file["agent"]["args"] = json!(["--config", "local.yaml"]);
                file["agent"]["bootstrap_timeout"] = json!("60s");
                file["capabilities"]["reports_remote_config"] = json!(true);
                (None, Some(Supervisor::start_apart(&folder, &file)))
            }
        };
        let runs = Arc::default();
        let mut watch = JoinSet::new();
        watch.spawn(keep_watching(metrics, Arc::clone(&runs), recording.map(|file| (folder, file))));
        Self { number, receiver, metrics, runs, _supervisors: supervisors, _watch: watch }
    }

    /// Returns when the collector has started.
    pub async fn started_at(&self) -> Result<Instant, String> {
        let asked_at = Instant::now();
        let (_, uptime) = read(self.metrics).await?;
        asked_at.checked_sub(uptime).ok_or_else(|| "the uptime is impossible".into())
    }
}

/// Returns the collector's counters, and its uptime.
async fn read(metrics: SocketAddr) -> Result<(BTreeMap<String, f64>, Duration), String> {
    // With HTTP/1.1, the answer would come in chunks.
    let page = http::exchange(metrics, b"GET /metrics HTTP/1.0\r\n\r\n").await.map_err(|error| error.to_string())?;
    let page = String::from_utf8_lossy(&page.body);
    let samples = page.lines().filter(|line| line.starts_with("otelcol_")).filter_map(|line| line.rsplit_once(' '));
    let samples: BTreeMap<_, f64> =
        samples.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect();
    let (_, uptime) = samples.iter().find(|(name, _)| name.contains("process_uptime")).ok_or("there is no uptime")?;
    let uptime = Duration::from_secs_f64(*uptime);
    Ok((samples, uptime))
}

/// Counts the runs. With the machine's folder and a file, it also records them there.
async fn keep_watching(metrics: SocketAddr, runs: Arc<AtomicU64>, recording: Option<(PathBuf, PathBuf)>) {
    let (mut last_uptime, mut recordings) = (Duration::MAX, Vec::<Recording>::new());
    let mut readings = interval(READING_INTERVAL);
    loop {
        readings.tick().await;
        let Ok((samples, uptime)) = read(metrics).await else { continue };
        if uptime < last_uptime {
            runs.fetch_add(1, Ordering::Relaxed);
            recordings.extend(recording.as_ref().map(|(folder, _)| Recording::of_newest_config(folder)));
        }
        last_uptime = uptime;
        if let Some(((_, file), run)) = recording.as_ref().zip(recordings.last_mut()) {
            run.add(samples, uptime);
            let lines: Vec<_> = recordings.iter().map(|run| json!(run).to_string() + "\n").collect();
            fs::write(file, lines.concat()).expect("the recording is written");
        }
    }
}

impl Recording {
    fn of_newest_config(folder: &Path) -> Self {
        let is_here = |process: &PathBuf| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == folder);
        let processes = fs::read_dir("/proc").expect("Linux lists its processes").flatten().map(|entry| entry.path());
        let commands = processes.filter(is_here).filter_map(|process| fs::read_to_string(process.join("cmdline")).ok());
        let files = commands
            .filter_map(|command| Some(command.split_once("contrib\0--config\0")?.1.trim_end_matches('\0').to_owned()));
        let mut config: Value =
            files.filter_map(|file| serde_json::from_slice(&fs::read(file).ok()?).ok()).last().unwrap_or_default();
        config["service"]["telemetry"].take();
        Self { config, ..Self::default() }
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counters are whole numbers")]
    fn add(&mut self, samples: BTreeMap<String, f64>, uptime: Duration) {
        self.ages.push(uptime.as_secs());
        let counters = ["_accepted_", "_refused_", "_sent_", "_send_failed_", "_queue_size"];
        for (series, value) in samples.into_iter().filter(|(series, _)| counters.iter().any(|it| series.contains(it))) {
            // The supervisor's reader has no labels about the scope.
            let labels: Vec<_> =
                series.trim_end_matches('}').split(',').filter(|it| !it.starts_with("otel_scope")).collect();
            self.series.entry(labels.join(",") + "}").or_default().push(value as u64);
        }
    }
}
