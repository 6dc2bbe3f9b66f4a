//! The rules of one WebSocket, without I/O. The input is bytes and the current time; the output is frames and a
//! deadline.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use bytes::Bytes;
use opamp::{
    frame::{HEADER, strip_header},
    memory::Reservation,
    time::{Now, TokenBucket},
    violation::{Violation, ViolationCounter},
};

use super::{
    decoder::{Decoder, Event, read_short_message},
    encoder::{Outgoing, acknowledgement},
};
use crate::{
    agents::{ConnectionAction, Exchange},
    connection::{CloseReason, Connection},
    connection_limiter::SharePermit,
    limits::message_cost,
    listener_state::ListenerState,
    message_buffer::MessageBuffer,
    metrics::GaugeGuard,
    work::without_stalling,
};

/// Frames that may wait to be written before the server stops reading: it does no work for a peer that does not read.
const OUTGOING_FRAMES: usize = 64;

/// Maximum length of the header of an OpAMP message, which is not part of the message size (WS-04).
const LONGEST_HEADER: usize = 10;

/// The payload of a ping that [`Connection::ping`] requested. The pong repeats it, so the server can distinguish it
/// from the answer to a keep-alive ping (RFC 6455 §5.5.3).
const REQUESTED_PING: &[u8] = b"alive?";

/// The state of one WebSocket. It answers messages in order.
pub struct WebSocketState {
    pub(super) shared: Arc<ListenerState>,
    pub(super) connection: Arc<Connection>,
    /// Counts the WebSocket as open, in the limit and in the metrics. The closing handshake takes it over.
    pub open: Option<(SharePermit, GaugeGuard)>,
    /// Exists only while a frame or a message is incomplete, with the time when it started.
    decoder: Option<Box<(Decoder, Instant)>>,
    /// Received bytes that wait for the turn of the client; at most one read.
    unread: Bytes,
    /// Pays for the connection.
    reservation: Reservation,
    #[expect(clippy::box_collection, reason = "an idle connection has no frames to send")]
    outgoing: Option<Box<VecDeque<Outgoing>>>,
    bucket: TokenBucket,
    violations: Option<Box<ViolationCounter>>,
    /// The server handles no message before this time.
    paused_until: Option<Instant>,
    unreported: Option<Box<(SharePermit, Instant)>>,
    last_received: Instant,
    ping_sent_at: Option<Instant>,
    /// The server waits for the answer to a ping that [`Connection::ping`] requested. The answer also applies to all
    /// requests in the meantime.
    awaits_pong: bool,
    /// When the server closes the connection, because it shuts down.
    pub closes_at: Option<Box<Instant>>,
    /// How the WebSocket ends, once this is known. The frames that are already queued must still be written.
    pub closure: Option<WebSocketClosure>,
}

/// How a WebSocket ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WebSocketClosure {
    /// The server closes the connection.
    ByServer(CloseReason),
    /// The server closes the connection in the middle of a frame that the peer does not read. It cannot send a Close
    /// frame there.
    Aborted(CloseReason),
    /// The peer sent a Close frame with this code.
    ByPeer(Option<u16>),
    /// The connection failed, or the peer ended it without a Close frame.
    Lost,
}

impl WebSocketState {
    /// Creates the state of a new WebSocket that has not reported yet.
    pub fn new(
        shared: Arc<ListenerState>,
        connection: Arc<Connection>,
        unreported: SharePermit,
        reservation: Reservation,
        now: Now,
    ) -> Self {
        Self {
            open: None,
            decoder: None,
            unread: Bytes::new(),
            reservation,
            outgoing: None,
            bucket: TokenBucket::default(),
            violations: None,
            paused_until: None,
            unreported: Some(Box::new((unreported, now.instant + shared.limits.report_timeout))),
            last_received: now.instant,
            ping_sent_at: None,
            awaits_pong: false,
            closes_at: None,
            closure: None,
            shared,
            connection,
        }
    }

