//! Certificates of agents and of the server: CA, certificate signing requests (CSR), issuance, renewal and revocation.
//!
//! | module | purpose |
//! |---|---|
//! | [`csr`], [`csr_policy`] | validate CSRs, and limit what external issuers can sign |
//! | [`ca`], [`key`], [`serial`], [`agent_name`], [`server_names`] | issue certificates |
//! | [`client_verifier`], [`x509`], [`pem`] | parse and verify certificates |
//! | [`revocation_list`], [`issuance_policy`] | revoked certificates, and renewal times |
//! | [`certificate_secret`], [`config_maps`], [`client_ca_owners`] | read and write stored objects |
//! | [`trust_store`], [`certificate_cache`], [`csr_submission`] | in every replica: trust, offers, submission of CSRs |
//! | [`audit`], [`metrics`] | audit log and metrics |
//!
//! A replica checks the CSR of an agent ([`csr::CertificateRequest::check`]) and creates a Secret for it
//! ([`csr_submission::CertificateRequestSubmitter::submit`]). The leader writes the certificate into the Secret. Each
//! replica sees the certificate ([`certificate_cache::CertificateCache`]) and offers it to the agent.
//!
//! This module knows neither sessions nor the rules for who can have a certificate. The controllers `agent_certificate`
//! and `certificate_authority` contain these rules.

pub(crate) mod agent_name;
pub(crate) mod audit;
pub(crate) mod ca;
pub mod certificate_cache;
pub(crate) mod certificate_secret;
pub(crate) mod client_ca_owners;
pub(crate) mod client_verifier;
pub(crate) mod config_maps;
pub(crate) mod csr;
pub(crate) mod csr_policy;
pub(crate) mod csr_submission;
pub(crate) mod issuance_policy;
pub(crate) mod key;
pub(crate) mod metrics;
pub(crate) mod pem;
pub(crate) mod revocation_list;
pub(crate) mod serial;
pub(crate) mod server_names;
pub mod trust_store;
pub(crate) mod x509;

use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::api::{ObjectMeta, PostParams};
use opamp_operator_api::FIELD_MANAGER;

use crate::kubernetes::RequestError;

#[cfg(test)]
pub(crate) mod tests;

/// The data keys of the certificate and of the private key in all Secrets of this module.
pub(crate) const CERTIFICATE_KEY: &str = "tls.crt";
pub(crate) const PRIVATE_KEY: &str = "tls.key";
/// Key of the CA certificates in Secrets and ConfigMaps.
pub(crate) const CA_KEY: &str = "ca.crt";

/// Returns `None` if another client was faster: the object already exists, has changed, or is gone. This is normal,
/// because the next step starts from the new state.
pub(crate) fn unless_outdated<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_outdated() => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) fn post_parameters() -> PostParams {
    PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() }
}

/// Returns a value of a Secret, unless it is missing or blank.
pub(crate) fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice()).filter(|value| !value.trim_ascii().is_empty())
}

/// Returns a Secret of type `kubernetes.io/tls` with these values. Keeps everything else in `found`, the Secret that it
/// replaces.
pub(crate) fn tls_secret(found: Option<Secret>, name: &str, values: &[(&str, &str)]) -> Secret {
    let mut secret = found.unwrap_or_else(|| Secret { type_: Some("kubernetes.io/tls".into()), ..Secret::default() });
    secret.metadata.name = Some(name.into());
    secret.data.get_or_insert_default().extend(values.iter().map(|&(key, text)| (key.into(), ByteString(text.into()))));
    secret
}

/// Returns the metadata of a new object of the operator.
fn metadata(name: &str, namespace: &str, annotations: &[(&str, String)]) -> ObjectMeta {
    let labels = Some([("app.kubernetes.io/managed-by".into(), "opamp-operator".into())].into());
    let annotations = Some(annotations.iter().map(|(key, value)| ((*key).into(), value.clone())).collect());
    ObjectMeta {
        name: Some(name.into()),
        namespace: Some(namespace.into()),
        labels,
        annotations,
        ..ObjectMeta::default()
    }
}
