//! Receives and answers certificate requests in tests.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use jiff::{Timestamp, ToSpan as _};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{ResourceExt as _, runtime::watcher::Event};
use opamp::InstanceUid;
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};

use super::harness::Replica;
use crate::{
    bridge::{SubmitCertificateRequest, submission_queue::CertificateSubmission},
    certificates::{
        agent_name::AgentName,
        ca::{CertificateAuthority, Issued},
        certificate_cache::CertificateCache,
        certificate_secret::CertificateHolder,
        config_maps::TrustedAuthorities,
        csr::CertificateRequest,
        csr_submission::{CertificateRequestSubmission, SubmitRequestError},
        key::PrivateKey,
        trust_store::TrustStore,
    },
};

/// Accepts requests and adds their Secrets to the certificate cache, like the real implementation.
pub(super) struct FakeSubmitter {
    certificates: CertificateCache,
    pub(super) trust: TrustStore,
    asked: Mutex<Vec<CertificateSubmission>>,
    faults: Mutex<Vec<SubmitRequestError>>,
}

impl FakeSubmitter {
    pub(super) fn of(certificates: &CertificateCache) -> Self {
        Self {
            certificates: certificates.clone(),
            trust: TrustStore::new(),
            asked: Mutex::default(),
            faults: Mutex::default(),
        }
    }

    /// Lets the next requests fail with these errors, starting with the last one.
    pub(super) fn fail(&self, faults: Vec<SubmitRequestError>) {
        *self.faults.lock() = faults;
    }

    /// Returns the number of accepted requests.
    pub(super) fn taken(&self) -> usize {
        self.asked.lock().len()
    }

    /// Returns the last accepted request.
    pub(super) fn last(&self) -> CertificateSubmission {
        self.asked.lock().last().expect("a request").clone()
    }
}

impl SubmitCertificateRequest for FakeSubmitter {
    fn submit<'a>(
        &'a self,
        application: &'a CertificateSubmission,
        _now: Timestamp,
    ) -> BoxFuture<'a, Result<CertificateRequestSubmission, SubmitRequestError>> {
        async move {
            if let Some(fault) = self.faults.lock().pop() {
                return Err(fault);
            }
            self.asked.lock().push(application.clone());
            self.certificates.apply_event(&None, Event::Apply(application.holder.request_secret(&application.request)));
            Ok(CertificateRequestSubmission::Pending)
        }
        .boxed()
    }
}

/// The leader's CA. A replica trusts it after [`Self::trusted_by`].
pub(super) struct Leader(CertificateAuthority);

impl Leader {
    pub(super) fn new() -> Self {
        Self(CertificateAuthority::generate("c", Timestamp::now() - 9.hours()).expect("a CA").0)
    }

    /// Publishes the CA to this replica.
    pub(super) fn trusted_by(&self, replica: &Replica) {
        Self::publish(&[self], replica);
    }

    /// Publishes these CAs to this replica, as during a rotation.
    pub(super) fn publish(leaders: &[&Self], replica: &Replica) {
        let bundle = leaders.iter().map(|leader| leader.0.certificate().clone()).collect();
        let issuers = leaders.iter().map(|leader| leader.0.fields().key).collect();
        let published = TrustedAuthorities { cluster: "c".into(), bundle, issuers };
        replica.requests.trust.apply(&published.to_config_map("opamp-system"));
    }

    /// Sets the certificate of this replica's server to one for this host.
    pub(super) fn certifies(&self, replica: &Replica, host: &str) {
        let name = host.to_owned();
        let (issued, key) = self.0.issue_server(&[name], Timestamp::now()).expect("a certificate");
        let (chain, key) = (issued.chain.as_bytes(), key.expose().as_bytes());
        replica.listener.replace(chain, key, Some(issued.ca), Timestamp::now()).expect("a good certificate");
    }

    fn issue(&self, holder: &CertificateHolder, request: &CertificateRequest, from: Timestamp, hours: u64) -> Issued {
        let name = AgentName {
            cluster: "c".into(),
            namespace: holder.namespace.clone(),
            fleet: holder.fleet.clone(),
            uid: holder.agent,
        };
        let lifetime = Duration::from_secs(hours * 3_600);
        self.0.issue_agent(&name, request.key(), lifetime, from).expect("a certificate")
    }

    /// Returns the Secret with the certificate for a request.
    pub(super) fn answer(&self, holder: &CertificateHolder, request: &CertificateRequest) -> Secret {
        self.answer_from(holder, request, Timestamp::now(), 168)
    }

    /// Does the same with a certificate that is valid from this time for this number of hours.
    pub(super) fn answer_from(
        &self,
        holder: &CertificateHolder,
        request: &CertificateRequest,
        from: Timestamp,
        hours: u64,
    ) -> Secret {
        let issued = self.issue(holder, request, from, hours);
        let mut secret = holder.request_secret(request);
        let data = secret.data.as_mut().expect("a request");
        data.insert("tls.crt".into(), ByteString(issued.chain.into_bytes()));
        data.insert("ca.crt".into(), ByteString(issued.ca.into_bytes()));
        secret
    }

    /// Returns the Secret with a refusal.
    pub(super) fn refuse(holder: &CertificateHolder, request: &CertificateRequest, why: &str) -> Secret {
        let mut secret = holder.request_secret(request);
        let at = Timestamp::now().to_string();
        secret.annotations_mut().insert("opamp.dev/refused".into(), why.into());
        secret.annotations_mut().insert("opamp.dev/refused-at".into(), at);
        secret
    }

    /// Returns the Secret with a key and a certificate that the leader created, and the key.
    pub(super) fn make(&self, holder: &CertificateHolder) -> (Secret, String) {
        let pair = KeyPair::generate().expect("a key");
        let request = CertificateRequest::check(csr(&pair, None).as_bytes(), holder.agent, |_| false).expect("good");
        let key = PrivateKey::from_pem(pair.serialize_pem());
        (
            holder.issued_secret(&key, &request.key().id(), &self.issue(holder, &request, Timestamp::now(), 168)),
            pair.serialize_pem(),
        )
    }
}

/// Returns a CSR like those of agents. It contains the instance UID, if there is one.
pub(super) fn csr(pair: &KeyPair, uid: Option<InstanceUid>) -> String {
    let mut parameters = CertificateParams::default();
    if let Some(uid) = uid {
        parameters.distinguished_name.push(rcgen::DnType::CommonName, uid.to_string());
    }
    parameters.serialize_request(pair).expect("a request").pem().expect("PEM")
}

/// Returns the agent as a member of the fleet `edge` in `telemetry`.
pub(super) fn holder(agent: InstanceUid) -> CertificateHolder {
    CertificateHolder { agent, namespace: "telemetry".into(), fleet: "edge".into() }
}

impl Replica {
    /// Adds a Secret to the certificate cache, like the watch.
    pub(super) fn show_secret(&self, mut secret: Secret) {
        static VERSIONS: AtomicU64 = AtomicU64::new(1);
        secret.metadata.resource_version = Some(VERSIONS.fetch_add(1, Ordering::Relaxed).to_string());
        self.certificates.apply_event(&None, Event::Apply(secret));
    }
}
