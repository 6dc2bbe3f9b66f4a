//! Decides whether an agent receives the current or the update revision during a rollout. Pure functions of the agent's
//! UID and the rollout threshold.

use std::fmt;

use opamp::InstanceUid;
use opamp_operator_api::{rollout::RolloutStatus, selector::AttributeSelector};
use sha2::{Digest, Sha256};

/// A position in the order in which agents get an update.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Bucket(u64);

impl Bucket {
    /// Returns the first eight bytes, big-endian, of the SHA-256 hash of: the short hash of the update revision as in
    /// `status.updateRevision`, a zero byte, and the 16 bytes of the agent's UID. Including the revision changes the
    /// order for each rollout, so that it is not always the same agents that are updated first. Nothing in it changes
    /// when the fleet is restored.
    #[must_use]
    pub fn of(uid: &InstanceUid, update_revision: &str) -> Self {
        let digest: [u8; 32] = Sha256::new()
            .chain_update(update_revision)
            .chain_update([0])
            .chain_update(uid.as_bytes())
            .finalize()
            .into();
        Self(digest.first_chunk().map_or(0, |head| u64::from_be_bytes(*head)))
    }
}

/// Which agents an attempt puts before all others.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AgentOrder {
    /// The agents that the leader has chosen for the first step.
    pub canaries: Vec<InstanceUid>,
    /// The selector of the first step.
    pub selector: Option<AttributeSelector>,
}

impl AgentOrder {
    /// Returns the order of the attempt in a status.
    #[must_use]
    pub fn of(rollout: &RolloutStatus) -> Self {
        let canaries = rollout.canaries.iter().filter_map(|name| InstanceUid::from_name(name)).collect();
        Self { canaries, selector: rollout.internal.selector.clone() }
    }

    /// Returns the number that thresholds are compared with, for an agent with this bucket and these attributes.
    #[must_use]
    pub fn position<'a>(
        &self,
        uid: &InstanceUid,
        bucket: Bucket,
        attribute: impl Fn(&str) -> Option<&'a str>,
    ) -> Bucket {
        const UPPER_HALF: u64 = 1 << 63;
        if self.canaries.contains(uid) {
            return Bucket(0);
        }
        let position = match &self.selector {
            None => bucket.0,
            Some(selector) if selector.matches(attribute) => bucket.0 / 2,
            Some(_) => UPPER_HALF + bucket.0 / 2,
        };
        Bucket(position.max(1))
    }
}

/// The progress of a rollout. Agents whose bucket is below the threshold receive the update revision.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Threshold {
    /// Agents whose bucket is below this limit receive the update.
    Below(u64),
    /// All agents receive the update.
    #[default]
    All,
}

impl Threshold {
    /// No agent receives the update.
    pub const NONE: Self = Self::Below(0);
    /// The canaries receive the update.
    pub const CANARIES: Self = Self::Below(1);
    /// The agents that the selector of the first step matches receive the update.
    pub const SELECTED: Self = Self::Below(1 << 63);

    /// Returns the lowest threshold that includes this bucket.
    #[must_use]
    pub fn up_to(bucket: Bucket) -> Self {
        bucket.0.checked_add(1).map_or(Self::All, Self::Below)
    }

    /// Returns the threshold of a rollout. If a newer version of the operator has written one that this version cannot
    /// read, all agents get the current revision.
    #[must_use]
    pub fn of(rollout: &RolloutStatus) -> Self {
        Self::parse(&rollout.internal.threshold).unwrap_or(Self::NONE)
    }

    /// Returns the threshold that the step will reach, if it has waves left.
    #[must_use]
    pub fn target_of(rollout: &RolloutStatus) -> Option<Self> {
        Self::parse(rollout.internal.target_threshold.as_deref()?)
    }

    /// Reads `status.rollout.internal.threshold`: `All`, or `0x` and hexadecimal digits. Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text == "All" {
            return Some(Self::All);
        }
        let digits = text.strip_prefix("0x").filter(|digits| !digits.starts_with('+'))?;
        u64::from_str_radix(digits, 16).ok().map(Self::Below)
    }

    /// Returns whether agents in this bucket receive the update.
    #[must_use]
    pub fn includes(self, bucket: Bucket) -> bool {
        match self {
            Self::All => true,
            Self::Below(limit) => bucket.0 < limit,
        }
    }
}

impl fmt::Display for Threshold {
    /// Formats the threshold for `status.rollout.internal.threshold`. It is a string because a JSON number cannot represent 64
    /// bits.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => formatter.write_str("All"),
            Self::Below(limit) => write!(formatter, "{limit:#x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bucket_is_the_start_of_the_sha256_of_revision_zero_and_uid() {
        // printf '77aa0e1944\0\1\1…' | sha256sum
        let uid = InstanceUid::from_wire(&[1; 16]).unwrap();
        let mut bytes = b"77aa0e1944\0".to_vec();
        bytes.extend_from_slice(&[1; 16]);
        let expected = Sha256::digest(&bytes);
        let bucket = Bucket::of(&uid, "77aa0e1944");
        assert_eq!(bucket.0.to_be_bytes(), expected[..8]);
    }

    #[test]
    fn only_buckets_below_the_threshold_get_the_update() {
        for (case, bucket, threshold, expected) in [
            ("no agent", 0, Threshold::Below(0), false),
            ("just below", 41, Threshold::Below(42), true),
            ("exactly at the threshold", 42, Threshold::Below(42), false),
            ("the last bucket", u64::MAX, Threshold::Below(u64::MAX), false),
            ("the last bucket of all", u64::MAX, Threshold::All, true),
        ] {
            assert_eq!(threshold.includes(Bucket(bucket)), expected, "{case}");
        }
    }

    #[test]
    fn threshold_accepts_only_all_and_hexadecimal_numbers() {
        for (text, expected) in [
            ("All", Some(Threshold::All)),
            ("0x0", Some(Threshold::Below(0))),
            ("0xffffffffffffffff", Some(Threshold::Below(u64::MAX))),
            ("0x10000000000000000", None),
            ("0x", None),
            ("0x+1", None),
            ("-0x1", None),
            ("all", None),
            ("42", None),
            ("", None),
        ] {
            assert_eq!(Threshold::parse(text), expected, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn threshold_round_trips_through_text(limit: u64) {
            let threshold = Threshold::Below(limit);
            prop_assert_eq!(Threshold::parse(&threshold.to_string()), Some(threshold));
        }

        #[test]
        fn higher_threshold_includes_all_buckets_of_a_lower_one(bucket: u64, low: u64, high: u64) {
            let (low, high) = (low.min(high), low.max(high));
            if Threshold::Below(low).includes(Bucket(bucket)) {
                prop_assert!(Threshold::Below(high).includes(Bucket(bucket)));
                prop_assert!(Threshold::All.includes(Bucket(bucket)));
            }
        }
    }
}
