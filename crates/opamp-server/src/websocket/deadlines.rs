//! The times at which the server pings, pauses or closes one WebSocket. This module does no I/O.

use std::time::{Duration, Instant};

use crate::{connection::CloseReason, limits::Limits};

/// The deadlines of one WebSocket.
#[derive(Debug)]
pub struct Deadlines {
    liveness: Liveness,
    /// When the first report must have arrived. `None` after it.
    pub report: Option<Instant>,
    /// When the message that has begun must be complete.
    pub message: Option<Instant>,
    /// When the server closes the WebSocket, because it shuts down.
    pub drain: Option<Instant>,
    /// The client exceeds its message rate, so the server reads nothing before this time.
    pub pause: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
enum Liveness {
    /// The last byte arrived at this time.
    Heard(Instant),
    /// The server sent a ping at this time, and no byte has arrived since.
    Pinged(Instant),
}

/// What the server must do after a deadline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Due {
    Nothing,
    Ping,
    Close(CloseReason),
}

impl Deadlines {
    /// Returns the deadlines of a WebSocket that has just opened.
    pub fn new(limits: &Limits, now: Instant) -> Self {
        Self {
            liveness: Liveness::Heard(now),
            report: Some(now + limits.report_timeout),
            message: None,
            drain: None,
            pause: None,
        }
    }

    /// Records that bytes have arrived. Any byte proves that the client is alive.
    pub fn heard(&mut self, now: Instant) {
        self.liveness = Liveness::Heard(now);
    }

    /// Gives the client more time, because the server has not read for this long.
    pub fn excuse(&mut self, busy: Duration) {
        if let Liveness::Pinged(at) = &mut self.liveness {
            *at += busy;
        }
        if let Some(message) = &mut self.message {
            *message += busy;
        }
    }

    /// Returns when to call [`Self::expire`].
    pub fn next(&self, limits: &Limits) -> Instant {
        // During a pause, the server would not read the answer to a ping.
        let reading = self.pause.unwrap_or_else(|| self.liveness_deadline(limits));
        [self.report, self.message, self.drain].into_iter().flatten().fold(reading, Instant::min)
    }

    /// Handles the deadlines that have passed. Does nothing when called too early.
    pub fn expire(&mut self, limits: &Limits, now: Instant) -> Due {
        let has_passed = |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= now);
        if has_passed(self.drain) {
            return Due::Close(CloseReason::Draining);
        }
        if has_passed(self.report) {
            return Due::Close(CloseReason::NeverReported);
        }
        if has_passed(self.message) {
            return Due::Close(CloseReason::MessageTimeout);
        }
        if has_passed(self.pause) {
            self.pause = None;
            return Due::Nothing;
        }
        if self.pause.is_some() || now < self.liveness_deadline(limits) {
            return Due::Nothing;
        }
        match self.liveness {
            Liveness::Pinged(_) => Due::Close(CloseReason::PingTimeout),
            Liveness::Heard(_) => {
                self.liveness = Liveness::Pinged(now);
                Due::Ping
            }
        }
    }

    fn liveness_deadline(&self, limits: &Limits) -> Instant {
        match self.liveness {
            Liveness::Heard(at) => at + limits.ping_after,
            Liveness::Pinged(at) => at + limits.pong_timeout,
        }
    }
}
