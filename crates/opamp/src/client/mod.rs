//! The agent's side of the protocol: a state machine without I/O.
//!
//! The agent tells a [`ClientSession`] its status, and takes [`Event`]s from it. A transport takes [`Action`]s from it,
//! and tells it what arrives. Both transports look the same here: one message is on its way at a time, and any message
//! of the server answers it.
//!
//! The server may be hostile. Whatever it sends, the session keeps one offer of each kind and a bounded queue of custom
//! messages, and sends at a bounded rate.

mod inbox;
mod link;
mod receive;
mod settings;
mod status;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rand::{SeedableRng as _, rngs::SmallRng};

pub use self::{
    inbox::Event,
    link::ConnectionFailure,
    settings::{ServerSettings, SettingsError, Transport},
    status::{AgentStatus, Outcome},
};
use self::{
    inbox::Inbox,
    link::{Backoff, Link, Open},
    status::Reports,
};
use crate::{
    InstanceUid,
    messages::{
        AgentDisconnect, AgentToServer, AgentToServerFlags, CertificateRequest, ConnectionSettingsRequest,
        CustomMessage, OpAmpConnectionSettingsRequest, PackageStatusEnum, PackageStatuses, ServerCapabilities,
    },
    time::{Rate, TokenBucket},
};

/// Maximum size of a message in either direction after decompression, in bytes (AMB-22).
pub const MESSAGE_LIMIT: usize = 64 << 20;

/// Maximum number of custom messages that wait to be sent.
const OUTGOING_CUSTOM_LIMIT: usize = 64;

/// How many connections with the preferred settings may fail before the way back gets its first turn.
const TRIAL_ATTEMPTS: u32 = 3;

/// A server that asks for something in each reply gets no more messages than this.
const SEND_RATE: Rate = Rate { burst: 50, interval: Duration::from_millis(50) };

/// What the transport must do next.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Open a connection. The first [`Self::Send`] follows at once, and waits until the connection is open.
    Connect(Box<ServerSettings>),
    /// Send this message.
    Send(Box<AgentToServer>),
    /// Send what is left, and close the connection. Report nothing more about it.
    Close,
    /// The agent has left. No action follows.
    Finish,
}

/// Why a custom message is not sent.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CustomMessageError {
    /// The agent or the server has not announced the capability (CUS-03).
    #[error("the agent and the server must both announce the capability of a custom message")]
    NotAnnounced,
    /// Too many messages wait.
    #[error("{OUTGOING_CUSTOM_LIMIT} custom messages already wait to be sent")]
    QueueFull,
    /// The message exceeds half of [`MESSAGE_LIMIT`]. The other half is for the status that goes with it.
    #[error("a custom message has at most {} bytes", MESSAGE_LIMIT / 2)]
    TooLarge,
}

/// The OpAMP session of an agent with its server. Does no I/O, reads no clock and never blocks.
pub struct ClientSession {
    uid: InstanceUid,
    /// Messages that were on their way when the UID changed still have this one.
    previous_uid: InstanceUid,
    wants_uid: bool,
    uid_changes: TokenBucket,
    sequence_num: u64,
    settings: ServerSettings,
    trial: Option<Trial>,
    link: Link,
    backoff: Backoff,
    sends: TokenBucket,
    reports: Reports,
    inbox: Inbox,
    certificate_request: Option<OpenCertificateRequest>,
    outgoing_custom: VecDeque<CustomMessage>,
    server_custom_capabilities: Vec<String>,
    /// The actions that end a connection. They come before all others.
    closing: VecDeque<Action>,
    random: SmallRng,
}

/// The session takes turns between two settings, until the server answers to one (CON-09, CON-11). The way back gets
/// its turn only right after the preferred settings have failed, so an outage of the server does not fail those.
enum Trial {
    /// The preferred settings are in use.
    OfPreferred { way_back: ServerSettings },
    /// The way back is in use, after this failure of the preferred settings.
    OfWayBack { preferred: ServerSettings, failure: ConnectionFailure },
}

/// A request that has got neither a certificate nor a refusal. Each new connection repeats it.
struct OpenCertificateRequest {
    pem: Bytes,
    is_sent: bool,
}

