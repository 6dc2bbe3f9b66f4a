//! The Secrets that no custom resource may refer to.

use crate::{GROUP, enrollment::ENROLLMENT_TOKEN_TYPE};

/// The name of the CA's Secret and of its ConfigMap.
pub const CA_NAME: &str = "opamp-ca";

/// The name of the Secret with the server certificate that the operator issues.
pub const SERVER_SECRET_NAME: &str = "opamp-server-tls";

const SERVICE_ACCOUNT_TOKEN_TYPE: &str = "kubernetes.io/service-account-token";

/// A reference names a Secret that the operator has made, or the token of a ServiceAccount. The text follows the name.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("belongs to the operator or to a ServiceAccount, so nothing may refer to it; use a Secret of your own")]
pub struct ProtectedSecret;

/// Checks that users may refer to a Secret. Call this before anything uses its content, even the names of its keys.
///
/// The two names are protected in every namespace, because it may be that of another installation. All other Secrets
/// of the operator have a type in its group. Of these types, users create only enrollment tokens.
pub fn check_secret(name: &str, secret_type: Option<&str>) -> Result<(), ProtectedSecret> {
    let secret_type = secret_type.unwrap_or_default();
    let is_in_group = secret_type.split_once('/').is_some_and(|(group, _)| group == GROUP);
    let is_ours = [CA_NAME, SERVER_SECRET_NAME].contains(&name) || is_in_group && secret_type != ENROLLMENT_TOKEN_TYPE;
    if is_ours || secret_type == SERVICE_ACCOUNT_TOKEN_TYPE { Err(ProtectedSecret) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_of_the_operator_and_tokens_of_service_accounts_are_protected() {
        for (name, secret_type, expected) in [
            ("opamp-ca", "kubernetes.io/tls", true),
            ("opamp-server-tls", "kubernetes.io/tls", true),
            ("any", "opamp.dev/agent-certificate", true),
            ("any", "opamp.dev/credentials", true),
            ("any", "opamp.dev/effective-config", true),
            ("any", "opamp.dev/revision", true),
            ("any", "kubernetes.io/service-account-token", true),
            ("any", "kubernetes.io/tls", false),
            ("any", "opamp.dev/enrollment-token", false),
            ("any", "Opaque", false),
        ] {
            assert_eq!(check_secret(name, Some(secret_type)).is_err(), expected, "{name}, {secret_type}");
        }
    }
}
