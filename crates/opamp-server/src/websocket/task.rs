//! The task of one WebSocket, from its upgrade to its end. It handles one event at a time, and writes all replies before
//! it waits for the next. So it does little work for a peer that does not read. While it handles an event, only two
//! timeouts can end it: that of each write, and that after [`Connection::close`].

use std::{io, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt as _;
use opamp::{
    frame::{HEADER, strip_header},
    memory::Reservation,
    session::Outbound,
    time::{Now, TokenBucket},
    violation::{Violation, ViolationCounter},
};
use tokio::{
    task::yield_now,
    time::{sleep, sleep_until, timeout},
};
use tokio_tungstenite::tungstenite::{self, Message, protocol::CloseFrame};

use super::{
    deadlines::{Deadlines, Due},
    socket::{MESSAGES_PER_WRITE, ReceiveError, Received, Socket},
};
use crate::{
    agents::{ConnectionAction, Exchange},
    clock::{self, now},
    connection::{CloseReason, Connection, ConnectionTransport},
    connection_limiter::SharePermit,
    limits::message_cost,
    listener_state::ListenerState,
    message_buffer::{MessageBuffer, StoreError},
    stream::{Stream, linger},
    work::without_stalling,
};

/// Maximum length of the header of an OpAMP message, which is not part of the message size (WS-04).
const LONGEST_HEADER: usize = 10;

/// The payload of a ping that [`Connection::ping`] requested. The pong repeats it, so the server can distinguish it
/// from the answer to a keep-alive ping (RFC 6455 §5.5.3).
const REQUESTED_PING: &[u8] = b"alive?";

/// Maximum length of a message that may be a heartbeat without changes.
const HEARTBEAT_BYTES: usize = 125;

/// How many messages a WebSocket reads before it pushes more. Answers come first, because they may stop a rollout. The
/// limit keeps a client that never pauses from delaying its pushes forever.
const READS_BEFORE_PUSH: u8 = 64;

/// A turn takes no further message after this time, so that expensive messages do not make other clients wait longer.
const TURN_TIME: Duration = Duration::from_millis(1);

/// What a client holds once it may open a WebSocket.
pub struct Admission {
    pub connection: Arc<Connection>,
    /// Counts the WebSocket as open.
    pub open: SharePermit,
    /// Counts the WebSocket until its first report.
    pub unreported: SharePermit,
    /// Pays for the idle WebSocket.
    pub memory: Reservation,
}

/// The state of one WebSocket. Dropping it disconnects its agents.
struct WebSocket {
    shared: Arc<ListenerState>,
    connection: Arc<Connection>,
    deadlines: Deadlines,
    messages: TokenBucket,
    violations: ViolationCounter,
    unreported: Option<SharePermit>,
    /// The server waits for the answer to a ping that [`Connection::ping`] requested. The answer also applies to all
    /// requests in the meantime.
    awaits_pong: bool,
    /// How often the task has read since it last handled the calls of other tasks.
    reads_since_signal: u8,
}

/// Why a WebSocket ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Closure {
    /// The server sends a Close frame.
    ByServer(CloseReason),
    /// The server gives up on a peer that does not read. It cannot send a Close frame in the middle of another frame.
    Aborted(CloseReason),
    /// The peer has sent a Close frame.
    ByPeer,
    /// The connection has failed, or the peer has ended it without a Close frame.
    Lost,
}

/// What wakes the task.
enum Event {
    Received(Result<Received, ReceiveError>),
    Signal,
    Deadline,
}

/// Serves a WebSocket in a task of its own, which is much smaller than that of an HTTP connection. `early` are the bytes
/// that the client has sent directly after its request.
pub fn spawn<S: Stream>(stream: S, early: Vec<u8>, admission: Admission, shared: &Arc<ListenerState>) {
    let Admission { connection, open, unreported, memory } = admission;
    let mut websocket = Box::new(WebSocket {
        shared: Arc::clone(shared),
        connection,
        deadlines: Deadlines::new(&shared.limits, now().instant),
        messages: TokenBucket::default(),
        violations: ViolationCounter::default(),
        unreported: Some(unreported),
        awaits_pong: false,
        reads_since_signal: 0,
    });
    let message_limit = shared.limits.message_bytes.saturating_add(LONGEST_HEADER);
    let socket = Box::pin(Socket::new(stream, early.into(), message_limit, memory.account().empty()));
    let counted = shared.metrics.count_connection(ConnectionTransport::WebSocket);
    shared.tasks.spawn(async move {
        let (socket, closure) = websocket.serve(socket.await).await;
        Box::pin(websocket.end(socket, closure)).await;
        drop((open, memory, counted));
    });
}

