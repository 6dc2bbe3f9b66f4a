//! Tracks which replicas are alive. Every replica watches their Leases. The time is an argument.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::coordination::v1::Lease;
use kube::{ResourceExt as _, runtime::watcher::Event};
use opamp_operator_api::ObjectKey;

use super::{decide::LEASE_DURATION, heartbeat::ADDRESS_ANNOTATION, holder_identity::HolderIdentity};
use crate::kubernetes::ObjectCache;

/// How long a replica must be gone before its agents are shown as disconnected. Until then they can connect to another
/// replica, which saves a write for each agent.
pub const GONE_AFTER: Duration = Duration::from_secs(60);

/// After this time without a heartbeat, a replica has stopped, and its Lease is deleted. Otherwise each new leader
/// would wait for its agents again.
const STOPPED_AFTER: Duration = LEASE_DURATION.saturating_add(GONE_AFTER);

#[derive(Debug)]
struct ObservedLease {
    holder: Option<HolderIdentity>,
    address: Option<SocketAddr>,
    /// When the last heartbeat was seen.
    renewed_at: Instant,
    /// How much of the time since then the watch has not worked.
    unobserved: Duration,
}

impl ObservedLease {
    /// Returns how long the Lease has been observed without a heartbeat.
    fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.renewed_at).saturating_sub(self.unobserved)
    }
}

/// A replica that has a Lease and is not gone.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KnownReplica {
    /// Its name and incarnation.
    pub holder: HolderIdentity,
    /// Where it accepts the connections of other replicas.
    pub address: Option<SocketAddr>,
    /// Whether it renews its Lease. If not, it has failed or is cut off.
    pub is_alive: bool,
}

/// The observed Leases of all replicas, and since when other holders have been missing.
#[derive(Debug)]
pub struct ReplicaLiveness {
    leases: ObjectCache<ObservedLease>,
    missing_since: BTreeMap<HolderIdentity, Instant>,
    /// When the watch last delivered a Lease, or failed.
    accounted_until: Option<Instant>,
}

impl Default for ReplicaLiveness {
    fn default() -> Self {
        Self { leases: ObjectCache::new([None]), missing_since: BTreeMap::new(), accounted_until: None }
    }
}

impl ReplicaLiveness {
    /// Processes an event of the watch on the replicas' Leases. Only a new `resourceVersion` is a heartbeat. A replica
    /// that shuts down in an orderly way deletes its Lease.
    pub fn apply(&mut self, event: Event<Lease>, now: Instant) {
        // `Init` comes before the request to the server, so it does not show that the watch works.
        if !matches!(event, Event::Init) {
            self.accounted_until = Some(now);
        }
        self.leases.apply(&None, event, |lease| {
            let address = lease.annotations().get(ADDRESS_ANNOTATION).and_then(|address| address.parse().ok());
            let identity = lease.spec.and_then(|spec| spec.holder_identity);
            Some(ObservedLease {
                holder: identity.as_deref().and_then(HolderIdentity::parse),
                address,
                renewed_at: now,
                unobserved: Duration::ZERO,
            })
        });
    }

