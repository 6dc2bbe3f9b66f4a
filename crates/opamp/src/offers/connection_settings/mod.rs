//! Converts connection settings to the offer that the server sends.
//!
//! An agent replaces all its settings with the offered ones. Without an endpoint it rejects the offer. Without headers
//! it loses its token, without a certificate its client certificate, and without an interval its heartbeats. Therefore
//! an offer is always complete (CON-18, AMB-26). Incomplete settings are an error here and are never sent. The hash
//! covers exactly what this agent gets (CON-05, AMB-25).
//!
//! This module does not know where the values come from. The caller reads Secrets and certificates.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;
use prost::Message;

use super::{
    encoded::{EncodedOffer, OfferHash},
    history::{OfferDelivery, OfferRules},
};
use crate::{
    capabilities::CapabilitySet,
    channel::Channel,
    messages::{
        self, AgentCapabilities as Capability, ConnectionSettingsOffers, OpAmpConnectionSettings, ServerCapabilities,
        ServerToAgent,
    },
};

pub(super) const RULES: OfferRules = OfferRules {
    announced_with: &[ServerCapabilities::OffersConnectionSettings],
    accepted_with: &[
        Capability::AcceptsOpAmpConnectionSettings,
        Capability::ReportsOwnMetrics,
        Capability::ReportsOwnTraces,
        Capability::ReportsOwnLogs,
        Capability::AcceptsOtherConnectionSettings,
    ],
    reported_with: Capability::ReportsConnectionSettingsStatus,
    delivery: OfferDelivery::Once,
    reports_progress: false,
    status: |message| {
        let status = message.connection_settings_status.as_mut()?;
        Some((&status.last_connection_settings_hash, status.status, &mut status.error_message))
    },
};

/// The interval that the specification recommends. 0 on the wire would disable heartbeats (HB-02, AMB-10).
pub const DEFAULT_HEARTBEAT_SECONDS: u64 = 30;

/// The URL schemes that the endpoint of an agent may have (CON-17).
const SCHEMES: [&str; 4] = ["wss://", "ws://", "https://", "http://"];

/// A text that `Debug` omits: a token, a key or a URL with a password.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct Confidential(String);

impl Confidential {
    /// Wraps `text`.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text. Use it only to encode messages.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Confidential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Confidential")
    }
}

/// How an agent connects to the server: the values of `OpAMPConnectionSettings` with all references resolved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct OpampSettings {
    /// The URL of the server, with the scheme `wss`, `ws`, `https` or `http` (CON-17).
    pub endpoint: String,
    /// HTTP headers that the agent sends with each request, in this order and including duplicates (CON-18).
    pub headers: Vec<HttpHeader>,
    /// The client certificate. `None`: the agent uses none.
    pub certificate: Option<Certificate>,
    /// How the agent verifies the server. `None`: with `wss` and `https`, the agent trusts its system CAs.
    pub tls: Option<OpampTlsSettings>,
    /// The proxy. `None`: the agent keeps its current proxy (CON-23).
    pub proxy: Option<Proxy>,
    /// The heartbeat interval in seconds. 0 disables heartbeats (HB-03).
    pub heartbeat_seconds: u64,
}

/// How an agent connects to a destination other than the OpAMP server, with all references resolved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Destination {
    /// What the agent uses the destination for.
    pub kind: DestinationKind,
    /// The address. For own telemetry, it is a complete OTLP/HTTP URL (CON-19).
    pub endpoint: String,
    /// HTTP headers that the agent sends with each request, in this order.
    pub headers: Vec<HttpHeader>,
    /// The client certificate.
    pub certificate: Option<Certificate>,
    /// How the agent verifies the destination. `None`: the agent keeps its current settings (CON-22).
    pub tls: Option<OpampTlsSettings>,
    /// The proxy. `None`: the agent keeps its current proxy (CON-23).
    pub proxy: Option<Proxy>,
}

