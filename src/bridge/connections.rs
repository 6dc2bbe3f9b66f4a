//! The index from each WebSocket to its agents, and the messages that other tasks queue for it.
//!
//! The sessions own the fact which WebSocket an agent uses. The index only finds the sessions that a pong, a push or a
//! close affects. It keeps one invariant: **if a session uses a WebSocket, the index lists its agent there.** It may
//! list more agents, such as one whose first message is being checked.
//!
//! A decision that changes the WebSockets of a session returns an [`IndexChange`], and the bridge applies it before it
//! unlocks the agent. Apart from that, only the task of a WebSocket changes its list: it adds an agent before its
//! message, and removes one whose session does not use the WebSocket. Only a message on the WebSocket could change the
//! latter, and the task handles one message at a time.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
    ops::Bound,
    sync::Arc,
};

use opamp::{
    InstanceUid,
    session::{ConnectionId, Outbound},
};
use opamp_server::{CloseReason, Connection, ConnectionTransport};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::registry::shrink_if_sparse;

/// Maximum number of agents on one connection. A gateway serves many, but a malicious client must not claim any number
/// of agents (AMB-15).
pub const MAX_AGENTS_PER_CONNECTION: usize = 1_000;

/// Maximum number of messages in the queue of one connection. Each agent has at most a few, and the server closes the
/// connection of a peer that does not read.
const OUTBOX_LIMIT: usize = 4 * MAX_AGENTS_PER_CONNECTION;

/// How many agents of a gateway get their offers in one turn. In between, the server reads their answers, so a refusal
/// does not wait behind the offers for all others.
const PUSHES_PER_TURN: usize = 8;

/// The WebSockets on which at least one agent has sent a message.
#[derive(Default)]
pub struct Connections {
    /// Boxed, because up to half of the table is empty.
    open: Mutex<HashMap<ConnectionId, Box<ConnectionState>>>,
}

/// One WebSocket. Most carry a single agent and have nothing to push.
struct ConnectionState {
    connection: Arc<Connection>,
    /// The agents on this connection, in ascending order.
    agents: SmallVec<[InstanceUid; 1]>,
    due: Option<Box<PendingPushes>>,
}

/// The pending pushes of a connection.
#[derive(Debug, Default)]
pub struct PendingPushes {
    /// Messages that other tasks have queued.
    pub outbox: Vec<Outbound>,
    /// Agents whose offers must be checked.
    pub agents: BTreeSet<InstanceUid>,
    /// The agent with which the last turn has ended. The next one continues there, so that no agent waits forever.
    last_taken: Option<InstanceUid>,
}

/// The result of adding an agent to a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AgentRegistration {
    /// The connection already carried the agent.
    AlreadyPresent,
    /// The connection carries the agent now.
    Added,
    /// The connection carries the maximum number of agents.
    TooMany,
}

/// How the index follows a decision about an agent.
pub enum IndexChange {
    /// The session uses this WebSocket.
    Attach(Arc<Connection>),
    /// The session does not use this WebSocket any more.
    Detach { socket: ConnectionId, how: Detachment },
}

/// What happens to a WebSocket when an agent leaves it.
pub enum Detachment {
    KeepOpen,
    /// It stays open. If it has no other agent, an empty message still comes from this one (AMB-17).
    Silent,
    /// It closes if it carries no other agent. Otherwise the agent only gets the notice (AMB-15).
    Close {
        reason: CloseReason,
        notice: Option<Outbound>,
    },
}

impl Connections {
    /// Follows a decision about an agent. The caller must hold the agent's lock.
    pub fn apply(&self, uid: InstanceUid, change: IndexChange) {
        match change {
            // The agent was added before its message, so it has a place. Another decision may have removed it since.
            IndexChange::Attach(connection) => {
                self.add_agent(&connection, uid);
            }
            IndexChange::Detach { socket, how } => self.detach(socket, uid, how),
        }
    }

    /// Records that an agent uses a connection. Each HTTP request is a new connection and needs no record.
    pub fn add_agent(&self, connection: &Arc<Connection>, uid: InstanceUid) -> AgentRegistration {
        if connection.transport == ConnectionTransport::Http {
            return AgentRegistration::Added;
        }
        let mut open = self.open.lock();
        let state = open.entry(connection.id).or_insert_with(|| {
            Box::new(ConnectionState { connection: Arc::clone(connection), agents: SmallVec::new(), due: None })
        });
        match state.agents.binary_search(&uid) {
            Ok(_) => AgentRegistration::AlreadyPresent,
            Err(_) if state.agents.len() >= MAX_AGENTS_PER_CONNECTION => AgentRegistration::TooMany,
            Err(position) => {
                state.agents.insert(position, uid);
                AgentRegistration::Added
            }
        }
    }

