//! Decides whose status is written next. Each agent has one entry, and only its latest state is written.
//!
//! A failure is visible 0.5 s after the agent reports it (`COALESCING`), or 1.5 s after the previous write of the agent
//! (`MIN_INTERVAL`) if that is later. The same applies to every changed condition. A minor change is written 30 s
//! after the previous write (`MINOR_CHANGE_INTERVAL`). Writes take longer only while the API server is unavailable or
//! the budget is used up. Failures then come first.
//!
//! The queue does not store the state of agents, only that something changed and when. So its length is limited by the
//! number of agents, and no change is lost or written twice.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use opamp::InstanceUid;

use super::backoff::Backoff;
pub use super::backoff::WriteScope;

/// A change waits this long for further changes, so that applying one configuration causes one patch.
const COALESCING: Duration = Duration::from_millis(500);

/// How often the writer checks whether it has waited long enough for the result of an offer.
const RESULT_CHECK: Duration = Duration::from_secs(2);

/// The reason why an agent must be written. More urgent variants come first.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Urgency {
    /// The agent failed to apply something, or is unhealthy.
    Failure,
    /// The agent is new.
    NewAgent,
    /// The agent's offer has changed, or the agent has reported on it.
    Configuration,
    /// The agent has connected or disconnected.
    Connection,
    /// Any other change.
    Other,
}

impl Urgency {
    /// Returns how long a change of this urgency waits behind a failure that happened at the same time. More urgent
    /// changes come first, but a change that has waited for longer than the difference still gets its turn. So no agent
    /// starves.
    const fn priority_delay(self) -> Duration {
        Duration::from_secs(match self {
            Self::Failure => 0,
            Self::NewAgent => 300,
            Self::Configuration => 600,
            Self::Connection => 900,
            Self::Other => 1_200,
        })
    }
}

/// The result of a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StatusWriteResult {
    /// At least one write succeeded.
    Written,
    /// There was nothing to write.
    Unchanged,
    /// The change is minor, and it is too early to write it.
    MinorChangeDeferred,
    /// The agent is applying a new offer. One write will show the offer and its result.
    AwaitsResult,
    /// The write failed for this agent. It is repeated with a growing delay.
    Failed,
    /// The API server cannot accept writes for any agent now. The agent keeps its position.
    Postponed,
}

/// When the next write can start.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum NextWrite {
    /// This agent is written now.
    Now(InstanceUid, WriteScope),
    /// No write can start before this time.
    At(Instant),
    /// No write can start until an agent changes or another write ends.
    AfterEvent,
}

#[derive(Clone, Copy, Debug)]
struct QueuePosition {
    /// The time of the change plus the delay of its urgency. Among the writes that are due, the lowest rank comes
    /// first.
    rank: Instant,
    due: Instant,
}

#[derive(Debug, Default)]
struct Entry {
    waiting: Option<QueuePosition>,
    backoff: Backoff,
}

/// The agents that wait for a write. Reads no clock: the time is an argument.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    /// Boxed, because up to half of the table is empty.
    agents: HashMap<InstanceUid, Box<Entry>>,
    /// Agents by the time when they are due.
    scheduled: BTreeSet<(Instant, InstanceUid)>,
    /// Agents that are due, by rank.
    ready: BTreeSet<(Instant, InstanceUid)>,
    waiting: usize,
    /// The positions that [`Self::pop`] took for the writes in progress.
    in_flight: HashMap<InstanceUid, QueuePosition>,
    /// Whether writes no longer wait for the time since the previous write.
    is_shutting_down: bool,
}

impl WriteQueue {
    /// Registers a change of an agent. Changes of the same agent are merged. If a write is in progress, another one
    /// follows.
    pub(super) fn touch(&mut self, uid: InstanceUid, urgency: Urgency, now: Instant) {
        let backoff = &self.agents.entry(uid).or_default().backoff;
        let due = backoff.not_before(WriteScope::SkipMinorChange, now).max(now + COALESCING);
        let urgency = if backoff.exceeds_its_share(now) { Urgency::Other } else { urgency };
        self.enqueue(uid, QueuePosition { rank: now + urgency.priority_delay(), due });
    }

    /// Takes the next agent to write, if one is due. Call [`Self::finish`] after its write.
    pub(super) fn pop(&mut self, now: Instant) -> NextWrite {
        self.move_due_to_ready(now);
        let Some((_, uid)) = self.ready.pop_first() else {
            return match self.scheduled.first() {
                Some((due, _)) => NextWrite::At(*due),
                None => NextWrite::AfterEvent,
            };
        };
        let entry = self.agents.entry(uid).or_default();
        if let Some(position) = entry.waiting.take() {
            self.in_flight.insert(uid, position);
        }
        self.waiting -= 1;
        let may_write_everything = entry.backoff.not_before(WriteScope::Everything, now) <= now;
        let scope = if may_write_everything { WriteScope::Everything } else { WriteScope::SkipMinorChange };
        NextWrite::Now(uid, scope)
    }

