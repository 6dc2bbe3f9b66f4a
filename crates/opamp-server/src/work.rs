//! Shares work between clients, and keeps long work away from the threads of the runtime.
//!
//! A runtime polls its tasks in the order in which they wake up. A client with ten thousand connections would thus get
//! ten thousand turns for each turn of another client. In a [`FairQueue`], the tasks of a client wait behind each other
//! instead. A client that is alone still works without pauses.

use std::{collections::HashMap, panic::resume_unwind, sync::Arc, time::Duration};

use opamp::shares::ShareKey;
use parking_lot::Mutex;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{block_in_place, spawn_blocking, yield_now},
    time::Instant,
};

/// Parsing more bytes than this can take more than a few milliseconds.
pub const LONG_WORK_BYTES: usize = 16 << 10;

/// After work that took this long, a task lets other tasks run.
const TIME_SLICE: Duration = Duration::from_micros(200);

/// Calls `work`, which parses or creates about this many bytes. If that can take long, uses [`off_runtime`].
pub fn without_stalling<R>(bytes: usize, work: impl FnOnce() -> R) -> R {
    if bytes > LONG_WORK_BYTES { off_runtime(work) } else { work() }
}

/// Calls `work`, while another thread takes over the other tasks of this one. The caller must limit the number of such
/// threads, for example with a [`Turn`].
pub fn off_runtime<R>(work: impl FnOnce() -> R) -> R {
    if has_workers() { block_in_place(work) } else { work() }
}

/// Calls `work` on a thread of its own, so that the calling task can wait for other things, too. The caller must limit
/// the number of such threads. A runtime with one thread does the work itself, so that tests are deterministic.
pub async fn in_background<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    if !has_workers() {
        return work();
    }
    spawn_blocking(work).await.unwrap_or_else(|panic| resume_unwind(Box::new(panic)))
}

fn has_workers() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// How many turns may run at the same time.
#[derive(Clone, Copy, Debug)]
pub struct Concurrency {
    /// The turns of one client.
    pub client: usize,
    /// The turns of all clients in one namespace. Less than `total`, so that other namespaces need not wait for it.
    pub namespace: usize,
    /// All turns.
    pub total: usize,
}

impl Concurrency {
    /// For work that takes seconds and tens of megabytes, such as compiling a revision.
    pub const HEAVY: Self = Self { client: 1, namespace: 1, total: 2 };
}

/// Gives turns to clients. Clients take turns within their namespace, and namespaces take turns. Clones share the queue.
#[derive(Clone, Debug)]
pub struct FairQueue(Arc<Lines>);

#[derive(Debug)]
struct Lines {
    concurrency: Concurrency,
    total: Arc<Semaphore>,
    /// The line of each client and namespace that waits or works, by its digest, and the number of tasks in it.
    by_digest: Mutex<HashMap<u64, (Arc<Semaphore>, usize)>>,
}

/// The permission to work. Dropping it ends the turn.
#[derive(Debug)]
pub struct Turn {
    /// `None` until the permit is granted. The permits are dropped before the task leaves its lines.
    permits: [Option<OwnedSemaphorePermit>; 3],
    queue: FairQueue,
    key: ShareKey,
}

