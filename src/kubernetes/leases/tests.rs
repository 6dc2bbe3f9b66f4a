//! Tests candidates against an in-memory API server, with a paused clock.

use std::{collections::BTreeMap, time::Duration};

use fake_api_server::{ApiServer, Reaction, Request};
use kube::Api;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::{sync::watch, task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Election, HolderIdentity, Leadership, ReplicaLease,
    decide::{LEASE_DURATION, LeaseOwnership},
    leader_election::LEADER_LEASE,
    lease_lock::LeaseLock,
};

fn holder(server: &ApiServer, lease: &str) -> Option<String> {
    server.get("leases", "opamp-system", lease)?["spec"]["holderIdentity"].as_str().map(ToOwned::to_owned)
}

/// Makes the server answer a read just before its timeout, and never answer a write.
fn slow_down(server: &ApiServer) {
    server.whenever(Request::is_write, Reaction::LoseRequest);
    server.whenever(|_| true, Reaction::Delay(Duration::from_millis(2_400)));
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
    assert_eq!(holder(&server, LEADER_LEASE), None, "given up");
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
    assert_eq!(holder(&server, LEADER_LEASE).as_deref(), Some("replica-0_2222222222"));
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
    let outage = server.whenever(|_| true, Reaction::LoseRequest);
    seconds(10).await;
    assert!(!leader.leads(), "10 s are the Lease's duration");
    outage.remove();
    seconds(4).await;
    assert!(leader.leads(), "no other replica has taken it");
}

#[tokio::test(start_paused = true)]
async fn leader_stops_at_the_deadline_during_a_pending_renewal() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    sleep(Duration::from_millis(100)).await;
    slow_down(&server);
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
    slow_down(&server);
    let found = lock("replica-1").step().await.expect("an answer");
    assert_eq!(found, LeaseOwnership::HeldByOther { until: opamp_server::now().instant + LEASE_DURATION });
}

#[tokio::test(start_paused = true)]
async fn leader_election_retries_once_per_second_after_errors() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    server.whenever(|_| true, Reaction::fail(503));
    server.take_requests();
    seconds(60).await;
    assert!(!leader.leads());
    let asked = server.requests().len();
    assert!((50..=70).contains(&asked), "{asked} times in a minute");
}

#[tokio::test(start_paused = true)]
async fn leader_stops_when_another_holder_is_in_the_lease() {
    let server = ApiServer::default();
    let leader = Candidate::of(&server, "replica-0", "1111111111");
    seconds(1).await;
    server.patch("leases", "opamp-system", LEADER_LEASE, &json!({"spec": {"holderIdentity": "replica-1_2222222222"}}));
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
    assert_eq!(holder(&server, "opamp-replica-replica-0").as_deref(), Some("replica-0_1111111111"));
    let note = json!({"metadata": {"annotations": {"example.com/note": "of a user"}}});
    server.patch("leases", "opamp-system", "opamp-replica-replica-0", &note);
    seconds(4).await;
    let metadata = server.list("leases")[0]["metadata"].clone();
    assert_eq!(metadata["labels"]["opamp.dev/lease"], "replica");
    assert_eq!(metadata["annotations"]["example.com/note"], "of a user", "a renewal keeps it");
    shutdown.cancel();
    task.await.expect("an orderly end");
    assert_eq!(holder(&server, "opamp-replica-replica-0"), None);
}
