//! The state of one agent, as the replica that serves it passes it to the status writer.
//!
//! These types do not depend on sessions or fleet objects, so rendering stays a pure function.

use std::{net::SocketAddr, sync::Arc};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    offers::{OfferHash, PerKind},
    reports::AgentRecord,
    session::SessionEnd,
};
use opamp_operator_api::{
    agent::{AgentTransport, CertificateStatus, NotStored},
    identity::Identity,
    pod::PodReference,
    reasons::AgentReason,
};
use opamp_operator_core::{
    agent_facts::AgentFacts, agent_summary::Acceptance, rollout::offered_revision::OfferedRevision,
};

/// What the status needs to know about one agent.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentView {
    /// The agent's instance UID.
    pub uid: InstanceUid,
    /// The agent whose revocation also applies to this one.
    pub predecessor: Option<InstanceUid>,
    /// The namespace in which the agent's object belongs. If the object is in another namespace, the writer moves it.
    pub namespace: String,
    /// The number of the claim within this process. Each new number claims the status with the next claim epoch. To
    /// claim the status again after another replica has claimed it, change the number.
    pub claim_number: u64,
    /// What the agent has reported to this process.
    pub record: AgentRecord,
    /// The fleet that selects the agent, and what the fleet offers.
    pub assignment: AssignmentView,
    /// What the agent needs before it gets the configuration.
    pub prerequisites: PrerequisitesView,
    /// Whether the agent is admitted.
    pub acceptance: Acceptance,
    /// Whether the agent's fleet admits only agents that a user has approved.
    pub needs_approval: bool,
    /// The client certificate of the agent's connection, if this operator issued it to the agent.
    pub certificate: Option<CertificateStatus>,
    /// The connection settings that the fleet offers to the agent.
    pub connection_settings: ConnectionSettingsView,
    /// The settings that the agent has probably applied, if it does not report the status of connection settings.
    pub assumed_connection_settings: Option<OfferHash>,
    /// The certificate that the fleet's connection settings request for the agent.
    pub issued_certificate: IssuedCertificateView,
    /// The agent's connection and whether it is still open.
    pub connection: ConnectionView,
    /// What the status shows of the agent's effective configuration.
    pub effective_config: EffectiveConfigView,
    /// The time of the last `spec.reoffer` request that was granted. The writer stores it before the offer is sent
    /// again.
    pub reoffer_granted: Option<Timestamp>,
    /// What the leader is told about the agent. `None` until the agent has sent its description.
    pub facts: Option<Arc<AgentFacts>>,
    /// Whether a user will look for this agent: it has failed, is unhealthy, or has left with an unfinished update.
    pub has_problem: bool,
}

/// The fleet that selects an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum AssignmentView {
    /// No fleet selects the agent. The operator offers nothing, and the agent keeps its configuration.
    Unmatched(UnmatchedCause),
    /// This fleet selects the agent.
    Matched(FleetView),
}

/// The reason why no fleet selects an agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UnmatchedCause {
    /// No fleet that admits the agent selects its attributes.
    NoFleetSelects,
    /// The agent has not sent its description.
    DescriptionMissing,
    /// A user has denied or revoked the agent.
    AccessDenied,
}

/// The fleet that selects an agent, and what it offers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FleetView {
    /// The fleet's name.
    pub name: String,
    /// What the fleet offers to the agent.
    pub offer: FleetOfferView,
}

/// What a fleet offers to an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FleetOfferView {
    /// Nothing: the fleet has no revision yet.
    NoRevision,
    /// The configuration of a revision.
    Offer {
        /// The revision.
        revision: OfferedRevision,
        /// The hash of the configuration. `None` if the revision has no configuration for this agent.
        remote_config: Option<OfferHash>,
    },
    /// Nothing: a template fails for the agent's attributes, or the offer does not fit into memory. The agent keeps its configuration.
    NotRendered {
        /// `TemplateFailed` or `OfferOverBudget`.
        reason: AgentReason,
        /// The revision that contains the template.
        revision: OfferedRevision,
        /// Where the template fails, and why.
        message: String,
    },
}

impl FleetOfferView {
    /// Returns the revision that the fleet has assigned to the agent.
    #[must_use]
    pub fn revision(&self) -> Option<&OfferedRevision> {
        match self {
            Self::NoRevision => None,
            Self::Offer { revision, .. } | Self::NotRendered { revision, .. } => Some(revision),
        }
    }
}

/// The condition of each kind that the configuration waits for, and of the configuration while it is withheld.
pub type PrerequisitesView = PerKind<OfferConditionView>;

/// The condition of one kind of offer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum OfferConditionView {
    /// There is nothing to show.
    #[default]
    Nothing,
    /// Not known to this process yet. The status keeps its previous value.
    Undetermined,
    /// The reason and the message.
    Known(AgentReason, String),
}

/// The connection settings that a fleet offers to an agent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ConnectionSettingsView {
    /// Not known yet. The status keeps its previous value.
    Undetermined,
    /// No settings.
    Nothing,
    /// The settings with this hash.
    Offered(OfferHash),
    /// The settings with this hash. They lack the destinations, for this reason.
    Partial(OfferHash, String),
    /// No settings for now, for this reason.
    Withheld(String),
}

/// The state of the certificate that a fleet's connection settings request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum IssuedCertificateView {
    /// The settings request no certificate, the state is not known yet, or the agent cannot receive one.
    NothingToShow,
    /// The agent has a valid certificate.
    Valid(CertificateStatus),
    /// The certificate is being issued.
    Pending,
    /// An external signer must sign the certificate. The text names the signer, the object and the command.
    AwaitingSigner(String),
    /// The certificate request was refused, for this reason.
    Refused(String),
    /// The last certificate expired at this time.
    Expired(Timestamp),
}

