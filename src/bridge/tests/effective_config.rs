//! The texts of effective configurations, which are stored if the fleet requests it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use opamp::{
    InstanceUid,
    messages::{
        AgentCapabilities, AgentConfigFile, AgentConfigMap, AgentDescription, AgentToServer, EffectiveConfig,
        ServerToAgent, ServerToAgentFlags,
    },
    session::{ConnectionId, Outbound},
};
use opamp_operator_api::{ObjectKey, agent::NotStored, agent_fleet::AgentFleet};
use opamp_operator_core::{
    fleets::{AnonymousNamespaces, FleetEntry, Policy, fleet::Offering},
    revisions::revision::SecretContent,
};
use opamp_server::{Agents as _, Connection, ConnectionTransport, now};
use prost::Message as _;
use serde_json::json;

use super::{certificate_authority::FakeSubmitter, credentials::FakeCredentials};
use crate::{
    agents::{
        cache::AgentCache,
        status::view::{EffectiveConfigTextView, EffectiveConfigView},
        writer::{AgentViews as _, StatusWriter, WriterLimits, metrics::StatusWriterMetrics as WriterMetrics},
    },
    authentication::principal::Principal,
    bridge::{Bridge, BridgeDependencies, BridgeSettings, SessionMetrics},
    certificates::{certificate_cache::CertificateCache, trust_store::TrustStore},
    effective_configs::{EffectiveConfigStorageResult, Store, StoreObserver as _},
    fleet_cache::FleetCache,
    kubernetes::{Scope, leases::HolderIdentity},
};

const CANARY: &str = "canary-7d1f0c55e2";
const UNKNOWN: EffectiveConfigView = EffectiveConfigView::Stored(EffectiveConfigTextView::Unknown);

/// An agent on a WebSocket, and its bridge.
struct Bench {
    bridge: Arc<Bridge>,
    fleet_cache: Arc<FleetCache>,
    texts: Store,
    socket: Arc<Connection>,
    uid: InstanceUid,
    sent_messages: u64,
}

impl Bench {
    fn start(detail: &str) -> Self {
        let policy =
            Policy { anonymous: AnonymousNamespaces::All, secrets: SecretContent::Offered, ..Policy::default() };
        let fleet_cache = FleetCache::fixed(vec![fleet(detail)], policy);
        let owner = HolderIdentity::new("replica-0", "1111111111");
        let writer =
            StatusWriter::new(owner.clone(), "opamp-system", WriterLimits::default(), WriterMetrics::default());
        let texts = Store::new(Scope::All, writer.requests());
        let settings = BridgeSettings {
            own_namespace: "opamp-system".into(),
            owner,
            max_pending: 10,
            max_sessions: 10,
            memory: opamp::memory::MemoryBudget::unlimited(),
            http_silence: Duration::from_secs(300),
        };
        let index = AgentCache::with_agents([]);
        let credentials = Arc::new(FakeCredentials::default());
        let certificates = CertificateCache::new(&Scope::All);
        let dependencies = BridgeDependencies {
            changed_agents: Arc::default(),
            stalls: Arc::default(),
            fleet_cache: Arc::clone(&fleet_cache),
            agent_cache: index,
            writer,
            effective_configs: texts.clone(),
            credentials,
            requests: Arc::new(FakeSubmitter::of(&certificates)),
            certificates,
            trust: TrustStore::new(),
            listener: Arc::default(),
        };
        let bridge = Bridge::new(settings, dependencies, SessionMetrics::default());
        let remote = ([127, 0, 0, 1], 9).into();
        let (id, transport) = (ConnectionId::new(1), ConnectionTransport::WebSocket);
        let socket = Arc::new(Connection::new(id, transport, Arc::new(Principal::anonymous()), remote));
        Self { bridge, fleet_cache, texts, socket, uid: InstanceUid::generate(), sent_messages: 0 }
    }

    /// Sends a message from the agent and returns the flags of the reply.
    fn says(&mut self, effective_config: Option<&str>) -> u64 {
        let file = |body: &str| AgentConfigFile { body: body.as_bytes().to_vec().into(), ..Default::default() };
        let config = |body| EffectiveConfig {
            config_map: Some(AgentConfigMap { config_map: BTreeMap::from([(String::new(), file(body))]) }),
        };
        let message = AgentToServer {
            instance_uid: self.uid.as_bytes().to_vec().into(),
            sequence_num: self.sent_messages,
            capabilities: (AgentCapabilities::ReportsStatus as u64)
                | (AgentCapabilities::ReportsEffectiveConfig as u64),
            agent_description: effective_config.map(|_| AgentDescription::default()),
            effective_config: effective_config.map(config),
            ..AgentToServer::default()
        };
        self.sent_messages += 1;
        let exchange = self.bridge.receive(&self.socket, message.encode_to_vec().into(), now());
        flags(&exchange.send)
    }

    /// Returns the flags of the messages that the task of the WebSocket sends when it is woken.
    fn is_due(&self) -> u64 {
        flags(&self.bridge.pending_messages(&self.socket, now()).send)
    }

    fn shown(&self) -> EffectiveConfigView {
        self.bridge.view(&self.uid).expect("a view").effective_config
    }

