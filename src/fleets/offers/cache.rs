//! Shares the encoded offers of a revision between agents.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Weak},
};

use opamp::{
    InstanceUid,
    offers::{EncodedOffer, OfferHash},
    reports::Attributes,
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::remote_config::{OfferError, OfferResult};

/// Maximum number of offers that are remembered. Agents choose their attributes, and thereby how many there can be. An
/// offer that no agent has any more takes about 100 bytes.
const MAX_OFFERS: usize = 1 << 17;

/// Everything that determines which offer an agent gets from a revision.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(super) struct OfferInputs {
    /// The entries of the revision that select the agent, as a bit set.
    pub entries: u64,
    /// The result of [`hash_agent`]. `None` if the entries have no templates.
    pub agent: Option<[u8; 32]>,
}

/// Hashes everything that templates can use: the agent's UID and its attributes.
pub(super) fn hash_agent(uid: &InstanceUid, attributes: &Attributes) -> [u8; 32] {
    let mut digest = Sha256::new_with_prefix(uid.as_bytes());
    for map in [&attributes.identifying, &attributes.non_identifying] {
        digest.update(map.pairs().len().to_be_bytes());
        for text in map.pairs().flat_map(|(key, value)| [key, value]) {
            digest.update(text.len().to_be_bytes());
            digest.update(text);
        }
    }
    digest.finalize().into()
}

/// The offers that agents currently have. The references are weak, so an offer is freed together with the last agent
/// that has it.
#[derive(Default)]
pub(super) struct OfferCache(Mutex<KnownOffers>);

#[derive(Default)]
struct KnownOffers {
    by_inputs: HashMap<OfferInputs, Weak<EncodedOffer>>,
    /// Templates often produce the same files for many agents. All these agents share one offer.
    by_hash: HashMap<OfferHash, Weak<EncodedOffer>>,
}

impl OfferCache {
    /// Returns a known offer, or computes it. Does not hold the lock during the computation: two sessions may compute
    /// the same offer at the same time, but no session waits for another one's template.
    pub(super) fn get_or_compute(
        &self,
        inputs: OfferInputs,
        compute: impl FnOnce() -> Result<Option<EncodedOffer>, OfferError>,
    ) -> OfferResult {
        let known = self.0.lock().by_inputs.get(&inputs).and_then(Weak::upgrade);
        if known.is_some() {
            return Ok(known);
        }
        Ok(compute()?.map(|offer| self.0.lock().share(inputs, offer)))
    }
}

impl KnownOffers {
    /// Returns the known offer with the same content, or adds this one.
    fn share(&mut self, inputs: OfferInputs, offer: EncodedOffer) -> Arc<EncodedOffer> {
        let hash = offer.hash;
        let known = self.by_hash.get(&hash).and_then(Weak::upgrade);
        let offer = known.unwrap_or_else(|| Arc::new(offer));
        remember(&mut self.by_hash, hash, &offer);
        remember(&mut self.by_inputs, inputs, &offer);
        offer
    }
}

/// Adds an offer. If the map is full, first removes the offers that no agent has any more. If that frees less than
/// half of the map, removes all offers; otherwise the map would soon have to be searched again.
fn remember<K: Eq + Hash>(offers: &mut HashMap<K, Weak<EncodedOffer>>, key: K, offer: &Arc<EncodedOffer>) {
    if offers.len() >= MAX_OFFERS {
        offers.retain(|_, offer| offer.strong_count() > 0);
        if offers.len() > MAX_OFFERS / 2 {
            offers.clear();
        }
    }
    offers.insert(key, Arc::downgrade(offer));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_cache_stays_within_its_size_limit() {
        let hash = OfferHash::of(b"");
        let offer = || Arc::new(EncodedOffer { hash, encoded: "".into(), heartbeat: None });
        let (mut unused, mut used, held) = (HashMap::new(), HashMap::new(), offer());
        for key in 0..MAX_OFFERS + 2 {
            remember(&mut unused, key, &offer());
            remember(&mut used, key, &held);
            assert!(unused.len() <= MAX_OFFERS && used.len() <= MAX_OFFERS);
        }
        assert_eq!((unused.len(), used.len()), (2, 2));
    }
}
