//! One memory budget for everything that clients and tenants can make a server keep.
//!
//! Whoever keeps data of a size that a client or a tenant chooses holds a [`Reservation`] for it, and drops both
//! together. A reservation belongs to the account of a client in a namespace.
//!
//! Shares are not fixed. A namespace may take most of what the other namespaces leave, and a client most of what the
//! other clients of its namespace leave. So one tenant can use an idle server, but never all of it: there is always
//! room for the next one. Switches share their packet buffers in this way (Choudhury and Hahne, "Dynamic queue length
//! thresholds", 1998). The budget never takes back what it has granted.
//!
//! A share shrinks when others grow. It must not shrink to what its owner already holds, or the owner's agents could not
//! send another message. So each grant comes with a margin, which others cannot take either.
//!
//! A client can exceed its share with what cannot be refused ([`Reservation::record`]). That does not shrink the shares
//! of others, or the client could lock them out. So all reservations together can exceed the budget by this much.
//! [`MemoryBudget::full_shares`] names those who must not cause more of it.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    mem,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::shares::ShareKey;

/// A namespace may take this percentage of what the other namespaces leave.
const NAMESPACE_PERCENT: usize = 85;

/// A client may keep this percentage of what the other clients leave of its namespace's share. With a lower one, a
/// greedy tenant could stop a client from growing that has much less than the tenant.
const CLIENT_PERCENT: usize = 95;

/// With its messages in transit, a client may take this percentage. So the agents of a client that has used up its
/// share can still report. The rest must hold a few large messages of the namespace's other clients. A client that has
/// exceeded its share keeps the difference to [`CLIENT_PERCENT`] for its messages.
const CLIENT_PERCENT_IN_TRANSIT: usize = 97;

/// The margin of a client or a namespace, as a percentage of what it holds.
const MARGIN_PERCENT: usize = 5;

/// A client is full when it can grow by less than this part of what it holds. Its margin always lets it grow by
/// 2.8 %, so greedy neighbours alone do not make it full.
const FULL_DIVISOR: usize = 50;

/// A namespace is full when a new client cannot get this many bytes: a connection and a session with large reports.
const NEW_CLIENT_BYTES: usize = 128 << 10;

/// Limits the memory of a budget whose refused clients nobody asks for.
const MAX_REFUSED_CLIENTS: usize = 1_000;

/// Error returned when memory is not granted. The text is for users, and names nothing of other tenants.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("its share of the operator's memory is used up; use less, or raise the memory limit of the operator")]
pub struct OverBudget;

/// The budget. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Mutex<Ledger>>);

#[derive(Debug, Default)]
struct Ledger {
    limit: usize,
    /// The bytes of all reservations.
    used: usize,
    /// The claims of all namespaces.
    claimed: usize,
    clients: Holdings<ShareKey>,
    /// By the digest in [`ShareKey`].
    namespaces: Holdings<u64>,
    refusals: u64,
    /// See [`MemoryBudget::take_refused_clients`].
    refused_clients: BTreeSet<u64>,
}

/// The part of the budget that belongs to a client or a namespace, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Holding {
    /// The reservations of a client, or the claims of a namespace's clients.
    held: usize,
    /// What is held and its margin, as far as the share has covered them. Others cannot take it, so the share never
    /// falls below it.
    claim: usize,
    /// The part of a client's reservations that is for messages in transit.
    in_transit: usize,
}

/// What a reservation is for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Purpose {
    Keeping,
    Transit,
}

/// The size and the purpose of a reservation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Amount {
    bytes: usize,
    purpose: Purpose,
}

impl Amount {
    fn in_transit(self) -> usize {
        match self.purpose {
            Purpose::Keeping => 0,
            Purpose::Transit => self.bytes,
        }
    }
}

impl Holding {
    fn new(held: usize, share: usize) -> Self {
        Self { held, claim: held.saturating_add(held / 100 * MARGIN_PERCENT).min(share), in_transit: 0 }
    }

    /// Returns the share, if others claim `by_others` of `total`.
    fn share(self, total: usize, by_others: usize, percent: usize) -> usize {
        (total.saturating_sub(by_others) / 100 * percent).max(self.claim)
    }
}

/// The most that a client and its namespace may hold, with messages in transit.
struct Shares {
    namespace: usize,
    client: usize,
}

/// The holdings that are not empty.
#[derive(Debug, Default)]
struct Holdings<K>(HashMap<K, Holding>);