    /// Changes the state of a connection, if at least one agent has sent a message on it.
    fn update(&self, connection: ConnectionId, change: impl FnOnce(&mut ConnectionState)) {
        if let Some(state) = self.open.lock().get_mut(&connection) {
            change(state);
        }
    }

    /// Returns the agent of a connection that carries exactly one (AMB-17).
    pub fn single_agent(&self, connection: ConnectionId) -> Option<InstanceUid> {
        match self.open.lock().get(&connection)?.agents.as_slice() {
            [uid] => Some(*uid),
            _ => None,
        }
    }

    /// Returns the agents of a connection.
    pub fn agents(&self, connection: ConnectionId) -> Vec<InstanceUid> {
        self.open.lock().get(&connection).map(|state| state.agents.to_vec()).unwrap_or_default()
    }

    /// Returns all connections.
    pub fn all(&self) -> Vec<Arc<Connection>> {
        self.open.lock().values().map(|state| Arc::clone(&state.connection)).collect()
    }

    /// Queues a message for the task of a connection.
    pub fn queue_message(&self, connection: ConnectionId, outbound: Outbound) {
        self.update(connection, |state| state.deliver(outbound));
    }

    /// Wakes the task of a connection to check the offer of one agent.
    pub fn wake(&self, connection: ConnectionId, uid: InstanceUid) {
        self.update(connection, |state| {
            state.due.get_or_insert_default().agents.insert(uid);
            state.connection.wake();
        });
    }

    /// Takes the pending pushes of a connection. A gateway may be woken for each of its thousand agents. If more than
    /// [`PUSHES_PER_TURN`] are due, wakes the connection again for the others.
    pub fn take_due(&self, connection: ConnectionId) -> PendingPushes {
        let mut open = self.open.lock();
        let Some(state) = open.get_mut(&connection) else { return PendingPushes::default() };
        let mut due = state.due.take().map(|due| *due).unwrap_or_default();
        if due.agents.len() <= PUSHES_PER_TURN {
            return due;
        }

        let start = due.last_taken.map_or(Bound::Unbounded, Bound::Excluded);
        let next = due.agents.range((start, Bound::Unbounded)).chain(&due.agents);
        let taken: Vec<_> = next.take(PUSHES_PER_TURN).copied().collect();
        for uid in &taken {
            due.agents.remove(uid);
        }
        let outbox = mem::take(&mut due.outbox);
        due.last_taken = taken.last().copied();
        state.due = Some(Box::new(due));
        state.connection.wake();
        PendingPushes { outbox, agents: taken.into_iter().collect(), last_taken: None }
    }

    /// Pings the peer of a connection.
    pub fn ping(&self, connection: ConnectionId) {
        self.update(connection, |state| state.connection.ping());
    }

    /// Removes an agent from a connection, which can then carry another one.
    pub fn detach(&self, connection: ConnectionId, uid: InstanceUid, how: Detachment) {
        self.update(connection, |state| {
            let Ok(position) = state.agents.binary_search(&uid) else { return };
            state.agents.remove(position);
            let was_last = state.agents.is_empty();
            match how {
                Detachment::Silent if was_last => state.agents.push(uid),
                Detachment::Close { reason, .. } if was_last => state.connection.close(reason),
                Detachment::Close { notice: Some(notice), .. } => state.deliver(notice),
                Detachment::KeepOpen | Detachment::Silent | Detachment::Close { notice: None, .. } => {}
            }
        });
    }

    /// Removes a closed connection and returns its agents.
    pub fn remove_connection(&self, connection: ConnectionId) -> Vec<InstanceUid> {
        let mut open = self.open.lock();
        let ended = open.remove(&connection).map(|state| state.agents.into_vec()).unwrap_or_default();
        shrink_if_sparse(&mut open);
        ended
    }
}

