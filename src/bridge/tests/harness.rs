//! Replicas, connections and agents for the tests.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use opamp::{
    InstanceUid,
    memory::MemoryBudget,
    messages::{
        AgentCapabilities as Capability, AgentDescription, AgentDisconnect, AgentToServer, AnyValue, ComponentHealth,
        KeyValue, RemoteConfigStatus, RemoteConfigStatuses, ServerToAgent, any_value,
    },
    session::ConnectionId,
};
use opamp_operator_core::agent_facts::AgentFacts;
use opamp_server::{Agents, CloseReason, Connection, ConnectionTransport, Exchange, ServerCertificate, now};
use prost::Message;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::{agent_table::reporter::LocalFacts as _, authentication::principal::Principal};

pub(super) use super::fleets::fleet;
use opamp_operator_api::{
    agent::AgentStatus,
    condition::{ConditionType, find},
};
use opamp_operator_core::{
    fleets::{AnonymousNamespaces, FleetEntry, Policy},
    revisions::revision::SecretContent,
};

use super::{certificate_authority::FakeSubmitter, credentials::FakeCredentials};
use crate::{
    agents::{
        cache::AgentCache,
        writer::{
            AgentViews, StatusWriter, WriterLimits, metrics::StatusWriterMetrics as WriterMetrics,
            tests::agent_objects::AgentObjects,
        },
    },
    bridge::{
        Bridge, BridgeDependencies, BridgeSettings, CredentialVerifier, SessionMetrics, SubmitCertificateRequest,
    },
    certificates::certificate_cache::CertificateCache,
    effective_configs::Store,
    fleet_cache::FleetCache,
    kubernetes::{Scope, leases::HolderIdentity},
};

/// The operator's own namespace.
pub(super) const OWN: &str = "opamp-system";
/// Longer than the writer waits for further changes.
pub(super) const WRITE_DELAY: Duration = Duration::from_secs(1);

/// The memory budget of a replica in bytes.
pub(super) const MEMORY: usize = 32 << 20;

/// A running replica.
pub(super) struct Replica {
    pub(super) bridge: Arc<Bridge>,
    pub(super) server: AgentObjects,
    pub(super) fleet_cache: Arc<FleetCache>,
    pub(super) index: AgentCache,
    pub(super) writer: StatusWriter,
    pub(super) credentials: Arc<FakeCredentials>,
    pub(super) certificates: CertificateCache,
    pub(super) requests: Arc<FakeSubmitter>,
    pub(super) listener: Arc<ServerCertificate>,
    stop: CancellationToken,
    writing: tokio::task::JoinHandle<()>,
}

impl Replica {
    /// Starts the first run of replica 0 with these fleets and an empty API server.
    pub(super) fn alone(fleets: Vec<FleetEntry>) -> Self {
        Self::first(("opamp-operator-0", "first"), fleets)
    }

    /// Starts a replica with this name and run, and an empty API server.
    pub(super) fn first(owner: (&str, &str), fleets: Vec<FleetEntry>) -> Self {
        Self::with(AgentObjects::default(), owner, fleets)
    }

    /// Starts a replica with this name and run, and an existing API server.
    pub(super) fn with(server: AgentObjects, owner: (&str, &str), fleets: Vec<FleetEntry>) -> Self {
        Self::start(server, owner, fleets, 1_000)
    }

    /// Starts a replica with this maximum number of sessions.
    pub(super) fn with_max_sessions(max_sessions: usize, fleets: Vec<FleetEntry>) -> Self {
        Self::start(AgentObjects::default(), ("opamp-operator-0", "first"), fleets, max_sessions)
    }

    fn settings(owner: HolderIdentity, max_sessions: usize) -> BridgeSettings {
        BridgeSettings {
            own_namespace: OWN.into(),
            owner,
            max_pending: 500,
            max_sessions,
            memory: MemoryBudget::new(MEMORY),
            http_silence: Duration::from_secs(300),
        }
    }

