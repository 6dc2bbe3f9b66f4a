//! Reads the claims of a ServiceAccount token. They are not verified. They only show for which tokens the operator need
//! not ask the API server.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use serde::Deserialize;

use super::error::AuthenticationError;
use crate::api::identity::{Audience, Identity};

/// The audience of tokens for fleets in the ServiceAccount's own namespace, and the prefix of all other audiences.
const AUDIENCE: &str = "opamp.dev";
/// Maximum number of audiences of one token that the API server is asked about.
const MAX_AUDIENCES: usize = 32;

/// The claims of a token that the operator uses.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Claims {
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
    pub(super) fn read(token: &str) -> Result<Self, AuthenticationError> {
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
        let (header, account) = (json!({"alg": "RS256"}), "system:serviceaccount:shop:collector");
        let of_user = |sub: &str| json!({"sub": sub, "aud": ["opamp.dev"], "exp": 100});
        for (case, payload, expected) in [
            ("no exp", json!({"sub": account, "aud": ["opamp.dev"]}), AuthenticationError::Malformed),
            ("no aud", json!({"sub": account, "exp": 100}), AuthenticationError::Malformed),
            (
                "exp of no time",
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
}
