//! Simulated agents, and the record of what they have really done. The client library speaks the protocol for them.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use bytes::Bytes;
use opamp::{
    client::{AgentStatus, Event, Outcome},
    data_flow::{CAPABILITY, Report},
    messages::{AgentCapabilities as Capability, AgentDescription, AgentRemoteConfig, ComponentHealth, KeyValue},
};
use tokio::{sync::watch, time::Instant};

use crate::counters::Counters;

const CAPABILITIES: [Capability; 4] = [
    Capability::AcceptsRemoteConfig,
    Capability::ReportsRemoteConfig,
    Capability::ReportsHealth,
    Capability::ReportsHeartbeat,
];
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// The time between an offer and its result.
const APPLY_TIME: Duration = Duration::from_secs(1);
/// All agents refuse a version that begins like this, except the first one that gets it.
const REFUSED: &str = "bad";

/// What the agents have done. The fleet's status is compared with it.
#[derive(Default)]
pub struct Truth {
    pub total: usize,
    /// The agents that their current replica has answered.
    pub connected: usize,
    pub unhealthy: usize,
    pub health_changes: usize,
    /// The agents that have reported their counters, and the number of all these reports.
    pub reporting: usize,
    pub reports: usize,
    /// When the last agent has connected.
    pub complete_at: Option<Instant>,
    /// When agents have reported a version as applied, in ascending order.
    pub applied: BTreeMap<String, Vec<Instant>>,
    pub refusals: Refusals,
    /// Makes every hundredth agent change its health.
    pub health_change: watch::Sender<()>,
}

/// What has happened to a version that the agents refuse.
#[derive(Default)]
pub struct Refusals {
    pub first: Option<Instant>,
    /// How often the replicas have offered the version.
    pub offers: usize,
    pub last_offer: Option<Instant>,
    /// When each replica has made its first other offer after the first refusal.
    pub first_rollback: BTreeMap<String, Instant>,
}

pub struct Agent {
    pub number: usize,
    is_healthy: bool,
    is_connected: bool,
    application: Option<Application>,
    /// The version that its collector runs.
    version: String,
    /// `None` until it runs one.
    counters: Option<Counters>,
    has_reported: bool,
    truth: Rc<RefCell<Truth>>,
}

/// An offer whose result is due later.
struct Application {
    due: Instant,
    hash: Bytes,
    version: String,
}

impl Agent {
    pub fn new(number: usize, truth: Rc<RefCell<Truth>>) -> Self {
        Self {
            number,
            is_healthy: true,
            is_connected: false,
            application: None,
            version: String::new(),
            counters: None,
            has_reported: false,
            truth,
        }
    }

    pub fn status(&self) -> AgentStatus {
        let description = AgentDescription {
            identifying_attributes: vec![
                KeyValue::text("service.name", "otelcol"),
                KeyValue::text("service.version", "0.149.0"),
            ],
            non_identifying_attributes: vec![
                KeyValue::text("host.name", format!("host-{}", self.number)),
                KeyValue::text("host.arch", "amd64"),
                KeyValue::text("os.type", "linux"),
            ],
        };
        let capabilities = CAPABILITIES.into_iter().collect();
        let custom_capabilities = vec![CAPABILITY.into()];
        AgentStatus {
            capabilities,
            description,
            health: Some(self.health()),
            custom_capabilities,
            ..AgentStatus::default()
        }
    }

    fn health(&self) -> ComponentHealth {
        ComponentHealth { healthy: self.is_healthy, start_time_unix_nano: 1 << 60, ..ComponentHealth::default() }
    }

    /// Handles an event of a connection to this replica. Returns the agent's health if it has changed.
    pub fn handle(&mut self, event: Event, replica: &str) -> Option<ComponentHealth> {
        match event {
            Event::Connected => {
                self.repeat_report(Instant::now());
                return self.count_as_connected();
            }
            Event::ConnectionFailed { .. } => self.count_as_disconnected(),
            Event::RemoteConfig(offer) => self.begin_application(&offer, replica),
            unexpected => eprintln!("agent {} has got from {replica}: {unexpected:?}", self.number),
        }
        None
    }

