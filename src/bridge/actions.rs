//! What the bridge must do after a decision about an agent.

use std::{sync::Arc, time::Instant};

use opamp::{
    InstanceUid,
    reports::{EffectiveConfigSummary, EffectiveConfigText},
    session::{ConnectionId, OneTimeMessage, Outbound, ReidentificationReason},
};
use opamp_operator_api::identity::Identity;
use opamp_operator_core::fleets::FleetEntry;

use super::{
    client::AgentClient, connections::IndexChange, metrics::CountedEvent, redaction::KnownSecrets,
    submission_queue::CertificateSubmission,
};
use crate::{
    agent_table::changed_agents::Priority, agents::writer::queue::Urgency, authentication::audit::AccessDecision,
    certificates::certificate_secret::CertificateHolder,
};

/// The result of a decision.
#[derive(Default)]
#[must_use]
pub struct AgentActions {
    /// How the index of WebSockets follows the session. The bridge applies these while the agent is still locked.
    pub index_changes: Vec<IndexChange>,
    /// The side effects, in their order. The bridge performs them after it has unlocked the agent.
    pub list: Vec<AgentAction>,
    /// The messages for the connection that caused the decision.
    pub replies: Vec<Outbound>,
}

/// One side effect.
pub enum AgentAction {
    /// Queues a message for a WebSocket.
    Send {
        socket: ConnectionId,
        message: Outbound,
    },
    /// Makes the task of a WebSocket push what is due.
    Wake(ConnectionId),
    Ping(ConnectionId),
    WriteStatus(Urgency),
    /// Tells the leader of the agent's new facts.
    ReportFacts(Priority),
    SetDeadline(Instant),
    /// Reads a fleet again, because another replica knows a later state of it.
    RefreshFleet(Arc<FleetEntry>),
    /// Issues or refuses the ticket with which the agent of this client waits for approval in this fleet.
    RequestApprovalTicket {
        fleet: Arc<FleetEntry>,
        client: AgentClient,
    },
    /// Renders the files of the agent of this client in the background.
    Render(AgentClient),
    StoreEffectiveConfig(ReportedEffectiveConfig),
    /// Passes on a message from the agent, with the fleet that admits it.
    Publish {
        fleet: Option<Arc<FleetEntry>>,
        message: OneTimeMessage,
    },
    SubmitRequest(CertificateSubmission),
    AuditRefusedRequest {
        holder: CertificateHolder,
        reason: String,
    },
    Audit(AccessDecision),
    /// Remembers, counts and audits the new instance UID of a client.
    RecordNewUid {
        client: AgentClient,
        new_uid: InstanceUid,
        reason: ReidentificationReason,
    },
    /// Tells the fleet that an agent without a valid certificate has enrolled again with this identity.
    ReportReenrollment {
        fleet: Arc<FleetEntry>,
        identity: Identity,
    },
    Count(CountedEvent),
}

/// An effective configuration that the agent's fleet wants to store.
pub struct ReportedEffectiveConfig {
    pub content: EffectiveConfigText,
    pub summary: EffectiveConfigSummary,
    pub fleet: Arc<FleetEntry>,
    /// The secrets that the content may contain.
    pub secrets: KnownSecrets,
}
