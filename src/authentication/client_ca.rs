//! Client certificates from the CAs that fleets name. The holder of such a certificate may join that fleet. Names in
//! the certificate are ignored.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use super::error::AuthenticationError;
use crate::{
    api::identity::Identity,
    authentication::principal::{Principal, Proof},
    certificates::{
        key::KeyId,
        pem::{PemError, read_certificates},
        trust_store::TrustSnapshot,
        x509::{CertificateFields, CertificateRole},
    },
    kubernetes::ObjectKey,
};

/// The key of a Secret that contains CA certificates.
const CA_KEY: &str = "ca.crt";
/// Maximum number of intermediate certificates that are used. The verifier tries every order of them, before the client
/// is authenticated: four make at most 65 paths, but eight would make 110,000.
const MAX_INTERMEDIATES: usize = 4;

/// Why a Secret contains no usable CA certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum CaSecretError {
    #[error("it does not exist")]
    NotFound,
    #[error("the limit of {0} Secrets with CA certificates is reached")]
    LimitReached(usize),
    #[error("{CA_KEY}: {0}")]
    Pem(#[from] PemError),
    #[error("{CA_KEY} contains no CA certificate")]
    NoCaCertificate,
}

/// A CA certificate.
#[derive(Debug)]
pub(super) struct TrustedAuthority {
    fields: CertificateFields,
    anchor: TrustAnchor<'static>,
}

/// The CA certificates of one Secret.
pub(super) type CaCertificates = Vec<Arc<TrustedAuthority>>;

/// Reads the CA certificates of a Secret.
pub(super) fn read_ca_certificates(secret: &Secret) -> Result<CaCertificates, CaSecretError> {
    let pem = secret.data.as_ref().and_then(|data| data.get(CA_KEY)).map(|pem| pem.0.as_slice()).unwrap_or_default();
    let authority = |certificate: CertificateDer<'static>| {
        let fields =
            CertificateFields::read(&certificate).ok().filter(|fields| fields.role == CertificateRole::Authority)?;
        Some(Arc::new(TrustedAuthority { fields, anchor: anchor_from_trusted_cert(&certificate).ok()?.to_owned() }))
    };
    let authorities: CaCertificates = read_certificates(pem)?.into_iter().filter_map(authority).collect();
    if authorities.is_empty() { Err(CaSecretError::NoCaCertificate) } else { Ok(authorities) }
}

/// A CA certificate that a fleet trusts.
#[derive(Debug)]
pub(super) struct FleetCa {
    /// When the fleet was created.
    pub created: Timestamp,
    /// The fleet.
    pub fleet: ObjectKey,
    /// The certificate.
    pub authority: Arc<TrustedAuthority>,
}

/// The CAs of all fleets. Immutable: each change creates a new value.
#[derive(Debug, Default)]
pub(super) struct ClientCas {
    /// Oldest fleet first. A certificate that several fleets name occurs once for each.
    cas: Vec<FleetCa>,
}

impl ClientCas {
    pub(super) fn new(mut cas: Vec<FleetCa>) -> Self {
        cas.sort_by(|one, other| (one.created, &one.fleet).cmp(&(other.created, &other.fleet)));
        Self { cas }
    }

