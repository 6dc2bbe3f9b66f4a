//! Where the instance UID of an agent comes from.

use std::time::Instant;

use opamp::InstanceUid;

use crate::bridge::authorize::PREVIOUS_CERTIFICATE_GRACE;

/// The earlier instance UIDs that still matter for an agent.
#[derive(Default)]
pub struct UidOrigin {
    previous: Option<Box<PreviousUid>>,
    predecessor: Option<InstanceUid>,
}

struct PreviousUid {
    uid: InstanceUid,
    /// `None` if this replica has assigned the current instance UID. The previous one then never expires.
    expires_at: Option<Instant>,
}

impl UidOrigin {
    /// Returns the agent's instance UID before the operator assigned the current one. The certificate for it still
    /// authenticates the agent (CSR-11).
    pub fn previous_uid(&self) -> Option<InstanceUid> {
        self.previous.as_ref().map(|previous| previous.uid)
    }

    /// Records that this replica has assigned the current instance UID.
    pub fn record_renaming_here(&mut self, previous: InstanceUid) {
        self.previous = Some(Box::new(PreviousUid { uid: previous, expires_at: None }));
    }

    /// Records that another replica has assigned it. Only the agent's status proves this, so the record expires.
    pub fn record_renaming_elsewhere(&mut self, previous: InstanceUid, now: Instant) {
        let expires_at = Some(now + PREVIOUS_CERTIFICATE_GRACE);
        self.previous = Some(Box::new(PreviousUid { uid: previous, expires_at }));
    }

    pub fn can_expire(&self) -> bool {
        self.expires_at().is_some()
    }

    pub fn forget_expired(&mut self, now: Instant) {
        if self.expires_at().is_some_and(|expires_at| expires_at <= now) {
            self.previous = None;
        }
    }

    fn expires_at(&self) -> Option<Instant> {
        self.previous.as_ref()?.expires_at
    }

    /// Returns the agent whose revocation also applies to this one.
    pub fn predecessor(&self) -> Option<InstanceUid> {
        self.predecessor
    }

    pub fn set_predecessor(&mut self, predecessor: Option<InstanceUid>) {
        self.predecessor = predecessor;
    }
}