/// An agent's connection.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConnectionView {
    /// The transport.
    pub transport: AgentTransport,
    /// The identity that the agent has authenticated as.
    pub identity: Identity,
    /// The pod that the credential is bound to.
    pub pod: Option<PodReference>,
    /// The agent's address.
    pub remote_address: SocketAddr,
    /// When the session began.
    pub since: Timestamp,
    /// Whether the agent is still connected.
    pub liveness: LivenessView,
}

/// Whether an agent is connected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LivenessView {
    /// The agent is connected.
    Connected,
    /// The agent is disconnected. Once this is written, the leader owns the status.
    Disconnected {
        /// When the agent disconnected.
        since: Timestamp,
        /// The cause.
        cause: SessionEnd,
    },
}

/// What the status shows of an agent's effective configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EffectiveConfigView {
    /// Nothing.
    None,
    /// The hash and size.
    Hash,
    /// The hash and size, and where the text is stored.
    Stored(EffectiveConfigTextView),
}

/// Whether the text of an effective configuration is stored.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EffectiveConfigTextView {
    /// Not known to this process yet. If the status describes the same configuration, it keeps its previous value.
    Unknown,
    /// The text is stored in a Secret.
    Stored {
        /// The name of the Secret.
        secret: Arc<str>,
    },
    /// The text is not stored, for this reason.
    NotStored(NotStored),
}

impl AgentView {
    /// Returns the fleet that selects the agent.
    #[must_use]
    pub fn fleet(&self) -> Option<&FleetView> {
        match &self.assignment {
            AssignmentView::Matched(fleet) => Some(fleet),
            AssignmentView::Unmatched(_) => None,
        }
    }

    /// Returns whether the agent is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connection.liveness == LivenessView::Connected
    }
}

#[cfg(test)]
pub mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use opamp::{capabilities::CapabilitySet, messages::AgentCapabilities as Capability, reports::Attributes};
    use opamp_operator_api::agent::SecretName;

    use super::*;

    pub(in crate::agents) const MORNING: Timestamp = Timestamp::constant(1_800_000_000, 0);

    pub(in crate::agents) fn offered() -> OfferHash {
        OfferHash::of(b"what the fleet offers")
    }

    pub(in crate::agents) fn capabilities(bits: &[Capability]) -> CapabilitySet {
        CapabilitySet::from_bits(bits.iter().fold(0, |all, bit| all | *bit as u64))
    }

    pub(in crate::agents) fn given(given: FleetOfferView) -> AssignmentView {
        AssignmentView::Matched(FleetView { name: "edge".into(), offer: given })
    }

    /// Returns a certificate that is valid for a week and stored in this Secret.
    pub(in crate::agents) fn issued_certificate(serial: &str, secret: &str) -> IssuedCertificateView {
        let secret_ref = Some(SecretName { name: secret.into() });
        IssuedCertificateView::Valid(CertificateStatus {
            secret_ref,
            in_use_since: None,
            ..used_certificate(serial, MORNING)
        })
    }

    /// Returns a certificate that is valid for a week and in use.
    pub(in crate::agents) fn used_certificate(serial: &str, since: Timestamp) -> CertificateStatus {
        let not_after = Time(MORNING + jiff::SignedDuration::from_hours(168));
        CertificateStatus { serial: serial.into(), not_after, secret_ref: None, in_use_since: Some(Time(since)) }
    }

    pub(in crate::agents) fn revision() -> OfferedRevision {
        OfferedRevision {
            hash: "3f9a1c2b07".into(),
            fleet_uid: "fleet-uid".into(),
            rollout_epoch: 12,
            attempt: 0,
            last_good: None,
        }
    }

    /// Returns a connected collector of fleet `edge` that has reported only its description and capabilities.
    pub(in crate::agents) fn view() -> AgentView {
        let identifying = [("service.name", "otelcol"), ("service.version", "0.140.0")];
        let non_identifying = [("os.type", "linux"), ("host.name", "node 1")];
        let owned =
            |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        AgentView {
            predecessor: None,
            uid: InstanceUid::from_name("01900000-0000-7000-8000-000000000001").expect("a uid"),
            acceptance: Acceptance::Admitted,
            prerequisites: PrerequisitesView::default(),
            certificate: None,
            connection_settings: ConnectionSettingsView::Nothing,
            assumed_connection_settings: None,
            issued_certificate: IssuedCertificateView::NothingToShow,
            namespace: "telemetry".into(),
            claim_number: 1,
            record: AgentRecord {
                description: Some(Attributes {
                    identifying: owned(&identifying),
                    non_identifying: owned(&non_identifying),
                }),
                capabilities: capabilities(&[
                    Capability::ReportsStatus,
                    Capability::AcceptsRemoteConfig,
                    Capability::ReportsRemoteConfig,
                ]),
                ..AgentRecord::default()
            },
            assignment: given(FleetOfferView::Offer { revision: revision(), remote_config: Some(offered()) }),
            connection: ConnectionView {
                transport: AgentTransport::WebSocket,
                identity: Identity::Anonymous,
                pod: None,
                remote_address: SocketAddr::from(([10, 0, 0, 7], 40_000)),
                since: MORNING,
                liveness: LivenessView::Connected,
            },
            effective_config: EffectiveConfigView::Hash,
            reoffer_granted: None,
            facts: None,
            has_problem: false,
            needs_approval: false,
        }
    }
}
