//! The agents connected to this replica: their sessions, access and offers. Every replica runs a bridge.
//!
//! The [`Bridge`] has one [`Session`](opamp::session::Session) for each agent. Each session has its own lock, which is
//! held while one message is processed. The bridge is called by:
//!
//! * the server, for each message and for each connection that opens or closes ([`opamp_server::Agents`]);
//! * the status writer, when an agent's status is due ([`crate::agent_status::writer::AgentViews`]);
//! * the store of effective configurations, when a text was stored or is needed again
//!   ([`crate::effective_configs::StoreObserver`]);
//! * [`Bridge::run`], which follows fleets, Agent objects, certificates and deadlines.
//!
//! Lock order: lock the session first, then any of these: connections, deadlines, assigned instance UIDs, pending
//! approvals, certificate requests, shared offers, the writer's queue, the caches of Agent objects and certificates, or
//! the shard that contains the session. Hold each of them only for a look-up. Never lock a second session.

mod access;
mod agent_state;
mod agent_views;
mod assignment;
mod audit;
mod authorize;
mod background;
mod connection_settings;
mod connections;
mod credential_verifier;
mod deadlines;
mod duplicate_uid;
mod effective_config;
mod effective_config_observer;
mod metrics;
mod pending_approvals;
mod receive;
mod registry;
mod secret_redactor;
mod status_owner;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use crate::authentication::principal::Principal;

pub use connection_settings::SubmitCertificateRequest;
pub use credential_verifier::CredentialVerifier;
pub use metrics::SessionMetrics;
use opamp::{
    InstanceUid,
    session::{Changed, Channel, Effects, Outbound, ReidentificationReason, Reidentified},
    time::Now,
};
use opamp_server::{CloseReason, Connection, ConnectionTransport, ServerCertificate, now};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::{
    agent_state::AgentState,
    connection_settings::{SharedOffers, SubmissionQueue},
    connections::Connections,
    deadlines::Deadlines,
    duplicate_uid::RenamedUids,
    pending_approvals::PendingApprovals,
    registry::AgentRegistry,
};
use crate::{
    agent_status::{agent_cache::AgentCache, queue::Urgency, render::Owner, writer::StatusWriter},
    authentication::audit::{AccessAuditLog, AccessOutcome},
    certificates::{audit::CertificateAuditLog, certificate_cache::CertificateCache, trust_store::TrustStore},
    effective_configs::Store,
    fleets::{Catalog, CatalogHandle},
    log_limiter::{LogLimiter, MAX_KINDS},
};

/// Maximum number of agents on one connection. A gateway serves many, but a malicious client must not claim any number
/// of agents (AMB-15).
pub const MAX_AGENTS_PER_CONNECTION: usize = 1_000;

/// Maximum number of stored certificate requests whose agents wait for approval. Each has at most 16 KiB.
const MAX_STORED_REQUESTS: usize = 1_000;

/// How often a warning about writes that the API server refuses is repeated. Agents repeat their requests.
const WRITE_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The settings of a bridge.
#[derive(Clone, Debug)]
pub struct BridgeSettings {
    /// The namespace for the objects of agents without a fleet.
    pub own_namespace: String,
    /// This replica and its current run.
    pub owner: Owner,
    /// Maximum number of agents per namespace that wait for approval. Further agents get no object and are told to
    /// retry later.
    pub max_pending: usize,
    /// Maximum number of sessions, including those of recently disconnected agents. Further agents are told to retry
    /// later.
    pub max_sessions: usize,
    /// How long an agent that polls over HTTP can be silent before it is treated as disconnected.
    pub http_silence: Duration,
}

/// The dependencies of a bridge.
pub struct BridgeDependencies {
    /// The fleets and what they offer.
    pub catalog: Arc<CatalogHandle>,
    /// The cache of Agent objects.
    pub agent_cache: AgentCache,
    /// Writes the status of agents.
    pub writer: StatusWriter,
    /// Stores the texts of effective configurations.
    pub effective_configs: Store,
    /// Authenticates clients and checks whether their credentials are still valid.
    pub credentials: Arc<dyn CredentialVerifier>,
    /// The cache of agent certificates.
    pub certificates: CertificateCache,
    /// The trusted CAs and the revocations.
    pub trust: TrustStore,
    /// Submits the certificate requests of agents.
    pub requests: Arc<dyn SubmitCertificateRequest>,
    /// The certificate of the server. Empty with `--plaintext`.
    pub listener: Arc<ServerCertificate>,
}

