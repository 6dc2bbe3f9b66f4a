//! Compares the acknowledged state of every object that this replica writes with what the watch reports.
//!
//! Most watch events result from this replica's own writes and need no request. Any other event means that another client
//! has changed the object: it was deleted, a user has changed a label or the status, or another replica has claimed it.
//! The writer then reads the object again before it acts.

use std::collections::HashMap;

use opamp::InstanceUid;

use super::acknowledged_agent::{AcknowledgedAgent, AcknowledgedState};
use crate::agents::cache::AgentCache;

/// The acknowledged objects: those without a write in progress, and a marker for each of the others.
#[derive(Default)]
pub(super) struct AcknowledgedAgents {
    /// Boxed, because up to half of the table is empty.
    idle: HashMap<InstanceUid, Box<AcknowledgedAgent>>,
    /// Whether the watch has reported a change of the object since the write began.
    in_progress: HashMap<InstanceUid, bool>,
}

impl AcknowledgedAgents {
    /// Starts the write of an agent: hands out its acknowledged object.
    pub(super) fn begin_write(&mut self, uid: InstanceUid) -> Box<AcknowledgedAgent> {
        self.in_progress.insert(uid, false);
        self.idle.remove(&uid).unwrap_or_default()
    }

    /// Ends the write of an agent: takes its acknowledged object back. Returns whether another client has changed the
    /// object, so that the writer must read it again.
    pub(super) fn end_write(&mut self, uid: InstanceUid, object: Box<AcknowledgedAgent>, cache: &AgentCache) -> bool {
        if let AcknowledgedState::Stale | AcknowledgedState::Current = object.state {
            self.idle.insert(uid, object);
        }
        let has_watch_event = self.in_progress.remove(&uid).unwrap_or(false);
        if !has_watch_event {
            return false;
        }
        self.handle_change(uid, cache)
    }

    /// Handles a watch event of an agent. Returns whether another client has changed the object, so that the writer must
    /// read it again.
    pub(super) fn handle_change(&mut self, uid: InstanceUid, cache: &AgentCache) -> bool {
        if let Some(has_changed) = self.in_progress.get_mut(&uid) {
            *has_changed = true;
            return false;
        }
        let Some(acknowledged) = self.idle.get_mut(&uid) else { return false };
        let objects = cache.get(&uid);
        let cached = objects.iter().find(|object| *object.namespace == *acknowledged.namespace);
        let has_changed = !acknowledged.is_up_to_date_with(cached.map(AsRef::as_ref));
        if has_changed {
            acknowledged.mark_stale();
        }
        has_changed
    }

    /// Returns all agents, for [`Self::handle_change`] after a gap in the watch events.
    pub(super) fn uids(&self) -> Vec<InstanceUid> {
        self.idle.keys().chain(self.in_progress.keys()).copied().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.idle.len() + self.in_progress.len()
    }
}
