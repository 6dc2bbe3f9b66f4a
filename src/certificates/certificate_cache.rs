//! A cache of all agent certificates in the API server. Each replica has one, and a watch keeps it up to date.
//!
//! One task updates the cache. All others only read it, and never wait for the API server.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{ResourceExt as _, runtime::watcher::Event};
use opamp::{InstanceUid, memory::MemoryBudget};
use opamp_operator_api::{ObjectKey, identity::Identity};
use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use tokio::sync::{broadcast, watch};

use super::{
    certificate_secret::{
        AGENT_CERTIFICATE_TYPE, AgentCertificate, CertificateHolder, IssuedCertificateBundle, Signer,
        StoredCertificate, best_certificate,
    },
    client_verifier::{ClientCertificateError, VerifiedClientCertificate},
    key::KeyId,
    serial::Serial,
    trust_store::TrustSnapshot,
};
use crate::kubernetes::{Kept, ObjectCache, Scope, WatchClient, WatchNamespace, watch_config};

const KEPT: Kept = Kept::Texts("certificates");

/// How many changes a slow subscriber can be behind. A subscriber that is further behind gets an error and must read
/// everything.
const CHANGE_CHANNEL_CAPACITY: usize = 1024;

/// The certificates of all agents. Clones share one cache.
#[derive(Clone)]
pub struct CertificateCache {
    /// The budget of the watch, once it runs.
    budget: Arc<OnceLock<MemoryBudget>>,
    known: Arc<RwLock<CachedCertificates>>,
    changes: broadcast::Sender<InstanceUid>,
    synced: watch::Sender<bool>,
}

impl CertificateCache {
    /// Creates a cache that is empty until [`Self::run`] has listed the Secrets of this scope.
    #[must_use]
    pub fn new(scope: &Scope) -> Self {
        let known = CachedCertificates {
            objects: ObjectCache::new(scope.parts()),
            by_agent: BTreeSet::new(),
            by_digest: BTreeSet::new(),
            last_deletions: BTreeMap::new(),
            last_ca: "".into(),
        };
        let changes = broadcast::Sender::new(CHANGE_CHANNEL_CAPACITY);
        Self { budget: Arc::default(), known: Arc::new(RwLock::new(known)), changes, synced: watch::Sender::new(false) }
    }

    /// Watches the Secrets in the scope that the cache was created for, until the future is dropped.
    pub async fn run(self, watches: WatchClient, scope: Scope) {
        let config = watch_config().fields(&format!("type={AGENT_CERTIFICATE_TYPE}"));
        self.budget.get_or_init(|| watches.budget().clone());
        let mut events = watches.watch_scope::<Secret>(&scope, &config, KEPT);
        while let Some((part, event)) = events.next().await {
            self.apply_event(&part, event);
        }
    }

    /// Processes an event of the watch on `part`.
    pub fn apply_event(&self, part: &WatchNamespace, event: Event<Secret>) {
        self.update(&mut self.known.write(), part, event);
    }

    /// Processes the response to a write of this replica, without waiting for the watch. Ignores the response if the
    /// watch has already delivered a newer version, such as the answer to a request, or a later deletion. The watch
    /// would not deliver these again.
    pub fn apply_response(&self, secret: Secret) {
        let mut known = self.known.write();
        let cached = version_number(known.objects.version(&ObjectKey::of(&secret)));
        let deleted = [secret.namespace(), None].iter().find_map(|part| known.last_deletions.get(part).copied());
        if cached.max(deleted) <= version_number(secret.resource_version().as_deref()) {
            self.update(&mut known, &None, Event::Apply(secret));
        }
    }

    /// Removes a Secret that this replica has deleted, without waiting for the watch.
    pub fn apply_deletion(&self, key: &ObjectKey) {
        let mut secret = Secret::default();
        secret.metadata.namespace = Some(key.namespace.clone());
        secret.metadata.name = Some(key.name.clone());
        self.apply_event(&None, Event::Delete(secret));
    }

    /// Returns whether the memory share of a namespace has room for another certificate request.
    #[must_use]
    pub fn has_room(&self, namespace: &str) -> bool {
        const REQUEST_BYTES: usize = 256 << 10;
        self.budget.get().is_none_or(|budget| KEPT.account(budget, namespace).room() >= REQUEST_BYTES)
    }

    fn update(&self, known: &mut CachedCertificates, part: &WatchNamespace, event: Event<Secret>) {
        for agent in known.apply(part, event) {
            // An error means that there are no subscribers.
            let _ = self.changes.send(agent);
        }
        self.synced.send_replace(known.objects.is_complete());
    }

