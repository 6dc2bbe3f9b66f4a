//! Elects the leader among the replicas.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client};
use opamp_server::now;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use tokio::{
    sync::watch,
    time::{timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    decide::{LeaseOwnership, RENEWAL_DEADLINE, RENEWAL_INTERVAL},
    holder_identity::HolderIdentity,
    lease_lock::LeaseLock,
};

/// Name of the Lease whose holder is the leader.
pub const LEADER_LEASE: &str = "opamp-operator";

/// Pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Whether this replica is the leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Leadership {
    /// It is the leader and runs the controllers.
    Yes,
    /// It is not the leader.
    No,
}

/// A candidate in the leader election.
pub struct Election {
    lock: LeaseLock,
    leading: watch::Sender<Leadership>,
    gauge: Gauge,
    /// When this replica stops leading unless it renews the Lease. `None` if it does not lead.
    deadline: Option<Instant>,
}

impl Election {
    /// Creates a candidate for the operator in this namespace. `client` must not retry by itself: a late renewal is
    /// worse than a failed one.
    #[must_use]
    pub fn new(
        client: Client,
        namespace: &str,
        me: HolderIdentity,
        registry: &mut Registry,
    ) -> (Self, watch::Receiver<Leadership>) {
        let (leading, receiver) = watch::channel(Leadership::No);
        let api: Api<Lease> = Api::namespaced(client, namespace);
        let lock = LeaseLock::new(api, LEADER_LEASE.into(), me, BTreeMap::new());
        let gauge = Gauge::default();
        registry.register("leading", "1 if this replica is the leader, otherwise 0", gauge.clone());
        (Self { lock, leading, gauge, deadline: None }, receiver)
    }

    /// Takes part in the election until `shutdown`, then deletes the Lease. Stop the controllers first, so that no two
    /// replicas lead at the same time.
    pub async fn run(mut self, shutdown: CancellationToken) {
        while timeout(self.step().await, shutdown.cancelled()).await.is_err() {}
        self.set_leading(Leadership::No);
        if let Err(error) = self.lock.delete().await {
            tracing::warn!(%error, "cannot delete the leader's Lease; the next leader waits until it expires");
        }
    }

    /// Makes one attempt to renew or acquire the Lease, which takes several requests. If the deadline passes in the
    /// meantime, the replica stops leading at once. Returns how long to pause after the attempt.
    async fn step(&mut self) -> Duration {
        let started = now().instant;
        let result = match self.deadline {
            Some(deadline) => timeout_at(deadline.into(), self.lock.step()).await.ok(),
            None => Some(self.lock.step().await),
        };
        let now = now().instant;
        match result {
            Some(Ok(LeaseOwnership::Held)) => {
                self.deadline = Some(started + RENEWAL_DEADLINE);
                self.set_leading(Leadership::Yes);
                RENEWAL_INTERVAL.saturating_sub(now - started)
            }
            Some(Ok(LeaseOwnership::HeldByOther { until })) => {
                self.deadline = None;
                self.set_leading(Leadership::No);
                until.saturating_duration_since(now).clamp(Duration::from_millis(200), RENEWAL_INTERVAL)
            }
            Some(Err(_)) | None => {
                self.deadline = self.deadline.filter(|deadline| now < *deadline);
                let Some(deadline) = self.deadline else {
                    self.set_leading(Leadership::No);
                    return RETRY_PAUSE;
                };
                (deadline - now).min(RETRY_PAUSE)
            }
        }
    }

    fn set_leading(&self, now: Leadership) {
        self.gauge.set(i64::from(now == Leadership::Yes));
        if self.leading.send_replace(now) != now {
            match now {
                Leadership::Yes => tracing::info!("this replica is the leader"),
                Leadership::No => tracing::info!("this replica is no longer the leader"),
            }
        }
    }
}
