//! A controller for keys instead of objects, on kube's `scheduler`.
//!
//! kube's `Controller` and `applier` reconcile only objects that exist in a `Store`. The certificate controllers cannot
//! use them: they must also act on a CA that does not exist yet and on Agents that were deleted, and a `Store` would
//! keep a second copy of each Agent in memory.

use std::{collections::HashSet, hash::Hash, pin::pin, time::Duration};

use futures::{
    FutureExt as _, Stream, StreamExt as _,
    channel::mpsc,
    stream::{self, FuturesUnordered},
};
use kube::runtime::scheduler::{ScheduleRequest, scheduler};
use tokio::{task::coop::consume_budget, time::Instant};

/// Calls `reconcile` for each triggered key, and again after the delay that it returns. Reconciles different keys
/// concurrently, but each key only once at a time. Runs until the future is dropped.
pub(super) async fn run<K, F>(triggers: impl Stream<Item = K>, reconcile: impl Fn(K) -> F)
where
    K: Clone + Eq + Hash,
    F: Future<Output = Option<Duration>>,
{
    // The channel contains at most one request for each key.
    let (requeue, requeued) = mpsc::unbounded();
    let triggers = triggers.map(|message| ScheduleRequest { message, run_at: Instant::now() });
    let mut due = pin!(scheduler(stream::select(triggers, requeued)));
    let mut reconciles = FuturesUnordered::new();
    let mut running = HashSet::new();
    let mut triggered_again = HashSet::new();
    loop {
        tokio::select! {
            biased;
            Some((key, delay)) = reconciles.next() => {
                running.remove(&key);
                if let Some(delay) = triggered_again.remove(&key).then_some(Duration::ZERO).or(delay) {
                    // This cannot fail, because the scheduler owns the receiver.
                    let _ = requeue.unbounded_send(ScheduleRequest { message: key, run_at: Instant::now() + delay });
                }
            }
            Some(key) = due.next() => if running.insert(key.clone()) {
                reconciles.push(reconcile(key.clone()).map(move |delay| (key, delay)));
            } else {
                triggered_again.insert(key);
            },
        }
        // Thousands of keys can be due at once.
        consume_budget().await;
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::time::{sleep, sleep_until, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn triggers_during_a_reconcile_cause_one_more_reconcile_after_it() {
        let (start, started) = (Instant::now(), Mutex::new(Vec::new()));
        let triggers = stream::iter([(0, 'a'), (1, 'a'), (2, 'a'), (3, 'b')])
            .then(|(second, key)| sleep_until(start + Duration::from_secs(second)).map(move |()| key));
        let reconcile = |key| {
            started.lock().push((start.elapsed().as_secs(), key));
            sleep(Duration::from_secs(10)).map(move |()| (key == 'b').then_some(Duration::from_secs(20)))
        };
        timeout(Duration::from_secs(50), run(triggers, reconcile)).await.unwrap_err();
        assert_eq!(*started.lock(), [(0, 'a'), (3, 'b'), (10, 'a'), (33, 'b')]);
    }
}