    fn move_due_to_ready(&mut self, now: Instant) {
        while let Some(&(due, uid)) = self.scheduled.first()
            && due <= now
        {
            self.scheduled.pop_first();
            if let Some(position) = self.agents.get(&uid).and_then(|entry| entry.waiting) {
                self.ready.insert((position.rank, uid));
            }
        }
    }

    /// Records the result of an agent's write.
    pub(super) fn finish(&mut self, uid: InstanceUid, result: StatusWriteResult, now: Instant) {
        let Some(entry) = self.agents.get_mut(&uid) else { return };
        let Some(position) = self.in_flight.remove(&uid) else { return };
        // The agent may have changed again during the write.
        let newer = entry.waiting.take();
        if newer.is_some() {
            self.waiting -= 1;
        }
        if result == StatusWriteResult::Written && !self.is_shutting_down {
            entry.backoff.written(now);
        }
        let next = match result {
            StatusWriteResult::Written | StatusWriteResult::Unchanged => {
                entry.backoff.succeeded();
                let earliest = entry.backoff.not_before(WriteScope::SkipMinorChange, now);
                newer.map(|waiting| QueuePosition { due: waiting.due.max(earliest), ..waiting })
            }
            StatusWriteResult::MinorChangeDeferred => {
                entry.backoff.succeeded();
                let due = entry.backoff.not_before(WriteScope::Everything, now);
                Some(merge(QueuePosition { rank: now + Urgency::Other.priority_delay(), due }, newer))
            }
            StatusWriteResult::AwaitsResult => {
                Some(merge(QueuePosition { due: now + RESULT_CHECK, ..position }, newer))
            }
            StatusWriteResult::Failed => {
                // With their old ranks, the writes that one namespace always rejects would use up the budget.
                let rank = newer.map_or(now + Urgency::Other.priority_delay(), |newer| newer.rank);
                Some(QueuePosition { rank, due: entry.backoff.failed(now) })
            }
            StatusWriteResult::Postponed => Some(QueuePosition { due: now, ..merge(position, newer) }),
        };
        if let Some(next) = next {
            self.enqueue(uid, next);
        } else if entry.backoff.is_idle(now) {
            self.agents.remove(&uid);
        }
    }

    /// Makes every pending write due at once. Call it when the process shuts down.
    pub(super) fn begin_shutdown(&mut self, now: Instant) {
        self.is_shutting_down = true;
        let mut waiting = Vec::new();
        for (uid, entry) in &mut self.agents {
            entry.backoff = Backoff::default();
            if let Some(position) = entry.waiting {
                waiting.push((*uid, position));
            }
        }
        for (uid, position) in waiting {
            self.enqueue(uid, QueuePosition { due: now, ..position });
        }
    }

    /// Removes the state of agents that had no write or failure recently.
    pub(super) fn remove_inactive(&mut self, now: Instant) {
        self.agents.retain(|uid, entry| {
            entry.waiting.is_some() || !entry.backoff.is_idle(now) || self.in_flight.contains_key(uid)
        });
        self.agents.shrink_to(2 * self.agents.len());
    }

    /// Returns the number of agents that wait for a write.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the number of writes in progress.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    fn enqueue(&mut self, uid: InstanceUid, new: QueuePosition) {
        let entry = self.agents.entry(uid).or_default();
        let merged = merge(new, entry.waiting);
        if let Some(previous) = entry.waiting.replace(merged) {
            self.scheduled.remove(&(previous.due, uid));
            self.ready.remove(&(previous.rank, uid));
        } else {
            self.waiting += 1;
        }
        if !self.in_flight.contains_key(&uid) {
            self.scheduled.insert((merged.due, uid));
        }
    }
}

