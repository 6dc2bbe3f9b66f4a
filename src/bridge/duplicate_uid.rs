//! Remembers which new instance UIDs were assigned to which clients. A client that still uses its previous instance UID
//! is told the same new one again. This ends with the first use of the new one (AMB-13).

use std::{
    collections::{HashMap, VecDeque},
    net::IpAddr,
    time::{Duration, Instant},
};

use opamp::{
    InstanceUid,
    session::{Channel, ConnectionId},
};

use crate::api::identity::Identity;

/// How long an assigned instance UID is remembered.
const RETENTION: Duration = Duration::from_secs(600);

/// The assigned instance UIDs, each with the previous one of its agent. Their number is limited. New ones replace the
/// oldest.
#[derive(Debug)]
pub(super) struct RenamedUids {
    previous_uids: HashMap<InstanceUid, PreviousInstanceUid>,
    pending: HashMap<DuplicateUidSender, InstanceUid>,
    /// In the order of their assignment. Some may already be in use.
    assigned: VecDeque<(Instant, InstanceUid)>,
    limit: usize,
}

/// The previous instance UID of an agent.
#[derive(Debug)]
struct PreviousInstanceUid {
    uid: InstanceUid,
    /// The client that was told the new instance UID, if it may have to be told again.
    sender: Option<DuplicateUidSender>,
    /// Whether the agent uses the new instance UID.
    is_confirmed: bool,
}

/// A client that uses the instance UID of another agent.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct DuplicateUidSender {
    pub(super) uid: InstanceUid,
    pub(super) origin: SenderOrigin,
}

/// How the client is recognized.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) enum SenderOrigin {
    WebSocket(ConnectionId),
    /// The requests of one client have only the identity and the address in common.
    Http(Identity, IpAddr),
}

impl RenamedUids {
    pub(super) fn new(limit: usize) -> Self {
        Self { previous_uids: HashMap::new(), pending: HashMap::new(), assigned: VecDeque::new(), limit: limit.max(1) }
    }

    /// Records a new instance UID that the session of `previous` has assigned.
    pub(super) fn record(&mut self, new_uid: InstanceUid, previous: InstanceUid, channel: Channel, now: Instant) {
        let sender = match channel {
            Channel::WebSocket(connection) => {
                Some(DuplicateUidSender { uid: previous, origin: SenderOrigin::WebSocket(connection) })
            }
            // The session recognizes the client by its sequence numbers.
            Channel::Http => None,
        };
        self.remember(new_uid, previous, sender, now);
    }

    /// Returns the instance UID that the client was told to use but does not use yet.
    pub(super) fn pending_uid(&self, sender: &DuplicateUidSender) -> Option<InstanceUid> {
        self.pending.get(sender).copied()
    }

    /// Assigns a new instance UID to a client.
    pub(super) fn assign(&mut self, sender: DuplicateUidSender, now: Instant) -> InstanceUid {
        let new_uid = InstanceUid::generate();
        self.remember(new_uid, sender.uid, Some(sender), now);
        new_uid
    }

    /// Records the first use of an assigned instance UID, and returns the previous one of the agent. Returns `None` if
    /// there is nothing to record.
    pub(super) fn confirm_use(&mut self, new_uid: InstanceUid) -> Option<InstanceUid> {
        let previous = self.previous_uids.get_mut(&new_uid).filter(|previous| !previous.is_confirmed)?;
        previous.is_confirmed = true;
        let (uid, sender) = (previous.uid, previous.sender.take());
        self.forget_told(sender, new_uid);
        Some(uid)
    }

    /// Returns the previous instance UID of the agent to which this one was assigned.
    pub(super) fn previous_uid(&self, new_uid: InstanceUid) -> Option<InstanceUid> {
        self.previous_uids.get(&new_uid).map(|previous| previous.uid)
    }

    fn remember(
        &mut self,
        new_uid: InstanceUid,
        previous: InstanceUid,
        sender: Option<DuplicateUidSender>,
        now: Instant,
    ) {
        let is_old = |(given, _): &(Instant, InstanceUid)| now.saturating_duration_since(*given) >= RETENTION;
        while self.assigned.len() >= self.limit || self.assigned.front().is_some_and(is_old) {
            self.forget_oldest();
        }
        if let Some(sender) = &sender {
            self.pending.insert(sender.clone(), new_uid);
        }
        self.assigned.push_back((now, new_uid));
        self.previous_uids.insert(new_uid, PreviousInstanceUid { uid: previous, sender, is_confirmed: false });
    }

