//! Tests candidates against an in-memory API server that knows only Leases, with a paused clock.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use kube::{Api, Client, client::Body};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::{sync::watch, task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Election, HolderIdentity, Leadership, ReplicaLease,
    decide::{LEASE_DURATION, LeaseOwnership},
    leader_election::LEADER_LEASE,
    lease_lock::LeaseLock,
};

/// How the server treats requests.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum ServerBehaviour {
    #[default]
    Healthy,
    /// Never answers.
    Silent,
    /// Refuses each request at once.
    Refusing,
    /// Answers a read just before its timeout, and never answers a write.
    Sluggish,
}

#[derive(Default)]
struct State {
    leases: BTreeMap<String, Value>,
    version: u64,
    behaviour: ServerBehaviour,
    refusals: u32,
}

#[derive(Clone, Default)]
struct ApiServer {
    state: Arc<Mutex<State>>,
}

impl ApiServer {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request| {
            let server = server.clone();
            async move { server.answer(request).await }
        });
        Client::new(service, "opamp-system")
    }

    fn holder(&self, name: &str) -> Option<String> {
        let state = self.state();
        state.leases.get(name)?["spec"]["holderIdentity"].as_str().map(ToOwned::to_owned)
    }

    async fn answer(self, request: Request<Body>) -> Result<Response<Full<Bytes>>, io::Error> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let behaviour = self.state().behaviour;
        match (behaviour, parts.method.as_str()) {
            (ServerBehaviour::Healthy, _) => {}
            (ServerBehaviour::Refusing, _) => {
                self.state().refusals += 1;
                return Ok(failure(503, "ServiceUnavailable"));
            }
            (ServerBehaviour::Sluggish, "GET") => sleep(Duration::from_millis(2_400)).await,
            (ServerBehaviour::Silent | ServerBehaviour::Sluggish, _) => return std::future::pending().await,
        }
        let path = parts.uri.path();
        let name = path.strip_prefix("/apis/coordination.k8s.io/v1/namespaces/opamp-system/leases").expect("a Lease");
        Ok(self.state().route(&parts.method, name.trim_start_matches('/'), body))
    }
}

impl State {
    fn route(&mut self, method: &Method, name: &str, body: Value) -> Response<Full<Bytes>> {
        let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
        let known = self.leases.get(name).cloned();
        match (method, known) {
            (&Method::POST, _) => {
                let name = body["metadata"]["name"].as_str().expect("a name").to_owned();
                if self.leases.contains_key(&name) { failure(409, "AlreadyExists") } else { self.store(&name, body) }
            }
            (_, None) => failure(404, "NotFound"),
            (&Method::GET, Some(lease)) => success(&lease),
            (&Method::PUT, Some(lease)) if version(&lease) == version(&body) => self.store(name, body),
            (&Method::DELETE, Some(lease)) if body["preconditions"]["resourceVersion"] == version(&lease) => {
                self.leases.remove(name);
                success(&lease)
            }
            (_, Some(_)) => failure(409, "Conflict"),
        }
    }

    fn store(&mut self, name: &str, mut lease: Value) -> Response<Full<Bytes>> {
        self.version += 1;
        lease["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.leases.insert(name.into(), lease.clone());
        success(&lease)
    }
}

fn success(object: &Value) -> Response<Full<Bytes>> {
    Response::new(Full::new(object.to_string().into()))
}

fn failure(code: u16, reason: &str) -> Response<Full<Bytes>> {
    let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": reason, "code": code,
        "message": reason, "metadata": {}});
    let mut response = success(&status);
    *response.status_mut() = code.try_into().expect("a status code");
    response
}

