//! Tracks which replica owns the status of an agent.
//!
//! An agent can have sessions at two replicas: its old WebSocket is half open at one replica while it already uses the
//! other, or two agents have the same instance UID. Both replicas learn of each other from the epochs in
//! `Agent.status.connection`. They agree on which session is older, and this determines what each of them does.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Instant,
};

use jiff::Timestamp;
use opamp::session::{Channel, ConnectionId, Liveness};

use crate::{
    agent_status::{
        agent_summary::{AgentSummary, ConnectionSummary},
        render::Owner,
    },
    api::agent::AgentTransport,
};

/// This replica's claim to the status of one agent.
#[derive(Debug, Default)]
pub(super) struct StatusClaim {
    /// The number of the current claim. Each connection period is a new claim. So is each claim that was won back. Each
    /// number gets its own epoch.
    pub(super) number: u64,
    /// The current or last connection period: the channel, and since when the agent has used it.
    pub(super) period: Option<(Channel, Timestamp)>,
    state: StatusOwnership,
    /// The last claim by another replica that this session may replace.
    resolved_claim: Option<ClaimId>,
}

/// The state of the claim.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum StatusOwnership {
    /// This replica owns the status.
    #[default]
    Ours,
    /// A newer session at another replica has claimed the status. This replica has pinged its WebSocket to find out
    /// whether it is alive.
    Disputed { by: ClaimId },
    /// Another replica owns the status.
    OwnedElsewhere,
    /// The agent has disconnected, and there is nothing left to write.
    Finished { at: Instant },
}

/// Identifies a claim by a digest of the replica, its run, the epoch, and the second in which the session began. The
/// epoch alone is not enough, because it starts again after the object was deleted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ClaimId(u64);

/// The session at another replica that owns an agent's status.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemoteStatusOwner<'a> {
    pub(super) connection: &'a ConnectionSummary,
    is_connected: bool,
}

/// The session at another replica that has claimed the same agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CompetingSession {
    /// There is no such session, or it may keep the agent.
    None,
    /// The other session has ended. This replica has claimed the status back.
    Ended,
    /// The other session is newer. It belongs to the same agent if this WebSocket is dead.
    Newer(ConnectionId),
    /// The other session is older and alive. The client of this session is another agent with the same instance UID.
    Older,
}

/// Returns whether the current run of this replica wrote the status of an object.
pub(super) fn is_written_by(object: &AgentSummary, owner: &Owner) -> bool {
    object.connection.as_ref().is_some_and(|connection| {
        *connection.replica == *owner.replica && *connection.incarnation == *owner.incarnation
    })
}

impl<'a> RemoteStatusOwner<'a> {
    /// Returns the session that owns the status of an object. `None` if it belongs to the current run of this replica.
    pub(super) fn of(object: &'a AgentSummary, owner: &Owner) -> Option<Self> {
        let connection = object.connection.as_ref().filter(|_| !is_written_by(object, owner))?;
        Some(Self { connection, is_connected: object.is_connected() })
    }

    pub(super) fn claim_id(self) -> ClaimId {
        let ConnectionSummary { replica, incarnation, epoch, since, .. } = self.connection;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        ClaimId(hasher.hash_one((replica, incarnation, epoch, since.as_second())))
    }

    /// Returns whether the session began before a connection period of this replica. The status contains whole seconds.
    /// Within the same second, the names of the replicas decide, so that both replicas agree.
    fn is_older(self, than: Timestamp, replica: &str) -> bool {
        (self.connection.since.as_second(), &*self.connection.replica) < (than.as_second(), replica)
    }
}

impl StatusClaim {
    /// Returns whether this replica owns the status.
    pub(super) fn is_ours(&self) -> bool {
        self.state == StatusOwnership::Ours
    }

    /// Returns whether another replica owns the status and this replica does not dispute it.
    pub(super) fn is_owned_elsewhere(&self) -> bool {
        self.state == StatusOwnership::OwnedElsewhere
    }

