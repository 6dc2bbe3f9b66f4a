//! The current time, retry delays and rate limits. Nothing here reads a clock: callers pass the time.

mod backoff;
mod token_bucket;

use std::time::Instant;

use jiff::Timestamp;

pub use self::{
    backoff::retry_delay,
    token_bucket::{Rate, TokenBucket},
};

/// The current time on two clocks: the monotonic clock for deadlines and the wall clock for display.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Now {
    /// Monotonic time, for deadlines and durations.
    pub instant: Instant,
    /// Wall-clock time, for display.
    pub wall: Timestamp,
}