impl ConnectionState {
    fn deliver(&mut self, outbound: Outbound) {
        let due = self.due.get_or_insert_default();
        if due.outbox.len() < OUTBOX_LIMIT {
            due.outbox.push(outbound);
            self.connection.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use opamp_server::ConnectionTransport;

    use super::*;
    use crate::authentication::principal::Principal;

    fn connection(number: u64) -> Arc<Connection> {
        let remote = ([127, 0, 0, 1], 9).into();
        Arc::new(Connection::new(
            ConnectionId::new(number),
            ConnectionTransport::WebSocket,
            Arc::new(Principal::anonymous()),
            remote,
        ))
    }

    #[test]
    fn connection_accepts_at_most_1000_agents() {
        // AMB-15
        let connections = Connections::default();
        let gateway = connection(1);
        let uids: Vec<_> = (0..MAX_AGENTS_PER_CONNECTION).map(|_| InstanceUid::generate()).collect();
        for uid in &uids {
            assert_eq!(connections.add_agent(&gateway, *uid), AgentRegistration::Added);
        }
        assert_eq!(connections.add_agent(&gateway, InstanceUid::generate()), AgentRegistration::TooMany);
        assert_eq!(connections.add_agent(&gateway, uids[0]), AgentRegistration::AlreadyPresent, "existing agents stay");
    }

    #[test]
    fn take_due_returns_each_queued_message_once() {
        let connections = Connections::default();
        let socket = connection(1);
        let uid = InstanceUid::generate();
        let outbound = || Outbound::from(Bytes::from_static(b"x"));
        connections.queue_message(socket.id, outbound());
        assert_eq!(connections.take_due(socket.id).outbox.len(), 0, "not before its first message");
        let _ = connections.add_agent(&socket, uid);
        assert_eq!(connections.single_agent(socket.id), Some(uid));
        connections.queue_message(socket.id, outbound());
        assert_eq!(connections.take_due(socket.id).outbox.len(), 1);
        assert_eq!(connections.take_due(socket.id).outbox.len(), 0);
        assert_eq!(connections.remove_connection(socket.id), [uid]);
        assert!(connections.all().is_empty());
    }

    #[test]
    fn take_due_returns_each_woken_agent_once() {
        let connections = Connections::default();
        let gateway = connection(1);
        let mut uids: Vec<_> = (0..8).map(|_| InstanceUid::generate()).collect();
        uids.sort_unstable();
        for uid in &uids {
            let _ = connections.add_agent(&gateway, *uid);
        }
        for uid in [uids[7], uids[2], uids[7]] {
            connections.wake(gateway.id, uid);
        }
        let due = || Vec::from_iter(connections.take_due(gateway.id).agents);
        assert_eq!(due(), [uids[2], uids[7]]);
        assert_eq!(due(), []);
    }

    #[test]
    fn agents_of_a_gateway_take_turns_even_if_all_are_woken_again_and_again() {
        let connections = Connections::default();
        let gateway = connection(1);
        for _ in 0..24 {
            let _ = connections.add_agent(&gateway, InstanceUid::generate());
        }
        let mut served = BTreeSet::new();
        for _ in 0..3 {
            connections.agents(gateway.id).into_iter().for_each(|uid| connections.wake(gateway.id, uid));
            gateway.take_wake();
            let due = connections.take_due(gateway.id).agents;
            assert_eq!((due.len(), gateway.take_wake()), (8, true));
            served.extend(due);
        }
        assert_eq!(served.len(), 24);
    }

    #[test]
    fn removed_agent_frees_its_place_on_the_connection() {
        // AMB-15
        let connections = Connections::default();
        let gateway = connection(1);
        let uids: Vec<_> = (0..=MAX_AGENTS_PER_CONNECTION).map(|_| InstanceUid::generate()).collect();
        let results: Vec<_> = uids.iter().map(|uid| connections.add_agent(&gateway, *uid)).collect();
        assert_eq!(results[MAX_AGENTS_PER_CONNECTION], AgentRegistration::TooMany);
        connections.detach(gateway.id, uids[MAX_AGENTS_PER_CONNECTION], Detachment::KeepOpen);
        assert_eq!(
            connections.add_agent(&gateway, uids[MAX_AGENTS_PER_CONNECTION]),
            AgentRegistration::TooMany,
            "it had none"
        );
        connections.detach(gateway.id, uids[0], Detachment::KeepOpen);
        assert_eq!(connections.add_agent(&gateway, uids[MAX_AGENTS_PER_CONNECTION]), AgentRegistration::Added);
    }

    /// 15,000 of these, with their connection ids, use less than 3 MB.
    #[test]
    fn idle_connection_state_takes_at_most_56_bytes_with_its_agent() {
        assert!(size_of::<ConnectionState>() <= 56, "{} bytes", size_of::<ConnectionState>());
    }
}
