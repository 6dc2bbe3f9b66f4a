//! Slows down guessing: limits the failed attempts of each source. Successful attempts do not count.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use opamp::time::{Rate, TokenBucket};
use opamp_operator_api::identity::network_of;

/// Ten agents behind one address may have a wrong credential at once. Then one attempt per second is checked. At
/// this rate, guessing a 64-bit token is hopeless, and guessing a password that is not in a dictionary takes years.
const RATE: Rate = Rate { burst: 10, interval: Duration::from_secs(1) };
/// Maximum number of sources that are remembered. Above it, the half with the fewest failures is forgotten.
const MAX_SOURCES: usize = 10_000;

/// Where attempts come from.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct FailureSource {
    /// An IPv4 address, or the /64 prefix of an IPv6 address, which belongs to one subscriber.
    network: IpAddr,
    /// Narrows the source to the attempts for one user name.
    user: Option<String>,
}

impl FailureSource {
    pub(super) fn user(client: SocketAddr, user: String) -> Self {
        Self { user: Some(user), ..client.into() }
    }
}

impl From<SocketAddr> for FailureSource {
    fn from(client: SocketAddr) -> Self {
        Self { network: network_of(client.ip()), user: None }
    }
}

/// The sources with recent failures.
#[derive(Debug, Default)]
pub(super) struct FailureLimiter {
    buckets: HashMap<FailureSource, TokenBucket>,
}

impl FailureLimiter {
    /// Returns how long a client must wait, or `None` if its next attempt is checked.
    pub(super) fn retry_after(&self, source: &FailureSource, now: Instant) -> Option<Duration> {
        Some(self.buckets.get(source)?.empty_until(RATE, now)? - now)
    }

    /// Records a failed attempt.
    pub(super) fn record(&mut self, source: FailureSource, now: Instant) {
        self.buckets.entry(source).or_default().take(1, RATE, now);
        if self.buckets.len() > MAX_SOURCES {
            let mut buckets: Vec<_> = self.buckets.values().copied().collect();
            let median = *buckets.select_nth_unstable(MAX_SOURCES / 2).1;
            self.buckets.retain(|_, bucket| *bucket > median);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> FailureSource {
        SocketAddr::new(address.parse().unwrap(), 4711).into()
    }

    #[test]
    fn failure_limiter_allows_one_attempt_per_second_after_10_failures() {
        let (mut failures, start, guesser) = (FailureLimiter::default(), Instant::now(), client("192.0.2.1"));
        let mut looked_at = 0;
        for step in 0..600_u32 {
            let now = start + Duration::from_millis(100) * step;
            if failures.retry_after(&guesser, now).is_none() {
                failures.record(guesser.clone(), now);
                looked_at += 1;
            }
        }
        assert_eq!(looked_at, 10 + 59, "600 attempts in a minute");
        assert_eq!(failures.retry_after(&client("192.0.2.2"), start), None, "another address");
        let wait = failures.retry_after(&guesser, start + Duration::from_millis(59_900)).unwrap();
        assert!(wait <= Duration::from_secs(1), "{wait:?}");
    }

    #[test]
    fn failure_limiter_groups_ipv6_addresses_by_64_bit_prefix() {
        let now = Instant::now();
        for (one, other, expected) in [
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.2", false),
            ("192.0.2.1", "::ffff:192.0.2.1", true),
            ("2001:db8::1", "2001:db8::ffff:0:0:1", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            let mut failures = FailureLimiter::default();
            (0..10).for_each(|_| failures.record(client(one), now));
            assert_eq!(failures.retry_after(&client(other), now).is_some(), expected, "{one}, {other}");
        }
    }

    #[test]
    fn failure_limiter_is_bounded_and_keeps_sources_with_most_failures() {
        let (mut failures, start) = (FailureLimiter::default(), Instant::now());
        let guesser = client("192.0.2.1");
        (0..10).for_each(|_| failures.record(guesser.clone(), start));
        for number in 0..50_000_u32 {
            failures.record(SocketAddr::from(((0x0a00_0000 + number).to_be_bytes(), 4711)).into(), start);
            assert!(failures.buckets.len() <= MAX_SOURCES);
        }
        assert!(failures.retry_after(&guesser, start).is_some());
    }
}
