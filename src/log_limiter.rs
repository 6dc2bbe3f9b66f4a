//! Limits log lines that clients can trigger at any rate. Writes one line of each kind per interval, with a count, so
//! that many clients cannot fill the disk or hide other lines.

use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The default interval between two lines of one kind.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// The default maximum number of kinds that are limited separately.
pub const MAX_KINDS: usize = 1_000;

/// Remembers which lines were written recently, and how many were suppressed since then.
#[derive(Debug)]
pub struct LogLimiter<Kind, Line> {
    interval: Duration,
    max_kinds: usize,
    /// The key `None` stands for all kinds above the limit.
    lines: Mutex<HashMap<Option<Kind>, LastLine<Line>>>,
}

#[derive(Debug)]
struct LastLine<Line> {
    written_at: Instant,
    /// The number of lines since then, and the last of them.
    suppressed: Option<(u64, Line)>,
}

impl<Kind, Line> Default for LogLimiter<Kind, Line> {
    fn default() -> Self {
        Self::new(INTERVAL, MAX_KINDS)
    }
}

impl<Kind, Line> LogLimiter<Kind, Line> {
    /// Creates a limiter that permits one line of each kind per `interval`. If there are more than `max_kinds` kinds,
    /// the others share one line.
    #[must_use]
    pub fn new(interval: Duration, max_kinds: usize) -> Self {
        Self { interval, max_kinds, lines: Mutex::default() }
    }
}

impl<Kind: Eq + Hash, Line: Clone> LogLimiter<Kind, Line> {
    /// Records one occurrence. If a line is to be written now, returns how many occurrences it stands for.
    pub fn record(&self, kind: Kind, line: &Line, now: Instant) -> Option<u64> {
        let (mut lines, kind) = (self.lines.lock(), Some(kind));
        let kind = if lines.contains_key(&kind) || lines.len() < self.max_kinds { kind } else { None };
        let Some(last) = lines.get_mut(&kind) else {
            lines.insert(kind, LastLine { written_at: now, suppressed: None });
            return Some(1);
        };
        let count = last.suppressed.take().map_or(1, |(count, _)| count + 1);
        if now < last.written_at + self.interval {
            last.suppressed = Some((count, line.clone()));
            return None;
        }
        last.written_at = now;
        Some(count)
    }

    /// Forgets the kinds whose interval has passed. Returns their suppressed lines, each with its count. Call this
    /// every few seconds if there can be many kinds.
    pub fn take_suppressed(&self, now: Instant) -> Vec<(Line, u64)> {
        let mut suppressed = Vec::new();
        self.lines.lock().retain(|_, last| {
            let is_recent = now < last.written_at + self.interval;
            if !is_recent {
                suppressed.extend(last.suppressed.take().map(|(count, line)| (line, count)));
            }
            is_recent
        });
        suppressed
    }

    /// Returns whether no line is remembered.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.lines.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_one_line_per_interval_with_the_number_of_occurrences() {
        let start = Instant::now();
        let limiter = LogLimiter::default();
        let at = |second| start + Duration::from_secs(second);
        for second in 0..25 {
            let expected = [(0, 1), (10, 10), (20, 10)].into_iter().find(|(written, _)| *written == second);
            assert_eq!(limiter.record((), &second, at(second)), expected.map(|(_, count)| count), "{second}");
        }
        assert_eq!(limiter.take_suppressed(at(29)), []);
        assert_eq!(limiter.take_suppressed(at(30)), [(24, 4)]);
        assert!(limiter.is_empty());
    }

    #[test]
    fn kinds_above_the_limit_share_one_line() {
        let now = Instant::now();
        let limiter = LogLimiter::new(INTERVAL, 3);
        let written = (0..10).filter(|kind| limiter.record(*kind, &(), now).is_some()).count();
        assert_eq!(written, 4, "three kinds and one line for all others");
    }
}