    fn start(server: AgentObjects, owner: (&str, &str), fleets: Vec<FleetEntry>, max_sessions: usize) -> Self {
        let owner = HolderIdentity::new(owner.0, owner.1);
        let policy =
            Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Offered, ..Policy::default() };
        let fleet_cache = FleetCache::fixed(fleets.into_iter().map(Arc::new).collect(), policy);
        let index = AgentCache::with_agents(server.list());
        let writer = StatusWriter::new(owner.clone(), OWN, WriterLimits::default(), WriterMetrics::default());
        let credentials = Arc::new(FakeCredentials::default());
        let texts = Store::new(Scope::All, writer.requests());
        let certificates = CertificateCache::new(&Scope::All);
        let (requests, listener) = (Arc::new(FakeSubmitter::of(&certificates)), Arc::default());
        let dependencies = BridgeDependencies {
            fleet_cache: Arc::clone(&fleet_cache),
            agent_cache: index.clone(),
            writer: writer.clone(),
            changed_agents: Arc::default(),
            stalls: Arc::default(),
            effective_configs: texts,
            credentials: Arc::clone(&credentials) as Arc<dyn CredentialVerifier>,
            certificates: certificates.clone(),
            trust: requests.trust.clone(),
            requests: Arc::clone(&requests) as Arc<dyn SubmitCertificateRequest>,
            listener: Arc::<ServerCertificate>::clone(&listener),
        };
        let bridge = Bridge::new(Self::settings(owner, max_sessions), dependencies, SessionMetrics::default());
        let stop = CancellationToken::new();
        tokio::spawn(Arc::clone(&bridge).run(stop.clone()));
        let views = Arc::clone(&bridge) as Arc<dyn AgentViews>;
        let writing = tokio::spawn(writer.clone().run(server.client(), index.clone(), views));
        Self {
            bridge,
            server,
            fleet_cache,
            index,
            writer,
            credentials,
            certificates,
            requests,
            listener,
            stop,
            writing,
        }
    }

    /// Kills the replica. It stops writing and processing changes.
    pub(super) fn kill(self) {
        self.stop.cancel();
        self.writing.abort();
    }

    /// Replaces the fleets.
    pub(super) fn publish(&self, fleets: Vec<FleetEntry>) {
        self.fleet_cache.publish(fleets.into_iter().map(Arc::new).collect());
    }

    /// Updates the cache with the objects in the API server, like the watch.
    pub(super) fn show(&self) {
        self.index.relist(self.server.list());
    }

    /// Waits until all changes are written, delivered by the watch and processed.
    pub(super) async fn settled(&self) {
        settled(&[self]).await;
    }

    /// Returns the number of agents whose status must be written.
    pub(super) fn touched(&self) -> usize {
        self.writer.pending_writes()
    }

    /// Returns the number of requests to the API server since the last call.
    pub(super) fn requests(&self) -> Requests {
        let requests = self.server.requests();
        let count = |wanted: fn(&str) -> bool| requests.iter().filter(|request| wanted(request)).count();
        Requests {
            created: count(|request| request.starts_with("POST")),
            status: count(|request| request.starts_with("PATCH") && request.ends_with(" status")),
            deleted: count(|request| request.starts_with("DELETE")),
        }
    }

    pub(super) fn status(&self, uid: InstanceUid) -> AgentStatus {
        status(&self.server, uid)
    }

    /// Returns what the leader is told about an agent.
    pub(super) fn facts(&self, uid: InstanceUid) -> Option<Arc<AgentFacts>> {
        self.bridge.facts(uid)
    }

    /// Returns the status of a condition (`True`, `False` or `Unknown`) and the reason.
    pub(super) fn condition(&self, uid: InstanceUid, kind: ConditionType) -> String {
        condition(&self.status(uid), kind)
    }

    /// Returns the replica that owns the agent's status, and the epoch.
    pub(super) fn holder(&self, uid: InstanceUid) -> (String, i64) {
        let connection = self.status(uid).connection.expect("a connection");
        (connection.replica, connection.epoch)
    }

    pub(super) fn open(&self) -> Socket {
        self.open_by(&Principal::anonymous())
    }

    /// Opens a WebSocket with this credential.
    pub(super) fn open_by(&self, principal: &Principal) -> Socket {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let id = ConnectionId::new(NUMBERS.fetch_add(1, Ordering::Relaxed));
        Socket {
            bridge: Arc::clone(&self.bridge),
            connection: connection(id, ConnectionTransport::WebSocket, principal),
        }
    }

    /// Polls once over HTTP.
    pub(super) fn poll(&self, message: &AgentToServer) -> ServerToAgent {
        self.poll_by(&Principal::anonymous(), message)
    }

    /// Polls once over HTTP with this credential.
    pub(super) fn poll_by(&self, principal: &Principal, message: &AgentToServer) -> ServerToAgent {
        let connection = connection(ConnectionId::new(0), ConnectionTransport::Http, principal);
        let mut replies = decoded(self.bridge.receive(&connection, message.encode_to_vec().into(), now()));
        assert_eq!(replies.len(), 1, "one response");
        replies.remove(0)
    }
}

/// The number of requests to the API server.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Requests {
    pub(super) created: usize,
    pub(super) status: usize,
    pub(super) deleted: usize,
}

/// Returns a count with only this number of status patches.
pub(super) fn patches(status: usize) -> Requests {
    Requests { status, ..Requests::default() }
}