/// The sessions of this replica and their dependencies.
pub struct Bridge {
    settings: BridgeSettings,
    catalog: Arc<CatalogHandle>,
    agent_cache: AgentCache,
    writer: StatusWriter,
    effective_configs: Store,
    sessions: AgentRegistry,
    connections: Connections,
    deadlines: Deadlines,
    renamed_uids: Mutex<RenamedUids>,
    credentials: Arc<dyn CredentialVerifier>,
    certificates: CertificateCache,
    trust: TrustStore,
    requests: Arc<dyn SubmitCertificateRequest>,
    listener: Arc<ServerCertificate>,
    submission_queue: SubmissionQueue,
    /// Writes the audit lines for certificate requests that this replica refuses.
    certificate_log: CertificateAuditLog,
    shared_offers: SharedOffers,
    /// One permit for each certificate request that waits for a user's approval.
    stored_request_slots: Arc<Semaphore>,
    pending_approvals: Mutex<PendingApprovals>,
    /// Limits the warnings about writes that the API server refuses, by namespace and reason.
    write_warning_limiter: LogLimiter<(String, String), ()>,
    /// Limits the audit lines for decisions that clients can trigger at any rate.
    access_log: AccessAuditLog,
    metrics: SessionMetrics,
}

impl Bridge {
    /// Creates a bridge without sessions.
    #[must_use]
    pub fn new(settings: BridgeSettings, dependencies: BridgeDependencies, metrics: SessionMetrics) -> Arc<Self> {
        Arc::new(Self {
            catalog: dependencies.catalog,
            agent_cache: dependencies.agent_cache,
            writer: dependencies.writer,
            effective_configs: dependencies.effective_configs,
            credentials: dependencies.credentials,
            certificates: dependencies.certificates,
            trust: dependencies.trust,
            requests: dependencies.requests,
            listener: dependencies.listener,
            sessions: AgentRegistry::new(settings.max_sessions, metrics.sessions.clone()),
            connections: Connections::default(),
            deadlines: Deadlines::default(),
            renamed_uids: Mutex::new(RenamedUids::new(settings.max_sessions)),
            submission_queue: SubmissionQueue::default(),
            certificate_log: CertificateAuditLog::default(),
            shared_offers: SharedOffers::default(),
            stored_request_slots: Arc::new(Semaphore::new(MAX_STORED_REQUESTS)),
            pending_approvals: Mutex::new(PendingApprovals::new(settings.max_pending)),
            write_warning_limiter: LogLimiter::new(WRITE_WARNING_INTERVAL, MAX_KINDS),
            access_log: AccessAuditLog::default(),
            settings,
            metrics,
        })
    }

    /// Handles the first use of an assigned instance UID. The session that assigned it stops repeating it, and the
    /// connection no longer carries the previous instance UID.
    fn confirm_new_uid(&self, uid: InstanceUid) {
        let previous = self.renamed_uids.lock().confirm_use(uid);
        let Some(previous) = previous else { return };
        self.sessions.update(previous, |state| {
            if let Some(Channel::WebSocket(connection)) = state.session.confirm_new_uid(uid)
                && !state.session.uses_channel(Channel::WebSocket(connection))
            {
                self.connections.remove_agent(connection, previous);
            }
        });
    }

    /// Applies the effects of a message, a deadline or a changed offer. Returns the messages for the connection
    /// `asking`, and queues all others for their connections.
    fn apply_effects(
        &self,
        state: &mut AgentState,
        effects: Effects,
        asking: Option<&Arc<Connection>>,
        now: Now,
    ) -> Vec<Outbound> {
        let Effects {
            send,
            ping,
            dead_socket,
            changed,
            effective_config,
            reidentified,
            // `answer_admitted` has already handled it.
            certificate_request: _,
            // `answer_admitted` has already taken it.
            violation: _,
        } = effects;
        let uid = state.session.uid();
        let asking_channel = asking.map(|connection| channel_of(connection));
        let mut replies = Vec::new();
        for (channel, outbound) in send {
            match channel {
                _ if asking_channel == Some(channel) => replies.push(outbound),
                Channel::WebSocket(connection) => self.connections.queue_message(connection, outbound),
                // There is no request to answer. The agent gets a reply to its next poll.
                Channel::Http => {}
            }
        }
        if let Some(connection) = ping {
            self.connections.ping(connection);
        }
        if let Some(connection) = dead_socket {
            self.connections.expel(connection, uid, CloseReason::Superseded, None);
        }
        for client in &reidentified {
            self.audit_new_uid(uid, client, asking, now);
            self.record_new_uid(uid, client, now);
        }
        // The client of an HTTP request was recorded when its message arrived, if the agent itself sent it.
        self.record_connection(state, asking.filter(|it| it.transport == ConnectionTransport::WebSocket));
        if let Some(text) = effective_config {
            self.submit_text(state, &text, now);
        }
        self.schedule_write(state, urgency(changed));
        state.disconnected(now);
        self.deadlines.set(uid, state.deadline(), &mut state.timer);
        replies
    }

    /// Schedules a write of the agent's status, if this replica owns it.
    fn schedule_write(&self, state: &AgentState, urgency: Option<Urgency>) {
        if let Some(urgency) = urgency
            && state.status_claim.is_ours()
        {
            let urgency = if self.has_low_priority(state) { Urgency::Other } else { urgency };
            self.writer.mark_changed(state.session.uid(), urgency);
        }
    }

