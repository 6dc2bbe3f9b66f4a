//! Delays a reconcile until its inputs have stopped changing. The `debounce` of kube's `Controller` has no upper limit,
//! and would also delay the counters of a fleet.

use std::time::Duration;

use tokio::time::Instant;

/// How long the inputs must be unchanged before they are read, so that agents never receive a half-applied sync.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Longest delay after the first change, so that inputs that change all the time are also served.
const MAX_DELAY: Duration = Duration::from_secs(4);

/// The times of the first and the last change since the inputs were read.
#[derive(Debug, Default)]
pub struct Debounce(Option<(Instant, Instant)>);

impl Debounce {
    pub fn record_change(&mut self, now: Instant) {
        self.0 = Some((self.0.map_or(now, |(first, _)| first), now));
    }

    /// Returns when the inputs may be read, or `None` if they have not changed.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.map(|(first, last)| (last + QUIET_PERIOD).min(first + MAX_DELAY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates changes at these milliseconds. Returns when the inputs are read, up to and including `until`.
    fn reads(changes: &[u64], until: u64) -> Vec<u64> {
        let start = Instant::now();
        let mut state = Debounce::default();
        let mut reads = Vec::new();
        for millisecond in 0..=until {
            let now = start + Duration::from_millis(millisecond);
            if changes.contains(&millisecond) {
                state.record_change(now);
            }
            if state.deadline().is_some_and(|deadline| deadline <= now) {
                state = Debounce::default();
                reads.push(millisecond);
            }
        }
        reads
    }

    #[test]
    fn debounce_waits_1_second_after_last_and_at_most_4_after_first_change() {
        for (case, changes, expected) in [
            ("no change", vec![], vec![]),
            ("one change", vec![100], vec![1_100]),
            ("a burst", vec![100, 200, 900, 1_800], vec![2_800]),
            ("two bursts", vec![100, 1_200], vec![1_100, 2_200]),
            ("continuous changes", (0..=8_000).step_by(500).collect(), vec![4_000, 8_500]),
        ] {
            assert_eq!(reads(&changes, 9_000), expected, "{case}");
        }
    }
}
