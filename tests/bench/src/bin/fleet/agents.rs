//! Simulated agents, and the record of what they have really done.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use futures::{SinkExt as _, StreamExt as _};
use opamp::{
    InstanceUid,
    messages::{
        AgentDescription, AgentRemoteConfig, AgentToServer, AnyValue, ComponentHealth, KeyValue, RemoteConfigStatus,
        RemoteConfigStatuses, ServerToAgent, ServerToAgentFlags, any_value::Value,
    },
};
use prost::Message as _;
use rustls_pki_types::ServerName;
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::watch,
    time::{Instant, interval_at, sleep, sleep_until},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{Message, protocol::WebSocketConfig},
};

/// Status, remote configuration and its status, health, and heartbeats.
const CAPABILITIES: u64 = 0x1 | 0x2 | 0x800 | 0x1000 | 0x2000;
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// The time between an offer and its result.
const APPLY_TIME: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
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
    pub first_rollback: BTreeMap<SocketAddr, Instant>,
}

struct Agent {
    uid: InstanceUid,
    number: usize,
    sequence_num: u64,
    is_healthy: bool,
    is_connected: bool,
    status: Option<RemoteConfigStatus>,
}

/// An offer whose result is due later.
struct Application {
    due: Instant,
    uid: InstanceUid,
    version: String,
}

/// The agents that share one WebSocket, as behind a gateway.
pub struct Gateway {
    number: usize,
    agents: BTreeMap<InstanceUid, Agent>,
    applications: VecDeque<Application>,
    truth: Rc<RefCell<Truth>>,
}

type Socket = WebSocketStream<TlsStream<TcpStream>>;

impl Agent {
    fn heartbeat(&mut self) -> AgentToServer {
        self.sequence_num += 1;
        AgentToServer {
            instance_uid: self.uid.as_bytes().to_vec().into(),
            sequence_num: self.sequence_num,
            capabilities: CAPABILITIES,
            ..AgentToServer::default()
        }
    }

    fn full_report(&mut self) -> AgentToServer {
        let attribute = |key: &str, value: &str| KeyValue {
            key: key.into(),
            value: Some(AnyValue { value: Some(Value::StringValue(value.into())) }),
        };
        let description = AgentDescription {
            identifying_attributes: vec![attribute("service.name", "otelcol"), attribute("service.version", "0.149.0")],
            non_identifying_attributes: vec![
                attribute("host.name", &format!("host-{}", self.number)),
                attribute("host.arch", "amd64"),
                attribute("os.type", "linux"),
            ],
        };
        let health = ComponentHealth { healthy: self.is_healthy, start_time_unix_nano: 1 << 60, ..Default::default() };
        AgentToServer {
            agent_description: Some(description),
            health: Some(health),
            remote_config_status: self.status.clone(),
            ..self.heartbeat()
        }
    }

    fn report(&mut self, status: RemoteConfigStatuses) -> AgentToServer {
        self.status.get_or_insert_default().status = status.into();
        AgentToServer { remote_config_status: self.status.clone(), ..self.heartbeat() }
    }
}

impl Gateway {
    pub fn new(number: usize, agents: impl Iterator<Item = usize>, truth: Rc<RefCell<Truth>>) -> Self {
        let agents = agents.map(|number| {
            let uid = InstanceUid::generate();
            (uid, Agent { uid, number, sequence_num: 0, is_healthy: true, is_connected: false, status: None })
        });
        Self { number, agents: agents.collect(), applications: VecDeque::new(), truth }
    }