/// What an agent uses a destination for (CON-01).
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DestinationKind {
    /// The agent's own metrics.
    OwnMetrics,
    /// The agent's own traces.
    OwnTraces,
    /// The agent's own logs.
    OwnLogs,
    /// A purpose that the agent defines (CON-21).
    Other {
        /// The name by which the agent knows the destination.
        name: String,
        /// Further settings that the agent defines.
        settings: BTreeMap<String, String>,
    },
}

/// An HTTP header.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HttpHeader {
    /// The name of the header.
    pub name: String,
    /// The value of the header.
    pub value: Confidential,
}

/// A client certificate in PEM (CON-24).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    /// The certificate, and the intermediate certificates that are needed to verify it.
    pub certificate: String,
    /// The private key. `None` if the agent generated the key and did not share it (AMB-30).
    pub private_key: Option<Confidential>,
    /// The CA that signed the certificate. `None` if it is self-signed.
    pub authority: Option<String>,
}

/// How the agent verifies the server (CON-22).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OpampTlsSettings {
    /// The CAs to trust, in PEM. Empty if the settings name no CA.
    pub authorities: String,
    /// Whether the agent also trusts its system CAs.
    pub system_authorities: SystemAuthorities,
    /// Whether the agent verifies the server's certificate.
    pub verification: Verification,
    /// The minimum TLS version, `1.2` or `1.3`. Empty: the agent chooses.
    pub min_version: String,
    /// The maximum TLS version. Empty: the agent chooses.
    pub max_version: String,
    /// IANA names of the allowed cipher suites. Empty: the agent chooses.
    pub cipher_suites: Vec<String>,
}

/// Whether the agent trusts its system CAs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum SystemAuthorities {
    /// The agent trusts only the CAs in the settings.
    #[default]
    Ignored,
    /// The agent trusts its system CAs and the CAs in the settings.
    Trusted,
}

/// Whether the agent verifies the server's certificate.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Verification {
    /// The agent verifies the certificate.
    #[default]
    Required,
    /// The agent accepts any certificate. Only an explicit user setting leads to this.
    Skipped,
}

/// The proxy through which the agent connects to the server (CON-23).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Proxy {
    /// The URL of the proxy. It may contain a password.
    pub url: Confidential,
    /// HTTP headers of the CONNECT request, in this order.
    pub connect_headers: Vec<HttpHeader>,
}

/// The properties of an agent that affect its offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Recipient {
    /// The agent's capabilities.
    pub capabilities: CapabilitySet,
    /// The transport that the agent used last.
    pub transport: Transport,
}

/// The transport of an agent.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Transport {
    /// The server can send messages at any time.
    WebSocket,
    /// The server can only reply to polls. The agent polls at the heartbeat interval.
    Http,
}

impl From<Channel> for Transport {
    fn from(channel: Channel) -> Self {
        match channel {
            Channel::WebSocket(_) => Self::WebSocket,
            Channel::Http => Self::Http,
        }
    }
}

/// Why connection settings are incomplete. The error texts contain no setting except the endpoint.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum IncompleteSettings {
    /// The endpoint has no valid URL (CON-17).
    #[error("the endpoint {endpoint:?} is not a wss, ws, https or http URL")]
    Endpoint {
        /// The configured endpoint.
        endpoint: String,
    },
    /// A header has no name. An agent would reject it or lose its value.
    #[error("header {index} has no name")]
    HeaderName {
        /// The index of the header, from 0.
        index: usize,
    },
    /// The settings include a client certificate, but its text is empty (CON-24).
    #[error("the client certificate is empty")]
    Certificate,
    /// The settings include a proxy, but its URL is empty (CON-23).
    #[error("the proxy URL is empty")]
    ProxyUrl,
}

