//! Decides whether this process may hold a Lease. A pure function: no client, and the time is an argument.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::LeaseSpec;

use super::holder_identity::HolderIdentity;

/// How long a Lease is valid without renewal.
pub const LEASE_DURATION: Duration = Duration::from_secs(10);

/// How often a holder renews its Lease. Three attempts fit into [`LEASE_DURATION`].
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// When a leader that cannot renew its Lease stops leading. This is before another process can have seen the Lease
/// unchanged for [`LEASE_DURATION`]. Requests that were already sent have the time between the two to finish.
pub const RENEWAL_DEADLINE: Duration = Duration::from_secs(8);

/// Whether this process has already held the Lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LeaseHistory {
    /// It has not. Another holder with the same replica name is an earlier run of this replica.
    NeverHeld,
    /// It has. Another holder with the same replica name is a later run, which has replaced this process.
    HeldBefore,
}

/// Who holds a Lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LeaseOwnership {
    /// This process holds the Lease, or may take it.
    Held,
    /// Another process holds the Lease, at least until this time.
    HeldByOther {
        /// When the Lease expires unless it is renewed.
        until: Instant,
    },
}

/// Decides who holds a Lease. `since` is when this process first saw the Lease in this version: the Lease is valid for
/// its whole duration from then, whatever times it contains.
///
/// An earlier run of the same replica cannot be alive at the same time, so this process takes its Lease at once: a
/// restart does not wait for an expiry. The reverse is not true: a process that was replaced waits like any other.
/// Otherwise two processes with the same name would take the Lease from each other forever.
#[must_use]
pub fn decide(
    me: &HolderIdentity,
    history: LeaseHistory,
    lease: &LeaseSpec,
    since: Instant,
    now: Instant,
) -> LeaseOwnership {
    let identity = lease.holder_identity.as_deref().filter(|identity| !identity.is_empty());
    let Some(identity) = identity else { return LeaseOwnership::Held };
    let is_mine = HolderIdentity::parse(identity).is_some_and(|holder| {
        let is_earlier_run = history == LeaseHistory::NeverHeld && holder.replica == me.replica;
        holder == *me || is_earlier_run
    });
    let duration = lease.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    let until = since + duration.map_or(LEASE_DURATION, Duration::from_secs);
    if is_mine || now >= until { LeaseOwnership::Held } else { LeaseOwnership::HeldByOther { until } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_taken_if_it_is_free_expired_or_from_an_earlier_run() {
        use LeaseHistory::{HeldBefore, NeverHeld};
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let (held, other) = (LeaseOwnership::Held, LeaseOwnership::HeldByOther { until: after(10) });
        let me = HolderIdentity::new("replica-0", "1111111111");
        for (case, holder, history, now, expected) in [
            ("no holder", None, NeverHeld, after(0), held),
            ("released", Some(""), NeverHeld, after(0), held),
            ("ours", Some("replica-0_1111111111"), HeldBefore, after(0), held),
            ("ours though late", Some("replica-0_1111111111"), HeldBefore, after(60), held),
            ("an earlier run's", Some("replica-0_2222222222"), NeverHeld, after(0), held),
            ("a later run's", Some("replica-0_2222222222"), HeldBefore, after(0), other),
            ("a later run's, left", Some("replica-0_2222222222"), HeldBefore, after(10), held),
            ("another's", Some("replica-1_2222222222"), NeverHeld, after(9), other),
            ("another's, left", Some("replica-1_2222222222"), NeverHeld, after(10), held),
            ("unknown holder", Some("unknown"), NeverHeld, after(9), other),
        ] {
            let lease = LeaseSpec {
                holder_identity: holder.map(Into::into),
                lease_duration_seconds: Some(10),
                ..LeaseSpec::default()
            };
            assert_eq!(decide(&me, history, &lease, start, now), expected, "{case}");
        }
    }
}