    /// Stays connected. After a failure it tries the next replica, as a balancer would.
    pub async fn run(mut self, replicas: Rc<[SocketAddr]>, tls: TlsConnector) {
        // Agents of one replica move to different ones.
        let stride = 1 + self.number / replicas.len() % (replicas.len() - 1);
        for replica in replicas.iter().cycle().skip(self.number % replicas.len()).step_by(stride) {
            if let Ok(socket) = self.connect(*replica, &tls).await {
                // The benchmark kills replicas, and it times out if agents stay away.
                let _ = self.serve(socket, *replica).await;
            }
            for agent in self.agents.values_mut().filter(|agent| agent.is_connected) {
                agent.is_connected = false;
                self.truth.borrow_mut().connected -= 1;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn connect(&self, replica: SocketAddr, tls: &TlsConnector) -> anyhow::Result<Socket> {
        let socket = TcpSocket::new_v4()?;
        // The server limits the share of each address.
        socket.bind((Ipv4Addr::new(127, 0, 1, u8::try_from(1 + self.number % 200)?), 0).into())?;
        let stream = tls.connect(ServerName::try_from("localhost")?, socket.connect(replica).await?).await?;
        let config = WebSocketConfig::default().read_buffer_size(4_096);
        Ok(client_async_with_config("wss://localhost/v1/opamp", stream, Some(config)).await?.0)
    }

    async fn serve(&mut self, mut socket: Socket, replica: SocketAddr) -> anyhow::Result<()> {
        let offset = HEARTBEAT_INTERVAL * u32::try_from(1 + self.number % 100)? / 100;
        let mut heartbeats = interval_at(Instant::now() + offset, HEARTBEAT_INTERVAL);
        let mut health_change = self.truth.borrow().health_change.subscribe();
        let mut messages: Vec<_> = self.agents.values_mut().map(Agent::full_report).collect();
        loop {
            for message in &messages {
                socket.feed(Message::binary([&[0][..], &message.encode_to_vec()].concat())).await?;
            }
            socket.flush().await?;
            let due = self.applications.front().map(|application| application.due);
            messages = tokio::select! {
                _ = heartbeats.tick() => self.agents.values_mut().map(Agent::heartbeat).collect(),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.finish_applications(),
                _ = health_change.changed() => self.change_health(),
                frame = socket.next() => match frame.context("the connection has ended")?? {
                    Message::Binary(frame) => self.receive(&frame, replica)?,
                    _ => Vec::new(),
                },
            };
        }
    }

    fn receive(&mut self, frame: &[u8], replica: SocketAddr) -> anyhow::Result<Vec<AgentToServer>> {
        let message = ServerToAgent::decode(frame.strip_prefix(&[0]).context("the message has no header")?)?;
        if let Some(error) = message.error_response {
            eprintln!("{replica} has refused an agent: {}", error.error_message);
            bail!("refused");
        }
        let uid = InstanceUid::from_wire(&message.instance_uid).context("invalid instance UID")?;
        let agent = self.agents.get_mut(&uid).context("unknown agent")?;
        let mut truth = self.truth.borrow_mut();
        let mut needs_report = message.flags & ServerToAgentFlags::ReportFullState as u64 != 0;
        if !agent.is_connected {
            agent.is_connected = true;
            truth.connected += 1;
            // The last agent changes its health. Otherwise a status from before a kill would look true.
            if truth.connected == truth.total {
                truth.change_health(agent);
                truth.complete_at = Some(Instant::now());
                needs_report = true;
            }
        }
        let mut replies = Vec::from_iter(needs_report.then(|| agent.full_report()));
        if let Some(offer) = message.remote_config {
            let version = version_of(&offer).context("the offer has no version")?;
            truth.record_offer(&version, replica);
            agent.status =
                Some(RemoteConfigStatus { last_remote_config_hash: offer.config_hash, ..Default::default() });
            replies.push(agent.report(RemoteConfigStatuses::Applying));
            self.applications.retain(|application| application.uid != uid);
            self.applications.push_back(Application { due: Instant::now() + APPLY_TIME, uid, version });
        }
        Ok(replies)
    }

    fn change_health(&mut self) -> Vec<AgentToServer> {
        let chosen = self.agents.values_mut().filter(|agent| agent.number % 100 == 0);
        let change = |agent: &mut Agent| {
            self.truth.borrow_mut().change_health(agent);
            agent.full_report()
        };
        chosen.map(change).collect()
    }

    fn finish_applications(&mut self) -> Vec<AgentToServer> {
        let (now, mut reports) = (Instant::now(), Vec::new());
        let due = self.applications.partition_point(|application| application.due <= now);
        for application in self.applications.drain(..due) {
            let result = self.truth.borrow_mut().apply(application.version);
            reports.extend(self.agents.get_mut(&application.uid).map(|agent| agent.report(result)));
        }
        reports
    }
}

impl Truth {
    /// Returns the age of the oldest result that a status lacks, if it counts this many agents with the version.
    pub fn lag(&self, version: &str, counted: usize) -> Duration {
        let oldest_missing = self.applied.get(version).and_then(|applied| applied.get(counted));
        oldest_missing.map(Instant::elapsed).unwrap_or_default()
    }

    fn change_health(&mut self, agent: &mut Agent) {
        agent.is_healthy = !agent.is_healthy;
        self.health_changes += 1;
        self.unhealthy = if agent.is_healthy { self.unhealthy - 1 } else { self.unhealthy + 1 };
    }

    fn record_offer(&mut self, version: &str, replica: SocketAddr) {
        if version.starts_with(REFUSED) {
            self.refusals.offers += 1;
            self.refusals.last_offer = Some(Instant::now());
        } else if self.refusals.first.is_some() {
            self.refusals.first_rollback.entry(replica).or_insert_with(Instant::now);
        }
    }

    fn apply(&mut self, version: String) -> RemoteConfigStatuses {
        if version.starts_with(REFUSED) && self.applied.contains_key(&version) {
            self.refusals.first.get_or_insert_with(Instant::now);
            return RemoteConfigStatuses::Failed;
        }
        self.applied.entry(version).or_default().push(Instant::now());
        RemoteConfigStatuses::Applied
    }
}

/// Reads `version: NAME` from the first line of the configuration.
fn version_of(offer: &AgentRemoteConfig) -> Option<String> {
    let file = offer.config.as_ref()?.config_map.values().next()?;
    Some(str::from_utf8(&file.body).ok()?.lines().next()?.strip_prefix("version: ")?.into())
}
