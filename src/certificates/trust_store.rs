//! The CAs that this replica trusts and the certificates that are revoked, as stored in the API server. Contains no
//! secrets.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use arc_swap::ArcSwap;
use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, ResourceExt as _, runtime::watcher::Event};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{
    ca::BACKDATED,
    client_verifier::{ClientCertificateError, ClientVerifier, VerifiedClientCertificate},
    config_maps::{CA_NAME, PublishedError, PublishedRevocations, REVOCATIONS_NAME, TrustedAuthorities},
    key::KeyId,
    pem::write_certificates,
    revocation_list::HolderId,
    serial::Serial,
    x509::saturating_add,
};
use crate::{
    api::identity::Identity,
    kubernetes::{WatchClient, watch_config},
};

/// The names of the two watched ConfigMaps.
const OBJECTS: [&str; 2] = [CA_NAME, REVOCATIONS_NAME];

/// The trusted CAs and the revocations at one moment.
#[derive(Clone, Debug, Default)]
pub struct TrustSnapshot {
    authorities: Option<Arc<KnownAuthorities>>,
    revocations: Option<Arc<KnownRevocations>>,
}

#[derive(Debug)]
struct KnownRevocations {
    published: PublishedRevocations,
    holders: HashMap<HolderId, Timestamp>,
}

#[derive(Debug)]
struct KnownAuthorities {
    published: TrustedAuthorities,
    anchors: ClientVerifier,
    bundle: Arc<str>,
}

impl TrustSnapshot {
    /// Returns a copy with the CAs from this ConfigMap.
    pub fn with_authorities(&self, config_map: &ConfigMap) -> Result<Self, PublishedError> {
        let published = TrustedAuthorities::read(config_map)?;
        let anchors = ClientVerifier::new(&published.bundle, &published.issuers);
        let bundle = write_certificates(&published.bundle).into();
        Ok(Self { authorities: Some(Arc::new(KnownAuthorities { published, anchors, bundle })), ..self.clone() })
    }

    /// Returns a copy with the revocations from this ConfigMap.
    pub fn with_revocations(&self, config_map: &ConfigMap) -> Result<Self, PublishedError> {
        let published = PublishedRevocations::read(config_map)?;
        let holders = published.revocations.last_revocations();
        Ok(Self { revocations: Some(Arc::new(KnownRevocations { published, holders })), ..self.clone() })
    }

    /// Identifies the holder of a certificate. The client has proved in the TLS handshake that it owns the key.
    pub fn identify(
        &self,
        certificate: &CertificateDer<'_>,
        now: Timestamp,
    ) -> Result<VerifiedClientCertificate, ClientCertificateError> {
        let known = self.authorities.as_ref().ok_or(ClientCertificateError::Untrusted)?;
        let found = known.anchors.identify(certificate, &known.published.cluster, now)?;
        let is_revoked = self.is_revoked(&found.issuer, &found.serial) || self.was_holder_revoked(&found);
        if is_revoked { Err(ClientCertificateError::Revoked) } else { Ok(found) }
    }

    /// Returns whether the holder was revoked after this certificate was issued. The certificate may have been replaced
    /// before the revocation. If so, neither a Secret nor the list contains it.
    fn was_holder_revoked(&self, found: &VerifiedClientCertificate) -> bool {
        let Identity::Certificate { namespace, uid, .. } = &found.identity else { return false };
        let known = self.revocations.as_ref();
        let at = known.and_then(|known| known.holders.get(&HolderId::of(namespace, uid)));
        at.is_some_and(|at| saturating_add(found.not_before, BACKDATED) <= *at)
    }

    /// Returns whether a certificate is revoked.
    #[must_use]
    pub fn is_revoked(&self, issuer: &KeyId, serial: &Serial) -> bool {
        self.revocations.as_ref().is_some_and(|known| known.published.revocations.contains(issuer, serial))
    }

    /// Returns whether the CA with this key is currently trusted to issue agent certificates.
    #[must_use]
    pub fn trusts(&self, issuer: &KeyId) -> bool {
        self.authorities.as_ref().is_some_and(|known| known.anchors.keys().any(|key| key == *issuer))
    }

    /// Returns the `<cluster>` part of agent names in certificates, or `None` until there is a CA.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.authorities.as_ref().map(|known| known.published.cluster.as_str())
    }

    /// Returns all CAs by which agents verify the server, in PEM, or `None` until there is one.
    #[must_use]
    pub fn bundle(&self) -> Option<Arc<str>> {
        self.authorities.as_ref().map(|known| Arc::clone(&known.bundle))
    }

    /// Returns the CAs that the leader has published last.
    #[must_use]
    pub fn authorities(&self) -> Option<&TrustedAuthorities> {
        self.authorities.as_ref().map(|known| &known.published)
    }

    /// Returns the revocations that the leader has published last.
    #[must_use]
    pub fn revocations(&self) -> Option<&PublishedRevocations> {
        self.revocations.as_ref().map(|known| &known.published)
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
    shared: Arc<TrustStoreInner>,
}