    /// Reports the result for the waiting text. Returns the name of its Secret.
    fn is_concluded(&self, not_stored: Option<NotStored>) -> Arc<str> {
        let secret = self.bridge.agents.inspect(self.uid, |state| state.effective_config.as_ref()?.secret()).flatten();
        let secret = secret.expect("a Secret");
        self.bridge.storage_finished(EffectiveConfigStorageResult {
            agent: self.uid,
            secret: Arc::clone(&secret),
            not_stored,
        });
        secret
    }

    fn waits(&self) -> bool {
        self.texts.counts().1 == 1
    }
}

fn flags(sent: &[Outbound]) -> u64 {
    sent.iter().fold(0, |flags, outbound| {
        let bytes = outbound.to_vec();
        flags | ServerToAgent::decode(&bytes[..]).expect("a message").flags
    })
}

fn fleet(detail: &str) -> Arc<FleetEntry> {
    let enrollment = json!({"methods": ["Anonymous"]});
    let spec = json!({"selector": {}, "enrollment": enrollment, "effectiveConfig": detail});
    let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).expect("a spec"));
    (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some("0123abcd".into()));
    Arc::new(FleetEntry::new(&fleet, Offering::NoRevision).expect("a fleet"))
}

fn kept(secret: &str) -> EffectiveConfigView {
    EffectiveConfigView::Stored(EffectiveConfigTextView::Stored { secret: secret.into() })
}

const FULL_STATE: u64 = ServerToAgentFlags::ReportFullState as u64;

#[test]
fn status_shows_the_effective_config_secret_after_it_is_written() {
    let mut bench = Bench::start("Stored");
    assert_eq!(bench.says(Some(&format!("password: {CANARY}"))), 0, "it has reported in full");
    assert_eq!((bench.shown(), bench.waits()), (UNKNOWN, true));
    let secret = bench.is_concluded(None);
    assert_eq!(bench.shown(), kept(&secret));
    assert_eq!(bench.says(None), 0, "a heartbeat");
    assert_eq!(bench.shown(), kept(&secret));
    bench.says(Some("another: text"));
    assert_eq!(bench.shown(), UNKNOWN);
    bench.is_concluded(Some(NotStored::TooMany));
    assert_eq!(bench.shown(), EffectiveConfigView::Stored(EffectiveConfigTextView::NotStored(NotStored::TooMany)));
}

#[test]
fn effective_config_text_is_stored_only_if_the_fleet_asks_for_it() {
    for (detail, expected) in [("Hash", EffectiveConfigView::Hash), ("None", EffectiveConfigView::None)] {
        let mut bench = Bench::start(detail);
        bench.says(Some("a: b"));
        assert_eq!((bench.shown(), bench.waits()), (expected, false), "{detail}");
        assert_eq!(bench.says(None), 0);
    }
}

#[test]
fn fleet_that_starts_to_store_texts_requests_them_once() {
    let mut bench = Bench::start("Hash");
    bench.says(Some("a: b"));
    bench.fleet_cache.publish(vec![fleet("Stored")]);
    bench.bridge.reconcile(bench.uid);
    assert_eq!(bench.is_due(), FULL_STATE);
    assert_eq!(bench.is_due(), 0);
    assert_eq!(bench.says(None), 0, "the delay has not passed");
    assert_eq!(bench.says(Some("a: b")), 0);
    assert!(bench.waits());
    bench.fleet_cache.publish(vec![fleet("None")]);
    bench.bridge.reconcile(bench.uid);
    assert_eq!(bench.is_due(), 0);
    assert_eq!(bench.shown(), EffectiveConfigView::None);
}

#[test]
fn heartbeats_take_the_fast_path_unless_the_text_is_missing() {
    let mut bench = Bench::start("Stored");
    let mut is_fast = Vec::new();
    // The limit for texts in a row is 5.
    for number in 0..6 {
        bench.says(Some(&format!("number: {number}")));
        let is_set = bench.bridge.agents.inspect(bench.uid, |state| state.is_fast_path_open(now().instant));
        is_fast.push(is_set.expect("a session"));
    }
    assert_eq!(is_fast[4..], [true, false]);
    assert_eq!(bench.says(None), FULL_STATE);
}

#[test]
fn deleted_effective_config_secret_is_recreated() {
    let mut bench = Bench::start("Stored");
    bench.says(Some("a: b"));
    let secret = bench.is_concluded(None);
    bench.bridge.secrets_deleted(&BTreeSet::from([ObjectKey::new("telemetry", "opamp-effective-0123abcd-0000000000")]));
    assert_eq!((bench.is_due(), bench.shown()), (0, kept(&secret)));
    bench.bridge.secrets_deleted(&BTreeSet::from([ObjectKey::new("telemetry", &*secret)]));
    assert_eq!((bench.is_due(), bench.shown()), (FULL_STATE, UNKNOWN));
    bench.says(Some("a: b"));
    let secret = bench.is_concluded(None);
    assert_eq!(bench.shown(), kept(&secret));
}

#[test]
fn rejected_text_is_requested_again_when_there_is_space() {
    let mut bench = Bench::start("Stored");
    bench.says(Some("a: b"));
    bench.is_concluded(Some(NotStored::TooMany));
    assert_eq!(bench.is_due(), 0);
    bench.bridge.space_available(bench.uid);
    assert_eq!(bench.is_due(), FULL_STATE);
}