    /// Identifies the holder of the first certificate of the chain. The client has proved in the TLS handshake that it
    /// has the private key.
    ///
    /// An identity belongs to one fleet. If several fleets of a namespace name the same CA, the oldest fleet is used,
    /// so that a new fleet does not change existing identities. If fleets of several namespaces name it, none is used:
    /// otherwise a tenant could take over the agents of another tenant by naming its CA, which is public.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        trust: &TrustSnapshot,
        now: Timestamp,
    ) -> Result<Principal, AuthenticationError> {
        let untrusted = AuthenticationError::UntrustedCertificate;
        let fields = CertificateFields::read(chain.first().ok_or(untrusted)?).map_err(|_| untrusted)?;
        let (FleetCa { fleet, authority, .. }, not_after) = self.find_ca(chain, trust, now)?;
        let expires = not_after.min(fields.not_after);
        // The path was checked to the second. A client admitted within the last second would be disconnected at once.
        if expires <= now {
            return Err(AuthenticationError::Expired);
        }
        let ObjectKey { namespace, name } = fleet.clone();
        Ok(Principal {
            identity: Identity::ClientCa { namespace, fleet: name, key: fields.key.0 },
            audiences: BTreeSet::new(),
            proof: Proof::Certificate { issuer: authority.fields.key.0, serial: fields.serial.as_bytes().into() },
            expires: Some(expires),
        })
    }

    /// Returns the CA to which the chain leads, and when the path to it expires. Ignores the operator's own CA even if
    /// a fleet names it: otherwise revoked certificates would become valid again.
    fn find_ca(
        &self,
        chain: &[CertificateDer<'_>],
        trust: &TrustSnapshot,
        now: Timestamp,
    ) -> Result<(&FleetCa, Timestamp), AuthenticationError> {
        let chain = &chain[..chain.len().min(1 + MAX_INTERMEDIATES)];
        let issuers = issuers(chain);
        let is_usable = |ca: &&FleetCa| {
            let TrustedAuthority { fields, anchor } = &*ca.authority;
            issuers.contains(anchor.subject.as_ref()) && fields.is_valid_at(now) && !trust.trusts(&fields.key)
        };
        let mut found: Option<(&FleetCa, Timestamp)> = None;
        let mut error = AuthenticationError::UntrustedCertificate;
        for ca in self.cas.iter().filter(is_usable) {
            if found.is_some_and(|(first, _)| first.fleet.namespace == ca.fleet.namespace) {
                continue;
            }
            match verify_path(chain, &ca.authority, now) {
                Ok(_) if found.is_some() => return Err(AuthenticationError::Ambiguous),
                Ok(not_after) => found = Some((ca, not_after)),
                Err(webpki::Error::CertExpired { .. }) => error = AuthenticationError::Expired,
                // The other errors of webpki are faults of the encoding or of the path.
                Err(_) => {}
            }
        }
        found.ok_or(error)
    }

    /// Returns whether a fleet still names the CA with this key.
    pub(super) fn contains(&self, namespace: &str, fleet: &str, key: KeyId) -> bool {
        let is_named = |ca: &FleetCa| ca.fleet.namespace == namespace && ca.fleet.name == fleet;
        self.cas.iter().any(|ca| ca.authority.fields.key == key && is_named(ca))
    }

    /// Returns whether `newer` lacks a CA that is trusted here.
    pub(super) fn has_removals_in(&self, newer: &Self) -> bool {
        self.cas.iter().any(|ca| !newer.contains(&ca.fleet.namespace, &ca.fleet.name, ca.authority.fields.key))
    }
}

/// Returns the issuer names in a certificate chain. A path can only end at a CA with one of these names.
fn issuers(chain: &[CertificateDer<'_>]) -> BTreeSet<Box<[u8]>> {
    let certificates = chain.iter().filter_map(|certificate| EndEntityCert::try_from(certificate).ok());
    certificates.map(|certificate| certificate.issuer().into()).collect()
}

/// Verifies the path from the first certificate of a chain to a CA. Returns the earliest expiry among the CA
/// certificate and the intermediate certificates.
fn verify_path(
    chain: &[CertificateDer<'_>],
    authority: &TrustedAuthority,
    now: Timestamp,
) -> Result<Timestamp, webpki::Error> {
    let (certificate, intermediates) = chain.split_first().ok_or(webpki::Error::UnknownIssuer)?;
    let certificate = EndEntityCert::try_from(certificate)?;
    let time = UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(now.as_second()).unwrap_or_default()));
    let (anchors, usage) = (std::slice::from_ref(&authority.anchor), KeyUsage::client_auth());
    let path = certificate.verify_for_usage(ALL_VERIFICATION_ALGS, anchors, intermediates, time, usage, None, None)?;
    let issuers = path.intermediate_certificates().filter_map(|it| CertificateFields::read(&it.der()).ok());
    Ok(issuers.map(|fields| fields.not_after).fold(authority.fields.not_after, Timestamp::min))
}
