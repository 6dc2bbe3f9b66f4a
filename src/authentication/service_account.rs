//! Asks the API server who holds a token of a ServiceAccount, and caches the answer.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::{Api, Client, api::PostParams};
use opamp::time::{Rate, TokenBucket};
use opamp_operator_api::{
    identity::{Audience, Identity},
    pod::PodReference,
};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{sync::Mutex as AsyncMutex, time::timeout};

use super::{
    error::AuthenticationError,
    metrics::{AuthenticationMetrics, ReviewOutcome},
    signing_keys::SigningKeys,
};
use crate::{
    authentication::principal::{Principal, Proof, SecretDigest},
    kubernetes::describe,
    log_limiter::LogLimiter,
};

/// How long a cached answer is used. The API server itself caches valid tokens for 10 s.
const CACHE_DURATION: Duration = Duration::from_secs(10);
/// How long no token is reviewed after a request to the API server failed.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of cached answers.
const MAX_CACHED_ANSWERS: usize = 10_000;
/// Maximum number of concurrent reviews. Each uses a connection to the API server.
const MAX_CONCURRENT_REVIEWS: usize = 16;
/// A replica that starts reviews the tokens of all its agents. This rate leaves capacity for other clients of the API
/// server.
const RATE: Rate = Rate { burst: 500, interval: Duration::from_millis(10) };
/// Maximum wait in the queue. A longer wait says nothing about the API server, only about the number of clients.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the request. Together with [`QUEUE_TIMEOUT`] it is shorter than the server's timeout for authentication,
/// so that a previous answer can still be used.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two warnings that the API server is unavailable.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The holder of a token, or why the token is refused.
type TokenReviewResult = Result<Arc<Principal>, AuthenticationError>;

#[derive(Debug)]
struct CachedTokenReview {
    at: Instant,
    result: TokenReviewResult,
}

#[derive(Debug)]
struct ReviewState {
    answers: HashMap<SecretDigest, CachedTokenReview>,
    /// The budget for all tokens.
    reviews: TokenBucket,
    /// A further budget for each namespace. Only tokens with a valid signature can use it.
    signed_reviews: HashMap<String, TokenBucket>,
    unreachable_until: Instant,
}

impl ReviewState {
    /// Returns the result for a token if no request to the API server is needed or possible.
    fn cached_result(&self, token: SecretDigest, now: Instant) -> Option<TokenReviewResult> {
        match self.answers.get(&token).filter(|answer| now < answer.at + CACHE_DURATION) {
            Some(answer) => Some(answer.result.clone()),
            None => (now < self.unreachable_until).then(|| self.last_accepted(token)),
        }
    }

    /// Returns the result to use while the API server cannot review tokens: accepted tokens stay accepted.
    fn last_accepted(&self, token: SecretDigest) -> TokenReviewResult {
        let holder = self.answers.get(&token).and_then(|answer| answer.result.clone().ok());
        holder.ok_or(AuthenticationError::Unavailable)
    }

    /// Takes one review from the budget of a namespace. Returns whether there was one.
    fn take_signed_review(&mut self, namespace: &str, now: Instant) -> bool {
        self.signed_reviews.retain(|_, bucket| bucket.tokens(RATE, now) < RATE.burst);
        self.signed_reviews.entry(namespace.into()).or_default().try_take(RATE, now).is_ok()
    }

    fn remember(&mut self, token: SecretDigest, result: TokenReviewResult, now: Instant) {
        if self.answers.len() == MAX_CACHED_ANSWERS {
            // Refused tokens go first, so that many of them cannot evict accepted ones.
            let oldest = self.answers.iter().min_by_key(|(_, answer)| (answer.result.is_ok(), answer.at));
            if let Some(oldest) = oldest.map(|(token, _)| *token) {
                self.answers.remove(&oldest);
            }
        }
        self.answers.insert(token, CachedTokenReview { at: now, result });
    }
}

/// Reviews tokens for this replica.
pub(super) struct TokenReviewer {
    api: Api<TokenReview>,
    keys: SigningKeys,
    /// Locked only during a lookup.
    state: Mutex<ReviewState>,
    /// Each review holds the lock that belongs to its token. Other requests with the same token wait for the answer.
    locks: [AsyncMutex<()>; MAX_CONCURRENT_REVIEWS],
    /// Limits the warnings about an unavailable API server.
    warnings: LogLimiter<(), ()>,
    metrics: AuthenticationMetrics,
}

