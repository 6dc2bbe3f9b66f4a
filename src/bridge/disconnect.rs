//! Why the server stops serving an agent, and what it tells the agent.

use std::time::Duration;

use opamp::{
    InstanceUid,
    session::{self, Outbound},
};
use opamp_operator_core::agent_summary::AccessDenial;
use opamp_server::CloseReason;

use super::connections::Detachment;

/// Retry delay for an agent without access. Its connection stays open, because the agent would otherwise reconnect at
/// once.
pub const RETRY_AFTER_DENIAL: Duration = Duration::from_secs(300);

/// Retry delay if the server has no capacity for an agent (AMB-44).
pub const RETRY_AFTER_OVERLOAD: Duration = Duration::from_secs(30);
/// Maximum random extra delay, so that not all agents retry at the same time (AMB-44).
const MAX_RETRY_JITTER: Duration = Duration::from_secs(30);

/// Why an agent is disconnected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DisconnectReason {
    /// A user has denied or revoked the agent.
    AccessDenied(AccessDenial),
    /// The client uses the certificate of another agent, which a user has denied or revoked.
    CertificateDenied,
    /// The credential of the connection is no longer valid.
    CredentialInvalid,
    /// No fleet accepts the agent's identity any more.
    NotAdmitted,
    /// The client is no longer a gateway and must not connect on behalf of the agent.
    NotAGateway,
    /// The agent uses newer credentials on another connection.
    Superseded,
}

impl DisconnectReason {
    /// Returns the reason for the audit line, as one fixed word.
    pub fn audit_reason(self) -> &'static str {
        match self {
            Self::AccessDenied(AccessDenial::Denied) => "Denied",
            Self::AccessDenied(AccessDenial::Revoked) => "Revoked",
            Self::CertificateDenied => "CertificateDenied",
            Self::CredentialInvalid => "CredentialInvalid",
            Self::NotAdmitted => "NotAdmitted",
            Self::NotAGateway => "NotAGateway",
            Self::Superseded => "Superseded",
        }
    }

    /// Returns what the server tells the agent.
    pub fn message(self) -> &'static str {
        match self {
            Self::AccessDenied(AccessDenial::Denied) => "this agent has been denied",
            Self::AccessDenied(AccessDenial::Revoked) => "this agent has been revoked",
            Self::CertificateDenied => "the holder of this certificate has been denied",
            Self::CredentialInvalid => "the credential is no longer valid",
            Self::NotAdmitted => "no fleet admits this identity",
            Self::NotAGateway => "this identity is no longer a gateway and cannot connect on behalf of other agents",
            Self::Superseded => "the agent uses newer credentials on another connection",
        }
    }

    /// Returns how the agent leaves its WebSocket.
    pub fn detachment(self, uid: InstanceUid) -> Detachment {
        let reason = if self == Self::Superseded { CloseReason::Superseded } else { CloseReason::Revoked };
        Detachment::Close { reason, notice: Some(unavailable(uid, self.message(), RETRY_AFTER_DENIAL)) }
    }
}

/// Returns the message that tells an agent to retry after at least this delay.
pub fn unavailable(uid: InstanceUid, reason: &str, delay: Duration) -> Outbound {
    let retry_after = Some(delay + rand::random_range(Duration::ZERO..MAX_RETRY_JITTER));
    session::refuse(Some(uid), &session::MessageRefusal::Unavailable { reason, retry_after })
}
