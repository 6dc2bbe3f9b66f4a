//! What all kinds of offers have in common: the messages that can contain them, and when the server may repeat them.

use std::time::{Duration, Instant};

use crate::{
    reports::{FailedOffer, OfferReport, OfferState},
    time::{Now, retry_delay},
};

/// How long to wait before an offer without a response is repeated. The delay doubles each time (AMB-24 requires at
/// least 30 s).
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The maximum delay between two offers of the same hash to an agent that reports a status but does not apply the
/// offer.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(900);
/// How often the server makes an offer that may have been lost. More attempts could cause a loop, because a client
/// restarts its connection when it applies new settings. Some clients do so without a disconnect message, some repeat
/// the old status or request, and some send exactly the bytes of the previous message.
const MAX_UNCONFIRMED_OFFERS: u32 = 3;
/// How often the server makes the same offer in total. With the delays in between, the last offer follows about 15
/// minutes after the first.
const MAX_OFFERS: u32 = 6;

/// The message that can contain an offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum OfferTrigger {
    /// The reply to a message that reports the status of such an offer.
    ReplyToStatus,
    /// The reply to a retransmission. The first reply may have been lost (RTY-02).
    ReplyToRetransmission,
    /// The reply to a message that requests the offer.
    ReplyToRequest,
    /// The reply to any other message.
    Reply,
    /// A push. The server would send the message only for this offer.
    Push,
}

/// What the server has offered of one kind, and what the agent is known to have. A session begins when a WebSocket
/// opens or, over HTTP, when the counter restarts (AMB-24).
#[derive(Clone, Debug, Default)]
pub(super) struct OfferHistory {
    pub(super) sent: Option<SentOffer>,
    /// Whether a user has requested that the server repeats a failed offer.
    pub(super) is_reoffered: bool,
    /// The hash that the agent reported to an earlier process, until it reports one to this process.
    pub(super) restored_hash: Option<Box<[u8]>>,
}

/// The last offer, and what has happened to it in this session.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentOffer {
    pub(super) hash: [u8; 32],
    /// Number of times sent, across all sessions.
    times: u32,
    times_in_session: u32,
    /// Whether the agent has reported its status in this session, which proves that it arrived.
    is_reported: bool,
    /// The server does not repeat the offer before this time, unless it has another reason.
    pub(super) retry_at: Instant,
}

impl OfferHistory {
    /// Begins a new session. What was sent before may be lost, or is the reason for the reconnect.
    pub(super) fn begin_session(&mut self) {
        if let Some(sent) = &mut self.sent {
            (sent.times_in_session, sent.is_reported) = (0, false);
        }
    }

    /// Handles a status report. Unless the offer failed, there is nothing to repeat.
    pub(super) fn reported(&mut self, report: &OfferReport) {
        self.restored_hash = None;
        self.is_reoffered &= report.state == OfferState::Failed;
        if let Some(sent) = &mut self.sent {
            sent.is_reported |= report.hash == sent.hash;
        }
    }

    /// Offers again what failed.
    pub(super) fn reoffer(&mut self) {
        (self.is_reoffered, self.sent) = (true, None);
    }

    /// Returns the hash that the agent has, as far as the server knows.
    pub(super) fn known_hash<'a>(&'a self, report: Option<&'a OfferReport>) -> Option<&'a [u8]> {
        report.map(|report| report.hash.as_slice()).or(self.restored_hash.as_deref())
    }

    /// Records that the next message contains the offer with this hash. [`Self::sent`] has the same hash, if any.
    pub(super) fn record_sent(&mut self, hash: [u8; 32], now: Instant) {
        let (times, times_in_session) = self.sent.map_or((0, 0), |sent| (sent.times, sent.times_in_session));
        self.sent = Some(SentOffer {
            hash,
            times: times.saturating_add(1),
            times_in_session: times_in_session.saturating_add(1),
            is_reported: false,
            retry_at: now + retry_delay(INITIAL_RETRY_DELAY, times, MAX_RETRY_DELAY),
        });
        self.is_reoffered = false;
    }
}

impl SentOffer {
    pub(super) fn is_of_this_session(&self) -> bool {
        self.times_in_session > 0
    }

    /// Returns whether the server may repeat the offer at once, because the offer or the report about it may be lost.
    pub(super) fn may_be_lost(&self) -> bool {
        self.times < MAX_UNCONFIRMED_OFFERS
    }

    /// Returns whether the server may repeat the offer, because the agent has had enough time to respond.
    pub(super) fn is_retry_due(&self, now: Now) -> bool {
        self.times < MAX_OFFERS && self.retry_at <= now.instant
    }

    /// Returns an error if the agent appears to refuse the offer. A supervisor that rolls back by itself restarts its
    /// collector each time, and its FAILED report can be lost. `kept` is the hash that the agent reports instead. It is
    /// empty if the agent has nothing.
    pub(super) fn check_refusal(&self, trigger: OfferTrigger, kept: &[u8], now: Now) -> Result<(), FailedOffer> {
        if kept.is_empty() {
            return Ok(());
        }
        let kept = || kept.iter().take(5).fold(String::new(), |text, byte| format!("{text}{byte:02x}"));
        let is_status = trigger == OfferTrigger::ReplyToStatus;
        let is_exhausted = self.times >= MAX_OFFERS && self.retry_at <= now.instant;
        let error = if is_status && self.is_reported {
            format!("the agent received the offer but rolled back to {} without reporting an error", kept())
        } else if is_exhausted || is_status && self.times_in_session >= MAX_UNCONFIRMED_OFFERS {
            format!("the offer was sent {} times, but the agent still reports {}", self.times, kept())
        } else {
            return Ok(());
        };
        Err(FailedOffer { hash: self.hash.to_vec(), error, at: now.wall })
    }
}