impl<K: Copy + Eq + Hash> Holdings<K> {
    fn get(&self, owner: K) -> Holding {
        self.0.get(&owner).copied().unwrap_or_default()
    }

    fn set(&mut self, owner: K, holding: Holding) {
        match holding.held {
            0 => self.0.remove(&owner),
            _ => self.0.insert(owner, holding),
        };
    }
}

impl Ledger {
    fn shares(&self, client: Holding, namespace: Holding) -> Shares {
        let namespace_share = namespace.share(self.limit, self.claimed - namespace.claim, NAMESPACE_PERCENT);
        let client_share = client.share(namespace_share, namespace.held - client.claim, CLIENT_PERCENT_IN_TRANSIT);
        Shares { namespace: namespace_share, client: client_share }
    }

    /// Returns how many more bytes a client may take.
    fn room(&self, key: ShareKey, client_percent: usize) -> usize {
        self.room_of(self.clients.get(key), self.namespaces.get(key.namespace), client_percent)
    }

    /// Returns how many more bytes a client may have in transit.
    fn room_in_transit(&self, key: ShareKey) -> usize {
        let (client, namespace) = (self.clients.get(key), self.namespaces.get(key.namespace));
        let percent = self.shares(client, namespace).client / CLIENT_PERCENT_IN_TRANSIT;
        let guaranteed = percent * (CLIENT_PERCENT_IN_TRANSIT - CLIENT_PERCENT);
        self.room_of(client, namespace, CLIENT_PERCENT_IN_TRANSIT).max(guaranteed.saturating_sub(client.in_transit))
    }

    fn room_of(&self, client: Holding, namespace: Holding, client_percent: usize) -> usize {
        let ceiling = self.shares(client, namespace).client / CLIENT_PERCENT_IN_TRANSIT * client_percent;
        ceiling.saturating_sub(client.held)
    }

    fn full_shares(&self) -> BTreeSet<u64> {
        let mut full = BTreeSet::new();
        // Each share then has most of the other half. This saves a look at all clients.
        if self.claimed < self.limit / 2 {
            return full;
        }
        for (key, &client) in &self.clients.0 {
            let namespace = self.namespaces.get(key.namespace);
            if self.room_of(Holding::default(), namespace, CLIENT_PERCENT) < NEW_CLIENT_BYTES {
                full.insert(key.namespace);
            } else if self.room_of(client, namespace, CLIENT_PERCENT) < client.held / FULL_DIVISOR {
                full.insert(key.client);
            }
        }
        full
    }

    /// Replaces one reservation of a client with another.
    fn replace(&mut self, key: ShareKey, previous: Amount, next: Amount) {
        let (old_client, old_namespace) = (self.clients.get(key), self.namespaces.get(key.namespace));
        let shares = self.shares(old_client, old_namespace);
        let in_transit = old_client.in_transit - previous.in_transit() + next.in_transit();
        let client =
            Holding { in_transit, ..Holding::new(old_client.held - previous.bytes + next.bytes, shares.client) };
        let namespace = Holding::new(old_namespace.held - old_client.claim + client.claim, shares.namespace);
        self.clients.set(key, client);
        self.namespaces.set(key.namespace, namespace);
        self.claimed = self.claimed - old_namespace.claim + namespace.claim;
        self.used = self.used - previous.bytes + next.bytes;
    }
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(Ledger { limit, ..Ledger::default() })))
    }

    /// Creates a budget that refuses nothing, for a program that works for one user.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    /// Returns the account of a client.
    #[must_use]
    pub fn account(&self, key: ShareKey) -> MemoryAccount {
        MemoryAccount { budget: self.clone(), key }
    }

    /// Returns the size of the budget in bytes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.0.lock().limit
    }

    /// Returns the bytes of all reservations.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.lock().used
    }

    /// Returns how often the budget has refused memory.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.0.lock().refusals
    }

    /// Counts a refusal that the caller has decided on, without asking for a reservation.
    pub fn count_refusal(&self) {
        self.0.lock().refusals += 1;
    }

    /// Returns the digests of the clients whose reservations were refused since the last call, at most 1,000.
    #[must_use]
    pub fn take_refused_clients(&self) -> BTreeSet<u64> {
        mem::take(&mut self.0.lock().refused_clients)
    }

    /// Returns the clients and namespaces whose new connections and sessions are refused, or will be soon, by their
    /// digests in [`ShareKey`]. A namespace stands for all its clients, so the set stays small.
    #[must_use]
    pub fn full_shares(&self) -> BTreeSet<u64> {
        self.0.lock().full_shares()
    }
}

