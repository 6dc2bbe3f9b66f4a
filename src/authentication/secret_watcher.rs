//! Keeps an authenticator up to date. Watches only the Secrets that admit agents.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, stream::BoxStream};
use k8s_openapi::api::core::v1::Secret;
use kube::runtime::watcher::Event;
use opamp_operator_api::{
    FLEET_LABEL, ObjectKey,
    enrollment::{ENROLLMENT_TOKEN_TYPE, EnrollmentMethod},
};
use opamp_operator_core::fleets::{FleetEntry, FleetSnapshot};
use tokio::time::interval;
use tokio_stream::StreamMap;

use super::{
    authenticator::{Authenticator, CredentialSnapshot},
    client_ca::{CaCertificates, ClientCas, FleetCa, read_ca_certificates},
    metrics::Method,
    static_credentials::{StaticCredentialError, StaticCredentials, read_password, read_token},
};
use crate::{
    authentication::principal::Principal,
    certificates::client_ca_owners::ClientCaOwners,
    kubernetes::{Kept, ObjectCache, Scope, WatchClient, WatchNamespace, watch_config},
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

/// The holder of the credential in each Secret. `None` if the Secret is invalid.
type KnownCredentials = ObjectCache<Option<Arc<Principal>>>;

/// What is known about the Secrets with credentials.
struct WatchedSecrets {
    tokens: KnownCredentials,
    passwords: KnownCredentials,
    /// One watch for each Secret with CAs that a fleet names.
    ca_watches: StreamMap<ObjectKey, BoxStream<'static, Option<Secret>>>,
    /// The content of these Secrets, once they are listed.
    cas: BTreeMap<ObjectKey, CaCertificates>,
    /// The conflicts between tokens or passwords that were logged.
    conflicts: BTreeSet<BTreeSet<String>>,
}

impl Authenticator {
    /// Keeps the credentials up to date until the future is dropped. Keeps the known ones while the API server is
    /// unavailable.
    pub async fn run(self: Arc<Self>, watches: WatchClient, scope: Scope) {
        let tokens = watch_config().fields(&format!("type={ENROLLMENT_TOKEN_TYPE}"));
        let passwords = watch_config().fields(&format!("type={BASIC_TYPE}")).labels(FLEET_LABEL);
        let mut tokens = watches.watch_scope::<Secret>(&scope, &tokens, Kept::Summary).ready_chunks(MAX_EVENT_BATCH);
        let mut passwords =
            watches.watch_scope::<Secret>(&scope, &passwords, Kept::Summary).ready_chunks(MAX_EVENT_BATCH);
        let mut fleets = self.fleet_cache.generation();
        let mut synced = self.fleet_cache.synced();
        let mut trust = self.trust.subscribe_to_changes();
        let mut sweep = interval(AUDIT_SWEEP_INTERVAL);
        let mut secrets = WatchedSecrets {
            tokens: ObjectCache::new(scope.parts()),
            passwords: ObjectCache::new(scope.parts()),
            ca_watches: StreamMap::new(),
            cas: BTreeMap::new(),
            conflicts: BTreeSet::new(),
        };
        // The trust store knows the owners of client CAs. Without them, a CA could admit agents to the wrong fleet.
        self.trust.wait_until_synced().await;
        loop {
            tokio::select! {
                Some(events) = tokens.next() => apply(&mut secrets.tokens, events, read_token),
                Some(events) = passwords.next() => apply(&mut secrets.passwords, events, read_password),
                Some((key, secret)) = secrets.ca_watches.next() => {
                    secrets.cas.insert(key, read_ca_certificates(secret.as_ref()));
                }
                // The senders live as long as the process, so `changed` cannot fail.
                Ok(()) = fleets.changed() => {}
                Ok(()) = synced.changed() => {}
                Ok(()) = trust.changed() => self.recheck_sessions(),
                _ = sweep.tick() => {
                    self.audit_log.sweep(opamp_server::now().instant);
                    self.event_limiter.take_suppressed(opamp_server::now().instant);
                    continue;
                }
            }
            secrets.publish(&self, &watches);
        }
    }
}

impl WatchedSecrets {
    /// Passes the credentials to the authenticator.
    fn publish(&mut self, authenticator: &Authenticator, watches: &WatchClient) {
        // Read before the fleets: otherwise the last fleets could arrive in between, and their CAs would be missed.
        let has_fleets = *authenticator.fleet_cache.synced().borrow();
        let fleets = authenticator.fleet_cache.load();
        self.watch_cas(&fleets, watches);
        let (cas, unusable) = self.fleet_cas(&fleets, &authenticator.trust.snapshot().client_ca_owners);
        let named = cas.iter().map(|ca| (ca.issuer.fields.key, ca.fleet.namespace.clone())).collect();
        let tokens: Vec<_> = self.tokens.iter().filter_map(|(_, holder)| holder.as_ref()).collect();
        let passwords: Vec<_> = self.passwords.iter().filter_map(|(_, holder)| holder.as_ref()).collect();
        authenticator.metrics.set_credentials(Method::EnrollmentToken, tokens.len());
        authenticator.metrics.set_credentials(Method::Basic, passwords.len());
        authenticator.metrics.set_credentials(Method::ClientCertificate, cas.len());
        let secrets = StaticCredentials::new(tokens.into_iter().chain(passwords));
        let authorities = ClientCas::new(cas);
        let logged = std::mem::replace(&mut self.conflicts, secrets.conflicts().collect());
        for identities in self.conflicts.difference(&logged) {
            tracing::warn!(
                ?identities,
                "several Secrets contain the same token or password but bind it to different fleets; ignoring all of them"
            );
        }
        authenticator.replace_credentials(CredentialSnapshot { secrets, authorities }, opamp_server::now().wall);
        authenticator.unusable_cas.send_if_modified(|known| std::mem::replace(known, unusable) != *known);
        let has_cas = has_fleets && self.ca_watches.keys().all(|key| self.cas.contains_key(key));
        let is_complete = has_cas && self.tokens.is_complete() && self.passwords.is_complete();
        if *authenticator.synced.borrow() || is_complete {
            authenticator.named_cas.send_if_modified(|known| std::mem::replace(known, named) != *known);
            authenticator.synced.send_replace(true);
        }
    }

    /// Watches the Secrets with CAs that fleets name now, and stops all other watches for CAs.
    fn watch_cas(&mut self, fleets: &FleetSnapshot, watches: &WatchClient) {
        let (wanted, left_out) = apply_watch_limit(fleets.iter().flat_map(|fleet| ca_secrets(fleet)).collect());
        let mut open = std::mem::take(&mut self.ca_watches);
        self.cas.retain(|key, _| open.contains_key(key) && wanted.contains(key));
        for key in wanted {
            self.ca_watches.insert(
                key.clone(),
                open.remove(&key).unwrap_or_else(|| watches.watch_object(&key, Kept::Content("client CAs"))),
            );
        }
        let why = format!("the limit of {MAX_CA_SECRETS} Secrets with CA certificates is reached");
        self.cas.extend(left_out.into_iter().map(|key| (key, Err(why.clone()))));
    }

    /// Returns the CAs that the fleets can use, and the Secrets that users must fix.
    fn fleet_cas(
        &self,
        fleets: &FleetSnapshot,
        owners: &ClientCaOwners,
    ) -> (Vec<FleetCa>, BTreeMap<ObjectKey, String>) {
        let unusable = self.cas.iter().filter_map(|(key, read)| Some((key.clone(), read.clone().err()?)));
        let (mut cas, mut unusable) = (Vec::new(), unusable.collect::<BTreeMap<_, _>>());
        for (fleet, key) in fleets.iter().flat_map(|fleet| ca_secrets(fleet).map(move |key| (fleet, key))) {
            for issuer in self.cas.get(&key).into_iter().flatten().flatten().cloned() {
                match owners.owned_since(issuer.fields.key, &fleet.namespace) {
                    Ok(owned_since) => cas.push(FleetCa { owned_since, fleet: Arc::clone(fleet), issuer }),
                    Err(why) => {
                        unusable.insert(key.clone(), why);
                    }
                }
            }
        }
        (cas, unusable)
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
        for (case, first, second, expected) in [
            ("below the limit", 200, 56, (200, 56, 0)),
            ("one exceeds the limit", 300, 2, (254, 2, 46)),
            ("both exceed the limit", 300, 300, (128, 128, 344)),
        ] {
            let named = of("aaa", first).into_iter().chain(of("telemetry", second)).collect();
            let (watched, left_out) = apply_watch_limit(named);
            let count = |namespace: &str| watched.iter().filter(|key| key.namespace == namespace).count();
            assert_eq!((count("aaa"), count("telemetry"), left_out.len()), expected, "{case}");
        }
    }
}
