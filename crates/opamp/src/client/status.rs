//! The agent's status, and which parts of it the server does not have yet.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;

use super::MESSAGE_LIMIT;
use crate::{
    capabilities::CapabilitySet,
    messages::{
        AgentCapabilities as Capability, AgentDescription, AgentToServer, AvailableComponents, ComponentHealth,
        ConnectionSettingsStatus, ConnectionSettingsStatuses, CustomCapabilities, EffectiveConfig, PackageStatuses,
        RemoteConfigStatus, RemoteConfigStatuses, ServerCapabilities,
    },
    time::{Rate, TokenBucket},
};

/// A full report can have megabytes, so a server that asks in each reply gets one each second (STS-07).
const FULL_REPORT_RATE: Rate = Rate { burst: 3, interval: Duration::from_secs(1) };

/// What an agent says about itself. A part is sent only if `capabilities` announces it.
#[derive(Clone, Default, PartialEq)]
pub struct AgentStatus {
    /// What the agent accepts and reports. The client adds `ReportsStatus` (A2S-04).
    pub capabilities: CapabilitySet,
    /// Who the agent is.
    pub description: AgentDescription,
    /// The agent's health.
    pub health: Option<ComponentHealth>,
    /// The configuration that the agent runs. It is not sent if it has more than 32 MiB.
    pub effective_config: Option<EffectiveConfig>,
    /// The agent's components, and their hash. The components are sent only if the server asks (CMPN-02).
    pub available_components: Option<AvailableComponents>,
    /// The custom capabilities that the agent has (CUS-01).
    pub custom_capabilities: Vec<String>,
}

impl AgentStatus {
    pub(super) fn announces(&self, custom_capability: &str) -> bool {
        self.custom_capabilities.iter().any(|own| own == custom_capability)
    }
}

/// How an offer has ended.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The agent uses it.
    Applied,
    /// The agent does not use it, for this reason. The server shows the text to people.
    Failed(String),
}

impl<E: std::fmt::Display> From<Result<(), E>> for Outcome {
    fn from(result: Result<(), E>) -> Self {
        result.map_or_else(|error| Self::Failed(error.to_string()), |()| Self::Applied)
    }
}

/// The newest value of each part. Older values are never sent (RTY-04).
pub(super) struct Reports {
    status: AgentStatus,
    remote_config: RemoteConfigStatus,
    connection_settings: ConnectionSettingsStatus,
    packages: PackageStatuses,
    unsent: BTreeSet<Part>,
    /// The parts that the server has asked for, and when they may go.
    requested: Option<(BTreeSet<Part>, Instant)>,
    requests: TokenBucket,
    /// Zero until the server has announced its capabilities on this connection.
    server_capabilities: u64,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum Part {
    Description,
    Health,
    EffectiveConfig,
    RemoteConfig,
    ConnectionSettings,
    Packages,
    CustomCapabilities,
    ComponentsHash,
    Components,
}

/// All parts but the components themselves (AMB-37).
const FULL_REPORT: &[Part] = &[
    Part::Description,
    Part::Health,
    Part::EffectiveConfig,
    Part::RemoteConfig,
    Part::ConnectionSettings,
    Part::Packages,
    Part::CustomCapabilities,
    Part::ComponentsHash,
];

impl Reports {
    /// The empty results tell a server that the agent has had no offer yet (AMB-01).
    pub fn new(status: AgentStatus) -> Self {
        Self {
            status,
            remote_config: RemoteConfigStatus::default(),
            connection_settings: ConnectionSettingsStatus::default(),
            packages: PackageStatuses::default(),
            unsent: BTreeSet::new(),
            requested: None,
            requests: TokenBucket::default(),
            server_capabilities: 0,
        }
    }

    pub fn status(&self) -> &AgentStatus {
        &self.status
    }

    pub fn update(&mut self, change: impl FnOnce(&mut AgentStatus)) {
        let before = self.status.clone();
        change(&mut self.status);
        let AgentStatus {
            capabilities,
            description,
            health,
            effective_config,
            available_components,
            custom_capabilities,
        } = &self.status;
        for (differs, parts) in [
            // A new capability can announce any part.
            (*capabilities != before.capabilities, FULL_REPORT),
            (*description != before.description, &[Part::Description]),
            (*health != before.health, &[Part::Health]),
            (*effective_config != before.effective_config, &[Part::EffectiveConfig]),
            (*available_components != before.available_components, &[Part::ComponentsHash]),
            (*custom_capabilities != before.custom_capabilities, &[Part::CustomCapabilities]),
        ] {
            if differs {
                self.unsent.extend(parts);
            }
        }
    }

    /// Sets the result of a remote configuration. Without an outcome, the agent is applying it.
    pub fn set_remote_config(&mut self, hash: &[u8], outcome: Option<&Outcome>) {
        let (status, error_message) = match outcome {
            None => (RemoteConfigStatuses::Applying, String::new()),
            Some(Outcome::Applied) => (RemoteConfigStatuses::Applied, String::new()),
            Some(Outcome::Failed(reason)) => (RemoteConfigStatuses::Failed, reason.clone()),
        };
        let last_remote_config_hash = Bytes::copy_from_slice(hash);
        let new = RemoteConfigStatus { last_remote_config_hash, status: status.into(), error_message };
        if new != self.remote_config {
            self.remote_config = new;
            self.unsent.insert(Part::RemoteConfig);
        }
    }

