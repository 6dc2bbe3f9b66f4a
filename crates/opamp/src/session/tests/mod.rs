//! Transcripts: messages of an agent and the replies to them. The harness checks the invariants after every step.

mod certificates;
mod commands;
mod connection_settings;
mod convergence;
mod custom;
mod duplicates;
mod hostile;
mod offers;
mod presence;
mod settings_convergence;
mod size;
mod status;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use jiff::Timestamp;
use prost::Message;

use super::*;
use crate::{
    capabilities::CapabilitySet,
    inbound::{Inbound, decode},
    messages::{
        AgentCapabilities as Capability, AgentConfigFile, AgentConfigMap, AgentDescription, AgentDisconnect,
        AgentRemoteConfig, AgentToServer, AnyValue, AvailableComponents, CertificateRequest, ComponentDetails,
        ComponentHealth, ConnectionSettingsRequest, ConnectionSettingsStatus, ConnectionSettingsStatuses,
        CustomCapabilities, EffectiveConfig, KeyValue, OpAmpConnectionSettingsRequest, RemoteConfigStatus,
        RemoteConfigStatuses, ServerToAgent, any_value::Value,
    },
    offers::{
        CertificateRequests, EncodedOffer, Offer, OfferHash,
        connection_settings::{OpampSettings, Recipient, Transport},
    },
};

pub(super) const HTTP: Channel = Channel::Http;
pub(super) const FULL_STATE: u64 = 1;
pub(super) const COMPONENTS: u64 = 2;
/// The server's capabilities without certificate requests.
pub(super) const SERVER_CAPABILITIES: u64 = 0x3f;
/// Accepts connection settings but never reports their status, like the collector's supervisor.
pub(super) const ACCEPTS_SETTINGS: u64 = CAPABLE | Capability::AcceptsOpAmpConnectionSettings as u64;
/// Accepts connection settings and reports their status.
pub(super) const REPORTS_SETTINGS: u64 = ACCEPTS_SETTINGS | Capability::ReportsConnectionSettingsStatus as u64;
/// Reports everything that this server takes, and accepts configurations.
pub(super) const CAPABLE: u64 = Capability::ReportsStatus as u64
    | Capability::AcceptsRemoteConfig as u64
    | Capability::ReportsEffectiveConfig as u64
    | Capability::ReportsHealth as u64
    | Capability::ReportsRemoteConfig as u64;

pub(super) fn socket(number: u64) -> Channel {
    Channel::WebSocket(ConnectionId::new(number))
}

pub(super) fn uid() -> InstanceUid {
    InstanceUid::from_wire(&[0x0b; 16]).unwrap()
}

/// Returns an offer of one file with this content. The hash covers only the content.
pub(super) fn offering(content: &str) -> Offer {
    let hash = OfferHash::of(content.as_bytes());
    let file = AgentConfigFile {
        body: Bytes::copy_from_slice(content.as_bytes()),
        content_type: String::new(),
        role: String::new(),
    };
    let config = AgentConfigMap { config_map: BTreeMap::from([(String::new(), file)]) };
    let remote_config =
        AgentRemoteConfig { config: Some(config), config_hash: Bytes::copy_from_slice(hash.as_bytes()) };
    let message = ServerToAgent { remote_config: Some(remote_config), ..ServerToAgent::default() };
    let encoded = message.encode_to_vec().into();
    Offer { remote_config: Some(Arc::new(EncodedOffer { hash, encoded, heartbeat: None })), ..Offer::default() }
}

/// Returns connection settings with this host.
pub(super) fn settings(host: &str) -> Arc<EncodedOffer> {
    settings_with(host, 1, 30)
}

/// Returns connection settings for an agent with these capabilities, with this interval.
pub(super) fn settings_with(host: &str, capabilities: u64, heartbeat_seconds: u64) -> Arc<EncodedOffer> {
    let settings = OpampSettings {
        endpoint: format!("wss://{host}/v1/opamp"),
        headers: Vec::new(),
        certificate: None,
        tls: None,
        proxy: None,
        heartbeat_seconds,
    };
    let recipient = Recipient { capabilities: CapabilitySet::from_bits(capabilities), transport: Transport::WebSocket };
    Arc::new(settings.offer(recipient).unwrap())
}

