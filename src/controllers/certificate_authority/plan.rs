//! Decides which CA signs, which previous CAs are still trusted, and what the revocation list contains. The CA's
//! Secret is the source.
//!
//! The operator creates the Secret if it does not exist. It never replaces a CA that it cannot read, because losing the
//! CA by mistake means losing every agent. A trusted CA stays trusted until it expires or an admin removes it from the
//! bundle.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::ResourceExt as _;
use opamp_operator_api::secrets::CA_NAME;

use crate::certificates::{
    CA_KEY, CERTIFICATE_KEY, PRIVATE_KEY,
    agent_name::is_name_segment,
    ca::{AuthorityError, CertificateAuthority},
    config_maps::{
        CLUSTER_ANNOTATION, ISSUERS_ANNOTATION, PublishedRevocations, TrustedAuthorities, read_keys, write_keys,
    },
    key::PrivateKey,
    pem::{MAX_CERTIFICATES, PemError, read_certificates, write_certificates},
    revocation_list::{Revocation, Revocations},
    secret_value, tls_secret,
    x509::{CertificateFields, saturating_add},
};

/// Annotation by which an admin requests a new CA. Each new value requests one. The previous CA stays trusted.
pub const ROTATE_ANNOTATION: &str = "opamp.dev/rotate";
/// Annotation with the value of [`ROTATE_ANNOTATION`] that led to the last new CA.
pub const ROTATED_ANNOTATION: &str = "opamp.dev/rotated";
/// The prefix of the keys of the Secret that contain the private keys of previous CAs.
const RETIRED_PREFIX: &str = "retired-";

/// How often the revocation list is signed again, so that it does not expire if there is no leader for days.
const LIST_RENEWAL_INTERVAL: Duration = Duration::from_secs(86_400);

/// The CA cannot be used, and an admin must decide what to do. No variant contains a key.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CaStateError {
    /// The Secret exists, but contains no usable CA.
    #[error(
        "Secret {CA_NAME} contains no usable CA ({0}), so no certificates are issued. Restore the CA from a backup, or empty the key tls.crt to get a new CA. The previous CA stays trusted through ca.crt"
    )]
    Unusable(#[source] AuthorityError),
    /// The bundle cannot be parsed.
    #[error(
        "the key ca.crt of Secret {CA_NAME} is invalid ({0}), so no certificates are issued. Store the trusted CA certificates there, or remove the key to keep trusting the CAs in ConfigMap {CA_NAME}"
    )]
    Bundle(#[source] PemError),
    /// Another CA would exceed the maximum size of the bundle.
    #[error(
        "the key ca.crt of Secret {CA_NAME} would contain more than {MAX_CERTIFICATES} certificates, so no \
         certificates are issued. Remove CAs that are no longer needed, or the annotation {ROTATE_ANNOTATION}"
    )]
    BundleFull,
    /// The name of the cluster cannot be part of a URI.
    #[error(
        "the annotation {CLUSTER_ANNOTATION} of Secret {CA_NAME} must consist of letters, digits, '-' and '.', so no certificates are issued. Correct it, or set --cluster-name"
    )]
    ClusterName,
    /// A new CA could not be generated.
    #[error("cannot generate a CA")]
    Generate(#[source] AuthorityError),
}

/// The CAs to use, and the Secret to write for them.
#[derive(Debug)]
pub struct CaState {
    /// The CA that signs.
    pub authority: CertificateAuthority,
    /// The previous signing CA, if an admin has requested a new one.
    pub previous_authority: Option<CertificateAuthority>,
    /// The previous CAs that are still trusted and whose keys are known. They sign only revocation lists.
    pub retired: Vec<CertificateAuthority>,
    /// All trusted CAs.
    pub trusted: TrustedAuthorities,
    /// The Secret that must be written first, if the stored one differs.
    pub secret_to_write: Option<Secret>,
}

