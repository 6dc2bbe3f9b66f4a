//! Delays between attempts.

use std::time::Duration;

/// Returns the delay after this many retries. It starts with `initial` and doubles each time, up to `max`.
#[must_use]
pub fn retry_delay(initial: Duration, retries: u32, max: Duration) -> Duration {
    initial.saturating_mul(2_u32.saturating_pow(retries)).min(max)
}
