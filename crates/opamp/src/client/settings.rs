//! How the client reaches its server.

use std::{fmt, path::PathBuf, time::Duration};

use crate::{
    capabilities::CapabilitySet,
    messages::{
        AgentCapabilities, Header, OpAmpConnectionSettings, ProxyConnectionSettings, TlsCertificate,
        TlsConnectionSettings,
    },
};

/// The interval of heartbeats and polls (HB-01, HTTP-04).
const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

/// A longer interval is most likely a mistake, and could overflow a clock.
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// How the client reaches its server. `Debug` shows no credential.
#[derive(Clone, PartialEq)]
pub struct ServerSettings {
    /// A `ws`, `wss`, `http` or `https` URL.
    pub endpoint: String,
    /// Headers of each request, in this order.
    pub headers: Vec<Header>,
    /// A file with a bearer token. The transport reads it for each connection, and for each HTTP request.
    pub token_file: Option<PathBuf>,
    /// The client certificate with its private key, in PEM.
    pub certificate: Option<TlsCertificate>,
    /// How to verify the server. Without CAs, the client trusts those of the system.
    pub tls: TlsConnectionSettings,
    /// The name that the server's certificate must have, if it is not the host of the endpoint.
    pub server_name: Option<String>,
    /// The proxy. Without one, the variables `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` apply.
    pub proxy: Option<ProxyConnectionSettings>,
    /// The time between heartbeats or polls. Zero turns heartbeats off; polls then keep the default of 30 s (AMB-10).
    pub heartbeat_interval: Duration,
}

/// The two transports of OpAMP.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Transport {
    /// One connection, on which both sides send at any time.
    WebSocket,
    /// One request for each message.
    Http,
}

/// Why settings cannot be used.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SettingsError {
    /// The endpoint has no scheme of OpAMP (CON-17).
    #[error("the endpoint must begin with ws://, wss://, http:// or https://")]
    Scheme,
    /// The offer has a certificate without a key, and the agent has not added its own (CSR-06).
    #[error("the agent has no private key for the offered certificate")]
    KeyMissing,
    /// The offer would send the agent's credentials to a server that is not verified.
    #[error("the offer turns off TLS or its verification, which the agent's own settings have on")]
    Insecure,
}

impl ServerSettings {
    /// Returns the default settings for an endpoint.
    #[must_use]
    pub fn new(endpoint: impl Into<String>) -> Self {
        Self {
            endpoint: endpoint.into(),
            headers: Vec::new(),
            token_file: None,
            certificate: None,
            tls: TlsConnectionSettings::default(),
            server_name: None,
            proxy: None,
            heartbeat_interval: DEFAULT_INTERVAL,
        }
    }

    /// Returns the transport that the endpoint names.
    pub fn transport(&self) -> Result<Transport, SettingsError> {
        match self.endpoint.split_once("://") {
            Some(("ws" | "wss", _)) => Ok(Transport::WebSocket),
            Some(("http" | "https", _)) => Ok(Transport::Http),
            _ => Err(SettingsError::Scheme),
        }
    }

    /// Returns whether the connection uses TLS and verifies the server.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        let uses_tls = self.endpoint.starts_with("wss://") || self.endpoint.starts_with("https://");
        uses_tls && !self.tls.insecure_skip_verify
    }

    /// Returns these settings as an offer changes them.
    ///
    /// The offer replaces endpoint, headers, certificate and interval (CON-18), and TLS and proxy if it has them (CON-22,
    /// CON-23). An offer without any credential keeps those of these settings: it could not work otherwise. So call
    /// this on the agent's own settings, and not on the result of an earlier offer.
    pub fn with_offer(&self, offer: &OpAmpConnectionSettings) -> Result<Self, SettingsError> {
        if offer.certificate.as_ref().is_some_and(|certificate| certificate.private_key.is_empty()) {
            return Err(SettingsError::KeyMissing);
        }
        // The name belongs to the certificate of one server.
        let server_name = if offer.destination_endpoint == self.endpoint { self.server_name.clone() } else { None };
        let mut settings = Self {
            endpoint: offer.destination_endpoint.clone(),
            headers: offer.headers.clone().unwrap_or_default().headers,
            token_file: None,
            certificate: offer.certificate.clone(),
            tls: offer.tls.as_ref().unwrap_or(&self.tls).clone(),
            server_name,
            proxy: offer.proxy.as_ref().or(self.proxy.as_ref()).cloned(),
            heartbeat_interval: Duration::from_secs(offer.heartbeat_interval_seconds),
        };
        settings.transport()?;
        if self.is_secure() && !settings.is_secure() {
            return Err(SettingsError::Insecure);
        }
        let is_offered = |name: &str| settings.headers.iter().any(|header| header.key.eq_ignore_ascii_case(name));
        if settings.certificate.is_none() && !is_offered("authorization") {
            let kept: Vec<_> = self.headers.iter().filter(|header| !is_offered(&header.key)).cloned().collect();
            settings.headers.extend(kept);
            settings.token_file.clone_from(&self.token_file);
            settings.certificate.clone_from(&self.certificate);
        }
        Ok(settings)
    }

    /// Returns whether a connection with these settings also serves the other ones.
    pub(super) fn connects_like(&self, other: &Self) -> bool {
        *self == Self { heartbeat_interval: self.heartbeat_interval, ..other.clone() }
    }

    /// Returns the longest time without a message. `None` if the agent may stay silent (HB-03, HB-04).
    pub(super) fn heartbeat(&self, capabilities: CapabilitySet) -> Option<Duration> {
        let interval = Some(self.heartbeat_interval.min(MAX_INTERVAL)).filter(|interval| !interval.is_zero());
        if self.transport() == Ok(Transport::Http) {
            return Some(interval.unwrap_or(DEFAULT_INTERVAL));
        }
        if capabilities.has(AgentCapabilities::ReportsHeartbeat) { interval } else { None }
    }
}

impl fmt::Debug for ServerSettings {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ServerSettings").field("transport", &self.transport()).finish_non_exhaustive()
    }
}
