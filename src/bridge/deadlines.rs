//! The deadlines of all sessions. Postponing a deadline does not change the heap: the session is checked when the old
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

/// How long to wait if no session has a deadline.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The deadlines of all sessions. Each session has one entry, and one more for each deadline that was replaced by an
/// earlier one.
#[derive(Default)]
pub struct Deadlines {
    heap: Mutex<BinaryHeap<Reverse<AgentDeadline>>>,
    earlier_deadline: Notify,
}

/// A deadline and the agent that it belongs to.
pub type AgentDeadline = (Instant, InstanceUid);

/// Returns `deadline` if the heap needs it, because it is earlier than `timer`, the session's current entry. The caller
/// must ignore all other entries of the session when they expire.
pub fn advance_timer(timer: &mut Option<Instant>, deadline: Option<Instant>) -> Option<Instant> {
    let earlier = deadline.filter(|deadline| timer.is_none_or(|set| *deadline < set))?;
    Some(*timer.insert(earlier))
}

impl Deadlines {
    /// Schedules a check of a session.
    pub fn add(&self, deadline: Instant, uid: InstanceUid) {
        let mut heap = self.heap.lock();
        let is_first = heap.peek().is_none_or(|Reverse((first, _))| deadline < *first);
        heap.push(Reverse((deadline, uid)));
        if is_first {
            self.earlier_deadline.notify_one();
        }
    }

    /// Waits until a deadline expires, and returns all expired deadlines. This method is cancel safe.
    pub async fn expired(&self) -> Vec<AgentDeadline> {
        loop {
            let now = now().instant;
            let (due, next) = self.take(now);
            if !due.is_empty() {
                return due;
            }
            let next = next.unwrap_or(now + MAX_WAIT);
            let _ = timeout_at(next.into(), self.earlier_deadline.notified()).await;
        }
    }

    fn take(&self, now: Instant) -> (Vec<AgentDeadline>, Option<Instant>) {
        let mut heap = self.heap.lock();
        let mut due = Vec::new();
        while let Some(Reverse((deadline, uid))) = heap.peek().copied() {
            if deadline > now {
                return (due, Some(deadline));
            }
            heap.pop();
            due.push((deadline, uid));
        }
        heap.shrink_to(0);
        (due, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(timers: &Deadlines, uid: InstanceUid, deadline: Option<Instant>, timer: &mut Option<Instant>) {
        if let Some(deadline) = advance_timer(timer, deadline) {
            timers.add(deadline, uid);
        }
    }

    #[test]
    fn earliest_deadline_expires_first_and_later_ones_add_no_entry() {
        let timers = Deadlines::default();
        let (start, uid) = (Instant::now(), InstanceUid::generate());
        let mut timer = None;
        let at = |seconds| start + Duration::from_secs(seconds);
        for deadline in [Some(at(300)), Some(at(301)), None, Some(at(400))] {
            set(&timers, uid, deadline, &mut timer);
        }
        assert_eq!(timers.heap.lock().len(), 1);
        set(&timers, uid, Some(at(3)), &mut timer);
        assert_eq!(timers.take(start), (vec![], Some(at(3))));
        assert_eq!(timers.take(at(3)), (vec![(at(3), uid)], Some(at(300))));
    }

    #[test]
    fn superseded_deadline_is_ignored() {
        let timers = Deadlines::default();
        let (start, uid) = (Instant::now(), InstanceUid::generate());
        let mut timer = None;
        let at = |seconds| start + Duration::from_secs(seconds);
        set(&timers, uid, Some(at(300)), &mut timer);
        set(&timers, uid, Some(at(3)), &mut timer);
        let mut counted = 0;
        for second in [3, 300, 303, 600] {
            for (deadline, _) in timers.take(at(second)).0 {
                if timer.take_if(|set| *set == deadline).is_some() {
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
        set(&timers, late, Some(at(300)), &mut None);
        let set_sooner = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            set(&timers, early, Some(at(2)), &mut None);
        };
        let (expired, ()) = tokio::join!(timers.expired(), set_sooner);
        assert_eq!(expired, [(at(2), early)]);
        assert_eq!(timers.expired().await, [(at(300), late)]);
    }
}