    /// Returns whether all Secrets were listed once. Before that, a missing certificate may still exist.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Waits until [`Self::is_synced`] returns true.
    pub async fn wait_until_synced(&self) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Returns the certificates and requests of an agent in all namespaces.
    #[must_use]
    pub fn of_agent(&self, agent: &InstanceUid) -> Vec<Arc<AgentCertificate>> {
        let known = self.known.read();
        known.find(&known.by_agent, *agent).cloned().collect()
    }

    /// Returns the certificates and requests of an agent in one namespace. Users who can write Secrets in other
    /// namespaces cannot influence the result.
    #[must_use]
    pub fn of_agent_in(&self, namespace: &str, agent: &InstanceUid) -> Vec<Arc<AgentCertificate>> {
        self.of_agent(agent).into_iter().filter(|secret| secret.key.namespace == namespace).collect()
    }

    /// Returns all certificates, by namespace and name.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<AgentCertificate>> {
        self.known.read().objects.iter().map(|(_, certificate)| Arc::clone(certificate)).collect()
    }

    /// Returns the certificate in the Secret with this key.
    #[must_use]
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<AgentCertificate>> {
        self.known.read().objects.get(key).cloned()
    }

    /// Identifies the holder of a certificate. The client has proved in the TLS handshake that it owns the key. One of
    /// the operator's CAs must have signed the certificate. A certificate from an external issuer must be identical to
    /// the one in the Secret of its holder, because the operator does not trust the names that this issuer writes.
    pub fn identify(
        &self,
        trust: &TrustSnapshot,
        certificate: &CertificateDer<'_>,
        now: Timestamp,
    ) -> Result<VerifiedClientCertificate, ClientCertificateError> {
        let refusal = match trust.identify(certificate, now) {
            Ok(found) if self.is_superseded(&found) => return Err(ClientCertificateError::Superseded),
            Ok(found) => return Ok(found),
            Err(refusal) => refusal,
        };
        let (found, stored) =
            self.find_holder(certificate).filter(|(_, stored)| stored.signer == Signer::External).ok_or(refusal)?;
        let StoredCertificate { issuer, serial, not_before, not_after, .. } = stored;
        if trust.is_revoked(&issuer, &serial) {
            return Err(ClientCertificateError::Revoked);
        }
        if now < not_before {
            return Err(ClientCertificateError::NotYetValid);
        }
        if not_after <= now {
            return Err(ClientCertificateError::Expired);
        }
        let CertificateHolder { agent: uid, namespace, fleet } = found.holder();
        let identity = Identity::Certificate { namespace, fleet, uid };
        Ok(VerifiedClientCertificate { identity, issuer, serial, not_before, not_after })
    }

    /// Returns whether the certificate by which a client was authenticated is still valid. It must not be revoked, and
    /// its CA must still be trusted. A certificate from an external issuer must still be in the Secret of its holder.
    /// Returns true for all other credentials. Call this when [`super::trust_store::TrustStore::subscribe_to_changes`]
    /// or [`Self::subscribe_to_agents`] reports a change.
    #[must_use]
    pub fn is_still_valid(&self, trust: &TrustSnapshot, identity: &Identity, issuer: KeyId, serial: &[u8]) -> bool {
        let Identity::Certificate { namespace, uid, .. } = identity else { return true };
        let Some(serial) = Serial::from_der(serial) else { return false };
        if trust.is_revoked(&issuer, &serial) {
            return false;
        }
        if trust.trusts(&issuer) {
            return true;
        }
        let secrets = self.of_agent_in(namespace, uid);
        let mut certificates = secrets.iter().flat_map(|secret| secret.certificates());
        certificates
            .any(|stored| stored.signer == Signer::External && stored.issuer == issuer && stored.serial == serial)
    }

    /// Returns whether the agent has connected with a newer certificate (CON-10). If so, the Secrets contain a newer
    /// certificate, but not this one any more. A certificate that this replica does not know yet is newer than all
    /// certificates that it knows.
    fn is_superseded(&self, found: &VerifiedClientCertificate) -> bool {
        let Identity::Certificate { namespace, uid, .. } = &found.identity else { return false };
        let known = self.of_agent_in(namespace, uid);
        let mut stored = known.iter().flat_map(|secret| secret.certificates());
        let is_stored = stored.clone().any(|stored| stored.issuer == found.issuer && stored.serial == found.serial);
        !is_stored && stored.any(|stored| stored.not_before > found.not_before)
    }

    /// Returns the Secret that contains exactly this certificate, and the fields that identify the certificate.
    /// Certificates are public. A user who copies one into another namespace must not move its holder there, so the
    /// oldest Secret wins.
    #[must_use]
    pub fn find_holder(&self, certificate: &CertificateDer<'_>) -> Option<(Arc<AgentCertificate>, StoredCertificate)> {
        let digest: [u8; 32] = Sha256::digest(certificate).into();
        let known = self.known.read();
        let secrets = known.find(&known.by_digest, digest);
        let oldest = secrets.min_by(|one, other| (one.created_at, &one.key).cmp(&(other.created_at, &other.key)));
        let found = Arc::clone(oldest?);
        let stored = found.certificates().find(|stored| stored.digest == digest)?.clone();
        Some((found, stored))
    }

    /// Returns a channel with the agents whose certificates or requests have changed.
    #[must_use]
    pub fn subscribe_to_agents(&self) -> broadcast::Receiver<InstanceUid> {
        self.changes.subscribe()
    }
}