impl TokenReviewer {
    pub(super) fn new(client: Client, metrics: AuthenticationMetrics) -> Self {
        let state = ReviewState {
            answers: HashMap::new(),
            reviews: TokenBucket::default(),
            signed_reviews: HashMap::new(),
            unreachable_until: now(),
        };
        Self {
            api: Api::all(client.clone()),
            keys: SigningKeys::new(client),
            state: Mutex::new(state),
            locks: <[_; MAX_CONCURRENT_REVIEWS]>::default(),
            warnings: LogLimiter::new(WARNING_INTERVAL, 1),
            metrics,
        }
    }

    /// Returns the holder of a token, from the cache or from the API server. `check` fails if the address of the client
    /// has failed too often.
    pub(super) async fn review(
        &self,
        token: &str,
        digest: SecretDigest,
        claims: &Claims,
        check: impl Fn() -> Result<(), AuthenticationError>,
    ) -> TokenReviewResult {
        if let Some(result) = self.state.lock().cached_result(digest, now()) {
            return result;
        }
        let lock = &self.locks[usize::from(digest.0[0]) % MAX_CONCURRENT_REVIEWS];
        let Ok(_turn) = timeout(QUEUE_TIMEOUT, lock.lock()).await else {
            return self.state.lock().last_accepted(digest);
        };
        if let Some(result) = self.state.lock().cached_result(digest, now()) {
            return result;
        }
        let limit = check();
        let has_budget = limit.is_ok() && self.state.lock().reviews.try_take(RATE, now()).is_ok();
        if !has_budget && !self.take_signed_review(token, claims).await {
            limit?;
            return self.state.lock().last_accepted(digest);
        }
        match self.send(token, claims).await {
            Ok(result) => {
                let outcome = if result.is_ok() { ReviewOutcome::Accepted } else { ReviewOutcome::Refused };
                self.metrics.count_review(outcome);
                self.state.lock().remember(digest, result.clone(), now());
                result
            }
            Err(error) => {
                self.report_outage(&error);
                let mut state = self.state.lock();
                state.unreachable_until = now() + OUTAGE_PAUSE;
                state.last_accepted(digest)
            }
        }
    }

    /// Lets a genuine token pass although other clients have used up a limit, for example with forged tokens.
    async fn take_signed_review(&self, token: &str, claims: &Claims) -> bool {
        let namespace = claims.account.namespace().unwrap_or_default();
        self.keys.have_signed(token).await && self.state.lock().take_signed_review(namespace, now())
    }

    /// Asks the API server. The outer error describes why there is no answer.
    async fn send(&self, token: &str, claims: &Claims) -> Result<TokenReviewResult, String> {
        let spec = TokenReviewSpec { audiences: Some(claims.audiences.clone()), token: Some(token.to_owned()) };
        let review = TokenReview { spec, ..TokenReview::default() };
        match timeout(REQUEST_TIMEOUT, self.api.create(&PostParams::default(), &review)).await {
            Ok(Ok(TokenReview { status: Some(status), .. })) => Ok(evaluate(&status, claims)),
            Ok(Ok(TokenReview { status: None, .. })) => Err("the response has no status".into()),
            // The API server cannot process this token, so a retry is useless.
            Ok(Err(kube::Error::Api(status))) if [400, 413, 422].contains(&status.code) => {
                Ok(Err(AuthenticationError::ReviewRefused))
            }
            Ok(Err(error)) => Err(describe(&error)),
            Err(_) => Err("no response in time".into()),
        }
    }

    fn report_outage(&self, error: &str) {
        self.metrics.count_review(ReviewOutcome::Failed);
        if let Some(failures) = self.warnings.record((), &(), now()) {
            tracing::warn!(
                error,
                failures,
                "cannot review tokens of ServiceAccounts; accepting only tokens that were valid before"
            );
        }
    }
}

/// Returns the time of the runtime, which tests can advance.
fn now() -> Instant {
    opamp_server::now().instant
}

/// Accepts a token of a ServiceAccount that is valid for one of the claimed audiences. The API server returns those
/// requested audiences that the token is valid for. A server that does not support audiences returns none.
fn evaluate(status: &TokenReviewStatus, claims: &Claims) -> TokenReviewResult {
    if status.authenticated != Some(true) {
        return Err(AuthenticationError::ReviewRefused);
    }
    let user = status.user.as_ref().and_then(|user| user.username.as_deref()).unwrap_or_default();
    let identity = account(user).ok_or(AuthenticationError::NotServiceAccount)?;
    let confirmed = status.audiences.iter().flatten().filter(|audience| claims.audiences.contains(audience));
    let audiences: BTreeSet<_> = confirmed.filter_map(|audience| parse_audience(audience)).collect();
    if audiences.is_empty() {
        return Err(AuthenticationError::WrongAudience);
    }
    let proof = Proof::TokenReview { pod: bound_pod(status, &identity).map(Box::new) };
    Ok(Arc::new(Principal { identity, audiences, proof, expires: Some(claims.expires) }))
}

