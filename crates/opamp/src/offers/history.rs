//! The state machine that all kinds of offers share. It decides whether the next message contains an offer.

use std::time::{Duration, Instant};

use super::{
    encoded::OfferHash,
    status::{FailedOffer, OfferReport, OfferState, OfferStatus, WireStatus},
};
use crate::{
    capabilities::CapabilitySet,
    messages::{AgentCapabilities as Capability, AgentToServer, ServerCapabilities},
    time::{Now, retry_delay},
};

/// How long to wait before an offer without a response is repeated. The delay doubles each time (AMB-24 requires at
/// least 30 s).
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How much sooner the first repetition comes if the agent has polled at another server, and reports another hash. After
/// 15 s, a server with an old view has caught up, or has noticed that it is cut off. This is an exception to AMB-24.
const REPLACED_RETRY_LEAD: Duration = Duration::from_secs(15);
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

/// What distinguishes one kind of offer from the others.
pub(crate) struct OfferRules {
    /// The capabilities with which the server announces this kind.
    pub(crate) announced_with: &'static [ServerCapabilities],
    /// The agent needs one of these capabilities to get an offer.
    pub(crate) accepted_with: &'static [Capability],
    /// The capability of agents that report the status of an offer.
    pub(crate) reported_with: Capability,
    pub(crate) delivery: OfferDelivery,
    /// Whether agents report many times while they apply an offer. Such a report says nothing about a newer offer.
    pub(crate) reports_progress: bool,
    /// Finds the status in a message.
    pub(crate) status: fn(&mut AgentToServer) -> Option<WireStatus<'_>>,
}

/// How often an agent gets an offer while it has not reported the hash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum OfferDelivery {
    /// In each session, because the agent may not store what it receives. A full report always contains the status.
    EachSession,
    /// As rarely as possible, because agents reconnect to apply the offer. If an agent cannot report a status, its next
    /// message on the same channel confirms the offer. An agent has no status before its first offer.
    Once,
}

/// The message that can contain an offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum OfferTrigger {
    /// The reply to a message that reports the status of such an offer.
    ReplyToStatus,
    /// The reply to a retransmission. The first reply may have been lost (RTY-02).
    ReplyToRetransmission,
    /// The reply to any other message.
    Reply,
    /// A push. The server would send the message only for this offer.
    Push,
}

/// A request for an offer. It ends when the server sends the offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum OfferRequest {
    /// The agent waits for a new offer. It accepts one, whatever capabilities it reports (AMB-32).
    Next,
    /// The agent requests what the current offer contains, so that offer may be lost (CSR-08).
    Current,
}

/// What the server has offered of one kind, and what the agent is known to have. A session begins when a WebSocket
/// opens or, over HTTP, when the counter restarts (AMB-24).
#[derive(Clone, Debug, Default)]
pub(crate) struct OfferHistory {
    sent: Option<SentOffer>,
    /// Whether a user has requested that the server repeats a failed offer.
    is_reoffered: bool,
    pub(crate) request: Option<OfferRequest>,
    /// The hash that the agent reported to an earlier process, until it reports one to this process.
    pub(crate) restored_hash: Option<Box<[u8]>>,
    /// The offer that has arrived, as far as the server can tell without a report. Only for [`OfferDelivery::Once`].
    pub(crate) delivered: Option<OfferHash>,
}

/// An offer, and the agent that it is for.
pub(crate) struct OfferTarget<'a> {
    pub(crate) rules: &'a OfferRules,
    pub(crate) hash: OfferHash,
    pub(crate) capabilities: CapabilitySet,
    pub(crate) status: &'a OfferStatus,
    /// Whether the server may have missed a later status.
    pub(crate) is_status_in_doubt: bool,
}

/// The last offer, and what has happened to it in this session.
#[derive(Clone, Copy, Debug)]
struct SentOffer {
    hash: OfferHash,
    /// Number of times sent, across all sessions.
    times: u32,
    times_in_session: u32,
    /// Whether the agent has reported its status in this session, which proves that it arrived.
    is_reported: bool,
    /// What the last report about it has said, in any session.
    answer: Answer,
    /// Whether the agent has polled at another server since, which may have offered something else.
    may_be_replaced: bool,
    /// The server does not repeat the offer before this time, unless it has another reason.
    retry_at: Instant,
}

/// What an agent has said about an offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Answer {
    Missing,
    Applied,
    Other,
}