impl ClientSession {
    /// Creates a session that connects at once. `seed` must differ between agents; it spreads their retries.
    #[must_use]
    pub fn new(uid: InstanceUid, status: AgentStatus, settings: ServerSettings, seed: u64, now: Instant) -> Self {
        Self {
            uid,
            previous_uid: uid,
            wants_uid: false,
            uid_changes: TokenBucket::default(),
            sequence_num: 0,
            settings,
            trial: None,
            link: Link::Waiting { until: now },
            backoff: Backoff::default(),
            sends: TokenBucket::default(),
            reports: Reports::new(status),
            inbox: Inbox::default(),
            certificate_request: None,
            outgoing_custom: VecDeque::new(),
            server_custom_capabilities: Vec::new(),
            closing: VecDeque::new(),
            random: SmallRng::seed_from_u64(seed),
        }
    }

    /// Returns the agent's instance UID. The server can change it.
    #[must_use]
    pub fn instance_uid(&self) -> InstanceUid {
        self.uid
    }

    /// Returns the settings in use.
    #[must_use]
    pub fn settings(&self) -> &ServerSettings {
        &self.settings
    }

    /// Changes the agent's status. The next message contains the parts that differ (STS-03, CMP-02).
    pub fn update(&mut self, change: impl FnOnce(&mut AgentStatus)) {
        self.reports.update(change);
    }

    /// Reports how the remote configuration with this hash has ended. Does nothing if a newer one has arrived.
    pub fn report_remote_config(&mut self, hash: &[u8], outcome: &Outcome, now: Instant) {
        if self.inbox.remote_config.finish(hash, now) {
            self.reports.set_remote_config(hash, Some(outcome));
        }
    }

    /// Reports how the connection settings with this hash have ended. Does nothing if newer ones have arrived.
    pub fn report_connection_settings(&mut self, hash: &[u8], outcome: &Outcome, now: Instant) {
        if self.inbox.connection_settings.finish(hash, now) {
            self.reports.set_connection_settings(hash, Some(outcome));
        }
    }

    /// Reports all packages that the agent has or is processing (PKG-15). Does nothing if a newer offer has arrived.
    pub fn report_packages(&mut self, statuses: PackageStatuses, now: Instant) {
        let hash = &statuses.server_provided_all_packages_hash;
        if self.inbox.packages.is_superseded(hash) {
            return;
        }
        let has_ended = |status| matches!(status, PackageStatusEnum::Installed | PackageStatusEnum::InstallFailed);
        if statuses.packages.values().all(|package| has_ended(package.status())) {
            self.inbox.packages.finish(hash, now);
        }
        self.reports.set_packages(statuses);
    }

    /// Asks the server for an instance UID. The current one is temporary (A2S-03).
    pub fn request_instance_uid(&mut self) {
        self.wants_uid = true;
    }

    /// Sends a certificate request in PEM as soon as the server takes one (CSR-01). It replaces an earlier request.
    /// The answer is an [`Event::ConnectionSettings`] or an [`Event::CertificateRefused`].
    pub fn request_certificate(&mut self, pem: Bytes) {
        self.certificate_request = Some(OpenCertificateRequest { pem, is_sent: false });
    }

    /// Stops repeating the certificate request. Only the agent can tell whether an offer has answered it.
    pub fn withdraw_certificate_request(&mut self) {
        self.certificate_request = None;
    }

    /// Queues a custom message. It is sent at most once, and is lost if its connection breaks.
    pub fn send_custom_message(&mut self, message: CustomMessage) -> Result<(), CustomMessageError> {
        let capability = &message.capability;
        if !self.reports.status().announces(capability) || !self.server_custom_capabilities.contains(capability) {
            return Err(CustomMessageError::NotAnnounced);
        }
        if message.data.len() > MESSAGE_LIMIT / 2 {
            return Err(CustomMessageError::TooLarge);
        }
        if self.outgoing_custom.len() >= OUTGOING_CUSTOM_LIMIT {
            return Err(CustomMessageError::QueueFull);
        }
        self.outgoing_custom.push_back(message);
        Ok(())
    }

    /// Forgets the messages of a capability that have not been sent, for example because they are out of date.
    pub fn withdraw_custom_messages(&mut self, capability: &str) {
        self.outgoing_custom.retain(|message| message.capability != capability);
    }

