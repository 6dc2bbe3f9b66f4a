//! A request for a report, repeated with growing delays until the agent answers.

use std::time::{Duration, Instant};

use crate::time::retry_delay;

/// How long to wait for an answer before the first repetition. The delay doubles each time. Replies are rarely lost,
/// and an agent that cannot answer must not send full reports all the time.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The maximum delay.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(900);
/// How often a new connection triggers an immediate repetition, because the request may have been lost with the
/// previous connection.
const MAX_RECONNECT_RETRIES: u32 = 3;

/// The state of one report request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum ReportRequest {
    /// The server needs no report.
    #[default]
    Closed,
    /// The server needs a report and must request it.
    Due { tries: u32 },
    /// The server has requested the report.
    Asked { tries: u32, retry_at: Instant },
}

impl ReportRequest {
    /// Opens a request. Does nothing if one is already open.
    pub(super) fn open(&mut self) {
        if matches!(self, Self::Closed) {
            *self = Self::Due { tries: 0 };
        }
    }

    /// Opens a request for a new reason. Earlier requests do not delay it.
    pub(super) fn renew(&mut self) {
        *self = Self::Due { tries: 0 };
    }

    /// Opens a request for a new reason, but does not send it before `until`.
    pub(super) fn defer(&mut self, until: Instant) {
        *self = Self::Asked { tries: 0, retry_at: until };
    }

    /// Returns whether the server must still send the request.
    pub(super) fn is_due(self) -> bool {
        matches!(self, Self::Due { .. })
    }

    /// Returns whether the agent has answered neither the request nor its first repetition.
    pub(super) fn is_ignored(self) -> bool {
        matches!(self, Self::Due { tries } | Self::Asked { tries, .. } if tries > 2)
    }

    /// Returns when the next message repeats the request.
    pub(super) fn retry_at(self) -> Option<Instant> {
        if let Self::Asked { retry_at, .. } = self { Some(retry_at) } else { None }
    }

    /// Closes the request, because the report has arrived.
    pub(super) fn close(&mut self) {
        *self = Self::Closed;
    }

    /// Repeats the request, because the agent uses a new connection.
    pub(super) fn reconnected(&mut self) {
        if let Self::Asked { tries, .. } = *self
            && tries < MAX_RECONNECT_RETRIES
        {
            *self = Self::Due { tries };
        }
    }

    /// Returns whether the next message must contain the request. If so, the request counts as sent.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        let tries = match *self {
            Self::Due { tries } => tries,
            Self::Asked { tries, retry_at } if retry_at <= now => tries,
            Self::Closed | Self::Asked { .. } => return false,
        };
        let delay = retry_delay(INITIAL_RETRY_DELAY, tries, MAX_RETRY_DELAY);
        *self = Self::Asked { tries: tries + 1, retry_at: now + delay };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_request_is_sent_at_once_and_repeated_with_growing_delays() {
        let mut request = ReportRequest::default();
        let mut now = Instant::now();
        assert!(!request.take_due(now), "nothing is wanted");
        request.open();
        assert!(request.take_due(now));
        for delay in [120, 240, 480, 900, 900] {
            request.open();
            assert!(!request.take_due(now + Duration::from_secs(delay - 1)), "before {delay} s");
            now += Duration::from_secs(delay);
            assert!(request.take_due(now), "after {delay} s");
        }
        request.close();
        assert!(!request.take_due(now + MAX_RETRY_DELAY), "the report has arrived");
    }

    #[test]
    fn reconnects_repeat_a_report_request_until_three_were_sent() {
        let now = Instant::now();
        let mut request = ReportRequest::default();
        request.open();
        let asked: Vec<bool> = (0..5)
            .map(|_| {
                let ask = request.take_due(now);
                request.reconnected();
                ask
            })
            .collect();
        assert_eq!(asked, [true, true, true, false, false]);
        request.renew();
        assert!(request.take_due(now), "a new reason");
        request.defer(now + INITIAL_RETRY_DELAY);
        assert!(!request.take_due(now), "not now");
        assert!(request.take_due(now + INITIAL_RETRY_DELAY));
    }
}