impl OfferHistory {
    /// Returns whether the next message must contain the offer, and records it as sent. Returns an error if the agent
    /// appears to refuse the offer.
    pub(crate) fn take_due(
        &mut self,
        target: &OfferTarget<'_>,
        trigger: OfferTrigger,
        now: Now,
    ) -> Result<bool, FailedOffer> {
        let accepts = target.rules.accepted_with.iter().any(|capability| target.capabilities.has(*capability));
        // CFG-02, CON-02, CON-04
        if !accepts && self.request.is_none() {
            return Ok(false);
        }
        if self.must_take_back(target) {
            // The agent may have answered to another server. Its full report will tell.
            if target.is_status_in_doubt {
                return Ok(false);
            }
            // This is no attempt: reports about the other offer may still follow, and each of them causes one.
            self.sent = None;
            return Ok(true);
        }
        // An agent may crash during a long installation and return empty, so such offers stay limited across sessions.
        let starts_empty = !target.rules.reports_progress
            && target.rules.delivery == OfferDelivery::EachSession
            && self.known_hash(target).is_none_or(<[u8]>::is_empty);
        self.sent = self.sent.filter(|sent| sent.hash == target.hash && (!starts_empty || sent.is_of_this_session()));
        let is_progress = target.rules.reports_progress
            && trigger == OfferTrigger::ReplyToStatus
            && target.status.report.as_ref().is_some_and(|report| report.state == OfferState::Applying);
        let trigger = if is_progress { OfferTrigger::Reply } else { trigger };
        let is_due = if self.is_reoffered { Ok(true) } else { self.is_due(target, trigger, now) };
        // Only the first message after a request can repeat the current offer.
        self.request = self.request.and(Some(OfferRequest::Next));
        if is_due == Ok(true) {
            self.record_sent(target.hash, now.instant);
        }
        is_due
    }

    /// Returns whether the agent's last report shows the target, but it may use a later offer of which it has said
    /// nothing. It can have crashed before its report, for example. This is an exception to CFG-06.
    fn must_take_back(&self, target: &OfferTarget<'_>) -> bool {
        let Some(sent) = self.sent else { return false };
        let has_failed = target.status.failed.as_ref().is_some_and(|failed| failed.hash == sent.hash.as_bytes());
        let may_be_in_use = sent.hash != target.hash && sent.answer == Answer::Missing && !has_failed;
        may_be_in_use && target.status.is_applied(target.hash.as_bytes())
    }

    /// Decides in three steps: does the agent have the offer, is the offer new, and may the server repeat it?
    fn is_due(&self, target: &OfferTarget<'_>, trigger: OfferTrigger, now: Now) -> Result<bool, FailedOffer> {
        let known = self.known_hash(target);
        let failed = target.status.failed.as_ref().map(|failed| failed.hash.as_slice());
        // CFG-06, CON-06, CON-07, AMB-24
        if [known, failed].contains(&Some(target.hash.as_bytes())) {
            return Ok(false);
        }
        let reports = target.capabilities.has(target.rules.reported_with);
        let never_reports = !reports && known.is_none_or(<[u8]>::is_empty);
        let is_requested = self.request == Some(OfferRequest::Current);
        let agent_lacks_offer = is_requested || trigger == OfferTrigger::ReplyToStatus;
        if never_reports && !agent_lacks_offer && self.delivered == Some(target.hash) {
            return Ok(false);
        }
        let Some(sent) = self.sent else { return Ok(true) };
        // Two servers that disagree would undo each other's offers as fast as the agent can poll.
        let may_be_replaced = sent.may_be_replaced && known.is_some_and(|known| !known.is_empty());
        if may_be_replaced && now.instant < sent.retry_at {
            return Ok(sent.times == 1 && sent.retry_at <= now.instant + REPLACED_RETRY_LEAD);
        }
        sent.check_refusal(if is_requested { OfferTrigger::Reply } else { trigger }, known.unwrap_or_default(), now)?;
        // Other kinds get no report if the agent already has the content, so silence is a failure only here.
        if reports && target.rules.reports_progress && sent.is_exhausted(now) {
            let error = format!("the offer was sent {} times, but the agent reports no result", sent.times);
            return Err(FailedOffer { hash: target.hash.as_bytes().to_vec(), error, at: now.wall });
        }
        let (may_be_lost, is_retry_due) = (sent.may_be_lost(), sent.is_retry_due(now));
        Ok(match (target.rules.delivery, if agent_lacks_offer { OfferTrigger::ReplyToStatus } else { trigger }) {
            // The offer has arrived. Repeat it only if a promised report is overdue.
            (OfferDelivery::EachSession, OfferTrigger::Reply | OfferTrigger::Push) if sent.is_of_this_session() => {
                trigger == OfferTrigger::Reply && reports && known.is_some() && is_retry_due
            }
            // A new session, a retransmission or another reported hash suggests that the offer was lost.
            (OfferDelivery::EachSession, _) | (_, OfferTrigger::ReplyToStatus) => may_be_lost || is_retry_due,
            // Repeat the offer if its session ended before the agent confirmed it.
            (OfferDelivery::Once, OfferTrigger::Reply) if never_reports => may_be_lost && !sent.is_of_this_session(),
            // The agent's report may still be in transit.
            (OfferDelivery::Once, OfferTrigger::Reply) => is_retry_due,
            (OfferDelivery::Once, OfferTrigger::ReplyToRetransmission) => may_be_lost,
            (OfferDelivery::Once, OfferTrigger::Push) => false,
        })
    }

    /// Returns the hash that the agent has, as far as the server knows.
    fn known_hash<'a>(&'a self, target: &OfferTarget<'a>) -> Option<&'a [u8]> {
        target.status.report.as_ref().map(|report| report.hash.as_slice()).or(self.restored_hash.as_deref())
    }

