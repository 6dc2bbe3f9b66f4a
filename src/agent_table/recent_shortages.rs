//! The shares that have lacked memory a moment ago. What their agents seem to do may be the operator's fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use opamp::shares::ShareKey;

/// How long a shortage counts after its end. Refused agents retry after 30 s, and may need several attempts.
const RECOVERY_PERIOD: Duration = Duration::from_secs(90);

/// When each client or namespace was last named, by its digest in [`ShareKey`].
#[derive(Default)]
pub(super) struct RecentShortages(BTreeMap<u64, Instant>);

impl RecentShortages {
    /// Records the shares that lack memory now, and forgets those whose agents have had time to recover.
    pub fn update(&mut self, shares: &BTreeSet<u64>, now: Instant) {
        self.0.extend(shares.iter().map(|share| (*share, now)));
        self.0.retain(|_, named_at| now.saturating_duration_since(*named_at) < RECOVERY_PERIOD);
    }

    pub fn digests(&self) -> BTreeSet<u64> {
        self.0.keys().copied().collect()
    }

    pub fn contains(&self, share: ShareKey) -> bool {
        self.0.contains_key(&share.client) || self.0.contains_key(&share.namespace)
    }
}
