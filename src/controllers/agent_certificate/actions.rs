//! Signs agent certificates and generates keys. Makes no API calls.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use opamp::InstanceUid;
use opamp_operator_api::enrollment::{CertificateSettings, IssuerReference};
use serde_json::Value;

use crate::{
    certificates::{
        ca::AuthorityError,
        certificate_secret::{AgentCertificate, CertificateHolder, Signer},
        csr::CertificateRequest,
        key::{PrivateKey, PublicKey},
    },
    controllers::certificate_context::SigningCa,
};

/// What to do with the request in a Secret.
pub(super) enum CsrAction<'a> {
    /// Store the certificate or the refusal with this patch.
    Patch(Value),
    /// Forward the CSR to this issuer of cert-manager.
    Forward(CertificateRequest, &'a IssuerReference),
}

/// Answers a request. Validates it again, because any user who can write Secrets in its namespace could have created
/// it. `is_known` returns whether an agent exists.
pub(super) fn answer<'a>(
    secret: &AgentCertificate,
    settings: &'a CertificateSettings,
    is_known: impl Fn(&InstanceUid) -> bool,
    ca: &SigningCa,
    now: Timestamp,
) -> Result<CsrAction<'a>, AuthorityError> {
    let refuse = |why: &str| Ok(CsrAction::Patch(secret.refusal_patch(why, now)));
    let request = match CertificateRequest::check(secret.request.as_deref().unwrap_or_default(), secret.agent, is_known)
    {
        Ok(request) if secret.matches_key(&request.key().id()) => request,
        Ok(_) => return refuse("the key of the request does not match its Secret"),
        Err(error) => return refuse(&error.to_string()),
    };
    let name = secret.holder().agent_name(&ca.trusted.cluster);
    if let Some(issuer) = &settings.issuer_ref {
        return match request.check_names(&name) {
            Ok(()) => Ok(CsrAction::Forward(request, issuer)),
            Err(error) => refuse(&error.to_string()),
        };
    }
    let issued = ca.authority.issue_agent(&name, request.key(), settings.duration(), now)?;
    Ok(CsrAction::Patch(secret.issue_patch(&issued, Signer::Operator)))
}

/// Returns a Secret with a new key. It also contains the certificate, or the CSR if an external issuer must sign.
pub(super) fn generate_key(
    holder: &CertificateHolder,
    settings: &CertificateSettings,
    ca: &SigningCa,
    now: Timestamp,
) -> Result<Secret, AuthorityError> {
    let (key, pair) = PrivateKey::generate()?;
    let name = holder.agent_name(&ca.trusted.cluster);
    if settings.issuer_ref.is_some() {
        return Ok(holder.external_request_secret(&key, &CertificateRequest::make(&name, &pair)?));
    }
    let public = PublicKey::of(&pair).ok_or(AuthorityError::Signing)?;
    Ok(holder.issued_secret(&key, &public.id(), &ca.authority.issue_agent(&name, &public, settings.duration(), now)?))
}