/// All known certificates.
struct CachedCertificates {
    objects: ObjectCache<Arc<AgentCertificate>>,
    by_agent: BTreeSet<(InstanceUid, ObjectKey)>,
    /// The Secrets that contain a certificate, by its digest. There are several only if a user has copied the
    /// certificate.
    by_digest: BTreeSet<([u8; 32], ObjectKey)>,
    /// The version of the last deletion that each watch has delivered. It has delivered all earlier writes, too.
    last_deletions: BTreeMap<WatchNamespace, u64>,
    /// The last CA bundle. The certificates share it, because nearly all agents have the same one.
    last_ca: Arc<str>,
}

impl CachedCertificates {
    /// Returns the certificates that have this key in an index.
    fn find<'a, K: Copy + Ord>(
        &'a self,
        index: &'a BTreeSet<(K, ObjectKey)>,
        key: K,
    ) -> impl Iterator<Item = &'a Arc<AgentCertificate>> {
        let entries = index.range((key, ObjectKey::new("", ""))..).take_while(move |(found, _)| *found == key);
        entries.filter_map(move |(_, secret)| self.objects.get(secret))
    }

    fn apply(&mut self, part: &WatchNamespace, event: Event<Secret>) -> Vec<InstanceUid> {
        if let Event::Delete(secret) = &event
            && let Some(version) = version_number(secret.resource_version().as_deref())
        {
            self.last_deletions.insert(part.clone(), version);
        }
        let ca = &mut self.last_ca;
        let changes = self.objects.apply(part, event, |secret: Secret| reduce(&secret, ca));
        let mut agents = Vec::new();
        for change in changes {
            if let Some(previous) = change.previous {
                self.by_agent.remove(&(previous.agent, change.key.clone()));
                for stored in previous.certificates() {
                    self.by_digest.remove(&(stored.digest, change.key.clone()));
                }
                agents.push(previous.agent);
            }
            if let Some(known) = self.objects.get(&change.key) {
                self.by_agent.insert((known.agent, known.key.clone()));
                self.by_digest.extend(known.certificates().map(|stored| (stored.digest, known.key.clone())));
                agents.push(known.agent);
            }
        }
        agents.dedup();
        agents
    }
}

/// Resource versions are numbers that grow with each write, because they come from etcd.
fn version_number(version: Option<&str>) -> Option<u64> {
    version?.parse().ok()
}

/// Returns what the cache keeps of a Secret. Returns `None` for an invalid Secret: the cache keeps the last valid
/// version, because a user may repair the Secret.
fn reduce(secret: &Secret, ca: &mut Arc<str>) -> Option<Arc<AgentCertificate>> {
    let read = AgentCertificate::read(secret).inspect_err(|error| {
        let secret = ObjectKey::of(secret);
        tracing::warn!(%secret, %error, "cannot parse the Secret of an agent certificate; keeping its last valid version");
});
    let mut read = read.ok()?;
    if let Some(bundle) = read.issued.as_mut().and_then(Arc::get_mut) {
        if bundle.ca == *ca {
            bundle.ca = Arc::clone(ca);
        } else {
            *ca = Arc::clone(&bundle.ca);
        }
    }
    Some(Arc::new(read))
}

