//! Keeps an authenticator up to date. Watches only the Secrets that admit agents.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _,
    stream::{BoxStream, SelectAll},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, runtime::watcher::Event};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Authenticator,
    authenticator::CredentialSnapshot,
    client_ca::{CaCertificates, CaSecretError, ClientCas, FleetCa, read_ca_certificates},
    metrics::Method,
    static_credentials::{StaticCredentialError, StaticCredentials, read_password, read_token},
};
use crate::{
    api::{
        FLEET_LABEL,
        enrollment::{ENROLLMENT_TOKEN_TYPE, EnrollmentMethod},
    },
    authentication::principal::Principal,
    fleets::FleetEntry,
    kubernetes::{ObjectCache, ObjectKey, Scope, WatchClient, WatchNamespace, watch_config},
};

/// The type of Secrets with a user and a password.
const BASIC_TYPE: &str = "kubernetes.io/basic-auth";
/// Maximum number of events that are processed before the credentials are rebuilt.
const MAX_EVENT_BATCH: usize = 256;
/// Maximum number of Secrets with CAs that are watched. Each has its own watch, so that no other Secret is read, and
/// each watch is a connection to the API server.
const MAX_CA_SECRETS: usize = 256;
/// How often suppressed audit lines are written.
const AUDIT_SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The events of the Secrets with CAs. `None` reports an error.
type CaEvents = SelectAll<BoxStream<'static, (ObjectKey, Option<Event<Secret>>)>>;
/// The holder of the credential in each Secret. `None` if the Secret is invalid.
type KnownCredentials = ObjectCache<Option<Arc<Principal>>>;

/// What is known about the Secrets with credentials.
struct WatchedSecrets {
    authenticator: Arc<Authenticator>,
    watches: WatchClient,
    tokens: KnownCredentials,
    passwords: KnownCredentials,
    /// The Secrets with CAs that fleets name.
    authorities: BTreeMap<ObjectKey, WatchedCaSecret>,
    /// Secrets that are not watched because of [`MAX_CA_SECRETS`].
    unwatched: Vec<ObjectKey>,
    conflicts: BTreeSet<BTreeSet<String>>,
}

/// A Secret with CAs that a fleet names.
struct WatchedCaSecret {
    /// Stops the watch when no fleet names the Secret any more.
    _watch: DropGuard,
    /// Contains only this Secret, if it exists.
    cache: ObjectCache<Result<CaCertificates, CaSecretError>>,
}

impl Authenticator {
    /// Keeps the credentials up to date until the future is dropped. Keeps the known ones while the API server is
    /// unavailable.
    pub async fn run(self: Arc<Self>, watches: WatchClient, scope: Scope) {
        let tokens = watch_config().fields(&format!("type={ENROLLMENT_TOKEN_TYPE}"));
        let passwords = watch_config().fields(&format!("type={BASIC_TYPE}")).labels(FLEET_LABEL);
        let mut tokens = watches.watch_scope::<Secret>(&scope, &tokens).ready_chunks(MAX_EVENT_BATCH);
        let mut passwords = watches.watch_scope::<Secret>(&scope, &passwords).ready_chunks(MAX_EVENT_BATCH);
        let mut authorities = CaEvents::new();
        let (mut fleets, mut synced) = (self.catalog.generation(), self.catalog.synced());
        let mut trust = self.trust.subscribe_to_changes();
        let mut sweep = interval(AUDIT_SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut secrets = WatchedSecrets::new(Arc::clone(&self), watches, &scope);
        loop {
            tokio::select! {
                Some(events) = tokens.next() => apply(&mut secrets.tokens, events, read_token),
                Some(events) = passwords.next() => apply(&mut secrets.passwords, events, read_password),
                Some((key, event)) = authorities.next() => secrets.apply_ca_event(&key, event),
                // The senders live as long as the process, so `changed` cannot fail.
                Ok(()) = fleets.changed() => {}
                Ok(()) = synced.changed() => {}
                Ok(()) = trust.changed() => {
                    self.recheck_sessions();
                    continue;
                }
                _ = sweep.tick() => {
                    let now = opamp_server::now().instant;
                    self.audit_log.sweep(now);
                    self.event_limiter.take_suppressed(now);
                    continue;
                }
            }
            secrets.publish(&mut authorities);
        }
    }
}

impl WatchedSecrets {
    fn new(authenticator: Arc<Authenticator>, watches: WatchClient, scope: &Scope) -> Self {
        Self {
            authenticator,
            watches,
            tokens: ObjectCache::new(scope.parts()),
            passwords: ObjectCache::new(scope.parts()),
            authorities: BTreeMap::new(),
            unwatched: Vec::new(),
            conflicts: BTreeSet::new(),
        }
    }

