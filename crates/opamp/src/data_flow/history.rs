//! The values of one counter over time.

use std::collections::VecDeque;

use super::{DELAY_LIMIT, PERIOD_SECONDS};

/// A period, the delay before it, and a margin.
const KEPT_SECONDS: u32 = PERIOD_SECONDS + DELAY_LIMIT + 60;

/// Each change of a counter that began at 0, with the age of the run in seconds.
#[derive(Debug, Default)]
pub struct History(VecDeque<(u32, u64)>);

impl History {
    /// Records the counter's value. A lower one than before is ignored.
    pub fn record(&mut self, value: u64, age: u32) {
        if value > self.latest() {
            self.0.push_back((age, value));
        }
        // The last change before the kept time has the value at its start.
        while self.0.get(1).is_some_and(|(changed_at, _)| age.saturating_sub(*changed_at) > KEPT_SECONDS) {
            self.0.pop_front();
        }
    }

    pub fn latest(&self) -> u64 {
        self.0.back().map_or(0, |(_, value)| *value)
    }

    /// Returns when the counter last grew.
    pub fn changed_at(&self) -> Option<u32> {
        self.0.back().map(|(age, _)| *age)
    }

    /// Returns by how much the counter has grown in the `seconds` before `end`.
    pub fn growth(&self, seconds: u32, end: u32) -> u64 {
        let at_start = if seconds >= end { 0 } else { self.at(end - seconds) };
        self.at(end) - at_start
    }

    pub fn at(&self, age: u32) -> u64 {
        let changes = self.0.partition_point(|(changed_at, _)| *changed_at <= age);
        changes.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}
