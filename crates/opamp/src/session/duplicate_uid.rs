//! Finds other agents with the same instance UID. Another sender is a pending candidate until the session knows whether
//! it is the agent itself. If it is another agent, it gets a new instance UID.

use std::time::{Duration, Instant};

use thin_vec::ThinVec;

use super::{presence::RemoteAddress, sequence::MessageKey};
use crate::{InstanceUid, channel::Channel};

/// How long the older WebSocket may take to answer a ping (AMB-14).
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the session repeats a new instance UID to a sender that still uses the old one (AMB-13).
const NEW_UID_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Maximum number of candidates. A sender that was dropped becomes a pending candidate again.
const MAX_CANDIDATES: usize = 16;

/// What identifies the sender of a message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sender {
    pub(super) channel: Channel,
    /// Number and digest of the message. `None` for a bare poll.
    pub(super) message: Option<MessageKey>,
    /// The remote address of the connection.
    pub(super) remote: RemoteAddress,
}

/// A sender that is not, or not yet, accepted as the agent of this session.
#[derive(Clone, Copy, Debug)]
struct DuplicateCandidate {
    /// The sender of the last message. `message` is the last one with a sequence number.
    sender: Sender,
    last_seen: Instant,
    status: CandidateStatus,
}

/// The state of a candidate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum CandidateStatus {
    /// Pending. The candidate is the agent unless the older connection shows before this time that it is alive.
    Pending { until: Instant },
    /// Another agent, which polls. It gets a new instance UID with its next reply.
    Duplicate,
    /// Another agent, which has received this new instance UID.
    Reidentified { to: InstanceUid },
}

/// All candidates for one instance UID. There are usually few.
#[derive(Clone, Debug, Default)]
pub(super) struct DuplicateCandidates(ThinVec<DuplicateCandidate>);

impl DuplicateCandidates {
    /// Finds the candidate that sent a message, and updates it.
    ///
    /// On a WebSocket, the channel identifies the candidate. Over HTTP, all candidates share one channel, so the
    /// message must repeat or follow the last message of the candidate. A bare poll has no number and matches every
    /// candidate that has only sent bare polls. If several candidates match, the one with the same remote address is
    /// chosen, or else the newest: an agent that restarts a few times leaves many candidates behind.
    pub(super) fn recognise(&mut self, sender: Sender, now: Instant) -> Option<CandidateStatus> {
        self.0.retain(|candidate| !candidate.is_expired(now));
        let candidates = self.0.iter().enumerate().filter(|(_, candidate)| candidate.may_be(&sender));
        let (index, _) = candidates
            .max_by_key(|(index, candidate)| (candidate.sender.remote == sender.remote, candidate.last_seen, *index))?;
        if self.0[index].status == CandidateStatus::Duplicate {
            return Some(self.0.remove(index).status);
        }
        let candidate = &mut self.0[index];
        candidate.last_seen = now;
        candidate.sender = Sender { message: sender.message.or(candidate.sender.message), ..sender };
        Some(candidate.status)
    }

    /// Returns whether a candidate sent this message through the same TCP connection as its last message.
    pub(super) fn have_sent(&self, sender: &Sender) -> bool {
        self.0.iter().any(|candidate| candidate.sender.remote == sender.remote && candidate.may_be(sender))
    }

    /// Adds a candidate, or replaces the pending one that sent this message.
    pub(super) fn add(&mut self, sender: Sender, status: CandidateStatus, now: Instant) {
        self.0.retain(|candidate| !candidate.is_pending() || candidate.sender != sender);
        if self.0.len() == MAX_CANDIDATES {
            self.0.remove(0);
        }
        self.0.push(DuplicateCandidate { sender, last_seen: now, status });
    }

    /// Treats all pending candidates as other agents. Returns the new instance UIDs of those on a WebSocket. Those that
    /// poll get theirs with their next message.
    pub(super) fn reject_pending(&mut self) -> Vec<(Channel, InstanceUid)> {
        let mut reidentified = Vec::new();
        for candidate in self.0.iter_mut().filter(|candidate| candidate.is_pending()) {
            if candidate.channel() == Channel::Http {
                candidate.status = CandidateStatus::Duplicate;
                continue;
            }
            let to = InstanceUid::generate();
            candidate.status = CandidateStatus::Reidentified { to };
            reidentified.push((candidate.channel(), to));
        }
        reidentified
    }

    /// Removes and returns the pending candidate that is most likely the agent. Candidates from the agent's last
    /// address are preferred, then those on a WebSocket, then the newest. The others stay pending.
    pub(super) fn take_successor(&mut self, previous: RemoteAddress) -> Option<Sender> {
        let candidates = self.0.iter().enumerate().filter(|(_, candidate)| candidate.is_pending());
        let (index, _) = candidates.max_by_key(|(index, candidate)| {
            let stayed = previous.address == candidate.sender.remote.address;
            (stayed, candidate.channel() != Channel::Http, candidate.last_seen, *index)
        })?;
        Some(self.0.remove(index).sender)
    }

    /// Sets a new deadline for all pending candidates, because they now compete with another connection.
    pub(super) fn set_deadline(&mut self, deadline: Instant) {
        for candidate in &mut self.0 {
            if let CandidateStatus::Pending { until } = &mut candidate.status {
                *until = deadline;
            }
        }
    }

    /// Returns whether all candidates have been silent for so long that the session would not recognise them.
    pub(super) fn are_expired(&self, now: Instant) -> bool {
        self.0.iter().all(|candidate| candidate.is_expired(now))
    }

    /// Returns when the session treats the older connection as dead.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let ends = self.0.iter().filter_map(|candidate| {
            if let CandidateStatus::Pending { until } = candidate.status { Some(until) } else { None }
        });
        ends.min()
    }

    /// Removes the candidates on this channel, because it has ended.
    pub(super) fn forget_channel(&mut self, channel: Channel) {
        self.0.retain(|candidate| candidate.channel() != channel);
    }

    /// Removes the candidates over HTTP that are not pending. The agent itself may poll from now on, and only the
    /// sequence numbers would distinguish it from them.
    pub(super) fn forget_polling(&mut self) {
        self.0.retain(|candidate| candidate.channel() != Channel::Http || candidate.is_pending());
    }

    /// Removes the candidate that has begun to use its new instance UID, and returns its channel.
    pub(super) fn forget_uid(&mut self, uid: InstanceUid) -> Option<Channel> {
        let index =
            self.0.iter().position(|candidate| candidate.status == CandidateStatus::Reidentified { to: uid })?;
        Some(self.0.remove(index).channel())
    }

    /// Returns whether a candidate uses this channel.
    pub(super) fn use_channel(&self, channel: Channel) -> bool {
        self.0.iter().any(|candidate| candidate.channel() == channel)
    }
}

impl DuplicateCandidate {
    fn channel(&self) -> Channel {
        self.sender.channel
    }

    fn is_pending(&self) -> bool {
        matches!(self.status, CandidateStatus::Pending { .. })
    }

    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_seen) >= NEW_UID_GRACE_PERIOD
    }

    fn may_be(&self, sender: &Sender) -> bool {
        let continues_sequence = match (self.sender.message, sender.message) {
            (Some(last), Some(next)) => next == last || next.follows(last),
            (last, next) => last.is_none() && next.is_none(),
        };
        self.channel() == sender.channel && (self.channel() != Channel::Http || continues_sequence)
    }
}
