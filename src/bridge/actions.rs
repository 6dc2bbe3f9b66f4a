//! What the bridge must do after a decision about an agent.

use std::{sync::Arc, time::Instant};

use opamp::{
    InstanceUid,
    reports::{EffectiveConfigSummary, EffectiveConfigText},
    session::{ConnectionId, OneTimeMessage, Outbound, ReidentificationReason},
};
use opamp_operator_api::identity::Identity;
use opamp_operator_core::fleets::FleetEntry;
use prometheus_client::metrics::counter::Counter;

use super::{
    client::AgentClient, connections::Detachment, metrics::SessionMetrics, redaction::KnownSecrets,
    submission_queue::CertificateSubmission,
};
use crate::{
    agents::writer::queue::Urgency, authentication::audit::AccessDecision,
    certificates::certificate_secret::CertificateHolder,
};

/// The result of a decision. The bridge performs it after it has unlocked the agent.
#[derive(Default)]
#[must_use]
pub struct AgentActions {
    /// The messages for the connection that caused the decision.
    pub replies: Vec<Outbound>,
    /// The other actions, in their order.
    pub list: Vec<AgentAction>,
}

/// One side effect.
pub enum AgentAction {
    /// Queues a message for a WebSocket.
    Send(ConnectionId, Outbound),
    /// Makes the task of a WebSocket push what is due.
    Wake(ConnectionId),
    Ping(ConnectionId),
    /// Removes the agent from a WebSocket that it no longer uses.
    Detach(ConnectionId, Detachment),
    WriteStatus(Urgency),
    SetDeadline(Instant),
    /// Reads a fleet again, because another replica knows a later state of it.
    RefreshFleet(Arc<FleetEntry>),
    /// Reserves a slot in which the agent of this client waits for approval by the users of this fleet.
    ReserveApprovalSlot(Arc<FleetEntry>, AgentClient),
    /// Renders the files of the agent of this client in the background.
    Render(AgentClient),
    StoreText(ReportedText),
    /// Passes on a message from the agent, with the fleet that admits it.
    Publish(Option<Arc<FleetEntry>>, OneTimeMessage),
    SubmitRequest(CertificateSubmission),
    AuditRefusedRequest(CertificateHolder, String),
    Audit(AccessDecision),
    /// Remembers, counts and audits the new instance UID of a client.
    RecordNewUid(AgentClient, InstanceUid, ReidentificationReason),
    /// Tells the fleet that an agent without a valid certificate has enrolled again with this identity.
    ReportReenrollment(Arc<FleetEntry>, Identity),
    Count(fn(&SessionMetrics) -> &Counter),
}

/// An effective configuration that the agent's fleet wants to store.
pub struct ReportedText {
    pub text: EffectiveConfigText,
    pub summary: EffectiveConfigSummary,
    pub fleet: Arc<FleetEntry>,
    /// The secrets that the text may contain.
    pub secrets: KnownSecrets,
}