#[derive(Default)]
struct TrustStoreInner {
    snapshot: ArcSwap<TrustSnapshot>,
    generation: watch::Sender<u64>,
    synced: watch::Sender<bool>,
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
        self.shared.snapshot.load_full()
    }

    /// Returns a channel that reports each change. After a change, the owner of a session must check whether its
    /// certificate is still valid.
    #[must_use]
    pub fn subscribe_to_changes(&self) -> watch::Receiver<u64> {
        self.shared.generation.subscribe()
    }

    /// Waits until both ConfigMaps were read or are known to be missing. Before that, the revocations are unknown.
    pub async fn wait_until_synced(&self) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.shared.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Watches the two ConfigMaps in the operator's namespace until the future is dropped.
    pub async fn run(self, watches: WatchClient, namespace: String) {
        let api: Api<ConfigMap> = Api::namespaced(watches.client().clone(), &namespace);
        let events = OBJECTS.map(|name| {
            let one = watch_config().fields(&format!("metadata.name={name}"));
            watches.watch(api.clone(), one).map(move |event| (name, event))
        });
        let mut events = stream::select_all(events);
        let mut states = BTreeMap::from(OBJECTS.map(|name| (name, TrustObjectState::Unknown)));
        while let Some((name, event)) = events.next().await {
            let (Some(event), Some(state)) = (event, states.get_mut(name)) else { continue };
            *state = self.apply_event(*state, event);
            if states.values().all(|state| *state == TrustObjectState::Known) {
                self.shared.synced.send_replace(true);
            }
        }
    }

    /// Processes an event of the watch on one of the two ConfigMaps. Returns the new state of this ConfigMap.
    fn apply_event(&self, before: TrustObjectState, event: Event<ConfigMap>) -> TrustObjectState {
        match (event, before) {
            (Event::InitApply(config_map) | Event::Apply(config_map), _) if self.read(&config_map).is_ok() => {
                TrustObjectState::Known
            }
            (Event::InitApply(_) | Event::Apply(_), TrustObjectState::Unknown) => TrustObjectState::Invalid,
            (Event::Init, TrustObjectState::Invalid) => TrustObjectState::Unknown,
            // The ConfigMap does not exist.
            (Event::InitDone, TrustObjectState::Unknown) => TrustObjectState::Known,
            (Event::InitApply(_) | Event::Apply(_) | Event::Init | Event::InitDone, before) => before,
            // A deletion by mistake must not change which CAs are trusted. The leader writes the ConfigMap again, and
            // the last content stays in use until then.
            (Event::Delete(config_map), before) => {
                tracing::warn!(
                    config_map = config_map.name_any(),
                    "a ConfigMap was deleted; its last content stays in use"
                );
                before
            }
        }
    }

    /// Processes one of the two ConfigMaps. Ignores all others.
    pub fn apply(&self, config_map: &ConfigMap) {
        // `read` has logged the error, and the last valid content stays in use.
        let _ = self.read(config_map);
    }

    fn read(&self, config_map: &ConfigMap) -> Result<(), PublishedError> {
        let before = self.snapshot();
        let after = match config_map.metadata.name.as_deref() {
            Some(CA_NAME) => before.with_authorities(config_map),
            Some(REVOCATIONS_NAME) => before.with_revocations(config_map),
            Some(_) | None => return Ok(()),
        };
        let after = after.inspect_err(|error| {
            let config_map = config_map.name_any();
            tracing::error!(config_map, %error, "cannot parse a ConfigMap; its last valid content stays in use");
        })?;
        self.shared.snapshot.store(Arc::new(after));
        self.shared.generation.send_modify(|generation| *generation += 1);
        Ok(())
    }
}

/// What is known about one of the two ConfigMaps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum TrustObjectState {
    /// The ConfigMap was not read yet.
    Unknown,
    /// The ConfigMap exists but is invalid. The leader will write it again.
    Invalid,
    /// The ConfigMap was read, or does not exist.
    Known,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::certificates::{
        ca::CertificateAuthority,
        pem::read_certificates,
        revocation_list::{Revocation, Revocations},
        tests::{at, authority, intermediate, issue, name, uid},
        x509::CertificateFields,
    };

    fn trusting(bundle: &[CertificateDer<'static>], issuers: &[&CertificateAuthority]) -> ConfigMap {
        let issuers: BTreeSet<_> = issuers.iter().map(|authority| authority.fields().key).collect();
        let published = TrustedAuthorities { cluster: "c".into(), bundle: bundle.to_vec(), issuers };
        published.to_config_map("opamp-system")
    }

    fn revoking(authority: &CertificateAuthority, serial: &Serial, number: u8) -> ConfigMap {
        let mut revocations = Revocations::default();
        let holder = HolderId::of("telemetry", &uid(number));
        let revocation = Revocation { holder, at: at(100), not_after: at(604_800) };
        revocations.revoke(authority.fields().key, serial.clone(), revocation);
        let list = revocations.sign(authority, 1, at(0)).unwrap();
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
            ("made when it had come back", 101, None),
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
        let (trust, authority) = (TrustStore::new(), authority());
        let revoking = || revoking(&authority, &issue(&authority, 0).unwrap().serial, 1);
        let mut broken = ConfigMap::default();
        broken.metadata.name = Some(REVOCATIONS_NAME.into());
        for (case, events, expected) in [
            ("the list begins", vec![Event::Init], TrustObjectState::Unknown),
            ("it is there", vec![Event::Init, Event::InitApply(revoking())], TrustObjectState::Known),
            ("it is not there", vec![Event::Init, Event::InitDone], TrustObjectState::Known),
            (
                "cannot parse the certificate",
                vec![Event::Init, Event::InitApply(broken.clone()), Event::InitDone],
                TrustObjectState::Invalid,
            ),
            (
                "it is written anew",
                vec![Event::Init, Event::InitApply(broken.clone()), Event::InitDone, Event::Apply(revoking())],
                TrustObjectState::Known,
            ),
            (
                "it was deleted by somebody to be made anew",
                vec![Event::InitApply(broken.clone()), Event::Init, Event::InitDone],
                TrustObjectState::Known,
            ),
            ("it is broken later", vec![Event::InitApply(revoking()), Event::Apply(broken)], TrustObjectState::Known),
        ] {
            let state =
                events.into_iter().fold(TrustObjectState::Unknown, |state, event| trust.apply_event(state, event));
            assert_eq!(state, expected, "{case}");
        }
    }
}
