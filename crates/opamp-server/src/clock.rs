//! The clock of the server and its users.
//!
//! Several servers compare their times, so none of them can rely on its own system clock. The wall clock here starts
//! with the system's time, runs with the monotonic clock, and [follows a reference](synchronize) that all of them share.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::Instant,
};

use jiff::{SignedDuration, Timestamp};
use opamp::time::Now;

/// A wall clock.
#[derive(Debug)]
pub struct WallClock {
    began: Now,
    correction_micros: AtomicI64,
}

impl WallClock {
    /// Creates a clock that shows this time at this instant.
    #[must_use]
    pub const fn new(began: Now) -> Self {
        Self { began, correction_micros: AtomicI64::new(0) }
    }

    fn at(&self, instant: Instant) -> Timestamp {
        let correction = SignedDuration::from_micros(self.correction_micros.load(Ordering::Relaxed));
        let elapsed = instant.saturating_duration_since(self.began.instant);
        let corrected = self.began.wall.checked_add(elapsed).and_then(|time| time.checked_add(correction));
        corrected.unwrap_or(self.began.wall)
    }

    /// Changes the clock as little as the reading requires. Readings at different fractions of a second narrow the
    /// difference down to the time that a request takes.
    fn synchronize(&self, reading: Reading) {
        let behind = reading.second.duration_since(self.at(reading.received_at));
        let ahead = self.at(reading.sent_at).duration_since(reading.second) - SignedDuration::from_secs(1);
        let change = if behind.is_positive() { behind } else { -ahead.max(SignedDuration::ZERO) };
        self.correction_micros.fetch_add(i64::try_from(change.as_micros()).unwrap_or_default(), Ordering::Relaxed);
    }
}

/// What a reference clock has shown during a request, as in the header `Date`.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// The time of the reference, rounded down to a second.
    pub second: Timestamp,
    /// When the request was sent.
    pub sent_at: Instant,
    /// When the response arrived.
    pub received_at: Instant,
}

/// Returns the current monotonic and wall-clock time. Both use the clock of the runtime, which tests can control.
#[must_use]
pub fn now() -> Now {
    let instant = tokio::time::Instant::now().into_std();
    Now { instant, wall: with_clock(instant, |clock| clock.at(instant)) }
}

/// Corrects the wall clock of this process, if it contradicts a reading of the reference.
pub fn synchronize(reading: Reading) {
    // Two responses must not both correct the same difference.
    static ONE_AT_A_TIME: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock();
    with_clock(reading.received_at, |clock| clock.synchronize(reading));
}

fn system_clock(instant: Instant) -> WallClock {
    WallClock::new(Now { instant, wall: Timestamp::now() })
}

#[cfg(not(any(test, feature = "test-util")))]
fn with_clock<R>(instant: Instant, read: impl FnOnce(&WallClock) -> R) -> R {
    static CLOCK: std::sync::OnceLock<WallClock> = std::sync::OnceLock::new();
    read(CLOCK.get_or_init(|| system_clock(instant)))
}

#[cfg(any(test, feature = "test-util"))]
thread_local! {
    /// Each test has its own paused runtime, and so needs its own clock.
    static CLOCK: std::cell::RefCell<Option<std::sync::Arc<WallClock>>> = const { std::cell::RefCell::new(None) };
}

#[cfg(any(test, feature = "test-util"))]
fn with_clock<R>(instant: Instant, read: impl FnOnce(&WallClock) -> R) -> R {
    CLOCK.with_borrow_mut(|clock| read(clock.get_or_insert_with(|| system_clock(instant).into())))
}

/// Gives this thread another clock. A simulation uses one for each process.
#[cfg(any(test, feature = "test-util"))]
pub fn replace_clock(clock: std::sync::Arc<WallClock>) {
    CLOCK.set(Some(clock));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wrong_clock_comes_within_100_ms_of_the_reference_and_a_right_one_stays() {
        let (start, reference) = (Instant::now(), Timestamp::constant(1_800_000_000, 0));
        for (skew, limit) in [(0, 0), (700, 100), (-700, 100), (3_600_000, 100), (-86_400_000, 100)] {
            let clock = WallClock::new(Now { instant: start, wall: reference + SignedDuration::from_millis(skew) });
            for elapsed in (0..20).map(|request| Duration::from_millis(request * 2_050)) {
                let second = Timestamp::from_second((reference + elapsed).as_second()).unwrap();
                let received_at = start + elapsed + Duration::from_millis(5);
                clock.synchronize(Reading { second, sent_at: start + elapsed, received_at });
            }
            let error = clock.at(start).duration_since(reference).abs();
            assert!(error <= SignedDuration::from_millis(limit), "{skew} ms: {error:#}");
        }
    }
}
