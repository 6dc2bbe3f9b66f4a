//! Decides when an agent may be written again, and whether it has used up its share of the writes.

use std::time::{Duration, Instant};

use opamp::time::{Rate, TokenBucket, retry_delay};

/// The minimum time between two writes of one agent. A changed condition must be visible within 2 s; the rest of this
/// time is for the write itself.
const MIN_INTERVAL: Duration = Duration::from_millis(1_500);
/// The minimum time before a [minor change](crate::agents::status::minor_change) is written.
const MINOR_CHANGE_INTERVAL: Duration = Duration::from_secs(30);
/// On average, each agent may use one write per interval. The burst covers a connect and a few configuration
/// changes.
const SHARE: Rate = Rate { burst: 7, interval: MINOR_CHANGE_INTERVAL };
/// After a failure, the writer waits one second. The delay doubles with each failure, up to one minute.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(60);

/// What the writer may write for an agent now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteScope {
    /// All changes.
    Everything,
    /// Nothing if the change is minor, because the agent was written a short time ago.
    SkipMinorChange,
}

/// The recent writes and failures of one agent.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    written: Option<Instant>,
    share: TokenBucket,
    failures: u32,
    /// Until then, the writer waits after a failure, even if the agent changes.
    retry_at: Option<Instant>,
}

impl Backoff {
    /// Returns when the agent may be written again.
    pub(super) fn not_before(&self, scope: WriteScope, now: Instant) -> Instant {
        let spacing = match scope {
            WriteScope::Everything => MINOR_CHANGE_INTERVAL,
            WriteScope::SkipMinorChange => MIN_INTERVAL,
        };
        let mut earliest = now;
        if let Some(written) = self.written {
            earliest = earliest.max(written + spacing);
        }
        if let Some(retry_at) = self.retry_at {
            earliest = earliest.max(retry_at);
        }
        earliest
    }

    /// Returns whether the agent has exceeded its share of writes. If the budget is short, such an agent comes last.
    pub(super) fn exceeds_its_share(&self, now: Instant) -> bool {
        self.share.tokens(SHARE, now) == 0
    }

    /// Records a successful write.
    pub(super) fn written(&mut self, now: Instant) {
        self.succeeded();
        self.written = Some(now);
        // Writes above the share take nothing, so that a quiet agent soon has a share again.
        let _ = self.share.try_take(SHARE, now);
    }

    /// Records that nothing failed.
    pub(super) fn succeeded(&mut self) {
        self.failures = 0;
        self.retry_at = None;
    }

    /// Records a failure. Returns when to try again.
    pub(super) fn failed(&mut self, now: Instant) -> Instant {
        let retry_at = now + retry_delay(FIRST_RETRY, self.failures, MAX_RETRY);
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(retry_at);
        retry_at
    }

    /// Returns whether this state no longer has any effect, so that it can be removed.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.share.tokens(SHARE, now) == SHARE.burst && self.failures == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn condition_writes_wait_under_2_seconds_and_text_writes_30_seconds() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        assert_eq!(backoff.not_before(WriteScope::Everything, now), now);
        for _ in 0..1_000 {
            backoff.written(now);
            assert!(backoff.not_before(WriteScope::SkipMinorChange, now) < now + seconds(2));
            assert_eq!(backoff.not_before(WriteScope::Everything, now), now + seconds(30));
            now = backoff.not_before(WriteScope::SkipMinorChange, now);
        }
    }

    #[test]
    fn agent_with_frequent_writes_exceeds_its_share() {
        let start = Instant::now();
        for (every, writes, expected) in [(0, 6, false), (0, 7, true), (30, 1_000, false), (29, 1_000, true)] {
            let (mut backoff, mut now) = (Backoff::default(), start);
            for _ in 0..writes {
                now += seconds(every);
                backoff.written(now);
            }
            assert_eq!(backoff.exceeds_its_share(now), expected, "{writes} writes, one in {every} s");
            assert!(!backoff.exceeds_its_share(now + seconds(30)), "no write for 30 s");
        }
    }

    #[test]
    fn retry_delay_doubles_up_to_one_minute_and_resets_after_success() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        for wait in [1, 2, 4, 8, 16, 32, 60, 60] {
            assert_eq!(backoff.failed(now), now + seconds(wait));
            assert_eq!(backoff.not_before(WriteScope::SkipMinorChange, now), now + seconds(wait));
        }
        backoff.succeeded();
        assert_eq!(backoff.failed(now), now + FIRST_RETRY);
    }

    #[test]
    fn backoff_is_idle_30_seconds_after_the_last_write() {
        let start = Instant::now();
        let mut backoff = Backoff::default();
        assert!(backoff.is_idle(start));
        backoff.written(start);
        assert!(!backoff.is_idle(start + seconds(29)));
        assert!(backoff.is_idle(start + seconds(30)));
    }
}
