//! Decides which replica writes the status of an agent.
//!
//! Two replicas can claim the same agent: its old WebSocket is half open at one replica while it already uses the
//! other, or two agents have the same instance UID. Each replica sees the other's claim in `Agent.status.connection`:
//!
//! 1. The replica with a new connection takes the status.
//! 2. The replica with the older connection pings its agent. If the agent answers, this replica takes the status back.
//! 3. The first replica then knows that its client is another agent, and gives it a new instance UID.
//!
//! To take the status, a replica increases the agent's **claim number**, which exists only in this process. For each
//! new number, the writer increases the **claim epoch** in `status.connection` once. If it later reads a higher claim
//! epoch from another replica, it reports the claim number as overwritten.

use std::{sync::Arc, time::Instant};

use jiff::Timestamp;
use opamp::session::{Channel, ConnectionId};
use opamp_operator_api::agent::AgentTransport;
use opamp_operator_core::agent_summary::AgentSummary;

use crate::kubernetes::leases::HolderIdentity;

/// Whether this replica writes the status of one agent.
#[derive(Debug, Default)]
pub struct StatusOwnership {
    /// Increases when this replica takes the status.
    claim_number: u64,
    owner: StatusOwner,
    /// The last remote claim that this replica has reacted to. The cache may deliver it again.
    known_remote: Option<ClaimId>,
    /// Whether the writer has read the status that a previous process or another replica wrote.
    is_read: bool,
}

/// The replica that writes the status.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum StatusOwner {
    #[default]
    ThisReplica,
    OtherReplica,
    /// The agent has disconnected, and this replica has had nothing left to write since this time.
    Released(Instant),
}

/// The claim of another replica on the same agent, or of a previous run of this one.
#[derive(Clone, Debug)]
pub struct RemoteClaim {
    id: ClaimId,
    /// Whether its connection began before the local one.
    is_older: bool,
    /// Both connections began in the same second, so `is_older` may be wrong.
    is_simultaneous: bool,
    is_connected: bool,
    transport: AgentTransport,
}

/// Identifies a claim. The claim epoch alone is not enough, because it starts again in a new object.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct ClaimId {
    replica: Arc<str>,
    incarnation: Arc<str>,
    claim_epoch: i64,
    since_second: i64,
}

/// What this replica must do about a remote claim.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ConflictResolution {
    /// Write the status again, because the remote connection has ended.
    Write,
    /// Find out whether this WebSocket is alive.
    Ping(ConnectionId),
    /// Give the client a new instance UID, because the remote connection is older and alive.
    NewUid,
    /// Disconnect a polling agent, which may have moved to the remote WebSocket. If it is another agent, its next poll
    /// begins a connection that is clearly newer.
    Disconnect,
}

/// Returns whether the current run of this replica wrote the status of an object.
pub fn is_written_by(object: &AgentSummary, owner: &HolderIdentity) -> bool {
    object.connection.as_ref().is_some_and(|connection| owner.is(&connection.replica, &connection.incarnation))
}

impl RemoteClaim {
    /// Returns the claim in an object, unless this process has written it. The local connection began at `local_since`.
    pub fn of(object: &AgentSummary, owner: &HolderIdentity, local_since: Timestamp) -> Option<Self> {
        if is_written_by(object, owner) {
            return None;
        }
        let remote = object.connection.as_ref()?;
        Some(Self {
            id: ClaimId {
                replica: Arc::clone(&remote.replica),
                incarnation: Arc::clone(&remote.incarnation),
                claim_epoch: remote.claim_epoch,
                since_second: remote.since.as_second(),
            },
            is_older: start_order(remote.since, &remote.replica) < start_order(local_since, &owner.replica),
            is_simultaneous: remote.since.as_second() == local_since.as_second(),
            is_connected: object.is_connected(),
            transport: remote.transport,
        })
    }

    /// Returns what to do with the local connection after this claim has taken the status.
    fn resolution_for(&self, local: Channel) -> Option<ConflictResolution> {
        // The agent has probably moved. A pong or a further poll shows that it has not.
        if !self.is_older {
            return local.socket().map(ConflictResolution::Ping);
        }
        match (local, self.transport) {
            // The polls of one agent reach both replicas in turn.
            (Channel::Http, AgentTransport::Http) => None,
            (Channel::Http, AgentTransport::WebSocket) if self.is_simultaneous => Some(ConflictResolution::Disconnect),
            (Channel::Http, AgentTransport::WebSocket) | (Channel::WebSocket(_), _) => Some(ConflictResolution::NewUid),
        }
    }

    /// Returns whether this claim gives way to an agent that polls at this replica.
    fn yields_to_poll(&self) -> bool {
        if !self.is_connected {
            return true;
        }
        // An agent does not poll after it has opened a WebSocket, so there are two agents. The older one wins (DUP-02).
        self.transport == AgentTransport::WebSocket && !self.is_older
    }
}

/// Orders connections by their start. The status contains whole seconds. Within the same second, the names of the
/// replicas decide, so that both replicas agree.
fn start_order(since: Timestamp, replica: &str) -> (i64, &str) {
    (since.as_second(), replica)
}

impl StatusOwnership {
    pub fn with_claim_number(claim_number: u64) -> Self {
        Self { claim_number, ..Self::default() }
    }

    pub fn claim_number(&self) -> u64 {
        self.claim_number
    }

    pub fn is_ours(&self) -> bool {
        self.owner == StatusOwner::ThisReplica
    }

    pub fn is_released(&self) -> bool {
        self.released_at().is_some()
    }

