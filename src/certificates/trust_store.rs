//! The CAs that this replica trusts and the certificates that are revoked, as stored in the API server. Contains no
//! secrets.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use opamp_operator_api::{ObjectKey, identity::Identity, secrets::CA_NAME};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{
    ca::BACKDATED,
    client_ca_owners::{ClientCaOwners, OWNERS_NAME},
    client_verifier::{ClientCertificateError, ClientVerifier, VerifiedClientCertificate},
    config_maps::{PublishedRevocations, REVOCATIONS_NAME, TrustConfigMapError, TrustedAuthorities},
    key::KeyId,
    pem::write_certificates,
    revocation_list::HolderId,
    serial::Serial,
    x509::saturating_add,
};
use crate::kubernetes::{Kept, WatchClient};

/// The names of the watched ConfigMaps.
const OBJECTS: [&str; 3] = [CA_NAME, OWNERS_NAME, REVOCATIONS_NAME];

/// The trusted CAs and the revocations at one moment.
#[derive(Clone, Debug, Default)]
pub struct TrustSnapshot {
    authorities: Option<TrustedAuthorities>,
    verifier: ClientVerifier,
    /// The CAs in PEM. The offers of all agents share the text.
    bundle: Option<Arc<str>>,
    revocations: Option<Arc<PublishedRevocations>>,
    pub(crate) client_ca_owners: ClientCaOwners,
}

impl TrustSnapshot {
    /// Adds the content of one of the watched ConfigMaps.
    pub(crate) fn with_config_map(mut self, config_map: &ConfigMap) -> Result<Self, TrustConfigMapError> {
        match config_map.name_any().as_str() {
            CA_NAME => {
                let authorities = self.authorities.insert(TrustedAuthorities::read(config_map)?);
                self.verifier = ClientVerifier::new(&authorities.bundle, &authorities.issuers);
                self.bundle = Some(write_certificates(&authorities.bundle).into());
            }
            REVOCATIONS_NAME => self.revocations = Some(Arc::new(PublishedRevocations::read(config_map)?)),
            OWNERS_NAME => self.client_ca_owners = ClientCaOwners(config_map.data.clone().unwrap_or_default()),
            _ => {}
        }
        Ok(self)
    }

    /// Identifies the holder of a certificate. The client has proved in the TLS handshake that it owns the key.
    pub fn identify(
        &self,
        certificate: &CertificateDer<'_>,
        now: Timestamp,
    ) -> Result<VerifiedClientCertificate, ClientCertificateError> {
        let found =
            self.verifier.identify(certificate, self.cluster().ok_or(ClientCertificateError::Untrusted)?, now)?;
        let is_revoked = self.is_revoked(&found.issuer, &found.serial) || self.was_holder_revoked(&found);
        if is_revoked { Err(ClientCertificateError::Revoked) } else { Ok(found) }
    }

    /// Returns whether the holder was revoked after this certificate was issued. The certificate may have been replaced
    /// before the revocation. If so, neither a Secret nor the list contains it.
    fn was_holder_revoked(&self, found: &VerifiedClientCertificate) -> bool {
        let Identity::Certificate { namespace, uid, .. } = &found.identity else { return false };
        let at = self.revocations().and_then(|list| list.revocations.revoked_at(HolderId::of(namespace, uid)));
        at.is_some_and(|at| saturating_add(found.not_before, BACKDATED) <= at)
    }

    /// Returns whether a certificate is revoked.
    #[must_use]
    pub fn is_revoked(&self, issuer: &KeyId, serial: &Serial) -> bool {
        self.revocations.as_ref().is_some_and(|known| known.revocations.contains(issuer, serial))
    }

    /// Returns whether the CA with this key is currently trusted to issue agent certificates.
    #[must_use]
    pub fn trusts(&self, issuer: &KeyId) -> bool {
        self.verifier.keys().any(|key| key == *issuer)
    }

    /// Returns the `<cluster>` part of agent names in certificates, or `None` until there is a CA.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.authorities.as_ref().map(|known| known.cluster.as_str())
    }

    /// Returns all CAs by which agents verify the server, in PEM, or `None` until there is one.
    #[must_use]
    pub fn bundle(&self) -> Option<Arc<str>> {
        self.bundle.clone()
    }

    /// Returns the CAs that the leader has published last.
    #[must_use]
    pub fn authorities(&self) -> Option<&TrustedAuthorities> {
        self.authorities.as_ref()
    }

    /// Returns the revocations that the leader has published last.
    #[must_use]
    pub fn revocations(&self) -> Option<&PublishedRevocations> {
        self.revocations.as_deref()
    }

    /// Returns the signed revocation list in PEM, or `None` until the leader has published one.
    #[must_use]
    pub fn revocation_list_pem(&self) -> Option<String> {
        self.revocations().map(|known| known.list.clone())
    }
}

