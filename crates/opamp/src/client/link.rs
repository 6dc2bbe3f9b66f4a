//! The state of the connection, and how long the client waits.

use std::time::{Duration, Instant};

use rand::{RngExt as _, rngs::SmallRng};

use crate::time::retry_delay;

/// The delay after the first failure, and the longest one, before jitter (CONN-03).
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The longest delay that a server can demand. A wrong value must not cut the agent off for good.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60 * 60);

/// A connection that ends sooner counts as a failed attempt. Otherwise, a server that accepts and closes would get
/// new connections without a pause.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The time for an answer. It doubles after each timeout, so that a large offer passes a slow network in the end.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ANSWER_TIMEOUT: Duration = Duration::from_secs(8 * 60);

/// Why a connection could not be opened, or has ended. No text contains a credential.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ConnectionFailure {
    /// The server does not accept the agent's credentials (AUTH-03).
    #[error("the server refuses the agent's credentials: {0}")]
    Refused(String),
    /// The server is overloaded (THR-03, THR-05).
    #[error("the server is busy")]
    Busy {
        /// How long the server asks the agent to wait.
        retry_after: Option<Duration>,
    },
    /// The server has not answered a message in time (RTY-01).
    #[error("the server does not answer")]
    NoAnswer,
    /// The settings, the network or the server have another fault.
    #[error("{0}")]
    Broken(String),
}

pub(super) enum Link {
    /// There is no connection. The next attempt begins at this time.
    Waiting { until: Instant },
    /// The transport has a connection, or is opening one.
    Open(Open),
    /// The agent has left.
    Finished,
}

pub(super) struct Open {
    /// Whether the first report is still to be sent.
    pub is_new: bool,
    pub is_awaiting_answer: bool,
    pub last_sent: Instant,
    /// When the server first sent a message that is not an error.
    pub established_at: Option<Instant>,
}

impl Open {
    pub fn new(now: Instant) -> Self {
        Self { is_new: true, is_awaiting_answer: false, last_sent: now, established_at: None }
    }
}

/// Counts what has gone wrong in a row, and derives the delays from it.
#[derive(Default)]
pub(super) struct Backoff {
    failures: u32,
    timeouts: u32,
}

impl Backoff {
    /// Returns the number of connections in a row that were never stable.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    pub fn answer_timeout(&self) -> Duration {
        retry_delay(FIRST_ANSWER_TIMEOUT, self.timeouts, MAX_ANSWER_TIMEOUT)
    }

    pub fn count_failure(&mut self, failure: &ConnectionFailure, established_at: Option<Instant>, now: Instant) {
        let lifetime = established_at.map(|since| now.saturating_duration_since(since)).unwrap_or_default();
        self.failures = if lifetime >= STABLE_AFTER { 0 } else { self.failures.saturating_add(1) };
        if lifetime > self.answer_timeout() * 4 {
            self.timeouts = 0;
        }
        if *failure == ConnectionFailure::NoAnswer {
            self.timeouts = self.timeouts.saturating_add(1);
        }
    }

    /// Returns the delay before the next attempt. After a stable connection, there is none (CONN-08).
    pub fn delay(&self, failure: &ConnectionFailure, random: &mut SmallRng) -> Duration {
        let retries = self.failures.saturating_sub(1);
        let backoff = retry_delay(FIRST_BACKOFF, retries, MAX_BACKOFF).mul_f64(random.random_range(0.5..1.5));
        match failure {
            // The jitter only adds to the server's delay, so that its agents do not all return in the same instant.
            ConnectionFailure::Busy { retry_after: Some(demanded) } => {
                (*demanded).min(MAX_RETRY_AFTER).mul_f64(random.random_range(1.0..1.1)).max(backoff)
            }
            ConnectionFailure::Busy { retry_after: None } => backoff,
            ConnectionFailure::Refused(_) | ConnectionFailure::NoAnswer | ConnectionFailure::Broken(_) => {
                if self.failures == 0 { Duration::ZERO } else { backoff }
            }
        }
    }
}
