//! The sequence numbers of one agent, across all connections and transports.

use std::time::{Duration, Instant};

use crate::{
    inbound::PayloadDigest,
    time::{Rate, TokenBucket},
};

/// The session requests a full report for up to this many consecutive gaps, then for at most one gap per
/// [`GAP_INTERVAL`]. More gaps come from an agent that counts incorrectly or from two agents with the same instance UID.
/// If the session reacted to every gap, they would send full reports, and cause the next gap, as fast as the connection
/// allows (STS-07).
const MAX_GAP_BURST: u32 = 10;
const GAP_INTERVAL: Duration = Duration::from_secs(6);

/// A message, identified by its sequence number and its content.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct MessageKey {
    pub(super) number: u64,
    pub(super) digest: PayloadDigest,
}

impl MessageKey {
    /// Returns whether this message is the next one after `previous`. 0 follows the largest number (AMB-04).
    pub(super) fn follows(self, previous: Self) -> bool {
        self.number == previous.number.wrapping_add(1)
    }
}

/// The position of a message relative to the previous one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SequenceOrder {
    /// The first message. Any number is valid (AMB-01).
    First,
    /// The next message.
    Next,
    /// A retransmission of the previous message (AMB-03).
    Retransmission,
    /// The number is too high: messages were lost or reordered (CMP-05).
    GapForward,
    /// The number is too low: messages were reordered, or the agent has restarted its counter (CMP-06).
    GapBack,
}

impl SequenceOrder {
    /// Accepts a message as the new `last` one, whatever its number is (CMP-09), and returns its position.
    pub(super) fn advance(last: &mut Option<MessageKey>, next: MessageKey) -> Self {
        match last.replace(next) {
            None => Self::First,
            Some(last) if next == last => Self::Retransmission,
            Some(last) if next.follows(last) => Self::Next,
            Some(last) if next.number > last.number => Self::GapForward,
            Some(_) => Self::GapBack,
        }
    }
}

/// Limits how many gaps trigger a request for a full report.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GapLimiter {
    bucket: TokenBucket,
}

impl GapLimiter {
    /// Records a gap. If there were too many, returns the time before which the session must not request a report for
    /// this one.
    pub(super) fn record(&mut self, now: Instant) -> Option<Instant> {
        self.bucket.try_take(Rate { burst: MAX_GAP_BURST, interval: GAP_INTERVAL }, now).err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(number: u64, content: &str) -> MessageKey {
        MessageKey { number, digest: PayloadDigest::of(content.as_bytes()) }
    }

    #[test]
    fn sequence_starts_at_any_number_and_wraps_to_zero() {
        // CMP-04, AMB-04
        for (begin, next) in [(0, 1), (1, 2), (57, 58), (u64::MAX, 0)] {
            let mut last = None;
            assert_eq!(SequenceOrder::advance(&mut last, message(begin, "a")), SequenceOrder::First);
            assert_eq!(
                SequenceOrder::advance(&mut last, message(next, "b")),
                SequenceOrder::Next,
                "{next} after {begin}"
            );
        }
    }

    #[test]
    fn unexpected_sequence_number_is_a_gap_and_becomes_the_baseline() {
        // CMP-05, CMP-06, CMP-09, AMB-03
        for (case, number, content, step) in [
            ("one lost", 7, "b", SequenceOrder::GapForward),
            ("from the beginning", 0, "b", SequenceOrder::GapBack),
            ("the one before", 4, "b", SequenceOrder::GapBack),
            ("same number, other content", 5, "b", SequenceOrder::GapBack),
            ("same number, same content", 5, "a", SequenceOrder::Retransmission),
        ] {
            let mut last = None;
            let _ = SequenceOrder::advance(&mut last, message(5, "a"));
            assert_eq!(SequenceOrder::advance(&mut last, message(number, content)), step, "{case}");
            assert_eq!(
                SequenceOrder::advance(&mut last, message(number + 1, "c")),
                SequenceOrder::Next,
                "after {case}"
            );
        }
    }

    #[test]
    fn gap_limiter_allows_ten_requests_then_one_every_six_seconds() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut gaps = GapLimiter::default();
        for gap in 0..10 {
            assert_eq!(gaps.record(begin), None, "gap {gap}");
        }
        for _ in 0..100 {
            assert_eq!(gaps.record(begin), Some(at(6)), "however many");
        }
        assert_eq!(gaps.record(at(6)), None);
        assert_eq!(gaps.record(at(7)), Some(at(12)));
        assert!((0..10).all(|_| gaps.record(at(100)).is_none()), "they are forgotten");
    }
}
