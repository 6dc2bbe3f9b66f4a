//! Decides which replica writes the status of an agent.
//!
//! An agent can have sessions at two replicas: its old WebSocket is half open at one replica while it already uses the
//! other, or two agents have the same instance UID. Each replica sees the other session in `Agent.status.connection`:
//!
//! 1. A new session takes the status.
//! 2. The older session pings its agent. If the agent answers, the older session takes the status back.
//! 3. The newer session then knows that its client is another agent, and gives it a new instance UID.
//!
//! To take the status, a session increases its **claim number**, which exists only in this process. For each new number,
//! the writer increases the **epoch** in `status.connection` once. If it later reads a higher epoch from another replica,
//! it reports the claim number as overwritten. The epoch in `status.revision` is unrelated: it orders a fleet's revisions.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    mem,
    time::Instant,
};

use jiff::Timestamp;
use opamp::session::{Channel, ConnectionId};
use opamp_operator_api::agent::AgentTransport;
use opamp_operator_core::agent_summary::AgentSummary;

use crate::kubernetes::leases::HolderIdentity;

/// Whether this replica writes the status of one agent.
#[derive(Debug, Default)]
pub struct StatusOwnership {
    /// Increases when this session takes the status. The writer increases the epoch once for each number.
    pub claim_number: u64,
    pub owner: StatusOwner,
    /// The last remote session that this one has reacted to. The cache may deliver it again.
    known_remote: u64,
}

/// The replica that writes the status.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum StatusOwner {
    #[default]
    ThisReplica,
    OtherReplica,
    /// The agent has disconnected, and this replica has had nothing left to write since this time.
    Released(Instant),
}

/// A session of the same agent at another replica, or in a previous run of this one.
#[derive(Clone, Copy, Debug)]
pub struct RemoteSession {
    /// A digest of the connection. The epoch alone is not enough, because it starts again in a new object.
    id: u64,
    is_older: bool,
    /// Both sessions began in the same second, so `is_older` may be wrong.
    is_simultaneous: bool,
    is_connected: bool,
    transport: AgentTransport,
}

/// What the local session must do about a remote one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ConflictResolution {
    /// Write the status again, because the remote session has ended.
    Write,
    /// Find out whether this WebSocket is alive.
    Ping(ConnectionId),
    /// Give the client a new instance UID, because the remote session is older and alive.
    NewUid,
    /// End the session of a polling agent, which may have moved to the remote WebSocket. If it is another agent, its next
    /// poll begins a session that is clearly newer.
    EndSession,
}

/// Returns whether the current run of this replica wrote the status of an object.
pub fn is_written_by(object: &AgentSummary, owner: &HolderIdentity) -> bool {
    object.connection.as_ref().is_some_and(|connection| owner.is(&connection.replica, &connection.incarnation))
}

impl RemoteSession {
    /// Returns the remote session that wrote the status of an object. The local session began at `local_since`.
    pub fn of(object: &AgentSummary, owner: &HolderIdentity, local_since: Timestamp) -> Option<Self> {
        let remote = object.connection.as_ref().filter(|_| !is_written_by(object, owner))?;
        let id = (&remote.replica, &remote.incarnation, remote.claim_epoch, remote.since.as_second());
        Some(Self {
            id: BuildHasherDefault::<DefaultHasher>::default().hash_one(id),
            is_older: start_order(remote.since, &remote.replica) < start_order(local_since, &owner.replica),
            is_simultaneous: remote.since.as_second() == local_since.as_second(),
            is_connected: object.is_connected(),
            transport: remote.transport,
        })
    }
}

/// Orders sessions by their start. The status contains whole seconds. Within the same second, the names of the replicas
/// decide, so that both replicas agree.
fn start_order(since: Timestamp, replica: &str) -> (i64, &str) {
    (since.as_second(), replica)
}

impl StatusOwnership {
    pub fn is_ours(&self) -> bool {
        self.owner == StatusOwner::ThisReplica
    }

    pub fn is_released(&self) -> bool {
        matches!(self.owner, StatusOwner::Released(_))
    }

    /// Takes the status.
    pub fn claim(&mut self) {
        (self.claim_number, self.owner) = (self.claim_number + 1, StatusOwner::ThisReplica);
    }

    /// Handles a remote session in the status. `overwritten` is the claim number that it has replaced, if the writer knows
    /// one. `local` is the channel of the local session while its agent is connected.
    pub fn resolve(
        &mut self,
        remote: RemoteSession,
        overwritten: Option<u64>,
        local: Option<Channel>,
    ) -> Option<ConflictResolution> {
        if !self.is_ours() {
            return None;
        }
        let is_known = mem::replace(&mut self.known_remote, remote.id) == remote.id;
        let has_ended = !remote.is_connected && local.is_some();
        if overwritten != Some(self.claim_number) && (is_known || remote.is_older || has_ended) {
            return None;
        }
        if has_ended {
            self.claim();
            return Some(ConflictResolution::Write);
        }
        self.owner = StatusOwner::OtherReplica;
        match local? {
            Channel::WebSocket(socket) if !remote.is_older => Some(ConflictResolution::Ping(socket)),
            // The agent has moved, or its polls reach both replicas in turn.
            Channel::Http if !remote.is_older || remote.transport == AgentTransport::Http => None,
            Channel::Http if remote.is_simultaneous => Some(ConflictResolution::EndSession),
            Channel::WebSocket(_) | Channel::Http => Some(ConflictResolution::NewUid),
        }
    }

