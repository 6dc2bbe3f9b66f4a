//! The deadlines of all agents. Postponing a deadline does not change the heap: the agent is checked when the old
//! deadline expires, and then gets a new one.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    time::{Duration, Instant},
};

use opamp::InstanceUid;
use opamp_server::now;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout_at};

/// How long to wait if no agent has a deadline.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The deadlines of all agents. Each agent has one entry, and one more for each deadline that was replaced by an
/// earlier one.
#[derive(Default)]
pub struct Deadlines {
    heap: Mutex<BinaryHeap<Reverse<AgentDeadline>>>,
    earlier_deadline: Notify,
}

/// A deadline and the agent that it belongs to. The order is that of the times.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct AgentDeadline {
    pub at: Instant,
    pub uid: InstanceUid,
}

/// The entry in [`Deadlines`] that counts for one agent. All other entries of the agent are obsolete.
#[derive(Debug, Default)]
pub struct Timer {
    scheduled: Option<Instant>,
}

/// What an expired entry means.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TimerEvent {
    /// An earlier entry has replaced it, or the agent has no deadline any more.
    Obsolete,
    /// The agent's deadline has moved to this time, for which the caller must add an entry.
    Postponed(Instant),
    Due,
}

impl Timer {
    /// Returns the agent's deadline if it is earlier than the current entry. The caller must then add an entry for it.
    pub fn advance(&mut self, deadline: Option<Instant>) -> Option<Instant> {
        let deadline = deadline?;
        if self.scheduled.is_some_and(|scheduled| scheduled <= deadline) {
            return None;
        }
        self.scheduled = Some(deadline);
        Some(deadline)
    }

    /// Handles an expired entry. `deadline` is the agent's current deadline.
    pub fn expire(&mut self, entry: Instant, deadline: Option<Instant>, now: Instant) -> TimerEvent {
        if self.scheduled != Some(entry) {
            return TimerEvent::Obsolete;
        }
        self.scheduled = None;
        let Some(deadline) = deadline else { return TimerEvent::Obsolete };
        if deadline <= now {
            return TimerEvent::Due;
        }
        self.scheduled = Some(deadline);
        TimerEvent::Postponed(deadline)
    }
}

/// Returns the earliest of the times that are set.
pub fn earliest(times: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    times.into_iter().flatten().min()
}

impl Deadlines {
    /// Schedules a check of an agent.
    pub fn add(&self, deadline: Instant, uid: InstanceUid) {
        let mut heap = self.heap.lock();
        let is_first = heap.peek().is_none_or(|Reverse(first)| deadline < first.at);
        heap.push(Reverse(AgentDeadline { at: deadline, uid }));
        if is_first {
            self.earlier_deadline.notify_one();
        }
    }

    /// Waits until a deadline expires, and returns all expired deadlines. This method is cancel safe.
    pub async fn expired(&self) -> Vec<AgentDeadline> {
        loop {
            let now = now().instant;
            let due = self.take_due(now);
            if !due.is_empty() {
                return due;
            }
            let next = self.next().unwrap_or(now + MAX_WAIT);
            let _ = timeout_at(next.into(), self.earlier_deadline.notified()).await;
        }
    }

    fn take_due(&self, now: Instant) -> Vec<AgentDeadline> {
        let mut heap = self.heap.lock();
        let mut due = Vec::new();
        while let Some(&Reverse(first)) = heap.peek()
            && first.at <= now
        {
            heap.pop();
            due.push(first);
        }
        if heap.is_empty() {
            heap.shrink_to_fit();
        }
        due
    }

    fn next(&self) -> Option<Instant> {
        self.heap.lock().peek().map(|Reverse(first)| first.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(timers: &Deadlines, uid: InstanceUid, deadline: Option<Instant>, timer: &mut Timer) {
        if let Some(deadline) = timer.advance(deadline) {
            timers.add(deadline, uid);
        }
    }

    #[test]
    fn earliest_deadline_expires_first_and_later_ones_add_no_entry() {
        let timers = Deadlines::default();
        let (start, uid) = (Instant::now(), InstanceUid::generate());
        let mut timer = Timer::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        for deadline in [Some(at(300)), Some(at(301)), None, Some(at(400))] {
            set(&timers, uid, deadline, &mut timer);
        }
        assert_eq!(timers.heap.lock().len(), 1);
        set(&timers, uid, Some(at(3)), &mut timer);
        assert_eq!((timers.take_due(start), timers.next()), (vec![], Some(at(3))));
        assert_eq!((timers.take_due(at(3)), timers.next()), (vec![AgentDeadline { at: at(3), uid }], Some(at(300))));
    }

    #[test]
    fn superseded_deadline_is_ignored() {
        let timers = Deadlines::default();
        let (start, uid) = (Instant::now(), InstanceUid::generate());
        let mut timer = Timer::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        set(&timers, uid, Some(at(300)), &mut timer);
        set(&timers, uid, Some(at(3)), &mut timer);
        let mut counted = 0;
        for second in [3, 300, 303, 600] {
            for AgentDeadline { at: deadline, .. } in timers.take_due(at(second)) {
                if timer.expire(deadline, Some(deadline), at(second)) == TimerEvent::Due {
                    counted += 1;
                    set(&timers, uid, Some(deadline + Duration::from_secs(300)), &mut timer);
                }
            }
        }
        assert_eq!(counted, 2, "at 3 and at 303");
        assert_eq!(timers.heap.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_deadline_wakes_the_waiting_task() {
        let timers = Deadlines::default();
        let (start, early, late) = (now().instant, InstanceUid::generate(), InstanceUid::generate());
        let at = |seconds| start + Duration::from_secs(seconds);
        set(&timers, late, Some(at(300)), &mut Timer::default());
        let set_sooner = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            set(&timers, early, Some(at(2)), &mut Timer::default());
        };
        let (expired, ()) = tokio::join!(timers.expired(), set_sooner);
        assert_eq!(expired, [AgentDeadline { at: at(2), uid: early }]);
        assert_eq!(timers.expired().await, [AgentDeadline { at: at(300), uid: late }]);
    }
}
