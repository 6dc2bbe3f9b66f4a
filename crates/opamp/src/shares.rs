//! Fair shares of a limited capacity: a single client cannot take all slots.

use std::collections::{BTreeSet, HashMap};

use sha2::{Digest as _, Sha256};

/// One client may use up to 90 % of the slots that other clients do not use.
const CLIENT_SHARE: usize = 9;
/// All clients of one namespace together may use up to 99 %.
const NAMESPACE_SHARE: usize = 99;

/// The number of slots that a client and its namespace hold.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ShareUsage {
    /// Slots of the client, for example a credential or an address.
    pub client: usize,
    /// Slots of all clients in the namespace.
    pub namespace: usize,
}

impl ShareUsage {
    /// Returns whether the client may take another slot when `free` slots are left.
    #[must_use]
    pub fn may_grow(self, free: usize) -> bool {
        self.client < free.saturating_mul(CLIENT_SHARE) && self.namespace < free.saturating_mul(NAMESPACE_SHARE)
    }
}

/// Identifies a client and its namespace. It contains digests to save memory, because every slot needs two of them.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct ShareKey {
    /// The digest of the client.
    pub client: u64,
    /// The digest of its namespace.
    pub namespace: u64,
}

impl ShareKey {
    /// Returns the key for a client with this name. A namespace is a group of clients, such as a tenant.
    /// Each process computes the same key, so servers can tell each other about a share.
    #[must_use]
    pub fn of(client: &str, namespace: Option<&str>) -> Self {
        let namespace = match namespace {
            Some(name) => digest(b"namespace ", name),
            None => digest(b"no namespace", ""),
        };
        Self { client: digest(&namespace.to_be_bytes(), client), namespace }
    }

    /// Returns whether these digests name the client or its namespace.
    #[must_use]
    pub fn is_among(self, digests: &BTreeSet<u64>) -> bool {
        digests.contains(&self.client) || digests.contains(&self.namespace)
    }
}

/// The hash is cryptographic, because clients can choose their addresses, and must not get the key of another.
fn digest(prefix: &[u8], name: &str) -> u64 {
    let hash = Sha256::new_with_prefix(prefix).chain_update(name).finalize();
    hash.iter().take(size_of::<u64>()).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// Not derived: with two equal digests, [`FairShares`] would count each slot twice.
impl Default for ShareKey {
    fn default() -> Self {
        Self::of("", None)
    }
}

/// Slots of one kind, and how many of them each client and each namespace holds.
#[derive(Debug)]
pub struct FairShares {
    limit: usize,
    taken: usize,
    used_by_key: HashMap<u64, usize>,
}

impl FairShares {
    /// Creates `limit` free slots.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit, taken: 0, used_by_key: HashMap::new() }
    }

    /// Returns the number of used slots.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.taken
    }

    /// Returns the total number of slots.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the number of slots that the client holds.
    #[must_use]
    pub fn used_by(&self, share: ShareKey) -> usize {
        self.used_by_key.get(&share.client).copied().unwrap_or_default()
    }

    /// Returns whether the client may take another slot.
    #[must_use]
    pub fn may_acquire(&self, share: ShareKey) -> bool {
        let namespace = self.used_by_key.get(&share.namespace).copied().unwrap_or_default();
        ShareUsage { client: self.used_by(share), namespace }.may_grow(self.limit.saturating_sub(self.taken))
    }

    /// Takes a slot for the client. Returns `false` if the client may not have another one.
    #[must_use]
    pub fn acquire(&mut self, share: ShareKey) -> bool {
        let is_allowed = self.may_acquire(share);
        if is_allowed {
            self.taken += 1;
            for key in [share.client, share.namespace] {
                *self.used_by_key.entry(key).or_default() += 1;
            }
        }
        is_allowed
    }

    /// Releases a slot that [`Self::acquire`] took.
    pub fn release(&mut self, share: ShareKey) {
        self.taken -= 1;
        for key in [share.client, share.namespace] {
            if let Some(count) = self.used_by_key.get_mut(&key) {
                *count -= 1;
                if *count == 0 {
                    self.used_by_key.remove(&key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_key_counts_each_slot_once() {
        let mut shares = FairShares::new(20);
        while shares.acquire(ShareKey::default()) {}
        assert_eq!((shares.taken(), shares.used_by(ShareKey::default())), (18, 18));
    }

    #[test]
    fn released_slots_leave_no_entries() {
        let (greedy, other) = (ShareKey::of("a", Some("shop")), ShareKey::of("b", Some("shop")));
        let mut shares = FairShares::new(100);
        let slots = (0..100).take_while(|_| shares.acquire(greedy)).count();
        assert_eq!((slots, shares.used_by(greedy)), (90, 90));
        assert!(shares.acquire(other));
        (0..slots).for_each(|_| shares.release(greedy));
        shares.release(other);
        assert_eq!((shares.taken(), shares.used_by_key.len()), (0, 0));
    }

    /// Returns how many slots a client gets if it takes as many as it can.
    fn taken(limit: usize, others: usize, holding: fn(usize) -> ShareUsage) -> usize {
        (0..limit).find(|taken| !holding(*taken).may_grow((limit - others).saturating_sub(*taken))).unwrap_or(limit)
    }

    #[test]
    fn greedy_client_or_namespace_leaves_capacity_for_others() {
        let client = |taken| ShareUsage { client: taken, namespace: taken };
        let namespace = |taken| ShareUsage { client: 1, namespace: taken };
        for (case, limit, others, holding, expected) in [
            ("one client", 10_000, 0, client as fn(usize) -> ShareUsage, 9_000),
            ("the next client", 10_000, 9_000, client, 900),
            ("many clients of one namespace", 10_000, 0, namespace, 9_900),
            ("few places", 3, 0, client, 3),
        ] {
            assert_eq!(taken(limit, others, holding), expected, "{case}");
        }
    }
}