    /// Returns since when there is nothing left to write.
    pub(super) fn finished_at(&self) -> Option<Instant> {
        if let StatusOwnership::Finished { at } = self.state { Some(at) } else { None }
    }

    /// Begins a connection period and claims the status for it.
    pub(super) fn begin(&mut self, period: (Channel, Timestamp)) {
        self.period = Some(period);
        self.reclaim(None);
    }

    /// Returns whether the agent polls this replica although a newer session at another replica uses a WebSocket. One
    /// agent never does both, so there are two agents (DUP-02).
    pub(super) fn is_duplicate_poller(&self, remote: RemoteStatusOwner<'_>, replica: &str) -> bool {
        remote.connection.transport == AgentTransport::WebSocket
            && matches!(self.period, Some((Channel::Http, since)) if !remote.is_older(since, replica))
    }

    /// Claims the status again for the same connection period. The previous claim no longer competes with this one.
    pub(super) fn reclaim(&mut self, from: Option<ClaimId>) {
        self.number += 1;
        self.state = StatusOwnership::Ours;
        self.resolved_claim = from.or(self.resolved_claim);
    }

    /// Handles a claim by another replica that has replaced the claim with this number. The older of two live sessions
    /// keeps the agent. An older session that claims the status from a newer one on a WebSocket has proved before that
    /// it is alive.
    pub(super) fn superseded(
        &mut self,
        number: u64,
        by: RemoteStatusOwner<'_>,
        replica: &str,
        liveness: Liveness,
        now: Instant,
    ) -> CompetingSession {
        if number != self.number {
            return self.handle_existing_claim(by, replica, liveness, now);
        }
        let Some((channel, since)) = self.period.filter(|_| self.is_ours()) else { return CompetingSession::None };
        if liveness.channel().is_none() {
            self.state = StatusOwnership::Finished { at: now };
            return CompetingSession::None;
        }
        if !by.is_connected {
            // The other session had ended when it was written, or has ended since.
            self.reclaim(Some(by.claim_id()));
            return CompetingSession::Ended;
        }
        let is_socket = by.connection.transport == AgentTransport::WebSocket || channel != Channel::Http;
        if by.is_older(since, replica) && is_socket {
            self.state = StatusOwnership::OwnedElsewhere;
            return CompetingSession::Older;
        }
        self.dispute(channel, by)
    }

    /// Handles a status that another replica owns and that this session has not claimed yet. This session may claim the
    /// status from an older session. It may claim the status from a newer session only after it has proved that it is
    /// alive, and not at all if it has ended.
    pub(super) fn handle_existing_claim(
        &mut self,
        remote: RemoteStatusOwner<'_>,
        replica: &str,
        liveness: Liveness,
        now: Instant,
    ) -> CompetingSession {
        let is_new = self.is_ours() && self.resolved_claim != Some(remote.claim_id());
        let Some((channel, since)) = self.period.filter(|_| is_new) else { return CompetingSession::None };
        let is_older = remote.is_older(since, replica);
        if !is_older && liveness.channel().is_none() {
            self.state = StatusOwnership::Finished { at: now };
        } else if is_older || !remote.is_connected {
            self.resolved_claim = Some(remote.claim_id());
        } else {
            return self.dispute(channel, remote);
        }
        CompetingSession::None
    }

    fn dispute(&mut self, channel: Channel, by: RemoteStatusOwner<'_>) -> CompetingSession {
        match channel {
            Channel::WebSocket(connection) => {
                self.state = StatusOwnership::Disputed { by: by.claim_id() };
                CompetingSession::Newer(connection)
            }
            // Another replica has seen the agent later, so the agent has moved there.
            Channel::Http => {
                self.state = StatusOwnership::OwnedElsewhere;
                CompetingSession::None
            }
        }
    }

    /// Handles the pong of the WebSocket. If the status is disputed, claims it back and returns true.
    pub(super) fn confirm_alive(&mut self) -> bool {
        let StatusOwnership::Disputed { by } = self.state else { return false };
        self.reclaim(Some(by));
        true
    }

