//! The heartbeat of one replica: a Lease that it renews. With these Leases, replicas find each other, and the
//! leader finds replicas that are gone.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use futures::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    decide::{LeaseOwnership, RENEWAL_INTERVAL},
    holder_identity::HolderIdentity,
    lease_lock::LeaseLock,
    replica_liveness::ReplicaLiveness,
};
use crate::kubernetes::{Kept, WatchClient, watch::or_empty, watch_config};

/// Label of the Leases that are heartbeats of replicas. Its value is [`ROLE_REPLICA`].
const ROLE_LABEL: &str = "opamp.dev/lease";
/// The value of [`ROLE_LABEL`].
const ROLE_REPLICA: &str = "replica";

/// Annotation of such a Lease with the address at which the replica accepts the connections of other replicas.
pub(super) const ADDRESS_ANNOTATION: &str = "opamp.dev/replica-address";

/// This replica's own Lease.
pub struct ReplicaLease {
    lock: LeaseLock,
    /// Whether the log already says that another process uses the name of this replica.
    is_conflict_logged: bool,
}

impl ReplicaLease {
    /// Creates the Lease in the operator's namespace.
    #[must_use]
    pub fn new(client: Client, namespace: &str, me: HolderIdentity) -> Self {
        let api: Api<Lease> = Api::namespaced(client, namespace);
        let name = lease_name(&me.replica);
        let labels = BTreeMap::from([(ROLE_LABEL.into(), ROLE_REPLICA.into())]);
        Self { lock: LeaseLock::new(api, name, me, labels), is_conflict_logged: false }
    }

    /// Publishes the address at which other replicas reach this one.
    #[must_use]
    pub fn with_address(mut self, address: SocketAddr) -> Self {
        self.lock.annotations.insert(ADDRESS_ANNOTATION.into(), address.to_string());
        self
    }

    /// Renews the Lease until `shutdown`, then deletes it. Write all pending status before that.
    pub async fn run(mut self, shutdown: CancellationToken) {
        while timeout(self.step().await, shutdown.cancelled()).await.is_err() {}
        if let Err(error) = self.lock.delete().await {
            tracing::warn!(%error, "cannot delete this replica's Lease; the leader deletes it after it expires");
        }
    }

    /// Makes one attempt. Returns how long to pause after it.
    async fn step(&mut self) -> Duration {
        let started = Instant::now();
        match self.lock.step().await {
            Ok(LeaseOwnership::Held) => RENEWAL_INTERVAL.saturating_sub(started.elapsed()),
            Ok(LeaseOwnership::HeldByOther { .. }) => {
                if !std::mem::replace(&mut self.is_conflict_logged, true) {
                    tracing::warn!(
                        "another process uses this replica's name; the agents of this replica will be shown as disconnected"
                    );
                }
                RENEWAL_INTERVAL
            }
            Err(_) => Duration::from_secs(1),
        }
    }
}

fn lease_name(replica: &str) -> String {
    format!("opamp-replica-{replica}")
}

/// Records the heartbeats of all replicas until the future is dropped. `namespace` is the operator's namespace.
pub async fn watch_replicas(liveness: &Mutex<ReplicaLiveness>, watches: &WatchClient, namespace: &str) {
    let config = watch_config().labels(&format!("{ROLE_LABEL}={ROLE_REPLICA}"));
    let mut events = watches.watch::<Lease>(Some(namespace), config, Kept::Summary).map(|event| event.map(or_empty));
    while let Some(event) = events.next().await {
        match event {
            Some(event) => liveness.lock().apply(event, Instant::now().into_std()),
            // The watch has failed, so heartbeats may be missing although their replica is alive.
            None => liveness.lock().record_outage(Instant::now().into_std()),
        }
    }
}
