//! The fast path for heartbeats that only need an acknowledgement.

use std::time::Instant;

use super::{Session, sequence::MessageKey};
use crate::{
    channel::{Channel, ConnectionId},
    heartbeat::Heartbeat,
};

impl Session {
    /// Receives a heartbeat that reports nothing new: it directly follows the last message on the same WebSocket, and
    /// the capabilities have not changed. Returns `false` for any other heartbeat, and for each one that follows a
    /// retransmission. The session is then unchanged, and the caller must pass the message to [`Self::receive`].
    ///
    /// Call this only if the last reply was a plain acknowledgement, nothing has changed since then, and
    /// [`Self::next_retry`] has not passed.
    #[must_use]
    pub fn take_heartbeat(&mut self, heartbeat: &Heartbeat, from: ConnectionId, now: Instant) -> bool {
        let next = MessageKey { number: heartbeat.sequence_num, digest: heartbeat.digest };
        let is_next = self.last_message.is_some_and(|last| next.follows(last));
        let has_same_capabilities = heartbeat.capabilities.is_none_or(|now| now == self.record.capabilities);
        let is_plain = is_next && has_same_capabilities && !self.last_reply.is_repeated;
        let presence = self.presence.as_mut().filter(|presence| is_plain && presence.is_on(Channel::WebSocket(from)));
        let Some(presence) = presence else { return false };
        presence.record(presence.remote, now);
        self.last_message = Some(next);
        true
    }

    /// Returns when the next reply repeats a report request or an offer, even if nothing else happens before. `None`:
    /// never.
    #[must_use]
    pub fn next_retry(&self, now: Instant) -> Option<Instant> {
        let reports =
            [self.full_state_request.retry_at(), self.components_request.as_ref().and_then(|it| it.retry_at())];
        let offers = self.offers.0.iter().flatten().map(|history| history.retry_at());
        offers.chain(reports).flatten().filter(|at| *at > now).min()
    }
}
