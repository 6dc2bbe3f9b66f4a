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
use tokio::{sync::Notify, time::sleep_until};

use super::{clock::now, limits::Limits};

/// Open connections above [`Limits::connections`] that cannot become WebSockets. A full replica uses them to answer
/// requests.
pub const EXTRA_CONNECTIONS: usize = 256;

/// Counts open connections and limits the rate of new ones.
#[derive(Debug)]
pub struct ConnectionLimiter {
    evictable: Arc<Mutex<EvictableConnections>>,
    unauthenticated: Arc<Mutex<EvictableConnections>>,
    max_unauthenticated: usize,
    websockets: Arc<Mutex<FairShares>>,
    unreported: Arc<Mutex<FairShares>>,
    /// The places of the handshakes that wait for their turn.
    handshake_places: Arc<Mutex<FairShares>>,
    /// Handshakes wait for this lock in order.
    handshakes: tokio::sync::Mutex<TokenBucket>,
    handshake_rate: Rate,
}

/// Connections that are not WebSockets, ordered by the time of their last valid request, or by their start if there
/// was none. The server evicts the first one first.
#[derive(Debug, Default)]
struct EvictableConnections {
    next: u64,
    by_number: BTreeMap<u64, Arc<Notify>>,
}

/// The slot of a connection that is not a WebSocket. Dropping it releases the slot.
///
/// When all slots are in use, the server evicts one of these connections for each new one, so that a client that only
/// opens connections cannot lock out others.
#[derive(Debug)]
pub struct Slot {
    evictable: Arc<Mutex<EvictableConnections>>,
    number: Mutex<u64>,
    eviction: Arc<Notify>,
}

/// The place of a connection whose request is not authenticated yet. Dropping it releases the place.
#[derive(Debug)]
pub struct Unauthenticated {
    connections: Arc<Mutex<EvictableConnections>>,
    number: u64,
}

impl Drop for Unauthenticated {
    fn drop(&mut self) {
        self.connections.lock().by_number.remove(&self.number);
    }
}

/// One unit of a limit that clients share. Dropping it releases the unit.
#[derive(Debug)]
pub struct SharePermit {
    shares: Arc<Mutex<FairShares>>,
    client: ShareKey,
}

impl SharePermit {
    fn acquire(shares: &Arc<Mutex<FairShares>>, client: ShareKey) -> Option<Self> {
        shares.lock().acquire(client).then(|| Self { shares: Arc::clone(shares), client })
    }
}

impl Drop for SharePermit {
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
        Self {
            evictable: Arc::default(),
            unauthenticated: Arc::default(),
            max_unauthenticated: limits.unauthenticated,
            websockets: Arc::new(Mutex::new(FairShares::new(limits.connections))),
            unreported: Arc::new(Mutex::new(FairShares::new(limits.unreported))),
            handshake_places: Arc::new(Mutex::new(FairShares::new(places.max(1)))),
            handshakes: tokio::sync::Mutex::default(),
            // Timers are late by up to a millisecond, so the server may catch up with the handshakes of 10 ms.
            handshake_rate: Rate::per_second(rate, rate.div_ceil(100)),
        }
    }

    /// Returns the slot for a new connection. If all slots are in use, the server evicts another connection.
    pub fn slot(&self) -> Slot {
        let (mut evictable, websockets) = (self.evictable.lock(), self.websockets.lock());
        if websockets.taken() + evictable.by_number.len() >= websockets.limit() + EXTRA_CONNECTIONS
            && let Some((_, oldest)) = evictable.by_number.pop_first()
        {
            oldest.notify_one();
        }
        let eviction = Arc::new(Notify::new());
        let number = Mutex::new(evictable.push(Arc::clone(&eviction)));
        Slot { evictable: Arc::clone(&self.evictable), number, eviction }
    }

    /// Counts a connection until its client is known. If there are too many, the server evicts the oldest.
    ///
    /// Call it only once bytes have arrived. Before that, a connection has no buffers, and thousands of honest agents
    /// that connect at once would evict each other.
    pub fn unauthenticated(&self, slot: &Slot) -> Unauthenticated {
        let mut connections = self.unauthenticated.lock();
        if connections.by_number.len() >= self.max_unauthenticated
            && let Some((_, oldest)) = connections.by_number.pop_first()
        {
            oldest.notify_one();
        }
        let number = connections.push(Arc::clone(&slot.eviction));
        Unauthenticated { connections: Arc::clone(&self.unauthenticated), number }
    }

    /// Exchanges a slot for the permit of a WebSocket, which is never evicted. Returns `None` if too many WebSockets
    /// are open, or if the server is already evicting the connection.
    pub fn websocket(&self, slot: &Slot, client: ShareKey) -> Option<SharePermit> {
        let permit = SharePermit::acquire(&self.websockets, client)?;
        self.evictable.lock().by_number.remove(&slot.number.lock()).map(|_| permit)
    }

    /// Waits for the turn of a new handshake. Returns `false` at once if the client has used up its share of the queue.
    /// Dropping the future leaves the place to the next one.
    pub async fn handshake_turn(&self, client: ShareKey) -> bool {
        let Some(_place) = SharePermit::acquire(&self.handshake_places, client) else { return false };
        let mut bucket = self.handshakes.lock().await;
        while let Err(next) = bucket.try_take(self.handshake_rate, now().instant) {
            sleep_until(next.into()).await;
        }
        true
    }

    /// Returns the permission for one more WebSocket of this client, or `None` if too many have not reported yet.
    pub fn unreported(&self, client: ShareKey) -> Option<SharePermit> {
        SharePermit::acquire(&self.unreported, client)
    }

    /// Returns whether [`Self::unreported`] would currently return `None`.
    pub fn has_too_many_unreported(&self, client: ShareKey) -> bool {
        !self.unreported.lock().may_acquire(client)
    }

    /// Returns the number of open connections, and how many more WebSockets without a report may be open.
    #[cfg(test)]
    pub fn state(&self) -> (usize, usize) {
        let open = self.evictable.lock().by_number.len() + self.websockets.lock().taken();
        let unreported = self.unreported.lock();
        (open, unreported.limit() - unreported.taken())
    }
}