impl WebSocket {
    /// Handles events until the WebSocket must end.
    async fn serve<S: Stream>(&mut self, mut socket: Socket<S>) -> (Socket<S>, Closure) {
        let shared = Arc::clone(&self.shared);
        let connection = Arc::clone(&self.connection);
        let mut drain = pin!(shared.drain.started());
        let mut timer = pin!(sleep_until(self.deadlines.next(&self.shared.limits).into()));
        loop {
            // Each message moves the deadline to a later time. The timer follows only when it has fired too early.
            let deadline = self.deadlines.next(&self.shared.limits).into();
            if deadline < timer.deadline() {
                timer.as_mut().reset(deadline);
            }
            let is_signal_urgent = self.reads_since_signal >= READS_BEFORE_PUSH || connection.close_reason().is_some();
            // The socket comes late, so that a client that never pauses cannot delay its end.
            let event = tokio::select! {
                biased;
                () = connection.signalled(), if is_signal_urgent => Event::Signal,
                () = &mut drain, if self.deadlines.drain.is_none() => {
                    self.deadlines.drain = Some(self.shared.drain.closing_time(now().instant));
                    continue;
                }
                () = &mut timer => Event::Deadline,
                received = socket.receive(), if self.deadlines.pause.is_none() => Event::Received(received),
                () = connection.signalled() => Event::Signal,
            };
            let has_timer_fired = matches!(event, Event::Deadline);
            // Boxed, because an idle WebSocket must not have the memory for this.
            if let Err(closure) = Box::pin(self.handle_in_time(event, &mut socket, &connection)).await {
                return (socket, closure);
            }
            if has_timer_fired {
                timer.as_mut().reset(self.deadlines.next(&self.shared.limits).into());
            }
            if socket.can_shrink() {
                socket = Box::pin(socket.shrink()).await;
            }
        }
    }

    /// Handles an event. After [`Connection::close`], the peer has only a short time to read the replies.
    async fn handle_in_time<S: Stream>(
        &mut self,
        event: Event,
        socket: &mut Socket<S>,
        connection: &Connection,
    ) -> Result<(), Closure> {
        let close_timeout = self.shared.limits.close_timeout;
        let overdue = async {
            let reason = connection.closed().await;
            sleep(close_timeout).await;
            reason
        };
        tokio::select! {
            biased;
            handled = self.handle(event, socket) => handled,
            reason = overdue => Err(Closure::Aborted(reason)),
        }
    }

    async fn handle<S: Stream>(&mut self, event: Event, socket: &mut Socket<S>) -> Result<(), Closure> {
        match event {
            Event::Received(Ok(received)) => self.receive(received, socket).await,
            Event::Received(Err(error)) => Err(self.closure_after(&error)),
            Event::Signal => Box::pin(self.handle_signals(socket)).await,
            Event::Deadline => match self.deadlines.expire(&self.shared.limits, now().instant) {
                Due::Nothing => Ok(()),
                Due::Ping => Ok(socket.send_control(Message::Ping(Bytes::new())).await?),
                Due::Close(reason) => Err(Closure::ByServer(reason)),
            },
        }
    }

    /// Handles the calls that other tasks have made on the [`Connection`].
    async fn handle_signals<S: Stream>(&mut self, socket: &mut Socket<S>) -> Result<(), Closure> {
        self.reads_since_signal = 0;
        if self.connection.take_wake() {
            let pending = || self.shared.agents.pending_messages(&self.connection, now());
            let started = now().instant;
            let exchange = self.shared.turns.run(self.connection.share, pending).await;
            let mut messages = Vec::new();
            let outcome = self.apply(exchange, &mut messages);
            socket.send_all(messages).await?;
            outcome?;
            if self.connection.is_woken() {
                // Other connections may have answers to read before this one pushes more.
                yield_now().await;
            }
            self.deadlines.excuse(now().instant - started);
        }
        if self.connection.take_ping() && !self.awaits_pong {
            self.awaits_pong = true;
            socket.send_control(Message::Ping(Bytes::from_static(REQUESTED_PING))).await?;
        }
        match self.connection.close_reason() {
            Some(reason) => Err(Closure::ByServer(reason)),
            None => Ok(()),
        }
    }

