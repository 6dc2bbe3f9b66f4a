//! What a decision about an agent depends on, besides the state of that agent.

use std::{sync::Arc, time::Duration};

use http::Uri;
use opamp::{memory::MemoryBudget, time::Now};
use opamp_operator_core::{
    agent_summary::{AgentSummary, Interner},
    fleets::{FleetEntry, FleetSnapshot, offers::SharedOffers},
};
use opamp_server::ServerCertificate;
use parking_lot::Mutex;

use crate::{
    authentication::principal::Principal,
    certificates::{
        certificate_cache::certificate_to_offer,
        certificate_secret::{AgentCertificate, IssuedCertificateBundle, Signer},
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
    /// Maximum number of sessions, including those of recently disconnected agents. Further agents must retry
    /// later.
    pub max_sessions: usize,
    /// How long an agent that polls over HTTP can be silent before it is treated as disconnected.
    pub http_silence: Duration,
    /// The budget from which clients pay for the sessions and offers of their agents.
    pub memory: MemoryBudget,
}

/// The part of the caches that concerns one agent. The bridge reads it before it locks the agent.
pub struct AgentInputs<'a> {
    pub settings: &'a BridgeSettings,
    pub listener: &'a ServerCertificate,
    pub shared_offers: &'a SharedOffers,
    /// The names of available components, stored once for all agents that report the same.
    pub component_names: &'a Mutex<Interner>,
    pub fleets: Arc<FleetSnapshot>,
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
    /// Whether the agent's client has so many sessions that the objects of other clients come first.
    pub has_many_sessions: bool,
    pub now: Now,
}

impl AgentInputs<'_> {
    /// Returns the certificates and requests of the agent as a member of this fleet.
    pub fn certificates_of(&self, fleet: &FleetEntry) -> impl Iterator<Item = &AgentCertificate> {
        let all = self.certificates.iter().map(AsRef::as_ref);
        all.filter(|it: &&AgentCertificate| it.key.namespace == fleet.namespace && it.fleet == fleet.name)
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
        let authorities = self.listener.authorities_for(endpoint.host()?.trim_matches(['[', ']']))?;
        let is_own = self.trust.authorities().zip(read_certificates(authorities.as_bytes()).ok());
        let is_own = is_own.is_some_and(|(own, found)| found.iter().all(|one| own.bundle.contains(one)));
        let bundle = self.trust.bundle().filter(|_| is_own);
        Some(bundle.map_or_else(|| authorities.to_string(), |bundle| bundle.to_string()))
    }

    /// Returns whether the certificate that the agent used is revoked, or its CA is no longer trusted. Returns false
    /// while this replica does not know the CAs and certificates yet.
    pub fn is_certificate_revoked(&self, object: &AgentSummary) -> bool {
        let used = object.certificate.as_ref().filter(|certificate| certificate.in_use_since.is_some());
        let Some(serial) = used.and_then(|used| Serial::parse(&used.serial)) else { return false };
        let certificates: Vec<_> =
            self.certificates.iter().filter(|it| *it.key.namespace == *object.namespace).collect();
        if self.trust.cluster().is_none() || !self.are_certificates_synced || certificates.is_empty() {
            return false;
        }
        // If no Secret contains the certificate any more, it was replaced because its CA is no longer trusted.
        !certificates.iter().any(|it| {
            it.certificates().any(|stored| {
                stored.serial == serial
                    && (stored.signer == Signer::External || self.trust.trusts(&stored.issuer))
                    && !self.trust.is_revoked(&stored.issuer, &stored.serial)
            })
        })
    }
}
