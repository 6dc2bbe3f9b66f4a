//! Requests certificates from cert-manager, and checks its answers.
//!
//! Each request is a `CertificateRequest` of `cert-manager.io/v1` in the namespace of the fleet. Its name is derived
//! from the Secret that it is for, so each reconcile finds the same object. Other software or users approve and sign
//! it. The certificate must be for the requested key, and must say no more about its holder than the operator has
//! requested ([`crate::certificates::csr_policy`]). Even so, the operator does not trust the names in it. It accepts
//! such a certificate only if it is identical to the one in the Secret.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{
    Api, ResourceExt as _,
    api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind},
};
use opamp_operator_api::{ObjectKey, enrollment::IssuerReference};
use serde_json::{Value, json};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::observe::certificate_settings;
use crate::{
    certificates::{
        agent_name::AgentName,
        ca::Issued,
        certificate_secret::{AGENT_LABEL, AgentCertificate, Signer},
        csr::CertificateRequest,
        csr_policy::{CsrPolicyViolation, check_certificate},
        key::KeyId,
        pem::{read_certificates, write_certificates},
        post_parameters, unless_outdated,
        x509::{CertificateFields, CertificateRole, saturating_add},
    },
    controllers::certificate_context::{CertificateContext, SigningCa},
    kubernetes::{ApiRequests, RequestError},
};

/// The message for users if cert-manager is not installed.
const NOT_INSTALLED: &str =
    "cert-manager is not installed: the API server does not have the kind CertificateRequest of cert-manager.io/v1";
/// How the messages of cert-manager begin if a user must act: the issuer, or a Secret that it needs, is missing or not
/// ready. Other messages are part of normal operation, and external issuers write their own.
const USER_MUST_ACT: [&str; 2] = ["Referenced ", "Missing issuer type"];
/// How long a request can be pending before users see any message of the issuer.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(600);
/// How often the controller counts the pending requests and checks whether cert-manager is installed.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a request.
#[derive(Clone, Debug, PartialEq)]
enum IssuerResponse {
    /// The request is pending. Contains a message if a user must fix something.
    Pending(Option<String>),
    /// The certificate was issued.
    Issued(Box<Issued>),
    /// The request was refused.
    Refused(String),
}

/// Requests certificates from cert-manager, and reports what users must fix.
pub(super) struct CertManager<'a> {
    pub context: &'a CertificateContext,
    pub requests: &'a ApiRequests,
}