    /// Returns whether the agent has no object yet and its client has many sessions. The objects of other clients are
    /// then created first.
    fn has_low_priority(&self, state: &AgentState) -> bool {
        state.object.is_none() && self.sessions.has_many_sessions(state.share_key)
    }

    /// Updates the agent's fleet and offer if they may have changed, and schedules a write of the changes.
    fn refresh(&self, state: &mut AgentState, catalog: &Catalog, now: Now) {
        let update = state.refresh_assignment(catalog, now);
        if let Some(fleet) = update.outdated {
            self.catalog.request_refresh(&fleet.namespace, &fleet.name);
        }
        self.schedule_write(state, update.urgency);
        if state.refresh_connection_settings(self, now) {
            self.schedule_write(state, Some(Urgency::Configuration));
        }
        self.decide_stored_request(state, now);
        self.update_approval_slot(state, now);
        self.audit_decision(state);
        self.deadlines.set(state.session.uid(), state.deadline(), &mut state.timer);
    }

    /// Does the same as [`Self::refresh`] when there is no message to answer, and pushes a changed offer to the agent.
    /// Does nothing if the agent has disconnected and needs no further write.
    fn refresh_and_push(&self, state: &mut AgentState, now: Now) {
        if !state.was_seen() || state.status_claim.finished_at().is_some() {
            return;
        }
        let previous = state.offer_hashes();
        self.refresh(state, &self.catalog.load(), now);
        if state.offer_hashes() != previous {
            self.wake_connection(state);
        }
    }

    fn audit_new_uid(&self, uid: InstanceUid, reidentified: &Reidentified, asking: Option<&Arc<Connection>>, now: Now) {
        let Some(connection) = self.connection_of(reidentified.channel, asking) else { return };
        let reason = match reidentified.reason {
            ReidentificationReason::Requested => "Requested",
            ReidentificationReason::Duplicate => "Duplicate",
        };
        self.audit_client(&connection, uid, AccessOutcome::Reidentified, reason, now);
    }

    fn record_new_uid(&self, uid: InstanceUid, reidentified: &Reidentified, now: Now) {
        tracing::debug!(%uid, new_uid = %reidentified.to, channel = ?reidentified.channel, "assigned a new instance UID to an agent");
        self.metrics.agents_reidentified.inc();
        self.renamed_uids.lock().record(reidentified.to, uid, reidentified.channel, now.instant);
    }

    /// Wakes the task of the agent's WebSocket, which then sends what is due. Does nothing for an agent that polls,
    /// because it gets this with its next reply.
    fn wake_connection(&self, state: &AgentState) {
        if let Some(Channel::WebSocket(connection)) = state.session.liveness().channel() {
            self.connections.wake(connection, state.session.uid());
        }
    }

    /// Returns the connection of a channel. An HTTP request is known only while it is the one that is `asking`.
    fn connection_of(&self, channel: Channel, asking: Option<&Arc<Connection>>) -> Option<Arc<Connection>> {
        match (asking.filter(|connection| channel_of(connection) == channel), channel) {
            (Some(connection), _) => Some(Arc::clone(connection)),
            (None, Channel::WebSocket(connection)) => self.connections.find(connection),
            (None, Channel::Http) => None,
        }
    }

    /// Records a new connection period and the client of the connection. If a session switches to HTTP outside of a
    /// request, the client is known only at the next poll.
    fn record_connection(&self, state: &mut AgentState, asking: Option<&Arc<Connection>>) {
        let Some(period) = state.session.last_channel() else { return };
        let is_new_period = state.status_claim.period != Some(period);
        if is_new_period {
            state.begin_period(period);
        }
        let connection = self.connection_of(period.0, asking);
        let has_new_client = connection.is_some_and(|connection| state.set_client(&connection));
        if is_new_period {
            state.suspend_offers(&self.settings.owner, now());
        }
        if is_new_period || has_new_client {
            self.schedule_write(state, Some(Urgency::Connection));
        }
    }
}

/// Returns when an agent may retry if the server has no capacity for it: after 30 to 60 s, at random to spread the load
/// (AMB-44).
fn retry_after() -> Duration {
    Duration::from_secs(30) + Duration::from_millis(rand::random_range(0..30_000))
}

#[expect(clippy::expect_used, reason = "`Bridge::authenticate` returns only this type")]
fn principal_of(connection: &Connection) -> Arc<Principal> {
    connection.client().expect("a principal")
}

/// Returns the channel of a connection. All HTTP requests share one channel.
fn channel_of(connection: &Connection) -> Channel {
    match connection.transport {
        ConnectionTransport::WebSocket => Channel::WebSocket(connection.id),
        ConnectionTransport::Http => Channel::Http,
    }
}

fn urgency(changed: Changed) -> Option<Urgency> {
    match changed {
        Changed::Nothing => None,
        Changed::Details => Some(Urgency::Other),
        Changed::Connection => Some(Urgency::Connection),
        Changed::Configuration => Some(Urgency::Configuration),
        Changed::NewAgent => Some(Urgency::NewAgent),
        Changed::Failure => Some(Urgency::Failure),
    }
}
