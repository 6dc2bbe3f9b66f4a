//! The agents of this replica whose facts the leader does not know yet.
//!
//! The queue stores no facts, and names an agent at most once for each priority. So an agent that changes all the time
//! costs no more than one that changes once a second.

use std::{
    collections::{HashSet, VecDeque},
    time::{Duration, Instant},
};

use opamp::InstanceUid;
use parking_lot::Mutex;

/// An ordinary change waits this long. An offer and its result then travel as one, and in a small fleet the Agent
/// shows a change before the counters do.
const COALESCING: Duration = Duration::from_secs(1);

/// How soon the leader must hear of a change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Priority {
    /// The agent has failed or has become unhealthy, so a rollout may have to stop.
    Problem,
    Ordinary,
}

/// The queue. The bridge fills it, and the reporter empties it.
#[derive(Debug, Default)]
pub struct ChangedAgents(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    problems: Queue,
    ordinary: Queue,
    /// The agents that a new leader has not heard of, and when the listing began.
    unlisted: Vec<Change>,
}

#[derive(Debug, Default)]
struct Queue {
    changes: VecDeque<Change>,
    agents: HashSet<InstanceUid>,
}

/// An agent, and the time of its first change that the leader does not know.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Change {
    pub uid: InstanceUid,
    pub at: Instant,
}

impl Queue {
    fn push(&mut self, change: Change) {
        if self.agents.insert(change.uid) {
            self.changes.push_back(change);
        }
    }

    fn pop_if(&mut self, is_due: impl FnOnce(Instant) -> bool) -> Option<Change> {
        let change = *self.changes.front().filter(|change| is_due(change.at))?;
        self.changes.pop_front();
        self.agents.remove(&change.uid);
        Some(change)
    }
}

impl ChangedAgents {
    /// Records that the facts of an agent have changed, or are gone.
    pub fn mark(&self, uid: InstanceUid, priority: Priority, now: Instant) {
        let mut queues = self.0.lock();
        match priority {
            Priority::Problem => queues.problems.push(Change { uid, at: now }),
            Priority::Ordinary => queues.ordinary.push(Change { uid, at: now }),
        }
    }

    /// Forgets all changes, because no leader takes them. The next one gets a listing.
    pub(super) fn clear(&self) {
        *self.0.lock() = Queues::default();
    }

    /// Adds agents that must be sent without delay: all for a new leader, those of a lost batch, or wanted ones.
    pub(super) fn list(&self, changes: impl IntoIterator<Item = Change>) {
        self.0.lock().unlisted.extend(changes);
    }

    /// Takes the next change that is due. `preferred` comes first, so that the caller can keep a flood of problems from
    /// delaying everything else.
    pub(super) fn take(&self, preferred: Priority, now: Instant) -> Option<Change> {
        let mut queues = self.0.lock();
        if preferred == Priority::Problem
            && let Some(problem) = queues.problems.pop_if(|_| true)
        {
            return Some(problem);
        }
        let unlisted = queues.unlisted.pop();
        unlisted
            .or_else(|| queues.ordinary.pop_if(|at| at + COALESCING <= now))
            .or_else(|| queues.problems.pop_if(|_| true))
    }

    /// Returns whether a listing has agents left.
    pub(super) fn is_listing(&self) -> bool {
        !self.0.lock().unlisted.is_empty()
    }

    /// Returns the time of the oldest change that waits.
    pub(super) fn oldest(&self) -> Option<Instant> {
        let queues = self.0.lock();
        let first = [&queues.problems, &queues.ordinary].into_iter().filter_map(|queue| queue.changes.front());
        first.chain(&queues.unlisted).map(|change| change.at).min()
    }
}