/// The share of one client in a budget.
#[derive(Clone, Debug)]
pub struct MemoryAccount {
    budget: MemoryBudget,
    key: ShareKey,
}

impl MemoryAccount {
    /// Returns an account that refuses nothing, for a result that the caller does not keep.
    #[must_use]
    pub fn unlimited() -> Self {
        MemoryBudget::unlimited().account(ShareKey::default())
    }

    /// Returns the client and its namespace.
    #[must_use]
    pub fn key(&self) -> ShareKey {
        self.key
    }

    /// Returns the bytes of all reservations of the client.
    #[must_use]
    pub fn used(&self) -> usize {
        self.budget.0.lock().clients.get(self.key).held
    }

    /// Returns how many more bytes the client could keep now.
    #[must_use]
    pub fn room(&self) -> usize {
        self.budget.0.lock().room(self.key, CLIENT_PERCENT)
    }

    /// Returns whether the client holds more than its share, so that [`Reservation::record`] must add no more.
    #[must_use]
    pub fn is_overdrawn(&self) -> bool {
        self.budget.0.lock().room(self.key, CLIENT_PERCENT_IN_TRANSIT) == 0
    }

    /// Returns a reservation of no bytes, which can grow later.
    #[must_use]
    pub fn empty(&self) -> Reservation {
        Reservation { account: self.clone(), amount: Amount { bytes: 0, purpose: Purpose::Keeping } }
    }

    /// Reserves memory for something that stays, such as a session or an offer.
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, OverBudget> {
        let mut reservation = self.empty();
        reservation.resize(bytes)?;
        Ok(reservation)
    }

    /// Reserves memory for a message on its way in or out.
    pub fn reserve_in_transit(&self, bytes: usize) -> Result<Reservation, OverBudget> {
        let mut reservation = self.empty();
        reservation.resize_in_transit(bytes)?;
        Ok(reservation)
    }
}

/// Bytes of a budget. Dropping the reservation returns them.
#[derive(Debug)]
pub struct Reservation {
    account: MemoryAccount,
    amount: Amount,
}

impl Reservation {
    /// Returns the account that pays for the reservation.
    #[must_use]
    pub fn account(&self) -> &MemoryAccount {
        &self.account
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.amount.bytes
    }

    /// Changes the size. A smaller size is always granted. After an error, the size is the same as before.
    pub fn resize(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.request(Amount { bytes, purpose: Purpose::Keeping })
    }

    /// Adds bytes, like [`Self::resize`].
    pub fn grow(&mut self, more: usize) -> Result<(), OverBudget> {
        self.resize(self.bytes().saturating_add(more))
    }

    /// Like [`Self::resize`], for a message on its way in or out.
    pub fn resize_in_transit(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.request(Amount { bytes, purpose: Purpose::Transit })
    }

    fn request(&mut self, next: Amount) -> Result<(), OverBudget> {
        if next.bytes == self.bytes() {
            return Ok(());
        }
        let mut ledger = self.account.budget.0.lock();
        let room = match next.purpose {
            Purpose::Keeping => ledger.room(self.account.key, CLIENT_PERCENT),
            Purpose::Transit => ledger.room_in_transit(self.account.key),
        };
        if next.bytes.saturating_sub(self.bytes()) > room {
            ledger.refusals += 1;
            if ledger.refused_clients.len() < MAX_REFUSED_CLIENTS {
                ledger.refused_clients.insert(self.account.key.client);
            }
            return Err(OverBudget);
        }
        ledger.replace(self.account.key, self.amount, next);
        self.amount = next;
        Ok(())
    }

    /// Sets the size of something that exists and cannot be refused. It may exceed the share, and the client then gets
    /// only messages. Use this only if the data came from another reservation of the same client.
    pub fn record(&mut self, bytes: usize) {
        let next = Amount { bytes, ..self.amount };
        if next != self.amount {
            self.account.budget.0.lock().replace(self.account.key, self.amount, next);
            self.amount = next;
        }
    }

    /// Returns a buffer that keeps this reservation until its last clone or slice is dropped.
    #[must_use]
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.record(0);
    }
}

