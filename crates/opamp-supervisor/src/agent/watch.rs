//! Watches an agent from its start or its reload on.

use std::{future::pending, time::Duration};

use opamp_client::{ServerSettings, describe_error, describe_request_error, http_client};
use reqwest::Url;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{process::ProcessView, words};
use crate::settings::Readiness;

/// After this time, a failure is hardly the fault of the release.
const PROVEN_AFTER: Duration = Duration::from_secs(10 * 60);

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_FAILURES: u32 = 3;

/// What has become of the agent.
#[derive(Debug, PartialEq)]
pub enum AgentEvent {
    /// It is ready, and has kept running.
    Ready,
    /// It was ready, but its probe now fails for this reason. It may become ready again.
    NotReady(String),
    /// It has run long enough to be trusted.
    Proven,
    /// It keeps its previous configuration, in these words. No event follows.
    RefusedReload(String),
    /// It has ended, or will not become ready, for this reason. No event follows.
    Failed(String),
}

/// The watch ends when this is dropped.
pub struct Watch {
    events: mpsc::Receiver<AgentEvent>,
    process: ProcessView,
    seen: Seen,
    _task: JoinSet<()>,
}

/// The numbers of telling lines that a process had printed when the watch began.
#[derive(Clone, Copy, Default)]
struct Seen {
    ready_lines: u64,
    failure_lines: Option<u64>,
}

impl Watch {
    /// Watches a process that has just started.
    pub fn start(process: ProcessView, readiness: &Readiness) -> Self {
        Self::spawn(process, readiness.clone(), Seen::default())
    }

    /// Watches a process that gets the signal to reload next.
    pub fn reload(process: ProcessView, readiness: &Readiness) -> Self {
        let printed = process.printed.borrow();
        let seen = Seen { ready_lines: printed.ready_lines, failure_lines: Some(printed.failure_lines) };
        drop(printed);
        Self::spawn(process, readiness.clone(), seen)
    }

    fn spawn(process: ProcessView, readiness: Readiness, seen: Seen) -> Self {
        let (sender, events) = mpsc::channel(1);
        let mut task = JoinSet::new();
        let watched = process.clone();
        task.spawn(async move {
            let last = tokio::select! {
                biased;
                reason = end(process.clone()) => AgentEvent::Failed(reason),
                words = refusal(process.clone(), seen) => AgentEvent::RefusedReload(words),
                reason = follow_readiness(process, &readiness, seen, &sender) => AgentEvent::Failed(reason),
            };
            send(&sender, last).await;
        });
        Self { events, process: watched, seen, _task: task }
    }

    /// Returns whether the agent has printed that it is ready since the watch began. It may not have settled yet.
    pub fn has_answered(&self) -> bool {
        self.process.printed.borrow().ready_lines > self.seen.ready_lines
    }

    /// Waits for the next event. Cancelling the call loses none.
    pub async fn next(&mut self) -> AgentEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => pending().await,
        }
    }
}

/// The task is aborted together with its receiver, so sending cannot fail.
async fn send(sender: &mpsc::Sender<AgentEvent>, event: AgentEvent) {
    drop(sender.send(event).await);
}

async fn end(mut process: ProcessView) -> String {
    let exit = process.exit_with_output().await;
    words::explain(&process.printed.borrow(), exit, "the agent")
}

async fn refusal(mut process: ProcessView, seen: Seen) -> String {
    let Some(before) = seen.failure_lines else { return pending().await };
    let printed = process.printed.wait_for(|printed| printed.failure_lines > before).await;
    match printed.ok().map(|printed| words::cause_of_refusal(&printed)) {
        Some(words) => format!("{words} (the agent has refused to reload)"),
        None => pending().await,
    }
}

/// Returns only if the agent does not become ready.
async fn follow_readiness(
    mut process: ProcessView,
    readiness: &Readiness,
    seen: Seen,
    sender: &mpsc::Sender<AgentEvent>,
) -> String {
    let probe = match readiness.probe.clone().map(Probe::new).transpose() {
        Ok(probe) => probe,
        Err(reason) => return reason,
    };
    let mut missing = String::new();
    let evidence = gather_evidence(&mut process, readiness, seen, probe.as_ref(), &mut missing);
    if timeout(readiness.start_timeout, evidence).await.is_err() {
        return format!(
            "{missing}, so the agent was not ready within agent.start_timeout ({:?})",
            readiness.start_timeout
        );
    }
    sleep(readiness.settle_time).await;
    // The exit is told after the last words, which can take a moment.
    if process.has_exited() {
        return pending().await;
    }
    send(sender, AgentEvent::Ready).await;
    keep_watching(probe.as_ref(), sender).await
}

/// `missing` says what the function is waiting for.
async fn gather_evidence(
    process: &mut ProcessView,
    readiness: &Readiness,
    seen: Seen,
    probe: Option<&Probe>,
    missing: &mut String,
) {
    if let Some(text) = &readiness.ready_output {
        *missing = format!("the output lacks {text:?}");
        if process.printed.wait_for(|printed| printed.ready_lines > seen.ready_lines).await.is_err() {
            return pending().await;
        }
    }
    let Some(probe) = probe else { return };
    *missing = "the probe does not answer".into();
    while let Err(reason) = probe.ask().await {
        *missing = reason;
        sleep(STARTUP_PROBE_INTERVAL).await;
    }
}

async fn keep_watching(probe: Option<&Probe>, sender: &mpsc::Sender<AgentEvent>) -> ! {
    let mut ready_for = Duration::ZERO;
    let mut failures = 0_u32;
    loop {
        sleep(PROBE_INTERVAL).await;
        if let Some(probe) = probe
            && let Err(reason) = probe.ask().await
        {
            ready_for = Duration::ZERO;
            failures = failures.saturating_add(1);
            if failures == PROBE_FAILURES {
                send(sender, AgentEvent::NotReady(reason)).await;
            }
            continue;
        }
        if std::mem::take(&mut failures) >= PROBE_FAILURES {
            send(sender, AgentEvent::Ready).await;
        }
        ready_for += PROBE_INTERVAL;
        if ready_for == PROVEN_AFTER {
            send(sender, AgentEvent::Proven).await;
        }
    }
}

struct Probe {
    url: Url,
    client: reqwest::Client,
}

impl Probe {
    /// Like the kubelet, it does not verify a certificate: it sends no secret, and the name is mostly `localhost`.
    fn new(url: Url) -> Result<Self, String> {
        let mut settings = ServerSettings::new(url.as_str());
        settings.tls.insecure_skip_verify = true;
        let builder = http_client(&settings).map_err(|error| describe_error(&error))?;
        let client = builder.no_proxy().pool_max_idle_per_host(0).timeout(PROBE_TIMEOUT).build();
        Ok(Self { url, client: client.map_err(|error| describe_error(&error))? })
    }

    async fn ask(&self) -> Result<(), String> {
        match self.client.get(self.url.clone()).send().await {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(format!("the probe answers {}", response.status())),
            Err(error) => Err(format!("the probe fails: {}", describe_request_error(error))),
        }
    }
}