    /// Handles a heartbeat that reports no changes, and returns the frame that acknowledges it. `None` means that the
    /// call had no effect and that [`Self::receive_bytes`] must handle the bytes.
    pub fn acknowledge(&mut self, bytes: &[u8], now: Now) -> Option<[u8; 21]> {
        let is_idle = !self.has_outgoing() && self.unreported.is_none() && self.decoder.is_none();
        let mut buffer = [0; 125];
        let message = read_short_message(bytes, &mut buffer).filter(|_| is_idle)?;
        let payload = message.strip_prefix(&[HEADER])?;
        let uid = self.shared.agents.heartbeat(&self.connection, payload, now)?;
        self.last_received = now.instant;
        self.ping_sent_at = None;
        self.charge_message(message.len(), now);
        let traffic = &self.shared.websocket_traffic;
        traffic.messages_received.inc();
        traffic.received(bytes.len());
        traffic.messages_sent.inc();
        let reply = acknowledgement(uid);
        traffic.sent(reply.len());
        Some(reply)
    }

    /// Queues the rest of a frame that the socket accepted only in part.
    pub fn send_rest(&mut self, rest: &[u8]) {
        self.outgoing.get_or_insert_default().push_back(Outgoing::Rest(Bytes::copy_from_slice(rest)));
    }

    /// Stores received bytes for [`Self::work`].
    pub fn receive_bytes(&mut self, bytes: &[u8], now: Now) {
        self.shared.websocket_traffic.received(bytes.len());
        self.last_received = now.instant;
        self.ping_sent_at = None;
        let mut unread = MessageBuffer::new(self.reservation.account(), bytes.len());
        match unread.append(bytes) {
            Ok(()) => self.unread = unread.finish(),
            Err(_) => self.close(WebSocketClosure::ByServer(CloseReason::OverBudget)),
        }
    }

    /// Returns whether the server should read more bytes.
    pub fn wants_read(&self) -> bool {
        self.unread.is_empty() && self.is_ready()
    }

    /// Returns the next frame to write.
    pub fn next_outgoing(&mut self) -> Option<Outgoing> {
        let next = self.outgoing.as_mut()?.pop_front();
        if next.is_none() {
            // An idle connection needs no buffer.
            self.outgoing = None;
        }
        next
    }

    /// Returns whether frames wait to be written.
    pub fn has_outgoing(&self) -> bool {
        self.queued_frames() > 0
    }

    /// Returns whether the connection needs a turn for [`Self::work`].
    pub fn has_work(&self) -> bool {
        self.connection.is_woken() || self.has_readable_bytes()
    }

    fn has_readable_bytes(&self) -> bool {
        !self.unread.is_empty() && self.is_ready()
    }

    /// Creates the messages that [`Connection::wake`] has announced, and handles at most one received message.
    pub fn work(&mut self, now: Now) {
        if self.connection.take_wake() {
            let exchange = self.shared.agents.pending_messages(&self.connection, now);
            self.apply(exchange, now);
        }
        if self.has_readable_bytes() {
            let unread = std::mem::take(&mut self.unread);
            let rest = self.decode(&unread, now);
            self.unread = unread.slice_ref(rest);
        }
        self.handle_signals();
    }

    /// Ends the WebSocket, unless it has already ended.
    pub fn close(&mut self, closure: WebSocketClosure) {
        self.closure.get_or_insert(closure);
    }

    /// Handles the signals from other tasks that need no turn: [`Connection::ping`] and [`Connection::close`].
    pub fn handle_signals(&mut self) {
        if self.connection.take_ping() && !self.awaits_pong {
            self.outgoing.get_or_insert_default().push_back(Outgoing::Ping(Bytes::from_static(REQUESTED_PING)));
            self.awaits_pong = true;
        }
        if let Some(reason) = self.connection.close_reason() {
            self.close(WebSocketClosure::ByServer(reason));
        }
    }

