//! Decides which clients may connect, and when.
//!
//! The server rejects a client before the upgrade if it cannot serve the client: clients retry a rejected handshake
//! with back-off, but reconnect immediately after an accepted connection is closed.

use std::{collections::BTreeMap, sync::Arc};

use opamp::{
    shares::{FairShares, ShareKey},
    time::{Rate, TokenBucket},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::sleep_until,
};

use super::{clock::now, limits::Limits};

/// Open connections above [`Limits::connections`] that cannot become WebSockets. A full replica uses them to answer
/// requests.
pub const EXTRA_CONNECTIONS: usize = 256;

/// Counts open connections and limits the rate of new ones.
#[derive(Debug)]
pub struct ConnectionLimiter {
    open: Arc<Mutex<OpenConnections>>,
    unreported: Arc<Mutex<FairShares>>,
    /// The places of the handshakes that wait for their turn.
    handshake_places: Semaphore,
    /// Handshakes wait for this lock in order.
    handshakes: tokio::sync::Mutex<TokenBucket>,
    handshake_rate: Rate,
}

/// All open connections.
#[derive(Debug)]
struct OpenConnections {
    websockets: FairShares,
    next: u64,
    /// Connections that are not WebSockets, ordered by the time of their last valid request, or by their start if there
    /// was none. The server evicts the first one first.
    evictable: BTreeMap<u64, Arc<Notify>>,
}

/// The slot of an open connection. Dropping it releases the slot.
///
/// A WebSocket keeps its slot. When all slots are in use, the server evicts one of the other connections for each new
/// one, so that a client that only opens connections cannot lock out others.
#[derive(Debug)]
pub struct Slot {
    open: Arc<Mutex<OpenConnections>>,
    kind: Mutex<ConnectionKind>,
    gives_way: Arc<Notify>,
}

#[derive(Clone, Copy, Debug)]
enum ConnectionKind {
    WebSocket(ShareKey),
    /// The number of the connection in [`OpenConnections::evictable`].
    Other(u64),
}

/// The permission for a WebSocket that has not reported yet. Dropping it releases the permission.
#[derive(Debug)]
pub struct UnreportedPermit {
    shares: Arc<Mutex<FairShares>>,
    client: ShareKey,
}

impl Drop for UnreportedPermit {
    fn drop(&mut self) {
        self.shares.lock().release(self.client);
    }
}

impl ConnectionLimiter {
    /// Creates the state of a listener without connections.
    pub fn new(limits: &Limits) -> Self {
        let rate = limits.handshakes_per_second.max(1);
        let served_in_time = limits.handshake_wait.as_millis() * u128::from(rate) / 1_000;
        let places = limits.handshake_queue.min(usize::try_from(served_in_time).unwrap_or(usize::MAX));
        let open =
            OpenConnections { websockets: FairShares::new(limits.connections), next: 0, evictable: BTreeMap::new() };
        Self {
            open: Arc::new(Mutex::new(open)),
            unreported: Arc::new(Mutex::new(FairShares::new(limits.unreported))),
            handshake_places: Semaphore::new(places.clamp(1, Semaphore::MAX_PERMITS)),
            handshakes: tokio::sync::Mutex::default(),
            // Timers are late by up to a millisecond, so the server may catch up with the handshakes of 10 ms.
            handshake_rate: Rate::per_second(rate, rate.div_ceil(100)),
        }
    }

    /// Returns the slot for a new connection. If all slots are in use, the server evicts another connection.
    pub fn slot(&self) -> Slot {
        let gives_way = Arc::new(Notify::new());
        let mut open = self.open.lock();
        if open.websockets.taken() + open.evictable.len() >= open.websockets.limit() + EXTRA_CONNECTIONS
            && let Some((_, oldest)) = open.evictable.pop_first()
        {
            oldest.notify_one();
        }
        let kind = Mutex::new(ConnectionKind::Other(open.add_evictable(Arc::clone(&gives_way))));
        Slot { open: Arc::clone(&self.open), kind, gives_way }
    }

    /// Waits for the turn of a new handshake. Returns `false` at once if too many are already waiting. A client that
    /// disconnects leaves its place to the next one.
    pub async fn handshake_turn(&self) -> bool {
        let Ok(_place) = self.handshake_places.try_acquire() else { return false };
        let mut bucket = self.handshakes.lock().await;
        while let Err(next) = bucket.try_take(self.handshake_rate, now().instant) {
            sleep_until(next.into()).await;
        }
        true
    }