    async fn receive<S: Stream>(&mut self, received: Received, socket: &mut Socket<S>) -> Result<(), Closure> {
        let now = now();
        self.count(&received, socket, now);
        let Some(message) = received.message else { return Ok(()) };
        // A client that sends without waiting for the replies must take turns with the others.
        if socket.is_drained()
            && let Some(reply) = self.acknowledge_heartbeat(&message, now)
        {
            self.count_sent(&reply);
            return Ok(socket.send_short(reply).await?);
        }
        let is_data = message.is_binary();
        Box::pin(self.receive_in_turn(message, socket)).await?;
        // The next message may have begun in the same read. Control frames earn no time, because a client can put any
        // number of them into one message.
        if is_data {
            self.deadlines.excuse(clock::now().instant - now.instant);
        }
        Ok(())
    }

    /// Updates the traffic, the message rate and the deadlines.
    fn count<S: Stream>(&mut self, received: &Received, socket: &Socket<S>, now: Now) {
        self.reads_since_signal = self.reads_since_signal.saturating_add(1);
        self.shared.websocket_traffic.received(received.bytes);
        self.deadlines.heard(now.instant);

        let messages = received.message.as_ref().map_or(0, |message| message_cost(message.len()));
        let cost = messages.saturating_add(received.fragments);
        self.deadlines.pause = self.messages.take(cost, self.shared.message_rate, now.instant);

        // A control frame between two fragments does not give the message more time.
        let has_ended = matches!(received.message, Some(Message::Binary(_) | Message::Text(_)));
        if has_ended || !socket.is_within_message() {
            self.deadlines.message = None;
        }
        if socket.is_within_message() {
            self.deadlines.message.get_or_insert(now.instant + self.shared.limits.body_timeout);
        }
    }

    /// Returns the reply to a heartbeat that reports no changes. `None` means that the call had no effect.
    fn acknowledge_heartbeat(&self, message: &Message, now: Now) -> Option<Outbound> {
        let Message::Binary(message) = message else { return None };
        if self.unreported.is_some() || message.len() > HEARTBEAT_BYTES {
            return None;
        }
        let uid = self.shared.agents.heartbeat(&self.connection, message.strip_prefix(&[HEADER])?, now)?;
        self.shared.websocket_traffic.messages_received.inc();
        Some(Outbound::acknowledgement(uid))
    }

    async fn receive_in_turn<S: Stream>(&mut self, message: Message, socket: &mut Socket<S>) -> Result<(), Closure> {
        let shared = Arc::clone(&self.shared);
        let mut replies = Vec::new();
        let outcome = shared.turns.run(self.connection.share, || self.take_turn(message, socket, &mut replies)).await;
        socket.send_all(replies).await?;
        outcome?;
        // The turn may have ended with a ping.
        Ok(socket.flush().await?)
    }

    /// Decides about a message, and about those that have arrived with it. A gateway sends many at once, and a turn
    /// and a write for each would cost as much as the decisions.
    fn take_turn<S: Stream>(
        &mut self,
        mut message: Message,
        socket: &mut Socket<S>,
        replies: &mut Vec<Outbound>,
    ) -> Result<(), Closure> {
        let end = now().instant + TURN_TIME;
        loop {
            let exchange = self.decide(&message)?;
            self.apply(exchange, replies)?;
            if !message.is_binary() || self.deadlines.pause.is_some() || self.connection.close_reason().is_some() {
                return Ok(());
            }
            let now = now();
            if replies.len() >= MESSAGES_PER_WRITE || now.instant >= end {
                return Ok(());
            }
            // Otherwise tungstenite could not use its buffer again.
            drop(message);
            // This leaves no waker, but `serve` polls the socket again before it waits.
            let Some(received) = socket.receive().now_or_never() else { return Ok(()) };
            let received = received.map_err(|error| self.closure_after(&error))?;
            self.count(&received, socket, now);
            let Some(next) = received.message else { return Ok(()) };
            message = next;
        }
    }

    /// Returns the answer to a message or a control frame.
    fn decide(&mut self, message: &Message) -> Result<Exchange, Closure> {
        if let Some(reply) = self.acknowledge_heartbeat(message, now()) {
            return Ok(Exchange { send: vec![reply], ..Exchange::default() });
        }
        match message {
            Message::Binary(message) => without_stalling(message.len(), || self.receive_binary(message)),
            Message::Text(_) => Ok(self.reject(&Violation::NotBinary)),
            Message::Pong(payload) if self.awaits_pong && payload == REQUESTED_PING => {
                self.awaits_pong = false;
                Ok(self.shared.agents.pong(&self.connection, now()))
            }
            // tungstenite answers a ping.
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Ok(Exchange::default()),
            Message::Close(_) => Err(Closure::ByPeer),
        }
    }