    /// Records that the next message contains the offer with this hash. [`Self::sent`] has the same hash, if any.
    fn record_sent(&mut self, hash: OfferHash, now: Instant) {
        let (times, times_in_session) = self.sent.map_or((0, 0), |sent| (sent.times, sent.times_in_session));
        self.sent = Some(SentOffer {
            hash,
            times: times.saturating_add(1),
            times_in_session: times_in_session.saturating_add(1),
            is_reported: false,
            answer: Answer::Missing,
            may_be_replaced: false,
            retry_at: now + retry_delay(INITIAL_RETRY_DELAY, times, MAX_RETRY_DELAY),
        });
        // Until the agent sends its next message, it is unknown whether it still has the previous offer.
        self.delivered = self.delivered.filter(|delivered| *delivered == hash);
        (self.is_reoffered, self.request) = (false, None);
    }

    /// Begins a new session. What was sent before may be lost, or is the reason for the reconnect.
    pub(crate) fn begin_session(&mut self, rules: &OfferRules) {
        let Some(sent) = &mut self.sent else { return };
        sent.times_in_session = 0;
        sent.is_reported = false;
        sent.may_be_replaced = false;
        // The offer has worked. If the agent lacks it now, its machine has returned to a snapshot, for example.
        if sent.answer == Answer::Applied && rules.delivery == OfferDelivery::EachSession && !rules.reports_progress {
            sent.times = 0;
        }
    }

    /// Forgets that the agent has reported on the offer, because another server may have replaced it since.
    pub(crate) fn forget_result(&mut self) {
        let Some(sent) = &mut self.sent else { return };
        sent.may_be_replaced = true;
        if !sent.is_reported {
            return;
        }
        sent.is_reported = false;
        sent.times_in_session = 1;
        if sent.answer == Answer::Applied {
            sent.times = 1;
        }
    }

    /// Handles a status report. Unless the offer failed, there is nothing to repeat.
    pub(crate) fn reported(&mut self, report: &OfferReport) {
        self.restored_hash = None;
        self.is_reoffered &= report.state == OfferState::Failed;
        if let Some(sent) = self.sent.as_mut().filter(|sent| report.hash == sent.hash.as_bytes()) {
            sent.is_reported = true;
            sent.may_be_replaced = false;
            sent.answer = if report.state == OfferState::Applied { Answer::Applied } else { Answer::Other };
        }
    }

    /// Offers again what failed.
    pub(crate) fn reoffer(&mut self) {
        (self.is_reoffered, self.sent) = (true, None);
    }

    /// Handles a new message in this session: the agent has received what the server sent before. A retransmission
    /// would suggest the opposite (RTY-02). Returns whether a new offer has arrived.
    pub(crate) fn confirm_delivery(&mut self, rules: &OfferRules) -> bool {
        let sent = self.sent.filter(|sent| rules.delivery == OfferDelivery::Once && sent.is_of_this_session());
        sent.is_some_and(|sent| self.delivered.replace(sent.hash) != Some(sent.hash))
    }

    pub(crate) fn last_sent(&self) -> Option<OfferHash> {
        Some(self.sent?.hash)
    }

    pub(crate) fn is_sent_in_this_session(&self) -> bool {
        self.sent.is_some_and(|sent| sent.is_of_this_session())
    }

    /// Returns when a reply may repeat the last offer.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.sent.map(|sent| sent.retry_at)
    }
}

impl SentOffer {
    fn is_of_this_session(&self) -> bool {
        self.times_in_session > 0
    }

    /// Returns whether the server may repeat the offer at once, because the offer or the report about it may be lost.
    fn may_be_lost(&self) -> bool {
        self.times < MAX_UNCONFIRMED_OFFERS
    }

    /// Returns whether the server may repeat the offer, because the agent has had enough time to respond.
    fn is_retry_due(&self, now: Now) -> bool {
        self.times < MAX_OFFERS && self.retry_at <= now.instant
    }

    /// Returns whether the agent has had enough time to respond to the last repetition.
    fn is_exhausted(&self, now: Now) -> bool {
        self.times >= MAX_OFFERS && self.retry_at <= now.instant
    }

    /// Returns an error if the agent appears to refuse the offer. A supervisor that rolls back by itself restarts its
    /// collector each time, and its FAILED report can be lost. `kept` is the hash that the agent reports instead. It is
    /// empty if the agent has nothing.
    fn check_refusal(&self, trigger: OfferTrigger, kept: &[u8], now: Now) -> Result<(), FailedOffer> {
        if kept.is_empty() {
            return Ok(());
        }
        let kept = || hex::encode(&kept[..kept.len().min(5)]);
        let is_status = trigger == OfferTrigger::ReplyToStatus;
        let error = if is_status && self.is_reported {
            format!("the agent received the offer but rolled back to {} without reporting an error", kept())
        } else if self.is_exhausted(now) || is_status && self.times_in_session >= MAX_UNCONFIRMED_OFFERS {
            format!("the offer was sent {} times, but the agent still reports {}", self.times, kept())
        } else {
            return Ok(());
        };
        Err(FailedOffer { hash: self.hash.as_bytes().to_vec(), error, at: now.wall })
    }
}