/// Returns the pod that the token is bound to. The API server has checked that it exists.
fn bound_pod(status: &TokenReviewStatus, account: &Identity) -> Option<PodReference> {
    let extra = status.user.as_ref()?.extra.as_ref()?;
    Some(PodReference {
        namespace: account.namespace()?.into(),
        name: extra.get("authentication.kubernetes.io/pod-name")?.first()?.clone(),
        uid: extra.get("authentication.kubernetes.io/pod-uid")?.first()?.clone(),
    })
}

/// The audience of tokens for fleets in the ServiceAccount's own namespace, and the prefix of all other audiences.
const AUDIENCE: &str = "opamp.dev";
/// Maximum number of audiences of one token that the API server is asked about.
const MAX_AUDIENCES: usize = 32;

/// The claims of a token that the operator uses. They are not verified, and only show which tokens need no review.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Claims {
    /// The ServiceAccount, as [`Identity::ServiceAccount`].
    pub account: Identity,
    /// The audiences that are meant for this kind of operator. Has at least one entry.
    pub audiences: Vec<String>,
    /// When the token expires.
    pub expires: Timestamp,
}

/// The claims of a token (RFC 7519 §4.1), as the API server writes them.
#[derive(Deserialize)]
struct JwtClaimsSet {
    sub: String,
    aud: Vec<String>,
    exp: i64,
}

/// Returns whether a token has the three parts of a signed JWT (RFC 7515 §7.1).
pub(super) fn looks_like_jwt(token: &str) -> bool {
    token.starts_with("ey") && token.bytes().filter(|byte| *byte == b'.').count() == 2
}

impl Claims {
    /// Reads the claims of a token. Fails if it cannot be a token of a ServiceAccount for this kind of operator.
    pub(crate) fn read(token: &str) -> Result<Self, AuthenticationError> {
        let payload = token.split('.').nth(1).unwrap_or_default();
        let json = URL_SAFE_NO_PAD.decode(payload).map_err(|_| AuthenticationError::Malformed)?;
        let claims: JwtClaimsSet = serde_json::from_slice(&json).map_err(|_| AuthenticationError::Malformed)?;
        let account = account(&claims.sub).ok_or(AuthenticationError::NotServiceAccount)?;
        let expires = Timestamp::from_second(claims.exp).map_err(|_| AuthenticationError::Malformed)?;
        let is_for_operator = |audience: &String| parse_audience(audience).is_some();
        let audiences: Vec<_> = claims.aud.into_iter().filter(is_for_operator).take(MAX_AUDIENCES).collect();
        if audiences.is_empty() {
            return Err(AuthenticationError::WrongAudience);
        }
        Ok(Self { account, audiences, expires })
    }
}

/// Parses an audience. Returns `None` if it is not meant for this kind of operator.
pub(super) fn parse_audience(text: &str) -> Option<Audience> {
    match text.strip_prefix(AUDIENCE)? {
        "" => Some(Audience::OwnNamespace),
        rest => Some(Audience::Namespace(rest.strip_prefix('/')?.into())),
    }
}

