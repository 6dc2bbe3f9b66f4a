//! An authenticated client: its identity, and the credential that proves it.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use jiff::Timestamp;
use opamp::shares::ShareKey;
use opamp_operator_api::{
    identity::{Audience, Identity},
    pod::PodReference,
};
use opamp_operator_core::fleets::EnrollingClient;
use opamp_server::AuthenticatedClient;

use super::{authorization_header::PresentedCredential, static_credentials::MIN_TOKEN_LENGTH};

/// The holder of a verified credential.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Principal {
    /// The identity of the client.
    pub identity: Identity,
    /// The audiences of a ServiceAccount token. Empty for all other credentials.
    pub audiences: BTreeSet<Audience>,
    /// What verified the credential. When it becomes invalid, the clients that it admitted lose access.
    pub proof: Proof,
    /// When the credential expires.
    pub expires: Option<Timestamp>,
}

/// What verified a credential.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Proof {
    /// Nothing: the client is anonymous.
    None,
    /// A token or password in a Secret.
    Secret {
        /// The namespace of the Secret.
        namespace: String,
        /// SHA-256 of the token or password. Treat the hash as a secret, because a weak password can be guessed from
        /// it.
        digest: SecretDigest,
    },
    /// A client certificate.
    Certificate {
        /// SHA-256 of the `SubjectPublicKeyInfo` of the issuing CA.
        issuer: [u8; 32],
        /// The serial number as in the certificate, without leading zeros.
        serial: Box<[u8]>,
    },
    /// A `TokenReview` by the API server.
    TokenReview {
        /// The pod that the token is bound to.
        pod: Option<Box<PodReference>>,
    },
}

/// SHA-256 of a secret. `Debug` omits it, because a short secret can be guessed from its hash.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub struct SecretDigest(pub [u8; 32]);

impl fmt::Debug for SecretDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SecretDigest(…)")
    }
}

impl Principal {
    /// Returns the principal of a client without a credential.
    #[must_use]
    pub fn anonymous() -> Self {
        Self { identity: Identity::Anonymous, audiences: BTreeSet::new(), proof: Proof::None, expires: None }
    }

    /// Returns whether this text is the enrollment token that the client has logged in with.
    #[must_use]
    pub fn has_token(&self, text: &str) -> bool {
        let Proof::Secret { digest, .. } = &self.proof else { return false };
        text.len() >= MIN_TOKEN_LENGTH && PresentedCredential::Token(text).digest() == *digest
    }

    /// Returns the client's pod, if its credential proves one.
    #[must_use]
    pub fn pod(&self) -> Option<&PodReference> {
        if let Proof::TokenReview { pod } = &self.proof { pod.as_deref() } else { None }
    }
}

impl AuthenticatedClient for Principal {
    fn share_key(&self, address: IpAddr) -> ShareKey {
        ShareKey::of(&self.identity.client_key(address), self.identity.namespace())
    }
}

impl<'a> From<&'a Principal> for EnrollingClient<'a> {
    fn from(principal: &'a Principal) -> Self {
        Self { identity: &principal.identity, audiences: Some(&principal.audiences) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fair_shares_count_by_credential_or_by_anonymous_address() {
        let key = |identity, host| {
            Principal { identity: Identity::parse(identity).unwrap(), ..Principal::anonymous() }
                .share_key([10, 0, 0, host].into())
        };
        assert_ne!(key("token:shop/a", 1), key("token:shop/b", 1), "two tokens at one address");
        assert_eq!(key("token:shop/a", 1), key("token:shop/a", 2), "one token at two addresses");
        assert_ne!(key("anonymous", 1), key("anonymous", 2), "two addresses without a credential");
    }

    #[test]
    fn proof_debug_output_hides_secret_digest() {
        let proof = Proof::Secret { namespace: "telemetry".into(), digest: SecretDigest([7; 32]) };
        assert_eq!(format!("{proof:?}"), "Secret { namespace: \"telemetry\", digest: SecretDigest(…) }");
    }
}