    fn apply_ca_event(&mut self, key: &ObjectKey, event: Option<Event<Secret>>) {
        let (Some(event), Some(watched)) = (event, self.authorities.get_mut(key)) else { return };
        watched.cache.apply(&Some(key.namespace.clone()), event, |secret| {
            let certificates = read_ca_certificates(&secret);
            if let Err(error) = &certificates {
                tracing::warn!(secret = %key, %error, "the Secret contains no usable CA certificate");
            }
            Some(certificates)
        });
    }

    /// Watches the Secrets with CAs that fleets name now, and stops all other watches for CAs.
    fn watch_authorities(&mut self, events: &mut CaEvents) {
        let catalog = self.authenticator.catalog.load();
        let (wanted, left_out) = apply_watch_limit(catalog.fleets().flat_map(|fleet| ca_secrets(fleet)).collect());
        self.unwatched = left_out;
        self.authorities.retain(|key, _| wanted.contains(key));
        for key in wanted {
            if self.authorities.contains_key(&key) {
                continue;
            }
            let stop = CancellationToken::new();
            let api: Api<Secret> = Api::namespaced(self.watches.client().clone(), &key.namespace);
            let config = watch_config().fields(&format!("metadata.name={}", key.name));
            let stream = self.watches.watch(api, config).take_until(stop.clone().cancelled_owned());
            let secret = key.clone();
            events.push(stream.map(move |event| (secret.clone(), event)).boxed());
            let cache = ObjectCache::new([Some(key.namespace.clone())]);
            self.authorities.insert(key, WatchedCaSecret { _watch: stop.drop_guard(), cache });
        }
    }

    /// Publishes the credentials. Watches the Secrets with CAs first, because the credentials are not complete without
    /// them.
    fn publish(&mut self, events: &mut CaEvents) {
        // Read before the fleets: otherwise the last fleets could arrive in between, and their CAs would be missed.
        let has_fleets = *self.authenticator.catalog.synced().borrow();
        self.watch_authorities(events);
        let credentials = self.credentials();
        let conflicts: BTreeSet<_> = credentials.secrets.conflicts().collect();
        for identities in conflicts.difference(&self.conflicts) {
            tracing::warn!(
                ?identities,
                "several Secrets contain the same token or password but bind it to different fleets; ignoring all of them"
            );
        }
        self.conflicts = conflicts;
        self.authenticator.replace_credentials(credentials, Timestamp::now());
        self.authenticator.set_unusable_cas(self.unusable_cas());
        if has_fleets && self.is_complete() {
            self.authenticator.synced.send_replace(true);
        }
    }

    /// Returns the Secrets that contain no usable CA certificate. Leaves out those that are not yet listed.
    fn unusable_cas(&self) -> BTreeMap<ObjectKey, String> {
        let listed = self.authorities.iter().filter(|(_, watched)| watched.cache.is_complete());
        let unusable = listed.filter_map(|(key, watched)| match watched.cache.get(key) {
            Some(Ok(_)) => None,
            Some(Err(error)) => Some((key, *error)),
            None => Some((key, CaSecretError::NotFound)),
        });
        let left_out = self.unwatched.iter().map(|key| (key, CaSecretError::LimitReached(MAX_CA_SECRETS)));
        unusable.chain(left_out).map(|(key, error)| (key.clone(), error.to_string())).collect()
    }

