//! Tests the certificate controller against an API server in memory, and kills it at each of its writes.

use std::{sync::Arc, time::Duration};

use fake_api_server::{ApiServer, Reaction, Request, Rule, Verb};
use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::ObjectKey;
use serde_json::json;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    super::reconcile::{run_since, wait_for_caches},
    Eligibility, Member, Resources, agent_key, api_server,
    certificate_secret::{holder, request},
    member, resources_of, uid,
};
use crate::{
    certificates::{
        certificate_cache::CertificateCache,
        certificate_secret::{AgentCertificate, CertificateHolder, IssuedCertificateBundle, KeyOrigin},
        csr_submission::{CertificateRequestSubmission, CertificateRequestSubmitter, SubmitRequestError},
        issuance_policy::Validity,
        trust_store::TrustStore,
    },
    controllers::{
        certificate_authority,
        certificate_context::{CertificateContext, IssuerFaults},
    },
    kubernetes::Scope,
};

pub(super) struct Bench {
    server: ApiServer,
    pub(super) certificates: CertificateCache,
    pub(super) trust: TrustStore,
    context: Arc<CertificateContext>,
    pub(super) faults: watch::Receiver<IssuerFaults>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Bench {
    /// Starts a replica that is the leader.
    pub(super) fn start(server: &ApiServer, resources: &Resources) -> Self {
        Self::with_trust(server, resources, TrustStore::new())
    }

    /// Starts a replica that has filled its trust store before it became the leader.
    fn with_trust(server: &ApiServer, resources: &Resources, trust: TrustStore) -> Self {
        let context =
            Arc::new(CertificateContext { trust: trust.clone(), ..CertificateContext::empty(server.client()) });
        let (certificates, faults, leader) =
            (context.certificates.clone(), context.faults.subscribe(), Arc::clone(&context));
        let tasks = vec![
            tokio::spawn(context.agents.clone().run(server.client().into(), Scope::All)),
            tokio::spawn(certificates.clone().run(server.client().into(), Scope::All)),
            tokio::spawn(trust.clone().run(server.client().into(), "opamp-system".into())),
            tokio::spawn(async move {
                let issue = async {
                    wait_for_caches(&leader).await;
                    // As an old leader, which has already waited for the CSRs that a crash may have lost.
                    run_since(&leader, Timestamp::UNIX_EPOCH).await;
                };
                tokio::join!(certificate_authority::run(&leader), issue);
            }),
        ];
        let bench = Self { server: server.clone(), certificates, trust, context, faults, tasks };
        bench.set(resources);
        bench
    }

    pub(super) async fn until(&self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let waited = timeout(Duration::from_secs(120), async {
            while !is_so(self) {
                sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(waited.await.is_ok(), "{what}: {:?}", writes(&self.server));
    }

    pub(super) fn offered(&self, number: u8) -> Option<(Arc<AgentCertificate>, Arc<IssuedCertificateBundle>)> {
        let trust = self.trust.snapshot();
        crate::certificates::certificate_cache::certificate_to_offer(
            &self.certificates.of_agent(&uid(number)),
            "telemetry",
            "edge",
            &trust,
            Timestamp::now(),
        )
    }

    /// Writes these Agents, and replaces the fleets.
    pub(super) fn set(&self, resources: &Resources) {
        resources.members.iter().for_each(|(key, member)| self.server.put("agents", member.object(&key.namespace)));
        self.context.fleet_cache.publish(resources.fleets.clone());
    }

    pub(super) fn issued(&self, agent: &InstanceUid) -> usize {
        self.certificates.of_agent(agent).iter().filter(|it| it.issued.is_some()).count()
    }
}

/// Returns the writes in the server's log, each as method and path.
fn writes(server: &ApiServer) -> Vec<String> {
    let writes = server.requests().into_iter().filter(Request::is_write);
    writes.map(|write| format!("{} {}", write.method, write.path)).collect()
}

/// The write at which the controller dies, counted from 1.
#[derive(Clone, Copy, Debug)]
enum Crash {
    /// The server does not receive the write.
    Before(usize),
    /// The server applies the write, but the controller receives no answer.
    After(usize),
}

impl Crash {
    /// Cuts off that write and all later ones.
    fn inject(self, server: &ApiServer) -> Rule {
        let (first_lost, reaction) = match self {
            Self::Before(number) => (number, Reaction::LoseRequest),
            Self::After(number) => (number, Reaction::LoseResponse),
        };
        let mut writes = 0;
        server.intercept(move |request| {
            writes += usize::from(request.is_write());
            (request.is_write() && writes >= first_lost).then(|| reaction.clone())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn first_start_creates_all_ca_objects_and_second_start_writes_nothing() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([]));
    bench.until("all objects exist", |bench| bench.trust.snapshot().revocations().is_some()).await;
    assert_eq!(
        writes(&server),
        [
            "POST /api/v1/namespaces/opamp-system/secrets",
            "POST /api/v1/namespaces/opamp-system/configmaps",
            "POST /api/v1/namespaces/opamp-system/secrets",
            "POST /api/v1/namespaces/opamp-system/configmaps",
        ]
    );
    drop(bench);
    server.take_requests();
    let _bench = Bench::start(&server, &resources_of([]));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(writes(&server), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn submitted_csr_gets_a_trusted_certificate() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Agent)]));
    let requests = CertificateRequestSubmitter::new(server.client(), bench.certificates.clone(), bench.trust.clone());
    let (holder, request) = (holder(1), request(1));
    let asked = requests.submit(&holder, &request, Validity::default(), Timestamp::now());
    assert_eq!(asked.await, Ok(CertificateRequestSubmission::Pending));
    bench.until("it is answered", |bench| bench.issued(&uid(1)) == 1).await;
    bench.until("the CA is known", |bench| bench.trust.snapshot().cluster().is_some()).await;
    let (found, granted) = bench.offered(1).unwrap();
    assert!(found.private_key.is_none());
    let certificate = crate::certificates::pem::read_certificates(granted.chain.as_bytes()).unwrap().remove(0);
    let known = bench.trust.snapshot().identify(&certificate, Timestamp::now()).unwrap();
    assert_eq!(known.identity.issued_to(), Some(uid(1)));
    assert_eq!(bench.certificates.find_holder(&certificate).unwrap().0, found);
    let again = requests.submit(&holder, &request, Validity::default(), Timestamp::now());
    assert_eq!(again.await, Ok(CertificateRequestSubmission::Issued(found)), "the same again changes nothing");
}

#[tokio::test(start_paused = true)]
async fn key_limit_per_agent_ignores_secrets_in_other_namespaces() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([]));
    for _ in 0..4 {
        let elsewhere = CertificateHolder { namespace: "bank".into(), ..holder(1) };
        server.put("secrets", elsewhere.request_secret(&request(1)));
    }
    bench.until("they are known", |bench| bench.certificates.of_agent(&uid(1)).len() == 4).await;
    let requests = CertificateRequestSubmitter::new(server.client(), bench.certificates.clone(), bench.trust.clone());
    for number in 0..=4 {
        let (holder, request) = (holder(1), request(1));
        let asked = requests.submit(&holder, &request, Validity::default(), Timestamp::now()).await;
        assert_eq!(
            asked,
            if number < 4 { Ok(CertificateRequestSubmission::Pending) } else { Err(SubmitRequestError::TooManyKeys) },
            "{number}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_csr_write_is_reported_with_only_the_http_status() {
    let server = api_server();
    server.whenever(|request| request.resource == "secrets", Reaction::fail(403));
    let requests =
        CertificateRequestSubmitter::new(server.client(), CertificateCache::new(&Scope::All), TrustStore::new());
    let refused = requests.submit(&holder(1), &request(1), Validity::default(), Timestamp::now()).await.unwrap_err();
    let reported = "the certificate request could not be stored: the API server rejected it (403 Forbidden)";
    assert_eq!((&refused, &*refused.to_string()), (&SubmitRequestError::Refused("403 Forbidden".into()), reported));
}

#[tokio::test(start_paused = true)]
async fn revocation_is_published_within_1_second_and_restored_after_deletion() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    let held = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().clone();
    let start = Instant::now();
    bench.set(&resources_of([member(1, Eligibility::Revoked, KeyOrigin::Operator)]));
    let is_revoked = |bench: &Bench| bench.trust.snapshot().is_revoked(&held.issuer, &held.serial);
    bench.until("it is revoked", is_revoked).await;
    assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
    let finalizers =
        || server.get("agents", "telemetry", &uid(1).to_string()).unwrap()["metadata"]["finalizers"].clone();
    bench.until("its Secret is gone", |bench| bench.certificates.of_agent(&uid(1)).is_empty()).await;
    bench.until("the finalizer is removed", |_| finalizers().is_null()).await;
    let written = writes(&server);
    let methods: Vec<_> = written[5..].iter().filter_map(|write| write.split(' ').next()).collect();
    assert_eq!(methods, ["PATCH", "PUT", "DELETE", "PATCH"], "finalizer, list, Secret, finalizer");
    server.delete("configmaps", "opamp-system", "opamp-crl");
    bench
        .until("the list is back", |bench| bench.server.get("configmaps", "opamp-system", "opamp-crl").is_some())
        .await;
    assert!(is_revoked(&bench));
}

#[tokio::test(start_paused = true)]
async fn failed_finalizer_write_does_not_block_other_agents() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    let held = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().clone();
    server.whenever(|request| request.is_write() && request.resource == "agents", Reaction::fail(403));
    let members =
        [member(1, Eligibility::Revoked, KeyOrigin::Operator), member(2, Eligibility::Admitted, KeyOrigin::Operator)];
    bench.set(&resources_of(members));
    bench.until("it is revoked", |bench| bench.trust.snapshot().is_revoked(&held.issuer, &held.serial)).await;
    bench.until("another is served", |bench| bench.issued(&uid(2)) == 1).await;
}

/// Returns `count` agents in this namespace, each changed by `change`.
fn many_agents(namespace: &str, count: u16, change: impl Fn(&mut Member)) -> Vec<(ObjectKey, Member)> {
    let agents = (0..count).map(|number| {
        let agent = InstanceUid::from_wire(&[&[7; 14][..], &number.to_be_bytes()].concat()).unwrap();
        let (_, mut member) = member(1, Eligibility::Admitted, KeyOrigin::Operator);
        member.agent = agent;
        change(&mut member);
        (agent_key(namespace, &agent), member)
    });
    agents.collect()
}

#[tokio::test(start_paused = true)]
async fn large_fleet_does_not_delay_certificates_of_other_fleets() {
    let server = api_server();
    let mut resources = resources_of(many_agents("alpha", 1_000, |_| ()).into_iter().chain([member(
        1,
        Eligibility::Admitted,
        KeyOrigin::Operator,
    )]));
    resources.add_fleet("alpha", "edge");
    let bench = Bench::start(&server, &resources);
    bench.until("the last has its certificate", |bench| bench.issued(&uid(1)) == 1).await;
    let before = bench.certificates.all().len();
    assert!(before <= 41, "{before} before it");
}

#[tokio::test(start_paused = true)]
async fn revocation_does_not_wait_for_1000_pending_writes_at_scale() {
    let server = api_server();
    let denied = || {
        many_agents("telemetry", 1_000, |member| {
            (member.eligibility, member.key_origin) = (Eligibility::Denied, KeyOrigin::Agent);
        })
    };
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    for (_, member) in denied() {
        let secret = CertificateHolder { agent: member.agent, ..holder(1) }.request_secret(&request(1));
        server.put("secrets", secret);
    }
    bench.until("all have asked", |bench| bench.certificates.all().len() == 1_001).await;
    bench.set(&resources_of(denied().into_iter().chain([member(1, Eligibility::Admitted, KeyOrigin::Agent)])));
    sleep(Duration::from_secs(1)).await;
    let held = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().clone();
    let revoked = member(1, Eligibility::Revoked, KeyOrigin::Agent);
    bench.set(&resources_of(denied().into_iter().chain([revoked])));
    let start = Instant::now();
    bench.until("it is revoked", |bench| bench.trust.snapshot().is_revoked(&held.issuer, &held.serial)).await;
    assert!(start.elapsed() < Duration::from_secs(4), "{:?}", start.elapsed());
    let refused = |bench: &Bench| bench.certificates.all().iter().filter(|it| it.refusal.is_some()).count();
    bench.until("all are refused", |bench| refused(bench) == 1_000).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_ca_secret_is_reported_and_not_changed() {
    let server = api_server();
    drop(Bench::start(&server, &resources_of([])));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": {"namespace": "opamp-system", "name": "opamp-ca"}, "data": {"tls.crt": "Y2FuYXJ5", "tls.key": ""}});
    server.put("secrets", &secret);
    let bench = Bench::start(&server, &resources_of([]));
    let mut faults = bench.faults.clone();
    faults.changed().await.unwrap();
    let reported = faults.borrow().authority.clone().unwrap();
    assert!(reported.contains("Secret opamp-ca") && reported.contains("backup"), "{reported}");
    assert_eq!(server.get("secrets", "opamp-system", "opamp-ca").unwrap()["data"], secret["data"]);
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_of_the_ca_is_reported_and_retried_after_a_minute() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([]));
    bench.until("all objects exist", |bench| bench.trust.snapshot().revocations().is_some()).await;
    let creates_secret = |request: &Request| request.verb == Verb::Create && request.resource == "secrets";
    let forbidden = server.whenever(creates_secret, Reaction::fail(403));
    server.delete("secrets", "opamp-system", "opamp-ca");
    let fault = |bench: &Bench| bench.faults.borrow().authority.clone();
    bench.until("it is reported", |bench| fault(bench).is_some()).await;
    let expected = "cannot update opamp-ca: the API server rejected the request: 403 Forbidden";
    assert_eq!(fault(&bench).as_deref(), Some(expected));
    let before = writes(&server).len();
    sleep(Duration::from_secs(59)).await;
    // Events of the watches cause further reconciles.
    assert!(writes(&server).len() < before + 5, "not every second");
    forbidden.remove();
    bench.until("it is written", |bench| fault(bench).is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn next_leader_recovers_after_a_crash_at_any_certificate_write_at_scale() {
    let members = || {
        let denied = member(4, Eligibility::Denied, KeyOrigin::Agent);
        let own = member(1, Eligibility::Admitted, KeyOrigin::Agent);
        let operators = [2, 3].map(|number| member(number, Eligibility::Admitted, KeyOrigin::Operator));
        resources_of(operators.into_iter().chain([own, denied]))
    };
    for number in 1..=9 {
        for crash in [Crash::Before(number), Crash::After(number)] {
            let server = api_server();
            let name = |number: u8| {
                let secret = serde_json::to_value(holder(number).request_secret(&request(number))).unwrap();
                server.put("secrets", &secret);
                secret["metadata"]["name"].as_str().unwrap().to_owned()
            };
            let (asked, refused) = (name(1), name(4));
            let outage = crash.inject(&server);
            let killed = Bench::start(&server, &members());
            sleep(Duration::from_secs(3)).await;
            drop(killed);
            outage.remove();
            let bench = Bench::start(&server, &members());
            bench
                .until("all are issued", |bench| {
                    let granted = [1, 2, 3].iter().all(|number| bench.issued(&uid(*number)) == 1);
                    granted && bench.certificates.of_agent(&uid(4)).iter().all(|it| it.refusal.is_some())
                })
                .await;
            // Longer than every retry, and shorter than the time until the first renewal.
            sleep(Duration::from_secs(100)).await;
            assert_eq!(server.list("secrets").len(), 6, "{crash:?}: CA, server, four of agents");
            let with_agent_key = ObjectKey::new("telemetry", &asked);
            assert!(bench.certificates.get(&with_agent_key).is_some_and(|it| it.issued.is_some()), "{crash:?}");
            assert!(bench.certificates.get(&ObjectKey::new("telemetry", &refused)).is_some(), "{crash:?}");
            let trust = bench.trust.snapshot();
            for certificate in bench.certificates.all().iter().filter_map(|it| it.issued.clone()) {
                assert!(trust.trusts(&certificate.certificate.issuer), "{crash:?}: one CA in the end");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn running_controller_keeps_the_ca_trusted_after_its_objects_are_deleted() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    let previous = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().issuer;
    for resource in ["configmaps", "secrets"] {
        server.delete(resource, "opamp-system", "opamp-ca");
    }
    let signs = |bench: &Bench| bench.trust.snapshot().revocations().map(|list| list.signed_by);
    bench.until("a new CA signs", |bench| signs(bench).is_some_and(|signer| signer != previous)).await;
    sleep(Duration::from_secs(5)).await;
    assert!(bench.trust.snapshot().trusts(&previous), "agents with certificates of the previous CA stay admitted");
    assert!(signs(&bench).is_some_and(|signer| bench.trust.snapshot().trusts(&signer)));
}

#[tokio::test(start_paused = true)]
async fn next_leader_restores_deleted_revocations_and_trust_in_the_previous_ca() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    let held = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().clone();
    bench.set(&resources_of([member(1, Eligibility::Revoked, KeyOrigin::Operator)]));
    let is_revoked = |trust: &TrustStore| trust.snapshot().is_revoked(&held.issuer, &held.serial);
    bench.until("it is revoked", |bench| is_revoked(&bench.trust)).await;
    bench.until("its Secret is gone", |bench| bench.certificates.of_agent(&uid(1)).is_empty()).await;
    let trust = bench.trust.clone();
    drop(bench);
    for (resource, name) in [("configmaps", "opamp-crl"), ("configmaps", "opamp-ca"), ("secrets", "opamp-ca")] {
        server.delete(resource, "opamp-system", name);
    }
    server.delete("agents", "telemetry", &uid(1).to_string());
    let bench = Bench::with_trust(&server, &resources_of([]), trust);
    let is_there = |_: &Bench| server.get("configmaps", "opamp-system", "opamp-crl").is_some();
    bench.until("the list is back", is_there).await;
    sleep(Duration::from_secs(5)).await;
    assert!(is_revoked(&bench.trust));
    assert!(bench.trust.snapshot().trusts(&held.issuer), "the previous CA is trusted beside its successor");
}

#[tokio::test(start_paused = true)]
async fn interrupted_ca_rotation_creates_one_new_ca_and_trusts_both() {
    let members = || resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]);
    let cases = (1..=4).flat_map(|number| [Crash::Before(number), Crash::After(number)]);
    for crash in cases {
        let server = api_server();
        let bench = Bench::start(&server, &members());
        bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
        let previous = bench.certificates.of_agent(&uid(1))[0].certificates().next().unwrap().issuer;
        drop(bench);
        let mut secret = server.get("secrets", "opamp-system", "opamp-ca").unwrap();
        secret["metadata"]["annotations"]["opamp.dev/rotate"] = json!("2026-11-29");
        server.put("secrets", &secret);
        let outage = crash.inject(&server);
        let killed = Bench::start(&server, &members());
        sleep(Duration::from_secs(3)).await;
        drop(killed);
        outage.remove();
        let bench = Bench::start(&server, &members());
        let signs = |bench: &Bench| bench.trust.snapshot().revocations().map(|list| list.signed_by);
        bench.until("a new CA signs", |bench| signs(bench).is_some_and(|signer| signer != previous)).await;
        let trust = bench.trust.snapshot();
        assert!(trust.trusts(&previous) && signs(&bench).is_some_and(|signer| trust.trusts(&signer)), "{crash:?}");
        let bundle = crate::certificates::pem::read_certificates(trust.bundle().unwrap().as_bytes()).unwrap();
        assert_eq!(bundle.len(), 2, "{crash:?}: one new CA for one request");
        assert_eq!(bench.issued(&uid(1)), 1, "{crash:?}");
        assert!(bench.offered(1).is_some(), "{crash:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn issues_2000_certificates_within_the_write_rate_limit_at_scale() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of(many_agents("telemetry", 2_000, |_| ())));
    let start = Instant::now();
    bench.until("all are issued", |bench| bench.certificates.all().len() == 2_000).await;
    let took = start.elapsed().as_secs_f64();
    assert!((95.0..120.0).contains(&took), "10 at once and 20 a second: {took}");
    assert_eq!(writes(&server).len(), 2_000 + 4, "one write each");
}

#[tokio::test(start_paused = true)]
async fn simultaneous_revocations_share_one_write_of_the_list_at_scale() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of(many_agents("telemetry", 200, |_| ())));
    bench.until("all have a certificate", |bench| bench.certificates.all().len() == 200).await;
    bench.set(&resources_of(many_agents("telemetry", 200, |member| member.eligibility = Eligibility::Revoked)));
    bench.until("the Secrets are deleted", |bench| bench.certificates.all().is_empty()).await;
    assert_eq!(bench.trust.snapshot().revocations().unwrap().revocations.count(), 200);
    assert_eq!(writes(&server).iter().filter(|write| write.starts_with("PUT")).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn agent_that_is_denied_while_it_waits_for_its_turn_gets_no_certificate() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of(many_agents("telemetry", 100, |_| ())));
    for eligibility in [Eligibility::Admitted, Eligibility::Denied] {
        sleep(Duration::from_secs(1)).await;
        bench.set(&resources_of([member(1, eligibility, KeyOrigin::Operator)]));
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!((bench.certificates.all().len(), bench.issued(&uid(1))), (100, 0));
}

#[tokio::test(start_paused = true)]
async fn agents_get_certificates_as_soon_as_their_fleet_issues_them() {
    let server = api_server();
    let agent = member(1, Eligibility::Admitted, KeyOrigin::Operator);
    let bench = Bench::start(&server, &Resources { fleets: Vec::new(), ..resources_of([agent]) });
    sleep(Duration::from_secs(10)).await;
    bench.set(&resources_of([]));
    bench.until("the agent has a certificate", |bench| bench.issued(&uid(1)) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn new_leader_adds_the_finalizer_before_it_updates_the_list() {
    let server = api_server();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Admitted, KeyOrigin::Operator)]));
    bench.until("the certificate is issued", |bench| bench.issued(&uid(1)) == 1).await;
    drop(bench);
    server.take_requests();
    let bench = Bench::start(&server, &resources_of([member(1, Eligibility::Revoked, KeyOrigin::Operator)]));
    bench.until("the revocation is complete", |_| writes(&server).len() == 4).await;
    assert!(writes(&server)[0].starts_with("PATCH"), "{:?}", writes(&server));
}
