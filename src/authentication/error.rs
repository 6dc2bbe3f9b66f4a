//! Reasons for failed authentication.

use std::time::Duration;

use opamp_operator_api::identity::Identity;

use super::metrics::AuthenticationOutcome;
use crate::certificates::client_verifier::ClientCertificateError;

/// Why authentication failed. The audit log contains the name of the variant. The client does not learn it, because it
/// would help an attacker to find out which part of a guess was right.
#[derive(Clone, Copy, Debug, Eq, PartialEq, strum::IntoStaticStr)]
pub(crate) enum AuthenticationError {
    /// The request has no credential, and no fleet admits agents without one.
    NoCredential,
    /// Like [`Self::NoCredential`], but the request has an empty `Authorization` header. Usually a variable is not set.
    EmptyCredential,
    /// The `Authorization` header occurs more than once, is too long, is not visible ASCII, has an unknown scheme or is
    /// not well-formed.
    Malformed,
    /// No Secret contains this token, and it is not a token of a ServiceAccount.
    UnknownToken,
    /// No Secret contains this pair of user and password.
    UnknownPassword,
    /// Several Secrets contain the same token or password but bind it to different identities. None of them is used.
    Ambiguous,
    /// The credential has expired.
    Expired,
    /// The token has no audience that this operator accepts.
    WrongAudience,
    /// The token belongs to a user or to something else that is not a ServiceAccount.
    NotServiceAccount,
    /// The API server rejected the token.
    ReviewRefused,
    /// The certificate is not signed by a trusted CA, or is not a client certificate for this cluster.
    UntrustedCertificate,
    /// The certificate was revoked.
    RevokedCertificate,
    /// The agent has already used a later certificate.
    SupersededCertificate,
    /// The credential is valid, but no fleet admits its holder.
    NotAdmitted,
    /// Too many attempts from this address have failed.
    TooManyFailures {
        /// How long until the next attempt is checked.
        retry_after: Duration,
    },
    /// The API server must review the token, but it does not answer or the limit on reviews is reached.
    Unavailable,
}

impl AuthenticationError {
    /// Returns the outcome for the metrics. [`AuthenticationOutcome::Refused`] also means that the credential may be a
    /// guess, which counts against the address. A credential that was not checked is not a guess, nor is a valid one
    /// that no fleet admits, nor a missing one.
    pub(super) fn outcome(self) -> AuthenticationOutcome {
        match self {
            Self::NoCredential | Self::EmptyCredential | Self::NotAdmitted => AuthenticationOutcome::NotAdmitted,
            Self::TooManyFailures { .. } => AuthenticationOutcome::TooManyFailures,
            Self::Unavailable => AuthenticationOutcome::Unavailable,
            Self::Malformed
            | Self::UnknownToken
            | Self::UnknownPassword
            | Self::Ambiguous
            | Self::Expired
            | Self::WrongAudience
            | Self::NotServiceAccount
            | Self::ReviewRefused
            | Self::UntrustedCertificate
            | Self::RevokedCertificate
            | Self::SupersededCertificate => AuthenticationOutcome::Refused,
        }
    }
}

impl From<ClientCertificateError> for AuthenticationError {
    fn from(error: ClientCertificateError) -> Self {
        use ClientCertificateError::{AgentName, Malformed, NotYetValid, Untrusted, Usage, WrongCluster};
        match error {
            ClientCertificateError::Ambiguous => Self::Ambiguous,
            ClientCertificateError::Expired => Self::Expired,
            ClientCertificateError::Superseded => Self::SupersededCertificate,
            ClientCertificateError::Revoked => Self::RevokedCertificate,
            AgentName | Malformed | NotYetValid | Untrusted | Usage | WrongCluster => Self::UntrustedCertificate,
        }
    }
}

/// Why authentication failed, and the identity if it is certain.
pub(super) struct AuthenticationFailure {
    pub error: AuthenticationError,
    pub identity: Option<Identity>,
}

impl From<AuthenticationError> for AuthenticationFailure {
    fn from(error: AuthenticationError) -> Self {
        Self { error, identity: None }
    }
}