impl EvictableConnections {
    /// Adds a connection as the last one to evict, and returns its number.
    fn push(&mut self, eviction: Arc<Notify>) -> u64 {
        self.next += 1;
        self.by_number.insert(self.next, eviction);
        self.next
    }
}

impl Slot {
    /// Makes this connection the last one to evict, because a valid request has arrived.
    pub fn postpone_eviction(&self) {
        let (mut evictable, mut number) = (self.evictable.lock(), self.number.lock());
        if let Some(eviction) = evictable.by_number.remove(&number) {
            *number = evictable.push(eviction);
        }
    }

    /// Waits until the server evicts the connection.
    pub async fn evicted(&self) {
        self.eviction.notified().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.evictable.lock().by_number.remove(self.number.get_mut());
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    fn is_evicted(slot: &Slot) -> bool {
        slot.evicted().now_or_never().is_some()
    }

    #[test]
    fn evicts_the_connection_with_the_oldest_valid_request() {
        let limiter = ConnectionLimiter::new(&Limits { connections: 1, ..Limits::default() });
        let (websocket, polls, silent) = (limiter.slot(), limiter.slot(), limiter.slot());
        let _permit = limiter.websocket(&websocket, ShareKey::default()).unwrap();
        polls.postpone_eviction();
        let others: Vec<_> = (0..EXTRA_CONNECTIONS - 2).map(|_| limiter.slot()).collect();
        assert!(!is_evicted(&silent), "all places are taken, and no more");
        let newcomer = limiter.slot();
        assert!(is_evicted(&silent) && limiter.websocket(&silent, ShareKey::default()).is_none());
        drop(silent);
        let _next = limiter.slot();
        assert!(is_evicted(&polls));
        assert!(![&websocket, &newcomer].into_iter().chain(&others).any(is_evicted));
    }

    #[test]
    fn limits_open_websockets_to_the_connection_limit() {
        let limiter = ConnectionLimiter::new(&Limits { connections: 1, ..Limits::default() });
        let (first, second) = (limiter.slot(), limiter.slot());
        let permit = limiter.websocket(&first, ShareKey::default()).unwrap();
        assert!(limiter.websocket(&second, ShareKey::default()).is_none());
        drop(permit);
        assert!(limiter.websocket(&second, ShareKey::default()).is_some());
        assert_eq!(limiter.state().0, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_client_cannot_fill_the_queue_of_handshakes() {
        let limits = Limits { handshakes_per_second: 2, handshake_queue: 20, ..Limits::default() };
        let limiter = ConnectionLimiter::new(&limits);
        let (attacker, honest) = (ShareKey::of("token", Some("lab")), ShareKey::of("token", Some("shop")));
        let attack = join_all((0..30).map(|_| limiter.handshake_turn(attacker)));
        let (_, is_served) = tokio::join!(biased; attack, limiter.handshake_turn(honest));
        assert!(is_served);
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
