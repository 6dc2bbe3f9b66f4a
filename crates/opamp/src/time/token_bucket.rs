//! A rate limit that allows a burst, then a steady rate.

use std::time::{Duration, Instant};

/// The size of a [`TokenBucket`], and how fast it fills.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Rate {
    /// The number of tokens in a full bucket.
    pub burst: u32,
    /// The time in which the bucket gains one token.
    pub interval: Duration,
}

impl Rate {
    /// Returns the rate of a bucket that gains `tokens` tokens per second.
    #[must_use]
    pub fn per_second(tokens: u32, burst: u32) -> Self {
        Self { burst, interval: Duration::from_secs(1) / tokens.max(1) }
    }
}

/// A token bucket. The default is full.
///
/// Each agent has several buckets, so a bucket stores only one time, and callers pass its [`Rate`]. Buckets with the
/// same rate are ordered from full to empty.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct TokenBucket {
    full_at: Option<Instant>,
}

impl TokenBucket {
    /// Takes tokens, even if the bucket has too few. In that case, returns when it has gained the missing ones.
    pub fn take(&mut self, tokens: u32, rate: Rate, now: Instant) -> Option<Instant> {
        let until_full = self.until_full(now) + rate.interval.saturating_mul(tokens);
        self.full_at = Some(now + until_full);
        let wait = until_full.saturating_sub(rate.interval.saturating_mul(rate.burst));
        (!wait.is_zero()).then(|| now + wait)
    }

    /// Takes one token if the bucket has one. Otherwise returns `Err` with the time of the next token.
    pub fn try_take(&mut self, rate: Rate, now: Instant) -> Result<(), Instant> {
        self.empty_until(rate, now).or_else(|| self.take(1, rate, now)).map_or(Ok(()), Err)
    }

    /// Returns the time of the next token, or `None` if the bucket has one now.
    #[must_use]
    pub fn empty_until(mut self, rate: Rate, now: Instant) -> Option<Instant> {
        self.take(1, rate, now)
    }

    /// Puts back tokens that the caller did not need.
    pub fn refund(&mut self, tokens: u32, rate: Rate) {
        self.full_at = self.full_at.and_then(|full_at| full_at.checked_sub(rate.interval.saturating_mul(tokens)));
    }

    /// Returns the number of tokens in the bucket.
    #[must_use]
    pub fn tokens(self, rate: Rate, now: Instant) -> u32 {
        let missing = self.until_full(now).as_nanos().div_ceil(rate.interval.as_nanos().max(1));
        rate.burst.saturating_sub(missing.try_into().unwrap_or(u32::MAX))
    }

    fn until_full(self, now: Instant) -> Duration {
        self.full_at.map_or(Duration::ZERO, |full_at| full_at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);
    const RATE: Rate = Rate { burst: 5, interval: INTERVAL };

    #[test]
    fn token_bucket_allows_a_burst_and_then_the_configured_rate() {
        let (mut bucket, start) = (TokenBucket::default(), Instant::now());
        for left in (0..5).rev() {
            assert_eq!(bucket.try_take(RATE, start), Ok(()));
            assert_eq!(bucket.tokens(RATE, start), left);
        }
        for _ in 0..2 {
            assert_eq!(bucket.try_take(RATE, start), Err(start + INTERVAL), "a failed attempt takes nothing");
        }
        assert_eq!(bucket.try_take(RATE, start + INTERVAL), Ok(()));
        assert_eq!(bucket.tokens(RATE, start + INTERVAL * 100), 5, "never more than the burst");
    }

    #[test]
    fn missing_tokens_delay_the_next_token_until_they_are_refunded() {
        let (mut bucket, now) = (TokenBucket::default(), Instant::now());
        assert_eq!(bucket.take(8, RATE, now), Some(now + INTERVAL * 3));
        assert_eq!(bucket.empty_until(RATE, now), Some(now + INTERVAL * 4));
        bucket.refund(4, RATE);
        assert_eq!(bucket.tokens(RATE, now), 1);
    }
}