    /// Handles the confirmation that the end of this claim's connection period was written, or that the agent never had
    /// an object.
    pub(super) fn status_finished(&mut self, number: u64, liveness: Liveness, now: Instant) {
        if self.number == number && self.is_ours() && liveness.channel().is_none() {
            self.finish(now);
        }
    }

    /// Gives up the status. Nothing more is written for this session.
    pub(super) fn finish(&mut self, now: Instant) {
        self.state = StatusOwnership::Finished { at: now };
    }

    /// Handles a disconnected agent. If this replica does not own the status, there is nothing left to write.
    pub(super) fn finish_unless_owner(&mut self, now: Instant) {
        if matches!(self.state, StatusOwnership::Disputed { .. } | StatusOwnership::OwnedElsewhere) {
            self.finish(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use opamp::session::SessionEnd;

    use super::*;

    const SOCKET: Channel = Channel::WebSocket(ConnectionId::new(7));

    fn at(seconds: i64, nanoseconds: i32) -> Timestamp {
        Timestamp::constant(1_800_000_000 + seconds, nanoseconds)
    }

    fn by(transport: AgentTransport, replica: &str, since: Timestamp) -> ConnectionSummary {
        ConnectionSummary {
            replica: replica.into(),
            incarnation: "other".into(),
            epoch: 2,
            // The status contains whole seconds.
            since: Timestamp::constant(since.as_second(), 0),
            transport,
        }
    }

    fn socket_elsewhere(since: Timestamp) -> ConnectionSummary {
        by(AgentTransport::WebSocket, "z", since)
    }

    fn live(connection: &ConnectionSummary) -> RemoteStatusOwner<'_> {
        RemoteStatusOwner { connection, is_connected: true }
    }

    fn claimed(channel: Channel, since: Timestamp) -> (StatusClaim, Liveness) {
        let mut claim = StatusClaim::default();
        claim.begin((channel, since));
        (claim, Liveness::Connected { channel, since })
    }

    #[test]
    fn older_live_session_keeps_the_agent() {
        // DUP-02, AMB-14
        const POLLS: Channel = Channel::Http;
        let younger = CompetingSession::Newer(ConnectionId::new(7));
        for (case, own, (transport, replica, theirs), expected) in [
            ("they came later", SOCKET, (AgentTransport::WebSocket, "b", at(11, 0)), younger),
            ("they came first", SOCKET, (AgentTransport::WebSocket, "b", at(9, 0)), CompetingSession::Older),
            ("the same second, a name behind", SOCKET, (AgentTransport::WebSocket, "z", at(10, 0)), younger),
            (
                "the same second, a name before",
                SOCKET,
                (AgentTransport::WebSocket, "a", at(10, 900)),
                CompetingSession::Older,
            ),
            (
                "who polls came first, and polls on",
                SOCKET,
                (AgentTransport::Http, "a", at(9, 0)),
                CompetingSession::Older,
            ),
            (
                "who polls has moved to a socket",
                POLLS,
                (AgentTransport::WebSocket, "z", at(11, 0)),
                CompetingSession::None,
            ),
            (
                "who polls has moved to other polls",
                POLLS,
                (AgentTransport::Http, "z", at(11, 0)),
                CompetingSession::None,
            ),
            ("polls take turns at two replicas", POLLS, (AgentTransport::Http, "z", at(9, 0)), CompetingSession::None),
            (
                "who polls under the uid of a socket",
                POLLS,
                (AgentTransport::WebSocket, "z", at(9, 0)),
                CompetingSession::Older,
            ),
        ] {
            let (mut claim, liveness) = claimed(own, at(10, 500));
            let by = by(transport, replica, theirs);
            assert_eq!(claim.superseded(1, live(&by), "m", liveness, Instant::now()), expected, "{case}");
            assert!(!claim.is_ours(), "{case}: not a word more");
        }
    }

    #[test]
    fn claim_is_disputed_until_the_websocket_answers_or_closes() {
        let now = Instant::now();
        let (mut claim, liveness) = claimed(SOCKET, at(10, 0));
        assert!(!claim.confirm_alive(), "nothing is disputed");
        let _ = claim.superseded(1, live(&socket_elsewhere(at(11, 0))), "m", liveness, now);
        assert!(claim.confirm_alive());
        assert_eq!((claim.number, claim.is_ours()), (2, true), "claimed back, with the next epoch");
        assert!(!claim.confirm_alive(), "once");
        let _ = claim.handle_existing_claim(live(&socket_elsewhere(at(11, 0))), "m", liveness, now);
        assert!(claim.is_ours(), "what was won is not disputed a second time");
        let _ = claim.superseded(1, live(&socket_elsewhere(at(11, 0))), "m", liveness, now);
        assert!(claim.is_ours(), "that was about an earlier claim");
        let _ = claim.superseded(2, live(&socket_elsewhere(at(11, 0))), "m", liveness, now);
        claim.finish_unless_owner(now);
        assert_eq!(claim.finished_at(), Some(now), "the other has it, and writes");
    }

    #[test]
    fn claim_of_an_ended_session_does_not_compete() {
        let now = Instant::now();
        let older = socket_elsewhere(at(9, 0));
        let over = RemoteStatusOwner { is_connected: false, ..live(&older) };
        let (mut claim, liveness) = claimed(SOCKET, at(10, 0));
        assert_eq!(claim.superseded(1, over, "m", liveness, now), CompetingSession::Ended);
        assert_eq!((claim.number, claim.is_ours()), (2, true), "won back");
        let younger = socket_elsewhere(at(11, 0));
        let over = RemoteStatusOwner { is_connected: false, ..live(&younger) };
        assert_eq!(claim.handle_existing_claim(over, "m", liveness, now), CompetingSession::None);
        assert!(claim.is_ours());
    }

    #[test]
    fn claim_ends_only_after_its_own_disconnect_is_written() {
        let now = Instant::now();
        let (mut claim, here) = claimed(SOCKET, at(10, 0));
        let gone = Liveness::Disconnected { since: at(20, 0), end: SessionEnd::SocketClosed };
        claim.finish_unless_owner(now);
        assert!(claim.is_ours(), "that it has gone is still to be written");
        claim.status_finished(1, here, now);
        claim.status_finished(0, gone, now);
        assert!(claim.is_ours(), "it has come back, or that was an earlier one");
        claim.status_finished(1, gone, now);
        assert_eq!(claim.finished_at(), Some(now));
        claim.begin((SOCKET, at(30, 0)));
        assert_eq!((claim.number, claim.is_ours()), (2, true));
    }

    #[test]
    fn newer_session_keeps_its_claim_until_the_older_one_proves_alive() {
        let now = Instant::now();
        let gone = Liveness::Disconnected { since: at(20, 0), end: SessionEnd::SocketClosed };
        let younger = CompetingSession::Newer(ConnectionId::new(7));
        for (case, own, remote, is_here, expected) in [
            ("a live socket finds a later session", SOCKET, at(15, 0), true, (younger, false, false)),
            ("a live socket finds an earlier session", SOCKET, at(5, 0), true, (CompetingSession::None, true, false)),
            ("polls find a later session", Channel::Http, at(15, 0), true, (CompetingSession::None, false, false)),
            (
                "a period that is over finds a later session",
                SOCKET,
                at(15, 0),
                false,
                (CompetingSession::None, false, true),
            ),
            (
                "a period that is over finds an earlier session",
                SOCKET,
                at(5, 0),
                false,
                (CompetingSession::None, true, false),
            ),
        ] {
            let (mut claim, here) = claimed(own, at(10, 0));
            let rival = claim.handle_existing_claim(
                live(&socket_elsewhere(remote)),
                "m",
                if is_here { here } else { gone },
                now,
            );
            assert_eq!((rival, claim.is_ours(), claim.finished_at().is_some()), expected, "{case}");
        }
    }
}