/// Creates the offer of these sections for one agent, which must accept each of them. The same values for the same kind
/// of agent produce the same bytes and hash in every replica and version.
pub fn encode_offer(
    opamp: Option<&OpampSettings>,
    destinations: &[Destination],
    recipient: Recipient,
) -> Result<EncodedOffer, IncompleteSettings> {
    let opamp = opamp.map(|opamp| opamp.encode(recipient)).transpose()?;
    let heartbeat = opamp.as_ref().map(|opamp| Duration::from_secs(opamp.heartbeat_interval_seconds));
    let mut settings = ConnectionSettingsOffers { opamp, ..ConnectionSettingsOffers::default() };
    for destination in destinations {
        destination.add_to(&mut settings);
    }
    let hash = OfferHash::of(&settings.encode_to_vec());
    settings.hash = Bytes::copy_from_slice(hash.as_bytes());
    let message = ServerToAgent { connection_settings: Some(settings), ..ServerToAgent::default() };
    Ok(EncodedOffer { hash, encoded: message.encode_to_vec().into(), heartbeat })
}

impl DestinationKind {
    /// Returns the capability of the agents that accept such a destination (CON-03, CON-04).
    #[must_use]
    pub fn capability(&self) -> Capability {
        match self {
            Self::OwnMetrics => Capability::ReportsOwnMetrics,
            Self::OwnTraces => Capability::ReportsOwnTraces,
            Self::OwnLogs => Capability::ReportsOwnLogs,
            Self::Other { .. } => Capability::AcceptsOtherConnectionSettings,
        }
    }
}

impl Destination {
    fn add_to(&self, offers: &mut ConnectionSettingsOffers) {
        let encoded = messages::TelemetryConnectionSettings {
            destination_endpoint: self.endpoint.clone(),
            // Without the field, the agent would keep its previous headers and send them to a new endpoint (CON-21).
            headers: Some(encode_headers(&self.headers).unwrap_or_default()),
            certificate: self.certificate.as_ref().map(Certificate::encode),
            tls: self.tls.as_ref().map(OpampTlsSettings::encode),
            proxy: self.proxy.as_ref().map(Proxy::encode),
        };
        match &self.kind {
            DestinationKind::OwnMetrics => offers.own_metrics = Some(encoded),
            DestinationKind::OwnTraces => offers.own_traces = Some(encoded),
            DestinationKind::OwnLogs => offers.own_logs = Some(encoded),
            DestinationKind::Other { name, settings } => {
                let other = messages::OtherConnectionSettings {
                    destination_endpoint: encoded.destination_endpoint,
                    headers: encoded.headers,
                    certificate: encoded.certificate,
                    other_settings: settings.clone(),
                    tls: encoded.tls,
                    proxy: encoded.proxy,
                };
                offers.other_connections.insert(name.clone(), other);
            }
        }
    }
}

impl OpampSettings {
    /// Creates an offer that contains only these settings.
    pub fn offer(&self, recipient: Recipient) -> Result<EncodedOffer, IncompleteSettings> {
        encode_offer(Some(self), &[], recipient)
    }

    fn encode(&self, recipient: Recipient) -> Result<OpAmpConnectionSettings, IncompleteSettings> {
        self.check()?;
        let tls = self.tls.clone().or_else(|| self.uses_tls().then(OpampTlsSettings::with_system_authorities));
        Ok(OpAmpConnectionSettings {
            destination_endpoint: self.endpoint.clone(),
            headers: encode_headers(&self.headers),
            certificate: self.certificate_for(recipient, tls.as_ref()),
            heartbeat_interval_seconds: self.heartbeat_seconds_for(recipient),
            tls: tls.as_ref().map(OpampTlsSettings::encode),
            proxy: self.proxy.as_ref().map(Proxy::encode),
        })
    }

    fn check(&self) -> Result<(), IncompleteSettings> {
        if !SCHEMES.iter().any(|scheme| self.endpoint.strip_prefix(scheme).is_some_and(|rest| !rest.is_empty())) {
            return Err(IncompleteSettings::Endpoint { endpoint: self.endpoint.clone() });
        }
        let connect_headers = self.proxy.iter().flat_map(|proxy| &proxy.connect_headers);
        if let Some(index) = self.headers.iter().chain(connect_headers).position(|header| header.name.is_empty()) {
            return Err(IncompleteSettings::HeaderName { index });
        }
        if self.certificate.as_ref().is_some_and(|certificate| certificate.certificate.is_empty()) {
            return Err(IncompleteSettings::Certificate);
        }
        if self.proxy.as_ref().is_some_and(|proxy| proxy.url.expose().is_empty()) {
            return Err(IncompleteSettings::ProxyUrl);
        }
        Ok(())
    }

