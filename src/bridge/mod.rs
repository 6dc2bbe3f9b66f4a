//! The agents connected to this replica: their sessions, access and offers. Every replica runs a bridge.
//!
//! The [`Bridge`] has one state for each agent (`agent_state`), with its own lock. The bridge is called by:
//!
//! * the server, for each message and for each connection that opens or closes ([`opamp_server::Agents`]);
//! * the status writer, when an agent's status is due ([`crate::agents::writer::AgentViews`]);
//! * the reporter, when the leader is to hear of an agent ([`crate::agent_table::reporter::LocalFacts`]);
//! * the store of effective configurations, when one was stored or is needed again
//!   ([`crate::effective_configs::StoreObserver`]);
//! * [`Bridge::run`], which follows fleets, Agent objects, certificates and deadlines.
//!
//! Each call takes the same three steps, in `perform`: read the `inputs`, lock the agent and decide (`update`), then
//! unlock it and perform the `actions`. The code in `update` has no access to the bridge.
//!
//! | word | meaning |
//! |---|---|
//! | session | the protocol's state machine for one agent, [`opamp::session::Session`] |
//! | client | a connection with its credential; a gateway is the client of many agents |
//! | other sender | a client that uses the instance UID of an agent, but is not known to be that agent |
//! | claim | the statement in an agent's status that one replica serves the agent (`status_owner`) |
//! | claim epoch | orders the claims on one agent |
//! | rollout epoch | orders the changes of what one fleet offers |
//! | ticket | allows an object for an agent that waits for approval (`pending_approvals`) |

mod actions;
mod agent_state;
mod assignment;
mod authorize;
mod background;
mod certificate_submission;
mod client;
mod connection_settings;
mod connections;
mod credential_verifier;
mod custom_messages;
mod deadlines;
mod disconnect;
mod duplicate_uid;
mod effective_config;
mod inputs;
mod local_facts;
mod metrics;
mod new_agent;
mod pending_approvals;
mod perform;
mod prerequisites;
mod receive;
mod redaction;
mod registry;
mod rejection;
mod rendering;
mod status_callbacks;
mod status_owner;
mod submission_queue;
mod update;

#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use opamp::{InstanceUid, session::OneTimeMessage, shares::ShareKey};
use opamp_operator_core::{
    agent_summary::Interner,
    fleets::{FleetEntry, offers::SharedOffers},
};
use opamp_server::{
    ServerCertificate,
    work::{Concurrency, FairQueue},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::{
    certificate_submission::RefusedWrites, connections::Connections, deadlines::Deadlines, duplicate_uid::RenamedUids,
    pending_approvals::PendingApprovals, registry::AgentRegistry, submission_queue::SubmissionQueue,
};
use crate::{
    agent_table::{batch::FullShares, changed_agents::ChangedAgents, stalls::Stalls},
    agents::{cache::AgentCache, writer::StatusWriter},
    authentication::audit::AccessAuditLog,
    certificates::{audit::CertificateAuditLog, certificate_cache::CertificateCache, trust_store::TrustStore},
    effective_configs::Store,
    fleet_cache::FleetCache,
    log_limiter::{LogLimiter, MAX_KINDS},
};

pub use self::{
    credential_verifier::CredentialVerifier, inputs::BridgeSettings, metrics::SessionMetrics,
    submission_queue::SubmitCertificateRequest,
};

/// Maximum number of stored certificate requests whose agents wait for approval. Each has at most 16 KiB.
const MAX_STORED_REQUESTS: usize = 1_000;

/// How often a warning about writes that the API server refuses is repeated. Agents repeat their requests.
const WRITE_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// How often a warning about a client that has used up its memory is repeated.
const MEMORY_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The dependencies of a bridge.
pub struct BridgeDependencies {
    /// The fleets and what they offer.
    pub fleet_cache: Arc<FleetCache>,
    /// The cache of Agent objects.
    pub agent_cache: AgentCache,
    /// Writes the status of agents.
    pub writer: StatusWriter,
    /// The agents whose facts the leader does not know yet.
    pub changed_agents: Arc<ChangedAgents>,
    /// Whether this process has just not run for a while.
    pub stalls: Arc<Stalls>,
    /// Stores effective configurations.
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

/// Receives each one-time message of an agent, with the fleet that admits the agent. It must not block.
type MessageSubscriber = Box<dyn Fn(Option<&Arc<FleetEntry>>, InstanceUid, OneTimeMessage) + Send + Sync>;

/// The agents of this replica and their dependencies.
pub struct Bridge {
    this: Weak<Self>,
    /// The turns in which clients have the files of their agents rendered in the background.
    render_turns: FairQueue,
    /// Limits the warnings about clients without memory.
    memory_warning_limiter: LogLimiter<ShareKey, ()>,
    /// From the leader's last receipt.
    full_shares: Mutex<FullShares>,
    settings: BridgeSettings,
    parts: BridgeDependencies,
    agents: AgentRegistry,
    connections: Connections,
    deadlines: Deadlines,
    renamed_uids: Mutex<RenamedUids>,
    submission_queue: SubmissionQueue,
    /// Writes the audit lines for certificate requests that this replica refuses.
    certificate_log: CertificateAuditLog,
    shared_offers: SharedOffers,
    shared_texts: Mutex<Interner>,
    /// One permit for each certificate request that waits for a user's approval.
    stored_request_permits: Arc<Semaphore>,
    pending_approvals: Mutex<PendingApprovals>,
    /// Limits the warnings about writes that the API server refuses.
    write_warning_limiter: LogLimiter<RefusedWrites, ()>,
    /// Limits the audit lines for decisions that clients can trigger at any rate.
    access_log: AccessAuditLog,
    subscriber: OnceLock<MessageSubscriber>,
    metrics: SessionMetrics,
}

impl Bridge {
    /// Creates a bridge without agents.
    #[must_use]
    pub fn new(settings: BridgeSettings, parts: BridgeDependencies, metrics: SessionMetrics) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            render_turns: FairQueue::new(Concurrency::HEAVY),
            memory_warning_limiter: LogLimiter::new(MEMORY_WARNING_INTERVAL, MAX_KINDS),
            full_shares: Mutex::default(),
            agents: AgentRegistry::new(settings.max_sessions, metrics.sessions.clone()),
            connections: Connections::default(),
            deadlines: Deadlines::default(),
            renamed_uids: Mutex::new(RenamedUids::new(settings.max_sessions)),
            submission_queue: SubmissionQueue::default(),
            certificate_log: CertificateAuditLog::default(),
            shared_offers: SharedOffers::default(),
            shared_texts: Mutex::default(),
            stored_request_permits: Arc::new(Semaphore::new(MAX_STORED_REQUESTS)),
            pending_approvals: Mutex::new(PendingApprovals::new(settings.max_pending)),
            write_warning_limiter: LogLimiter::new(WRITE_WARNING_INTERVAL, MAX_KINDS),
            access_log: AccessAuditLog::default(),
            subscriber: OnceLock::new(),
            settings,
            parts,
            metrics,
        })
    }

    /// Sets the only subscriber. It is not a dependency, because it needs the bridge for its replies.
    pub fn subscribe(&self, subscriber: MessageSubscriber) {
        self.subscriber.get_or_init(|| subscriber);
    }
}