/// Returns an offer that contains only connection settings with this host.
pub(super) fn offering_settings(host: &str) -> Offer {
    Offer { connection_settings: Some(settings(host)), ..Offer::default() }
}

/// Returns a value for one kind of offer, and none for the others.
pub(super) fn only<T>(kind: OfferKind, value: impl Into<T>) -> PerKind<Option<T>> {
    PerKind::default().with(kind, Some(value.into()))
}

pub(super) fn hash_of(content: &str) -> Vec<u8> {
    if content.is_empty() { Vec::new() } else { OfferHash::of(content.as_bytes()).as_bytes().to_vec() }
}

pub(super) fn settings_hash(host: &str) -> Vec<u8> {
    if host.is_empty() { Vec::new() } else { settings(host).hash.as_bytes().to_vec() }
}

/// A message under construction.
#[derive(Clone)]
pub(super) struct MessageBuilder(pub(super) AgentToServer);

/// Returns a message with only the instance UID and this sequence number.
pub(super) fn say(number: u64) -> MessageBuilder {
    let instance_uid = Bytes::copy_from_slice(uid().as_bytes());
    MessageBuilder(AgentToServer { instance_uid, sequence_num: number, ..AgentToServer::default() })
}

/// Returns everything that a [`CAPABLE`] agent reports. It has no configuration yet.
pub(super) fn full(number: u64) -> MessageBuilder {
    say(number)
        .capable(CAPABLE)
        .named("edge-1")
        .health("")
        .running("receivers: {}")
        .status("", RemoteConfigStatuses::Unset)
}

impl MessageBuilder {
    pub(super) fn capable(mut self, bits: u64) -> Self {
        self.0.capabilities = bits;
        self
    }

    pub(super) fn named(mut self, host: &str) -> Self {
        let value = Some(AnyValue { value: Some(Value::StringValue(host.into())) });
        let identifying_attributes = vec![KeyValue { key: "host.name".into(), value }];
        self.0.agent_description =
            Some(AgentDescription { identifying_attributes, non_identifying_attributes: Vec::new() });
        self
    }

    /// Healthy if `error` is empty.
    pub(super) fn health(mut self, error: &str) -> Self {
        let healthy = error.is_empty();
        self.0.health = Some(ComponentHealth { healthy, last_error: error.into(), ..ComponentHealth::default() });
        self
    }

    pub(super) fn running(mut self, content: &str) -> Self {
        let body = Bytes::copy_from_slice(content.as_bytes());
        let file = AgentConfigFile { body, content_type: "text/yaml".into(), role: String::new() };
        let config_map = Some(AgentConfigMap { config_map: BTreeMap::from([(String::new(), file)]) });
        self.0.effective_config = Some(EffectiveConfig { config_map });
        self
    }

    pub(super) fn status(mut self, content: &str, status: RemoteConfigStatuses) -> Self {
        let failed = status == RemoteConfigStatuses::Failed;
        self.0.remote_config_status = Some(RemoteConfigStatus {
            last_remote_config_hash: hash_of(content).into(),
            status: status.into(),
            error_message: if failed { "no such exporter".into() } else { String::new() },
        });
        self
    }

    /// Adds the status of the settings with this host. An empty host stands for no settings.
    pub(super) fn settings(mut self, host: &str, status: ConnectionSettingsStatuses) -> Self {
        let failed = status == ConnectionSettingsStatuses::Failed;
        self.0.connection_settings_status = Some(ConnectionSettingsStatus {
            last_connection_settings_hash: settings_hash(host).into(),
            status: status.into(),
            error_message: if failed { "no route to host".into() } else { String::new() },
        });
        self
    }

    /// Adds a certificate request.
    pub(super) fn asking(mut self, csr: &[u8]) -> Self {
        let certificate_request = Some(CertificateRequest { csr: Bytes::copy_from_slice(csr) });
        let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request });
        self.0.connection_settings_request = Some(ConnectionSettingsRequest { opamp });
        self
    }

    pub(super) fn components(mut self, hash: &[u8], names: &[&str]) -> Self {
        let components = names.iter().map(|name| ((*name).into(), ComponentDetails::default())).collect();
        self.0.available_components = Some(AvailableComponents { components, hash: Bytes::copy_from_slice(hash) });
        self
    }

    pub(super) fn custom(mut self, names: &[&str]) -> Self {
        let capabilities = names.iter().map(|name| (*name).into()).collect();
        self.0.custom_capabilities = Some(CustomCapabilities { capabilities });
        self
    }

    pub(super) fn goodbye(mut self) -> Self {
        self.0.agent_disconnect = Some(AgentDisconnect {});
        self
    }

    pub(super) fn wanting_a_uid(mut self) -> Self {
        self.0.flags = 1;
        self
    }

    fn bytes(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }
}