    /// Returns when [`Self::expire`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        let reported = self.unreported.as_deref().map(|(_, until)| *until);
        [self.paused_until, reported, self.ping_deadline(), self.stall_deadline(), self.closes_at.as_deref().copied()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles every deadline that has passed.
    pub fn expire(&mut self, now: Now) {
        let passed = |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= now.instant);
        if passed(self.closes_at.as_deref().copied()) {
            self.close(WebSocketClosure::ByServer(CloseReason::Draining));
        }
        if passed(self.unreported.as_deref().map(|(_, until)| *until)) {
            self.close(WebSocketClosure::ByServer(CloseReason::NeverReported));
        }
        if passed(self.stall_deadline()) {
            self.close(WebSocketClosure::ByServer(CloseReason::MessageTimeout));
        }
        if passed(self.ping_deadline()) {
            if self.ping_sent_at.is_some() {
                self.close(WebSocketClosure::ByServer(CloseReason::PingTimeout));
            } else {
                self.outgoing.get_or_insert_default().push_back(Outgoing::Ping(Bytes::new()));
                self.ping_sent_at = Some(now.instant);
            }
        }
        if passed(self.paused_until) {
            self.paused_until = None;
        }
    }

    /// Decodes bytes until one event is complete, and handles it. Returns the remaining bytes.
    fn decode<'a>(&mut self, mut bytes: &'a [u8], now: Now) -> &'a [u8] {
        let limit = self.shared.limits.message_bytes.saturating_add(LONGEST_HEADER);
        let (mut decoder, started_at) = self
            .decoder
            .take()
            .map_or_else(|| (Decoder::new(limit, self.reservation.account()), now.instant), |it| *it);
        let mut event = Ok(None);
        while !bytes.is_empty() && matches!(event, Ok(None)) {
            event = decoder.decode(&mut bytes);
        }
        match event {
            Ok(Some(event)) => self.handle_event(event, now),
            Ok(None) => {}
            Err(fault) => {
                let (reason, rule) = fault.close_reason();
                if let Some(rule) = rule {
                    self.shared.metrics.record_violation(rule);
                }
                tracing::debug!(remote = %self.connection.remote, %fault, "closing a WebSocket after an invalid frame");
                self.close(WebSocketClosure::ByServer(reason));
            }
        }
        self.decoder = decoder.is_incomplete().then(|| Box::new((decoder, started_at)));
        bytes
    }

    fn handle_event(&mut self, event: Event, now: Now) {
        let bytes = if let Event::Binary(message) = &event { message.len() } else { 0 };
        self.charge_message(bytes, now);
        match event {
            Event::Binary(message) => self.receive(message, now),
            Event::Text => self.refuse(&Violation::NotBinary, now),
            Event::Ping(payload) => self.outgoing.get_or_insert_default().push_back(Outgoing::Pong(payload)),
            Event::Pong(payload) if self.awaits_pong && payload == REQUESTED_PING => {
                self.awaits_pong = false;
                let exchange = self.shared.agents.pong(&self.connection, now);
                self.apply(exchange, now);
            }
            Event::Pong(_) => {}
            Event::Close(code) => self.close(WebSocketClosure::ByPeer(code)),
        }
    }

    fn receive(&mut self, message: Bytes, now: Now) {
        self.shared.websocket_traffic.messages_received.inc();
        match strip_header(message) {
            Ok(payload) => {
                let exchange =
                    without_stalling(payload.len(), || self.shared.agents.receive(&self.connection, payload, now));
                self.apply(exchange, now);
            }
            Err(violation) => self.refuse(&violation, now),
        }
    }

    fn refuse(&mut self, violation: &Violation, now: Now) {
        let mut exchange = self.shared.agents.reject_message(&self.connection, violation, now);
        exchange.violation.get_or_insert_with(|| violation.clone());
        self.apply(exchange, now);
    }

    fn apply(&mut self, exchange: Exchange, now: Now) {
        let Exchange { send, instance_uid, violation, then } = exchange;
        for message in send {
            self.outgoing.get_or_insert_default().push_back(Outgoing::Message(message));
        }
        if instance_uid.is_some() && violation.is_none() {
            self.unreported = None;
        }
        if let Some(violation) = violation {
            self.shared.metrics.record_violation(violation.rule());
            if self.violations.get_or_insert_default().record(now.instant) {
                self.close(WebSocketClosure::ByServer(CloseReason::MalformedMessages));
            }
        }
        if let ConnectionAction::Close(reason) = then {
            self.close(WebSocketClosure::ByServer(reason));
        }
    }

    fn charge_message(&mut self, bytes: usize, now: Now) {
        self.paused_until = self.bucket.take(message_cost(bytes), self.shared.message_rate, now.instant);
    }

    fn queued_frames(&self) -> usize {
        self.outgoing.as_ref().map_or(0, |frames| frames.len())
    }

    fn is_ready(&self) -> bool {
        self.closure.is_none() && self.paused_until.is_none() && self.queued_frames() < OUTGOING_FRAMES
    }

    /// Returns when the server must send the next ping, or when the answer to the last one is overdue. `None` while the
    /// server does not read, because it would miss the answer.
    fn ping_deadline(&self) -> Option<Instant> {
        self.wants_read().then(|| match self.ping_sent_at {
            Some(pinged) => pinged + self.shared.limits.pong_timeout,
            None => self.last_received + self.shared.limits.ping_after,
        })
    }

    fn stall_deadline(&self) -> Option<Instant> {
        self.decoder.as_deref().map(|(_, started_at)| *started_at + self.shared.limits.body_timeout)
    }
}

