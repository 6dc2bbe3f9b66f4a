//! Client certificates from the CAs that fleets name. The holder of such a certificate may join that fleet. Names in
//! the certificate are ignored.

use std::{collections::BTreeSet, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use rustls_pki_types::CertificateDer;
use webpki::{EndEntityCert, KeyUsage};

use super::principal::{Principal, Proof};
use crate::{
    api::identity::Identity,
    certificates::{
        CA_KEY,
        client_verifier::{ClientCertificateError, TrustedIssuer},
        key::KeyId,
        pem::read_certificates,
        secret_value,
        trust_store::TrustSnapshot,
        x509::CertificateFields,
    },
    fleets::FleetEntry,
};

/// Maximum number of intermediate certificates that are used. The verifier tries every order of them, before the client
/// is authenticated: four make at most 65 paths, but eight would make 110,000.
const MAX_INTERMEDIATES: usize = 4;

/// The CA certificates of one Secret, or why it has none.
pub(super) type CaCertificates = Result<Vec<Arc<TrustedIssuer>>, String>;

/// Reads the CA certificates of a Secret.
pub(super) fn read_ca_certificates(secret: Option<&Secret>) -> CaCertificates {
    // A finalizer can keep a deleted Secret for any time.
    let secret = secret.filter(|secret| secret.metadata.deletion_timestamp.is_none());
    let pem = secret_value(secret.ok_or("it does not exist")?, CA_KEY).unwrap_or_default();
    let certificates = read_certificates(pem).map_err(|error| format!("{CA_KEY}: {error}"))?;
    let issuers: Vec<_> = certificates.iter().filter_map(TrustedIssuer::read).map(Arc::new).collect();
    if issuers.is_empty() { Err(format!("{CA_KEY} contains no CA certificate")) } else { Ok(issuers) }
}

/// A CA that a fleet trusts.
#[derive(Debug)]
pub(super) struct FleetCa {
    /// Since when the fleet's namespace has owned the CA.
    pub owned_since: Timestamp,
    pub fleet: Arc<FleetEntry>,
    pub issuer: Arc<TrustedIssuer>,
}

/// The CAs of all fleets in order of precedence. A CA that several fleets name occurs once for each.
#[derive(Debug, Default)]
pub(super) struct ClientCas(Vec<FleetCa>);

impl ClientCas {
    /// A chain can lead to several CAs, such as a root and its intermediate. The CA that was named first precedes the
    /// others, and then the oldest fleet, so that a new fleet does not change existing identities.
    pub(super) fn new(mut cas: Vec<FleetCa>) -> Self {
        cas.sort_by_cached_key(|ca| (ca.owned_since, ca.fleet.created, ca.fleet.name.clone()));
        Self(cas)
    }

    /// Identifies the holder of the first certificate of the chain. The client has proved in the TLS handshake that it
    /// has the private key. Rejects the client if two namespaces have named its CAs at the same time.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        trust: &TrustSnapshot,
        now: Timestamp,
    ) -> Result<Principal, ClientCertificateError> {
        let (chain, mut error) = (&chain[..chain.len().min(1 + MAX_INTERMEDIATES)], ClientCertificateError::Untrusted);
        let fields = chain.first().and_then(|first| CertificateFields::read(first).ok()).ok_or(error)?;
        let parsed: Vec<_> = chain.iter().filter_map(|certificate| EndEntityCert::try_from(certificate).ok()).collect();
        let candidates = self.0.iter().filter(|ca| parsed.iter().any(|it| it.issuer() == &*ca.issuer.anchor.subject));
        // If a fleet could name the operator's own CA, revoked certificates would become valid again.
        let mut candidates = candidates.filter(|ca| !trust.trusts(&ca.issuer.fields.key));
        let verify = |ca: &FleetCa| ca.issuer.verify(chain, KeyUsage::client_auth(), now);
        let (FleetCa { owned_since, fleet, issuer }, expires) = loop {
            let ca = candidates.next().ok_or(error)?;
            match verify(ca) {
                Ok(expires) => break (ca, expires),
                Err(ClientCertificateError::Expired) => error = ClientCertificateError::Expired,
                Err(_) => {}
            }
        };
        let (namespace, fleet) = (fleet.namespace.clone(), fleet.name.clone());
        if candidates.any(|ca| ca.owned_since == *owned_since && ca.fleet.namespace != namespace && verify(ca).is_ok())
        {
            return Err(ClientCertificateError::Ambiguous);
        }
        let identity = Identity::ClientCa { namespace, fleet, key: fields.key.0 };
        let proof = Proof::Certificate { issuer: issuer.fields.key.0, serial: fields.serial.as_bytes().into() };
        Ok(Principal { identity, audiences: BTreeSet::new(), proof, expires: Some(expires) })
    }

    /// Returns whether a fleet still trusts the CA with this key.
    pub(super) fn contains(&self, namespace: &str, fleet: &str, key: KeyId) -> bool {
        self.0.iter().any(|ca| ca.issuer.fields.key == key && ca.fleet.namespace == namespace && ca.fleet.name == fleet)
    }

    /// Returns whether `newer` lacks a CA that is trusted here.
    pub(super) fn has_removals_in(&self, newer: &Self) -> bool {
        self.0.iter().any(|ca| !newer.contains(&ca.fleet.namespace, &ca.fleet.name, ca.issuer.fields.key))
    }
}