    /// Connects with other settings, and returns to the current ones if only those work (CON-09, CON-11). The result is
    /// an [`Event::SettingsTried`]. A call during a trial replaces that trial, which then has no result.
    pub fn try_settings(&mut self, settings: ServerSettings, now: Instant) {
        if matches!(self.link, Link::Finished) {
            return;
        }
        let is_established = matches!(&self.link, Link::Open(open) if open.established_at.is_some());
        if is_established && self.settings.connects_like(&settings) {
            self.settings = settings;
            self.inbox.settings_tried(Ok(()));
            return;
        }
        self.close();
        let current = std::mem::replace(&mut self.settings, settings);
        let way_back = match self.trial.take() {
            Some(Trial::OfPreferred { way_back }) => way_back,
            Some(Trial::OfWayBack { .. }) | None => current,
        };
        self.trial = Some(Trial::OfPreferred { way_back });
        self.backoff = Backoff::default();
        self.link = Link::Waiting { until: now };
    }

    /// Puts settings that keep failing on trial, with this way back. It replaces the way back of a trial. Returns `false`,
    /// and does nothing, unless the session is waiting to connect with its preferred settings.
    pub fn fall_back_to(&mut self, way_back: ServerSettings) -> bool {
        if !matches!(self.link, Link::Waiting { .. }) || matches!(self.trial, Some(Trial::OfWayBack { .. })) {
            return false;
        }
        self.trial = Some(Trial::OfPreferred { way_back });
        true
    }

    /// Says goodbye, and ends the session (A2S-07, CONN-04).
    pub fn disconnect(&mut self) {
        if matches!(self.link, Link::Finished) {
            return;
        }
        self.close();
        self.closing.push_back(Action::Finish);
        self.link = Link::Finished;
    }

    /// Returns the next event for the agent.
    pub fn poll_event(&mut self, now: Instant) -> Option<Event> {
        let event = self.inbox.take(now)?;
        // An offer that is repeated keeps its outcome until now.
        if let Event::RemoteConfig(offer) = &event {
            self.reports.set_remote_config(&offer.config_hash, None);
        }
        if let Event::ConnectionSettings(offer) = &event {
            self.reports.set_connection_settings(&offer.hash, None);
        }
        Some(event)
    }

    /// Returns when [`Self::poll_event`] has an event although nothing has arrived.
    #[must_use]
    pub fn event_deadline(&self) -> Option<Instant> {
        self.inbox.deadline()
    }

    /// Returns the next action for the transport. Call it after each other method, and at [`Self::action_deadline`].
    pub fn poll_action(&mut self, now: Instant) -> Option<Action> {
        if let Some(action) = self.closing.pop_front() {
            return Some(action);
        }
        if self.action_deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        match &self.link {
            Link::Waiting { .. } => Some(self.connect(now)),
            Link::Open(open) if open.is_awaiting_answer => {
                self.connection_failed(ConnectionFailure::NoAnswer, now);
                self.closing.pop_front()
            }
            Link::Open(_) => Some(self.send(now)),
            Link::Finished => None,
        }
    }

    /// Returns when [`Self::poll_action`] has the next action, unless something happens first. It may be in the past.
    #[must_use]
    pub fn action_deadline(&self) -> Option<Instant> {
        let open = match &self.link {
            Link::Waiting { until } => return Some(*until),
            Link::Finished => return None,
            Link::Open(open) => open,
        };
        if open.is_awaiting_answer {
            return Some(open.last_sent + self.backoff.answer_timeout());
        }
        if open.is_new || self.has_news() {
            return Some(self.sends.empty_until(SEND_RATE, open.last_sent).unwrap_or(open.last_sent));
        }
        let heartbeat = self.settings.heartbeat(self.reports.status().capabilities).map(|every| open.last_sent + every);
        let full_report = self.reports.full_report_deadline();
        [heartbeat, full_report].into_iter().flatten().min()
    }

