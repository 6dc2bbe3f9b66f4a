//! The tasks of the operator. Each runs until it is told to stop.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt as _;
use tokio::{task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

/// How long a task may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A running task.
pub struct OperatorTask {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl OperatorTask {
    /// Starts a task. Cancels `failure` if it ends or panics before it is told to stop. The operator then exits, because
    /// a restart is better than an operator with a missing task.
    pub fn start<F>(name: &'static str, failure: &CancellationToken, run: impl FnOnce(CancellationToken) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let work = AssertUnwindSafe(run(stop.clone())).catch_unwind();
        let (is_stopping, failure) = (stop.clone(), failure.clone());
        let task = tokio::spawn(async move {
            let result = work.await;
            if !is_stopping.is_cancelled() {
                tracing::error!(task = name, panicked = result.is_err(), "an internal task has stopped unexpectedly");
                failure.cancel();
            }
        });
        Self { stop, task }
    }

    /// Starts a task that never ends by itself. [`Self::stop`] drops it where it waits.
    pub fn start_future<F>(name: &'static str, failure: &CancellationToken, work: F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::start(name, failure, |stop| async move {
            let _ = stop.run_until_cancelled_owned(work).await;
        })
    }

    /// Tells the task to stop, and waits until it has stopped. Aborts it after a timeout. This is safe, because all of
    /// its writes contain a `resourceVersion`.
    pub async fn stop(mut self) {
        self.stop.cancel();
        if timeout(STOP_TIMEOUT, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::timeout;

    use super::*;

    async fn rings(failure: &CancellationToken) -> bool {
        timeout(Duration::from_secs(1), failure.cancelled()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn unexpected_task_exit_or_panic_is_a_failure() {
        let failure = CancellationToken::new();
        let _ended = OperatorTask::start_future("ended", &failure, ready(()));
        assert!(rings(&failure).await);
        let failure = CancellationToken::new();
        let _broken = OperatorTask::start_future("broken", &failure, async { panic!("broken") });
        assert!(rings(&failure).await);
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_a_task_is_not_a_failure() {
        let failure = CancellationToken::new();
        let orderly = OperatorTask::start("orderly", &failure, |stop| async move { stop.cancelled().await });
        let endless = OperatorTask::start_future("endless", &failure, pending());
        let stubborn = OperatorTask::start("stubborn", &failure, |_| pending());
        assert!(!rings(&failure).await);
        for task in [orderly, endless, stubborn] {
            task.stop().await;
        }
        assert!(!rings(&failure).await);
    }
}
