//! What the controllers [`super::certificate_authority`] and [`super::agent_certificate`] read, and what they tell each
//! other and the fleets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kube::Client;
use opamp_operator_api::ObjectKey;
use tokio::sync::watch;

use crate::{
    agents::cache::AgentCache,
    certificates::{
        ca::CertificateAuthority, certificate_cache::CertificateCache, config_maps::TrustedAuthorities, key::KeyId,
        metrics::CertificateMetrics, trust_store::TrustStore,
    },
    fleet_cache::FleetCache,
    kubernetes::WatchClient,
};

/// The context of both certificate controllers.
pub struct CertificateContext {
    /// The client for requests. It does not retry by itself.
    pub client: Client,
    /// The client for watches.
    pub watches: WatchClient,
    /// The operator's namespace.
    pub namespace: String,
    /// The value of `--cluster-name`, if it is set.
    pub cluster: Option<String>,
    /// The names in the server's certificate. `None` if the operator issues no server certificate.
    pub server_names: Option<Vec<String>>,
    /// All Agent objects.
    pub agents: AgentCache,
    /// All fleets.
    pub fleet_cache: Arc<FleetCache>,
    /// The Secrets of all agent certificates.
    pub certificates: CertificateCache,
    /// The published CAs and revocations.
    pub trust: TrustStore,
    /// The key of each client CA that a fleet names, together with the fleet's namespace.
    pub named_cas: watch::Receiver<BTreeSet<(KeyId, String)>>,
    /// The metrics of both controllers.
    pub metrics: CertificateMetrics,
    /// The CA that signs. `None` until it is stored and published, and while its Secret is invalid.
    pub ca: watch::Sender<Option<Arc<SigningCa>>>,
    /// Tells the CA's controller that the revocation list lacks a certificate. `false` until the current leader first
    /// sends this, so that a new leader also adds the finalizer before it updates the list.
    pub crl_update_requested: watch::Sender<bool>,
    /// What users must fix. The fleets show it in their conditions.
    pub faults: watch::Sender<IssuerFaults>,
}

/// The CA that signs, together with all trusted CAs.
#[derive(Debug)]
pub struct SigningCa {
    /// The CA that signs.
    pub authority: CertificateAuthority,
    /// All trusted CAs.
    pub trusted: TrustedAuthorities,
}

/// What users must fix before certificates can be issued, as messages for conditions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct IssuerFaults {
    /// What is wrong with the CA. Affects all fleets.
    pub authority: Option<String>,
    /// What is wrong with the issuer of each fleet.
    pub fleets: BTreeMap<ObjectKey, String>,
}

impl CertificateContext {
    /// Updates the faults. Notifies the receivers and returns `true` if they have changed.
    pub(super) fn report<T>(&self, update: impl FnOnce(&mut IssuerFaults) -> T) -> bool {
        self.faults.send_if_modified(|faults| {
            let previous = faults.clone();
            update(faults);
            *faults != previous
        })
    }
}
