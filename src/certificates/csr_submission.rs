//! Submits the CSR of an agent from a replica to the leader, by creating the Secret in which the leader answers.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use opamp::memory::OverBudget;
use opamp_operator_api::ObjectKey;

use super::{
    certificate_cache::CertificateCache,
    certificate_secret::{AgentCertificate, CertificateHolder, CertificateSecretError},
    csr::CertificateRequest,
    issuance_policy::Validity,
    post_parameters,
    trust_store::{TrustSnapshot, TrustStore},
    unless_outdated,
    x509::saturating_add,
};
use crate::kubernetes::{ApiRequests, RateLimits, RequestError};

/// How long a refused request is not submitted again, because an agent can repeat it as fast as it can send. The time
/// doubles with each refusal, because each attempt creates another object for an external issuer.
const MIN_REFUSAL_PERIOD: Duration = Duration::from_secs(60);
/// The longest of these times.
const MAX_REFUSAL_PERIOD: Duration = Duration::from_secs(3_600);
/// Maximum number of keys per agent within [`KEY_LIMIT_PERIOD`]. A well-behaved agent generates another key only when
/// it restarts.
const MAX_KEYS_PER_AGENT: usize = 4;
const KEY_LIMIT_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of attempts if another client changes the Secret between reading and writing.
const MAX_ATTEMPTS: usize = 3;

/// The result of submitting a request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateRequestSubmission {
    /// The leader will answer. The certificate cache will contain the answer.
    Pending,
    /// The request was answered before, and the certificate is not due for renewal.
    Issued(Arc<AgentCertificate>),
    /// The request was refused recently.
    Refused(String),
}

/// Why a request was not submitted. No variant contains data from the request.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SubmitRequestError {
    /// The certificates and requests of the namespace need too much memory.
    #[error("the namespace has too many certificate requests: {0}")]
    OverBudget(OverBudget),
    /// The API server failed, or could not be reached.
    #[error("the certificate request could not be stored: {0}")]
    Write(#[source] RequestError),
    /// The API server rejects the request and would reject it again. Contains the status code and reason.
    #[error("the certificate request could not be stored: the API server rejected it ({0})")]
    Refused(String),
    /// The agent generates one key after another.
    #[error("the agent has requested certificates for {MAX_KEYS_PER_AGENT} keys within a minute; it must wait")]
    TooManyKeys,
    /// Other clients keep changing the Secret.
    #[error("the certificate request could not be stored: other clients keep changing its Secret")]
    Conflict,
    /// A Secret with this name exists, but it is not a valid certificate Secret.
    #[error(
        "the certificate request could not be stored: Secret {key} already exists and is invalid: {error}; delete it"
    )]
    InvalidSecret {
        /// The Secret.
        key: ObjectKey,
        /// Why the Secret is invalid.
        #[source]
        error: CertificateSecretError,
    },
}

impl From<RequestError> for SubmitRequestError {
    fn from(error: RequestError) -> Self {
        if let RequestError::Refused(reason) = error { Self::Refused(reason) } else { Self::Write(error) }
    }
}

/// Returns the answer to another request from the same agent for the same key, or `None` if the leader must decide
/// again. A mere repetition changes nothing. The agent gets a new certificate if its certificate is due for renewal, is
/// not trusted any more, or belongs to a fleet that the agent has left (CSR-08).
fn answer_repeated(
    known: &Arc<AgentCertificate>,
    holder: &CertificateHolder,
    trust: &TrustSnapshot,
    validity: Validity,
    now: Timestamp,
) -> Option<CertificateRequestSubmission> {
    if known.fleet != holder.fleet {
        return None;
    }
    if let Some(refused) = &known.refusal {
        let period = opamp::time::retry_delay(MIN_REFUSAL_PERIOD, known.attempt, MAX_REFUSAL_PERIOD);
        let is_recent = now < saturating_add(refused.refused_at, period);
        return is_recent.then(|| CertificateRequestSubmission::Refused(refused.reason.clone()));
    }
    if known.needs_answer() {
        return Some(CertificateRequestSubmission::Pending);
    }
    let bundle = known.valid_certificate(|issuer| trust.trusts(issuer), now)?;
    let is_fresh = now < validity.renewal_time(&known.agent, bundle);
    is_fresh.then(|| CertificateRequestSubmission::Issued(Arc::clone(known)))
}

/// Submits requests. Clones share one rate limit.
#[derive(Clone)]
pub struct CertificateRequestSubmitter {
    client: Client,
    certificates: CertificateCache,
    trust: TrustStore,
    requests: ApiRequests,
}

impl CertificateRequestSubmitter {
    /// Submits requests through `client`, which must not retry on its own. Submits 20 requests per second. Requests
    /// above the limit wait.
    pub fn new(client: Client, certificates: CertificateCache, trust: TrustStore) -> Self {
        Self { client, certificates, trust, requests: ApiRequests::new(RateLimits { per_second: 20, burst: 40 }) }
    }