/// The CAs and revocations that this replica knows. Clones share them.
#[derive(Clone, Default)]
pub struct TrustStore {
    snapshot: watch::Sender<Arc<TrustSnapshot>>,
    /// The ConfigMaps that were read or are known to be missing.
    known: watch::Sender<BTreeSet<&'static str>>,
}

impl TrustStore {
    /// Creates a store that trusts no certificate until [`Self::run`] has read the CA.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the current state.
    #[must_use]
    pub fn snapshot(&self) -> Arc<TrustSnapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    /// Returns a channel that reports each change of a ConfigMap, also if it was deleted or is invalid. After a
    /// change, the owner of a session must check whether its certificate is still valid.
    #[must_use]
    pub fn subscribe_to_changes(&self) -> watch::Receiver<Arc<TrustSnapshot>> {
        self.snapshot.subscribe()
    }

    /// Waits until all ConfigMaps were read or are known to be missing. Before that, the revocations are unknown.
    pub async fn wait_until_synced(&self) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.known.subscribe().wait_for(|known| known.len() == OBJECTS.len()).await;
    }

    /// Watches the ConfigMaps in the operator's namespace until the future is dropped.
    pub async fn run(self, watches: WatchClient, namespace: String) {
        let watch = |name| {
            watches.watch_object(&ObjectKey::new(&namespace, name), Kept::Summary).map(move |found| (name, found))
        };
        let mut events = stream::select_all(OBJECTS.map(watch));
        while let Some((name, found)) = events.next().await {
            self.update(name, found.as_ref());
        }
    }

    /// Processes the new state of a ConfigMap. If it was deleted or is invalid, its last content stays in use, and the
    /// leader writes it again. A mistake must not change which certificates are trusted.
    fn update(&self, name: &'static str, found: Option<&ConfigMap>) {
        let previous = TrustSnapshot::clone(&self.snapshot());
        let next = found.into_iter().try_fold(previous, TrustSnapshot::with_config_map).inspect_err(|error| {
            tracing::error!(config_map = name, %error, "cannot parse a ConfigMap; its last valid content stays in use");
        });
        let known = next.is_ok().then_some(name);
        self.snapshot.send_replace(next.map_or_else(|_| self.snapshot(), Arc::new));
        self.known.send_modify(|all| all.extend(known));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{
        ca::CertificateAuthority,
        pem::read_certificates,
        revocation_list::{Revocation, Revocations},
        tests::{at, authority, intermediate, issue, name, uid},
        x509::CertificateFields,
    };

    impl TrustStore {
        /// Returns a store that has found none of its ConfigMaps.
        pub(crate) fn empty() -> Self {
            Self { known: watch::Sender::new(OBJECTS.into()), ..Self::default() }
        }

        /// Processes a ConfigMap as if a watch had delivered it.
        pub(crate) fn apply(&self, config_map: &ConfigMap) {
            for name in OBJECTS.into_iter().filter(|name| *name == config_map.name_any()) {
                self.update(name, Some(config_map));
            }
        }
    }

    fn trusting(bundle: &[CertificateDer<'static>], issuers: &[&CertificateAuthority]) -> ConfigMap {
        let issuers: BTreeSet<_> = issuers.iter().map(|authority| authority.fields().key).collect();
        let published = TrustedAuthorities { cluster: "c".into(), bundle: bundle.to_vec(), issuers };
        published.to_config_map("opamp-system")
    }

    fn revoking(authority: &CertificateAuthority, serial: &Serial, number: u8) -> ConfigMap {
        let mut revocations = Revocations::default();
        let holder = HolderId::of("telemetry", &uid(number));
        let (issuer, serial) = (authority.fields().key, serial.clone());
        revocations.revoke(Revocation { issuer, serial, holder, at: at(100), not_after: at(604_800) });
        let list = revocations.sign(authority, &[], 1, at(0)).unwrap();
        let signed_by = authority.fields().key;
        PublishedRevocations { number: 1, signed_at: at(0), signed_by, revocations, list }.to_config_map("opamp-system")
    }

    #[test]
    fn client_certificates_are_untrusted_until_the_ca_is_known() {
        let (trust, authority) = (TrustStore::new(), authority());
        let issued = issue(&authority, 0).unwrap();
        let certificate = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
        assert_eq!(trust.snapshot().identify(&certificate, at(0)).unwrap_err(), ClientCertificateError::Untrusted);
        let mut changed = trust.subscribe_to_changes();
        trust.apply(&trusting(&[authority.certificate().clone()], &[&authority]));
        assert!(changed.has_changed().unwrap());
        changed.mark_unchanged();
        let snapshot = trust.snapshot();
        assert_eq!(snapshot.identify(&certificate, at(0)).unwrap().identity, name(1).identity());
        assert_eq!((snapshot.cluster(), snapshot.bundle().as_deref()), (Some("c"), Some(authority.chain().as_str())));
        assert!(!changed.has_changed().unwrap());
    }

    #[test]
    fn trust_store_rejects_revoked_certificates() {
        let (trust, authority) = (TrustStore::new(), authority());
        let (revoked, other) = (issue(&authority, 0).unwrap(), issue(&authority, 0).unwrap());
        trust.apply(&trusting(&[authority.certificate().clone()], &[&authority]));
        trust.apply(&revoking(&authority, &revoked.serial, 2));
        let snapshot = trust.snapshot();
        for (case, issued, expected) in
            [("revoked", revoked, Some(ClientCertificateError::Revoked)), ("another", other, None)]
        {
            let certificate = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
            assert_eq!(snapshot.identify(&certificate, at(0)).err(), expected, "{case}");
        }
        assert!(snapshot.revocation_list_pem().unwrap().starts_with("-----BEGIN X509 CRL-----"));
    }

    #[test]
    fn revocation_covers_all_earlier_certificates_of_the_agent() {
        let (trust, authority) = (TrustStore::new(), authority());
        trust.apply(&trusting(&[authority.certificate().clone()], &[&authority]));
        trust.apply(&revoking(&authority, &issue(&authority, 50).unwrap().serial, 1));
        for (case, seconds, expected) in [
            ("replaced before", 0, Some(ClientCertificateError::Revoked)),
            ("of the same second", 100, Some(ClientCertificateError::Revoked)),
            ("issued after the revocation", 101, None),
        ] {
            let issued = issue(&authority, seconds).unwrap();
            let certificate = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
            assert_eq!(trust.snapshot().identify(&certificate, at(200)).err(), expected, "{case}");
        }
    }

    #[test]
    fn root_of_an_intermediate_ca_is_not_trusted_to_identify_agents() {
        let (trust, (active, root)) = (TrustStore::new(), intermediate(at(0)));
        trust.apply(&trusting(&[active.certificate().clone(), root.clone()], &[&active]));
        let snapshot = trust.snapshot();
        assert!(snapshot.trusts(&active.fields().key));
        assert!(!snapshot.trusts(&CertificateFields::read(&root).unwrap().key));
        assert_eq!(read_certificates(snapshot.bundle().unwrap().as_bytes()).unwrap().len(), 2);
    }

    #[test]
    fn invalid_config_map_keeps_the_last_valid_trust_data() {
        let (trust, authority) = (TrustStore::new(), authority());
        let serial = issue(&authority, 0).unwrap().serial;
        trust.apply(&trusting(&[authority.certificate().clone()], &[&authority]));
        trust.apply(&revoking(&authority, &serial, 2));
        for name in [CA_NAME, REVOCATIONS_NAME, "another"] {
            let mut broken = ConfigMap::default();
            broken.metadata.name = Some(name.into());
            trust.apply(&broken);
        }
        let snapshot = trust.snapshot();
        assert!(snapshot.trusts(&authority.fields().key));
        assert!(snapshot.is_revoked(&authority.fields().key, &serial));
    }

    #[test]
    fn trust_object_is_known_once_it_is_read_or_confirmed_missing() {
        let authority = authority();
        let revoking = || revoking(&authority, &issue(&authority, 0).unwrap().serial, 1);
        let mut broken = ConfigMap::default();
        broken.metadata.name = Some(REVOCATIONS_NAME.into());
        for (case, states, expected) in [
            ("not listed yet", vec![], false),
            ("valid", vec![Some(revoking())], true),
            ("missing", vec![None], true),
            ("invalid", vec![Some(broken.clone())], false),
            ("invalid, then repaired", vec![Some(broken.clone()), Some(revoking())], true),
            ("invalid, then deleted", vec![Some(broken.clone()), None], true),
            ("valid, then invalid", vec![Some(revoking()), Some(broken)], true),
        ] {
            let trust = TrustStore::new();
            states.iter().for_each(|found| trust.update(REVOCATIONS_NAME, found.as_ref()));
            assert_eq!(trust.known.borrow().contains(REVOCATIONS_NAME), expected, "{case}");
        }
    }
}
