//! Decides which tests run at the same time, on a machine with two cores.

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The number of light tests that run at the same time.
const PLACES: u32 = 4;
static FREE_PLACES: Semaphore = Semaphore::const_new(PLACES as usize);

/// A test passes the queue of its own load, and then those of all earlier loads. So only one test of a later load
/// waits among those of an earlier one.
static QUEUES: [Mutex<()>; 5] = [const { Mutex::const_new(()) }; 5];

/// What a test needs of the machine. Tests begin in this order. Those that need several places come first, so that
/// places are rarely idle. `Light` comes last, so that no long test ends alone.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Load {
    /// It has tight limits on time, so no other test holds a place.
    Measuring,
    /// It keeps the API server busy, and has no tight limit on time. Two of them run at the same time.
    Heavy,
    /// It waits for a minute or more, and does little. It holds a place only while it begins.
    Waiting,
    /// It has few agents, and takes a minute.
    Long,
    /// It has few agents, and takes seconds.
    Light,
}

/// The places that a test holds. Dropping them lets the next test begin.
#[derive(Default)]
pub struct Places {
    _permit: Option<SemaphorePermit<'static>>,
}

impl Places {
    /// Waits until a test with this load may run.
    pub async fn take(load: Load) -> Self {
        let mut turns = Vec::new();
        for queue in QUEUES[..=load as usize].iter().rev() {
            turns.push(queue.lock().await);
        }
        let count = match load {
            Load::Measuring => PLACES,
            Load::Heavy => PLACES / 2,
            Load::Waiting | Load::Long | Load::Light => 1,
        };
        Self { _permit: Some(FREE_PLACES.acquire_many(count).await.expect("nothing closes the semaphore")) }
    }
}