/// A session with its clock and its offer.
pub(super) struct SessionHarness {
    pub(super) session: Session,
    pub(super) now: Now,
    pub(super) offer: Offer,
    /// Messages that were sent besides the reply, until a test reads them.
    pub(super) pushed: Vec<(Channel, ServerToAgent)>,
    /// Effects of the last step, without the sent messages.
    pub(super) effects: Effects,
    /// The certificate request in the last message, if the caller had to decide about it.
    pub(super) request: Option<Bytes>,
    /// The decision about the next request.
    pub(super) answer: CertificateAnswer,
}

impl SessionHarness {
    pub(super) fn new() -> Self {
        Self::with(Session::new(uid(), None))
    }

    pub(super) fn with(session: Session) -> Self {
        Self {
            session,
            now: Now { instant: Instant::now(), wall: Timestamp::UNIX_EPOCH },
            offer: Offer::default(),
            pushed: Vec::new(),
            effects: Effects::default(),
            request: None,
            answer: CertificateAnswer::Pending,
        }
    }

    /// Creates a harness with an agent that has reported in full with sequence number 1.
    pub(super) fn known(channel: Channel) -> Self {
        let mut harness = Self::new();
        let _ = harness.receive(channel, full(1));
        harness
    }

    pub(super) fn later(&mut self, seconds: u64) {
        let distance = Duration::from_secs(seconds);
        self.now.instant += distance;
        self.now.wall += distance;
    }

    /// Receives a message of the agent and returns the only reply.
    pub(super) fn receive(&mut self, from: Channel, say: impl std::borrow::Borrow<MessageBuilder>) -> ServerToAgent {
        self.receive_bytes(from, say.borrow().bytes())
    }

    pub(super) fn receive_bytes(&mut self, from: Channel, bytes: Bytes) -> ServerToAgent {
        self.receive_inbound(from, decode(bytes).unwrap())
    }

    /// Receives a poll from this host and TCP port.
    pub(super) fn receive_poll(
        &mut self,
        host: u8,
        port: u16,
        say: impl std::borrow::Borrow<MessageBuilder>,
    ) -> ServerToAgent {
        let inbound = decode(say.borrow().bytes()).unwrap();
        self.receive_inbound(HTTP, Inbound { remote: Some(([10, 0, 0, host], port).into()), ..inbound })
    }

    fn receive_inbound(&mut self, from: Channel, inbound: Inbound) -> ServerToAgent {
        let request = inbound.certificate_request().ok().flatten().map(Bytes::copy_from_slice);
        let processed = self.session.receive(inbound, from, self.now);
        self.request = request.filter(|_| processed.takes_offer());
        if self.request.is_some() && self.offer.certificate_requests == CertificateRequests::Served {
            self.session.answer_certificate_request(std::mem::replace(&mut self.answer, CertificateAnswer::Pending));
        }
        let effects = self.session.answer(processed, &self.offer, self.now);
        self.note(effects);
        let (channel, reply) = self.pushed.pop().expect("every message has a reply (STS-05)");
        assert_eq!(channel, from, "the reply goes back where the message came from");
        let more = self.pushed.iter().filter(|(channel, _)| *channel == from).count();
        assert_eq!(more, 0, "there is one reply");
        reply
    }

    pub(super) fn pushes(&mut self) -> Vec<(Channel, ServerToAgent)> {
        let effects = self.session.push(&self.offer, self.now);
        self.note(effects);
        std::mem::take(&mut self.pushed)
    }

    /// Refuses a certificate that the agent requested earlier.
    pub(super) fn refuses(&mut self, reason: &str) -> Vec<(Channel, ServerToAgent)> {
        self.session.answer_certificate_request(CertificateAnswer::Refused(reason.into()));
        self.pushes()
    }

    /// Handles expired deadlines, as the caller does.
    pub(super) fn expires(&mut self) -> Vec<(Channel, ServerToAgent)> {
        let effects = self.session.expire(self.now);
        self.note(effects);
        std::mem::take(&mut self.pushed)
    }

