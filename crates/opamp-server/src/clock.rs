//! The clock of the server and its users.

use std::time::Instant;

use jiff::Timestamp;
use opamp::time::Now;

/// Returns the current monotonic and wall-clock time. Deadlines use the clock of the runtime, which tests can control.
#[must_use]
pub fn now() -> Now {
    let instant = tokio::time::Instant::now().into_std();
    Now { instant, wall: wall(instant) }
}

#[cfg(not(any(test, feature = "test-util")))]
fn wall(_: Instant) -> Timestamp {
    Timestamp::now()
}

/// Returns a wall-clock time that advances with the clock of the runtime.
#[cfg(any(test, feature = "test-util"))]
fn wall(instant: Instant) -> Timestamp {
    thread_local! {
        static BEGIN: std::cell::OnceCell<(Instant, Timestamp)> = const { std::cell::OnceCell::new() };
    }
    // A paused runtime lags behind the real clock, so the first call decides where both clocks begin.
    let (begin, wall) = BEGIN.with(|begin| *begin.get_or_init(|| (instant, Timestamp::now())));
    wall.checked_add(instant.saturating_duration_since(begin)).unwrap_or(wall)
}