/// Returns an upper bound of the memory that JSON needs once it is decoded into types, in bytes. Each text is an
/// allocation, and each object may be a node of a map.
///
/// A reader that parses one of its strings further must pay for the result.
#[must_use]
pub fn decoded_json_bytes(json: &[u8]) -> usize {
    let overhead = |byte: &u8| match byte {
        b'"' => 32,
        b'{' => 600,
        _ => 0,
    };
    json.len() + json.iter().map(overhead).sum::<usize>()
}

struct ReservedBytes<T> {
    bytes: T,
    _reservation: Reservation,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for ReservedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 1_000_000;

    fn account(budget: &MemoryBudget, namespace: &str, client: &str) -> MemoryAccount {
        budget.account(ShareKey::of(client, Some(namespace)))
    }

    fn take_all(account: &MemoryAccount) -> Reservation {
        account.reserve(account.room()).unwrap()
    }

    #[test]
    fn one_client_may_use_most_of_an_idle_budget() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        // 95 % of 85 %.
        let _all = token.reserve(807_500).unwrap();
        assert_eq!(token.reserve(1).unwrap_err(), OverBudget);
        assert_eq!((budget.used(), budget.refusals()), (807_500, 1));
    }

    #[test]
    fn greedy_client_leaves_room_for_its_own_messages_and_for_its_namespace() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        let _all = take_all(&token);
        // The first client and its margin have 97 % of 85 %.
        assert_eq!(account(&budget, "shop", "other token").room(), (850_000 - 824_500) / 100 * 95);
        assert!(token.reserve_in_transit(850_000 * 2 / 100).is_ok());
    }

    #[test]
    fn namespace_with_any_number_of_clients_leaves_room_for_other_namespaces() {
        let budget = MemoryBudget::new(LIMIT);
        let _all: Vec<_> = (0..100).map(|client| take_all(&account(&budget, "shop", &client.to_string()))).collect();
        assert!(account(&budget, "bank", "token").room() >= (LIMIT - 850_000) * 80 / 100);
    }

    #[test]
    fn client_with_a_third_of_the_budget_can_grow_beside_a_greedy_tenant() {
        let budget = MemoryBudget::new(LIMIT);
        let honest = account(&budget, "bank", "token");
        let _third = honest.reserve(LIMIT / 3).unwrap();
        let _all: Vec<_> = (0..100).map(|client| take_all(&account(&budget, "shop", &client.to_string()))).collect();
        assert!(honest.room() > LIMIT / 100, "{}", honest.room());
    }

    #[test]
    fn greedy_neighbours_leave_every_client_room_for_its_messages() {
        for (case, neighbours) in [("another namespace", "shop"), ("the same namespace", "bank")] {
            for held in [LIMIT / 10, LIMIT / 2, LIMIT / 4 * 3] {
                let budget = MemoryBudget::new(LIMIT);
                let honest = account(&budget, "bank", "token");
                let _sessions = honest.reserve(held).unwrap();
                let greedy = |client: usize| take_all(&account(&budget, neighbours, &client.to_string()));
                let _all: Vec<_> = (0..100).map(greedy).collect();
                assert!(honest.reserve_in_transit(held / 100 * 4).is_ok(), "{case}, {held} bytes");
            }
        }
    }

    #[test]
    fn namespace_of_small_clients_has_room_for_a_new_one_beside_a_greedy_tenant() {
        let budget = MemoryBudget::new(LIMIT);
        let of_agent = |agent: usize| account(&budget, "bank", &agent.to_string()).reserve(1_000).unwrap();
        let _sessions: Vec<_> = (0..600).map(of_agent).collect();
        let _all: Vec<_> = (0..100).map(|client| take_all(&account(&budget, "shop", &client.to_string()))).collect();
        assert!(account(&budget, "bank", "new").reserve(600_000 / 100 * 4).is_ok());
    }

    #[test]
    fn exceeding_a_share_does_not_raise_it() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        let _all = take_all(&token);
        token.empty().record(LIMIT);
        assert_eq!(token.room(), 0);
    }

    #[test]
    fn client_above_its_share_takes_nothing_from_others() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        let _sessions = take_all(&token);
        let mut objects = token.empty();
        objects.record(LIMIT);
        // The share of the first client is 97 % of 85 %. Its namespace has a margin up to the whole 85 %.
        assert_eq!(account(&budget, "shop", "other token").room(), (850_000 - 824_500) / 100 * 95);
        assert_eq!(account(&budget, "bank", "token").room(), (LIMIT - 850_000) / 100 * 85 / 100 * 95);
    }

    #[test]
    fn client_above_its_share_can_shrink_but_not_grow() {
        let budget = MemoryBudget::new(LIMIT);
        let mut reservation = account(&budget, "shop", "token").empty();
        reservation.record(2 * LIMIT);
        assert_eq!(reservation.resize(2 * LIMIT + 1), Err(OverBudget));
        assert_eq!(reservation.resize(LIMIT), Ok(()));
    }

    #[test]
    fn share_is_full_before_it_is_used_up() {
        let budget = MemoryBudget::new(100 * LIMIT);
        let token = account(&budget, "shop", "token");
        let _neighbour = account(&budget, "bank", "token").reserve(1_000).unwrap();
        // It may keep 80.75 % of the budget.
        let mut sessions = token.reserve(79 * LIMIT).unwrap();
        assert_eq!(budget.full_shares(), [].into());
        sessions.resize(80 * LIMIT).unwrap();
        assert_eq!(budget.full_shares(), [token.key().client].into());
    }

    #[test]
    fn overdrawn_client_keeps_its_room_for_messages_and_no_more() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        let mut sessions = token.empty();
        sessions.record(LIMIT);
        assert!(token.is_overdrawn());
        let message = token.reserve_in_transit(850_000 * 2 / 100).unwrap();
        assert!(token.reserve_in_transit(1).is_err());
        drop(message);
        assert!(token.reserve_in_transit(1).is_ok());
    }

    #[test]
    fn namespace_without_room_for_a_new_client_stands_for_all_its_clients() {
        let budget = MemoryBudget::new(100 * LIMIT);
        let reserve = |client: usize| account(&budget, "shop", &client.to_string()).reserve(50_000).ok();
        let _sessions: Vec<_> = (0..).map_while(reserve).collect();
        assert_eq!(budget.full_shares(), [ShareKey::of("", Some("shop")).namespace].into());
    }

    #[test]
    fn budget_names_a_refused_client_once_even_if_its_share_has_room() {
        let budget = MemoryBudget::new(LIMIT);
        let token = account(&budget, "shop", "token");
        assert!(token.reserve_in_transit(LIMIT).is_err());
        assert_eq!(budget.take_refused_clients(), [token.key().client].into());
        assert_eq!(budget.take_refused_clients(), [].into());
    }

    #[test]
    fn buffer_keeps_its_reservation_until_the_last_slice_is_dropped() {
        let budget = MemoryBudget::new(LIMIT);
        let slice = account(&budget, "shop", "token").reserve(100).unwrap().attach(vec![0; 100]).slice(..1);
        assert_eq!(budget.used(), 100);
        drop(slice);
        assert_eq!(budget.used(), 0);
    }

    proptest! {
        #[test]
        fn reservations_never_exceed_the_limit_and_leave_nothing_behind(
            changes in prop::collection::vec((0_usize..12, 0..LIMIT), 0..200),
        ) {
            let budget = MemoryBudget::new(LIMIT);
            let of = |number: usize| account(&budget, &(number % 3).to_string(), &(number % 2).to_string()).empty();
            let mut reservations: Vec<_> = (0..12).map(of).collect();
            for (index, bytes) in changes {
                let _ = reservations[index].resize_in_transit(bytes);
                prop_assert!(budget.used() <= LIMIT);
                prop_assert_eq!(budget.used(), reservations.iter().map(Reservation::bytes).sum::<usize>());
            }
            drop(reservations);
            let ledger = budget.0.lock();
            prop_assert!(ledger.clients.0.is_empty() && ledger.namespaces.0.is_empty());
        }

        #[test]
        fn tenant_leaves_room_for_the_next_one_whatever_is_recorded(
            changes in prop::collection::vec((0_usize..6, 0..2 * LIMIT, any::<bool>()), 0..200),
        ) {
            let budget = MemoryBudget::new(LIMIT);
            let of = |number: usize| account(&budget, "shop", &(number % 3).to_string()).empty();
            let mut reservations: Vec<_> = (0..6).map(of).collect();
            for (index, bytes, is_recorded) in changes {
                if is_recorded {
                    reservations[index].record(bytes);
                } else {
                    let _ = reservations[index].resize_in_transit(bytes);
                }
                prop_assert!(account(&budget, "bank", "token").room() >= (LIMIT - 850_000) * 80 / 100);
            }
            drop(reservations);
            prop_assert_eq!(budget.0.lock().claimed, 0);
        }
    }
}