    /// Submits a valid request. The caller has checked that the agent can have a certificate of this fleet. The leader
    /// checks this again.
    pub async fn submit(
        &self,
        holder: &CertificateHolder,
        request: &CertificateRequest,
        validity: Validity,
        now: Timestamp,
    ) -> Result<CertificateRequestSubmission, SubmitRequestError> {
        let secret = holder.request_secret(request);
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &holder.namespace);
        let key = ObjectKey::of(&secret);
        self.check_key_limit(holder, &key, now)?;
        // Try the cached Secret first, so that a renewal takes a single write. The resourceVersion in the patch proves
        // that the cached Secret is current.
        let mut known = self.certificates.get(&key);
        if known.is_none() && !self.certificates.has_room(&holder.namespace) {
            return Err(SubmitRequestError::OverBudget(OverBudget));
        }
        for _ in 0..MAX_ATTEMPTS {
            let written = if let Some(known) = &known {
                if let Some(answer) = answer_repeated(known, holder, &self.trust.snapshot(), validity, now) {
                    return Ok(answer);
                }
                let patch = Patch::Merge(known.renewal_patch(&holder.fleet, request.pem()));
                self.requests.write(secrets.patch(&key.name, &PatchParams::default(), &patch)).await
            } else {
                self.requests.write(secrets.create(&post_parameters(), &secret)).await
            };
            if let Some(written) = unless_outdated(written)? {
                self.certificates.apply_response(written);
                return Ok(CertificateRequestSubmission::Pending);
            }
            let found = self.requests.send(secrets.get_opt(&key.name)).await?;
            let read = found.as_ref().map(AgentCertificate::read).transpose();
            known = read.map_err(|error| SubmitRequestError::InvalidSecret { key: key.clone(), error })?.map(Arc::new);
        }
        Err(SubmitRequestError::Conflict)
    }

    /// Rejects an agent that generates one key after another. It would fill the API server and delay the requests of
    /// others.
    fn check_key_limit(
        &self,
        holder: &CertificateHolder,
        key: &ObjectKey,
        now: Timestamp,
    ) -> Result<(), SubmitRequestError> {
        let known = self.certificates.of_agent_in(&holder.namespace, &holder.agent);
        let recent = known.iter().filter(|secret| now < saturating_add(secret.created_at, KEY_LIMIT_PERIOD)).count();
        let is_permitted = recent < MAX_KEYS_PER_AGENT || known.iter().any(|secret| secret.key == *key);
        if is_permitted { Ok(()) } else { Err(SubmitRequestError::TooManyKeys) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{
        ca::CertificateAuthority,
        certificate_secret::Signer,
        config_maps::TrustedAuthorities,
        tests::{
            at, authority,
            certificate_secret::{holder, patched, request},
            name,
        },
    };

    fn trusting(authority: &CertificateAuthority) -> TrustSnapshot {
        let bundle = vec![authority.certificate().clone()];
        let issuers = [authority.fields().key].into();
        let published = TrustedAuthorities { cluster: "c".into(), bundle, issuers };
        TrustSnapshot::default().with_config_map(&published.to_config_map("opamp-system")).unwrap()
    }

    #[test]
    fn repeated_csr_requests_a_new_certificate_only_if_necessary() {
        const DAY: i64 = 86_400;
        let (own, other, request) = (authority(), authority(), request(1));
        let read = |secret: &Secret| Arc::new(AgentCertificate::read(secret).unwrap());
        let asked = holder(1).request_secret(&request);
        let lifetime = Validity::default().duration;
        let issued = own.issue_agent(&name(1), request.key(), lifetime, at(0)).unwrap();
        let granted = patched(&asked, &read(&asked).issue_patch(&issued, Signer::Operator));
        let refused = patched(&asked, &read(&asked).refusal_patch("no", at(0)));
        let refused_again = patched(
            &patched(&refused, &read(&refused).renewal_patch("edge", request.pem())),
            &read(&asked).refusal_patch("no", at(60)),
        );
        let renewing = patched(&granted, &read(&granted).renewal_patch("edge", request.pem()));
        let moved = CertificateHolder { fleet: "other".into(), ..holder(1) };
        let waits = || Some(CertificateRequestSubmission::Pending);
        let refusal = || Some(CertificateRequestSubmission::Refused("no".into()));
        for (case, secret, holder, trusted, seconds, expected) in [
            ("not answered yet", &asked, holder(1), &own, 0, waits()),
            ("answered", &granted, holder(1), &own, DAY, Some(CertificateRequestSubmission::Issued(read(&granted)))),
            ("due for renewal", &granted, holder(1), &own, 6 * DAY, None),
            ("asked before", &renewing, holder(1), &own, 6 * DAY, waits()),
            ("of an untrusted CA", &granted, holder(1), &other, DAY, None),
            ("refused just now", &refused, holder(1), &own, 59, refusal()),
            ("refused before", &refused, holder(1), &own, 60, None),
            ("refused twice", &refused_again, holder(1), &own, 179, refusal()),
            ("refused twice before", &refused_again, holder(1), &own, 180, None),
            ("of a previous fleet", &granted, moved.clone(), &own, DAY, None),
            ("refused for a previous fleet", &refused, moved, &own, 1, None),
        ] {
            let found = answer_repeated(&read(secret), &holder, &trusting(trusted), Validity::default(), at(seconds));
            assert_eq!(found, expected, "{case}");
        }
        let renewal = read(&granted).renewal_patch("edge", request.pem());
        assert_eq!(renewal["metadata"]["annotations"]["opamp.dev/renew"], issued.serial.to_string());
    }
}
