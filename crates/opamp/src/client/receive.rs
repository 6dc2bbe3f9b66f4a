//! Processes the messages of the server.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;

use super::{ClientSession, ConnectionFailure, Event, Trial, link::Link};
use crate::{
    InstanceUid,
    capabilities::CapabilitySet,
    cost,
    messages::{
        AgentCapabilities as Capability, CommandType, ConnectionSettingsOffers, ServerErrorResponse,
        ServerErrorResponseType, ServerToAgent, ServerToAgentFlags, server_error_response::Details,
    },
    text::{ERROR_LIMIT, shorten},
    time::Rate,
    violation::Violation,
};

/// The agent echoes and stores hashes, and the names and versions of packages. The longest hash in use has 64 bytes.
const ECHO_LIMIT: usize = 1_024;

/// How often the server can change the instance UID. The agent stores each one, and requests a certificate for it.
const UID_RATE: Rate = Rate { burst: 5, interval: Duration::from_secs(60) };

impl ClientSession {
    /// Processes one `ServerToAgent`, without the header of a WebSocket message. An invalid one ends the connection.
    pub fn receive(&mut self, payload: Bytes, now: Instant) {
        if !matches!(self.link, Link::Open(_)) {
            return;
        }
        let mut message = match decode(payload) {
            Ok(message) => message,
            Err(reason) => return self.connection_failed(ConnectionFailure::Broken(reason), now),
        };
        if !self.is_addressee(&message.instance_uid) {
            return;
        }
        let Link::Open(open) = &mut self.link else { return };
        let is_answer = std::mem::take(&mut open.is_awaiting_answer);
        // An error excludes all other fields (S2A-05).
        if let Some(error) = message.error_response.take() {
            let event = self.receive_error(&error, now);
            // Errors about no message would only fill the agent's log.
            if let Some(event) = event.filter(|event| is_answer || matches!(event, Event::CertificateRefused(_))) {
                self.inbox.notify(event);
            }
            return;
        }
        self.establish(now);
        self.reports.set_server_capabilities(message.capabilities);
        // So does a command (CMD-02).
        if let Some(command) = message.command {
            let is_restart = command.r#type == i32::from(CommandType::Restart);
            if is_restart && self.capabilities().has(Capability::AcceptsRestartCommand) {
                self.inbox.notify(Event::Restart);
            }
            return;
        }
        self.receive_requests(&message, now);
        self.receive_offers(&mut message, now);
        self.receive_custom(message);
    }

    fn capabilities(&self) -> CapabilitySet {
        self.reports.status().capabilities
    }

    /// A server that cannot decode a message answers without a UID (AMB-19).
    fn is_addressee(&self, uid: &[u8]) -> bool {
        uid.is_empty() || uid == self.uid.as_bytes() || uid == self.previous_uid.as_bytes()
    }

    fn establish(&mut self, now: Instant) {
        let Link::Open(open) = &mut self.link else { return };
        if open.established_at.is_some() {
            return;
        }
        open.established_at = Some(now);
        match self.trial.take() {
            Some(Trial::OfPreferred { .. }) => self.inbox.settings_tried(Ok(())),
            Some(Trial::OfWayBack { failure, .. }) => self.inbox.settings_tried(Err(failure)),
            None => {}
        }
        self.inbox.notify(Event::Connected);
    }