    /// Returns whether all Leases were listed once. Before that, a missing Lease may still exist.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        self.leases.is_complete()
    }

    /// Records that the watch has not worked since its last event, so that heartbeats may have been missed. The silence
    /// before that still counts. Otherwise, rollouts would wait for a dead replica as long as the watch fails now and then.
    pub fn record_outage(&mut self, now: Instant) {
        self.missing_since.clear();
        let Some(since) = self.accounted_until.replace(now) else { return };
        for lease in self.leases.values_mut() {
            lease.unobserved += now.saturating_duration_since(since);
        }
    }

    /// Returns the replicas that may still serve agents.
    #[must_use]
    pub fn replicas(&self, now: Instant) -> Vec<KnownReplica> {
        let known = |lease: &ObservedLease| {
            let silence = lease.silence(now);
            if silence >= STOPPED_AFTER {
                return None;
            }
            let holder = lease.holder.clone()?;
            Some(KnownReplica { holder, address: lease.address, is_alive: silence < LEASE_DURATION })
        };
        self.leases.iter().filter_map(|(_, lease)| known(lease)).collect()
    }

    /// Returns when the watch last showed a heartbeat of this holder.
    #[must_use]
    pub fn last_heartbeat(&self, holder: &HolderIdentity) -> Option<Instant> {
        let mut leases = self.leases.iter().map(|(_, lease)| lease);
        leases.find(|lease| lease.holder.as_ref() == Some(holder)).map(|lease| lease.renewed_at)
    }

    /// Returns whether this holder renews its Lease.
    #[must_use]
    pub fn is_alive(&self, holder: &HolderIdentity, now: Instant) -> bool {
        let mut leases = self.leases.iter().map(|(_, lease)| lease);
        leases.any(|lease| lease.holder.as_ref() == Some(holder) && lease.silence(now) < LEASE_DURATION)
    }

    /// Returns which holders have been missing for at least [`GONE_AFTER`]. `claiming` are all holders that own the
    /// status of agents. Call this regularly with all of them: a holder that is left out is forgotten.
    pub fn gone(&mut self, claiming: &BTreeSet<HolderIdentity>, now: Instant) -> BTreeSet<HolderIdentity> {
        let missing = claiming.iter().filter(|holder| !self.is_alive(holder, now));
        self.missing_since =
            missing.map(|holder| (holder.clone(), self.missing_since.get(holder).copied().unwrap_or(now))).collect();
        let overdue = |since: Instant| now.saturating_duration_since(since) >= GONE_AFTER;
        self.missing_since.iter().filter(|(_, since)| overdue(**since)).map(|(holder, _)| holder.clone()).collect()
    }

    /// Returns the Leases of replicas that have stopped, each with its `resourceVersion`. They can be deleted.
    #[must_use]
    pub fn expired(&self, now: Instant) -> Vec<(ObjectKey, String)> {
        let expired = self.leases.iter().filter(|(_, lease)| lease.silence(now) >= STOPPED_AFTER);
        expired.map(|(key, _)| (key.clone(), self.leases.version(key).unwrap_or_default().to_owned())).collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::coordination::v1::LeaseSpec;

    use super::*;

    fn holder(replica: &str, incarnation: &str) -> HolderIdentity {
        HolderIdentity::new(replica, incarnation)
    }

    fn lease(holder: &HolderIdentity, version: &str) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.name = Some(format!("opamp-replica-{}", holder.replica));
        lease.metadata.resource_version = Some(version.into());
        lease.spec = Some(LeaseSpec { holder_identity: Some(holder.to_string()), ..LeaseSpec::default() });
        lease
    }

    /// Returns the second at which the holder `asked` is found to be gone. In each second, `events` happen before the
    /// check.
    fn gone_at(events: impl Fn(u64, &mut ReplicaLiveness, Instant), asked: &HolderIdentity, until: u64) -> Option<u64> {
        let start = Instant::now();
        let mut liveness = ReplicaLiveness::default();
        let claiming = BTreeSet::from([asked.clone()]);
        (0..=until).find(|second| {
            let now = start + Duration::from_secs(*second);
            events(*second, &mut liveness, now);
            liveness.gone(&claiming, now).contains(asked)
        })
    }

    #[test]
    fn replica_is_gone_one_minute_after_its_lease_expires_or_disappears() {
        let (first, second) = (holder("replica-0", "1111111111"), holder("replica-0", "2222222222"));
        let renewed = |until: u64| {
            let first = first.clone();
            move |second: u64, liveness: &mut ReplicaLiveness, now| {
                if second <= until && second.is_multiple_of(3) {
                    liveness.apply(Event::Apply(lease(&first, &second.to_string())), now);
                }
            }
        };
        assert_eq!(gone_at(renewed(1_000), &first, 1_000), None, "renewed");
        assert_eq!(gone_at(renewed(30), &first, 1_000), Some(30 + 10 + 60), "killed: the expiry, then the grace");
        assert_eq!(gone_at(|_, _, _| {}, &first, 1_000), Some(60), "before this leader's time");
        let replaced = |at: u64, liveness: &mut ReplicaLiveness, now| match at {
            0 => liveness.apply(Event::Apply(lease(&first, "1")), now),
            4 => liveness.apply(Event::Apply(lease(&second, "2")), now),
            _ => {}
        };
        assert_eq!(gone_at(replaced, &first, 1_000), Some(4 + 60), "replaced by its next run");
        let deleted = |at: u64, liveness: &mut ReplicaLiveness, now| match at {
            0 => liveness.apply(Event::Apply(lease(&first, "1")), now),
            4 => liveness.apply(Event::Delete(lease(&first, "1")), now),
            _ => {}
        };
        assert_eq!(gone_at(deleted, &first, 1_000), Some(4 + 60), "ended in order");
    }

    #[test]
    fn outage_of_the_api_server_is_no_silence_of_a_replica() {
        let replica = holder("replica-0", "1111111111");
        let outage = |at: u64, liveness: &mut ReplicaLiveness, now| match at {
            0 => liveness.apply(Event::Apply(lease(&replica, "1")), now),
            69 => liveness.record_outage(now),
            _ => {}
        };
        assert_eq!(gone_at(outage, &replica, 1_000), Some(69 + 10 + 60));
    }

    #[test]
    fn watch_that_fails_now_and_then_does_not_keep_a_dead_replica() {
        let (dead, alive) = (holder("replica-0", "1111111111"), holder("replica-1", "1111111111"));
        let start = Instant::now();
        let mut liveness = ReplicaLiveness::default();
        liveness.apply(Event::Apply(lease(&dead, "0")), start);
        let forgotten_at = (1..1_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            if second.is_multiple_of(30) {
                liveness.record_outage(now);
            } else {
                liveness.apply(Event::Apply(lease(&alive, &second.to_string())), now);
            }
            liveness.replicas(now).len() == 1
        });
        assert_eq!(forgotten_at, Some(10 + 60 + 2), "two failures have hidden one second each");
    }

    #[test]
    fn relisting_an_unchanged_lease_does_not_extend_liveness() {
        let replica = holder("replica-0", "1111111111");
        let relisted = |_, liveness: &mut ReplicaLiveness, now| liveness.apply(Event::Apply(lease(&replica, "1")), now);
        assert_eq!(gone_at(relisted, &replica, 1_000), Some(70));
    }

    #[test]
    fn replica_is_dead_when_a_new_list_lacks_its_lease() {
        let now = Instant::now();
        let mut liveness = ReplicaLiveness::default();
        let (first, second) = (holder("replica-0", "1111111111"), holder("replica-1", "1111111111"));
        for event in
            [Event::Init, Event::InitApply(lease(&first, "1")), Event::InitApply(lease(&second, "2")), Event::InitDone]
        {
            assert!(!liveness.is_listed());
            liveness.apply(event, now);
        }
        assert!(liveness.is_listed());
        for event in [Event::Init, Event::InitApply(lease(&second, "2")), Event::InitDone] {
            liveness.apply(event, now);
        }
        assert!(!liveness.is_alive(&first, now) && liveness.is_alive(&second, now));
    }

    #[test]
    fn lease_of_dead_replica_can_be_deleted_as_soon_as_nobody_waits_for_its_agents() {
        let start = Instant::now();
        let mut liveness = ReplicaLiveness::default();
        liveness.apply(Event::Apply(lease(&holder("replica-0", "1111111111"), "1")), start);
        liveness.apply(Event::Apply(lease(&holder("replica-1", "1111111111"), "2")), start + Duration::from_secs(5));
        for (second, expired) in [(5, 0), (15, 0), (69, 0), (70, 1)] {
            let now = start + Duration::from_secs(second);
            assert_eq!(liveness.expired(now).len(), expired, "{second}");
            assert_eq!(liveness.replicas(now).len(), 2 - expired, "{second}");
        }
    }
}