/// Waits until the changes of all replicas are written, delivered by all watches and processed.
pub(super) async fn settled(replicas: &[&Replica]) {
    for _ in 0..3 {
        while replicas.iter().any(|replica| replica.touched() > 0) {
            advance(Duration::from_millis(500)).await;
        }
        replicas.iter().for_each(|replica| replica.show());
        advance(Duration::from_millis(50)).await;
    }
}

pub(super) fn status(server: &AgentObjects, uid: InstanceUid) -> AgentStatus {
    let objects: Vec<Value> =
        server.list().into_iter().filter(|object| object["metadata"]["name"] == uid.to_string()).collect();
    assert_eq!(objects.len(), 1, "one object");
    serde_json::from_value(objects[0]["status"].clone()).expect("a status")
}

fn condition(status: &AgentStatus, kind: ConditionType) -> String {
    let condition = find(&status.conditions, kind).expect("the condition");
    format!("{}, {}", condition.status, condition.reason)
}

/// Returns the namespace of the agent's object.
pub(super) fn namespace_of(server: &AgentObjects, uid: InstanceUid) -> String {
    let objects = server.list();
    let object = objects.iter().find(|object| object["metadata"]["name"] == uid.to_string()).expect("the object");
    object["metadata"]["namespace"].as_str().expect("a namespace").to_owned()
}

/// Advances the paused clock of the runtime. Takes no real time.
pub(super) async fn advance(time: Duration) {
    tokio::time::sleep(time).await;
}

fn connection(id: ConnectionId, transport: ConnectionTransport, principal: &Principal) -> Arc<Connection> {
    Arc::new(Connection::new(id, transport, Arc::new(principal.clone()), ([10, 0, 0, 7], 40_000).into()))
}

/// The client side of a WebSocket.
pub(super) struct Socket {
    bridge: Arc<Bridge>,
    pub(super) connection: Arc<Connection>,
}

impl Socket {
    /// Sends a message and returns all replies.
    pub(super) fn send_message(&self, message: &AgentToServer) -> Vec<ServerToAgent> {
        self.send(message.encode_to_vec())
    }

    /// Sends a message and returns the only reply.
    pub(super) fn send_one(&self, message: &AgentToServer) -> ServerToAgent {
        let mut replies = self.send_message(message);
        assert_eq!(replies.len(), 1, "{replies:?}");
        let reply = replies.remove(0);
        assert_eq!(reply.instance_uid, message.instance_uid, "S2A-03");
        reply
    }

    /// Sends these bytes. Like the server, tries the fast path for heartbeats first.
    pub(super) fn send(&self, payload: Vec<u8>) -> Vec<ServerToAgent> {
        if let Some(uid) = self.bridge.heartbeat(&self.connection, &payload, now()) {
            let instance_uid = Bytes::copy_from_slice(uid.as_bytes());
            return vec![ServerToAgent { instance_uid, ..ServerToAgent::default() }];
        }
        decoded(self.bridge.receive(&self.connection, payload.into(), now()))
    }

    /// Returns the messages that were pushed since the last call. There are none if the task of the connection was not
    /// woken.
    pub(super) fn pushed(&self) -> Vec<ServerToAgent> {
        if !self.connection.take_wake() {
            return Vec::new();
        }
        decoded(self.bridge.pending_messages(&self.connection, now()))
    }

    /// Returns the messages that are pushed once the bridge has followed a change of the fleets.
    pub(super) fn due(&self) -> Vec<ServerToAgent> {
        for uid in self.bridge.connections.agents(self.connection.id) {
            self.bridge.reconcile(uid);
        }
        self.pushed()
    }

    /// Returns whether the server has pinged the client since the last call.
    pub(super) fn is_pinged(&self) -> bool {
        self.connection.take_ping()
    }

    /// Answers the ping.
    pub(super) fn pong(&self) -> Vec<ServerToAgent> {
        decoded(self.bridge.pong(&self.connection, now()))
    }

    /// Returns whether the server closes the connection.
    pub(super) fn is_closed(&self) -> bool {
        self.closes_for().is_some()
    }

    /// Returns why the server closes the connection.
    pub(super) fn closes_for(&self) -> Option<CloseReason> {
        self.connection.close_reason()
    }

    /// Closes the connection.
    pub(super) fn close(self) {
        self.bridge.connection_closed(&self.connection, now());
    }
}

fn decoded(exchange: Exchange) -> Vec<ServerToAgent> {
    let decode = |outbound: opamp::session::Outbound| {
        let bytes = outbound.to_vec();
        ServerToAgent::decode(&*bytes).expect("a ServerToAgent")
    };
    exchange.send.into_iter().map(decode).collect()
}

