//! Limits the rate of writes to the API server: a token bucket that slows down when the server is overloaded.

use std::time::{Duration, Instant};

use opamp::time::{Rate, TokenBucket, retry_delay};

use super::RequestError;

/// Each 429 response halves the rate. It doubles again after each such period without one.
const RECOVERY: Duration = Duration::from_secs(10);
/// The server rejects concurrent requests together, so 429 responses within this time count as one.
const THROTTLE_WINDOW: Duration = Duration::from_secs(1);
/// The maximum `Retry-After` that is respected.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// The first and the longest pause after the server was unreachable. The pause doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The write budget of a replica.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateLimits {
    /// The average number of writes per second. The default of 50 costs an API server about a third of a core.
    pub per_second: u32,
    /// The maximum number of writes in a burst. The default of 2,000 covers one change for a thousand agents, because
    /// each is written twice: when the change is offered and when it is applied.
    pub burst: u32,
}

impl Default for RateLimits {
    fn default() -> Self {
        Self { per_second: 50, burst: 2_000 }
    }
}

/// The budget of writes. Each create, patch or delete request takes one token, or more while the server is overloaded.
#[derive(Debug)]
pub struct RateLimiter {
    limits: RateLimits,
    bucket: TokenBucket,
    pub(super) paused_until: Instant,
    /// The time of the last 429 response, and the cost of a write directly after it.
    throttled: Option<(Instant, u32)>,
    failed_probes: u32,
}

impl RateLimiter {
    /// Creates a full budget.
    pub fn new(limits: RateLimits, now: Instant) -> Self {
        Self { limits, bucket: TokenBucket::default(), paused_until: now, throttled: None, failed_probes: 0 }
    }

    /// Takes one write from the budget. Returns `Err` with the time of the next attempt if the budget has none.
    pub fn take(&mut self, now: Instant) -> Result<(), Instant> {
        if self.paused_until > now {
            return Err(self.paused_until);
        }
        self.bucket.try_take(self.rate(), now)?;
        self.bucket.take(self.cost(now) - 1, self.rate(), now);
        Ok(())
    }

    /// Puts back a write that was not needed.
    pub fn refund(&mut self, now: Instant) {
        self.bucket.refund(self.cost(now), self.rate());
    }

    /// Adapts the rate to the result of a request.
    pub fn record(&mut self, error: Option<&RequestError>, now: Instant) {
        if let Some(RequestError::Unreachable(_) | RequestError::NoAnswer) = error {
            return self.pause_for_outage(now);
        }
        self.failed_probes = 0;
        if let Some(RequestError::Throttled { retry_after }) = error {
            self.slow_down(*retry_after, now);
        }
    }

    /// Handles a 429 response: halves the rate, ends any burst, and pauses for the time in `Retry-After`.
    fn slow_down(&mut self, retry_after: Option<Duration>, now: Instant) {
        self.paused_until = self.paused_until.max(now + retry_after.unwrap_or_default().min(MAX_RETRY_AFTER));
        if self.throttled.is_none_or(|(at, _)| now >= at + THROTTLE_WINDOW) {
            // One write per second remains, so that a busy server cannot stop all writes.
            self.throttled = Some((now, self.cost(now).saturating_mul(2).min(self.limits.per_second)));
            self.bucket.take(self.available_tokens(now).saturating_sub(self.limits.per_second), self.rate(), now);
        }
    }

    /// Handles an unreachable server: pauses for a short time, which grows to 2 s. The tokens stay, so that all pending
    /// writes can follow as soon as the server is back.
    fn pause_for_outage(&mut self, now: Instant) {
        if self.paused_until <= now {
            self.paused_until = now + retry_delay(FIRST_PAUSE, self.failed_probes, MAX_PAUSE);
            self.failed_probes = self.failed_probes.saturating_add(1);
        }
    }

    /// Returns whether the last request found the server unreachable.
    pub fn is_probing(&self) -> bool {
        self.failed_probes > 0
    }

    /// Returns the number of available tokens.
    pub fn available_tokens(&self, now: Instant) -> u32 {
        self.bucket.tokens(self.rate(), now)
    }

    fn rate(&self) -> Rate {
        Rate::per_second(self.limits.per_second, self.limits.burst)
    }

    /// Returns how many tokens a write takes.
    fn cost(&self, now: Instant) -> u32 {
        let Some((at, cost)) = self.throttled else { return 1 };
        let periods = now.saturating_duration_since(at).as_secs() / RECOVERY.as_secs();
        (cost >> periods.min(31)).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spend_all(budget: &mut RateLimiter, now: Instant) -> u32 {
        std::iter::repeat_with(|| budget.take(now)).take_while(Result::is_ok).map(|_| 1).sum()
    }

    #[test]
    fn full_token_bucket_allows_a_burst_then_the_steady_rate() {
        let start = Instant::now();
        let mut budget = RateLimiter::new(RateLimits::default(), start);
        assert_eq!(spend_all(&mut budget, start), 2_000);
        let again = budget.take(start).expect_err("empty");
        assert!(again > start && again <= start + Duration::from_millis(25), "one token of 50 a second");
        assert!(budget.take(again).is_ok(), "a token is available at the returned time");
        assert_eq!(spend_all(&mut budget, again + Duration::from_secs(2)), 100);
        assert_eq!(spend_all(&mut budget, again + Duration::from_secs(3_600)), 2_000, "never more than the burst");
    }

    #[test]
    fn throttling_halves_the_rate_and_stops_bursts_until_recovery() {
        let start = Instant::now();
        let mut budget = RateLimiter::new(RateLimits::default(), start);
        for _ in 0..16 {
            budget.slow_down(None, start);
        }
        assert_eq!(spend_all(&mut budget, start), 25, "concurrent 429 responses count as one");
        let slow = spend_all(&mut budget, start + Duration::from_secs(1));
        assert!((25..30).contains(&slow), "{slow}");
        let recovered = start + Duration::from_secs(61);
        spend_all(&mut budget, recovered);
        assert_eq!(spend_all(&mut budget, recovered + Duration::from_secs(1)), 50);
    }

    #[test]
    fn repeated_throttling_never_stops_all_requests() {
        let mut now = Instant::now();
        let mut budget = RateLimiter::new(RateLimits::default(), now);
        for _ in 0..100 {
            budget.slow_down(None, now);
            now += Duration::from_secs(1);
        }
        let again = budget.take(now).map_or_else(|again| again, |()| now);
        assert!(again <= now + Duration::from_secs(1));
    }

    #[test]
    fn retry_after_is_honoured_up_to_five_minutes() {
        let start = Instant::now();
        for (asked, expected) in [(7, 7), (100_000, 300)] {
            let mut budget = RateLimiter::new(RateLimits::default(), start);
            budget.slow_down(Some(Duration::from_secs(asked)), start);
            assert_eq!(budget.take(start), Err(start + Duration::from_secs(expected)), "{asked} s");
        }
    }

    #[test]
    fn outage_uses_no_tokens_and_requests_resume_within_two_seconds() {
        let mut now = Instant::now();
        let mut budget = RateLimiter::new(RateLimits::default(), now);
        let end = now + Duration::from_secs(60);
        while now < end {
            match budget.take(now) {
                Ok(()) => {
                    budget.refund(now);
                    budget.pause_for_outage(now);
                    assert!(budget.is_probing());
                }
                Err(again) => now = again,
            }
        }
        assert!(now < end + MAX_PAUSE);
        assert_eq!(spend_all(&mut budget, now), 2_000);
        budget.record(None, now);
        assert!(!budget.is_probing());
    }
}