    /// Handles a connection that could not be opened, or has ended. Does nothing without a connection.
    pub fn connection_failed(&mut self, failure: ConnectionFailure, now: Instant) {
        let Link::Open(open) = &self.link else { return };
        self.backoff.count_failure(&failure, open.established_at, now);
        let mut delay = self.backoff.delay(&failure, &mut self.random);
        if matches!(failure, ConnectionFailure::Busy { .. }) {
            self.close();
        } else {
            self.closing.push_back(Action::Close);
        }
        match self.trial.take() {
            Some(Trial::OfPreferred { way_back }) if self.is_turn_of(&way_back, &failure) => {
                let preferred = std::mem::replace(&mut self.settings, way_back);
                self.trial = Some(Trial::OfWayBack { preferred, failure: failure.clone() });
                delay = Duration::ZERO;
            }
            Some(Trial::OfWayBack { preferred, .. }) => {
                self.trial = Some(Trial::OfPreferred { way_back: std::mem::replace(&mut self.settings, preferred) });
            }
            unchanged @ (Some(Trial::OfPreferred { .. }) | None) => self.trial = unchanged,
        }
        self.inbox.connection_failed(failure, self.backoff.failures());
        self.link = Link::Waiting { until: now + delay };
    }

    /// Returns whether the way back is next, after this failure of the preferred settings.
    fn is_turn_of(&self, way_back: &ServerSettings, failure: &ConnectionFailure) -> bool {
        match failure {
            // A busy server must be left alone. One at a wrong endpoint must not keep the agent from the right one.
            ConnectionFailure::Busy { .. } if way_back.endpoint == self.settings.endpoint => false,
            ConnectionFailure::Busy { retry_after: Some(_) } | ConnectionFailure::NoAnswer => true,
            ConnectionFailure::Busy { retry_after: None }
            | ConnectionFailure::Refused(_)
            | ConnectionFailure::Broken(_) => self.backoff.failures() >= TRIAL_ATTEMPTS,
        }
    }

    /// Each connection begins with the whole status. So no part is lost with a connection, or with the server's memory.
    fn connect(&mut self, now: Instant) -> Action {
        self.link = Link::Open(Open::new(now));
        self.reports.begin_connection();
        if let Some(request) = &mut self.certificate_request {
            request.is_sent = false;
        }
        Action::Connect(Box::new(self.settings.clone()))
    }

    /// Queues the goodbye and the end of the connection (DUP-01). The caller sets the next state.
    fn close(&mut self) {
        let Link::Open(open) = &self.link else { return };
        if !open.is_new {
            let goodbye = AgentToServer { agent_disconnect: Some(AgentDisconnect {}), ..self.next_report() };
            self.closing.push_back(Action::Send(Box::new(goodbye)));
        }
        self.closing.push_back(Action::Close);
    }

    fn has_news(&self) -> bool {
        self.reports.has_news() || !self.outgoing_custom.is_empty() || self.has_certificate_request_to_send()
    }

    fn has_certificate_request_to_send(&self) -> bool {
        let is_established = matches!(&self.link, Link::Open(open) if open.established_at.is_some());
        let is_taken = self.reports.server_has(ServerCapabilities::AcceptsConnectionSettingsRequest);
        is_established && is_taken && self.certificate_request.as_ref().is_some_and(|request| !request.is_sent)
    }

    fn send(&mut self, now: Instant) -> Action {
        self.reports.release_full_report(now);
        let mut message = self.next_report();
        if self.has_certificate_request_to_send()
            && let Some(request) = &mut self.certificate_request
        {
            request.is_sent = true;
            let certificate_request = Some(CertificateRequest { csr: request.pem.clone() });
            let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request });
            message.connection_settings_request = Some(ConnectionSettingsRequest { opamp });
        }
        if let Link::Open(open) = &mut self.link {
            // The first message may go nowhere, and a custom message is sent only once.
            if !open.is_new {
                message.custom_message = self.outgoing_custom.pop_front();
            }
            open.is_new = false;
            open.is_awaiting_answer = true;
            open.last_sent = now;
        }
        self.sends.take(1, SEND_RATE, now);
        Action::Send(Box::new(message))
    }

    fn next_report(&mut self) -> AgentToServer {
        let flags = if self.wants_uid { AgentToServerFlags::RequestInstanceUid as u64 } else { 0 };
        let message = AgentToServer {
            instance_uid: Bytes::copy_from_slice(self.uid.as_bytes()),
            sequence_num: self.sequence_num,
            flags,
            ..self.reports.take_news()
        };
        self.sequence_num = self.sequence_num.wrapping_add(1);
        message
    }
}
