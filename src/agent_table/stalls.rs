//! Notices that this process has not run for a while: it was stopped, or its machine was paused.
//!
//! Its sockets then contain what agents have said in the meantime. Until it has read them, its facts are old. Otherwise
//! the time of the stall would count as soak, also for an agent that has died during it.

use std::time::Duration;

use jiff::Timestamp;
use opamp::time::Now;
use parking_lot::Mutex;

/// A longer time between two observations is a stall. The reporter observes four times a second.
const STALL: Duration = Duration::from_secs(2);

/// How long the replica needs after a stall to read its sockets, and to send the changes.
const RECOVERY: Duration = Duration::from_secs(3);

/// When the process has last run, and its last stall. The reporter observes, and the bridge asks.
#[derive(Default)]
pub struct Stalls(Mutex<Observations>);

#[derive(Default)]
struct Observations {
    /// `None` until the reporter runs.
    observed_at: Option<Now>,
    last: Option<Stall>,
}

#[derive(Clone, Copy)]
struct Stall {
    began: Now,
    ended: Now,
}

impl Stalls {
    /// Records that the process runs.
    pub(super) fn observe(&self, now: Now) {
        let mut observations = self.0.lock();
        observations.last = observations.last_stall(now);
        observations.observed_at = Some(now);
    }

    /// Returns for how long agents may have said something that this replica has not read.
    pub(super) fn unread_for(&self, now: Now) -> Duration {
        self.recent(now).map_or(Duration::ZERO, |stall| now.instant.saturating_duration_since(stall.began.instant))
    }

    /// Right after a stall, returns the last time at which agents were known to be there.
    pub fn unread_since(&self, now: Now) -> Option<Timestamp> {
        Some(self.recent(now)?.began.wall)
    }

    fn recent(&self, now: Now) -> Option<Stall> {
        self.0.lock().last_stall(now).filter(|stall| stall.is_recent(now))
    }
}

impl Observations {
    /// Includes a stall that has ended just now, and that the reporter has not observed yet.
    fn last_stall(&self, now: Now) -> Option<Stall> {
        let observed_at = self.observed_at?;
        if now.instant.saturating_duration_since(observed_at.instant) <= STALL {
            return self.last;
        }
        let unfinished = self.last.filter(|stall| stall.is_recent(observed_at));
        Some(Stall { began: unfinished.map_or(observed_at, |stall| stall.began), ended: now })
    }
}

impl Stall {
    fn is_recent(&self, now: Now) -> bool {
        now.instant < self.ended.instant + RECOVERY
    }
}
