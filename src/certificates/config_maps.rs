//! The ConfigMaps by which the leader publishes the trusted CAs and the revoked certificates to all replicas. They
//! contain no secrets.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use opamp_operator_api::secrets::CA_NAME;
use rustls_pki_types::CertificateDer;

use super::{
    CA_KEY,
    agent_name::is_name_segment,
    key::KeyId,
    metadata,
    pem::{PemError, read_certificates, write_certificates},
    revocation_list::Revocations,
};

/// The name of the ConfigMap with the revoked certificates.
pub const REVOCATIONS_NAME: &str = "opamp-crl";
/// Key of the signed revocation list in PEM.
pub const LIST_KEY: &str = "ca.crl";
/// Key of the entries from which the list is signed.
const REVOKED_KEY: &str = "revoked.json";
/// Annotation with the `<cluster>` part of agent names in certificates.
pub const CLUSTER_ANNOTATION: &str = "opamp.dev/cluster-name";
/// Annotation with the keys of those CAs in the bundle that have issued certificates in this cluster. The bundle may
/// also contain a root that an admin has added. Agents need it to verify the server, but it cannot issue agent
/// certificates.
pub const ISSUERS_ANNOTATION: &str = "opamp.dev/issuers";
const NUMBER_ANNOTATION: &str = "opamp.dev/crl-number";
const SIGNED_AT_ANNOTATION: &str = "opamp.dev/crl-signed-at";
const SIGNED_BY_ANNOTATION: &str = "opamp.dev/crl-signed-by";

/// Why a ConfigMap of the operator cannot be parsed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TrustConfigMapError {
    /// The bundle is missing or invalid.
    #[error("{CA_KEY}: {0}")]
    Bundle(#[from] PemError),
    /// An annotation is missing or invalid.
    #[error("the annotation {0} is missing or invalid")]
    Annotation(&'static str),
    /// The list is missing or invalid.
    #[error("{REVOKED_KEY} is not a valid list of revoked certificates")]
    List,
}

/// The trusted CAs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TrustedAuthorities {
    /// The `<cluster>` part of agent names in certificates.
    pub cluster: String,
    /// All CAs that can issue server certificates.
    pub bundle: Vec<CertificateDer<'static>>,
    /// The keys of those CAs that can also issue agent certificates.
    pub issuers: BTreeSet<KeyId>,
}

impl TrustedAuthorities {
    /// Returns the ConfigMap `opamp-ca` with these CAs.
    pub fn to_config_map(&self, namespace: &str) -> ConfigMap {
        let annotations = [(CLUSTER_ANNOTATION, self.cluster.clone()), (ISSUERS_ANNOTATION, write_keys(&self.issuers))];
        let data = [(CA_KEY, write_certificates(&self.bundle))];
        config_map(CA_NAME, namespace, &annotations, &data)
    }

    /// Parses a ConfigMap that [`Self::to_config_map`] has created.
    pub fn read(config_map: &ConfigMap) -> Result<Self, TrustConfigMapError> {
        Ok(Self {
            cluster: annotation(config_map, CLUSTER_ANNOTATION, |name| is_name_segment(name).then(|| name.to_owned()))?,
            bundle: read_certificates(value(config_map, CA_KEY).as_bytes())?,
            issuers: annotation(config_map, ISSUERS_ANNOTATION, read_keys)?,
        })
    }
}

/// The revoked certificates, and the signed list for other software.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PublishedRevocations {
    /// The number of the list. It only grows.
    pub number: u64,
    /// When the list was signed.
    pub signed_at: Timestamp,
    /// The CA that signed the list.
    pub signed_by: KeyId,
    /// The revoked certificates.
    pub revocations: Revocations,
    /// The signed list in PEM.
    pub list: String,
}

impl PublishedRevocations {
    /// Returns the ConfigMap `opamp-crl` with these revocations.
    pub fn to_config_map(&self, namespace: &str) -> ConfigMap {
        let annotations = [
            (NUMBER_ANNOTATION, self.number.to_string()),
            (SIGNED_AT_ANNOTATION, self.signed_at.to_string()),
            (SIGNED_BY_ANNOTATION, self.signed_by.to_string()),
        ];
        let data = [(LIST_KEY, self.list.clone()), (REVOKED_KEY, self.revocations.to_text())];
        config_map(REVOCATIONS_NAME, namespace, &annotations, &data)
    }