impl CaState {
    /// Computes the desired state from the stored Secret and the published CAs. `cluster` is the name from the command
    /// line. If it is `None`, the stored name stays, or a new one is generated.
    pub fn plan(
        secret: Option<&Secret>,
        published: Option<&TrustedAuthorities>,
        cluster: Option<&str>,
        now: Timestamp,
    ) -> Result<Self, CaStateError> {
        let stored = StoredCertificateAuthority { secret, published };
        let cluster = stored.cluster(cluster)?;
        let rotation = stored.annotation(ROTATE_ANNOTATION);
        let rotation = rotation.filter(|rotation| stored.annotation(ROTATED_ANNOTATION) != Some(*rotation));
        let (previous_authority, authority, new_key) = match stored.active()? {
            Some(active) if rotation.is_none() => (None, active, None),
            previous => {
                let (authority, key) = CertificateAuthority::generate(&cluster, now).map_err(CaStateError::Generate)?;
                (previous, authority, Some(key))
            }
        };
        let trusted = stored.trusted_authorities(&authority, previous_authority.as_ref(), cluster, now)?;
        let bundle = write_certificates(&trusted.bundle);
        let chain = authority.chain();
        let mut values = vec![(CA_KEY, bundle.as_str())];
        if let Some(key) = &new_key {
            values.extend([(CERTIFICATE_KEY, chain.as_str()), (PRIVATE_KEY, key.expose())]);
        }
        let mut desired = tls_secret(secret.cloned(), CA_NAME, &values);
        let data = desired.data.get_or_insert_default();
        if let (Some(previous), Some(key)) = (&previous_authority, stored.value(PRIVATE_KEY)) {
            data.insert(format!("{RETIRED_PREFIX}{}.key", previous.fields().key.short()), ByteString(key.into()));
        }
        let retired = retain_retired(data, &trusted);
        let annotations = desired.annotations_mut();
        annotations.insert(CLUSTER_ANNOTATION.into(), trusted.cluster.clone());
        annotations.insert(ISSUERS_ANNOTATION.into(), write_keys(&trusted.issuers));
        if let Some(rotation) = rotation {
            annotations.insert(ROTATED_ANNOTATION.to_owned(), rotation.to_owned());
        }
        let secret_to_write = Some(desired).filter(|desired| secret != Some(desired));
        Ok(Self { authority, previous_authority, retired, trusted, secret_to_write })
    }
}

/// Removes the private keys of previous CAs that are no longer trusted. Returns the CAs of the others.
fn retain_retired(data: &mut BTreeMap<String, ByteString>, trusted: &TrustedAuthorities) -> Vec<CertificateAuthority> {
    let mut retired = Vec::new();
    data.retain(|name, value| {
        if !name.starts_with(RETIRED_PREFIX) {
            return true;
        }
        let key = PrivateKey::from_bytes(&value.0);
        let load = |certificate| CertificateAuthority::load(write_certificates([certificate]).as_bytes(), &key).ok();
        let Some(authority) = trusted.bundle.iter().find_map(load) else { return false };
        retired.push(authority);
        true
    });
    retired
}

/// The stored Secret and the published CAs.
struct StoredCertificateAuthority<'a> {
    secret: Option<&'a Secret>,
    published: Option<&'a TrustedAuthorities>,
}