    fn forget_oldest(&mut self) {
        let Some((_, oldest)) = self.assigned.pop_front() else { return };
        let sender = self.previous_uids.remove(&oldest).and_then(|previous| previous.sender);
        self.forget_told(sender, oldest);
    }

    /// Removes the entry of the client, unless the client was told another instance UID since.
    fn forget_told(&mut self, sender: Option<DuplicateUidSender>, new_uid: InstanceUid) {
        if let Some(sender) = sender.filter(|sender| self.pending.get(sender) == Some(&new_uid)) {
            self.pending.remove(&sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uid(number: u8) -> InstanceUid {
        InstanceUid::from_wire(&[number; 16]).expect("16 bytes")
    }

    #[test]
    fn new_uid_is_confirmed_once_and_expires_after_ten_minutes() {
        // AMB-13
        let start = Instant::now();
        let mut renamings = RenamedUids::new(10);
        renamings.record(uid(1), uid(100), Channel::Http, start);
        renamings.record(uid(2), uid(100), Channel::Http, start + Duration::from_secs(1));
        assert_eq!(renamings.confirm_use(uid(1)), Some(uid(100)));
        assert_eq!(renamings.confirm_use(uid(1)), None, "it is in use");
        assert_eq!(renamings.previous_uid(uid(1)), Some(uid(100)), "it is known all the same (CSR-11)");
        renamings.record(uid(3), uid(100), Channel::Http, start + RETENTION);
        assert_eq!(renamings.previous_uid(uid(1)), None);
        assert_eq!(renamings.confirm_use(uid(2)), Some(uid(100)), "a second is left");
        renamings.record(uid(4), uid(100), Channel::Http, start + RETENTION + RETENTION);
        assert_eq!(renamings.confirm_use(uid(3)), None);
    }

    #[test]
    fn renamed_uids_keeps_only_the_newest_entries() {
        let now = Instant::now();
        let mut renamings = RenamedUids::new(3);
        for number in 0..200 {
            renamings.record(uid(number), uid(250), Channel::Http, now);
            let sender = DuplicateUidSender { uid: uid(number), origin: SenderOrigin::WebSocket(ConnectionId::new(1)) };
            renamings.assign(sender, now);
            assert!(
                renamings.assigned.len() <= 3 && renamings.previous_uids.len() <= 3 && renamings.pending.len() <= 3
            );
        }
        assert_eq!(renamings.confirm_use(uid(197)), None);
        assert_eq!(renamings.confirm_use(uid(199)), Some(uid(250)));
    }

    #[test]
    fn duplicate_sender_gets_the_same_new_uid_until_it_uses_it() {
        // AMB-13
        let start = Instant::now();
        let mut renamings = RenamedUids::new(10);
        let socket =
            |number| DuplicateUidSender { uid: uid(100), origin: SenderOrigin::WebSocket(ConnectionId::new(number)) };
        let poll = |host| {
            let origin = SenderOrigin::Http(Identity::Anonymous, [10, 0, 0, host].into());
            DuplicateUidSender { uid: uid(100), origin }
        };
        let mut told = |sender: &DuplicateUidSender, now| {
            renamings.pending_uid(sender).unwrap_or_else(|| renamings.assign(sender.clone(), now))
        };
        let first = told(&socket(1), start);
        assert_eq!(told(&socket(1), start), first);
        let others = [socket(2), poll(1), poll(2)].map(|sender| told(&sender, start));
        assert!(!others.contains(&first));
        assert_eq!(told(&poll(2), start), others[2]);
        assert_eq!(renamings.confirm_use(first), Some(uid(100)));
        assert_eq!(renamings.pending_uid(&socket(1)), None, "it is another's now");
        renamings.record(uid(9), uid(100), Channel::WebSocket(ConnectionId::new(3)), start + RETENTION);
        assert_eq!(renamings.pending_uid(&poll(2)), None, "too long ago");
        assert_eq!(renamings.pending_uid(&socket(3)), Some(uid(9)), "whoever has told it");
    }
}