impl CertManager<'_> {
    /// Updates the metric of pending requests, and drops the faults of fleets that have none. Also reports that
    /// cert-manager is missing, so that users learn it before an agent needs a certificate. Never returns.
    pub(super) async fn report_regularly(self) {
        let mut is_missing = false;
        loop {
            let fleets = self.context.fleet_cache.load();
            let fleets = fleets
                .iter()
                .filter(|fleet| certificate_settings(fleet).is_some_and(|settings| settings.issuer_ref.is_some()));
            let fleets: Vec<_> = fleets.map(|fleet| ObjectKey::new(&fleet.namespace, &fleet.name)).collect();
            // If the API server does not answer, the last result stays valid.
            is_missing = !fleets.is_empty() && self.is_missing().await.unwrap_or(is_missing);
            let pending: Vec<_> =
                self.context.certificates.all().into_iter().filter(|secret| secret.needs_answer()).collect();
            self.context.metrics.pending.set(pending.len().try_into().unwrap_or(i64::MAX));
            let waiting: BTreeSet<_> =
                pending.iter().map(|secret| ObjectKey::new(&secret.key.namespace, &secret.fleet)).collect();
            self.context.report(|faults| {
                faults
                    .fleets
                    .retain(|fleet, why| fleets.contains(fleet) && waiting.contains(fleet) && why != NOT_INSTALLED);
                if is_missing {
                    faults.fleets.extend(fleets.into_iter().map(|fleet| (fleet, NOT_INSTALLED.into())));
                }
            });
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn is_missing(&self) -> Result<bool, RequestError> {
        let served = self.requests.send(self.context.client.list_api_group_resources("cert-manager.io/v1")).await;
        Ok(unless_outdated(served)?
            .is_none_or(|list| list.resources.iter().all(|resource| resource.kind != "CertificateRequest")))
    }

    /// Requests a certificate, or checks the existing request. Returns the patch that stores the answer, if any.
    pub(super) async fn request(
        &self,
        secret: &AgentCertificate,
        csr: &CertificateRequest,
        issuer: &IssuerReference,
        duration: Duration,
        ca: &SigningCa,
    ) -> Option<Value> {
        let fleet = ObjectKey::new(&secret.key.namespace, &secret.fleet);
        let now = opamp_server::now().wall;
        if self.context.faults.borrow().fleets.get(&fleet).is_some_and(|why| why == NOT_INSTALLED) {
            return None;
        }
        let object = request_object(secret, csr, issuer, duration);
        let response = match unless_outdated(self.get_or_create(secret, &object).await).transpose()? {
            Ok(found) if found.data["spec"]["request"] != object.data["spec"]["request"] => IssuerResponse::Pending(
                Some(format!("CertificateRequest {} already exists with other content; delete it", found.name_any())),
            ),
            Ok(found) => read_response(&found, csr.key().id(), &secret.holder().agent_name(&ca.trusted.cluster), now),
            Err(error) => IssuerResponse::Pending(Some(request_failure_message(&error))),
        };
        let patch = match response {
            IssuerResponse::Issued(signed) => secret.issue_patch(&signed, Signer::External),
            IssuerResponse::Refused(why) => secret.refusal_patch(&why, now),
            // Without a message, the issuer may not have seen this request yet, so the fleet's fault stays.
            IssuerResponse::Pending(why) => {
                self.context.report(|faults| {
                    if let Some(why) = why {
                        faults.fleets.insert(fleet, why);
                    }
                });
                return None;
            }
        };
        self.context.report(|faults| faults.fleets.remove(&fleet));
        Some(patch)
    }

    async fn get_or_create(
        &self,
        owner: &AgentCertificate,
        new: &DynamicObject,
    ) -> Result<DynamicObject, RequestError> {
        match self.requests.send(self.api(owner).get_opt(&new.name_any())).await? {
            Some(found) => Ok(found),
            None => self.requests.write(self.api(owner).create(&post_parameters(), new)).await,
        }
    }

    /// Deletes the request after its answer was stored. Otherwise, each renewal would leave one behind.
    pub(super) async fn delete_request(&self, secret: &AgentCertificate, issuer: &IssuerReference) {
        let api = self.api(secret);
        let name = secret.request_name(issuer);
        if let Err(error) = unless_outdated(self.requests.write(api.delete(&name, &DeleteParams::default())).await) {
            tracing::warn!(
                namespace = secret.key.namespace,
                %error,
                "cannot delete an answered CertificateRequest; set the chart value rbac.certManager=true"
            );
        }
    }

    fn api(&self, secret: &AgentCertificate) -> Api<DynamicObject> {
        Api::namespaced_with(self.context.client.clone(), &secret.key.namespace, &request_kind())
    }
}

fn request_kind() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "CertificateRequest"))
}

fn request_object(
    secret: &AgentCertificate,
    csr: &CertificateRequest,
    issuer: &IssuerReference,
    duration: Duration,
) -> DynamicObject {
    let mut object = DynamicObject::new(&secret.request_name(issuer), &request_kind());
    object.labels_mut().insert(AGENT_LABEL.into(), secret.agent.to_string());
    // Kubernetes deletes the object together with its Secret.
    let [api_version, kind, name, uid] = ["v1", "Secret", &secret.key.name, &secret.object_uid].map(String::from);
    object.owner_references_mut().push(OwnerReference { api_version, kind, name, uid, ..OwnerReference::default() });
    object.data(json!({"spec": {
        "request": STANDARD.encode(csr.pem()),
        "issuerRef": issuer,
        "duration": format!("{}s", duration.as_secs()),
        "isCA": false,
        "usages": ["digital signature", "client auth"],
    }}))
}

