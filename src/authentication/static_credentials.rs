//! Tokens and passwords from Secrets. Only their digests are kept, never their text.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use opamp_operator_api::{FLEET_LABEL, identity::Identity};

use super::{
    authorization_header::{MAX_HEADER_LENGTH, PresentedCredential},
    error::{AuthenticationError, AuthenticationFailure},
};
use crate::authentication::principal::{Principal, Proof, SecretDigest};

/// Minimum length of a token. Shorter tokens could be guessed; 16 random characters have at least 64 bits.
pub(super) const MIN_TOKEN_LENGTH: usize = 16;
/// Maximum length of a token, and of a user with a password in Base64. The header also contains the scheme and a space.
const MAX_LENGTH: usize = MAX_HEADER_LENGTH - "Bearer ".len();
/// Maximum length of a user name. It is part of the identity, which objects and logs contain.
const MAX_USER_LENGTH: usize = 256;

/// Why a Secret contains no valid credential: the invalid key or label, and what it must contain. Does not quote the
/// content.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("its {0} must be {1}")]
pub(super) struct StaticCredentialError(&'static str, &'static str);

/// Reads a Secret of type `opamp.dev/enrollment-token`.
pub(super) fn read_token(secret: &Secret) -> Result<Arc<Principal>, StaticCredentialError> {
    check_not_deleted(secret)?;
    let token = read_key(secret, "token").unwrap_or_default();
    if !(MIN_TOKEN_LENGTH..=MAX_LENGTH).contains(&token.len()) || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let expected = "at least 16 visible ASCII characters that fit into an HTTP header";
        return Err(StaticCredentialError("token", expected));
    }
    let expires = read_key(secret, "expiresAt").map(str::parse::<Timestamp>).transpose();
    let expires = expires.map_err(|_| StaticCredentialError("expiresAt", "an RFC 3339 timestamp"))?;
    let fleet = secret.labels().get(FLEET_LABEL).cloned();
    if fleet.as_ref().is_some_and(String::is_empty) {
        return Err(StaticCredentialError(FLEET_LABEL, "the name of a fleet"));
    }
    let namespace = secret.namespace().unwrap_or_default();
    let identity = Identity::EnrollmentToken { namespace: namespace.clone(), fleet };
    Ok(principal(&PresentedCredential::Token(token), identity, namespace, expires))
}

/// Reads a Secret of type `kubernetes.io/basic-auth`.
pub(super) fn read_password(secret: &Secret) -> Result<Arc<Principal>, StaticCredentialError> {
    check_not_deleted(secret)?;
    let [user, password] = ["username", "password"].map(|key| read_key(secret, key).unwrap_or_default());
    let is_allowed = |letter: char| letter != ':' && !letter.is_control();
    if !(1..=MAX_USER_LENGTH).contains(&user.len()) || !user.chars().all(is_allowed) {
        return Err(StaticCredentialError("username", "1 to 256 bytes without colons and control characters"));
    }
    let pair = STANDARD.encode([user, password].join(":"));
    if password.is_empty() || password.bytes().any(|byte| byte.is_ascii_control()) || pair.len() > MAX_LENGTH {
        let expected = "a text without control characters that fits into an HTTP header";
        return Err(StaticCredentialError("password", expected));
    }
    let fleet = secret.labels().get(FLEET_LABEL).filter(|fleet| !fleet.is_empty()).cloned();
    let fleet = fleet.ok_or(StaticCredentialError(FLEET_LABEL, "the name of a fleet"))?;
    let namespace = secret.namespace().unwrap_or_default();
    let identity = Identity::Basic { namespace: namespace.clone(), fleet, user: user.into() };
    Ok(principal(&PresentedCredential::Password(&pair), identity, namespace, None))
}

/// A finalizer can keep a deleted Secret for any time, but must not keep its credential valid.
fn check_not_deleted(secret: &Secret) -> Result<(), StaticCredentialError> {
    match secret.metadata.deletion_timestamp {
        Some(_) => Err(StaticCredentialError("deletionTimestamp", "absent")),
        None => Ok(()),
    }
}