    fn credentials(&self) -> CredentialSnapshot {
        let tokens: Vec<_> = self.tokens.iter().filter_map(|(_, holder)| holder.as_ref()).collect();
        let passwords: Vec<_> = self.passwords.iter().filter_map(|(_, holder)| holder.as_ref()).collect();
        let mut authorities = Vec::new();
        for fleet in self.authenticator.catalog.load().fleets() {
            let secrets = ca_secrets(fleet).filter_map(|key| self.authorities.get(&key)?.cache.get(&key));
            authorities.extend(secrets.flatten().flatten().map(|authority| FleetCa {
                created: fleet.created,
                fleet: ObjectKey::new(&fleet.namespace, &fleet.name),
                authority: Arc::clone(authority),
            }));
        }
        let metrics = &self.authenticator.metrics;
        metrics.set_credentials(Method::EnrollmentToken, tokens.len());
        metrics.set_credentials(Method::Basic, passwords.len());
        metrics.set_credentials(Method::ClientCertificate, authorities.len());
        let secrets = StaticCredentials::new(tokens.into_iter().chain(passwords));
        CredentialSnapshot { secrets, authorities: ClientCas::new(authorities) }
    }

    /// Returns whether all Secrets were listed at least once.
    fn is_complete(&self) -> bool {
        let has_secrets = self.tokens.is_complete() && self.passwords.is_complete();
        has_secrets && self.authorities.values().all(|watched| watched.cache.is_complete())
    }
}

/// Applies events of Secrets with tokens or passwords. An invalid Secret admits no agents, even if it was valid before.
fn apply(
    known: &mut KnownCredentials,
    events: Vec<(WatchNamespace, Event<Secret>)>,
    read: impl Fn(&Secret) -> Result<Arc<Principal>, StaticCredentialError>,
) {
    for (part, event) in events {
        known.apply(&part, event, |secret| {
            let holder = read(&secret);
            if let Err(error) = &holder {
                let secret = ObjectKey::of(&secret);
                tracing::warn!(%secret, %error, "the Secret contains no valid credential; ignoring it");
            }
            Some(holder.ok())
        });
    }
}

/// Returns the Secrets with CAs that a fleet names.
fn ca_secrets(fleet: &FleetEntry) -> impl Iterator<Item = ObjectKey> {
    let accepts_certificates = fleet.enrollment.methods().contains(&EnrollmentMethod::ClientCertificate);
    let named = fleet.enrollment.client_cas.iter().filter(move |_| accepts_certificates);
    named.map(|named| ObjectKey::new(&fleet.namespace, &named.secret_ref.name))
}

/// Splits the Secrets into those to watch and those above the limit. Namespaces take turns, so that none uses up the
/// limit of the others.
fn apply_watch_limit(named: BTreeSet<ObjectKey>) -> (Vec<ObjectKey>, Vec<ObjectKey>) {
    let mut turns: BTreeMap<String, usize> = BTreeMap::new();
    let mut in_turn: Vec<_> = named.into_iter().collect();
    in_turn.sort_by_cached_key(|key| {
        let turn = turns.entry(key.namespace.clone()).or_default();
        *turn += 1;
        *turn
    });
    let left_out = in_turn.split_off(in_turn.len().min(MAX_CA_SECRETS));
    (in_turn, left_out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_secret_watch_limit_is_shared_fairly_between_namespaces() {
        let of = |namespace: &str, number: usize| {
            (0..number).map(|number| ObjectKey::new(namespace, format!("ca-{number:03}"))).collect::<Vec<_>>()
        };
        for (case, greedy, modest, expected) in [
            ("there is room for all", 200, 56, (200, 56, 0)),
            ("one names more than there is room for", 300, 2, (254, 2, 46)),
            ("both do", 300, 300, (128, 128, 344)),
        ] {
            let named = of("aaa", greedy).into_iter().chain(of("telemetry", modest)).collect();
            let (watched, left_out) = apply_watch_limit(named);
            let count = |namespace: &str| watched.iter().filter(|key| key.namespace == namespace).count();
            assert_eq!((count("aaa"), count("telemetry"), left_out.len()), expected, "{case}");
        }
    }
}