impl FairQueue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(concurrency: Concurrency) -> Self {
        let total = Arc::new(Semaphore::new(concurrency.total));
        Self(Arc::new(Lines { concurrency, total, by_digest: Mutex::default() }))
    }

    /// Waits for the turn of a client. Dropping the future leaves the queue.
    pub async fn turn(&self, key: ShareKey) -> Turn {
        let Concurrency { client, namespace, .. } = self.0.concurrency;
        let lines = [self.join(key.client, client), self.join(key.namespace, namespace), Arc::clone(&self.0.total)];
        let mut turn = Turn { permits: [None, None, None], queue: self.clone(), key };
        for (permit, line) in turn.permits.iter_mut().zip(lines) {
            // The semaphores are never closed.
            *permit = line.acquire_owned().await.ok();
        }
        turn
    }

    /// Calls `work` in the turn of a client.
    pub async fn run<R>(&self, key: ShareKey, work: impl FnOnce() -> R) -> R {
        let turn = self.turn(key).await;
        let started = Instant::now();
        let result = work();
        if started.elapsed() > TIME_SLICE {
            // The turn lasts, so that a thousand busy connections wait here and not in the queue of the runtime. There
            // they would delay each step of every other task, such as the report of a failure to the leader.
            yield_now().await;
        }
        drop(turn);
        result
    }

    fn join(&self, digest: u64, permits: usize) -> Arc<Semaphore> {
        let mut lines = self.0.by_digest.lock();
        let (line, tasks) = lines.entry(digest).or_insert_with(|| (Arc::new(Semaphore::new(permits)), 0));
        *tasks += 1;
        Arc::clone(line)
    }

    fn leave(&self, digest: u64) {
        let mut lines = self.0.by_digest.lock();
        let Some((_, tasks)) = lines.get_mut(&digest) else { return };
        *tasks -= 1;
        if *tasks == 0 {
            lines.remove(&digest);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.permits = [None, None, None];
        self.queue.leave(self.key.client);
        self.queue.leave(self.key.namespace);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::{FutureExt as _, future::join_all};

    use super::*;

    /// Returns the clients in the order of their turns, if all ask at once and one works at a time.
    async fn order(clients: Vec<(&'static str, String)>) -> Vec<(&'static str, String)> {
        let queue = FairQueue::new(Concurrency { client: 1, namespace: 1, total: 1 });
        let order = Arc::new(Mutex::new(Vec::new()));
        let first = queue.turn(ShareKey::default()).await;
        let mut tasks = Vec::new();
        for (namespace, client) in clients {
            let (queue, order) = (queue.clone(), Arc::clone(&order));
            let key = ShareKey::of(&client, Some(namespace));
            tasks.push(tokio::spawn(async move { queue.run(key, || order.lock().push((namespace, client))).await }));
            yield_now().await;
        }
        drop(first);
        join_all(tasks).await;
        assert!(queue.0.by_digest.lock().is_empty());
        order.lock().clone()
    }

    #[tokio::test]
    async fn client_does_not_wait_for_the_backlog_of_another_client() {
        let mut clients = vec![("shop", "loud".to_owned()); 100];
        clients.push(("shop", "quiet".into()));
        assert_eq!(order(clients).await[1], ("shop", "quiet".into()));
    }

    #[tokio::test]
    async fn namespace_does_not_wait_for_the_many_clients_of_another_namespace() {
        let mut clients: Vec<_> = (0..100).map(|number| ("shop", number.to_string())).collect();
        clients.push(("bank", "quiet".into()));
        assert_eq!(order(clients).await[1], ("bank", "quiet".into()));
    }

    #[tokio::test]
    async fn other_task_does_not_wait_behind_all_busy_clients() {
        let queue = FairQueue::new(Concurrency { client: 1, namespace: 2, total: 2 });
        let turns = Arc::new(Mutex::new(0));
        for client in 0..100 {
            let (queue, turns) = (queue.clone(), Arc::clone(&turns));
            let long_work = move || {
                let started = Instant::now();
                while started.elapsed() <= TIME_SLICE {}
                *turns.lock() += 1;
            };
            tokio::spawn(async move { queue.run(ShareKey::of(&client.to_string(), Some("shop")), long_work).await });
        }
        let turns_before = tokio::spawn(async move { *turns.lock() }).await.unwrap();
        // tokio may wake tasks that have yielded before it reaches the end of its queue.
        assert!(turns_before < 10, "{turns_before} turns came first");
    }

    #[tokio::test]
    async fn client_that_gives_up_leaves_nothing_behind() {
        let queue = FairQueue::new(Concurrency { client: 1, namespace: 1, total: 1 });
        let first = queue.turn(ShareKey::default()).await;
        assert!(queue.turn(ShareKey::of("other", Some("shop"))).now_or_never().is_none());
        drop(first);
        assert!(queue.0.by_digest.lock().is_empty());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_long_work() {
        let long_work = tokio::spawn(async {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            without_stalling(LONG_WORK_BYTES + 1, || receiver.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(long_work.await.unwrap(), Ok(()));
    }
}