    /// Sets the result of connection settings. Without an outcome, the agent is applying them.
    pub fn set_connection_settings(&mut self, hash: &[u8], outcome: Option<&Outcome>) {
        let (status, error_message) = match outcome {
            None => (ConnectionSettingsStatuses::Applying, String::new()),
            Some(Outcome::Applied) => (ConnectionSettingsStatuses::Applied, String::new()),
            Some(Outcome::Failed(reason)) => (ConnectionSettingsStatuses::Failed, reason.clone()),
        };
        let last_connection_settings_hash = Bytes::copy_from_slice(hash);
        let new = ConnectionSettingsStatus { last_connection_settings_hash, status: status.into(), error_message };
        if new != self.connection_settings {
            self.connection_settings = new;
            self.unsent.insert(Part::ConnectionSettings);
        }
    }

    pub fn set_packages(&mut self, statuses: PackageStatuses) {
        self.packages = statuses;
        self.unsent.insert(Part::Packages);
    }

    /// The next connection may lead to another server, with other capabilities.
    pub fn begin_connection(&mut self) {
        self.unsent = FULL_REPORT.iter().copied().collect();
        self.requested = None;
        self.server_capabilities = 0;
    }

    /// Zero means "not repeated" (S2A-07). The server gets the parts that it has only now begun to accept.
    pub fn set_server_capabilities(&mut self, capabilities: u64) {
        if capabilities == 0 {
            return;
        }
        for (capability, part) in [
            (ServerCapabilities::AcceptsEffectiveConfig, Part::EffectiveConfig),
            (ServerCapabilities::AcceptsPackagesStatus, Part::Packages),
        ] {
            if !self.server_has(capability) && capabilities & capability as u64 != 0 {
                self.unsent.insert(part);
            }
        }
        self.server_capabilities = capabilities;
    }

    /// Returns whether the server has a capability, or has announced none at all (INT-03).
    pub fn server_has(&self, capability: ServerCapabilities) -> bool {
        self.server_capabilities == 0 || self.server_capabilities & capability as u64 != 0
    }

    pub fn request_full_report(&mut self, now: Instant) {
        self.request(FULL_REPORT, now);
    }

    pub fn request_components(&mut self, now: Instant) {
        self.request(&[Part::Components], now);
    }

    fn request(&mut self, parts: &[Part], now: Instant) {
        let first = || (BTreeSet::new(), self.requests.take(1, FULL_REPORT_RATE, now).unwrap_or(now));
        let (requested, _) = self.requested.get_or_insert_with(first);
        requested.extend(parts);
    }

    /// Returns when the parts that the server has asked for may go.
    pub fn full_report_deadline(&self) -> Option<Instant> {
        self.requested.as_ref().map(|(_, at)| *at)
    }

    /// Adds the parts that the server has asked for to the next message, if their time has come.
    pub fn release_full_report(&mut self, now: Instant) {
        if let Some((parts, _)) = self.requested.take_if(|(_, at)| *at <= now) {
            self.unsent.extend(parts);
        }
    }

    pub fn has_news(&self) -> bool {
        self.unsent.iter().any(|part| self.is_wanted(*part))
    }

    /// Returns a message with the capabilities and the parts that have changed, each of them whole (CMP-03).
    pub fn take_news(&mut self) -> AgentToServer {
        let news = std::mem::take(&mut self.unsent);
        let is_new = |part| news.contains(&part) && self.is_wanted(part);
        let status = &self.status;
        let available_components = match &status.available_components {
            Some(components) if is_new(Part::Components) => Some(components.clone()),
            Some(components) if is_new(Part::ComponentsHash) => {
                Some(AvailableComponents { hash: components.hash.clone(), ..AvailableComponents::default() })
            }
            Some(_) | None => None,
        };
        AgentToServer {
            capabilities: status.capabilities.with(Capability::ReportsStatus).bits(),
            agent_description: is_new(Part::Description).then(|| status.description.clone()),
            health: is_new(Part::Health).then(|| status.health.clone()).flatten(),
            effective_config: is_new(Part::EffectiveConfig).then(|| self.effective_config()).flatten(),
            remote_config_status: is_new(Part::RemoteConfig).then(|| self.remote_config.clone()),
            connection_settings_status: is_new(Part::ConnectionSettings).then(|| self.connection_settings.clone()),
            package_statuses: is_new(Part::Packages).then(|| self.packages.clone()),
            custom_capabilities: is_new(Part::CustomCapabilities)
                .then(|| CustomCapabilities { capabilities: status.custom_capabilities.clone() }),
            available_components,
            ..AgentToServer::default()
        }
    }

    /// One that is too large is left out. It would fail each connection, and no offer could replace it.
    fn effective_config(&self) -> Option<EffectiveConfig> {
        let config = self.status.effective_config.as_ref()?;
        (config.encoded_len() <= MESSAGE_LIMIT / 2).then(|| config.clone())
    }

    /// Returns whether the agent announces a part, and the server accepts it.
    fn is_wanted(&self, part: Part) -> bool {
        let has = |capability| self.status.capabilities.has(capability);
        match part {
            Part::Description | Part::CustomCapabilities => true,
            Part::Health => has(Capability::ReportsHealth),
            Part::RemoteConfig => has(Capability::ReportsRemoteConfig),
            Part::ConnectionSettings => has(Capability::ReportsConnectionSettingsStatus),
            Part::ComponentsHash | Part::Components => has(Capability::ReportsAvailableComponents),
            Part::EffectiveConfig => {
                has(Capability::ReportsEffectiveConfig) && self.server_has(ServerCapabilities::AcceptsEffectiveConfig)
            }
            Part::Packages => {
                has(Capability::ReportsPackageStatuses) && self.server_has(ServerCapabilities::AcceptsPackagesStatus)
            }
        }
    }
}