/// Returns the hash of the configuration in a message.
pub(super) fn offered(message: &ServerToAgent) -> Option<Bytes> {
    message.remote_config.as_ref().map(|config| config.config_hash.clone())
}

/// Returns the text of the configuration in a message.
pub(super) fn text(message: &ServerToAgent) -> Option<String> {
    let files = &message.remote_config.as_ref()?.config.as_ref()?.config_map;
    files.values().next().map(|file| String::from_utf8(file.body.to_vec()).expect("text"))
}

/// Returns the new instance UID in a message.
pub(super) fn new_uid(message: &ServerToAgent) -> Option<InstanceUid> {
    InstanceUid::from_wire(&message.agent_identification.as_ref()?.new_instance_uid)
}

/// Returns whether a message requests a full report.
pub(super) fn asks_for_all(message: &ServerToAgent) -> bool {
    message.flags & 1 != 0
}

/// Creates the messages of an agent, with increasing sequence numbers.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    pub(super) uid: InstanceUid,
    pub(super) attributes: BTreeMap<String, String>,
    /// The capabilities that the agent reports.
    pub(super) capabilities: u64,
    number: u64,
}

impl Agent {
    /// Creates a collector on Linux.
    pub(super) fn new() -> Self {
        Self::of(InstanceUid::generate())
    }

    /// Creates a collector on Linux with this instance UID.
    pub(super) fn of(uid: InstanceUid) -> Self {
        let attributes = [("service.name", "otelcol"), ("os.type", "linux")];
        let capabilities = Capability::ReportsStatus as u64
            | Capability::AcceptsRemoteConfig as u64
            | Capability::ReportsRemoteConfig as u64;
        Self {
            uid,
            attributes: attributes.map(|(key, value)| (key.into(), value.into())).into(),
            capabilities,
            number: 0,
        }
    }

    fn message(&mut self) -> AgentToServer {
        self.number += 1;
        AgentToServer {
            instance_uid: Bytes::copy_from_slice(self.uid.as_bytes()),
            sequence_num: self.number,
            capabilities: self.capabilities,
            ..AgentToServer::default()
        }
    }

    /// Returns a full report with the hash and the status of the configuration.
    pub(super) fn report_of(&mut self, hash: &[u8], state: RemoteConfigStatuses) -> AgentToServer {
        let pairs = self.attributes.iter();
        let identifying_attributes = pairs.map(|(key, value)| KeyValue {
            key: key.clone(),
            value: Some(AnyValue { value: Some(any_value::Value::StringValue(value.clone())) }),
        });
        AgentToServer {
            agent_description: Some(AgentDescription {
                identifying_attributes: identifying_attributes.collect(),
                ..AgentDescription::default()
            }),
            ..self.about(hash, state, "")
        }
    }

    /// Returns a full report of an agent that has never had a configuration.
    pub(super) fn report(&mut self) -> AgentToServer {
        self.report_of(b"", RemoteConfigStatuses::Unset)
    }

    /// Returns a message with the status of the configuration.
    pub(super) fn about(&mut self, hash: &[u8], state: RemoteConfigStatuses, error: &str) -> AgentToServer {
        AgentToServer {
            remote_config_status: Some(RemoteConfigStatus {
                last_remote_config_hash: Bytes::copy_from_slice(hash),
                status: state.into(),
                error_message: error.into(),
            }),
            ..self.message()
        }
    }

    pub(super) fn unhealthy(&mut self, error: &str) -> AgentToServer {
        let health = ComponentHealth { last_error: error.into(), ..ComponentHealth::default() };
        AgentToServer { health: Some(health), ..self.message() }
    }

    pub(super) fn heartbeat(&mut self) -> AgentToServer {
        self.message()
    }

    pub(super) fn goodbye(&mut self) -> AgentToServer {
        AgentToServer { agent_disconnect: Some(AgentDisconnect {}), ..self.message() }
    }

    /// Sends a full report on this WebSocket, and reports the offered configuration as applied. The agent is then in
    /// sync.
    pub(super) fn join(&mut self, socket: &Socket) -> Option<Bytes> {
        let hash = offered(&socket.send_one(&self.report()));
        if let Some(hash) = &hash {
            socket.send_one(&self.about(hash, RemoteConfigStatuses::Applied, ""));
        }
        hash
    }
}

/// Returns the health of an agent that has started at this second, and tells that time from the time of its report.
pub(super) fn started_at(second: u64) -> ComponentHealth {
    let start = second * 1_000_000_000;
    ComponentHealth { start_time_unix_nano: start, status_time_unix_nano: start + 1, ..ComponentHealth::default() }
}