    /// Returns whether the agent uses TLS to connect to the endpoint.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        ["wss://", "https://"].iter().any(|scheme| self.endpoint.starts_with(scheme))
    }

    /// Returns the client certificate for this agent, with the server's CAs if the agent needs them there.
    ///
    /// The collector's supervisor (v0.149) ignores `tls`. It verifies the server with `certificate.ca_cert`. If that is
    /// empty, it uses the system CAs. Without `certificate`, it does not verify the server at all. The supervisor does
    /// not report the status of connection settings, so agents without that capability get the server's CAs in
    /// `ca_cert`.
    fn certificate_for(
        &self,
        recipient: Recipient,
        tls: Option<&OpampTlsSettings>,
    ) -> Option<messages::TlsCertificate> {
        let certificate = self.certificate.as_ref().map(Certificate::encode);
        let reports_status = recipient.capabilities.has(Capability::ReportsConnectionSettingsStatus);
        let verified =
            tls.filter(|tls| self.uses_tls() && tls.verification == Verification::Required && !reports_status);
        let Some(OpampTlsSettings { authorities, .. }) = verified else { return certificate };
        let ca_cert = Bytes::copy_from_slice(authorities.as_bytes());
        Some(messages::TlsCertificate { ca_cert, ..certificate.unwrap_or_default() })
    }

    /// Returns the interval for this agent. An agent without the heartbeat capability gets 0 (HB-02). Any other agent
    /// that polls never gets 0, because the server could not reach it again (AMB-10).
    fn heartbeat_seconds_for(&self, recipient: Recipient) -> u64 {
        if !recipient.capabilities.has(Capability::ReportsHeartbeat) {
            return 0;
        }
        match (self.heartbeat_seconds, recipient.transport) {
            (0, Transport::Http) => DEFAULT_HEARTBEAT_SECONDS,
            (seconds, Transport::WebSocket | Transport::Http) => seconds,
        }
    }
}

impl Certificate {
    fn encode(&self) -> messages::TlsCertificate {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        messages::TlsCertificate {
            cert: bytes(&self.certificate),
            private_key: self.private_key.as_ref().map(|key| bytes(key.expose())).unwrap_or_default(),
            ca_cert: self.authority.as_deref().map(bytes).unwrap_or_default(),
        }
    }
}

impl OpampTlsSettings {
    /// Returns settings with which the agent trusts its system CAs.
    #[must_use]
    pub fn with_system_authorities() -> Self {
        Self { system_authorities: SystemAuthorities::Trusted, ..Self::default() }
    }

    fn encode(&self) -> messages::TlsConnectionSettings {
        messages::TlsConnectionSettings {
            ca_pem_contents: self.authorities.clone(),
            include_system_ca_certs_pool: self.system_authorities == SystemAuthorities::Trusted,
            insecure_skip_verify: self.verification == Verification::Skipped,
            min_version: self.min_version.clone(),
            max_version: self.max_version.clone(),
            cipher_suites: self.cipher_suites.clone(),
        }
    }
}

impl Proxy {
    fn encode(&self) -> messages::ProxyConnectionSettings {
        messages::ProxyConnectionSettings {
            url: self.url.expose().into(),
            connect_headers: encode_headers(&self.connect_headers),
        }
    }
}

fn encode_headers(headers: &[HttpHeader]) -> Option<messages::Headers> {
    let encode =
        |header: &HttpHeader| messages::Header { key: header.name.clone(), value: header.value.expose().into() };
    (!headers.is_empty()).then(|| messages::Headers { headers: headers.iter().map(encode).collect() })
}