    /// Returns since when this replica has had nothing left to write about a disconnected agent.
    pub fn released_at(&self) -> Option<Instant> {
        match self.owner {
            StatusOwner::Released(since) => Some(since),
            StatusOwner::ThisReplica | StatusOwner::OtherReplica => None,
        }
    }

    pub fn is_read(&self) -> bool {
        self.is_read
    }

    pub fn mark_read(&mut self) {
        self.is_read = true;
    }

    /// Takes the status.
    pub fn claim(&mut self) {
        self.claim_number += 1;
        self.owner = StatusOwner::ThisReplica;
    }

    pub fn yield_to_other_replica(&mut self) {
        self.owner = StatusOwner::OtherReplica;
    }

    /// Handles a remote claim in the status. `overwritten` is the claim number that it has replaced, if the writer
    /// knows one. `local` is the agent's channel at this replica while it is connected.
    pub fn resolve(
        &mut self,
        remote: &RemoteClaim,
        overwritten: Option<u64>,
        local: Option<Channel>,
    ) -> Option<ConflictResolution> {
        if !self.is_ours() {
            return None;
        }
        let is_known = self.known_remote.as_ref() == Some(&remote.id);
        self.known_remote = Some(remote.id.clone());
        let is_overwritten = overwritten == Some(self.claim_number);

        // A connection that has ended does not compete with a live one.
        if !remote.is_connected && local.is_some() {
            if !is_overwritten {
                return None;
            }
            self.claim();
            return Some(ConflictResolution::Write);
        }
        // The cache may lag behind this replica's own write. So a claim that is known or older counts only if the
        // writer has seen it replace the current one.
        let may_be_outdated = is_known || remote.is_older;
        if may_be_outdated && !is_overwritten {
            return None;
        }
        self.yield_to_other_replica();
        remote.resolution_for(local?)
    }

    /// Takes the status back from another replica, because the agent is alive here. Returns whether it did so.
    pub fn reclaim(&mut self) -> bool {
        if self.owner != StatusOwner::OtherReplica {
            return false;
        }
        self.claim();
        true
    }

    /// Like [`Self::reclaim`], unless the remote claim is stronger than a poll.
    pub fn reclaim_after_poll(&mut self, remote: Option<&RemoteClaim>) -> bool {
        let Some(remote) = remote else { return self.reclaim() };
        if !remote.yields_to_poll() {
            return false;
        }
        let is_reclaimed = self.reclaim();
        if is_reclaimed {
            self.known_remote = Some(remote.id.clone());
        }
        is_reclaimed
    }

    /// Handles the confirmation that the writer has stored the disconnect of this claim.
    pub fn release(&mut self, claim_number: u64, local: Option<Channel>, now: Instant) {
        if self.claim_number == claim_number && self.is_ours() && local.is_none() {
            self.owner = StatusOwner::Released(now);
        }
    }

    /// Releases the status of a disconnected agent if another replica writes it. The writer will confirm nothing then.
    pub fn release_if_lost(&mut self, now: Instant) {
        if self.owner == StatusOwner::OtherReplica {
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

    fn claim_id(claim_epoch: i64) -> ClaimId {
        ClaimId { claim_epoch, ..ClaimId::default() }
    }

    fn newer() -> RemoteClaim {
        RemoteClaim {
            id: claim_id(1),
            is_older: false,
            is_simultaneous: false,
            is_connected: true,
            transport: AgentTransport::WebSocket,
        }
    }

    fn older() -> RemoteClaim {
        RemoteClaim { id: claim_id(2), is_older: true, ..newer() }
    }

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
        let polling = |remote| RemoteClaim { transport: AgentTransport::Http, ..remote };
        for (local, remote, expected) in [
            (SOCKET, newer(), PING),
            (SOCKET, older(), NEW_UID),
            (SOCKET, polling(older()), NEW_UID),
            (POLLS, newer(), None),
            (POLLS, polling(newer()), None),
            (POLLS, polling(older()), None),
            (POLLS, older(), NEW_UID),
            (POLLS, RemoteClaim { is_simultaneous: true, ..older() }, Some(ConflictResolution::Disconnect)),
        ] {
            let mut status = claimed();
            assert_eq!(
                (status.resolve(&remote, Some(1), local), status.is_ours()),
                (expected, false),
                "{local:?}, {remote:?}"
            );
        }
    }

    #[test]
    fn pong_takes_the_status_back_once() {
        let mut status = claimed();
        assert!(!status.reclaim(), "no conflict");
        status.resolve(&newer(), Some(1), SOCKET);
        assert!(status.reclaim() && !status.reclaim());
        assert_eq!((status.claim_number, status.is_ours()), (2, true));
        assert_eq!(status.resolve(&newer(), None, SOCKET), None, "the cache delivers the same session");
        assert_eq!(status.resolve(&newer(), Some(1), SOCKET), None, "an earlier claim");
        assert_eq!(status.resolve(&newer(), Some(2), SOCKET), PING);
    }

    #[test]
    fn claim_of_an_ended_session_does_not_compete() {
        let (mut status, ended) = (claimed(), |remote| RemoteClaim { is_connected: false, ..remote });
        assert_eq!(status.resolve(&ended(older()), Some(1), SOCKET), Some(ConflictResolution::Write));
        assert_eq!(status.resolve(&ended(newer()), None, SOCKET), None);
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
            (SOCKET, newer(), (PING, false)),
            (SOCKET, older(), (None, true)),
            (POLLS, newer(), (None, false)),
            (None, newer(), (None, false)),
            (None, older(), (None, true)),
        ] {
            let mut status = claimed();
            assert_eq!((status.resolve(&remote, None, local), status.is_ours()), expected, "{local:?}, {remote:?}");
        }
    }
}