impl Drop for WebSocketState {
    /// Reports the end of the WebSocket, even after a panic.
    fn drop(&mut self) {
        self.shared.agents.connection_closed(&self.connection, crate::clock::now());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opamp::shares::ShareKey;
    use proptest::prelude::*;

    use super::{
        super::super::{
            ConnectionTransport, Limits,
            clock::now,
            tests::{Harness, client::frame, peer},
        },
        *,
    };
    use crate::tests::Anonymous;

    /// Generates the input of a hostile peer: more valid frames than noise, so that it reaches more states.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let first = prop::sample::select(vec![0x02, 0x82, 0x00, 0x80, 0x81, 0x01, 0x89, 0x8a, 0x88]);
        prop_oneof![
            8 => (first, prop::sample::select(vec![0_u8, 0, 1, 0x80]), 0_usize..300)
                .prop_map(|(first, byte, length)| frame(first, &vec![byte; length])),
            1 => prop::collection::vec(any::<u8>(), 0..50),
        ]
    }

    proptest! {
        #[test]
        fn websocket_state_has_bounded_memory_and_a_deadline_for_any_input(
            pieces in prop::collection::vec((bytes(), 0_u64..20_000), 0..60),
            reads in any::<bool>(),
        ) {
            let limits = Limits { message_bytes: 500, messages_per_second: 1, message_burst: 20, ..Limits::default() };
            let harness = Harness::new(limits);
            let connection =
                harness.shared.connection(ConnectionTransport::WebSocket, Arc::new(Anonymous), &peer());
            let unreported = harness.shared.limiter.unreported(ShareKey::default()).unwrap();
            let reservation = harness.shared.account(connection.share).empty();
            let mut time = now();
            let mut state = WebSocketState::new(Arc::clone(&harness.shared), connection, unreported, reservation, time);
            for (piece, milliseconds) in pieces {
                time.instant += Duration::from_millis(milliseconds);
                state.expire(time);
                if state.wants_read() {
                    state.receive_bytes(&piece, time);
                }
                if reads {
                    while state.next_outgoing().is_some() {}
                    state.work(time);
                }
                prop_assert!(state.unread.len() <= piece.len().max(400));
                // The last event may exceed the limit. A keep-alive ping and messages that are due can follow.
                prop_assert!(state.queued_frames() <= OUTGOING_FRAMES + 60);
                prop_assert!(state.closure.is_some() || state.deadline().is_some());
            }
        }
    }
}