    /// Returns the permission for one more WebSocket of this client, or `None` if too many have not reported yet.
    pub fn unreported(&self, client: ShareKey) -> Option<UnreportedPermit> {
        self.unreported
            .lock()
            .acquire(client)
            .then(|| UnreportedPermit { shares: Arc::clone(&self.unreported), client })
    }

    /// Returns whether [`Self::unreported`] would currently return `None`.
    pub fn has_too_many_unreported(&self, client: ShareKey) -> bool {
        !self.unreported.lock().may_acquire(client)
    }

    /// Returns the number of open connections, and how many more WebSockets without a report may be open.
    #[cfg(test)]
    pub fn state(&self) -> (usize, usize) {
        let (open, unreported) = (self.open.lock(), self.unreported.lock());
        (open.websockets.taken() + open.evictable.len(), unreported.limit() - unreported.taken())
    }
}

impl OpenConnections {
    /// Adds a connection as the last one to evict, and returns its number.
    fn add_evictable(&mut self, gives_way: Arc<Notify>) -> u64 {
        let number = self.next;
        self.next += 1;
        self.evictable.insert(number, gives_way);
        number
    }
}

impl Slot {
    /// Makes this connection the last one to evict, because a valid request has arrived.
    pub fn postpone_eviction(&self) {
        let (mut open, mut kind) = (self.open.lock(), self.kind.lock());
        if let ConnectionKind::Other(number) = *kind
            && let Some(gives_way) = open.evictable.remove(&number)
        {
            *kind = ConnectionKind::Other(open.add_evictable(gives_way));
        }
    }

    /// Converts this slot to a WebSocket slot of the client. Returns false if too many WebSockets are open, or if the
    /// server is already evicting the connection.
    pub fn convert_to_websocket(&self, client: ShareKey) -> bool {
        let (mut open, mut kind) = (self.open.lock(), self.kind.lock());
        let ConnectionKind::Other(number) = *kind else { return true };
        let is_kept = open.evictable.contains_key(&number) && open.websockets.acquire(client);
        if is_kept {
            open.evictable.remove(&number);
            *kind = ConnectionKind::WebSocket(client);
        }
        is_kept
    }

    /// Waits until the server evicts the connection to make room for others.
    pub async fn evicted(&self) {
        self.gives_way.notified().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let (mut open, kind) = (self.open.lock(), self.kind.lock());
        match *kind {
            ConnectionKind::WebSocket(client) => open.websockets.release(client),
            ConnectionKind::Other(number) => drop(open.evictable.remove(&number)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn has_to_go(slot: &Slot) -> bool {
        slot.evicted().now_or_never().is_some()
    }

    #[test]
    fn evicts_the_connection_with_the_oldest_valid_request() {
        let limiter = ConnectionLimiter::new(&Limits { connections: 1, ..Limits::default() });
        let (websocket, polls, silent) = (limiter.slot(), limiter.slot(), limiter.slot());
        assert!(websocket.convert_to_websocket(ShareKey::default()));
        polls.postpone_eviction();
        let others: Vec<_> = (0..EXTRA_CONNECTIONS - 2).map(|_| limiter.slot()).collect();
        assert!(!has_to_go(&silent), "all places are taken, and no more");
        let newcomer = limiter.slot();
        assert!(has_to_go(&silent) && !silent.convert_to_websocket(ShareKey::default()));
        drop(silent);
        let _next = limiter.slot();
        assert!(has_to_go(&polls));
        assert!(![&websocket, &newcomer].into_iter().chain(&others).any(has_to_go));
    }

    #[test]
    fn limits_open_websockets_to_the_connection_limit() {
        let limiter = ConnectionLimiter::new(&Limits { connections: 1, ..Limits::default() });
        let (first, second) = (limiter.slot(), limiter.slot());
        assert!(first.convert_to_websocket(ShareKey::default()) && !second.convert_to_websocket(ShareKey::default()));
        drop(first);
        assert!(second.convert_to_websocket(ShareKey::default()));
        drop(second);
        assert_eq!(limiter.state().0, 0);
    }

    #[test]
    fn reported_websocket_frees_a_slot_for_the_next_one() {
        let limiter = ConnectionLimiter::new(&Limits { unreported: 1, ..Limits::default() });
        let first = limiter.unreported(ShareKey::default());
        assert!(first.is_some());
        assert!(
            limiter.unreported(ShareKey::default()).is_none() && limiter.has_too_many_unreported(ShareKey::default())
        );
        drop(first);
        assert!(limiter.unreported(ShareKey::default()).is_some());
    }
}
