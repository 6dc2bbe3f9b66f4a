//! Identifies the client of a request and checks that a fleet admits it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use http::{HeaderMap, header::AUTHORIZATION};
use jiff::Timestamp;
use kube::Client;
use opamp::{shares::ShareKey, time::Now};
use opamp_operator_api::{ObjectKey, identity::Identity};
use opamp_operator_core::fleets::EnrollingClient;
use opamp_server::{
    ConnectionRefusal, Peer,
    work::{Concurrency, FairQueue},
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{
    audit::AccessAuditLog,
    authorization_header::{PresentedCredential, read_credential},
    client_ca::ClientCas,
    error::{AuthenticationError, AuthenticationFailure},
    failure_limiter::{FailureLimiter, FailureSource},
    metrics::{AuthenticationMetrics, AuthenticationOutcome, Method},
    service_account::{Claims, TokenReviewer, looks_like_jwt, parse_audience},
    static_credentials::{StaticCredentials, is_current},
};
use crate::{
    authentication::principal::{Principal, Proof, SecretDigest},
    certificates::{
        certificate_cache::CertificateCache, client_verifier::ClientCertificateError, key::KeyId,
        trust_store::TrustStore,
    },
    fleet_cache::FleetCache,
    kubernetes::events::Publisher,
    log_limiter::{LogLimiter, MAX_KINDS},
};

/// Minimum time between two events on a fleet with the same reason. A client that sends an expired token a thousand
/// times causes one event.
const EVENT_INTERVAL: Duration = Duration::from_secs(300);

/// Tenants choose the keys of client CAs, so a chain can take milliseconds. Chains get at most one thread.
const VERIFICATION_CONCURRENCY: Concurrency = Concurrency { client: 1, namespace: 1, total: 1 };

/// A snapshot of the credentials in Secrets.
#[derive(Debug, Default)]
pub(super) struct CredentialSnapshot {
    /// Tokens and passwords.
    pub secrets: StaticCredentials,
    pub authorities: ClientCas,
}

/// Authenticates agents. Each replica has one authenticator. It answers from memory and waits only for the API server
/// to review a token of a ServiceAccount.
pub struct Authenticator {
    pub(super) publisher: Publisher,
    pub(super) fleet_cache: Arc<FleetCache>,
    pub(super) trust: TrustStore,
    certificates: CertificateCache,
    credentials: ArcSwap<CredentialSnapshot>,
    /// Locked only during a lookup.
    pub(super) failures: Mutex<FailureLimiter>,
    reviews: TokenReviewer,
    /// The turns in which the chains of client CAs are verified, for each address.
    verifications: FairQueue,
    pub(super) audit_log: AccessAuditLog,
    /// Limits the events by fleet and reason.
    pub(super) event_limiter: LogLimiter<(String, &'static str), ()>,
    pub(super) metrics: AuthenticationMetrics,
    changed: watch::Sender<u64>,
    pub(super) synced: watch::Sender<bool>,
    pub(super) unusable_cas: watch::Sender<BTreeMap<ObjectKey, String>>,
    pub(super) named_cas: watch::Sender<BTreeSet<(KeyId, String)>>,
    /// The principal that all clients without a credential share.
    anonymous: Arc<Principal>,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Authenticator").finish_non_exhaustive()
    }
}

impl Authenticator {
    /// Creates an authenticator for the agents of these fleets. It knows no credentials from Secrets until
    /// [`Self::run`] is called. `client` sends `TokenReviews` and must not retry by itself.
    #[must_use]
    pub fn new(
        client: Client,
        publisher: Publisher,
        fleet_cache: Arc<FleetCache>,
        trust: TrustStore,
        certificates: CertificateCache,
    ) -> Arc<Self> {
        let metrics = AuthenticationMetrics::default();
        Arc::new(Self {
            publisher,
            fleet_cache,
            trust,
            certificates,
            credentials: ArcSwap::default(),
            failures: Mutex::default(),
            reviews: TokenReviewer::new(client, metrics.clone()),
            verifications: FairQueue::new(VERIFICATION_CONCURRENCY),
            audit_log: AccessAuditLog::default(),
            event_limiter: LogLimiter::new(EVENT_INTERVAL, MAX_KINDS),
            metrics,
            changed: watch::Sender::new(0),
            synced: watch::Sender::new(false),
            unusable_cas: watch::Sender::default(),
            named_cas: watch::Sender::default(),
            anonymous: Arc::new(Principal::anonymous()),
        })
    }

    /// Authenticates a request, or returns why it is refused (AUTH-02, AUTH-03). At least one fleet admits the returned
    /// principal.
    pub async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        now: Now,
    ) -> Result<Arc<Principal>, ConnectionRefusal> {
        let (method, result) = self.identify(headers, peer, now).await;
        match result.and_then(|principal| self.admit(principal, headers)) {
            Ok(principal) => {
                self.metrics.count(method, AuthenticationOutcome::Granted);
                Ok(principal)
            }
            Err(failure) => Err(self.refuse(method, failure, peer.address, now.instant)),
        }
    }

    /// Returns whether the credential behind a principal is still valid. Check every session when [`Self::changed`]
    /// changes, and regularly, because credentials expire. Also check each new session once, because its credential may
    /// have been revoked while it was opened.
    ///
    /// For a ServiceAccount, this checks only whether the token has expired. A deleted account is noticed when the
    /// agent presents the token again.
    #[must_use]
    pub fn is_valid(&self, principal: &Principal, now: Timestamp) -> bool {
        let identity = &principal.identity;
        let credentials = self.credentials.load();
        match (&principal.proof, identity) {
            // `principal.expires` may be outdated: the Secret defines the expiry and may have changed.
            (Proof::Secret { digest, .. }, _) => credentials.secrets.contains(*digest, identity, now),
            _ if !is_current(principal, now) => false,
            (Proof::Certificate { issuer, .. }, Identity::ClientCa { namespace, fleet, .. }) => {
                credentials.authorities.contains(namespace, fleet, KeyId(*issuer))
            }
            (Proof::Certificate { issuer, serial }, _) => {
                self.certificates.is_still_valid(&self.trust.snapshot(), identity, KeyId(*issuer), serial)
            }
            (Proof::None | Proof::TokenReview { .. }, _) => true,
        }
    }

    /// Returns a counter that increases when a credential that may have admitted agents was removed.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns a value that becomes true once all Secrets with credentials are loaded. It then stays true.
    #[must_use]
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Returns the Secrets that fleets name but that contain no usable CA certificate, each with a readable reason.
    #[must_use]
    pub fn unusable_cas(&self) -> watch::Receiver<BTreeMap<ObjectKey, String>> {
        self.unusable_cas.subscribe()
    }

    /// Returns the key of each CA that a fleet names, together with the fleet's namespace. Empty until all are loaded.
    #[must_use]
    pub(crate) fn named_cas(&self) -> watch::Receiver<BTreeSet<(KeyId, String)>> {
        self.named_cas.subscribe()
    }

    /// Registers the metrics of authentication.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// Replaces the credentials from Secrets. If one of the previous credentials is no longer valid, all sessions are
    /// checked again.
    pub(super) fn replace_credentials(&self, credentials: CredentialSnapshot, now: Timestamp) {
        let previous = self.credentials.load_full();
        let has_lost = previous.secrets.has_removals_in(&credentials.secrets, now)
            || previous.authorities.has_removals_in(&credentials.authorities);
        self.credentials.store(Arc::new(credentials));
        if has_lost {
            self.recheck_sessions();
        }
    }

    /// Triggers a check of all sessions by [`Self::is_valid`].
    pub(super) fn recheck_sessions(&self) {
        self.changed.send_modify(|times| *times += 1);
    }

    /// Returns the authentication method and the identity.
    ///
    /// A certificate that the operator issued decides if a fleet admits its holder, whatever else the request contains:
    /// the agent may still send the token that it enrolled with, which may no longer exist. Otherwise the
    /// `Authorization` header decides if there is one; an agent with an expired certificate enrolls again this way.
    /// Then any other certificate decides. Only a request without any credential is anonymous.
    async fn identify(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        now: Now,
    ) -> (Method, Result<Arc<Principal>, AuthenticationFailure>) {
        let chain = peer.certificates.as_deref().unwrap_or_default();
        let issued = self.identify_issued_certificate(chain, now.wall);
        if let Ok(principal) = &issued
            && self.is_admitted(principal)
        {
            return (Method::ClientCertificate, Ok(Arc::clone(principal)));
        }
        let credential = read_credential(headers);
        if chain.is_empty() && matches!(credential, Ok(None)) {
            return (Method::Anonymous, Ok(Arc::clone(&self.anonymous)));
        }
        match credential {
            Err(error) => (Method::Unknown, Err(error.into())),
            Ok(Some(credential)) => self.identify_by_authorization(&credential, peer.address, now).await,
            Ok(None) => {
                let result = match issued {
                    Err(error) if self.may_be_of_a_client_ca(chain, error) => {
                        let turn = ShareKey::of(&peer.address.ip().to_string(), None);
                        self.verifications.run(turn, || self.try_client_cas(chain, error, now.wall)).await
                    }
                    result => result,
                };
                (Method::ClientCertificate, result.map_err(|error| AuthenticationError::from(error).into()))
            }
        }
    }

    /// Returns the agent that this certificate was issued to, by the operator's CA or by an issuer that the operator
    /// uses.
    pub(super) fn identify_issued_certificate(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<Arc<Principal>, ClientCertificateError> {
        let certificate = chain.first().ok_or(ClientCertificateError::Untrusted)?;
        let found = self.certificates.identify(&self.trust.snapshot(), certificate, now)?;
        Ok(Arc::new(Principal {
            proof: Proof::Certificate { issuer: found.issuer.0, serial: found.serial.as_bytes().into() },
            identity: found.identity,
            audiences: BTreeSet::new(),
            expires: Some(found.not_after),
        }))
    }

    /// Returns whether a chain claims to be from a CA that a fleet names. `error` says why it is invalid as an issued
    /// certificate. An invalid certificate of a known issuer stays invalid, even if a fleet names that issuer.
    pub(super) fn may_be_of_a_client_ca(&self, chain: &[CertificateDer<'_>], error: ClientCertificateError) -> bool {
        // The usage is checked before the issuer, and only the operator's certificates need an extended key usage.
        matches!(error, ClientCertificateError::Untrusted | ClientCertificateError::Usage)
            && self.credentials.load().authorities.is_named_by(chain)
    }

    /// Identifies the holder of a certificate from a CA that a fleet names. Returns `error` if none has issued it.
    fn try_client_cas(
        &self,
        chain: &[CertificateDer<'_>],
        error: ClientCertificateError,
        now: Timestamp,
    ) -> Result<Arc<Principal>, ClientCertificateError> {
        match self.credentials.load().authorities.identify(chain, &self.trust.snapshot(), now) {
            Err(ClientCertificateError::Untrusted) => Err(error),
            result => result.map(Arc::new),
        }
    }

    async fn identify_by_authorization(
        &self,
        credential: &PresentedCredential<'_>,
        remote: SocketAddr,
        now: Now,
    ) -> (Method, Result<Arc<Principal>, AuthenticationFailure>) {
        let digest = credential.digest();
        let (method, unknown) = match credential {
            PresentedCredential::Password(_) => (Method::Basic, AuthenticationError::UnknownPassword),
            PresentedCredential::Token(_) => (Method::EnrollmentToken, AuthenticationError::UnknownToken),
        };
        let found = self.credentials.load().secrets.find(digest, unknown, now.wall);
        if !self.may_try_password(credential, &found, remote, now.instant) {
            // The right password gets the same answer as a wrong one.
            return (method, Err(unknown.into()));
        }
        if let PresentedCredential::Token(token) = credential
            && found.as_ref().is_err_and(|failure| failure.error == unknown)
            && looks_like_jwt(token)
        {
            let reviewed = self.identify_by_token_review(token, digest, remote, now).await;
            return (Method::ServiceAccount, reviewed.map_err(AuthenticationFailure::from));
        }
        (method, found)
    }

    /// Limits the guesses at a short password for each address and user. Tokens and long passwords cannot be guessed, so
    /// they always pass, even if another client behind the same address keeps failing.
    fn may_try_password(
        &self,
        credential: &PresentedCredential<'_>,
        found: &Result<Arc<Principal>, AuthenticationFailure>,
        remote: SocketAddr,
        now: Instant,
    ) -> bool {
        let Some(user) = credential.user_of_short_password() else { return true };
        if !self.credentials.load().secrets.has_user(&user) {
            return true;
        }
        let source = FailureSource::user(remote, user);
        let mut failures = self.failures.lock();
        if failures.retry_after(&source, now).is_some() {
            return false;
        }
        if found.is_err() {
            failures.record(source, now);
        }
        true
    }

    /// Asks the API server to review a token, but only if the token would admit the agent if it is genuine.
    async fn identify_by_token_review(
        &self,
        token: &str,
        digest: SecretDigest,
        remote: SocketAddr,
        now: Now,
    ) -> Result<Arc<Principal>, AuthenticationError> {
        let claims = Claims::read(token)?;
        if claims.expires <= now.wall {
            return Err(AuthenticationError::Expired);
        }
        let audiences: BTreeSet<_> = claims.audiences.iter().filter_map(|text| parse_audience(text)).collect();
        if !self.fleet_cache.load().admits(EnrollingClient { identity: &claims.account, audiences: Some(&audiences) }) {
            return Err(AuthenticationError::NotAdmitted);
        }
        let attempt = PendingAttempt { authenticator: self, remote };
        let check = || self.check_failure_limit(remote, opamp_server::now().instant);
        let reviewed = self.reviews.review(token, digest, &claims, check).await;
        // The client has waited for the response, so a failure is recorded when the request is refused.
        std::mem::forget(attempt);
        reviewed
    }

    /// Refuses an identity that no fleet admits, before a WebSocket is opened.
    fn admit(&self, principal: Arc<Principal>, headers: &HeaderMap) -> Result<Arc<Principal>, AuthenticationFailure> {
        if self.is_admitted(&principal) {
            return Ok(principal);
        }
        if principal.identity != Identity::Anonymous {
            let identity = Some(principal.identity.clone());
            return Err(AuthenticationFailure { error: AuthenticationError::NotAdmitted, identity });
        }
        if headers.contains_key(AUTHORIZATION) {
            return Err(AuthenticationError::EmptyCredential.into());
        }
        Err(AuthenticationError::NoCredential.into())
    }

    fn is_admitted(&self, principal: &Principal) -> bool {
        self.fleet_cache.load().admits(EnrollingClient::from(principal))
    }

    pub(super) fn check_failure_limit(&self, remote: SocketAddr, now: Instant) -> Result<(), AuthenticationError> {
        match self.failures.lock().retry_after(&remote.into(), now) {
            Some(retry_after) => Err(AuthenticationError::TooManyFailures { retry_after }),
            None => Ok(()),
        }
    }
}

/// Records a failed attempt if the client disconnects before the API server has reviewed its token. Otherwise clients
/// could bypass the failure limit by not waiting for the response.
struct PendingAttempt<'a> {
    authenticator: &'a Authenticator,
    remote: SocketAddr,
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        self.authenticator.failures.lock().record(self.remote.into(), opamp_server::now().instant);
    }
}