    pub(super) fn pongs(&mut self, number: u64) -> Vec<(Channel, ServerToAgent)> {
        let effects = self.session.pong(ConnectionId::new(number));
        self.note(effects);
        std::mem::take(&mut self.pushed)
    }

    pub(super) fn closes(&mut self, number: u64) -> Vec<(Channel, ServerToAgent)> {
        let effects = self.session.socket_closed(ConnectionId::new(number), self.now);
        self.note(effects);
        std::mem::take(&mut self.pushed)
    }

    fn note(&mut self, mut effects: Effects) {
        for (channel, outbound) in std::mem::take(&mut effects.send) {
            let message = self.decoded(&outbound);
            self.pushed.push((channel, message));
        }
        self.effects = effects;
    }

    /// Decodes a sent message and checks the rules that apply to every message.
    fn decoded(&self, outbound: &Outbound) -> ServerToAgent {
        let bytes = outbound.to_vec();
        let message = ServerToAgent::decode(&bytes[..]).unwrap();
        assert_eq!(message.instance_uid, self.session.uid().as_bytes()[..], "S2A-03: uid echo");
        assert_eq!(message.capabilities & !0x7f, 0, "S2A-06: mask");
        assert_eq!(message.capabilities & 1, u64::from(message.capabilities != 0), "S2A-08: AcceptsStatus");
        assert_eq!(message.flags & !0x3, 0, "S2A-10: mask");
        if let Some(error) = message.error_response.clone() {
            assert_eq!(error.r#type, 1, "ERR-02");
            let uid = message.instance_uid.clone();
            let alone = ServerToAgent { instance_uid: uid, error_response: Some(error), ..ServerToAgent::default() };
            assert_eq!(message, alone, "S2A-05: an error stands alone");
        }
        if let Some(settings) = &message.connection_settings {
            assert_eq!(settings.hash.len(), 32, "AMB-35: the hash is never empty");
            assert!(!settings.opamp.as_ref().unwrap().destination_endpoint.is_empty(), "CON-17");
        }
        if let Some(config) = &message.remote_config {
            assert!(self.session.record().capabilities.has(Capability::AcceptsRemoteConfig), "CFG-02: gate");
            assert_eq!(config.config_hash.len(), 32, "CFG-08: the hash is never empty");
        }
        if let Some(identification) = &message.agent_identification {
            let uid = InstanceUid::from_wire(&identification.new_instance_uid).expect("S2A-04: 16 bytes");
            assert_eq!((uid.as_bytes()[6] >> 4, uid.as_bytes()[8] >> 6), (7, 2), "S2A-04: version 7");
            assert_ne!(uid, self.session.uid(), "S2A-04: another one");
        }
        message
    }

    pub(super) fn is_connected(&self) -> bool {
        self.session.channel().is_some()
    }
}

/// Returns the content of the offered configuration.
pub(super) fn content_of(message: &ServerToAgent) -> Option<String> {
    let config = message.remote_config.as_ref()?.config.as_ref()?;
    Some(String::from_utf8(config.config_map[""].body.to_vec()).unwrap())
}

/// Returns the host in the offered connection settings.
pub(super) fn host_in(message: &ServerToAgent) -> Option<String> {
    let endpoint = &message.connection_settings.as_ref()?.opamp.as_ref()?.destination_endpoint;
    Some(endpoint.strip_prefix("wss://")?.strip_suffix("/v1/opamp")?.into())
}

/// Returns the text of an error.
pub(super) fn error_in(message: &ServerToAgent) -> Option<&str> {
    message.error_response.as_ref().map(|error| error.error_message.as_str())
}

/// Returns whether the message is a plain acknowledgement. Over HTTP it also contains the capabilities (S2A-01,
/// AMB-05).
pub(super) fn is_acknowledgement(message: &ServerToAgent) -> bool {
    let uid = message.instance_uid.clone();
    let capabilities = message.capabilities;
    *message == ServerToAgent { instance_uid: uid, capabilities, ..ServerToAgent::default() }
}

pub(super) fn new_uid_in(message: &ServerToAgent) -> Option<InstanceUid> {
    InstanceUid::from_wire(&message.agent_identification.as_ref()?.new_instance_uid)
}
