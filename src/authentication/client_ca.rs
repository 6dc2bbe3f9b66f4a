//! Client certificates from the CAs that fleets name. The holder of such a certificate may join that fleet. Names in
//! the certificate are ignored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use opamp_operator_api::identity::Identity;
use opamp_operator_core::fleets::FleetEntry;
use rustls_pki_types::CertificateDer;
use webpki::{EndEntityCert, KeyUsage};

use super::principal::{Principal, Proof};
use crate::certificates::{
    CA_KEY,
    client_verifier::{ClientCertificateError, TrustedIssuer},
    key::KeyId,
    pem::read_certificates,
    secret_value,
    trust_store::TrustSnapshot,
    x509::CertificateFields,
};

/// Maximum number of intermediate certificates that are used. Each costs a signature check.
const MAX_INTERMEDIATES: usize = 4;

/// Maximum number of one namespace's CAs that are tried for a chain. A tenant can give any number of CAs the same name.
/// Three cover a rotation, even if the certificates have no key identifiers.
const MAX_CANDIDATES: usize = 3;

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

/// The certificates of a client that can be part of a path. The first one is the client's own.
pub(super) struct Chain<'a>(pub(super) Vec<EndEntityCert<'a>>);

impl<'a> Chain<'a> {
    /// Keeps one intermediate certificate of each name. The verifier would try every order of those with the same name.
    pub(super) fn new(certificates: &'a [CertificateDer<'a>]) -> Option<Self> {
        let (first, others) = certificates.split_first()?;
        let mut chain = vec![EndEntityCert::try_from(first).ok()?];
        for certificate in others.iter().take(MAX_INTERMEDIATES).filter_map(|der| EndEntityCert::try_from(der).ok()) {
            if chain[1..].iter().all(|known| known.subject() != certificate.subject()) {
                chain.push(certificate);
            }
        }
        Some(Self(chain))
    }

    fn names(&self, ca: &FleetCa) -> bool {
        self.0.iter().any(|certificate| certificate.issuer() == &*ca.issuer.anchor.subject)
    }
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

    /// Returns whether the client's certificates name one of the CAs as their issuer. Checks no signature.
    pub(super) fn is_named_by(&self, certificates: &[CertificateDer<'_>]) -> bool {
        Chain::new(certificates).is_some_and(|chain| self.0.iter().any(|ca| chain.names(ca)))
    }

    /// Returns the CAs that may have issued the chain, in order of precedence.
    pub(super) fn candidates(&self, chain: &Chain<'_>, trust: &TrustSnapshot, now: Timestamp) -> Vec<&FleetCa> {
        // If a fleet could name the operator's own CA, revoked certificates would become valid again.
        let is_usable = |ca: &FleetCa| ca.issuer.fields.is_valid_at(now) && !trust.trusts(&ca.issuer.fields.key);
        let mut named: Vec<_> = self.0.iter().enumerate().filter(|(_, ca)| chain.names(ca) && is_usable(ca)).collect();

        // Key identifiers tell CAs of the same name apart. They are only a hint, so the other CAs come second.
        let fields = chain.0.iter().filter_map(|certificate| CertificateFields::read(&certificate.der()).ok());
        let hints: Vec<_> = fields.filter_map(|fields| fields.authority_key_identifier).collect();
        named.sort_by_key(|(_, ca)| ca.issuer.fields.subject_key_identifier.is_none_or(|key| !hints.contains(&key)));

        let mut chosen = BTreeMap::new();
        let mut by_namespace: BTreeMap<&str, Vec<&CertificateFields>> = BTreeMap::new();
        for (precedence, ca) in named {
            let known = by_namespace.entry(&ca.fleet.namespace).or_default();
            if known.len() < MAX_CANDIDATES && !known.contains(&&ca.issuer.fields) {
                known.push(&ca.issuer.fields);
                chosen.insert(precedence, ca);
            }
        }
        chosen.into_values().collect()
    }

    /// Identifies the holder of the first certificate of the chain. The client has proved in the TLS handshake that it
    /// has the private key. Rejects the client if two namespaces have named its CAs at the same time.
    pub(super) fn identify(
        &self,
        certificates: &[CertificateDer<'_>],
        trust: &TrustSnapshot,
        now: Timestamp,
    ) -> Result<Principal, ClientCertificateError> {
        let mut error = ClientCertificateError::Untrusted;
        let fields = certificates.first().and_then(|first| CertificateFields::read(first).ok()).ok_or(error)?;
        let chain = Chain::new(certificates).ok_or(error)?;
        let mut candidates = self.candidates(&chain, trust, now).into_iter();
        let path: Vec<_> = chain.0.iter().map(|certificate| certificate.der()).collect();
        let verify = |ca: &FleetCa| ca.issuer.verify(&path, KeyUsage::client_auth(), now);
        let (FleetCa { owned_since, fleet, issuer }, expires) = loop {
            let ca = candidates.next().ok_or(error)?;
            match verify(ca) {
                Ok(expires) => break (ca, expires),
                Err(ClientCertificateError::Expired) => error = ClientCertificateError::Expired,
                Err(_) => {}
            }
        };
        let namespace = fleet.namespace.clone();
        let fleet = fleet.name.clone();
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