    /// Handles a pong or a poll, and returns whether this replica takes the status back. For a poll, pass the remote
    /// session. It keeps the status while it is connected, unless it is a newer one on a WebSocket: one agent never does
    /// both, so there are two agents (DUP-02).
    pub fn reclaim(&mut self, remote: Option<RemoteSession>) -> bool {
        let may_take = remote.is_none_or(|remote| {
            !remote.is_connected || remote.transport == AgentTransport::WebSocket && !remote.is_older
        });
        let takes = may_take && self.owner == StatusOwner::OtherReplica;
        if takes {
            self.known_remote = remote.map_or(self.known_remote, |remote| remote.id);
            self.claim();
        }
        takes
    }

    /// Handles the confirmation that the writer has stored the disconnect of this claim.
    pub fn release(&mut self, claim_number: u64, local: Option<Channel>, now: Instant) {
        if self.claim_number == claim_number && self.is_ours() && local.is_none() {
            self.owner = StatusOwner::Released(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOCKET: Option<Channel> = Some(Channel::WebSocket(ConnectionId::new(7)));
    const POLLS: Option<Channel> = Some(Channel::Http);
    const PING: Option<ConflictResolution> = Some(ConflictResolution::Ping(ConnectionId::new(7)));
    const NEW_UID: Option<ConflictResolution> = Some(ConflictResolution::NewUid);
    const NEWER: RemoteSession = RemoteSession {
        id: 1,
        is_older: false,
        is_simultaneous: false,
        is_connected: true,
        transport: AgentTransport::WebSocket,
    };
    const OLDER: RemoteSession = RemoteSession { id: 2, is_older: true, ..NEWER };

    fn claimed() -> StatusOwnership {
        StatusOwnership { claim_number: 1, ..StatusOwnership::default() }
    }

    #[test]
    fn replica_names_order_sessions_that_start_in_the_same_second() {
        let local = start_order(Timestamp::constant(10, 500), "m");
        for (second, nanosecond, replica, is_older) in
            [(9, 0, "z", true), (10, 900, "a", true), (10, 0, "z", false), (11, 0, "a", false)]
        {
            assert_eq!(
                start_order(Timestamp::constant(second, nanosecond), replica) < local,
                is_older,
                "{second} {replica}"
            );
        }
    }

    #[test]
    fn older_live_session_keeps_the_agent() {
        // DUP-02, AMB-14
        let polling = |remote| RemoteSession { transport: AgentTransport::Http, ..remote };
        for (local, remote, expected) in [
            (SOCKET, NEWER, PING),
            (SOCKET, OLDER, NEW_UID),
            (SOCKET, polling(OLDER), NEW_UID),
            (POLLS, NEWER, None),
            (POLLS, polling(NEWER), None),
            (POLLS, polling(OLDER), None),
            (POLLS, OLDER, NEW_UID),
            (POLLS, RemoteSession { is_simultaneous: true, ..OLDER }, Some(ConflictResolution::EndSession)),
        ] {
            let mut status = claimed();
            assert_eq!(
                (status.resolve(remote, Some(1), local), status.is_ours()),
                (expected, false),
                "{local:?}, {remote:?}"
            );
        }
    }

    #[test]
    fn pong_takes_the_status_back_once() {
        let mut status = claimed();
        assert!(!status.reclaim(None), "no conflict");
        status.resolve(NEWER, Some(1), SOCKET);
        assert!(status.reclaim(None) && !status.reclaim(None));
        assert_eq!((status.claim_number, status.is_ours()), (2, true));
        assert_eq!(status.resolve(NEWER, None, SOCKET), None, "the cache delivers the same session");
        assert_eq!(status.resolve(NEWER, Some(1), SOCKET), None, "an earlier claim");
        assert_eq!(status.resolve(NEWER, Some(2), SOCKET), PING);
    }

    #[test]
    fn claim_of_an_ended_session_does_not_compete() {
        let (mut status, ended) = (claimed(), |remote| RemoteSession { is_connected: false, ..remote });
        assert_eq!(status.resolve(ended(OLDER), Some(1), SOCKET), Some(ConflictResolution::Write));
        assert_eq!(status.resolve(ended(NEWER), None, SOCKET), None);
        assert_eq!((status.claim_number, status.is_ours()), (2, true));
    }

    #[test]
    fn claim_ends_only_after_its_own_disconnect_is_written() {
        let (mut status, now) = (claimed(), Instant::now());
        status.release(1, SOCKET, now);
        status.release(0, None, now);
        assert!(status.is_ours(), "the agent has returned, or the claim is an earlier one");
        status.release(1, None, now);
        assert_eq!(status.owner, StatusOwner::Released(now));
    }

    #[test]
    fn newer_session_keeps_its_claim_until_the_older_one_proves_alive() {
        for (local, remote, expected) in [
            (SOCKET, NEWER, (PING, false)),
            (SOCKET, OLDER, (None, true)),
            (POLLS, NEWER, (None, false)),
            (None, NEWER, (None, false)),
            (None, OLDER, (None, true)),
        ] {
            let mut status = claimed();
            assert_eq!((status.resolve(remote, None, local), status.is_ours()), expected, "{local:?}, {remote:?}");
        }
    }
}
