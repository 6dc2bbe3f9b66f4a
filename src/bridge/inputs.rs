//! What a decision about an agent depends on, besides the state of that agent.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use http::Uri;
use opamp::{memory::MemoryBudget, time::Now};
use opamp_operator_api::identity::Identity;
use opamp_operator_core::{
    agent_summary::{AgentSummary, Interner},
    data_flow::tracker::Precision,
    fleets::{FleetEntry, FleetSnapshot, offers::SharedOffers},
};
use opamp_server::ServerCertificate;
use parking_lot::Mutex;

use super::registry::ClientSize;
use crate::{
    agent_table::stalls::Stalls,
    authentication::principal::Principal,
    certificates::{
        certificate_cache::certificate_to_offer,
        certificate_secret::{AgentCertificate, IssuedCertificateBundle, Signer, StoredCertificate},
        pem::read_certificates,
        serial::Serial,
        trust_store::TrustSnapshot,
    },
    kubernetes::leases::HolderIdentity,
};

/// The settings of a bridge.
#[derive(Clone, Debug)]
pub struct BridgeSettings {
    /// The namespace for the objects of agents without a fleet.
    pub own_namespace: String,
    /// This replica and its current run.
    pub owner: HolderIdentity,
    /// Maximum number of agents per namespace that wait for approval. Further agents get no object and must
    /// retry later.
    pub max_pending: usize,
    /// Maximum number of agents, including recently disconnected ones. Further agents must retry
    /// later.
    pub max_sessions: usize,
    /// How long an agent that polls over HTTP can be silent before it is treated as disconnected.
    pub http_silence: Duration,
    /// The budget from which clients pay for the states and offers of their agents.
    pub memory: MemoryBudget,
}

/// The part of the caches that concerns one agent. The bridge reads it before it locks the agent.
pub struct AgentInputs<'a> {
    pub settings: &'a BridgeSettings,
    pub listener: &'a ServerCertificate,
    pub shared_offers: &'a SharedOffers,
    /// Texts that many agents have in common, such as the names of their fleet and of their components.
    pub shared_texts: &'a Mutex<Interner>,
    pub stalls: &'a Stalls,
    pub fleets: Arc<FleetSnapshot>,
    /// By the UID of the fleet.
    pub precisions: Arc<BTreeMap<String, Precision>>,
    pub trust: Arc<TrustSnapshot>,
    /// The agent's objects in all namespaces.
    pub objects: Vec<Arc<AgentSummary>>,
    /// The objects of the other agents whose certificates the agent's client and the message's sender use.
    pub certificate_holders: Vec<Arc<AgentSummary>>,
    /// The agent's certificates and requests in all namespaces.
    pub certificates: Vec<Arc<AgentCertificate>>,
    pub are_certificates_synced: bool,
    /// Those principals of the agent's client and of the message's sender whose credentials are no longer valid.
    pub invalid_principals: Vec<Arc<Principal>>,
    /// The size of the agent's first client.
    pub client_size: ClientSize,
    pub now: Now,
}

impl AgentInputs<'_> {
    /// Returns whether the credential of the agent's client, or of the message's sender, is still valid.
    pub fn is_valid(&self, principal: &Arc<Principal>) -> bool {
        !self.invalid_principals.contains(principal)
    }

    /// Returns whether the principal uses the certificate of another agent that is denied or revoked.
    pub fn is_certificate_denied(&self, principal: &Principal) -> bool {
        let Identity::Certificate { namespace, uid, .. } = &principal.identity else { return false };
        // Users of other namespaces must not control this certificate.
        let applies = |object: &AgentSummary| {
            *object.namespace == **namespace || *object.namespace == *self.settings.own_namespace
        };
        self.certificate_holders.iter().any(|object| object.uid == *uid && object.is_denied() && applies(object))
    }

    /// Returns the certificates and requests of the agent as a member of this fleet.
    pub fn certificates_of(&self, fleet: &FleetEntry) -> impl Iterator<Item = &AgentCertificate> {
        self.certificates_in(&fleet.namespace).filter(|certificate| certificate.fleet == fleet.name)
    }

    fn certificates_in(&self, namespace: &str) -> impl Iterator<Item = &AgentCertificate> {
        self.certificates.iter().filter(move |certificate| certificate.key.namespace == namespace).map(AsRef::as_ref)
    }

    /// Returns the certificate to offer to the agent as a member of this fleet.
    pub fn certificate_to_offer(
        &self,
        fleet: &FleetEntry,
    ) -> Option<(Arc<AgentCertificate>, Arc<IssuedCertificateBundle>)> {
        certificate_to_offer(&self.certificates, &fleet.namespace, &fleet.name, &self.trust, self.now.wall)
    }

    /// Returns the CAs with which agents verify the server at this endpoint, if the endpoint belongs to this operator.
    /// While the operator's own CA is being replaced, the result contains the old and the new one.
    pub fn authorities_of(&self, endpoint: &str) -> Option<String> {
        let endpoint: Uri = endpoint.parse().ok()?;
        let host = endpoint.host()?.trim_matches(['[', ']']);
        let authorities = self.listener.authorities_for(host)?;
        if self.are_own_authorities(&authorities)
            && let Some(bundle) = self.trust.bundle()
        {
            return Some(bundle.to_string());
        }
        Some(authorities.to_string())
    }

    fn are_own_authorities(&self, pem: &str) -> bool {
        let Some(own) = self.trust.authorities() else { return false };
        let Ok(authorities) = read_certificates(pem.as_bytes()) else { return false };
        authorities.iter().all(|authority| own.bundle.contains(authority))
    }

    /// Returns whether the certificate that the agent used is revoked, or its CA is no longer trusted. Returns false
    /// while this replica does not know the CAs and certificates yet.
    pub fn is_certificate_revoked(&self, object: &AgentSummary) -> bool {
        let Some(used) = &object.certificate else { return false };
        if used.in_use_since.is_none() {
            return false;
        }
        let Some(serial) = Serial::parse(&used.serial) else { return false };
        if self.trust.cluster().is_none() || !self.are_certificates_synced {
            return false;
        }
        let secrets: Vec<_> = self.certificates_in(&object.namespace).collect();
        if secrets.is_empty() {
            return false;
        }
        // If no Secret contains the certificate any more, it was replaced because its CA is no longer trusted.
        let mut stored = secrets.into_iter().flat_map(AgentCertificate::certificates);
        !stored.any(|certificate| certificate.serial == serial && self.is_trusted(certificate))
    }

    fn is_trusted(&self, certificate: &StoredCertificate) -> bool {
        if self.trust.is_revoked(&certificate.issuer, &certificate.serial) {
            return false;
        }
        certificate.signer == Signer::External || self.trust.trusts(&certificate.issuer)
    }
}