/// Returns the ServiceAccount of a Kubernetes user name, or `None` if it belongs to another kind of user.
pub(super) fn account(user: &str) -> Option<Identity> {
    let (namespace, name) = user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let is_name = |text: &str| !text.is_empty() && !text.contains([':', '/']);
    (is_name(namespace) && is_name(name))
        .then(|| Identity::ServiceAccount { namespace: namespace.into(), name: name.into() })
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a token with these parts and an invalid signature.
    pub(in crate::authentication) fn token(header: &Value, payload: &Value) -> String {
        let [header, payload] = [header, payload].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        format!("{header}.{payload}.c2lnbmF0dXJl")
    }

    #[test]
    fn reads_service_account_token_claims() {
        let audiences = ["opamp.dev", "vault", "opamp.development", "opamp.dev/shop"];
        let payload = json!({"sub": "system:serviceaccount:shop:collector", "aud": audiences, "exp": 100, "iat": 1});
        let claims = Claims::read(&token(&json!({"alg": "RS256"}), &payload)).unwrap();
        assert_eq!(claims.account.to_string(), "serviceaccount:shop/collector");
        assert_eq!((claims.audiences.join(" "), claims.expires.as_second()), ("opamp.dev opamp.dev/shop".into(), 100));
    }

    #[test]
    fn rejects_tokens_that_are_not_service_account_tokens() {
        let header = json!({"alg": "RS256"});
        let account = "system:serviceaccount:shop:collector";
        let of_user = |sub: &str| json!({"sub": sub, "aud": ["opamp.dev"], "exp": 100});
        for (case, payload, expected) in [
            ("no exp", json!({"sub": account, "aud": ["opamp.dev"]}), AuthenticationError::Malformed),
            ("no aud", json!({"sub": account, "exp": 100}), AuthenticationError::Malformed),
            (
                "exp out of range",
                json!({"sub": account, "aud": ["opamp.dev"], "exp": i64::MAX}),
                AuthenticationError::Malformed,
            ),
            (
                "another audience",
                json!({"sub": account, "aud": ["vault"], "exp": 100}),
                AuthenticationError::WrongAudience,
            ),
            ("a user", of_user("kubernetes-admin"), AuthenticationError::NotServiceAccount),
            ("a node", of_user("system:node:a"), AuthenticationError::NotServiceAccount),
            ("no name", of_user("system:serviceaccount:shop:"), AuthenticationError::NotServiceAccount),
            ("a path", of_user("system:serviceaccount:shop:a/b"), AuthenticationError::NotServiceAccount),
            ("three names", of_user("system:serviceaccount:shop:a:b"), AuthenticationError::NotServiceAccount),
        ] {
            assert_eq!(Claims::read(&token(&header, &payload)), Err(expected), "{case}");
        }
        for token in ["eyJhbGciOiJSUzI1NiJ9..c2ln", "ey~.ey~.c2ln"] {
            assert_eq!(Claims::read(token), Err(AuthenticationError::Malformed), "{token}");
        }
    }

    #[test]
    fn recognizes_jwts_by_their_three_parts() {
        for (token, expected) in [("eyJ.eyJ.c2ln", true), ("eyJ.eyJ", false), ("a.b.c", false), ("eyJ.a.b.c.d", false)]
        {
            assert_eq!(looks_like_jwt(token), expected, "{token}");
        }
    }

    #[test]
    fn token_review_must_return_a_service_account_and_a_valid_audience() {
        use AuthenticationError::{NotServiceAccount, ReviewRefused, WrongAudience};
        let account = "system:serviceaccount:shop:collector";
        let audiences = ["opamp.dev/telemetry"];
        let claims = Claims {
            account: Identity::Anonymous,
            audiences: ["opamp.dev", "opamp.dev/telemetry"].map(str::to_owned).into(),
            expires: Timestamp::MAX,
        };
        for (case, status, expected) in [
            (
                "good",
                json!({"authenticated": true, "user": {"username": account}, "audiences": audiences}),
                Ok("serviceaccount:shop/collector"),
            ),
            ("not authenticated", json!({"user": {"username": account}, "audiences": audiences}), Err(ReviewRefused)),
            ("error", json!({"error": "canary"}), Err(ReviewRefused)),
            ("no user", json!({"authenticated": true, "audiences": audiences}), Err(NotServiceAccount)),
            (
                "a user",
                json!({"authenticated": true, "user": {"username": "admin"}, "audiences": audiences}),
                Err(NotServiceAccount),
            ),
            (
                "a server without audiences",
                json!({"authenticated": true, "user": {"username": account}}),
                Err(WrongAudience),
            ),
            (
                "another audience",
                json!({"authenticated": true, "user": {"username": account}, "audiences": ["vault"]}),
                Err(WrongAudience),
            ),
        ] {
            let result = evaluate(&serde_json::from_value(status).unwrap(), &claims);
            let account = result.map(|principal| principal.identity.to_string());
            assert_eq!(account, expected.map(str::to_owned), "{case}");
        }
    }

    #[test]
    fn token_review_cache_is_bounded_and_evicts_refused_tokens_first() {
        let now = now();
        let mut state = ReviewState {
            answers: HashMap::new(),
            reviews: TokenBucket::default(),
            signed_reviews: HashMap::new(),
            unreachable_until: now,
        };
        let token = |number: u64| {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_be_bytes());
            SecretDigest(digest)
        };
        state.remember(token(0), Ok(Arc::new(Principal::anonymous())), now);
        for number in 1..=10_000 {
            state.remember(token(number), Err(AuthenticationError::ReviewRefused), now + Duration::from_micros(number));
        }
        assert_eq!(state.answers.len(), MAX_CACHED_ANSWERS);
        let is_known = |number| state.answers.contains_key(&token(number));
        assert_eq!([0, 1, 2, 10_000].map(is_known), [true, false, true, true]);
    }
}
