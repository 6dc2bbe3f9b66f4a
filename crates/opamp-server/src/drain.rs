//! Graceful shutdown: closes WebSockets one after the other, not all at once.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    task::{Poll, Waker},
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

/// Tells every task that the server shuts down, and assigns each WebSocket a time to close.
#[derive(Debug)]
pub struct Drain {
    spacing: Duration,
    next: AtomicU32,
    /// When the drain started, and the interval between two closed WebSockets.
    schedule: OnceLock<(Instant, Duration)>,
    started: CancellationToken,
}

impl Drain {
    /// Returns a drain that has not started. It closes `per_second` WebSockets per second.
    pub fn new(per_second: u32) -> Self {
        let spacing = Duration::from_secs(1) / per_second.max(1);
        Self { spacing, next: AtomicU32::new(0), schedule: OnceLock::new(), started: CancellationToken::new() }
    }

    /// Starts the drain. Uses a higher rate if `connections` connections would otherwise take longer than `within`. A
    /// second call has no effect.
    pub fn start(&self, connections: usize, within: Duration, now: Instant) {
        let share = within / u32::try_from(connections).unwrap_or(u32::MAX).max(1);
        // In this order: a task that wakes up looks at the schedule.
        self.schedule.get_or_init(|| (now, self.spacing.min(share)));
        self.started.cancel();
    }

    /// Waits until the drain starts.
    pub async fn started(&self) {
        let mut cancelled = pin!(self.started.cancelled());
        let mut registered: Option<Waker> = None;
        poll_fn(|context| {
            // Each message polls this future, and the token would take two locks that all connections share.
            let is_registered = registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
            if is_registered && self.schedule.get().is_none() {
                return Poll::Pending;
            }
            registered = Some(context.waker().clone());
            cancelled.as_mut().poll(context)
        })
        .await;
    }

    /// Returns when the calling WebSocket must close. Each WebSocket calls this once, after [`Self::started`].
    pub fn closing_time(&self, now: Instant) -> Instant {
        let place = self.next.fetch_add(1, Ordering::Relaxed);
        self.schedule.get().map_or(now, |(start, spacing)| *start + spacing.saturating_mul(place))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn drain_spaces_connection_closes_at_the_configured_rate() {
        let drain = Drain::new(500);
        let now = Instant::now();
        assert!(drain.started().now_or_never().is_none());
        drain.start(10, Duration::from_secs(10), now);
        drain.start(10, Duration::from_secs(10), now + Duration::from_secs(9));
        assert!(drain.started().now_or_never().is_some());
        for place in 0..3 {
            assert_eq!(drain.closing_time(now + Duration::from_secs(1)), now + Duration::from_millis(2) * place);
        }
    }

    #[test]
    fn task_that_has_polled_many_times_sees_the_start() {
        let drain = Drain::new(500);
        let mut started = pin!(drain.started());
        for _ in 0..3 {
            assert!(started.as_mut().now_or_never().is_none());
        }
        drain.start(10, Duration::from_secs(10), Instant::now());
        assert!(started.now_or_never().is_some());
    }

    #[test]
    fn drain_exceeds_its_rate_to_close_all_connections_in_time() {
        let (drain, now) = (Drain::new(500), Instant::now());
        drain.start(15_000, Duration::from_secs(15), now);
        let last = (0..15_000).map(|_| drain.closing_time(now)).last().unwrap();
        assert_eq!(last, now + Duration::from_millis(14_999));
    }
}