    fn count_as_connected(&mut self) -> Option<ComponentHealth> {
        if self.is_connected {
            return None;
        }
        self.is_connected = true;
        let mut truth = self.truth.borrow_mut();
        truth.connected += 1;
        if truth.connected < truth.total {
            return None;
        }
        truth.complete_at = Some(Instant::now());
        drop(truth);
        // The last agent changes its health. Otherwise a status from before a kill would look true.
        Some(self.change_health())
    }

    fn count_as_disconnected(&mut self) {
        if self.is_connected {
            self.is_connected = false;
            self.truth.borrow_mut().connected -= 1;
        }
    }

    /// Returns whether the agent obeys [`Truth::health_change`].
    pub fn is_unsteady(&self) -> bool {
        self.number.is_multiple_of(100)
    }

    pub fn change_health(&mut self) -> ComponentHealth {
        self.is_healthy = !self.is_healthy;
        let mut truth = self.truth.borrow_mut();
        truth.health_changes += 1;
        truth.unhealthy = if self.is_healthy { truth.unhealthy - 1 } else { truth.unhealthy + 1 };
        self.health()
    }

    fn begin_application(&mut self, offer: &AgentRemoteConfig, replica: &str) {
        let version = version_of(offer).unwrap_or_default();
        self.truth.borrow_mut().record_offer(&version, replica);
        // A slice would keep the whole offer in memory.
        let hash = Bytes::copy_from_slice(&offer.config_hash);
        self.application = Some(Application { due: Instant::now() + APPLY_TIME, hash, version });
    }

    /// Returns when [`Self::finish_application`] or [`Self::due_report`] has a result.
    pub fn deadline(&self) -> Option<Instant> {
        let application = self.application.as_ref().map(|application| application.due);
        [application, self.counters.as_ref().map(Counters::due)].into_iter().flatten().min()
    }

    /// Returns the hash of the offer and its result, if that is due.
    pub fn finish_application(&mut self, now: Instant) -> Option<(Bytes, Outcome)> {
        let Application { hash, version, .. } = self.application.take_if(|application| application.due <= now)?;
        let outcome = self.truth.borrow_mut().apply(version.clone());
        if matches!(outcome, Outcome::Applied) && version != self.version {
            self.version = version;
            self.counters = Some(Counters::begin(self.number, self.counters.as_ref(), now));
        }
        Some((hash, outcome))
    }

    /// Returns the report of its counters, if that is due. A collector that restarts has none.
    pub fn due_report(&mut self, now: Instant) -> Option<Report> {
        let counters = self.counters.as_mut().filter(|counters| counters.due() <= now)?;
        if self.application.is_some() {
            counters.repeat(now);
            return None;
        }
        Some(counters.report(now))
    }

    pub fn mark_reported(&mut self, now: Instant) {
        let Some(counters) = &mut self.counters else { return };
        counters.mark_reported(now);
        let mut truth = self.truth.borrow_mut();
        truth.reports += 1;
        truth.reporting += usize::from(!self.has_reported);
        self.has_reported = true;
    }

    pub fn repeat_report(&mut self, now: Instant) {
        if let Some(counters) = &mut self.counters {
            counters.repeat(now);
        }
    }
}

impl Truth {
    /// Returns the age of the oldest result that a status lacks, if it counts this many agents with the version.
    pub fn lag(&self, version: &str, counted: usize) -> Duration {
        let oldest_missing = self.applied.get(version).and_then(|applied| applied.get(counted));
        oldest_missing.map(Instant::elapsed).unwrap_or_default()
    }

    fn record_offer(&mut self, version: &str, replica: &str) {
        if version.starts_with(REFUSED) {
            self.refusals.offers += 1;
            self.refusals.last_offer = Some(Instant::now());
        } else if self.refusals.first.is_some() {
            self.refusals.first_rollback.entry(replica.into()).or_insert_with(Instant::now);
        }
    }

    fn apply(&mut self, version: String) -> Outcome {
        if version.starts_with(REFUSED) && self.applied.contains_key(&version) {
            self.refusals.first.get_or_insert_with(Instant::now);
            return Outcome::Failed("the benchmark refuses this version".into());
        }
        self.applied.entry(version).or_default().push(Instant::now());
        Outcome::Applied
    }
}

/// Reads `version: NAME` from the first line of the configuration.
fn version_of(offer: &AgentRemoteConfig) -> Option<String> {
    let file = offer.config.as_ref()?.config_map.values().next()?;
    Some(str::from_utf8(&file.body).ok()?.lines().next()?.strip_prefix("version: ")?.into())
}
