//! Reads the collector's counters on loopback, and reports them to the server.

use std::{
    future::pending,
    hash::{BuildHasher as _, RandomState},
    io,
    net::Ipv4Addr,
    path::Path,
    time::Duration,
};

use opamp::data_flow::{
    CAPABILITY, Period, Report,
    meter::{Meter, READING_INTERVAL},
};
use opamp_client::{Client, ServerSettings, describe_error, describe_request_error, http_client};
use serde_json::Value;
use tokio::{
    net::TcpSocket,
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::collector::{
    counters,
    routes::{Routes, routes},
};

const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the page with the counters in bytes. A usual one has 20 kB.
const PAGE_LIMIT: usize = 8 << 20;

/// After this many failed readings in a row, the server learns that there are no counters. That is repeated as often.
const FAILURES_LIMIT: u32 = 5;

/// The counters of the agent.
pub struct DataFlow {
    client: Client,
    /// Keeps the port from other processes. It never listens, so the collector can.
    _reservation: TcpSocket,
    port: u16,
    hasher: RandomState,
    run: Option<Run>,
    /// The end of the last run, until it is known whether the next one has other files.
    last: Option<(String, Period)>,
    before: Option<Period>,
}

/// The time from a start or a reload to the next.
struct Run {
    /// Names the executable and the files.
    launch: String,
    started_at: Instant,
    routes: Routes,
    meter: Meter,
    failures: u32,
    pages: mpsc::Receiver<Page>,
    _task: JoinSet<()>,
}

/// The collector's answer, or why there is none.
pub type Page = Result<String, String>;

impl DataFlow {
    /// Reserves a port for the collector, and announces the capability.
    pub fn new(client: Client) -> io::Result<Self> {
        let reservation = TcpSocket::new_v4()?;
        reservation.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        // Only now, so that the kernel has chosen a port that nobody shares.
        reservation.set_reuseaddr(true)?;
        let port = reservation.local_addr()?.port();
        client.update(|status| status.custom_capabilities = vec![CAPABILITY.into()]);
        Ok(Self {
            client,
            _reservation: reservation,
            port,
            hasher: RandomState::new(),
            run: None,
            last: None,
            before: None,
        })
    }

    /// Returns the port on which the collector must serve its counters.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Begins to read the counters of a collector that is ready, and has been running for `age`.
    pub fn begin_run(&mut self, executable: &Path, config_file: &Path, age: Duration) {
        if self.run.is_some() {
            return;
        }
        let launch = format!("{} {}", executable.display(), config_file.display());
        if let Some((_, period)) = self.last.take().filter(|(last, _)| *last != launch) {
            self.before = Some(period);
        }
        // Without the file, the counters still show the faults of exporters and receivers.
        let config = std::fs::read(config_file).ok().and_then(|file| serde_json::from_slice::<Value>(&file).ok());
        let (sender, pages) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(keep_reading(self.port, sender));
        self.run = Some(Run {
            launch,
            started_at: Instant::now().checked_sub(age).unwrap_or_else(Instant::now),
            routes: routes(&config.unwrap_or_default(), executable, &self.hasher),
            meter: new_meter(),
            failures: 0,
            pages,
            _task: task,
        });
    }

    /// Stops reading, because the collector stops or reloads.
    pub fn end_run(&mut self) {
        let Some(run) = self.run.take() else { return };
        // The server would take a late report for one of the next configuration.
        self.client.withdraw_custom_messages(CAPABILITY);
        self.last = Some((run.launch, run.meter.period()));
    }

    /// Records that a change was applied without a restart.
    pub fn continue_run(&mut self) {
        if let Some(run) = &mut self.run {
            self.before = Some(run.meter.period());
            run.meter.mark_due();
        }
    }

    /// Sends the next reading, because the server may not know the last one.
    pub fn repeat_report(&mut self) {
        if let Some(run) = &mut self.run {
            run.meter.mark_due();
        }
    }

    /// Waits for the next reading. Cancelling the call loses none.
    pub async fn next_page(&mut self) -> Page {
        let Some(run) = &mut self.run else { return pending().await };
        let Some(page) = run.pages.recv().await else { return pending().await };
        page
    }

    pub fn handle(&mut self, page: Page) {
        let Some(run) = &mut self.run else { return };
        match page {
            Ok(page) => run.record(&page),
            Err(reason) => return run.fail(&reason, self.before.as_ref(), &self.client),
        }
        if run.meter.is_due()
            && send(&Report { current: Some(run.meter.period()), before: self.before.clone() }, &self.client)
        {
            run.meter.mark_reported();
        }
    }
}

impl Run {
    fn record(&mut self, page: &str) {
        let reading = counters::reading(page, &self.routes);
        // Somebody else has told the collector to reload.
        if self.meter.has_restarted(&reading) {
            self.meter = new_meter();
            self.started_at = Instant::now().checked_sub(READING_INTERVAL).unwrap_or_else(Instant::now);
        }
        self.meter.record(&reading, self.started_at.elapsed());
        self.failures = 0;
    }

    fn fail(&mut self, reason: &str, before: Option<&Period>, client: &Client) {
        self.failures = self.failures.saturating_add(1);
        if self.failures == FAILURES_LIMIT {
            tracing::warn!(
                "Cannot read the collector's counters: {reason}. If agent.args or a wrapper sets \
                 service.telemetry.metrics, move that into agent.config_files"
            );
        }
        if self.failures.is_multiple_of(FAILURES_LIMIT) {
            send(&Report { current: None, before: before.cloned() }, client);
            self.meter.mark_due();
        }
    }
}

fn new_meter() -> Meter {
    // Each `RandomState` has other keys.
    Meter::new(u32::try_from(RandomState::new().hash_one(()) >> 32).unwrap_or_default())
}

/// Returns `false` if the server has not announced the capability.
fn send(report: &Report, client: &Client) -> bool {
    client.withdraw_custom_messages(CAPABILITY);
    client.send_custom_message(report.encode()).is_ok()
}

async fn keep_reading(port: u16, sender: mpsc::Sender<Page>) {
    let url = format!("http://127.0.0.1:{port}/metrics");
    let client = loopback_client(&url);
    loop {
        let page = match &client {
            Ok(client) => read(client, &url).await,
            Err(reason) => Err(reason.clone()),
        };
        if sender.send(page).await.is_err() {
            return;
        }
        sleep(READING_INTERVAL).await;
    }
}

fn loopback_client(url: &str) -> Result<reqwest::Client, String> {
    let mut settings = ServerSettings::new(url);
    // There is no TLS, so the CAs of the system need not be loaded.
    settings.tls.insecure_skip_verify = true;
    let builder = http_client(&settings).map_err(|error| describe_error(&error))?;
    builder.no_proxy().timeout(READ_TIMEOUT).build().map_err(|error| describe_error(&error))
}

async fn read(client: &reqwest::Client, url: &str) -> Page {
    let response = client.get(url).send().await.and_then(reqwest::Response::error_for_status);
    let mut response = response.map_err(describe_request_error)?;
    let mut page = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe_request_error)? {
        page.extend_from_slice(&chunk);
        if page.len() > PAGE_LIMIT {
            return Err(format!("the answer has more than {PAGE_LIMIT} bytes"));
        }
    }
    String::from_utf8(page).map_err(|_| "the answer is no text".into())
}
