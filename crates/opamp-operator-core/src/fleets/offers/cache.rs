//! Shares what several agents have in common, as long as one of them has it.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Weak},
};

use opamp::{
    memory::{OverBudget, Reservation},
    offers::{EncodedOffer, OfferHash},
};
use parking_lot::Mutex;

/// A map that does not keep its values alive.
pub(super) struct WeakMap<K, V>(Mutex<WeakEntries<K, V>>);

struct WeakEntries<K, V> {
    entries: HashMap<K, Weak<V>>,
    /// The number of entries at which those without a value are removed.
    cleanup_at: usize,
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Mutex::new(WeakEntries { entries: HashMap::new(), cleanup_at: 0 }))
    }
}

impl<K: Eq + Hash, V> WeakMap<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<Arc<V>> {
        self.0.lock().entries.get(key)?.upgrade()
    }

    pub(super) fn insert(&self, key: K, value: &Arc<V>) {
        let WeakEntries { entries, cleanup_at } = &mut *self.0.lock();
        if entries.len() >= *cleanup_at {
            entries.retain(|_, value| value.strong_count() > 0);
            entries.shrink_to_fit();
            *cleanup_at = 2 * entries.len().max(4);
        }
        entries.insert(key, Arc::downgrade(value));
    }
}

/// The offers that agents currently have, each stored once.
#[derive(Default)]
pub struct SharedOffers(WeakMap<OfferHash, EncodedOffer>);

impl SharedOffers {
    /// Returns the known offer with the same content. Otherwise keeps this one, if `reserve` grants its bytes.
    pub fn share(
        &self,
        offer: EncodedOffer,
        reserve: impl FnOnce(usize) -> Result<Reservation, OverBudget>,
    ) -> Result<Arc<EncodedOffer>, OverBudget> {
        if let Some(known) = self.0.get(&offer.hash) {
            return Ok(known);
        }
        let reservation = reserve(offer.memory_bytes())?;
        let offer = Arc::new(offer.paid_by(reservation));
        self.0.insert(offer.hash, &offer);
        Ok(offer)
    }
}