impl<'a> StoredCertificateAuthority<'a> {
    fn value(&self, key: &str) -> Option<&'a [u8]> {
        secret_value(self.secret?, key)
    }

    fn annotation(&self, name: &str) -> Option<&'a str> {
        self.secret?.annotations().get(name).map(String::as_str)
    }

    fn cluster(&self, flag: Option<&str>) -> Result<String, CaStateError> {
        let published = self.published.map(|published| published.cluster.as_str());
        match flag.or_else(|| self.annotation(CLUSTER_ANNOTATION)).or(published) {
            Some(name) if is_name_segment(name) => Ok(name.to_owned()),
            Some(_) => Err(CaStateError::ClusterName),
            None => Ok(format!("{:010x}", rand::random::<u64>() >> 24)),
        }
    }

    /// Returns the CA in the Secret. Returns `None` if the operator must generate one: there is no Secret, or `tls.crt`
    /// is empty.
    fn active(&self) -> Result<Option<CertificateAuthority>, CaStateError> {
        let Some(certificates) = self.value(CERTIFICATE_KEY) else { return Ok(None) };
        let key = PrivateKey::from_bytes(self.value(PRIVATE_KEY).unwrap_or_default());
        CertificateAuthority::load(certificates, &key).map(Some).map_err(CaStateError::Unusable)
    }

    /// Returns the CAs to trust. When the signing CA changes, everything stays trusted that was trusted before.
    /// Otherwise, the bundle in the Secret decides, because admins can remove CAs from it. Expired CAs are removed,
    /// except for the signing one.
    fn trusted_authorities(
        &self,
        authority: &CertificateAuthority,
        previous: Option<&CertificateAuthority>,
        cluster: String,
        now: Timestamp,
    ) -> Result<TrustedAuthorities, CaStateError> {
        let active = authority.fields().key;
        // The keys of all CAs that are known to have issued certificates in this cluster.
        let mut issuers = self.annotation(ISSUERS_ANNOTATION).and_then(read_keys).unwrap_or_default();
        if let Some(published) = self.published {
            issuers.extend(&published.issuers);
        }
        let is_change = issuers.insert(active);
        let mut bundle = authority.certificates.clone();
        if let Some(previous) = previous {
            issuers.insert(previous.fields().key);
            bundle.push(previous.certificate().clone());
        }
        let own = self.value(CA_KEY).map(read_certificates).transpose().map_err(CaStateError::Bundle)?;
        let keeps_published = own.is_none() || is_change;
        if let Some(own) = own {
            bundle.extend(own);
        }
        if keeps_published && let Some(published) = self.published {
            bundle.extend(published.bundle.iter().cloned());
        }
        let mut seen = BTreeMap::new();
        bundle.retain(|certificate| {
            let Ok(fields) = CertificateFields::read(certificate) else { return false };
            let is_needed = fields.key == active || now < fields.not_after;
            is_needed && seen.insert(certificate.to_vec(), fields.key).is_none()
        });
        if bundle.len() > MAX_CERTIFICATES {
            return Err(CaStateError::BundleFull);
        }
        issuers.retain(|key| seen.values().any(|present| present == key));
        Ok(TrustedAuthorities { cluster, bundle, issuers })
    }
}

/// Returns the revocation list to publish, which is `last` if that is up to date. `missing` returns the entries that a
/// list lacks.
pub fn plan_revocation_list(
    last: Option<PublishedRevocations>,
    missing: impl FnOnce(&Revocations) -> Vec<Revocation>,
    ca: &CertificateAuthority,
    retired: &[CertificateAuthority],
    now: Timestamp,
) -> Result<PublishedRevocations, AuthorityError> {
    let mut revocations = last.as_ref().map(|last| last.revocations.clone()).unwrap_or_default();
    revocations.remove_expired(now);
    for entry in missing(&revocations) {
        if revocations.has_room_for(entry.holder) {
            revocations.revoke(entry);
        }
    }
    let signed_by = ca.fields().key;
    // The number must grow even if the last list was lost, so it is at least the number of seconds since 1970.
    let number = last.as_ref().map_or(0, |last| last.number.saturating_add(1)).max(now.as_second().unsigned_abs());
    let last =
        last.filter(|last| last.signed_by == signed_by && now < saturating_add(last.signed_at, LIST_RENEWAL_INTERVAL));
    if let Some(last) = last.filter(|last| last.revocations == revocations) {
        return Ok(last);
    }
    let pem = revocations.sign(ca, retired, number, now)?;
    Ok(PublishedRevocations { number, signed_at: now, signed_by, revocations, list: pem })
}