    /// Parses a ConfigMap that [`Self::to_config_map`] has created.
    pub fn read(config_map: &ConfigMap) -> Result<Self, TrustConfigMapError> {
        Ok(Self {
            number: annotation(config_map, NUMBER_ANNOTATION, |text| text.parse().ok())?,
            signed_at: annotation(config_map, SIGNED_AT_ANNOTATION, |text| text.parse().ok())?,
            signed_by: annotation(config_map, SIGNED_BY_ANNOTATION, KeyId::parse)?,
            revocations: Revocations::parse(value(config_map, REVOKED_KEY)).ok_or(TrustConfigMapError::List)?,
            list: value(config_map, LIST_KEY).to_owned(),
        })
    }
}

/// Formats the keys of CAs for an annotation.
pub(crate) fn write_keys(keys: &BTreeSet<KeyId>) -> String {
    keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Parses the text that [`write_keys`] has written. Returns `None` if a part is not a key.
pub(crate) fn read_keys(text: &str) -> Option<BTreeSet<KeyId>> {
    text.split(',').map(KeyId::parse).collect()
}

fn annotation<T>(
    config_map: &ConfigMap,
    name: &'static str,
    read: impl FnOnce(&str) -> Option<T>,
) -> Result<T, TrustConfigMapError> {
    config_map.annotations().get(name).and_then(|text| read(text)).ok_or(TrustConfigMapError::Annotation(name))
}

fn value<'a>(config_map: &'a ConfigMap, key: &str) -> &'a str {
    config_map.data.as_ref().and_then(|data| data.get(key)).map(String::as_str).unwrap_or_default()
}

/// Returns a ConfigMap of the operator.
pub fn config_map(name: &str, namespace: &str, annotations: &[(&str, String)], data: &[(&str, String)]) -> ConfigMap {
    let data = Some(data.iter().map(|(key, value)| ((*key).into(), value.clone())).collect());
    ConfigMap { metadata: metadata(name, namespace, annotations), data, ..ConfigMap::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::{at, authority};

    fn authorities() -> TrustedAuthorities {
        let [one, two] = [authority(), authority()];
        TrustedAuthorities {
            cluster: "4f1c0a9be2".into(),
            bundle: vec![one.certificate().clone(), two.certificate().clone()],
            issuers: BTreeSet::from([one.fields().key, two.fields().key]),
        }
    }

    #[test]
    fn published_authorities_round_trip_through_their_config_map() {
        let written = authorities();
        assert_eq!(TrustedAuthorities::read(&written.to_config_map("opamp-system")), Ok(written));
    }

    #[test]
    fn published_revocations_round_trip_through_their_config_map() {
        let (ca, revocations) = (authority(), Revocations::default());
        let (list, signed_by) = (revocations.sign(&ca, &[], 7, at(0)).unwrap(), ca.fields().key);
        let written = PublishedRevocations { number: 7, signed_at: at(0), signed_by, revocations, list };
        assert_eq!(PublishedRevocations::read(&written.to_config_map("opamp-system")), Ok(written));
    }

    #[test]
    fn rejects_invalid_ca_and_revocation_config_maps() {
        let good = authorities().to_config_map("opamp-system");
        let empty = ConfigMap::default();
        let spoilt = |name: &str, text: &str| {
            let mut config_map = good.clone();
            config_map.annotations_mut().insert(name.into(), text.into());
            config_map
        };
        let mut without = good.clone();
        without.data = None;
        for (case, config_map, expected) in [
            ("empty", empty, TrustConfigMapError::Annotation(CLUSTER_ANNOTATION)),
            (
                "a cluster with a slash",
                spoilt(CLUSTER_ANNOTATION, "a/b"),
                TrustConfigMapError::Annotation(CLUSTER_ANNOTATION),
            ),
            ("no keys", spoilt(ISSUERS_ANNOTATION, "5e"), TrustConfigMapError::Annotation(ISSUERS_ANNOTATION)),
            ("no bundle", without, TrustConfigMapError::Bundle(PemError::Empty)),
        ] {
            assert_eq!(TrustedAuthorities::read(&config_map).unwrap_err(), expected, "{case}");
        }
        assert!(PublishedRevocations::read(&ConfigMap::default()).is_err());
    }
}