/// Reads the status of a `CertificateRequest`.
fn read_response(found: &DynamicObject, key: KeyId, name: &AgentName, now: Timestamp) -> IssuerResponse {
    let status = &found.data["status"];
    let conditions = status["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let condition = |kind: &str| conditions.iter().find(|condition| condition["type"] == kind);
    let message = |condition: &Value| condition["message"].as_str().unwrap_or_default().to_owned();
    for (kind, outcome) in [("Denied", "was denied"), ("InvalidRequest", "is invalid")] {
        if let Some(refused) = condition(kind).filter(|condition| condition["status"] == "True") {
            return IssuerResponse::Refused(format!("the CertificateRequest {outcome}: {}", message(refused)));
        }
    }
    let Some(ready) = condition("Ready") else { return IssuerResponse::Pending(None) };
    let why = message(ready);
    if ready["status"] == "True" {
        return read_certificate(status, key, name, now);
    }
    if ready["reason"] == "Failed" {
        return IssuerResponse::Refused(format!("the CertificateRequest has failed: {why}"));
    }
    // The message does not contain the name of the object, so it is the same for all requests that wait for a missing
    // issuer.
    let created_at = found.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    let is_late = !why.is_empty() && saturating_add(created_at, SIGNING_TIMEOUT) <= now;
    let is_reported = is_late || USER_MUST_ACT.iter().any(|text| why.starts_with(text));
    IssuerResponse::Pending(is_reported.then(|| format!("cert-manager has not signed the certificate yet: {why}")))
}

fn read_certificate(status: &Value, key: KeyId, name: &AgentName, now: Timestamp) -> IssuerResponse {
    let bytes = |value: &Value| STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
    match accept(&bytes(&status["certificate"]), &bytes(&status["ca"]), key, name, now) {
        Ok(issued) => IssuerResponse::Issued(Box::new(issued)),
        Err(CertificateRejection::NotYetValid) => IssuerResponse::Pending(None),
        Err(error) => IssuerResponse::Refused(format!("the issuer returned an unusable certificate: {error}")),
    }
}

/// Returns the message for users if cert-manager could not be asked.
fn request_failure_message(error: &RequestError) -> String {
    let failure = format!("cannot request a certificate from cert-manager: {error}");
    if let RequestError::Refused(_) = error {
        format!("{failure}; if the operator lacks the permission, set the chart value rbac.certManager=true")
    } else {
        failure
    }
}

/// Maximum difference between the clocks of two machines in a cluster.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

/// Why an answer is rejected.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
enum CertificateRejection {
    #[error("it contains no certificate in PEM")]
    NoCertificate,
    #[error("the certificate is for another key")]
    AnotherKey,
    #[error("the certificate is a CA certificate")]
    Authority,
    #[error("the certificate is not valid now")]
    NotValid,
    /// The clock of the issuer is ahead of the operator's clock.
    #[error("the certificate is not valid yet")]
    NotYetValid,
    #[error("the certificate contains more than was requested: {0}")]
    CsrPolicyViolation(#[from] CsrPolicyViolation),
}

/// Accepts the certificate of an external issuer if it is for the requested key and name. If the issuer returns no
/// separate CA, takes it from the end of the chain.
fn accept(
    chain: &[u8],
    ca: &[u8],
    key: KeyId,
    name: &AgentName,
    now: Timestamp,
) -> Result<Issued, CertificateRejection> {
    let certificates = read_certificates(chain).map_err(|_| CertificateRejection::NoCertificate)?;
    let fields = CertificateFields::read(&certificates[0]).map_err(|_| CertificateRejection::NoCertificate)?;
    if fields.key != key {
        return Err(CertificateRejection::AnotherKey);
    }
    if fields.role == CertificateRole::Authority {
        return Err(CertificateRejection::Authority);
    }
    if !fields.is_valid_at(now) {
        let is_early = now < fields.not_before && fields.not_before <= saturating_add(now, MAX_CLOCK_DIFFERENCE);
        return Err(if is_early { CertificateRejection::NotYetValid } else { CertificateRejection::NotValid });
    }
    let (_, parsed) = X509Certificate::from_der(&certificates[0]).map_err(|_| CertificateRejection::NoCertificate)?;
    check_certificate(&parsed, name)?;
    Ok(Issued {
        chain: write_certificates(&certificates),
        ca: read_certificates(ca).map_or_else(|_| write_certificates(&certificates[1..]), |ca| write_certificates(&ca)),
        serial: fields.serial,
        not_after: fields.not_after,
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::certificates::tests::{at, authority, issue, name};

    #[test]
    fn forbidden_issuer_request_error_names_the_missing_rbac_role() {
        for (error, expected) in
            [(RequestError::Refused("403 Forbidden".into()), true), (RequestError::NoAnswer, false)]
        {
            let message = request_failure_message(&error);
            assert_eq!(message.contains("rbac.certManager=true"), expected, "{message}");
        }
    }

    #[test]
    fn users_see_a_pending_request_only_if_they_must_act_or_after_ten_minutes() {
        for (message, seconds, is_reported) in [
            (r#"Referenced "Issuer" not found: issuer "corp" not found"#, 0, true),
            ("Referenced issuer does not have a Ready status condition", 0, true),
            ("Venafi certificate still in a pending state, the request will be retried", 599, false),
            ("Venafi certificate still in a pending state, the request will be retried", 600, true),
            ("", 600, false),
        ] {
            let mut found = DynamicObject::new("request", &request_kind());
            found.metadata.creation_timestamp = Some(Time(at(0)));
            let ready = json!({"type": "Ready", "status": "False", "reason": "Pending", "message": message});
            found.data = json!({"status": {"conditions": [ready]}});
            let reported = is_reported.then(|| format!("cert-manager has not signed the certificate yet: {message}"));
            let response = read_response(&found, KeyId::from_spki(b"key"), &name(1), at(seconds));
            assert_eq!(response, IssuerResponse::Pending(reported), "{message} after {seconds} s");
        }
    }

    #[test]
    fn accepts_only_valid_certificates_for_the_requested_key_and_name() {
        let authority = authority();
        let issued = issue(&authority, 0).unwrap();
        let leaf = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
        let key = CertificateFields::read(&leaf).unwrap().key;
        let own = authority.fields().key;
        for (case, chain, key, seconds, expected) in [
            ("nothing", "", key, 0, Some(CertificateRejection::NoCertificate)),
            ("garbage", "canary", key, 0, Some(CertificateRejection::NoCertificate)),
            ("another key", &issued.chain, own, 0, Some(CertificateRejection::AnotherKey)),
            ("a CA", &authority.chain(), own, 0, Some(CertificateRejection::Authority)),
            ("expired", &issued.chain, key, 604_800, Some(CertificateRejection::NotValid)),
            // The certificate is backdated by 300 s.
            ("of a clock that is ahead", &issued.chain, key, -302, Some(CertificateRejection::NotYetValid)),
            ("of another day", &issued.chain, key, -86_400, Some(CertificateRejection::NotValid)),
            ("good", &issued.chain, key, 0, None),
        ] {
            let found = accept(chain.as_bytes(), issued.ca.as_bytes(), key, &name(1), at(seconds));
            assert_eq!(found.err(), expected, "{case}");
        }
        let (chain, ca) = (issued.chain.as_bytes(), issued.ca.as_bytes());
        let rejection = accept(chain, ca, key, &name(2), at(0)).unwrap_err();
        assert_eq!(accept(chain, ca, key, &name(1), at(0)).unwrap(), issued);
        assert_eq!(accept(&[chain, ca].concat(), b"", key, &name(1), at(0)).unwrap().ca, issued.ca);
        assert_eq!(rejection, CertificateRejection::CsrPolicyViolation(CsrPolicyViolation::Subject), "foreign name");
    }
}