/// Returns the certificate to offer to the agent as a member of this fleet. Among the valid certificates, prefers
/// those whose key the agent generated, then the newest. The result stays the same until the certificate is
/// renewed, so that the offer does not change.
#[must_use]
pub fn certificate_to_offer(
    of_agent: &[Arc<AgentCertificate>],
    namespace: &str,
    fleet: &str,
    trust: &TrustSnapshot,
    now: Timestamp,
) -> Option<(Arc<AgentCertificate>, Arc<IssuedCertificateBundle>)> {
    let of_fleet = of_agent.iter().filter(|secret| secret.key.namespace == namespace && secret.fleet == fleet);
    let best = best_certificate(of_fleet, |issuer| trust.trusts(issuer), now)?;
    Some((Arc::clone(best), best.issued.clone()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{
        ca::CertificateAuthority,
        config_maps::TrustedAuthorities,
        key::{PrivateKey, PublicKey},
        tests::{
            at, authority,
            certificate_secret::{holder, patched, request},
            name, uid,
        },
    };

    fn trusting(authority: &CertificateAuthority) -> TrustSnapshot {
        let bundle = vec![authority.certificate().clone()];
        let issuers = [authority.fields().key].into();
        let published = TrustedAuthorities { cluster: "c".into(), bundle, issuers };
        TrustSnapshot::default().with_config_map(&published.to_config_map("opamp-system")).unwrap()
    }

    fn versioned(mut secret: Secret, version: u32) -> Secret {
        secret.metadata.resource_version = Some(version.to_string());
        secret
    }

    /// Returns a certificate that was issued at `seconds` for 600 s, with a key that the operator generated.
    fn with_operator_key(authority: &CertificateAuthority, seconds: i64) -> Secret {
        let (key, pair) = PrivateKey::generate().unwrap();
        let public = PublicKey::of(&pair).unwrap();
        let issued = issue(authority, &public, seconds);
        versioned(holder(1).issued_secret(&key, &public.id(), &issued), 1)
    }

    fn with_agent_key(authority: &CertificateAuthority, seconds: i64) -> Secret {
        issued_for(authority, seconds, 600)
    }

    fn issue(authority: &CertificateAuthority, key: &PublicKey, seconds: i64) -> crate::certificates::ca::Issued {
        authority.issue_agent(&name(1), key, std::time::Duration::from_secs(600), at(seconds)).unwrap()
    }

    /// Returns a certificate that was issued at `seconds` for `lifetime`, with a key that the agent generated.
    fn issued_for(authority: &CertificateAuthority, seconds: i64, lifetime: u64) -> Secret {
        let request = request(1);
        let secret = holder(1).request_secret(&request);
        let lifetime = std::time::Duration::from_secs(lifetime);
        let issued = authority.issue_agent(&name(1), request.key(), lifetime, at(seconds)).unwrap();
        let patch = AgentCertificate::read(&secret).unwrap().issue_patch(&issued, Signer::Operator);
        versioned(patched(&secret, &patch), 1)
    }

    #[test]
    fn offers_certificate_for_the_agents_own_key_first_then_the_newest() {
        let own = authority();
        let (older, newer) = (with_operator_key(&own, 0), with_operator_key(&own, 100));
        let (agents, foreign) = (with_agent_key(&own, 0), with_operator_key(&authority(), 200));
        let (rekeyed, shorter) = (with_agent_key(&own, 100), issued_for(&own, 50, 100));
        for (case, secrets, seconds, expected) in [
            ("none", vec![], 0, None),
            ("one", vec![&older], 0, Some(&older)),
            ("two", vec![&older, &newer], 100, Some(&newer)),
            ("the agent's own", vec![&older, &newer, &agents], 100, Some(&agents)),
            ("its next key", vec![&rekeyed, &agents], 100, Some(&rekeyed)),
            ("its next key, for a shorter time", vec![&agents, &shorter], 100, Some(&shorter)),
            ("the agent's own has expired", vec![&older, &newer, &agents], 600, Some(&newer)),
            ("of a CA that is not trusted", vec![&older, &foreign], 200, Some(&older)),
            ("all have expired", vec![&older, &newer], 700, None),
        ] {
            let certificates = CertificateCache::new(&Scope::All);
            secrets.into_iter().for_each(|secret| certificates.apply_event(&None, Event::Apply(secret.clone())));
            let offered = certificate_to_offer(
                &certificates.of_agent(&uid(1)),
                "telemetry",
                "edge",
                &trusting(&own),
                at(seconds),
            );
            assert_eq!(offered.map(|(it, _)| it.key.name.clone()), expected.map(Secret::name_any), "{case}");
            for (namespace, fleet) in [("telemetry", "other"), ("bank", "edge")] {
                assert!(
                    certificate_to_offer(
                        &certificates.of_agent(&uid(1)),
                        namespace,
                        fleet,
                        &trusting(&own),
                        at(seconds)
                    )
                    .is_none()
                );
            }
        }
    }

    #[test]
    fn principal_stays_valid_while_its_certificate_is_trusted() {
        let (own, certificates) = (authority(), CertificateCache::new(&Scope::All));
        let trusted = trusting(&own);
        let mut others = with_agent_key(&authority(), 0);
        others.annotations_mut().insert("opamp.dev/issuer".into(), "CertManager".into());
        let principal = |secret: &Secret| {
            let chain = AgentCertificate::read(secret).unwrap().issued.unwrap().chain.clone();
            let leaf = super::super::pem::read_certificates(chain.as_bytes()).unwrap().remove(0);
            certificates.identify(&trusted, &leaf, at(0)).unwrap()
        };
        certificates.apply_event(&None, Event::Apply(others.clone()));
        let (by_ours, by_others) = (principal(&with_agent_key(&own, 0)), principal(&others));
        for (case, principal, trust, expected) in [
            ("nothing has happened", &by_ours, &trusted, true),
            ("own CA removed", &by_ours, &trusting(&authority()), false),
            ("external issuer, own CA removed", &by_others, &trusting(&authority()), true),
        ] {
            assert_eq!(
                certificates.is_still_valid(trust, &principal.identity, principal.issuer, principal.serial.as_bytes()),
                expected,
                "{case}"
            );
        }
        assert!(certificates.is_still_valid(&trusted, &Identity::Anonymous, by_ours.issuer, &[]), "no certificate");
        certificates.apply_event(&None, Event::Delete(others));
        assert!(
            !certificates.is_still_valid(&trusted, &by_others.identity, by_others.issuer, by_others.serial.as_bytes()),
            "its Secret is gone"
        );
    }

    #[test]
    fn stale_write_response_does_not_overwrite_a_newer_watch_event() {
        let (own, request) = (authority(), request(1));
        let asked = versioned(holder(1).request_secret(&request), 9);
        let issued = issue(&own, request.key(), 0);
        let patch = AgentCertificate::read(&asked).unwrap().issue_patch(&issued, Signer::Operator);
        let answered = versioned(patched(&asked, &patch), 10);
        let certificates = CertificateCache::new(&Scope::All);
        let is_answered = || certificates.of_agent(&uid(1)).first().map(|it| it.issued.is_some());
        certificates.apply_response(asked.clone());
        assert_eq!(is_answered(), Some(false));
        certificates.apply_event(&None, Event::Apply(answered));
        certificates.apply_response(asked.clone());
        assert_eq!(is_answered(), Some(true));
        certificates.apply_event(&asked.namespace(), Event::Delete(versioned(asked.clone(), 11)));
        certificates.apply_response(asked.clone());
        assert_eq!(is_answered(), None, "the Secret stays deleted");
        certificates.apply_event(&Some("bank".into()), Event::Delete(versioned(Secret::default(), 13)));
        certificates.apply_response(versioned(asked, 12));
        assert_eq!(is_answered(), Some(false), "it was created again, and only another watch is ahead");
    }

    #[test]
    fn certificates_missing_from_a_new_listing_are_removed() {
        let own = authority();
        let (one, two) = (with_operator_key(&own, 0), with_operator_key(&own, 0));
        let certificates = CertificateCache::new(&Scope::All);
        let mut changes = certificates.subscribe_to_agents();
        assert!(!certificates.is_synced());
        for secrets in [vec![&one, &two], vec![&two]] {
            certificates.apply_event(&None, Event::Init);
            secrets.into_iter().for_each(|secret| certificates.apply_event(&None, Event::InitApply(secret.clone())));
            certificates.apply_event(&None, Event::InitDone);
        }
        assert!(certificates.is_synced());
        assert_eq!(certificates.of_agent(&uid(1)).len(), 1);
        let chain = |secret: &Secret| AgentCertificate::read(secret).unwrap().issued.unwrap().chain.clone();
        let leaf = |secret: &Secret| super::super::pem::read_certificates(chain(secret).as_bytes()).unwrap().remove(0);
        assert!(certificates.find_holder(&leaf(&one)).is_none());
        assert!(certificates.find_holder(&leaf(&two)).is_some());
        let reported: Vec<_> = std::iter::from_fn(|| changes.try_recv().ok()).collect();
        assert_eq!(reported, [uid(1); 3], "two created, one deleted");
    }

    #[test]
    fn invalid_secret_keeps_the_last_valid_certificate() {
        let good = with_operator_key(&authority(), 0);
        let certificates = CertificateCache::new(&Scope::All);
        certificates.apply_event(&None, Event::Apply(good.clone()));
        let mut broken = versioned(good, 2);
        broken.data = None;
        certificates.apply_event(&None, Event::Apply(broken));
        assert!(certificates.of_agent(&uid(1))[0].issued.is_some());
    }
}