/// A replica that takes part in the leader election.
struct Candidate {
    leading: watch::Receiver<Leadership>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl Candidate {
    fn of(server: &ApiServer, replica: &str, incarnation: &str) -> Self {
        let me = HolderIdentity::new(replica, incarnation);
        let (election, leading) = Election::new(server.client(), "opamp-system", me, &mut Registry::default());
        let shutdown = CancellationToken::new();
        Self { leading, task: tokio::spawn(election.run(shutdown.clone())), shutdown }
    }

    fn leads(&self) -> bool {
        *self.leading.borrow() == Leadership::Yes
    }
}

async fn seconds(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn second_replica_becomes_leader_after_the_first_shuts_down() {
    let server = ApiServer::default();
    let first = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    let second = Candidate::of(&server, "replica-1", "2222222222");
    seconds(60).await;
    assert!(first.leads() && !second.leads());
    first.shutdown.cancel();
    first.task.await.expect("an orderly end");
    assert_eq!(*first.leading.borrow(), Leadership::No);
    assert_eq!(server.holder(LEADER_LEASE), None, "given up");
    seconds(4).await;
    assert!(second.leads());
}

#[tokio::test(start_paused = true)]
async fn second_replica_becomes_leader_after_the_lease_of_a_killed_one_expires() {
    let server = ApiServer::default();
    let first = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    let second = Candidate::of(&server, "replica-1", "2222222222");
    seconds(10).await;
    first.task.abort();
    seconds(7).await;
    assert!(!second.leads(), "the Lease may be in force");
    seconds(7).await;
    assert!(second.leads());
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_reacquires_its_lease_immediately() {
    let server = ApiServer::default();
    let first = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    first.task.abort();
    let again = Candidate::of(&server, "replica-0", "2222222222");
    seconds(1).await;
    assert!(again.leads());
    assert_eq!(server.holder(LEADER_LEASE).as_deref(), Some("replica-0_2222222222"));
}

#[tokio::test(start_paused = true)]
async fn replicas_with_the_same_name_do_not_alternate_as_leader() {
    let server = ApiServer::default();
    let first = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    let second = Candidate::of(&server, "replica-0", "2222222222");
    seconds(4).await;
    for _ in 0..100 {
        seconds(1).await;
        assert!(second.leads() && !first.leads());
    }
}

#[tokio::test(start_paused = true)]
async fn leader_stops_before_its_unrenewed_lease_expires() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    assert!(leader.leads());
    server.state().behaviour = ServerBehaviour::Silent;
    seconds(10).await;
    assert!(!leader.leads(), "10 s are the Lease's duration");
    server.state().behaviour = ServerBehaviour::Healthy;
    seconds(4).await;
    assert!(leader.leads(), "no other replica has taken it");
}

#[tokio::test(start_paused = true)]
async fn leader_stops_at_the_deadline_during_a_pending_renewal() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    sleep(Duration::from_millis(100)).await;
    server.state().behaviour = ServerBehaviour::Sluggish;
    sleep(Duration::from_millis(7_800)).await;
    assert!(leader.leads());
    sleep(Duration::from_millis(200)).await;
    assert!(!leader.leads(), "8 s after the last renewal was begun");
}

#[tokio::test(start_paused = true)]
async fn lease_expiry_counts_from_the_response_that_contained_the_lease() {
    let server = ApiServer::default();
    let lock = |replica: &str| {
        let me = HolderIdentity::new(replica, "1111111111");
        LeaseLock::new(Api::namespaced(server.client(), "opamp-system"), LEADER_LEASE.into(), me, BTreeMap::new())
    };
    assert_eq!(lock("replica-0").step().await.expect("an answer"), LeaseOwnership::Held);
    server.state().behaviour = ServerBehaviour::Sluggish;
    let found = lock("replica-1").step().await.expect("an answer");
    assert_eq!(found, LeaseOwnership::HeldByOther { until: opamp_server::now().instant + LEASE_DURATION });
}

#[tokio::test(start_paused = true)]
async fn leader_election_retries_once_per_second_after_errors() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    server.state().behaviour = ServerBehaviour::Refusing;
    seconds(60).await;
    assert!(!leader.leads());
    let asked = server.state().refusals;
    assert!((50..=70).contains(&asked), "{asked} times in a minute");
}

#[tokio::test(start_paused = true)]
async fn leader_stops_when_another_holder_is_in_the_lease() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    let mut lease = server.state().leases[LEADER_LEASE].clone();
    lease["spec"]["holderIdentity"] = "replica-1_2222222222".into();
    server.state().store(LEADER_LEASE, lease);
    seconds(3).await;
    assert!(!leader.leads());
}

#[tokio::test(start_paused = true)]
async fn replica_lease_has_its_label_and_is_deleted_at_shutdown() {
    let server = ApiServer::default();
    let me = HolderIdentity::new("replica-0", "1111111111");
    let shutdown = CancellationToken::new();
    let lease = ReplicaLease::new(server.client(), "opamp-system", me);
    let task = tokio::spawn(lease.run(shutdown.clone()));
    seconds(1).await;
    assert_eq!(server.holder("opamp-replica-replica-0").as_deref(), Some("replica-0_1111111111"));
    let mut lease = server.state().leases["opamp-replica-replica-0"].clone();
    lease["metadata"]["annotations"] = json!({"example.com/note": "of a user"});
    server.state().store("opamp-replica-replica-0", lease);
    seconds(4).await;
    let metadata = server.state().leases["opamp-replica-replica-0"]["metadata"].clone();
    assert_eq!(metadata["labels"]["opamp.dev/lease"], "replica");
    assert_eq!(metadata["annotations"]["example.com/note"], "of a user", "a renewal keeps it");
    shutdown.cancel();
    task.await.expect("an orderly end");
    assert_eq!(server.holder("opamp-replica-replica-0"), None);
}