    /// Returns an event unless the error ends the connection.
    fn receive_error(&mut self, error: &ServerErrorResponse, now: Instant) -> Option<Event> {
        let words = shorten(&error.error_message, ERROR_LIMIT);
        if error.r#type() == ServerErrorResponseType::Unavailable {
            let retry_after = error.details.map(|Details::RetryInfo(retry)| retry.retry_after_nanoseconds);
            self.connection_failed(ConnectionFailure::Busy { retry_after: retry_after.map(Duration::from_nanos) }, now);
            return None;
        }
        if self.trial.is_some() {
            self.connection_failed(ConnectionFailure::Broken(format!("the server answers: {words}")), now);
            return None;
        }
        // The refusal of a request can come with any later reply (AMB-29).
        let is_bad_request = error.r#type() == ServerErrorResponseType::BadRequest;
        if self.certificate_request.take_if(|request| is_bad_request && request.is_sent).is_some() {
            return Some(Event::CertificateRefused(words));
        }
        Some(Event::ServerError(words))
    }

    fn receive_requests(&mut self, message: &ServerToAgent, now: Instant) {
        if message.flags & ServerToAgentFlags::ReportFullState as u64 != 0 {
            self.reports.request_full_report(now);
        }
        if message.flags & ServerToAgentFlags::ReportAvailableComponents as u64 != 0 {
            self.reports.request_components(now);
        }
        let assigned = message.agent_identification.as_ref();
        if let Some(uid) = assigned.and_then(|assigned| InstanceUid::from_wire(&assigned.new_instance_uid))
            && uid != self.uid
            && self.uid_changes.try_take(UID_RATE, now).is_ok()
        {
            self.previous_uid = self.uid;
            self.uid = uid;
            self.wants_uid = false;
            // The request names the previous UID (CSR-09).
            self.certificate_request = None;
            self.reports.request_full_report(now);
            self.inbox.notify(Event::InstanceUid(uid));
        }
    }

    /// Ignores offers for which the agent has no capability (A2S-06).
    fn receive_offers(&mut self, message: &mut ServerToAgent, now: Instant) {
        let capabilities = self.capabilities();
        if capabilities.has(Capability::AcceptsRemoteConfig)
            && let Some(offer) = message.remote_config.take()
        {
            let hash = offer.config_hash.clone();
            if self.inbox.remote_config.put(&hash, Event::RemoteConfig(offer), now) {
                self.reports.set_remote_config(&hash, None);
            }
        }
        if capabilities.has(Capability::AcceptsPackages)
            && let Some(offer) = message.packages_available.take()
        {
            let hash = offer.all_packages_hash.clone();
            self.inbox.packages.put(&hash, Event::Packages(offer), now);
        }
        if let Some(offer) = message.connection_settings.take().and_then(|offer| self.accepted_sections(offer)) {
            let hash = offer.hash.clone();
            if self.inbox.connection_settings.put(&hash, Event::ConnectionSettings(Box::new(offer)), now) {
                self.reports.set_connection_settings(&hash, None);
            }
        }
    }

    /// Returns `None` if no section is left.
    fn accepted_sections(&self, mut offer: ConnectionSettingsOffers) -> Option<ConnectionSettingsOffers> {
        let capabilities = self.capabilities();
        // A certificate request is consent to its answer (AMB-32).
        if !capabilities.has(Capability::AcceptsOpAmpConnectionSettings) && self.certificate_request.is_none() {
            offer.opamp = None;
        }
        for (section, capability) in [
            (&mut offer.own_metrics, Capability::ReportsOwnMetrics),
            (&mut offer.own_traces, Capability::ReportsOwnTraces),
            (&mut offer.own_logs, Capability::ReportsOwnLogs),
        ] {
            if !capabilities.has(capability) {
                *section = None;
            }
        }
        if !capabilities.has(Capability::AcceptsOtherConnectionSettings) {
            offer.other_connections.clear();
        }
        let empty = ConnectionSettingsOffers { hash: offer.hash.clone(), ..ConnectionSettingsOffers::default() };
        (offer != empty).then_some(offer)
    }

    fn receive_custom(&mut self, message: ServerToAgent) {
        if let Some(announced) = message.custom_capabilities {
            self.server_custom_capabilities = announced.capabilities;
        }
        if let Some(custom) = message.custom_message
            && self.reports.status().announces(&custom.capability)
        {
            self.inbox.add_custom_message(custom);
        }
    }
}

/// Decodes a message whose cost is known to be bounded. An error is a text for people.
fn decode(payload: Bytes) -> Result<ServerToAgent, String> {
    let invalid = |detail: &str| format!("the server's message is invalid: {}", shorten(detail, ERROR_LIMIT));
    match cost::check_server_message(&payload) {
        Ok(()) => {}
        Err(Violation::Undecodable { detail }) => return Err(invalid(&detail)),
        Err(violation) => return Err(invalid(&violation.to_string())),
    }
    let message = ServerToAgent::decode(payload).map_err(|error| invalid(&error.to_string()))?;
    let hashes = [
        message.remote_config.as_ref().map(|offer| &offer.config_hash),
        message.connection_settings.as_ref().map(|offer| &offer.hash),
        message.packages_available.as_ref().map(|offer| &offer.all_packages_hash),
    ];
    let packages = message.packages_available.iter().flat_map(|offer| &offer.packages);
    let of_packages = packages.flat_map(|(name, package)| [name.len(), package.version.len(), package.hash.len()]);
    if hashes.into_iter().flatten().map(Bytes::len).chain(of_packages).any(|length| length > ECHO_LIMIT) {
        return Err(invalid(&format!("a hash, or the name or version of a package, has more than {ECHO_LIMIT} bytes")));
    }
    Ok(message)
}