/// Returns the holder of a credential. All sessions with this credential share it.
fn principal(
    credential: &PresentedCredential<'_>,
    identity: Identity,
    namespace: String,
    expires: Option<Timestamp>,
) -> Arc<Principal> {
    let proof = Proof::Secret { namespace, digest: credential.digest() };
    Arc::new(Principal { identity, audiences: BTreeSet::new(), proof, expires })
}

/// Returns the value of a key without one trailing line break, which editors and `echo` add. A value that is not UTF-8
/// is treated as empty, which is invalid for every key.
fn read_key<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    let value = std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).unwrap_or_default();
    Some(value.strip_suffix('\n').map_or(value, |value| value.strip_suffix('\r').unwrap_or(value)))
}

/// Returns whether the credential of this principal has not expired.
pub(super) fn is_current(principal: &Principal, now: Timestamp) -> bool {
    principal.expires.is_none_or(|expires| now < expires)
}

/// All tokens and passwords. Immutable: each change creates a new value.
///
/// The map compares digests, and not in constant time. This is safe: a client cannot choose the digest of its guess.
#[derive(Debug, Default)]
pub(super) struct StaticCredentials {
    principals: HashMap<SecretDigest, Vec<Arc<Principal>>>,
    users: HashSet<String>,
}

impl StaticCredentials {
    pub(super) fn new<'a>(holders: impl Iterator<Item = &'a Arc<Principal>>) -> Self {
        let mut principals: HashMap<_, Vec<_>> = HashMap::new();
        let mut users = HashSet::new();
        for principal in holders {
            if let Identity::Basic { user, .. } = &principal.identity {
                users.insert(user.clone());
            }
            if let Proof::Secret { digest, .. } = principal.proof {
                principals.entry(digest).or_default().push(Arc::clone(principal));
            }
        }
        Self { principals, users }
    }

    /// Returns whether a Secret contains a password for this user name.
    pub(super) fn has_user(&self, user: &str) -> bool {
        self.users.contains(user)
    }

    /// Returns the holder of the valid credential with this digest, or the error `unknown` if there is none. If several
    /// Secrets contain the same text for the same identity, the one that expires last is used. If they bind it to
    /// different identities, the credential is ambiguous.
    pub(super) fn find(
        &self,
        digest: SecretDigest,
        unknown: AuthenticationError,
        now: Timestamp,
    ) -> Result<Arc<Principal>, AuthenticationFailure> {
        let last = self
            .matching(digest)
            .max_by_key(|credential| credential.expires.unwrap_or(Timestamp::MAX))
            .ok_or(unknown)?;
        if !is_current(last, now) {
            let identity = Some(last.identity.clone());
            return Err(AuthenticationFailure { error: AuthenticationError::Expired, identity });
        }
        let is_ambiguous = self.matching(digest).any(|other| is_current(other, now) && other.identity != last.identity);
        if is_ambiguous { Err(AuthenticationError::Ambiguous.into()) } else { Ok(Arc::clone(last)) }
    }

    /// Returns whether a Secret still contains this credential for this identity. A second Secret with the same text
    /// does not end existing sessions. Otherwise anyone who knows a token and may write Secrets in any namespace could
    /// disconnect the agents that joined with it.
    pub(super) fn contains(&self, digest: SecretDigest, identity: &Identity, now: Timestamp) -> bool {
        self.matching(digest).any(|principal| principal.identity == *identity && is_current(principal, now))
    }

    /// Returns whether `newer` lacks a credential that is valid here.
    pub(super) fn has_removals_in(&self, newer: &Self, now: Timestamp) -> bool {
        self.principals.iter().any(|(digest, principals)| {
            let mut valid = principals.iter().filter(|principal| is_current(principal, now));
            valid.any(|principal| !newer.contains(*digest, &principal.identity, now))
        })
    }

    /// Returns the identities of Secrets that contain the same text but bind it differently: one set for each text.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = BTreeSet<String>> {
        let identities = |principals: &Vec<Arc<Principal>>| -> BTreeSet<String> {
            principals.iter().map(|principal| principal.identity.to_string()).collect()
        };
        self.principals.values().map(identities).filter(|identities| identities.len() > 1)
    }

    fn matching(&self, digest: SecretDigest) -> impl Iterator<Item = &Arc<Principal>> {
        self.principals.get(&digest).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn secret(labels: &Value, data: &Value) -> Secret {
        let encode = |(key, value): (&String, &Value)| {
            (key.clone(), k8s_openapi::ByteString(value.as_str().unwrap().as_bytes().to_vec()))
        };
        let mut secret: Secret = serde_json::from_value(json!({
            "metadata": {"namespace": "telemetry", "name": "s", "labels": labels},
        }))
        .unwrap();
        secret.data = Some(data.as_object().unwrap().iter().map(encode).collect());
        secret
    }

    /// Returns the identity of a credential, or the key of the Secret that is invalid.
    fn outcome(read: Result<Arc<Principal>, StaticCredentialError>) -> Result<String, &'static str> {
        read.map(|principal| principal.identity.to_string()).map_err(|error| error.0)
    }

    fn token(labels: &Value, data: &Value) -> Result<String, &'static str> {
        outcome(read_token(&secret(labels, data)))
    }

    fn proof(credential: &PresentedCredential<'_>) -> Proof {
        Proof::Secret { namespace: "telemetry".into(), digest: credential.digest() }
    }

    const TOKEN: &str = "0123456789abcdef";

    #[test]
    fn enrollment_token_is_valid_for_its_labeled_fleet_or_the_namespace() {
        assert_eq!(
            token(&json!({"opamp.dev/fleet": "edge"}), &json!({"token": TOKEN})),
            Ok("token:telemetry/edge".into())
        );
        assert_eq!(token(&json!({}), &json!({"token": TOKEN})), Ok("token:telemetry/*".into()));
    }

    #[test]
    fn rejects_invalid_enrollment_token_secrets() {
        for (labels, data, expected) in [
            (json!({}), json!({}), "token"),
            (json!({}), json!({"token": ""}), "token"),
            (json!({}), json!({"token": "0123456789abcde\n"}), "token"),
            (json!({}), json!({"token": "0123456789abcdef\n\n"}), "token"),
            (json!({}), json!({"token": "0123456789 abcdef"}), "token"),
            (json!({}), json!({"token": "a".repeat(9_000)}), "token"),
            (json!({"opamp.dev/fleet": ""}), json!({"token": TOKEN}), FLEET_LABEL),
            (json!({}), json!({"token": TOKEN, "expiresAt": ""}), "expiresAt"),
            (json!({}), json!({"token": TOKEN, "expiresAt": "tomorrow"}), "expiresAt"),
            (json!({}), json!({"token": TOKEN, "expiresAt": "2026-11-29"}), "expiresAt"),
        ] {
            assert_eq!(token(&labels, &data), Err(expected), "{data}");
        }
        let mut binary = secret(&json!({}), &json!({"token": TOKEN}));
        binary.data.as_mut().unwrap().insert("expiresAt".into(), k8s_openapi::ByteString(vec![0xff]));
        assert_eq!(outcome(read_token(&binary)), Err("expiresAt"), "not UTF-8");
    }

    #[test]
    fn deleted_secret_admits_nobody_while_a_finalizer_keeps_it() {
        let data = json!({"token": TOKEN, "username": "edge", "password": TOKEN});
        let mut deleted = secret(&json!({"opamp.dev/fleet": "edge"}), &data);
        deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-11-29T00:00:00Z")).unwrap();
        assert_eq!(outcome(read_token(&deleted)), Err("deletionTimestamp"));
        assert_eq!(outcome(read_password(&deleted)), Err("deletionTimestamp"));
    }

    #[test]
    fn enrollment_token_excludes_one_trailing_line_break() {
        for value in ["0123456789abcdef", "0123456789abcdef\n", "0123456789abcdef\r\n"] {
            let data = json!({"token": value, "expiresAt": "2026-11-29T00:00:00Z\n"});
            let principal = read_token(&secret(&json!({}), &data)).unwrap();
            assert_eq!(principal.proof, proof(&PresentedCredential::Token(TOKEN)), "{value:?}");
        }
    }

    #[test]
    fn basic_auth_secret_requires_fleet_label_username_and_password() {
        let labels = json!({"opamp.dev/fleet": "edge"});
        let read = |labels: &Value, data: &Value| read_password(&secret(labels, data));
        let principal = read(&labels, &json!({"username": "gate\n", "password": "pa:ss\n"})).unwrap();
        assert_eq!(principal.identity.to_string(), "basic:telemetry/edge/gate");
        assert_eq!(principal.proof, proof(&PresentedCredential::Password("Z2F0ZTpwYTpzcw==")));
        for (labels, data, expected) in [
            (&json!({}), json!({"username": "gate", "password": "x"}), FLEET_LABEL),
            (&json!({"opamp.dev/fleet": ""}), json!({"username": "gate", "password": "x"}), FLEET_LABEL),
            (&labels, json!({"password": "x"}), "username"),
            (&labels, json!({"username": "gate"}), "password"),
            (&labels, json!({"username": "", "password": "x"}), "username"),
            (&labels, json!({"username": "a:b", "password": "x"}), "username"),
            (&labels, json!({"username": "gate", "password": "\n"}), "password"),
            (&labels, json!({"username": "a".repeat(257), "password": "x"}), "username"),
            (&labels, json!({"username": "gate", "password": "x".repeat(8_000)}), "password"),
        ] {
            assert_eq!(outcome(read(labels, &data)), Err(expected), "{data}");
        }
    }

    fn credential(identity: &str, text: &str, expires: Option<i64>) -> Arc<Principal> {
        let identity = Identity::parse(identity).unwrap();
        let expires = expires.map(|second| Timestamp::from_second(second).unwrap());
        principal(&PresentedCredential::Token(text), identity, "telemetry".into(), expires)
    }

    #[test]
    fn rejects_expired_and_ambiguous_enrollment_tokens() {
        let (edge, all) = ("token:telemetry/edge", "token:telemetry/*");
        let at = |second| Timestamp::from_second(second).unwrap();
        for (case, credentials, expected) in [
            ("none", vec![], Err(AuthenticationError::UnknownToken)),
            ("another", vec![credential(edge, "b", None)], Err(AuthenticationError::UnknownToken)),
            ("one", vec![credential(edge, "a", None)], Ok(None)),
            ("before its expiry", vec![credential(edge, "a", Some(101))], Ok(Some(at(101)))),
            ("expired", vec![credential(edge, "a", Some(100))], Err(AuthenticationError::Expired)),
            (
                "the later of two",
                vec![credential(edge, "a", Some(102)), credential(edge, "a", Some(103))],
                Ok(Some(at(103))),
            ),
            ("one without expiry", vec![credential(edge, "a", Some(102)), credential(edge, "a", None)], Ok(None)),
            ("one has expired", vec![credential(edge, "a", Some(9)), credential(edge, "a", None)], Ok(None)),
            (
                "bound differently",
                vec![credential(edge, "a", None), credential(all, "a", None)],
                Err(AuthenticationError::Ambiguous),
            ),
            ("the other has expired", vec![credential(edge, "a", None), credential(all, "a", Some(9))], Ok(None)),
        ] {
            let (digest, unknown) = (PresentedCredential::Token("a").digest(), AuthenticationError::UnknownToken);
            let found = StaticCredentials::new(credentials.iter()).find(digest, unknown, at(100));
            let found = found.map(|principal| principal.expires).map_err(|failure| failure.error);
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn detects_removed_static_credentials_and_ignores_added_ones() {
        let (edge, all) =
            (credential("token:telemetry/edge", "a", Some(101)), credential("token:telemetry/*", "a", None));
        let table = |credentials: &[&Arc<Principal>]| StaticCredentials::new(credentials.iter().copied());
        let rebound = credential("token:telemetry/core", "a", None);
        for (case, old, new, second, expected) in [
            ("gone", vec![&edge], vec![], 100, true),
            ("it had expired", vec![&edge], vec![], 101, false),
            ("bound to another fleet", vec![&all], vec![&rebound], 100, true),
            ("another was added", vec![&edge], vec![&edge, &all], 100, false),
            ("the same", vec![&edge], vec![&edge], 100, false),
        ] {
            let now = Timestamp::from_second(second).unwrap();
            assert_eq!(table(&old).has_removals_in(&table(&new), now), expected, "{case}");
        }
        let conflict = BTreeSet::from(["token:telemetry/*", "token:telemetry/edge"].map(str::to_owned));
        assert_eq!(table(&[&edge, &all]).conflicts().collect::<Vec<_>>(), [conflict]);
        assert_eq!(table(&[&edge, &edge]).conflicts().count(), 0);
    }
}