    fn receive_binary(&self, message: &[u8]) -> Result<Exchange, Closure> {
        self.shared.websocket_traffic.messages_received.inc();
        // A part of the message may stay in memory for long. The client pays for this copy until then.
        let mut stored = MessageBuffer::new(&self.shared.account(self.connection.share), message.len());
        stored.append(message).or(Err(Closure::ByServer(CloseReason::OverBudget)))?;
        Ok(match strip_header(stored.finish()) {
            Ok(payload) => self.shared.agents.receive(&self.connection, payload, now()),
            Err(violation) => self.reject(&violation),
        })
    }

    fn reject(&self, violation: &Violation) -> Exchange {
        let mut exchange = self.shared.agents.reject_message(&self.connection, violation, now());
        exchange.violation.get_or_insert_with(|| violation.clone());
        exchange
    }

    /// Adds the messages of an exchange to `outgoing`. Fails if the WebSocket must close after they are sent.
    fn apply(&mut self, exchange: Exchange, outgoing: &mut Vec<Outbound>) -> Result<(), Closure> {
        let Exchange { send, instance_uid, violation, then } = exchange;
        if instance_uid.is_some() && violation.is_none() {
            self.unreported = None;
            self.deadlines.report = None;
        }
        if let Some(violation) = &violation {
            self.shared.metrics.record_violation(violation.rule());
        }
        let has_too_many_violations = violation.is_some() && self.violations.record(now().instant);
        for message in send {
            self.count_sent(&message);
            outgoing.push(message);
        }
        if has_too_many_violations {
            return Err(Closure::ByServer(CloseReason::MalformedMessages));
        }
        match then {
            ConnectionAction::Continue => Ok(()),
            ConnectionAction::Close(reason) => Err(Closure::ByServer(reason)),
        }
    }

    fn count_sent(&self, message: &Outbound) {
        self.shared.websocket_traffic.messages_sent.inc();
        self.shared.websocket_traffic.sent(message.size());
    }

    /// Returns how the WebSocket ends after this error, and counts the row of the conformance matrix that it violates.
    fn closure_after(&self, error: &ReceiveError) -> Closure {
        tracing::debug!(remote = %self.connection.remote, %error, "cannot read from a WebSocket");
        match error {
            ReceiveError::Protocol(_) => {
                self.shared.metrics.record_violation("WS-08");
                Closure::ByServer(CloseReason::ProtocolError)
            }
            ReceiveError::Store(StoreError::TooLarge(_)) => {
                self.shared.metrics.record_violation("AMB-22");
                Closure::ByServer(CloseReason::TooLarge)
            }
            ReceiveError::Store(StoreError::OverBudget(_)) => Closure::ByServer(CloseReason::OverBudget),
            ReceiveError::Lost => Closure::Lost,
        }
    }

    /// Disconnects the agents, then does the closing handshake (RFC 6455 §7.1, CONN-04, CONN-05).
    async fn end<S: Stream>(self: Box<Self>, mut socket: Socket<S>, closure: Closure) {
        self.record_closure(closure);
        let limit = self.shared.limits.close_timeout;
        drop(self);
        let handshake = async {
            let sent = match closure {
                Closure::ByServer(reason) => socket.send_control(close_frame(reason)).await,
                Closure::ByPeer => socket.flush().await,
                Closure::Aborted(_) | Closure::Lost => return,
            };
            if sent.is_ok() {
                linger(&mut socket.into_stream(), limit).await;
            }
        };
        // The connection ends either way.
        let _ = timeout(limit, handshake).await;
    }

    fn record_closure(&self, closure: Closure) {
        let cause = match closure {
            Closure::ByServer(reason) | Closure::Aborted(reason) => reason.description().1,
            Closure::ByPeer => "peer",
            Closure::Lost => "lost",
        };
        self.shared.metrics.closes.get_or_create(&[("cause", cause)]).inc();
        tracing::debug!(remote = %self.connection.remote, cause, "WebSocket closed");
    }
}

impl Drop for WebSocket {
    /// Reports the end of the WebSocket, even after a panic.
    fn drop(&mut self) {
        self.shared.agents.connection_closed(&self.connection, now());
    }
}

impl From<tungstenite::Error> for Closure {
    /// Converts the error of a write.
    fn from(error: tungstenite::Error) -> Self {
        match error {
            tungstenite::Error::Io(error) if error.kind() == io::ErrorKind::TimedOut => {
                Self::Aborted(CloseReason::WriteTimeout)
            }
            _ => Self::Lost,
        }
    }
}

fn close_frame(reason: CloseReason) -> Message {
    let (code, _, text) = reason.description();
    Message::Close(Some(CloseFrame { code: code.into(), reason: text.into() }))
}