/// Merges two entries: the more urgent rank and the earlier time.
fn merge(one: QueuePosition, other: Option<QueuePosition>) -> QueuePosition {
    let Some(other) = other else { return one };
    QueuePosition { rank: one.rank.min(other.rank), due: one.due.min(other.due) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn agent(number: u8) -> InstanceUid {
        InstanceUid::from_wire(&[number; 16]).expect("16 bytes")
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Writes all agents as soon as they are due. Returns the agents in this order, with the times of their writes.
    fn drain(queue: &mut WriteQueue, mut now: Instant) -> Vec<(InstanceUid, Instant)> {
        let mut writes = Vec::new();
        loop {
            match queue.pop(now) {
                NextWrite::Now(uid, _) => {
                    queue.finish(uid, StatusWriteResult::Written, now);
                    writes.push((uid, now));
                }
                NextWrite::At(due) => now = now.max(due),
                NextWrite::AfterEvent => return writes,
            }
        }
    }

    #[test]
    fn burst_of_changes_causes_one_write_500_ms_after_the_first_change() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        for milliseconds in [0, 100, 499] {
            queue.touch(agent(1), Urgency::Other, start + Duration::from_millis(milliseconds));
        }
        assert_eq!(queue.pop(start + Duration::from_millis(499)), NextWrite::At(start + COALESCING));
        assert_eq!(drain(&mut queue, start), [(agent(1), start + COALESCING)]);
    }

    #[test]
    fn write_queue_orders_agents_by_urgency_and_then_by_waiting_time() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        let order = [Urgency::Failure, Urgency::NewAgent, Urgency::Configuration, Urgency::Connection, Urgency::Other];
        for (number, urgency) in (1..).zip(order).collect::<Vec<_>>().into_iter().rev() {
            queue.touch(agent(number + 10), urgency, start + seconds(1));
            queue.touch(agent(number), urgency, start);
        }
        let writes = drain(&mut queue, start + seconds(2));
        let expected: Vec<_> = (1..=5).flat_map(|number| [agent(number), agent(number + 10)]).collect();
        assert_eq!(writes.into_iter().map(|(uid, _)| uid).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn failed_write_waits_behind_the_changes_of_other_agents() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(1), Urgency::NewAgent, start);
        assert_eq!(queue.pop(start + seconds(1)), NextWrite::Now(agent(1), WriteScope::Everything));
        queue.finish(agent(1), StatusWriteResult::Failed, start + seconds(1));
        queue.touch(agent(2), Urgency::Connection, start + seconds(2));
        assert_eq!(queue.pop(start + seconds(3)), NextWrite::Now(agent(2), WriteScope::Everything));
    }

    #[test]
    fn more_urgent_change_moves_the_agent_forward_in_the_queue() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(1), Urgency::NewAgent, start);
        queue.touch(agent(2), Urgency::Other, start);
        queue.touch(agent(2), Urgency::Failure, start + Duration::from_millis(100));
        assert_eq!(queue.pop(start + seconds(1)), NextWrite::Now(agent(2), WriteScope::Everything));
        queue.touch(agent(3), Urgency::Other, start);
        assert_eq!(queue.pop(start + seconds(1)), NextWrite::Now(agent(1), WriteScope::Everything));
        queue.touch(agent(3), Urgency::Failure, start + seconds(1));
        assert_eq!(queue.pop(start + seconds(1)), NextWrite::Now(agent(3), WriteScope::Everything));
    }

    #[test]
    fn least_urgent_change_is_written_despite_constant_failures() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(0), Urgency::Other, start);
        for second in 1..=1_300 {
            let now = start + seconds(second);
            queue.touch(agent(1 + u8::try_from(second % 200).expect("small")), Urgency::Failure, now);
            if let NextWrite::Now(uid, _) = queue.pop(now) {
                queue.finish(uid, StatusWriteResult::Unchanged, now);
                if uid == agent(0) {
                    return;
                }
            }
        }
        panic!("the agent was never written");
    }

    #[test]
    fn deferred_texts_are_due_30_seconds_after_the_last_write() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(1), Urgency::Other, start);
        drain(&mut queue, start + COALESCING);
        queue.touch(agent(1), Urgency::Other, start + seconds(10));
        let early = start + seconds(11);
        assert_eq!(queue.pop(early), NextWrite::Now(agent(1), WriteScope::SkipMinorChange));
        queue.finish(agent(1), StatusWriteResult::MinorChangeDeferred, early);
        let due = start + COALESCING + seconds(30);
        assert_eq!((queue.pop(early), queue.scheduled.len()), (NextWrite::At(due), 1));
        assert_eq!(queue.pop(due), NextWrite::Now(agent(1), WriteScope::Everything));
    }

    #[test]
    fn change_during_a_write_causes_another_write() {
        let start = Instant::now();
        for (result, expected) in [
            (StatusWriteResult::Written, start + seconds(11) + Duration::from_millis(1_500)),
            (StatusWriteResult::Unchanged, start + seconds(10) + COALESCING),
            (StatusWriteResult::Failed, start + seconds(11) + seconds(1)),
            (StatusWriteResult::Postponed, start + seconds(11)),
        ] {
            let mut queue = WriteQueue::default();
            queue.touch(agent(1), Urgency::Other, start);
            assert_eq!(queue.pop(start + seconds(9)), NextWrite::Now(agent(1), WriteScope::Everything));
            queue.touch(agent(1), Urgency::Other, start + seconds(10));
            assert_eq!(queue.pop(start + seconds(10)), NextWrite::AfterEvent, "never two in flight");
            queue.finish(agent(1), result, start + seconds(11));
            assert_eq!(
                drain(&mut queue, start + seconds(11)),
                [(agent(1), expected.max(start + seconds(11)))],
                "{result:?}"
            );
        }
    }

    #[test]
    fn at_shutdown_every_waiting_agent_is_due() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(1), Urgency::Other, start);
        drain(&mut queue, start);
        queue.touch(agent(1), Urgency::Other, start + seconds(1));
        queue.begin_shutdown(start + seconds(1));
        queue.touch(agent(2), Urgency::Connection, start + seconds(1));
        assert_eq!(drain(&mut queue, start + seconds(1)).len(), 2);
        assert_eq!(queue.waiting(), 0);
    }

    #[test]
    fn write_queue_removes_inactive_agents() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        queue.touch(agent(1), Urgency::Other, start);
        drain(&mut queue, start);
        queue.remove_inactive(start + seconds(10));
        assert_eq!(queue.agents.len(), 1);
        queue.remove_inactive(start + seconds(1_000));
        assert_eq!(queue.agents.len(), 0);
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Touch(u8, Urgency),
        Pop,
        Finish(u8, StatusWriteResult),
        Wait(u16),
        Shutdown,
        RemoveInactive,
    }

    fn any_step() -> impl Strategy<Value = Step> {
        let urgency = prop::sample::select(vec![
            Urgency::Failure,
            Urgency::NewAgent,
            Urgency::Configuration,
            Urgency::Connection,
            Urgency::Other,
        ]);
        let result = prop::sample::select(vec![
            StatusWriteResult::Written,
            StatusWriteResult::Unchanged,
            StatusWriteResult::MinorChangeDeferred,
            StatusWriteResult::Failed,
            StatusWriteResult::Postponed,
        ]);
        prop_oneof![
            6 => (0..4_u8, urgency).prop_map(|(uid, urgency)| Step::Touch(uid, urgency)),
            6 => Just(Step::Pop),
            6 => (0..4_u8, result).prop_map(|(uid, result)| Step::Finish(uid, result)),
            4 => (0..20_000_u16).prop_map(Step::Wait),
            1 => Just(Step::Shutdown),
            1 => Just(Step::RemoveInactive),
        ]
    }

    proptest! {
        /// In any sequence of events, an agent never has two writes at once, and a write follows every change.
        #[test]
        fn every_change_causes_a_write_and_writes_of_one_agent_never_overlap(
            steps in prop::collection::vec(any_step(), 0..200),
        ) {
            let mut queue = WriteQueue::default();
            let mut now = Instant::now();
            let mut in_flight = BTreeSet::new();
            let mut changed = BTreeSet::new();
            for step in steps {
                match step {
                    Step::Touch(number, urgency) => {
                        queue.touch(agent(number), urgency, now);
                        changed.insert(agent(number));
                    }
                    Step::Pop => if let NextWrite::Now(uid, _) = queue.pop(now) {
                        prop_assert!(in_flight.insert(uid), "two in flight for one agent");
                        prop_assert!(changed.remove(&uid), "a write without a change");
                    },
                    Step::Finish(number, result) => {
                        if in_flight.remove(&agent(number)) && matches!(result, StatusWriteResult::MinorChangeDeferred | StatusWriteResult::Failed | StatusWriteResult::Postponed) {
                            changed.insert(agent(number));
                        }
                        queue.finish(agent(number), result, now);
                    }
                    Step::Wait(milliseconds) => now += Duration::from_millis(milliseconds.into()),
                    Step::Shutdown => queue.begin_shutdown(now),
                    Step::RemoveInactive => queue.remove_inactive(now),
                }
                prop_assert_eq!(queue.waiting(), changed.len());
                prop_assert_eq!(queue.in_flight(), in_flight.len());
            }
            for uid in std::mem::take(&mut in_flight) {
                queue.finish(uid, StatusWriteResult::Written, now);
            }
            let writes = drain(&mut queue, now).into_iter().map(|(uid, _)| uid).collect();
            prop_assert_eq!(changed, writes);
        }
    }

    #[test]
    fn repeated_changes_of_an_agent_use_one_queue_entry() {
        let start = Instant::now();
        let mut queue = WriteQueue::default();
        for milliseconds in 0..1_000 {
            queue.touch(agent(1), Urgency::Other, start + Duration::from_millis(milliseconds));
        }
        assert_eq!((queue.scheduled.len(), queue.waiting()), (1, 1));
    }
}
