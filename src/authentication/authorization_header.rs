//! Reads the `Authorization` header of a request (RFC 9110 §11.6.2).

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, header::AUTHORIZATION};
use sha2::{Digest as _, Sha256};

use super::{error::AuthenticationError, static_credentials::MIN_TOKEN_LENGTH};
use crate::authentication::principal::SecretDigest;

/// Maximum length of the header value. Tokens of ServiceAccounts have about 1 KiB.
pub(super) const MAX_HEADER_LENGTH: usize = 8 << 10;

/// A credential as the client sends it. Has no `Debug`, because it is a secret.
pub(crate) enum PresentedCredential<'a> {
    /// `Bearer` (RFC 6750).
    Token(&'a str),
    /// `Basic` (RFC 7617): user and password, separated by a colon, in Base64.
    Password(&'a str),
}

impl PresentedCredential<'_> {
    /// Returns the digest that identifies the credential in memory. It includes the scheme, so that a password is not
    /// accepted as a token.
    pub(crate) fn digest(&self) -> SecretDigest {
        let hasher = match self {
            Self::Token(token) => Sha256::new_with_prefix("Bearer ").chain_update(token),
            Self::Password(pair) => Sha256::new_with_prefix("Basic ").chain_update(pair),
        };
        SecretDigest(hasher.finalize().into())
    }

    /// Returns the user name if this is a password that is short enough to be guessed.
    pub(super) fn user_of_short_password(&self) -> Option<String> {
        let Self::Password(pair) = self else { return None };
        let pair = String::from_utf8(STANDARD.decode(pair).ok()?).ok()?;
        let (user, password) = pair.split_once(':')?;
        (password.len() < MIN_TOKEN_LENGTH).then(|| user.to_owned())
    }
}

/// Header values without a credential. Agents send them if an environment variable is not set at their start. The last
/// one is an empty user with an empty password.
const EMPTY_HEADERS: [&str; 4] = ["", "Bearer", "Basic", "Basic Og=="];

/// Returns the credential of a request, or `None` if the header is missing or empty. A second header is an error: two
/// readers of the same request could each use a different one.
pub(crate) fn read_credential(headers: &HeaderMap) -> Result<Option<PresentedCredential<'_>>, AuthenticationError> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() || value.len() > MAX_HEADER_LENGTH {
        return Err(AuthenticationError::Malformed);
    }
    let value = value.to_str().map_err(|_| AuthenticationError::Malformed)?;
    if EMPTY_HEADERS.iter().any(|empty| value.trim_matches(' ').eq_ignore_ascii_case(empty)) {
        return Ok(None);
    }
    let (scheme, secret) = value.split_once(' ').ok_or(AuthenticationError::Malformed)?;
    let secret = secret.trim_matches(' ');
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Ok(Some(PresentedCredential::Token(secret))),
        "basic" => Ok(Some(PresentedCredential::Password(secret))),
        _ => Err(AuthenticationError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn read(values: &[&[u8]]) -> Result<Option<String>, AuthenticationError> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_bytes(value).unwrap());
        }
        read_credential(&headers).map(|credential| {
            credential.map(|credential| match credential {
                PresentedCredential::Token(token) => format!("token {token}"),
                PresentedCredential::Password(pair) => format!("password {pair}"),
            })
        })
    }

    #[test]
    fn reads_bearer_and_basic_credentials() {
        for (value, expected) in [
            ("Bearer abc.def_-~+/=", "token abc.def_-~+/="),
            ("bEARER  abc", "token abc"),
            ("Basic dXNlcjpwYXNz", "password dXNlcjpwYXNz"),
            ("basic dXNlcjpwYTpzcw==", "password dXNlcjpwYTpzcw=="),
        ] {
            assert_eq!(read(&[value.as_bytes()]), Ok(Some(expected.into())), "{value}");
        }
    }

    #[test]
    fn empty_authorization_header_contains_no_credential() {
        assert_eq!(read(&[]), Ok(None));
        for value in ["", " ", "Bearer", "Bearer ", "bearer  ", "Basic", "Basic ", "Basic Og=="] {
            assert_eq!(read(&[value.as_bytes()]), Ok(None), "{value:?}");
        }
        assert_eq!(read(&[b"Bearer ", b"Bearer abc"]), Err(AuthenticationError::Malformed), "another one beside it");
    }

    #[test]
    fn rejects_malformed_authorization_headers() {
        let long = format!("Bearer {}", "a".repeat(MAX_HEADER_LENGTH));
        for value in ["Bearer\tabc", "abc", "Token abc", "Digest username=\"a\"", "Token", &long] {
            assert_eq!(read(&[value.as_bytes()]), Err(AuthenticationError::Malformed), "{value}");
        }
        assert_eq!(read(&["Bearer é".as_bytes()]), Err(AuthenticationError::Malformed), "not ASCII");
        assert_eq!(read(&[b"Bearer abc", b"Bearer abc"]), Err(AuthenticationError::Malformed), "twice");
        assert_eq!(read(&[b"Bearer abc", b"Basic dXNlcjpwYXNz"]), Err(AuthenticationError::Malformed), "two schemes");
    }
}
