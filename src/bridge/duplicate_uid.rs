//! Remembers which new instance UIDs this replica has assigned to which clients.
//!
//! A session tells its agent from other senders that have passed the access check. This table serves the two cases in
//! which no session can know the answer:
//!
//! * A client that fails the check, because the instance UID belongs to another identity, never reaches the session. It
//!   gets the same new instance UID again, until it uses that (AMB-13).
//! * At the first use of a new instance UID, the new agent needs to know its previous one (CSR-11).

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    time::{Duration, Instant},
};

use opamp::{
    InstanceUid,
    session::{Channel, ReidentificationReason},
};
use opamp_operator_api::identity::Identity;

use super::client::AgentClient;

/// An insertion removes the assigned instance UIDs that are older than this.
const RETENTION: Duration = Duration::from_secs(600);

/// The assigned instance UIDs. Their number is limited. New ones replace the oldest.
#[derive(Debug)]
pub struct RenamedUids {
    /// By the new instance UID. It is a version 7 UUID, so the oldest comes first.
    assigned: BTreeMap<InstanceUid, AssignedUid>,
    /// The new instance UIDs with which their senders have not reported yet.
    unused_uid_by_sender: HashMap<DuplicateUidSender, InstanceUid>,
    limit: usize,
}

/// Why an agent has a new instance UID.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Renaming {
    pub previous: InstanceUid,
    pub reason: ReidentificationReason,
}

#[derive(Debug)]
struct AssignedUid {
    renaming: Renaming,
    at: Instant,
    /// The client, while it may need the new instance UID again.
    sender: Option<DuplicateUidSender>,
}

/// A client that uses the instance UID of another agent. Its HTTP requests have only identity and address in common.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct DuplicateUidSender {
    uid: InstanceUid,
    channel: Channel,
    identity: Identity,
    address: IpAddr,
}

impl DuplicateUidSender {
    pub fn of(uid: InstanceUid, client: &AgentClient) -> Self {
        Self {
            uid,
            channel: client.channel(),
            identity: client.principal.identity.clone(),
            address: client.connection.remote.ip(),
        }
    }
}

impl RenamedUids {
    pub fn new(limit: usize) -> Self {
        Self { assigned: BTreeMap::new(), unused_uid_by_sender: HashMap::new(), limit }
    }

    /// Records a new instance UID.
    pub fn record(&mut self, to: InstanceUid, renaming: Renaming, sender: Option<DuplicateUidSender>, now: Instant) {
        self.make_room(now);
        if let Some(sender) = &sender {
            self.unused_uid_by_sender.insert(sender.clone(), to);
        }
        self.assigned.insert(to, AssignedUid { renaming, at: now, sender });
    }

    /// Removes the expired entries, and the oldest one if the table is full.
    fn make_room(&mut self, now: Instant) {
        while let Some((&oldest, entry)) = self.assigned.first_key_value() {
            let is_full = self.assigned.len() >= self.limit;
            let is_expired = entry.at + RETENTION <= now;
            if !is_full && !is_expired {
                return;
            }
            self.confirm_use(oldest);
            self.assigned.remove(&oldest);
        }
    }

    /// Returns the instance UID that the client has received but does not use yet.
    pub fn pending_uid(&self, sender: &DuplicateUidSender) -> Option<InstanceUid> {
        self.unused_uid_by_sender.get(sender).copied()
    }

    /// Assigns a new instance UID to a client.
    pub fn assign(&mut self, sender: DuplicateUidSender, now: Instant) -> InstanceUid {
        let new_uid = InstanceUid::generate();
        let renaming = Renaming { previous: sender.uid, reason: ReidentificationReason::Duplicate };
        self.record(new_uid, renaming, Some(sender), now);
        new_uid
    }

    /// Stops repeating an assigned instance UID.
    pub fn confirm_use(&mut self, new_uid: InstanceUid) {
        let Some(assigned) = self.assigned.get_mut(&new_uid) else { return };
        let Some(sender) = assigned.sender.take() else { return };
        // The client may have received another instance UID since.
        if self.unused_uid_by_sender.get(&sender) == Some(&new_uid) {
            self.unused_uid_by_sender.remove(&sender);
        }
    }

    /// Returns why this instance UID was assigned, and to whom.
    pub fn renaming(&self, new_uid: InstanceUid) -> Option<Renaming> {
        self.assigned.get(&new_uid).map(|assigned| assigned.renaming)
    }
}

#[cfg(test)]
mod tests {
    use opamp::session::ConnectionId;

    use super::*;

    fn uid() -> InstanceUid {
        InstanceUid::from_wire(&[100; 16]).expect("16 bytes")
    }

    fn sender(channel: Channel, host: u8) -> DuplicateUidSender {
        DuplicateUidSender { uid: uid(), channel, identity: Identity::Anonymous, address: [10, 0, 0, host].into() }
    }

    fn socket(number: u64) -> DuplicateUidSender {
        sender(Channel::WebSocket(ConnectionId::new(number)), 1)
    }

    #[test]
    fn previous_uid_is_known_for_ten_minutes() {
        // AMB-13, CSR-11
        let (start, mut renamed) = (Instant::now(), RenamedUids::new(10));
        let first = renamed.assign(socket(1), start);
        let second = renamed.assign(socket(2), start + Duration::from_secs(1));
        renamed.confirm_use(first);
        assert_eq!(renamed.renaming(first).map(|it| it.previous), Some(uid()), "also after its first use");
        renamed.assign(socket(3), start + RETENTION);
        assert_eq!([first, second].map(|new| renamed.renaming(new).map(|it| it.previous)), [None, Some(uid())]);
    }

    #[test]
    fn renamed_uids_keeps_only_the_newest_entries() {
        let (now, mut renamed) = (Instant::now(), RenamedUids::new(3));
        let all: Vec<_> = (0..200).map(|number| renamed.assign(socket(number), now)).collect();
        assert!(renamed.assigned.keys().eq(&all[197..]));
        assert_eq!(renamed.unused_uid_by_sender.len(), 3);
    }

    #[test]
    fn duplicate_sender_gets_the_same_new_uid_until_it_uses_it() {
        // AMB-13
        let (start, mut renamed) = (Instant::now(), RenamedUids::new(10));
        let poll = |host| sender(Channel::Http, host);
        let senders = [socket(1), socket(2), poll(1), poll(2)];
        let assigned = senders.clone().map(|sender| renamed.assign(sender, start));
        assert_eq!(senders.map(|sender| renamed.pending_uid(&sender)), assigned.map(Some));
        renamed.confirm_use(assigned[0]);
        assert_eq!(renamed.pending_uid(&socket(1)), None, "in use");
        let by_session = InstanceUid::generate();
        renamed.record(
            by_session,
            Renaming { previous: uid(), reason: ReidentificationReason::Duplicate },
            Some(socket(3)),
            start + RETENTION,
        );
        assert_eq!(renamed.pending_uid(&poll(2)), None, "expired");
        assert_eq!(renamed.pending_uid(&socket(3)), Some(by_session));
    }
}
