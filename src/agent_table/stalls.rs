//! Notices that this process has not run for a while: it was stopped, or its machine was paused.
//!
//! Its sockets then contain what agents have said in the meantime. Until it has read them, its facts are old. Otherwise
//! the time of the stall would count as soak, also for an agent that has died during it.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp::time::Now;
use opamp_operator_core::agent_facts::AgentFacts;

/// A longer time between two observations is a stall. The reporter observes four times a second.
const STALL: Duration = Duration::from_secs(2);

/// How long the replica needs after a stall to read its sockets, and to send the changes.
const RECOVERY: Duration = Duration::from_secs(3);

/// When the process has last run, and its last stall.
pub(super) struct Stalls {
    observed_at: Now,
    last: Option<Stall>,
}

#[derive(Clone, Copy)]
struct Stall {
    began: Now,
    ended: Now,
}

impl Stalls {
    pub fn new(now: Now) -> Self {
        Self { observed_at: now, last: None }
    }

    /// Records that the process runs.
    pub fn observe(&mut self, now: Now) {
        if now.instant.saturating_duration_since(self.observed_at.instant) > STALL {
            let unfinished = self.recovering_from(self.observed_at);
            self.last = Some(Stall { began: unfinished.map_or(self.observed_at, |stall| stall.began), ended: now });
        }
        self.observed_at = now;
    }

    /// Returns for how long agents may have said something that this replica has not read.
    pub fn unread_for(&mut self, now: Now) -> Duration {
        self.observe(now);
        let stall = self.recovering_from(now);
        stall.map_or(Duration::ZERO, |stall| now.instant.saturating_duration_since(stall.began.instant))
    }

    /// If the replica has noticed a disconnect right after a stall, moves it to the last time at which the agent was
    /// known to be there.
    pub fn backdate_disconnect(&self, facts: &mut Arc<AgentFacts>) {
        let Some(Stall { began, ended }) = self.last else { return };
        let Some(left) = facts.connected.filter(|connected| !connected.is_true()) else { return };
        let recovered_at = ended.wall.checked_add(RECOVERY).unwrap_or(Timestamp::MAX);
        if (began.wall..recovered_at).contains(&left.since)
            && let Some(left) = &mut Arc::make_mut(facts).connected
        {
            left.since = began.wall;
        }
    }

    fn recovering_from(&self, now: Now) -> Option<Stall> {
        self.last.filter(|stall| now.instant < stall.ended.instant + RECOVERY)
    }
}
